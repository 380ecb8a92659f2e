"""
The canonical encoding of map keys and values, which is the same on every machine and in every version.

Values are encoded as CBOR (RFC 8949), with the cbor2 library. The encoding has to be *canonical*, which means that a
value has only one encoding, because `compare_and_set` compares the encoded bytes. The arguments and results of services
use the same encoding, except that their dicts keep their order (see `calls`).

A value is decoded exactly as it was written. It must have one of these types, and subclasses are not accepted:

* None, bool, int (64 bits), float (finite), str, bytes;
* list, tuple, and dict (with str keys, whose order is not preserved);
* datetime, date, Decimal (finite, with at most 1,000 digits and an exponent within 10,000 of zero), UUID.

Two values have the same encoding if they are equal and Python also prints them the same way. The following therefore
differ: 1, 1.0 and True; [1] and (1,); Decimal("1.0") and Decimal("1.00"); 12:00 UTC and 14:00+02:00. An aware datetime
keeps its `ZoneInfo`, and gets one in place of a named zone of dateutil or pendulum. For any other kind of time zone,
only the UTC offset is kept.

Values of other types are rejected before they are sent. To store them, give the map a `Codec`.

Keys are str, bytes or int. Their encodings sort in the same order as the keys themselves, which defines the order of a
map.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, TypeAlias

import cbor2

from coordlib import cbor
from coordlib.api.encoding.marks import Marks, encode_name
from coordlib.api.encoding.tags import OBJECT_TAG, TAG_DECODERS, to_tagged_item
from coordlib.api.encoding.unfit import Unfit
from coordlib.config.model import plain_name
from coordlib.errors import UsageError
from coordlib.key_prefixes import TEXT_KEY
from coordlib.quotas import too_large

__all__ = [
    "CANONICAL",
    "EVERYTHING",
    "Codec",
    "Span",
    "check_value",
    "decode_key",
    "decode_value",
    "encode_key",
    "encode_value",
    "key_range",
]

DEPTH_MAX: Final = 12  # levels of lists, tuples and dicts, including the outermost
KEY_SIZE_BYTES_MAX: Final = 4096
VALUE_SIZE_BYTES_MAX: Final = 1024 * 1024


class Codec(NamedTuple):
    """
    A pair of functions that convert a map's values to and from bytes. Equal values must produce equal bytes.

    coordlib does not check that decoding gives back the original value.
    """

    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


# --- values -----------------------------------------------------------------------------------------------


def check_value(value: Any) -> None:
    """Raise `Unfit` if part of `value` cannot be stored, or `UsageError` if the value is too large."""
    _ValueWalker().convert(value)


def encode_value(value: Any, root: str = "value", *, keeps_order: bool = False, marks: Marks | None = None) -> bytes:
    """
    Encode a value canonically.

    Args:
        root: The name of the value in error messages, as in "value['lines'][3] cannot be stored".
        keeps_order: If True, the keys of dicts are not sorted, which is the only difference in the result.
        marks: For a call, the marks for the keys of dicts. They need `keeps_order`, and do not count towards the size.

    Raises:
        UsageError: Part of the value cannot be stored, or its encoding is longer than 1 MiB.
    """
    walker = _ValueWalker(keeps_order, marks)
    try:
        converted = walker.convert(value)
    except Unfit as unfit:
        raise unfit.refusal(root) from None
    encode = cbor.encode_with_parts if walker.has_parts else cbor.encode
    data = encode(converted, canonical=not keeps_order)
    if len(data) > VALUE_SIZE_BYTES_MAX:
        if marks is None:
            raise _too_large(len(data))
        # Check the size without marks. They add at most 8 bytes to a field of at least 3, and a message holds 4 MiB.
        encode_value(decode_value(data), root)
    return data


def decode_value(data: bytes) -> Any:
    """
    Decode a value. The time taken is proportional to the size of `data`, even if a hostile client wrote it.

    Raises:
        CBORError: `data` was not produced by `encode_value`.
    """
    # The CBOR can be nested more deeply than the value. For example, a tuple takes two levels: a tag and an array.
    return cbor.decode_untrusted(data, tags=TAG_DECODERS, depth_max=3 * DEPTH_MAX)


CANONICAL: Final = Codec(encode_value, decode_value)


_TOO_DEEP: Final = f"values may be nested {DEPTH_MAX} deep, and this one is deeper or contains itself"


class _ValueWalker:
    """
    A traversal that validates a value and adds the CBOR tags that it needs.

    The traversal stops as soon as the value is known to be too large. Otherwise, nested lists that refer to the same
    items many times could exhaust memory.

    Attributes:
        has_parts: True if the result contains tags or `Encoded` items.
    """

    def __init__(self, keeps_order: bool = False, marks: Marks | None = None) -> None:
        self._keeps_order = keeps_order
        self._marks = marks
        self._size_bytes_min = 0  # a lower bound on the encoded size of the parts visited so far
        self.has_parts = False

    def convert(self, value: Any) -> Any:
        """
        Validate `value` and convert it to a form that cbor2 can encode.

        Raises:
            Unfit: The value cannot be stored.
            UsageError: The value is too large.
        """
        if type(value) is dict:
            return self._convert_parts(value, depth=0)
        try:
            return self._convert_parts([value], depth=-1)[0]
        except Unfit as unfit:
            unfit.path.pop()  # the index in that list
            raise

    def _convert_parts(self, container: Any, depth: int) -> Any:
        """Convert a dict or a list. The commonest parts are handled in the loop, because a call would take longer."""
        if depth == DEPTH_MAX:
            raise Unfit(_TOO_DEEP)
        size_bytes = self._size_bytes_min + len(container)
        if size_bytes > VALUE_SIZE_BYTES_MAX:
            raise _too_large(size_bytes)
        converted = container.copy()
        is_dict = type(container) is dict
        parts: Iterable[tuple[Any, Any]] = converted.items() if is_dict else enumerate(converted)
        for step, part in parts:
            if is_dict:
                if type(step) is not str:
                    raise Unfit(f"keys of a dict must be str, and it has {step!r:.50}")
                size_bytes += len(step)
            kind = type(part)
            try:
                if is_dict and not step.isascii():
                    _check_text(step)
                if kind is str or kind is bytes:
                    size_bytes += len(part)
                    if size_bytes > VALUE_SIZE_BYTES_MAX:
                        raise _too_large(size_bytes)
                    if kind is str and not part.isascii():
                        _check_text(part)
                elif kind is int:
                    if not -(1 << 63) <= part < 1 << 63:
                        raise Unfit("it does not fit into 64 bits; use a str or a Decimal")
                elif kind is float:
                    if not math.isfinite(part):
                        raise Unfit(f"{part} is not a finite number; use None or a str")
                    # Only the canonical mode picks the shortest form. A float with a long mantissa has just one form.
                    if self._keeps_order and (math.frexp(part)[0] * (1 << 24)).is_integer():
                        converted[step] = cbor.Encoded(cbor.encode_canonical(part))
                        self.has_parts = True
                elif kind is dict or kind is list:
                    self._size_bytes_min = size_bytes
                    converted[step] = self._convert_parts(part, depth + 1)
                    size_bytes = self._size_bytes_min
                elif part is not None and kind is not bool:
                    self._size_bytes_min = size_bytes
                    converted[step] = self._tag(part, depth + 1)
                    size_bytes = self._size_bytes_min
            except Unfit as unfit:
                unfit.path.append(f"[{step!r:.50}]")
                raise
        self._size_bytes_min = size_bytes
        if self._marks and (marks := self._marks.get(id(container))):
            self.has_parts = True
            return {encode_name(name, marks[name]) if name in marks else name: converted[name] for name in converted}
        return converted

    def _tag(self, value: Any, depth: int) -> Any:
        self.has_parts = True
        if type(value) is tuple:
            return cbor2.CBORTag(OBJECT_TAG, ["python/tuple", *self._convert_parts(list(value), depth)])
        return value if type(value) is cbor.Encoded else to_tagged_item(value)


def _too_large(size_bytes: int) -> UsageError:
    return too_large("the value", "value_size_bytes_max", VALUE_SIZE_BYTES_MAX, size_bytes)


def _check_text(value: str) -> None:
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise Unfit(f"it is not valid text ({error.reason} at {error.start})") from None


# --- keys -------------------------------------------------------------------------------------------------


Span: TypeAlias = tuple[bytes, bytes | None]
"""A range of encoded keys, from an inclusive start to an exclusive stop. A stop of None means no upper bound."""

EVERYTHING: Final[Span] = (b"", None)

# The first byte of an encoded key is its type, so integers sort first, followed by bytes and then strings.
_INT: Final = b"\x01"
_BYTES: Final = b"\x02"
_STR: Final = TEXT_KEY
_INT_OFFSET: Final = 1 << 63  # added to an integer key, so that its bytes are unsigned and negative keys sort first


def encode_key(key: Any) -> bytes:
    """
    Encode a map key, which must be str, bytes or int.

    Encoded keys of the same type sort in the same order as the original keys. A bool is rejected, because a dict treats
    True and 1 as the same key.

    Raises:
        UsageError: The key has another type, cannot be encoded, or is longer than 4 KiB.
    """
    kind = type(key)
    try:
        if kind is str or isinstance(key, str):  # a subclass, such as a StrEnum, is accepted too
            data = _STR + key.encode()
        elif kind is int:
            data = _INT + (key + _INT_OFFSET).to_bytes(8)
        elif kind is bytes:
            data = _BYTES + key
        else:
            raise UsageError(f"a key must be str, bytes or int; got {kind.__name__}")
    except UnicodeError as exc:
        raise UsageError(f"the key cannot be encoded: {exc}") from exc
    except OverflowError:
        raise UsageError("the key does not fit into 64 bits; use a str") from None
    if len(data) > KEY_SIZE_BYTES_MAX:
        raise too_large("the key", "key_size_bytes_max", KEY_SIZE_BYTES_MAX, len(data))
    return data  # type: ignore[no-any-return]  # two bytes objects, joined


def decode_key(data: bytes) -> Any:
    """Decode a key that was encoded by `encode_key`."""
    kind = data[:1]
    if kind == _STR:
        return data[1:].decode()
    if kind == _BYTES:
        return data[1:]
    return int.from_bytes(data[1:]) - _INT_OFFSET


def key_range(prefix: Any = None, start: Any = None, stop: Any = None) -> Span:
    """
    Return the range of encoded keys that begin with `prefix` and satisfy `start <= key < stop`.

    The range only contains keys of the same type as the arguments.

    Raises:
        UsageError: The arguments have different types, or a type that is not allowed.
    """
    given = [bound for bound in (prefix, start, stop) if bound is not None]
    if not given:
        return EVERYTHING
    if len({type(plain_name(bound)) for bound in given}) > 1:  # `plain_name` makes a subclass of str count as str
        raise UsageError("prefix, start and stop must be of one type: that of the keys that are wanted")
    if type(prefix) is int:
        raise UsageError(f"a prefix must be str or bytes; got {prefix!r}")
    # Without a prefix, use the byte with which all keys of that type begin.
    encoded_prefix = encode_key(given[0])[:1] if prefix is None else encode_key(prefix)
    first = encoded_prefix
    end = _end_of_prefix(encoded_prefix)
    if start is not None:
        first = max(first, encode_key(start))
    if stop is not None:
        end = min(end, encode_key(stop))
    return first, end


def _end_of_prefix(encoded_prefix: bytes) -> bytes:
    """Return the smallest bound that is greater than every key that begins with `encoded_prefix`."""
    # The type byte is never 0xFF, so there is always a byte to increment.
    stem = encoded_prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1])
