"""The sample of values: every type that a map can store, and every strategy of eventual maps."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntFlag
from pathlib import Path
from typing import Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic

from tests.support.command_line import Members

T = TypeVar("T")


class Colour(Enum):
    RED = "red"
    GREEN = "green"


class Access(IntFlag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: float


class Address(TypedDict):
    zip: int
    city: str


@dataclass(frozen=True)
class Line:
    item: str
    price: Decimal
    colour: Colour | None = None


@dataclass
class Order:
    id: UUID
    lines: list[Line]
    tags: set[int] = field(default_factory=set)


@dataclass
class Box(Generic[T]):
    content: T


@dataclass
class Card:
    number: str
    kind: Literal["card"] = "card"


@dataclass
class Voucher:
    number: str
    kind: Literal["voucher"] = "voucher"


class Customer(pydantic.BaseModel):
    name: str = pydantic.Field(alias="fullName")
    born: date
    colour: Colour
    patience: timedelta
    scores: dict[int, Decimal]
    groups: frozenset[int]


class Parcel(msgspec.Struct, tag=True, rename="camel"):
    tracking_id: UUID
    sent_at: datetime
    label: bytes
    weights: dict[int, float]


class Letter(msgspec.Struct, tag=True, array_like=True):
    pages: int


@dataclass
class OldProfile:
    name: str


@dataclass
class NewProfile:
    name: str
    is_admin: bool = False


ID = UUID("12345678-1234-5678-1234-567812345678")
NOON = datetime(2026, 1, 2, 12, 0, 0, 250, tzinfo=UTC)

TYPED: dict[str, tuple[Any, Any]] = {
    "scalars": (None, [None, True, -(2**63), 2**63 - 1, 1.0, 0.1, -0.0, 1e300, "", "één", b"\x00\xff"]),
    "tuple": (None, (1, ("nested",), [()])),
    "dict": (None, {"b": 1, "aa": {"c": []}}),
    "decimals": (None, [Decimal("1.00"), Decimal("-1E+5"), Decimal(10**40 + 1), Decimal(-(10**40) - 1)]),
    "uuid": (None, ID),
    "date": (None, date(2026, 1, 2)),
    "utc": (None, NOON),
    "offset": (None, NOON.astimezone(timezone(timedelta(hours=5, minutes=30)))),
    "naive": (None, NOON.replace(tzinfo=None)),
    "repeated-hour": (None, datetime(2025, 10, 26, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Amsterdam"))),
    "enum": (Colour, Colour.GREEN),
    "flag": (Access, Access.READ | Access.WRITE),
    "named-tuple": (Point, Point(1, 2.0)),
    "typed-dict": (Address, Address(zip=1011, city="Amsterdam")),
    "dataclass": (Order, Order(ID, [Line("apples", Decimal("1.10"), Colour.RED), Line("figs", Decimal(2))], {1, 2})),
    "generic": (Box[Point], Box(Point(3, 4.5))),
    "tuples": (tuple[Colour, tuple[int, ...]], (Colour.RED, (1, 2))),
    "frozenset": (frozenset[int], frozenset({1, 2, 300})),
    "int-keys": (dict[int, Colour], {7: Colour.RED}),
    "union": (list[Card | Voucher | int | None], [Voucher("1"), Card("1"), 1, None]),
    "pydantic": (
        Customer,
        Customer(
            fullName="Ann",
            born=date(1990, 5, 6),
            colour=Colour.RED,
            patience=timedelta(seconds=90),
            scores={1: Decimal("0.50")},
            groups=frozenset({1, 2}),
        ),
    ),
    "msgspec": (list[Parcel | Letter], [Parcel(ID, NOON, b"\xff", {1: 0.5}), Letter(3)]),
}
"""For the name of each map, its `value_type` and the value of its key "key"."""

KEYS: dict[str, list[Any]] = {
    "int": [-(2**63), -1, 0, 256, 2**63 - 1],
    "bytes": [b"\x00", b"a", b"\xff"],
    "str": ["Z", "a", "a/1", "é"],
}
"""Keys of each type, in ascending order."""


def record(directory: Path) -> None:
    with Members(["a"], directory).make("a") as cluster:
        for name, (value_type, value) in TYPED.items():
            cluster.map(name, value_type=value_type)["key"] = value
        for name, keys in KEYS.items():
            cluster.map(f"keys-{name}").update(dict.fromkeys(keys, name))
        cluster.map("profiles", value_type=OldProfile)["old"] = OldProfile("ann")
        cluster.map("profiles", value_type=NewProfile)["new"] = NewProfile("bob", is_admin=True)

        latest = cluster.map("latest", consistency="eventual", value_type=Point)
        latest["key"] = Point(1, 2.0)
        latest["deleted"] = Point(0, 0.0)
        del latest["deleted"]
        cluster.map("all", consistency="eventual", resolve="keep-all")["key"] = ["apple"]
        cluster.map("max", consistency="eventual", resolve="max")["key"] = 12
        cluster.map("min", consistency="eventual", resolve="min")["key"] = 12
        cluster.map("counter", consistency="eventual", resolve="counter").add("key", 2)
        guests = cluster.map("set", consistency="eventual", resolve="set")
        guests.add("key", "ann")
        guests.add("key", "bob")
        guests.discard("key", "bob")
        guests.flush()
        cluster.admin.backup(directory / "backup")
