"""CBOR (RFC 8949): encoding, and strict decoding of data from other nodes.

Both the replicated machine and the wire need it, so it is below them. Message schemas and the codec
of user values live elsewhere.

The decoder refuses tags, indefinite lengths, duplicate map keys, trailing bytes, text that is not UTF-8, and
nesting deeper than 16. No correct node writes any of these. Only values of users may have tags (`allow_tags`).

It does not check the types of map keys, the ranges of integers, or whether the encoding is the shortest. It
returns `undefined` and other simple values as objects of cbor2's own types. The message schema refuses all of
these: a check here would walk every value twice. Only data that a client has written gets such a check, in `check_keys`.
"""

from __future__ import annotations

import functools
import io
from collections.abc import Callable, Mapping
from typing import Any, NoReturn

import cbor2

from coordlib.errors import RemoteProtocolError

__all__ = [
    "MALFORMED",
    "CBORError",
    "check_keys",
    "decode",
    "decode_untrusted",
    "encode",
    "encode_canonical",
    "encode_interruptibly",
    "read",
]

DEPTH_MAX = 16

UNCHECKED_SIZE_BYTES_MAX = 4096
"""Data up to this size decodes in a few milliseconds, whatever its keys are."""

_BYTES, _TEXT, _ARRAY, _MAP, _TAG = range(2, 7)  # major types

MALFORMED = (cbor2.CBORDecodeError, ValueError, TypeError, OverflowError, RecursionError)
"""What cbor2 raises for data that is wrong. Catch nothing else: a signal handler may raise any exception meanwhile."""

# Tags that cbor2 decodes without calling `tag_hook`. Found by trying 0..70000; a test repeats this for the
# installed version.
_BUILTIN_TAGS = (
    *(0, 1, 2, 3, 4, 5, 25, 28, 29, 30, 35, 36, 37, 52, 54, 100),
    *(256, 258, 260, 261, 1004, 43000, 55799),
)


class CBORError(RemoteProtocolError):
    """The data is not CBOR that a correct node writes. Drop the input."""

    code = "cbor"


def _refuse_tag(*_: object) -> NoReturn:
    raise ValueError("tags are not allowed")


_NO_TAGS: dict[int, Any] = dict.fromkeys(_BUILTIN_TAGS, _refuse_tag)


def allow_tags(tags: Mapping[int, Callable[[Any, bool], Any] | None]) -> dict[int, Any]:
    """Make an argument of `decode` that allows these tags: with a function of the content, or None for cbor2's own."""
    allowed = {**_NO_TAGS, **tags}
    return {tag: decoder for tag, decoder in allowed.items() if decoder is not None}


_OPTIONS: dict[str, Any] = {
    "tag_hook": _refuse_tag,
    "allow_indefinite": False,
    "allow_duplicate_keys": False,
}

read: Callable[[bytes], Any] = functools.partial(
    cbor2.loads, semantic_decoders=_NO_TAGS, max_depth=DEPTH_MAX, **_OPTIONS
)
"""
Decode the first item of some bytes and ignore the rest. Unlike `decode`, it raises those of `MALFORMED`. It
runs entirely in C, for hot paths.
"""

encode = cbor2.dumps
"""Encode arrays, ints, bytes, str, bool, None, float and dict. Deterministic, except for the order of dict keys."""

encode_interruptibly: Callable[..., bytes] = functools.partial(
    cbor2.dumps, encoders=dict.fromkeys((list, tuple), cbor2.CBOREncoder.encode_array)
)
"""
`encode` for the application's threads. It takes twice as long.

`encode` runs Python code to see whether an array is a mapping. If Ctrl-C comes there, cbor2 prints it and goes on.
"""


def encode_canonical(value: object) -> bytes:
    """Encode deterministically: sorted map keys and shortest floats (RFC 8949 §4.2.3, length first)."""
    return cbor2.dumps(value, canonical=True)


def decode(data: bytes, *, tags: Mapping[int, Any] = _NO_TAGS, depth_max: int = DEPTH_MAX) -> Any:
    """
    Decode one item that fills `data` exactly.

    Args:
        tags: Made by `allow_tags`. By default no tag is allowed.

    Raises:
        CBORError: `data` is not one well-formed item of the allowed types. No other exception is raised.
    """
    stream = io.BytesIO(data)
    try:
        value = cbor2.CBORDecoder(stream, semantic_decoders=tags, max_depth=depth_max, **_OPTIONS).decode()
    except MALFORMED as exc:
        raise CBORError(f"malformed CBOR: {exc}") from exc
    if stream.tell() != len(data):
        raise CBORError(f"{len(data) - stream.tell()} bytes after the end of the item")
    return value


def decode_untrusted(data: bytes, *, tags: Mapping[int, Any] = _NO_TAGS, depth_max: int = DEPTH_MAX) -> Any:
    """Like `decode`, for data that a client has written. It takes time in proportion to the size of the data."""
    check_keys(data)
    return decode(data, tags=tags, depth_max=depth_max)


def check_keys(data: bytes) -> None:
    """
    Refuse large data in which a map has a key that is not a string. Other faults are left to the decoder.

    Python randomizes only the hashes of strings. Numbers and arrays can be chosen so that they all collide, and cbor2 would
    then hold the interpreter for minutes while it builds the dict. It has no hook that runs before that.

    Raises:
        CBORError: There is such a key.
    """
    size = len(data)
    if size <= UNCHECKED_SIZE_BYTES_MAX:
        return
    offset, items_left, is_map = 0, 1, False
    outer: list[tuple[int, bool]] = []
    while offset < size:
        while not items_left:
            if not outer:
                return
            items_left, is_map = outer.pop()
        major, argument = data[offset] >> 5, data[offset] & 31
        offset += 1
        items_left -= 1
        if is_map and items_left & 1 and major != _TEXT and major != _BYTES:
            raise CBORError("malformed CBOR: the key of a map is not a string")
        if argument > 27:
            return  # an indefinite length, at which the decoder stops
        if argument >= 24:
            start, offset = offset, offset + (1 << argument - 24)
            if _BYTES <= major <= _MAP:
                argument = int.from_bytes(data[start:offset])
        if major in (_BYTES, _TEXT):
            offset += argument
        elif _ARRAY <= major <= _TAG:
            outer.append((items_left, is_map))
            is_map = major == _MAP
            items_left = 1 if major == _TAG else 2 * argument if is_map else argument
