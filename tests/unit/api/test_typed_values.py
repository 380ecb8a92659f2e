"""Tests of the stored forms of typed values, and of reading them with another version of their class."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Annotated, Any, Generic, Literal, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, BaseModel, Field
from pydantic.alias_generators import to_camel

from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.encoding.descriptions import describe
from coordlib.api.encoding.renames import find_rename
from coordlib.api.encoding.unfit import Unfit, UnknownClass
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.api.encoding.versions import merge, merge_all
from coordlib.errors import UsageError

T = TypeVar("T")


def read(kind: Any, stored: Any) -> Any:
    return TypedCodec(kind).decode(encode_value(stored))


def round_trip(kind: Any, value: Any) -> Any:
    codec = TypedCodec(kind)
    return codec.decode(codec.encode(value))


def holder(library: str, kind: Any) -> Any:
    if library == "pydantic":
        return pydantic.create_model("Holder", part=(kind, ...))
    return (make_dataclass if library == "dataclasses" else msgspec.defstruct)("Holder", [("part", kind)])


LIBRARIES = ["dataclasses", "pydantic", "msgspec"]


# --- stored forms -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "value", "stored"),
    [
        (timedelta, timedelta(0), "P0D"),
        (timedelta, timedelta(2), "P2D"),
        (timedelta, timedelta(seconds=10), "PT10S"),
        (timedelta, timedelta(400, 3661, 500), "P400DT3661.0005S"),
        (timedelta | None, timedelta(seconds=-1.5), "-PT1.5S"),
        (time, time(9, 30), "09:30:00"),
        (time, time(9, 30, 0, 500, UTC), "09:30:00.000500+00:00"),
        (dict[UUID, int], {UUID(int=1): 1}, {"00000000-0000-0000-0000-000000000001": 1}),
        (dict[date, int], {date(2026, 1, 31): 1}, {"2026-01-31": 1}),
    ],
)
def test_a_value_that_is_stored_as_text_can_be_read_by_each_library(kind: Any, value: Any, stored: Any) -> None:
    assert decode_value(TypedCodec(kind).encode(value)) == stored
    holders = [holder(library, kind) for library in LIBRARIES]
    for writer in holders:
        data = TypedCodec(writer).encode(writer(part=value))
        assert TypedCodec(holders[0]).decode(data).part == value
    assert [read(reader, {"part": stored}).part for reader in holders] == [value] * 3


@pytest.mark.parametrize("stored", ["P", "P1DT", "P1M", "P9999999999D", "soon", 5])
def test_a_malformed_duration_is_unreadable(stored: Any) -> None:
    with pytest.raises(Unfit):
        read(timedelta, stored)


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_time_of_day_that_would_lose_its_zone_is_refused(library: str) -> None:
    kind = holder(library, time)
    with pytest.raises(UsageError):
        TypedCodec(kind).encode(kind(part=time(9, tzinfo=ZoneInfo("Europe/Berlin"))))


class DerivedZone(ZoneInfo):
    """A zone like those of pendulum."""


def dateutil_zone(name: str) -> tzinfo:
    return pytest.importorskip("dateutil.tz").gettz(name)  # freezegun requires it


@pytest.mark.parametrize("zone", [DerivedZone, dateutil_zone])
def test_a_named_zone_of_another_library_keeps_its_rules(zone: Any) -> None:
    saturday = datetime(2026, 3, 28, 9, tzinfo=zone("Europe/Berlin"))
    day = timedelta(days=1)
    assert decode_value(encode_value(saturday)) + day == saturday + day
    assert encode_value(saturday.replace(tzinfo=zone("UTC"))) == encode_value(saturday.replace(tzinfo=UTC))


@dataclass
class Line:
    count: int


@dataclass
class Page(Generic[T]):
    items: list[T]


@dataclass
class Chapter[U, T](Page[U]):
    title: T


@dataclass
class Lines(Chapter[Line, time]): ...


@dataclass
class MoreLines(Lines):
    title: Line


class Entry[T](TypedDict):
    item: T


class LineEntry(Entry[Line]): ...


def test_a_class_can_derive_from_a_generic_one() -> None:
    for kind, value in [
        (Lines, Lines([Line(1)], time(9))),
        (MoreLines, MoreLines([Line(1)], Line(2))),
        (Chapter[Line, int], Chapter([Line(1)], 2)),
        (LineEntry, {"item": Line(1)}),
    ]:
        assert round_trip(kind, value) == value


def page_of(argument: Any) -> Any:
    return make_dataclass("Derived", [], bases=(Page[argument],))


@pytest.mark.parametrize(
    ("argument", "item"),
    [
        (pydantic.JsonValue, {"a": [1]}),
        (Line | pydantic.JsonValue, {"a": 1}),
        (pydantic.EmailStr, "ada@example.org"),
        (Hashable, (1, 2)),
        ("int", 1),
        ("Tree | None", None),
        (Annotated[int, ["unhashable"]], 1),
        (int, "one"),
    ],
)
def test_a_field_of_a_generic_base_takes_built_in_values_that_its_argument_cannot_convert(
    argument: Any, item: Any
) -> None:
    kind = page_of(argument)
    assert read(kind, {"items": [item]}) == round_trip(kind, kind([item])) == kind([item])


def test_an_object_in_a_field_of_a_generic_base_must_fit_its_class() -> None:
    kind = page_of(Line)
    with pytest.raises(Unfit, match="not a valid Line"):
        read(kind, {"items": [{"number": 1}]})
    with pytest.raises(UsageError, match=r"items\[0\]\.count cannot be stored"):
        round_trip(kind, kind([Line("one")]))


def test_the_description_of_a_class_is_the_same_in_every_release() -> None:
    """Otherwise its snapshots would be void, although they may be all that is left of an aggregate's early events."""
    assert describe(Lines) == "(items:list[Any[]]=,title:Any[]=)"
    assert describe(pydantic.create_model("Job", wait=(timedelta, timedelta(1)))) == "(wait:timedelta[]=)"


# --- order ------------------------------------------------------------------------------------------------


RANKING = OrderedDict(charlie=0.5, bob=0.1, al=1.0)


@pytest.mark.parametrize(
    ("library", "kind"),
    [("pydantic", OrderedDict[str, float]), ("pydantic", Any), ("dataclasses", dict), ("msgspec", dict[str, float])],
)
def test_an_ordered_dict_keeps_its_order_even_beside_unknown_fields(library: str, kind: Any) -> None:
    kind = holder(library, kind)
    codec = TypedCodec(kind)
    data = codec.encode(kind(part=RANKING))
    assert list(codec.decode(data).part) == list(RANKING)
    merged = decode_value(merge(codec, encode_value({"part": {"al": 1.0}, "new": 1}), data))
    assert (list(merged["part"]), merged["new"]) == (list(RANKING), 1)
    assert merge_all(codec, [encode_value({"part": {}})], [data]) == [data]


# --- aliases ----------------------------------------------------------------------------------------------


class Chosen(BaseModel, extra="forbid"):
    is_blocked: bool = Field(False, validation_alias=AliasChoices("is_blocked", "banned", "blocked"))


class Plain(BaseModel):
    is_blocked: bool = Field(alias="blocked")


class Nested(BaseModel):
    is_blocked: bool = Field(False, validation_alias=AliasPath("flags", "blocked"))


class Camel(BaseModel, alias_generator=to_camel):
    is_blocked: bool = False


@pydantic.dataclasses.dataclass
class Record:
    is_blocked: bool = Field(False, alias="blocked")


@pytest.mark.parametrize("library", ["dataclasses", "pydantic"])
@pytest.mark.parametrize(
    ("kind", "old"),
    [
        (Chosen, {"blocked": True}),
        (Plain, {"blocked": True}),
        (Nested, {"flags": {"blocked": True}}),
        (Camel, {"isBlocked": True}),
        (Record, {"blocked": True}),
    ],
)
def test_a_field_is_read_through_its_alias_and_written_under_its_name(library: str, kind: Any, old: Any) -> None:
    codec = TypedCodec(holder(library, list[Line | kind]))
    stored = encode_value({"part": [old]})
    assert codec.decode(stored).part[0].is_blocked
    unblocked = codec.decode(encode_value({"part": [{"is_blocked": False}]}))
    assert not unblocked.part[0].is_blocked
    assert decode_value(merge(codec, stored, codec.encode(unblocked))) == {"part": [{"is_blocked": False}]}


def test_a_subclass_of_a_pydantic_dataclass_with_an_alias_comes_back_as_itself() -> None:
    class Inheriting(Record):
        pass

    @dataclass
    class Extending(Record):
        reason: str = ""

    for value in (Inheriting(blocked=True), Extending(is_blocked=True, reason="fraud")):
        assert round_trip(type(value), value) == value


@pytest.mark.parametrize("accepts_names", [False, True])
def test_a_constructor_that_ignores_an_aliased_field_never_gives_its_default(accepts_names: bool) -> None:
    @pydantic.dataclasses.dataclass(config=pydantic.ConfigDict(populate_by_name=accepts_names))
    class Account:
        user_id: int = Field(0, alias="userId")

    class Forwarding(Account):
        def __init__(self, **fields: Any) -> None:
            super().__init__(**fields)

    if accepts_names:
        assert read(Forwarding, {"user_id": 3}).user_id == 3
    else:
        with pytest.raises(Unfit, match="does not accept 'user_id'"):
            read(Forwarding, {"user_id": 3})


def test_the_validators_of_a_pydantic_dataclass_with_an_alias_run_as_in_its_constructor() -> None:
    @pydantic.dataclasses.dataclass
    class Checked:
        user_id: int = Field(alias="userId")

        @pydantic.model_validator(mode="before")
        @classmethod
        def has_no_password(cls, arguments: Any) -> Any:
            assert "password" not in arguments.kwargs
            return arguments

        @pydantic.model_validator(mode="after")
        def is_positive(self) -> None:  # without the usual `return self`
            assert self.user_id > 0

    assert round_trip(Checked, Checked(userId=3)) == Checked(userId=3)
    with pytest.raises(Unfit):
        read(Checked, {"user_id": 0})


@pytest.mark.parametrize("library", ["dataclasses", "msgspec"])
def test_a_class_that_imitates_a_model_is_converted_by_its_own_methods(library: str) -> None:
    class Imitation(holder(library, int)):
        def model_dump(self, **_: Any) -> Any:
            return {"renamed": self.part}

        @classmethod
        def model_validate(cls, stored: Any, **_: Any) -> Any:
            return cls(stored["renamed"])

    assert read(Imitation, {"renamed": 1}) == round_trip(Imitation, Imitation(1)) == Imitation(1)


def test_an_alias_never_overrides_a_field_of_that_name() -> None:
    class Swapped(BaseModel):
        left: int = Field(alias="right")
        right: int = Field(alias="left")
        middle: int = Field(0, alias="centre")

    assert read(Swapped, {"left": 1, "right": 2, "centre": 3}).model_dump() == {"left": 1, "right": 2, "middle": 3}


def test_an_alias_that_is_the_name_of_another_field_is_not_read() -> None:
    fields = {"id": (str, Field(alias="_id")), "shop_id": (str | None, Field(None, alias="id"))}
    model = pydantic.create_model("Member", **fields)
    record = pydantic.dataclasses.dataclass(make_dataclass("Member", [("id", str), ("shop_id", *fields["shop_id"])]))
    for kind in (model, record):
        member = read(kind, {"id": "m1"})
        assert (member.id, member.shop_id) == ("m1", None)
        assert read(kind, {"id": "m1", "shop_id": "s1"}).shop_id == "s1"


def test_a_write_keeps_an_alias_that_was_not_read() -> None:
    """It may be a field that another version of the class has added."""
    codec = TypedCodec(Plain)
    stored = encode_value({"is_blocked": True, "blocked": "since May"})
    assert codec.decode(stored).is_blocked
    merged = merge(codec, stored, codec.encode(Plain(blocked=False)))
    assert decode_value(merged) == {"is_blocked": False, "blocked": "since May"}


@dataclass
class AnnotatedRecord:
    is_blocked: Annotated[bool, Field(alias="blocked")] = False


class AnnotatedDict(TypedDict, total=False):
    is_blocked: Annotated[bool, Field(alias="blocked")]


@pytest.mark.parametrize(
    "kind",
    [AnnotatedRecord, AnnotatedDict, make_dataclass("User", [("is_blocked", bool, Field(False, alias="blocked"))])],
)
def test_an_ordinary_class_in_a_model_is_read_through_its_aliases(kind: Any) -> None:
    model = holder("pydantic", kind)
    assert read(model, {"part": {"blocked": True}}).model_dump() == {"part": {"is_blocked": True}}


def test_a_model_with_its_own_constructor_is_read_through_its_aliases() -> None:
    class Constructed(Camel):
        def __init__(self, **fields: Any) -> None:
            super().__init__(**fields)

    assert read(Constructed, {"isBlocked": True}).is_blocked


def test_an_alias_applies_only_to_its_own_class_of_a_union() -> None:
    class Switch(BaseModel):
        kind: Literal["switch"] = "switch"
        on: bool = False
        blocked: bool = False

    class User(Chosen):
        kind: Literal["user"] = "user"

    assert read(User | Switch, {"kind": "switch", "blocked": True}) == Switch(blocked=True)
    assert read(Switch | User, {"kind": "user", "blocked": True}) == User(is_blocked=True)
    assert read(list[Chosen] | list[Switch], [{"kind": "switch", "on": True, "blocked": True}])[0].blocked


def test_a_field_that_has_an_alias_does_not_seem_renamed() -> None:
    assert find_rename(Plain, {"blocked": True, "new": 1}) is None
    assert find_rename(pydantic.RootModel[dict[str, Line]], {"a": {"number": 1}}).place == "['a']"


# --- unions -----------------------------------------------------------------------------------------------


@dataclass
class Pending:
    note: str = ""


class PendingModel(BaseModel):
    note: str = ""


class PendingStruct(msgspec.Struct):
    note: str = ""


class PendingDict(TypedDict, total=False):
    note: str


@pytest.mark.parametrize(
    ("library", "union"),
    [
        ("dataclasses", Pending | Line),
        ("dataclasses", PendingModel | Line),
        ("dataclasses", PendingStruct | Line),
        ("dataclasses", PendingDict | Line),
        ("pydantic", PendingModel | Line),
        ("pydantic", Pending | Line),
        ("pydantic", PendingDict | Line),
        ("msgspec", PendingStruct | None),
    ],
)
def test_a_class_of_a_union_takes_no_value_with_which_it_shares_no_field(library: str, union: Any) -> None:
    kind = holder(library, list[union])
    with pytest.raises(UnknownClass, match="reason"):
        read(kind, {"part": [{"reason": "fraud"}]})
    assert len(read(kind, {"part": [{"note": "", "new": 1}, {}]}).part) == 2


class SparseStruct(msgspec.Struct, omit_defaults=True):
    note: str = ""


@pytest.mark.parametrize("library", LIBRARIES)
def test_an_optional_class_that_omits_fields_reads_a_value_with_only_new_ones(library: str) -> None:
    assert read(holder(library, PendingDict | None), {"part": {"new": 1}}).part == {}
    assert read(SparseStruct | None, {"new": 1}) == SparseStruct()
    patch = msgspec.defstruct("Patch", [("note", str | msgspec.UnsetType, msgspec.UNSET)])
    assert read(patch | None, {"new": 1}) == patch()
