"""Check that two versions of a value class share stored data without losing each other's fields.

Hypothesis generates the classes as dataclasses, pydantic models and msgspec structs.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable
from datetime import date, datetime
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordlib.api.encoding.codec import encode_value
from coordlib.api.encoding.unfit import Unfit
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.api.encoding.versions import is_equal, merge

Fields = list[tuple[str, Any, Callable[[], Any] | None]]  # name, type and default factory
Define = Callable[[Fields], Any]


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


INTEGERS = st.integers(-(1 << 63), (1 << 63) - 1)
SCALARS: dict[Any, st.SearchStrategy[Any]] = {
    bool: st.booleans(),
    int: INTEGERS,
    float: st.floats(allow_nan=False, allow_infinity=False) | st.integers(-9, 9),
    str: st.sampled_from(["", "a", "ü"]),
    bytes: st.binary(max_size=2),
    date: st.dates(),
    datetime: st.datetimes(),
    Decimal: st.decimals(-9, 9, places=2),
    UUID: st.uuids(),
    Colour: st.sampled_from(Colour),
}


def _dataclass(fields: Fields, **options: bool) -> Any:
    """Create a dataclass with the given fields."""
    # To cover both kinds of field, those with a default get `init=False` unless their name ends in "0".
    declared = [
        (name, kind, dataclasses.field(default_factory=default, init=name[-1] == "0")) if default else (name, kind)
        for name, kind, default in fields
    ]
    return dataclasses.make_dataclass("Generated", declared, **options)  # type: ignore[arg-type]


def _model(fields: Fields) -> Any:
    declared: Any = {
        name: (kind, pydantic.Field(default_factory=default) if default else ...) for name, kind, default in fields
    }
    return pydantic.create_model("Generated", **declared)


def _struct(fields: Fields) -> Any:
    declared: Any = [
        (name, kind, msgspec.field(default_factory=default)) if default else (name, kind)
        for name, kind, default in fields
    ]
    return msgspec.defstruct("Generated", declared, rename="camel", omit_defaults=True)


def _instance(kind: Any, **values: Any) -> Any:
    later = [field.name for field in getattr(kind, "__dataclass_fields__", {}).values() if not field.init]
    made = kind(**{name: value for name, value in values.items() if name not in later})
    for name in later:
        if name in values:
            object.__setattr__(made, name, values[name])
    return made


class Pair(NamedTuple):
    """
    Two versions of a type. Each may have fields that the other lacks.

    Attributes:
        has_list_of_objects: True if the type contains a list of objects. For such a type, `merge` may raise `Unfit`.
    """

    ours: Any
    theirs: Any
    values: st.SearchStrategy[Values]
    has_list_of_objects: bool = False
    has_objects: bool = False


class Values(NamedTuple):
    """A value before and after a change, as seen by each of the two versions of its type."""

    their_before: Any
    our_before: Any
    our_after: Any
    their_after: Any


def _scalar(kind: Any) -> Pair:
    values = SCALARS[kind]
    return Pair(kind, kind, st.builds(lambda old, new: Values(old, old, new, new), values, values))


def _optional(pair: Pair) -> Pair:
    values = pair.values | st.just(Values(None, None, None, None))
    return pair._replace(ours=pair.ours | None, theirs=pair.theirs | None, values=values)


def _list(pair: Pair) -> Pair:
    values = st.lists(pair.values, max_size=2).map(lambda rows: Values(*([row[i] for row in rows] for i in range(4))))
    return Pair(list[pair.ours], list[pair.theirs], values, pair.has_objects, pair.has_objects)  # type: ignore[name-defined]


def _dict(pair: Pair) -> Pair:
    rows = st.dictionaries(st.sampled_from("ab"), pair.values)
    values = rows.map(lambda rows: Values(*({key: row[i] for key, row in rows.items()} for i in range(4))))
    return pair._replace(ours=dict[str, pair.ours], theirs=dict[str, pair.theirs], values=values)  # type: ignore[name-defined]


def _classes(define: Define, common: list[Pair], our_count: int, their_count: int) -> Pair:
    def version(side: int, prefix: str, count: int) -> Any:
        shared: Fields = [(f"common_{i}", pair[side], None) for i, pair in enumerate(common)]
        return define([*shared, *[(f"{prefix}_{i}", int, int) for i in range(count)]])

    ours, theirs = version(0, "our", our_count), version(1, "their", their_count)

    def values(rows: tuple[Values, ...], number: int) -> Values:
        before, seen, changed, after = ({f"common_{i}": row[at] for i, row in enumerate(rows)} for at in range(4))
        our_own = {f"our_{i}": number for i in range(our_count)}
        their_own = {f"their_{i}": number for i in range(their_count)}
        return Values(
            _instance(theirs, **before, **their_own),
            _instance(ours, **seen),
            _instance(ours, **changed, **our_own),
            _instance(theirs, **after, **their_own),
        )

    rows = st.tuples(*[pair.values for pair in common])
    return Pair(
        ours, theirs, st.builds(values, rows, st.integers(0, 9)), any(p.has_list_of_objects for p in common), True
    )


def _pairs(define: Define) -> st.SearchStrategy[Pair]:
    def classes(parts: st.SearchStrategy[Pair]) -> st.SearchStrategy[Pair]:
        counts = st.integers(0, 2)
        return st.builds(partial(_classes, define), st.lists(parts, min_size=1, max_size=3), counts, counts)

    def containers(parts: st.SearchStrategy[Pair]) -> st.SearchStrategy[Pair]:
        return parts | parts.map(_optional) | parts.map(_list) | parts.map(_dict)

    plain = containers(st.sampled_from(list(SCALARS)).map(_scalar))
    return classes(plain | containers(classes(plain)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "define",
    [_dataclass, partial(_dataclass, frozen=True, slots=True), _model, _struct],
    ids=["dataclass", "frozen", "pydantic", "msgspec"],
)
@settings(max_examples=25)
@given(data=st.data())
def test_no_version_loses_information(define: Define, data: st.DataObject) -> None:
    pair = data.draw(_pairs(define))
    values = data.draw(pair.values)
    ours, theirs = TypedCodec(pair.ours), TypedCodec(pair.theirs)

    stored, new = theirs.encode(values.their_before), ours.encode(values.our_after)
    assert values.their_before == theirs.decode(stored)
    assert values.our_before == ours.decode(stored)
    assert is_equal(ours, stored, ours.encode(values.our_before))
    assert values.our_before == values.our_after or not is_equal(ours, stored, new)
    assert values.their_before == theirs.decode(merge(ours, stored, ours.encode(values.our_before)))

    try:
        merged = merge(ours, stored, new)
    except Unfit:
        assert pair.has_list_of_objects
    else:
        assert values.our_after == ours.decode(merged)
        # A changed list item may happen to equal another old item, and then inherits that item's extra fields.
        assert pair.has_list_of_objects or values.their_after == theirs.decode(merged)


def test_a_write_is_refused_if_an_unknown_field_would_override_it() -> None:
    class Price(pydantic.BaseModel):
        amount: int

        @pydantic.model_validator(mode="before")
        @classmethod
        def prefer_cents(cls, fields: dict[str, int]) -> dict[str, int]:
            return {"amount": fields.get("cents", fields["amount"])}

    codec = TypedCodec(Price)
    with pytest.raises(Unfit, match="would change the new value"):
        merge(codec, encode_value({"amount": 1, "cents": 1}), codec.encode(Price(amount=2)))


def test_a_write_is_refused_if_it_would_erase_items_that_a_validator_hides() -> None:
    class Basket(pydantic.BaseModel):
        items: Annotated[list[int], pydantic.AfterValidator(lambda items: items[:1])]

    codec = TypedCodec(Basket)
    with pytest.raises(Unfit, match="items that this version does not know"):
        merge(codec, encode_value({"items": [1, 2]}), codec.encode(Basket(items=[3])))
