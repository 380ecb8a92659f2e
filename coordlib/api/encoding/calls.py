"""
The encoding of a service's arguments and results, which makes a call behave as a local one would.

It is the encoding of a map's `value_type`, with these differences, which are possible because the bytes are never
compared:

* A dict keeps its order.
* A pydantic model keeps its unset fields unset. Their values are still sent, for a receiver that has no class or
  another default, but with a mark (see `marks`).
* A host refuses an argument that violates a constraint, or that has a field which its class would drop.

An unknown field may be dropped only if it is *empty*, so that a caller can add an optional field and leave it alone.
None and a value without items are empty, unless the caller's class has another default. False and zero are empty only
if they are the default, because `cents=0` or `notify=False` is usually an instruction.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import MISSING
from decimal import Decimal
from functools import cache, cached_property
from typing import Any, Final, Literal, get_origin

from coordlib.api.encoding.codec import check_value, decode_value, encode_value
from coordlib.api.encoding.constraints import checker_for
from coordlib.api.encoding.equality import check_equal
from coordlib.api.encoding.fields import Record, has_translated_fields, is_model, objects, records, stored_fields
from coordlib.api.encoding.hints import field_names
from coordlib.api.encoding.marks import Mark, Marks, read_marks
from coordlib.api.encoding.models import dump_model
from coordlib.api.encoding.unfit import Unfit, call_or_refuse
from coordlib.api.encoding.value_types import TypedCodec

__all__ = ["CallCodec"]

_NUMBERS: Final = (bool, int, float, Decimal)
_NOTHING: Final[tuple[object, ...]] = (None, "", b"", [], (), {})


class CallCodec(TypedCodec):
    """
    The encoder and decoder for one parameter of a service's method, or for its result.

    Args:
        parameter_type: For a parameter, `value_type` with its `Annotated` parts. None for the result.
    """

    def __init__(self, value_type: Any, root: str, parameter_type: Any = None) -> None:
        super().__init__(value_type, root)
        self._parameter_type = parameter_type

    def _encode(self, value: Any, source: bytes | None) -> bytes:
        plain = self._store_in_order(value)
        data = encode_value(plain, self.root, keeps_order=True, marks=self._marks_of(value, plain))
        check_equal(value, self.decode(data))
        return data

    def decode(self, data: bytes) -> Any:
        """Decode a value. Raise `Unfit` if the data does not match the type."""
        plain = decode_value(data)
        return self._receive(plain, read_marks(data, plain) if self.has_classes else {})

    def accept(self, plain: Any, marks: Marks) -> Any:
        """Restore an argument in the host. Raise `Unfit` if the method must not run with it."""
        check_value(plain)  # a hostile caller could send a NaN, for example
        value = self._receive(plain, marks)
        if self.has_classes:
            _check_no_field_is_dropped(self.value_type, value, plain, marks)
        if self._check_constraints is not None:
            self._check_constraints(value)
        return value

    @cached_property
    def _check_constraints(self) -> Callable[[Any], object] | None:
        return checker_for(self._parameter_type)

    def _marks_of(self, value: Any, plain: Any) -> Marks:
        marks: Marks = {}
        is_argument = self._parameter_type is not None
        if self.has_classes:
            for part, record, _ in objects(value, plain):
                if type(record) is dict and field_names(type(part)) is not None:
                    marks[id(record)] = dict(_field_marks(part, record, is_argument=is_argument))
        return marks

    def _receive(self, plain: Any, marks: Marks) -> Any:
        """Restore a value, and keep the unset fields of its models unset."""
        if not self.has_classes or not any(Mark.UNSET in names.values() for names in marks.values()):
            return self.restore(plain)
        for record in records(self.value_type, plain):
            if is_model(record.kind) and id(record.stored) in marks:
                _prepare_unset_fields(record, marks[id(record.stored)])
        value = self.restore(plain)
        for part, stored, _ in objects(value, plain):
            if is_model(type(part)) and type(stored) is dict:
                own_marks = marks.get(id(stored), {})
                part.model_fields_set.difference_update(name for name in own_marks if own_marks[name] is Mark.UNSET)
        return value


def _prepare_unset_fields(record: Record, marks: dict[str, Mark]) -> None:
    """Remove the unset fields that a model's own defaults provide, so that its validators see them as unset too."""
    stored = record.stored
    for name, field in stored_fields(record.kind).items():
        aliases = field.aliases and [str(path[0]) for path in field.aliases if path[0] in stored]
        if aliases:  # the field must stay, or the value of the alias would take its place
            if name not in stored and marks.get(aliases[0]) is Mark.UNSET:
                marks[name] = Mark.UNSET
        elif marks.get(name) is Mark.UNSET and _is_same(stored.get(name, MISSING), field.default):
            # The class of a union is chosen by the fields that the record has, and a `Literal` may be a discriminator.
            is_needed = record.is_in_union or get_origin(record.kind.model_fields[name].annotation) is Literal
            if not is_needed:
                del stored[name]


def _is_same(one: Any, other: Any) -> bool:
    """Return True if two values cannot be told apart. Only simple values qualify, because 1 equals 1.0 and True."""
    return type(one) is type(other) and (type(one) in (bool, int, float, str) or one in _NOTHING) and one == other


def _field_marks(value: Any, record: dict[str, Any], *, is_argument: bool) -> Iterator[tuple[str, Mark]]:
    """Yield the marks for the fields of the object `value`, whose stored form is `record`."""
    kind: Any = type(value)
    fields_set = value.model_fields_set if is_model(kind) else None
    for name, field in stored_fields(kind).items():
        if name not in record:
            continue
        if fields_set is not None and name not in fields_set:
            yield name, Mark.UNSET
        elif is_argument and not field.is_required and not record[name]:
            is_default = getattr(value, field.attribute, None) == _default_of(kind, name)
            if type(record[name]) in _NUMBERS:
                if is_default:
                    yield name, Mark.DEFAULT
            elif not is_default:
                yield name, Mark.CHOSEN


@cache
def _default_of(kind: Any, name: str) -> Any:
    """Return the default of a field, or `MISSING`. A factory is called only once, because it may have side effects."""
    field = stored_fields(kind)[name]
    if field.default_factory is not None:
        with suppress(Exception):  # pydantic's factories can require the other fields
            return field.default_factory()
    return field.default


def _check_no_field_is_dropped(kind: Any, value: Any, plain: Any, marks: Marks) -> None:
    """Raise `Unfit` if `plain` has a field that is not empty, and that is missing from the restored `value`."""
    visited = set()
    has_sets = False
    for part, stored, place in objects(value, plain):
        visited.add(id(stored))
        if isinstance(part, set | frozenset):
            has_sets = True
        elif type(stored) is dict:
            own_marks = marks.get(id(stored), {})
            _check_empty(_dropped_fields(part, stored, own_marks), own_marks, place)
        else:  # the fields are stored by position
            extra = list(enumerate(stored))[len(stored_fields(type(part))) :]
            _check_empty(dict(extra), {}, place)
    if has_sets:  # the records in a set can only be found through their annotation
        for record in records(kind, plain):
            if id(record.stored) not in visited:
                _check_empty(_undeclared(record.kind, record.stored), marks.get(id(record.stored), {}), record.place)


def _dropped_fields(value: Any, record: dict[str, Any], marks: dict[str, Mark]) -> dict[str, Any]:
    if field_names(type(value)) is None:  # a dict, which has lost keys only if it is a TypedDict
        has_lost_keys = value.keys() < record.keys()
        return {name: part for name, part in record.items() if name not in value} if has_lost_keys else {}
    unknown = _undeclared(type(value), record)
    if not unknown or has_translated_fields(value, {*record, *marks}):
        return {}
    if is_model(type(value)) and type(value).__pydantic_decorators__.model_serializers:  # which may add fields
        dumped = call_or_refuse(type(value).__name__, dump_model, value)
        return {name: part for name, part in unknown.items() if type(dumped) is not dict or name not in dumped}
    return unknown


def _undeclared(kind: Any, record: dict[str, Any]) -> dict[str, Any]:
    declared = stored_fields(kind)
    if record.keys() <= declared.keys() or getattr(kind, "model_config", {}).get("extra") == "allow":
        return {}
    known = {*declared, *getattr(kind, "__pydantic_computed_fields__", ())}
    known.update(path[0] for field in declared.values() for path in field.aliases)
    return {name: part for name, part in record.items() if name not in known}


def _check_empty(unknown: dict[Any, Any], marks: dict[str, Mark], place: str) -> None:
    for name, part in unknown.items():
        if type(part) in _NUMBERS:
            is_empty = not part and marks.get(name) in (Mark.DEFAULT, Mark.UNSET)
        else:
            is_empty = part in _NOTHING and marks.get(name) is not Mark.CHOSEN
        if not is_empty:
            raise Unfit(
                f"it has the field {name!r:.50}, which the host's class does not declare. Deploy the host first",
                place,
            )
