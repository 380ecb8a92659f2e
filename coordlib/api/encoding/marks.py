"""
*Marks*, with which a call to a service says what the values of an object's fields cannot: how each field got its value.

A mark is the width of the head of the field's name, which CBOR leaves to the encoder (RFC 8949 §3). A marked value is
therefore the same value to any decoder, and a receiver that has no class, or reads no marks, still gets every field.
Stored values have no marks.
"""

from __future__ import annotations

import re
from enum import IntEnum
from itertools import chain, repeat
from typing import Any, Final

from coordlib import cbor

__all__ = ["Mark", "Marks", "encode_name", "read_marks"]


class Mark(IntEnum):
    """A mark. Its value is the first byte of the name, which announces a length of 2, 4 or 8 bytes."""

    DEFAULT = 0x79  # the value is False or zero, and is the field's default
    CHOSEN = 0x7A  # the value is None or has no items, and the field's default is something else
    UNSET = 0x7B  # a pydantic model has not set the field


type Marks = dict[int, dict[str, Mark]]
"""The marks in a stored form, by the `id` of a dict and the name of a field. Keep the dicts as long as the marks."""

_NAME_SIZE_BYTES_MAX: Final = 255  # a longer name needs a wide head anyway
_MARKED_HEAD: Final = re.compile(rb"[\x79-\x7b]\x00")
_MARKS: Final = {mark.value: mark for mark in Mark}


def _size_of(first_byte: int) -> int:
    """Return the size of an item if its first byte tells that, and otherwise 0."""
    major, _, size = cbor.read_head(bytes([first_byte]), 0)
    is_long_string = major in (cbor.BYTES, cbor.TEXT) and first_byte & 31 >= 24
    return 0 if is_long_string or major in (cbor.ARRAY, cbor.MAP, cbor.TAG) else size


_SIZES: Final = [_size_of(first_byte) for first_byte in range(256)]


def encode_name(name: str, mark: Mark) -> bytes:
    """Return the CBOR of a field's name with a mark."""
    text = name.encode()
    if len(text) > _NAME_SIZE_BYTES_MAX:
        return cbor.encode(name)
    return bytes([mark]) + len(text).to_bytes(2 << (mark - Mark.DEFAULT)) + text


def read_marks(data: bytes, decoded: Any) -> Marks:
    """Return the marks in `data`, given the result of decoding it."""
    marks: Marks = {}
    if _MARKED_HEAD.search(data):
        _read_item(data, 0, decoded, marks)
    return marks


def _read_item(data: bytes, offset: int, decoded: Any, marks: Marks) -> int:
    """Add the marks in the item at `offset` to `marks`, and return the offset of the next item."""
    first_byte = data[offset]
    if size := _SIZES[first_byte]:
        return offset + size
    major, count, offset = cbor.read_head(data, offset)
    if major == cbor.TAG:  # a tuple is a tagged array that begins with the name of the type
        return _read_item(data, offset, [None, *decoded] if type(decoded) is tuple else None, marks)
    if major == cbor.MAP and type(decoded) is dict:
        for name, part in decoded.items():
            mark = _MARKS.get(data[offset])
            if mark is not None and data[offset + 1] == 0:
                marks.setdefault(id(decoded), {})[name] = mark
            offset = _read_item(data, offset, None, marks)
            offset = _read_item(data, offset, part, marks)
    elif major in (cbor.ARRAY, cbor.MAP):
        parts = chain(decoded if type(decoded) is list else (), repeat(None))
        for _ in range(2 * count if major == cbor.MAP else count):
            offset = _read_item(data, offset, next(parts), marks)
    return offset
