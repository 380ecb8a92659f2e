"""
Convert records to CBOR and back, in a fixed layout that is derived from their declarations.

schema.py uses this module to encode and decode messages. A *record* is a message, or a tuple inside one. Every message
passes through here, so the code is written for speed: it converts and checks several fields at once.

In CBOR, each value begins with a *head*, which gives its type and then its length or, for an integer, its value.
CBOR (RFC 8949) allows several encodings of a value. We use only one for each type, and its head has a fixed width::

    int            1b, 8 bytes                 bytes   5a, 4 bytes of length, the content
    bool           f4 or f5                    str     7a, 4 bytes of length, the content in UTF-8
    record         80 + the number of fields   array   9a, 4 bytes of length, the elements

With heads of a fixed width, a record consists of a few *runs* of known size, each followed by *content* of variable
size. For each run, `layout_of` prepares three things in advance:

* a `struct` format, which converts all the values in one call and skips the type bytes;
* the *template*, which is the run's encoding if all its values are zero, so that it holds only the type bytes;
* the *fixed bits*, a mask of the bits in which every valid run equals the template.

The template and the mask are kept as large integers, so that one operator handles the whole run.

For example, `Reply(request_id=7, status=0, body=b"ok")` has one run of 24 bytes. The run ends with the length of
`body`, and "ok" is its content. To write the record, pack the values and add the template::

                        array  request_id           status               len(body)
    struct format       x      x  Q                 x  Q                 x  I
    pack(7, 0, 2)       00     00 0000000000000007  00 0000000000000000  00 00000002
    template            83     1b 0000000000000000  1b 0000000000000000  5a 00000000
    packed | template   83     1b 0000000000000007  1b 0000000000000000  5a 00000002    followed by "ok"

To read it, remove the template again, check that no fixed bit is left, and unpack the values::

    input ^ template    00     00 0000000000000007  00 0000000000000000  00 00000002    unpacks to (7, 0, 2)
    fixed bits          ff     ff 8000000000000000  ff 8000000000000000  ff 00000000

The length 2 then says how much content follows. The single comparison with the fixed bits catches three faults:

* A wrong type. If `body` were a str, its type byte would leave 7a ^ 5a = 20.
* An integer out of range. A `request_id` of 2^63 or more would leave the top bit of its eight bytes.
* A truncated run. It makes a smaller integer, which has zeros where the first type byte should be.

If the content is an array or a nested record, it has a `RecordLayout` of its own. `Replies(replies, client)` thus has
two runs. The first holds only the number of replies, because schema.py writes the head of a whole message. It is
followed by each `Reply` as above. The second holds only the length of `client`, and is followed by its bytes.

Fixed widths make small messages about twice as large. Generating the codec's source would be faster for large batches,
but much harder to read and debug.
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
    """One item of a run, such as an integer or a length, with its share of the run's format, template and mask."""

    format: str  # for `struct`
    template: bytes
    fixed_bits: bytes


def _int_slot(maximum: int) -> _Slot:
    # The slot has nine bytes, or 72 bits. All are fixed, except for those that are set in `maximum`, which is 2^n - 1.
    return _Slot("xQ", b"\x1b" + bytes(8), (2**72 - 1 - maximum).to_bytes(9))


def _length_slot(head: int) -> _Slot:
    return _Slot("xI", bytes([head]) + bytes(4), b"\xff" + bytes(4))


# The kinds of content other than `bytes` and `str`. These types serve only as labels.
_ARRAY: Final[type] = list
_RECORD: Final[type] = tuple

_BOOL_SLOT: Final = _Slot("?", b"\xf4", b"\xfe")  # false is f4 and true is f5, so only the last bit varies
_LENGTH_SLOTS: Final[dict[type, _Slot]] = {
    bytes: _length_slot(0x5A),
    str: _length_slot(0x7A),
    _ARRAY: _length_slot(0x9A),
}


class _Content:
    """
    The description of a record field whose encoded size varies.

    Attributes:
        kind: `bytes`, `str`, `_ARRAY`, or `_RECORD` for a nested record.
        limit: The maximum length. It is not used for a nested record.
        layout: The layout of the array's elements, or of the nested record. It is not set for bytes or a string.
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
        # A record's own head is a constant byte: that of a CBOR array with one element for each field.
        slots = [_Slot("x", bytes([0x80 + len(fields)]), b"\xff")] if has_head else []
        start = 0
        # Collect slots until a field of variable size ends the run.
        for index, field in enumerate(fields):
            if isinstance(field, _Slot):
                slots.append(field)
                continue
            if field.kind is not _RECORD:  # a nested record has its head in its own first run
                slots.append(_LENGTH_SLOTS[field.kind])
            self._runs.append(_Run(slots, start, index, field))
            slots = []
            start = index + 1
        if slots:
            self._runs.append(_Run(slots, start, len(fields), None))

    def write(self, records: Iterable[Any], parts: list[bytes]) -> None:
        """
        Encode `records` and append the bytes to `parts`. Size limits are checked only by the receiver.

        Raises:
            struct.error, TypeError, ValueError: A value does not match the type of its field.
        """
        if self._cls is None:
            records = zip(records)  # wraps each bare value in a tuple
        for record in records:
            for run in self._runs:
                values = record[run.start : run.stop]
                content = run.content
                if content is not None:
                    value = record[run.stop]
                    if content.kind is str:
                        value = str.encode(value)
                    if content.kind is not _RECORD:
                        values += (len(value),)  # the run ends with the length of its content
                bits = int.from_bytes(run.pack(*values)) | run.template
                parts.append(bits.to_bytes(run.size))
                if content is None:
                    break  # only the last run can lack content
                if content.kind is bytes or content.kind is str:
                    parts.append(value)
                elif content.kind is _ARRAY:
                    content.layout.write(value, parts)
                else:
                    content.layout.write((value,), parts)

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
                start = offset
                offset += run.size
                bits = int.from_bytes(data[start:offset]) ^ run.template
                if bits & run.fixed_bits:
                    raise MalformedMessage(f"{self._name} has a missing, mistyped or out-of-range field")
                values += run.unpack(bits.to_bytes(run.size))
                content = run.content
                if content is None:
                    break  # only the last run can lack content
                if content.kind is _RECORD:
                    nested, offset = content.layout.read(data, offset, 1)
                    values += nested
                elif content.kind is _ARRAY:
                    # The run's last value is the length of its content. Here and below, the content replaces it.
                    length = values[-1]
                    if length > content.limit:
                        raise content.too_long(length)
                    elements, offset = content.layout.read(data, offset, length)
                    values[-1] = tuple(elements)
                else:
                    length = values[-1]
                    start = offset
                    offset += length
                    value = data[start:offset] if content.kind is bytes else data[start:offset].decode()
                    if len(value) > content.limit:
                        raise content.too_long(len(value))
                    values[-1] = value
            # `tuple.__new__` skips the NamedTuple's constructor, which is written in Python.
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
    """Describe how to encode the field `name` of the class `owner`, whose annotation is `hint`."""
    where = f"{owner}.{name}"
    arguments = get_args(hint)
    if hint is bool:
        return _BOOL_SLOT
    if hint is int:
        return _int_slot(limits.get((owner, name), INT_MAX))
    if hint is str or hint is bytes:
        if name.endswith("[]"):  # the elements of an array have a default limit
            return _Content(where, hint, limits.get((owner, name), NAME_MAX))
        return _Content(where, hint, limits[owner, name])
    if get_origin(hint) is tuple and arguments[-1] is Ellipsis:  # tuple[X, ...] is an array
        array = _Content(where, _ARRAY, limits[owner, name])
        element = _field(owner, f"{name}[]", arguments[0], limits)
        if isinstance(element, _Content) and element.kind is _RECORD:
            array.layout = element.layout
        else:  # treat each element as a record that has a single field and no head
            array.layout = RecordLayout(where, cls=None, fields=[element], has_head=False)
        return array
    record = _Content(where, _RECORD, limit=0)
    if get_origin(hint) is tuple:  # tuple[X, Y] is a record without names
        fields = [_field(owner, name, argument, limits) for argument in arguments]
        record.layout = RecordLayout(where, tuple, fields, has_head=True)
    elif hasattr(hint, "_fields"):  # a NamedTuple
        record.layout = layout_of(hint, limits)
    else:
        raise TypeError(f"{where} has the type {hint!r}, which cannot be sent")
    return record
