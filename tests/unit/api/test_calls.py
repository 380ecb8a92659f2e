"""Tests of what arrives when a caller and a host convert a call by their own annotations."""

from __future__ import annotations

import dataclasses
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NewType, NotRequired, TypedDict
from uuid import UUID, uuid4

import annotated_types
import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, BaseModel, Field, PositiveInt

from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.transactions.calls.service_errors import error_for_caller, report_error
from coordlib.api.transactions.calls.signatures import Operation, digest_of
from coordlib.errors import UsageError, ValueUnreadable

REQUIRED = object()


def operation(kind: Any) -> Operation:
    def run(request): ...

    run.__annotations__ = {} if kind is Any else {"request": kind, "return": kind}
    return Operation("run", run)


def as_argument(value: Any, sender: Any, receiver: Any) -> Any:
    (argument,), _ = operation(receiver).decode_arguments(operation(sender).encode_arguments([value], {}))
    return argument


def as_result(value: Any, sender: Any, receiver: Any) -> Any:
    return operation(receiver).decode_result(operation(sender).encode_result(value))


both_ways = pytest.mark.parametrize("send", [as_argument, as_result])
each_library = pytest.mark.parametrize("library", ["dataclasses", "pydantic", "msgspec"])


def define(library: str, **fields: tuple[Any, Any]) -> Any:
    """Define a class whose fields are given as (type, default)."""
    field = {"dataclasses": dataclasses.field, "pydantic": Field, "msgspec": msgspec.field}[library]
    declared = {}
    for name, (kind, default) in fields.items():
        options = {"default_factory": default.copy} if isinstance(default, list) else {"default": default}
        declared[name] = (kind, field() if default is REQUIRED else field(**options))
    if library == "pydantic":
        return pydantic.create_model("Request", **declared)
    make = dataclasses.make_dataclass if library == "dataclasses" else msgspec.defstruct
    return make("Request", [(name, *rest) for name, rest in declared.items()], frozen=True)


# --- unset fields and order -------------------------------------------------------------------------------


class Address(BaseModel):
    city: str | None = None
    street: str | None = None


class Patch(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    name: str | None = None
    addresses: dict[int, tuple[Address, ...]] = {}


@dataclasses.dataclass
class Batch:
    patches: list[Patch | None]


@both_ways
def test_unset_fields_stay_unset_at_any_depth(send: Any) -> None:
    patch = Patch(addresses={10: (Address(city=None),), 2: (Address(street="a"),)})
    _, received = send(Batch([None, patch]), Batch, Batch).patches
    assert received == patch  # including the id that the sender's factory has made
    assert received.model_dump(exclude_unset=True) == patch.model_dump(exclude_unset=True)


@both_ways
def test_a_receiver_without_the_class_gets_the_unset_fields_too(send: Any) -> None:
    assert send(Address(city="Bern"), Address, Any) == {"city": "Bern", "street": None}


@both_ways
def test_a_validator_sees_which_fields_are_unset(send: Any) -> None:
    class Either(Address):
        @pydantic.model_validator(mode="after")
        def has_one_field(self) -> Any:
            assert len(self.model_fields_set) == 1
            return self

    assert send(Either(city="Bern"), Either, Either).city == "Bern"


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Owner(BaseModel):
    pet: Annotated[Cat | Dog, Field(discriminator="kind")]
    contacts: list[Patch | Address]


@both_ways
def test_unset_fields_still_tell_the_classes_of_a_union_apart(send: Any) -> None:
    owner = Owner(pet=Dog(), contacts=[Address()])
    received = send(owner, Owner, Owner)
    assert received == owner
    assert received.model_dump(exclude_unset=True) == {"pet": {}, "contacts": [{}]}
    pet = Annotated[Cat | Dog, pydantic.Discriminator("kind")]
    assert send(Dog(), pet, pet) == Dog()


@both_ways
def test_an_optional_model_with_only_unset_fields_can_gain_one(send: Any) -> None:
    newer = pydantic.create_model("Newer", __base__=Address, country=(str | None, None))
    received = send(newer(), newer | None, Address | None)
    assert (received, received.model_fields_set) == (Address(), set())


@both_ways
def test_unset_fields_do_not_bring_a_value_over_the_size_limit(send: Any) -> None:
    kind = pydantic.create_model("Note", __base__=Address, text=(str, ...))
    room = 1024 * 1024 - len(encode_value([[{"city": None, "street": None, "text": "x" * 70_000}], {}])) + 70_000
    assert send(kind(text="x" * room), kind, kind).model_fields_set == {"text"}
    with pytest.raises(UsageError, match="value_size_bytes_max"):
        send(kind(text="x" * (room + 4)), kind, kind)


def test_a_field_that_the_host_has_renamed_stays_unset() -> None:
    renamed = pydantic.create_model("Renamed", city=(Any, None), road=(Any, Field(None, validation_alias="street")))
    assert as_argument(Address(city="Bern"), Address, renamed).model_fields_set == {"city"}
    assert as_argument(Address(street="a"), Address, renamed).model_dump(exclude_unset=True) == {"road": "a"}


RANKING = {"charlie": 0.5, "é": 0.1, "al": 1.0}


@both_ways
@each_library
def test_a_dict_keeps_its_order(send: Any, library: str) -> None:
    kind = define(library, rankings=(list[dict[str, float]], REQUIRED))
    assert list(send(kind(rankings=[RANKING]), kind, kind).rankings[0]) == list(RANKING)
    assert list(send([RANKING], Any, Any)[0]) == list(RANKING)


def test_keywords_and_declared_exceptions_keep_their_order() -> None:
    def run(**scores: float) -> None: ...

    method = Operation("run", run)
    assert list(method.decode_arguments(method.encode_arguments([], RANKING))[1]) == list(RANKING)
    declared = {"KeyError": KeyError}
    error = error_for_caller(report_error(KeyError(RANKING), declared), declared, "run", b"")
    assert list(error.args[0]) == list(RANKING)


def test_a_repeated_call_is_recognised_in_any_order() -> None:
    one, same, other = (
        digest_of(Operation("run").encode_arguments([], kwargs))
        for kwargs in (RANKING, dict(reversed(RANKING.items())), {**RANKING, "al": 2.0})
    )
    assert one == same != other


def test_keeping_the_order_changes_nothing_else_in_the_encoding() -> None:
    data = encode_value([RANKING, (0.0, -0.0, 65504.0, 1e5, 2.0**-149, 2.0**-150, 2.0**200, 1e300)])
    assert encode_value(decode_value(data), keeps_order=True) == data


# --- unknown fields ---------------------------------------------------------------------------------------


@each_library
@pytest.mark.parametrize(
    ("kind", "default", "value", "is_served"),
    [
        (int | None, None, None, True),
        (bool, False, False, True),
        (Decimal, Decimal(0), Decimal(0), True),
        (list[int], [], [], True),
        (str, REQUIRED, "", True),
        (int | None, None, 5, False),
        (int | None, None, 0, False),
        (int, REQUIRED, 0, False),
        (bool, True, False, False),
        (int | None, 30, None, False),
        (list[int], [1], [], False),
        (str, "eur", "eur", False),
    ],
)
def test_a_host_drops_an_unknown_field_only_if_it_is_empty(
    library: str, kind: Any, default: Any, value: Any, is_served: bool
) -> None:
    old = define(library, order=(str, REQUIRED))
    new = define(library, order=(str, REQUIRED), extra=(kind, default))
    old_holder, new_holder = (define(library, parts=(dict[int, list[part]], REQUIRED)) for part in (old, new))
    request = new_holder(parts={1: [new(order="o", extra=value)]})
    if is_served:
        assert as_argument(request, new_holder, old_holder) == old_holder(parts={1: [old(order="o")]})
    else:
        with pytest.raises(UsageError, match=r"not called: argument request\['parts'\]\['1'\]\[0\].* field 'extra'"):
            as_argument(request, new_holder, old_holder)
    assert as_result(request, new_holder, old_holder) == old_holder(parts={1: [old(order="o")]})


class Refund(TypedDict):
    order: str


class RefundRow(NamedTuple):
    order: str


class RefundArray(msgspec.Struct, array_like=True):
    order: str


@pytest.mark.parametrize(
    ("kind", "sent"),
    [
        (Refund, {"order": "o", "cents": 0}),
        (RefundRow | None, {"order": "o", "cents": 5}),
        (RefundArray, ["o", 5]),
        (pydantic.RootModel[list[Refund]], [{"order": "o", "cents": 5}]),
        (set[define("dataclasses", order=(str, REQUIRED))], [{"order": "o", "cents": 5}]),
    ],
)
def test_an_unknown_field_is_found_in_any_kind_of_class(kind: Any, sent: Any) -> None:
    with pytest.raises(UsageError, match="does not declare"):
        as_argument(sent, Any, kind)


def test_a_field_that_a_model_takes_in_its_own_way_is_not_unknown() -> None:
    class Aliased(BaseModel):
        cents: int = Field(0, validation_alias=AliasChoices("cents", "amount"))

    class Translated(BaseModel):
        cents: int = 0

        @pydantic.model_validator(mode="before")
        @classmethod
        def from_amount(cls, fields: Any) -> Any:
            return {"cents": fields["amount"]}

    class Open(BaseModel, extra="allow"): ...

    class Derived(BaseModel):
        @pydantic.model_serializer
        def with_amount(self) -> Any:
            return {"amount": 5}

    for kind in (Aliased, Translated, Open, Derived):
        assert list(as_argument({"amount": 5}, Any, kind).model_dump().values()) == [5]


def test_an_alias_is_never_confused_with_another_field() -> None:
    member = pydantic.create_model("Member", id=(str, Field(alias="_id")), shop=(Any, Field(None, alias="id")))
    assert as_argument({"id": "m1"}, Any, member).model_dump() == {"id": "m1", "shop": None}
    with pytest.raises(UsageError, match="has the field '_id', which the host's class does not declare"):
        as_argument({"id": "m1", "_id": "m2"}, Any, member)


def test_a_form_that_a_model_chooses_itself_has_no_unknown_fields() -> None:
    class Route(BaseModel):
        stops: list[int]

        @pydantic.model_serializer
        def to_list(self) -> Any:
            return self.stops

        @pydantic.model_validator(mode="before")
        @classmethod
        def from_list(cls, stops: Any) -> Any:
            return {"stops": stops} if isinstance(stops, list) else stops

    class Basket(BaseModel):
        counts: Annotated[dict[str, int], pydantic.AfterValidator(lambda old: {k: n for k, n in old.items() if n})]

    assert as_argument(Route(stops=[1, 2, 3]), Route, Route).stops == [1, 2, 3]
    assert as_argument({"counts": {"apples": 0, "pears": 1}}, Any, Basket).counts == {"pears": 1}


@both_ways
@each_library
def test_the_error_for_a_renamed_field_names_both(send: Any, library: str) -> None:
    with pytest.raises((UsageError, ValueUnreadable), match=r"at \[0\] lacks 'cents', and has 'amount'.* renamed"):
        send([{"amount": 5}], Any, list[define(library, cents=(int, REQUIRED))])


# --- constraints ------------------------------------------------------------------------------------------


type Tree = list[Tree] | PositiveInt
Cents = NewType("Cents", PositiveInt)


class Limits(TypedDict):
    most: NotRequired[PositiveInt]


@dataclasses.dataclass
class Box[T]:
    item: T


@dataclasses.dataclass
class CentsBox(Box[PositiveInt]): ...


NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("kind", "good", "bad"),
    [
        (PositiveInt, 1, 0),
        (Cents | None, None, -1),
        (Literal[-1] | PositiveInt, -1, 0),
        (Annotated[int | str, Field(union_mode="left_to_right", strict=True, gt=0)], 1, 0),
        (PositiveInt | str, "-1", -1),
        (PositiveInt | pydantic.NegativeInt, -1, 0),
        (Annotated[int | None, Field(gt=0), ["unhashable"]], None, 0),
        (Annotated[str, Field(pattern="^a", max_length=2)], "ab", "b"),
        (Annotated[str, pydantic.StringConstraints(strip_whitespace=True, min_length=1)], "a", " "),
        (Annotated[str, Field(pattern="^(?!x)")], "a", "x"),
        (Annotated[datetime, Field(gt=NOON.replace(tzinfo=None))], NOON, NOON.replace(tzinfo=None)),
        (Annotated[int, Field(gt=0), pydantic.AfterValidator(lambda _, info: info.data["limit"])], 1, 0),
        (Annotated[Decimal, Field(decimal_places=2)], Decimal("0.01"), Decimal("0.001")),
        (Annotated[int, pydantic.AfterValidator(lambda number: 1 // number)], 1, 0),
        (Annotated[int, pydantic.BeforeValidator(str.strip), annotated_types.Le(9)], 9, 10),
        (Annotated[float, annotated_types.MultipleOf(0.1)], 0.3, 0.35),
        (Annotated[list[int], annotated_types.Len(1, 2)], [1], []),
        (annotated_types.LowerCase[str], "a", "A"),
        (Annotated[int, msgspec.Meta(ge=0, description="cents")], 0, -1),
        (Annotated[datetime, msgspec.Meta(tz=True)], NOON, NOON.replace(tzinfo=None)),
        (dict[str, tuple[int, PositiveInt]], {"a": (0, 1)}, {"a": (1, 0)}),
        (dict[PositiveInt, int], {"1": 0}, {"0": 1}),
        (Tree, [[1]], [[1, [0]]]),
        (Limits, {}, {"most": 0}),
        (Box[PositiveInt], {"item": 1}, {"item": 0}),
        (CentsBox, {"item": 1}, {"item": 0}),
        (define("dataclasses", cents=(PositiveInt, 0)), {}, {"cents": -1}),
        (define("msgspec", cents=(Annotated[int, msgspec.Meta(gt=0)], 0)), {}, {"cents": 0}),
        (define("msgspec", cents=(PositiveInt, REQUIRED)), {"cents": 1}, {"cents": 0}),
    ],
)
def test_a_host_checks_the_constraints_of_an_argument(kind: Any, good: Any, bad: Any) -> None:
    as_argument(good, Any, kind)
    with pytest.raises(UsageError, match="was not called: argument request"):
        as_argument(bad, Any, kind)


def test_a_constraint_that_pydantic_cannot_apply_refuses_nothing() -> None:
    assert as_argument("(", Any, Annotated[str, Field(pattern="(")]) == "("
    assert as_argument(1.5, Any, Annotated[float, Field(decimal_places=2)]) == 1.5


def test_a_host_checks_each_of_any_number_of_arguments() -> None:
    def run(*cents: PositiveInt, **fees: PositiveInt) -> None: ...

    method = Operation("run", run)
    for args, kwargs in [([1, 0], {}), ([1], {"bank": 0})]:
        with pytest.raises(UsageError, match="must satisfy Gt"):
            method.decode_arguments(method.encode_arguments(args, kwargs))


@pytest.mark.parametrize("result", [object(), bytes(2 << 20)], ids=["unsupported", "large"])
def test_the_refusal_of_a_result_says_that_the_method_has_run(result: Any) -> None:
    with pytest.raises(UsageError, match=r"run\(\) has run, but ") as caught:
        operation(Any).encode_result(result)
    assert "Nothing was" not in str(caught.value)
