"""Convert records to CBOR and back, in a fixed layout that is derived from their declarations.

CBOR (RFC 8949) allows several encodings of a value. We use only one for each type, and its head has a fixed width::

    int            1b, 8 bytes                 bytes   5a, 4 bytes of length, the content
    bool           f4 or f5                    str     7a, 4 bytes of length, the content in UTF-8
    record         80 + the number of fields   array   9a, 4 bytes of length, the elements

So a record consists of a few *runs* of known size, each followed by content of variable size. `struct` converts all
values of a run in one call. The heads are kept apart in a template, which is added when writing and subtracted when
reading::

    Reply(request_id=7, status=0, body=b"ok")

    template     83 1b 0000000000000000 1b 0000000000000000 5a 00000000
    values       00 00 0000000000000007 00 0000000000000000 00 00000002    followed by "ok"
    fixed bits   ff ff 8000000000000000 ff 8000000000000000 ff 00000000

A run is valid if none of its fixed bits differs from the template. This one comparison checks the type of every field,
the range of every integer, and that the input is not truncated.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from struct import Struct
from typing import Any, Final, NamedTuple, get_args, get_origin, get_type_hints

from coordlib.wire.faults import MalformedMessage

__all__ = ["INT_MAX", "NAME_MAX", "FieldLimits", "RecordLayout", "layout_of"]

INT_MAX: Final = 2**63 - 1
NAME_MAX: Final = 255
"""The maximum length of a node's name, as for a DNS name. It is also the default limit for strings in arrays."""

FieldLimits = Mapping[tuple[str, str], int]
"""
The size limits of message fields, keyed by (class name, field name).

A limit is the maximum length of a string or array, or the maximum value of an integer, which must be 2^n - 1. The limit
for the elements of an array is stored under "field[]".
"""


class _Slot(NamedTuple):
    """The encoding of one fixed-width field: its `struct` format, its CBOR head, and the bits that must not vary."""

    format: str  # for `struct`
    template: bytes
    fixed_bits: bytes


def _int_slot(maximum: int) -> _Slot:
    return _Slot("xQ", b"\x1b" + bytes(8), (2**72 - 1 - maximum).to_bytes(9))


def _length_slot(head: int) -> _Slot:
    return _Slot("xI", bytes([head]) + bytes(4), b"\xff" + bytes(4))


_BOOL_SLOT: Final = _Slot("?", b"\xf4", b"\xfe")
_LENGTH_SLOTS: Final[dict[type, _Slot]] = {bytes: _length_slot(0x5A), str: _length_slot(0x7A), list: _length_slot(0x9A)}


class _Content:
    """
    The description of a record field whose encoded size varies.

    Attributes:
        kind: `bytes`, `str`, `list` for an array, or `tuple` for a nested record.
        layout: The layout of the array's elements, or of the nested record.
    """

    __slots__ = ("kind", "layout", "limit", "name")

    layout: RecordLayout

    def __init__(self, name: str, kind: type, limit: int) -> None:
        self.name = name
        self.kind = kind
        self.limit = limit

    def too_long(self, length: int) -> MalformedMessage:
        return MalformedMessage(f"{self.name} has a length of {length}, the limit is {self.limit}")


class _Run:
    """
    A sequence of fixed-size fields that are packed together, optionally followed by one variable-size field.

    The fixed-size fields have the indexes `range(start, stop)`, and `content` describes the field at index `stop`.
    """

    __slots__ = ("content", "fixed_bits", "pack", "size", "start", "stop", "template", "unpack")

    def __init__(self, slots: Sequence[_Slot], start: int, stop: int, content: _Content | None) -> None:
        struct = Struct(">" + "".join(slot.format for slot in slots))
        self.size = struct.size
        self.pack = struct.pack
        self.unpack = struct.unpack
        self.template = int.from_bytes(b"".join(slot.template for slot in slots))
        self.fixed_bits = int.from_bytes(b"".join(slot.fixed_bits for slot in slots))
        self.start = start
        self.stop = stop
        self.content = content


class RecordLayout:
    """
    An encoder and decoder for records of one type.

    Args:
        cls: A NamedTuple class, or `tuple`. If it is None, each record is the bare value of its only field.
        has_head: False if the caller reads and writes the CBOR array head of each record.
    """

    def __init__(self, name: str, cls: type[Any] | None, fields: Sequence[_Slot | _Content], *, has_head: bool) -> None:
        self._name = name
        self._cls = cls
        self._runs: list[_Run] = []
        slots = [_Slot("x", bytes([0x80 + len(fields)]), b"\xff")] if has_head else []
        start = 0
        for place, field in enumerate(fields):
            if isinstance(field, _Slot):
                slots.append(field)
                continue
            if field.kind is not tuple:
                slots.append(_LENGTH_SLOTS[field.kind])
            self._runs.append(_Run(slots, start, place, field))
            slots = []
            start = place + 1
        if slots:
            self._runs.append(_Run(slots, start, len(fields), None))

    def write(self, records: Iterable[Any], parts: list[bytes]) -> None:
        """
        Encode `records` and append the bytes to `parts`. Size limits are checked only by the receiver.

        Raises:
            struct.error, TypeError, ValueError: A value does not match the type of its field.
        """
        for record in zip(records) if self._cls is None else records:
            for run in self._runs:
                values = record[run.start : run.stop]
                content = run.content
                if content is not None:
                    value = record[run.stop]
                    if content.kind is str:
                        value = str.encode(value)
                    if content.kind is not tuple:
                        values += (len(value),)
                parts.append((int.from_bytes(run.pack(*values)) | run.template).to_bytes(run.size))
                if content is None:
                    break
                if content.kind is bytes or content.kind is str:
                    parts.append(value)
                else:
                    content.layout.write(value if content.kind is list else (value,), parts)

    def read(self, data: bytes, offset: int, count: int) -> tuple[list[Any], int]:
        """
        Decode `count` records starting at `offset`. Return the records and the offset that follows them.

        The caller must check the returned offset, which lies beyond the end of `data` if the last string is truncated.

        Raises:
            MalformedMessage: The data does not match this layout, or exceeds a limit.
            UnicodeDecodeError: A string is not valid UTF-8.
        """
        records: list[Any] = []
        cls = self._cls
        while len(records) < count:
            values: list[Any] = []
            for run in self._runs:
                start, offset = offset, offset + run.size
                bits = int.from_bytes(data[start:offset]) ^ run.template
                if bits & run.fixed_bits:
                    raise MalformedMessage(f"{self._name} has a missing, mistyped or out-of-range field")
                values += run.unpack(bits.to_bytes(run.size))
                content = run.content
                if content is None:
                    break
                if content.kind is tuple:
                    nested, offset = content.layout.read(data, offset, 1)
                    values += nested
                elif content.kind is list:
                    if values[-1] > content.limit:
                        raise content.too_long(values[-1])
                    elements, offset = content.layout.read(data, offset, values[-1])
                    values[-1] = tuple(elements)
                else:
                    start, offset = offset, offset + values[-1]
                    value = data[start:offset] if content.kind is bytes else data[start:offset].decode()
                    if len(value) > content.limit:
                        raise content.too_long(len(value))
                    values[-1] = value
            records.append(values[0] if cls is None else tuple.__new__(cls, values))
        return records, offset


def layout_of(cls: type[Any], limits: FieldLimits, *, has_head: bool = True) -> RecordLayout:
    """
    Derive the layout of a NamedTuple from its annotations.

    Raises:
        TypeError: A field has a type that cannot be sent.
        KeyError: A string or array has no limit.
    """
    fields = [_field(cls.__name__, name, hint, limits) for name, hint in get_type_hints(cls).items()]
    return RecordLayout(cls.__name__, cls, fields, has_head=has_head)


def _field(owner: str, name: str, hint: Any, limits: FieldLimits) -> _Slot | _Content:
    where = f"{owner}.{name}"
    parts = get_args(hint)
    if hint is bool:
        return _BOOL_SLOT
    if hint is int:
        return _int_slot(limits.get((owner, name), INT_MAX))
    if hint is str or hint is bytes:
        is_element = name.endswith("[]")
        return _Content(where, hint, limits.get((owner, name), NAME_MAX) if is_element else limits[owner, name])
    if get_origin(hint) is tuple and parts[-1] is Ellipsis:
        array = _Content(where, list, limits[owner, name])
        element = _field(owner, f"{name}[]", parts[0], limits)
        if isinstance(element, _Content) and element.kind is tuple:
            array.layout = element.layout
        else:
            array.layout = RecordLayout(where, None, [element], has_head=False)
        return array
    record = _Content(where, tuple, 0)
    if get_origin(hint) is tuple:
        record.layout = RecordLayout(where, tuple, [_field(owner, name, part, limits) for part in parts], has_head=True)
    elif hasattr(hint, "_fields"):
        record.layout = layout_of(hint, limits)
    else:
        raise TypeError(f"{where} has the type {hint!r}, which cannot be sent")
    return record
