"""
CBOR (RFC 8949) encoding, and strict decoding of data from other nodes.

Both the replicated state machine and the wire protocol need this module, so it sits below them. Message schemas and the
codec for user values are defined elsewhere.

The decoder rejects tags, indefinite lengths, duplicate map keys, trailing bytes, text that is not UTF-8, and nesting
deeper than 16, because no correct node writes any of these. Only user values may have tags (see `allow_tags`).

It does not check the types of map keys, the ranges of integers, or whether the shortest encoding was used, and it
returns `undefined` and other simple values as cbor2's own types. The message schemas reject all of these, so checking
here would traverse every value twice. Only `decode_untrusted` restricts the keys, because its data comes from clients.

`heads` and `measure` scan the bytes without building objects, so that a node can reject a request that would be
expensive to decode.
"""

from __future__ import annotations

import functools
import io
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, NoReturn

import cbor2

from coordlib.errors import RemoteProtocolError

__all__ = [
    "ARRAY",
    "BYTES",
    "LEAF_SIZES",
    "MALFORMED",
    "MAP",
    "TAG",
    "TEXT",
    "UINT",
    "UNCHECKED_SIZE_BYTES_MAX",
    "CBORError",
    "Encoded",
    "Shape",
    "decode",
    "decode_untrusted",
    "encode",
    "encode_canonical",
    "encode_with_parts",
    "heads",
    "measure",
    "read",
    "read_head",
]

DEPTH_MAX = 16

UNCHECKED_SIZE_BYTES_MAX = 4096
"""Data up to this size decodes in a few milliseconds, whatever its keys are."""

UINT, NEGATIVE, BYTES, TEXT, ARRAY, MAP, TAG = range(7)  # major types

# Each item begins with a *head* (RFC 8949 §3). The upper three bits of its first byte (`byte >> 5`) are the major type.
# The lower five (`byte & 31`) give the *argument*, which is a value, a length or a tag number:
#
#    0 to 23   The bits are the argument itself.
#   24 to 27   The argument follows in the next 1, 2, 4 or 8 bytes, which is `1 << (bits - 24)` bytes.
#   28 to 31   Reserved, or an indefinite length. The decoder rejects both.
#
# The head of a string is followed by its content. The head of an array, a map or a tag is followed by its *children*:
# the elements, the alternating keys and values, or the one tagged item.

MALFORMED = (cbor2.CBORDecodeError, ValueError, TypeError, OverflowError, RecursionError)
"""The exceptions that cbor2 raises for invalid data. Catch only these, because a signal handler may raise any other."""

_BAD_CONTENT = (*MALFORMED, ArithmeticError, AssertionError, AttributeError, LookupError)
"""The exceptions that the decoder of a tag may raise for invalid content."""

# cbor2 calls `tag_hook` only for tags that it does not know, so the tags that it does know have to be refused one by
# one. This list was found by trying the numbers from 0 to 70000, and a test repeats that for the installed version.
_BUILTIN_TAGS = (
    *(0, 1, 2, 3, 4, 5, 25, 28, 29, 30, 35, 36, 37, 52, 54, 100),
    *(256, 258, 260, 261, 1004, 43000, 55799),
)


class CBORError(RemoteProtocolError):
    """The data is not CBOR that a correct node would write, and should be discarded."""

    code = "cbor"


def _refuse_tag(*_: object) -> NoReturn:
    raise ValueError("tags are not allowed")


_NO_TAGS: dict[int, Any] = dict.fromkeys(_BUILTIN_TAGS, _refuse_tag)


def allow_tags(tags: Mapping[int, Callable[[Any, bool], Any]]) -> dict[int, Any]:
    """Build the `tags` argument for `decode`, given a mapping from each accepted tag to its decoder."""
    return {**_NO_TAGS, **tags}


read: Callable[..., Any] = functools.partial(
    cbor2.loads,
    semantic_decoders=_NO_TAGS,
    tag_hook=_refuse_tag,
    max_depth=DEPTH_MAX,
    allow_indefinite=False,
    allow_duplicate_keys=False,
)
"""
Decode the first item in a byte string, and ignore the rest.

It runs entirely in C, for use on hot paths. Unlike `decode`, it raises the exceptions in `MALFORMED`.
"""

encode = cbor2.dumps
"""Encode arrays, ints, bytes, str, bool, None, float and dict. Deterministic, except for the order of dict keys."""


class Encoded:
    """An item that is already encoded, and that `encode_with_parts` writes as it is."""

    __slots__ = ("data",)

    def __init__(self, data: bytes) -> None:
        self.data = data


encode_with_parts: Callable[..., bytes] = functools.partial(
    cbor2.dumps,
    encoders={
        Encoded: lambda encoder, item: encoder.write(item.data),
        cbor2.CBORTag: lambda encoder, item: encoder.encode_semantic(item.tag, item.value),
    },
)
"""
A slower variant of `encode` for a value that contains `Encoded` items or tags.

For a class that it has no encoder for, cbor2 runs Python code to check whether it is a mapping. If Ctrl-C arrives at
that point, cbor2 prints the `KeyboardInterrupt` and continues, so the interrupt is lost.
"""


def encode_canonical(value: object) -> bytes:
    """Encode `value` deterministically, with the shortest floats and map keys sorted length-first (RFC 8949 §4.2.3)."""
    return cbor2.dumps(value, canonical=True)


def decode(
    data: bytes, *, tags: Mapping[int, Any] = _NO_TAGS, depth_max: int = DEPTH_MAX, has_string_keys: bool = False
) -> Any:
    """
    Decode `data`, which must contain exactly one CBOR item.

    Args:
        tags: The result of `allow_tags`. By default no tags are allowed.
        has_string_keys: If True, the keys of maps must be str or bytes.

    Raises:
        CBORError: `data` is not a single well-formed item of the allowed types. No data causes another exception.
    """
    stream = io.BytesIO(data)
    try:
        value = cbor2.load(
            stream,
            semantic_decoders=tags,
            tag_hook=_refuse_tag,
            max_depth=depth_max,
            allow_indefinite=False,
            allow_duplicate_keys=False,
            strict_hashable_types=has_string_keys,
        )
    except MALFORMED as exc:
        if exc.__cause__ is not None and not isinstance(exc.__cause__, _BAD_CONTENT):
            raise exc.__cause__ from None  # cbor2 wraps even a Ctrl-C that arrives while a tag is decoded
        raise CBORError(f"malformed CBOR: {exc}") from exc
    if stream.tell() != len(data):
        raise CBORError(f"{len(data) - stream.tell()} bytes after the end of the item")
    return value


def decode_untrusted(data: bytes, *, tags: Mapping[int, Any] = _NO_TAGS, depth_max: int = DEPTH_MAX) -> Any:
    """
    Decode CBOR data from a client in linear time, by rejecting large data that has keys other than strings.

    Python randomises only the hashes of strings. An attacker can choose numbers or arrays whose hashes all collide, and
    building the dict would then block the interpreter for minutes. Small data may have any keys, as it does in stored
    values that an application's own codec has written.
    """
    return decode(data, tags=tags, depth_max=depth_max, has_string_keys=len(data) > UNCHECKED_SIZE_BYTES_MAX)


# --- inspecting data without decoding it ------------------------------------------------------------------


def read_head(data: bytes, offset: int) -> tuple[int, int, int]:
    """Return the major type and the argument of the head at `offset` (RFC 8949 §3), and the offset of the next head."""
    major = data[offset] >> 5
    argument = data[offset] & 31
    end = offset + 1
    if 24 <= argument <= 27:
        end += 1 << (argument - 24)
        argument = int.from_bytes(data[offset + 1 : end])
    if BYTES <= major <= TEXT:
        end += argument  # skip the content of the string
    return major, argument, end


def heads(data: bytes) -> Iterator[tuple[int, int]]:
    """Yield the major type and the argument of each item, including nested ones. The data is not validated."""
    offset = 0
    while offset < len(data):
        major, argument, offset = read_head(data, offset)
        yield major, argument


def _shortcut(first_byte: int) -> tuple[int, int]:
    """
    Return the distance in bytes to the next head, and the number of children, of an item that begins with this byte.

    A distance of 0 means that `measure` has to read the whole head, because the length is not in the first byte.
    """
    major, argument, distance = read_head(bytes([first_byte]), 0)
    if BYTES <= major <= MAP and (first_byte & 31) >= 24:
        return 0, 0
    if major == ARRAY:
        return distance, argument
    if major == MAP:
        return distance, 2 * argument
    if major == TAG:
        return distance, 1
    return distance, 0


_SHORTCUTS = [_shortcut(first_byte) for first_byte in range(256)]
"""The result of `_shortcut` for each byte, which lets `measure` skip most items without a function call."""

LEAF_SIZES = [0 if children else distance for distance, children in _SHORTCUTS]
"""The size of an item by its first byte, or 0 if that byte does not give the size."""


class Shape(NamedTuple):
    """The properties of CBOR data that determine how long it takes to decode."""

    items: int  # at all depths
    longest: int  # the greatest length of an array or map, except for those of up to 23 items, which take the shortcut


def measure(data: bytes, items_max: int, length_max: int) -> Shape:
    """
    Return the shape of the first item in `data`, without building any objects. Errors are left to the decoder.

    This stops early if there are more than `items_max` items, or if an array or map is longer than `length_max`. The
    result then describes only the part that has been read, which is enough to show that the limit is exceeded.
    """
    items = 1  # the top-level item, and the children of all the items visited so far
    offset = 0
    longest = 0
    size = len(data)
    for visited in range(items_max):
        if visited == items or offset >= size:  # the top-level item is complete, or the data is truncated
            break
        distance, children = _SHORTCUTS[data[offset]]
        if distance:
            offset += distance
            items += children
            continue
        # There is no shortcut, so this is a long map, array or string.
        major, length, offset = read_head(data, offset)
        if major >= ARRAY:  # an array or a map
            items += 2 * length if major == MAP else length
            longest = max(longest, length)
            if length > length_max or items > items_max:
                break
    return Shape(items, longest)


# Trigger cbor2's lazy initialisation now, so that a fork cannot interrupt it later (see `system.fork`). It has separate
# steps for subclasses, other sequences, big integers and tags.
encode([Shape(0, 0), range(0), 2**64])
decode(encode(cbor2.CBORTag(0, [])), tags={0: lambda content, _: content})
