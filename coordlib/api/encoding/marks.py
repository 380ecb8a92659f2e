"""
*Marks*, with which a call to a service says what the values of an object's fields cannot: how each field got its value.

A mark is the width of the head of the field's name, which CBOR leaves to the encoder (RFC 8949 §3). A marked value is
therefore the same value to any decoder, and a receiver that has no class, or reads no marks, still gets every field.
Stored values have no marks.
"""

from __future__ import annotations

import re
from enum import IntEnum
from functools import cache
from itertools import repeat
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
_MARKED_HEAD: Final = re.compile(rb"\x79\x00.|\x7a\x00{3}.|\x7b\x00{7}.", re.DOTALL)  # ends with the length
_MARKS: Final = {mark.value: mark for mark in Mark}


@cache
def encode_name(name: str, mark: Mark) -> cbor.Encoded:
    """Return the CBOR of a declared field's name with a mark."""
    text = name.encode()
    if len(text) > _NAME_SIZE_BYTES_MAX:
        return cbor.Encoded(cbor.encode(name))
    return cbor.Encoded(bytes([mark]) + len(text).to_bytes(2 << (mark - Mark.DEFAULT)) + text)


def read_marks(data: bytes, decoded: Any) -> Marks:
    """Return the marks in `data`, given the result of decoding it."""
    marks: Marks = {}
    if _MARKED_HEAD.search(data):
        _read_item(data, 0, decoded, marks)
    return marks


def _read_item(data: bytes, offset: int, decoded: Any, marks: Marks) -> int:
    """Add the marks in the item at `offset` to `marks`, and return the offset of the next item."""
    major, count, offset = cbor.read_head(data, offset)
    if major == cbor.TAG:  # a tuple is a tagged array that begins with the name of the type
        return _read_item(data, offset, [None, *decoded] if type(decoded) is tuple else None, marks)
    if major == cbor.MAP and type(decoded) is dict:
        return _read_fields(data, offset, decoded, marks)
    if major in (cbor.ARRAY, cbor.MAP):
        is_decoded = major == cbor.ARRAY and type(decoded) is list
        for part in decoded if is_decoded else repeat(None, 2 * count if major == cbor.MAP else count):
            size = cbor.LEAF_SIZES[data[offset]]
            offset = offset + size if size else _read_item(data, offset, part, marks)
    return offset


def _read_fields(data: bytes, offset: int, decoded: dict[str, Any], marks: Marks) -> int:
    own_marks = {}
    for name, part in decoded.items():
        if size := cbor.LEAF_SIZES[data[offset]]:
            offset += size
        elif head := _MARKED_HEAD.match(data, offset):
            own_marks[name] = _MARKS[data[offset]]
            offset = head.end() + head[0][-1]
        else:
            offset = _read_item(data, offset, None, marks)
        size = cbor.LEAF_SIZES[data[offset]]
        offset = offset + size if size else _read_item(data, offset, part, marks)
    if own_marks:
        marks[id(decoded)] = own_marks
    return offset
