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

from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from functools import cache, cached_property
from types import NoneType
from typing import Any, Final, Literal, get_origin

from coordlib.api.encoding.codec import check_value, decode_value, encode_value
from coordlib.api.encoding.constraints import checker_for
from coordlib.api.encoding.equality import check_equal
from coordlib.api.encoding.fields import (
    classes_in,
    has_fields,
    has_translated_fields,
    is_model,
    reachable,
    stored_fields,
    stored_hints,
)
from coordlib.api.encoding.marks import Mark, Marks, read_marks
from coordlib.api.encoding.models import dump_model
from coordlib.api.encoding.records import Record, objects, place_of, records
from coordlib.api.encoding.shapes import fits
from coordlib.api.encoding.unfit import Unfit, call_or_refuse
from coordlib.api.encoding.value_types import TypedCodec

__all__ = ["CallCodec"]

_NUMBERS: Final = (bool, int, float, Decimal)
_EMPTIABLE: Final = (NoneType, str, bytes, list, tuple, dict)


class CallCodec(TypedCodec):
    """
    The encoder and decoder for one parameter of a service's method, or for its result.

    Args:
        parameter_type: For a parameter, `value_type` with its `Annotated` parts. None for the result.
    """

    def __init__(self, value_type: Any, root: str, parameter_type: Any = None) -> None:
        super().__init__(value_type, root)
        self._parameter_type = parameter_type

    @cached_property
    def _has_models(self) -> bool:
        return any(map(is_model, classes_in(self.value_type)))

    @cached_property
    def _check_constraints(self) -> Callable[[Any], object] | None:
        return checker_for(self._parameter_type)

    def _encode(self, value: Any, source: bytes | None) -> bytes:
        plain = self._store_in_order(value)
        data = encode_value(plain, self.root, keeps_order=True, marks=self._marks_of(value, plain))
        if self._comes_back_equal(value, plain):
            return data
        try:
            self._check_round_trip(value, data)  # without the marks, which take time and rarely matter here
        except Unfit:
            check_equal(value, self.decode(data))  # a validator may accept a field only while it is unset
        return data

    def _marks_of(self, value: Any, plain: Any) -> Marks:
        marks: Marks = {}
        is_argument = self._parameter_type is not None
        if self._has_models or (is_argument and self.has_classes):
            for part, record in objects(value, plain):
                if type(record) is dict and (own_marks := _field_marks(part, record, is_argument)):
                    marks[id(record)] = own_marks
        return marks

    def decode(self, data: bytes) -> Any:
        """Decode a result. Raise `Unfit` if the data does not match the type."""
        plain = decode_value(data)
        return self._receive(plain, data, read_marks(data, plain) if self._has_models else {})

    def accept(self, plain: Any, payload: bytes, get_marks: Callable[[], Marks]) -> Any:
        """Restore an argument that the host has decoded from `payload`. Raise `Unfit` if the method must not run."""
        check_value(plain)  # a hostile caller could send a NaN, for example
        may_drop_fields = self.has_classes and not fits(self._traits.stored_shape, plain)
        # A validator may change its argument, after which the marks of the others could no longer be located.
        marks = get_marks() if may_drop_fields or self._has_models or self._check_constraints else {}
        value = self._receive(plain, payload, marks)
        if may_drop_fields:
            _check_no_field_is_dropped(self.value_type, value, plain, marks)
        if self._check_constraints is not None:
            self._check_constraints(value)
        return value

    def _receive(self, plain: Any, data: bytes, marks: Marks) -> Any:
        """Restore a value, and keep the unset fields of its models unset."""
        self._apply_aliases(plain, data, marks)
        unset = {key for key, names in marks.items() if Mark.UNSET in names.values()}  # the records that have some
        if not unset or not self._has_models:
            return self._build(plain)
        # A field that can be removed is unset even for a validator. The others have to be unset afterwards.
        for record in records(self.value_type, plain):
            key = id(record.stored)
            if key in unset and is_model(record.kind) and _remove_defaults(record, marks[key]):
                unset.remove(key)
        value = self._build(plain)
        for part, stored in objects(value, plain) if unset else ():
            if id(stored) in unset and is_model(type(part)):
                own_marks = marks[id(stored)]
                part.model_fields_set.difference_update(name for name in stored if own_marks.get(name) is Mark.UNSET)
        return value


# --- how fields got their values --------------------------------------------------------------------------


def _remove_defaults(record: Record, marks: dict[str, Mark]) -> bool:
    """Remove the unset fields that a model's own defaults provide. Return True if there are no others."""
    stored = record.stored
    if record.is_in_union:  # whose class is chosen by the fields that the record has
        return False
    defaults = _simple_defaults(record.kind)
    removed = {}
    for name, mark in marks.items():
        if mark is Mark.UNSET and name in defaults and _is_same(stored[name], defaults[name]):
            removed[name] = stored.pop(name)
    if stored and stored_fields(record.kind).keys().isdisjoint(stored):
        stored.update(removed)  # `X | None` would refuse a record that has only unknown fields (see `unions`)
        return False
    return len(removed) == len(marks)


def _is_same(one: Any, other: Any) -> bool:
    return type(one) is type(other) and one == other  # 1 equals 1.0 and True


@cache
def _simple_defaults(kind: Any) -> dict[str, Any]:
    """Return the defaults of a model that have no parts, apart from each `Literal`, which may be a discriminator."""
    hints = stored_hints(kind, ())
    return {
        name: field.default
        for name, field in stored_fields(kind).items()
        if type(field.default) in (bool, int, float, str) or (type(field.default) in _EMPTIABLE and not field.default)
        if get_origin(hints[name]) is not Literal
    }


def _field_marks(value: Any, record: dict[str, Any], is_argument: bool) -> dict[str, Mark]:
    """Return the marks for the fields of the object `value`, whose stored form is `record`."""
    kind: Any = type(value)
    can_be_unset, optional = _markable_fields(kind)
    marks = dict.fromkeys(can_be_unset - value.model_fields_set, Mark.UNSET) if can_be_unset else {}
    if is_argument:
        for name, attribute in optional:
            part = record.get(name, True)
            if part or name in marks:
                continue
            is_default = getattr(value, attribute, None) == _default_of(kind, name)
            if is_default and type(part) in _NUMBERS:
                marks[name] = Mark.DEFAULT
            elif not is_default and type(part) not in _NUMBERS:
                marks[name] = Mark.CHOSEN
    return marks


@cache
def _markable_fields(kind: Any) -> tuple[frozenset[str], list[tuple[str, str]]]:
    """Return the names of the fields that can be unset, and the name and attribute of each optional field."""
    declared = stored_fields(kind) if has_fields(kind) else {}
    optional = [(name, field.attribute) for name, field in declared.items() if not field.is_required]
    return frozenset(declared if is_model(kind) else ()), optional


@cache
def _default_of(kind: Any, name: str) -> Any:
    """Return the default of a field, or `MISSING`. A factory is called only once, because it may have side effects."""
    field = stored_fields(kind)[name]
    if field.default_factory is not None:
        with suppress(Exception):  # pydantic's factories can require the other fields
            return field.default_factory()
    return field.default


# --- unknown fields ---------------------------------------------------------------------------------------


def _check_no_field_is_dropped(kind: Any, value: Any, plain: Any, marks: Marks) -> None:
    """Raise `Unfit` if `plain` has a field that is not empty, and that is missing from the restored `value`."""
    found = list(objects(value, plain))
    dropped = [(stored, _dropped_fields(part, stored, marks)) for part, stored in found if has_fields(type(part))]
    shrunken = [(part, stored) for part, stored in found if type(part) is dict and part.keys() < stored.keys()]
    # A TypedDict drops the keys that it does not declare. Any other dict has lost them to a validator, on purpose.
    if shrunken and any(hasattr(get_origin(part) or part, "__required_keys__") for part in reachable(kind)):
        dropped += [(stored, {key: stored[key] for key in stored if key not in part}) for part, stored in shrunken]
    if any(type(part) in (set, frozenset) for part, _ in found):  # their records are found only by the annotation
        visited = {id(stored) for _, stored in found}
        in_sets = [record for record in records(kind, plain) if id(record.stored) not in visited]
        dropped += [(record.stored, _undeclared(record.kind, record.stored)) for record in in_sets]
    for stored, fields in dropped:
        for name, part in fields.items():
            if not _is_empty(part, marks.get(id(stored), {}).get(name)):
                raise Unfit(
                    f"it has the field {name!r:.50}, which the host's class does not declare. Deploy the host first",
                    place_of(stored, plain),
                )


def _dropped_fields(value: Any, stored: Any, marks: Marks) -> dict[Any, Any]:
    kind: Any = type(value)
    if type(stored) is not dict:  # the fields are stored by position, unless a serializer has chosen that form
        is_by_position = isinstance(value, tuple) or hasattr(kind, "__struct_fields__")
        return dict(list(enumerate(stored))[len(stored_fields(kind)) :]) if is_by_position else {}
    unknown = _undeclared(kind, stored)
    if not unknown or has_translated_fields(value, {*stored, *marks.get(id(stored), ())}):
        return {}
    if is_model(kind) and kind.__pydantic_decorators__.model_serializers:  # which may add fields
        dumped = call_or_refuse(kind.__name__, dump_model, value)
        return {name: part for name, part in unknown.items() if type(dumped) is not dict or name not in dumped}
    return unknown


def _undeclared(kind: Any, record: dict[str, Any]) -> dict[str, Any]:
    declared = stored_fields(kind)
    if record.keys() <= declared.keys() or getattr(kind, "model_config", {}).get("extra") == "allow":
        return {}
    known = {*declared, *getattr(kind, "__pydantic_computed_fields__", ())}
    # An alias that was read is gone from the record, unless it leads into a list.
    paths = [path for field in declared.values() for path in field.aliases]
    known.update(path[0] for path in paths if int in map(type, path))
    return {name: part for name, part in record.items() if name not in known}


def _is_empty(part: Any, mark: Mark | None) -> bool:
    if type(part) in _NUMBERS:
        return not part and mark in (Mark.DEFAULT, Mark.UNSET)
    return not part and mark is not Mark.CHOSEN
