"""Check that a map with a `value_type` round-trips objects of that type, and refuses to write or read any others."""

from __future__ import annotations

import enum
import json
import pickle
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from http import HTTPStatus
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar, assert_type
from uuid import UUID

import pytest

import coordlib
from coordlib import ABSENT, AsyncMap, Equals, Map, Put
from coordlib.api.encoding.codec import encode_value
from coordlib.api.encoding.unfit import Unfit
from coordlib.api.encoding.value_types import TypedCodec
from coordlib.types import EventualMap

Sku = NewType("Sku", str)


class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"


@dataclass(frozen=True)
class Line:
    sku: Sku
    count: int = 1
    price: Decimal | None = None


@dataclass
class Order:
    customer: str
    lines: list[Line]
    status: Status = Status.OPEN
    weight: float = 0.0
    tags: set[str] = field(default_factory=set)
    due: datetime | None = None
    notes: dict[str, tuple[int, ...]] = field(default_factory=dict)
    size: tuple[int, int] = (0, 0)
    currency: Literal["eur", "usd"] = "eur"
    parent: Order | None = None
    extra: Any = None


@dataclass
class Refund:
    customer: str
    lines: list[Line]


@dataclass
class Gift(Refund):
    pass


@dataclass(eq=False)
class Doubled:
    count: int

    def __post_init__(self) -> None:
        self.count *= 2


T = TypeVar("T")


@dataclass
class Box(Generic[T]):
    items: list[T]


class Point(NamedTuple):
    x: float
    y: float = 0


class Options(TypedDict):
    status: Status


ORDER = Order(
    "ann",
    [Line(Sku("a")), Line(Sku("b"), 2, Decimal("1.50"))],
    Status.PAID,
    1.5,
    {"x", "y", "z"},
    datetime(2026, 3, 1, tzinfo=UTC),
    {"a": (1, 2), "b": ()},
    (3, 4),
    parent=Order("bob", []),
    extra=[1, {"a": None}],
)


def test_an_object_round_trips_through_every_kind_of_write_and_read(cluster: coordlib.Cluster) -> None:
    orders: Map[str, Order] = cluster.map("orders", value_type=Order)
    orders["o"] = ORDER
    assert orders["o"] == orders.get("o") == orders.setdefault("o", Order("new", [])) == ORDER
    assert orders.snapshot() == {"o": ORDER}
    found = orders.get_versioned("o")
    assert found is not None
    assert found.value == ORDER
    assert orders.compare_and_set("o", ORDER, Order("ann", []))
    assert cluster.compare(Equals(orders, "o", Order("ann", []))).then(Put(orders, "o", ORDER)).commit()
    with cluster.transaction() as tx:
        assert tx.map("orders", value_type=Order)["o"] == ORDER
    assert orders.popitem() == ("o", ORDER)
    assert orders.compare_and_set("o", ABSENT, ORDER)
    assert orders.pop("o") == ORDER


def test_a_sequential_map_shares_only_objects_that_cannot_change(cluster: coordlib.Cluster) -> None:
    """Constructing objects is slow, so immutable ones are cached. Mutable ones must be rebuilt for each read."""
    lines = cluster.map("lines", value_type=Line, consistency="sequential")
    lines["a"] = Line(Sku("a"))
    found = [lines["a"] for _ in range(20)]
    assert len(set(map(id, found))) < 10  # some reads ask the node, for example the first one
    orders = cluster.map("orders", value_type=Order, consistency="sequential")
    orders["o"] = ORDER
    orders["o"].lines.clear()
    assert orders["o"] == ORDER


def test_type_checkers_know_the_types(cluster: coordlib.Cluster) -> None:
    """This test is also checked by mypy, which reports any `type: ignore` that does not suppress an error."""
    orders = cluster.map("orders", value_type=Order)
    assert_type(orders, Map[Any, Order])
    assert_type(cluster.map("sizes", value_type=list[int]), Map[Any, list[int]])
    assert_type(cluster.map("anything"), Map[Any, Any])
    assert_type(coordlib.AsyncCluster.local().map("orders", value_type=Order), AsyncMap[Any, Order])

    online = cluster.map("online", value_type=Order, consistency="eventual")
    assert_type(online, EventualMap[Any, Order])
    assert_type(online.get("o"), Order | None)
    tags: EventualMap[str, list[str]] = cluster.map("tags", value_type=str, consistency="eventual", resolve="set")
    tags.add("o", "new")
    assert tags["o"] == ["new"]

    by_id: Map[str, Order] = orders
    by_id["o"] = ORDER
    assert_type(by_id["o"], Order)
    assert_type(by_id.get("o"), Order | None)
    assert_type(by_id.get("o", 0), Order | int)
    assert_type(by_id.pop("p", 0), Order | int)
    assert_type(by_id.snapshot(), dict[str, Order])
    with pytest.raises(coordlib.UsageError):
        by_id["o"] = "paid"  # type: ignore[assignment]
    by_id.get(3)  # type: ignore[arg-type]
    assert_type(by_id.pop("o"), Order)

    counts: Map[str, int] = cluster.map("counts")
    assert_type(counts.setdefault("a", 1), int)


def test_only_maps_of_ints_can_add(cluster: coordlib.Cluster) -> None:
    assert cluster.map("hits", value_type=int).add("a") == 1
    for value_type in (float, Order):
        with pytest.raises(coordlib.UsageError):
            cluster.map("others", value_type=value_type).add("a")
    assert len(cluster.map("others")) == 0


def test_without_the_type_the_values_are_dicts(cluster: coordlib.Cluster) -> None:
    """Plain dicts let a program read or migrate the values without having their class."""
    lines, plain = cluster.map("lines", value_type=Line), cluster.map("lines")
    lines["a"] = Line(Sku("a"))
    assert plain["a"] == {"sku": "a", "count": 1, "price": None}
    plain["a"] = {"sku": "a", "colour": "red"}  # two fields are missing and one is unknown
    assert lines["a"] == Line(Sku("a"))


AnyOrder: Any = Order  # lets the tests pass fields of the wrong type without upsetting mypy
AnyLine: Any = Line


WRONG_VALUES: list[tuple[Any, Any, str]] = [
    (Order, {"customer": "ann", "lines": []}, r"value cannot .* must be Order, and is dict"),
    (Order, AnyOrder(3, []), r"value\.customer cannot .* must be str, and is int"),
    (
        Order,
        AnyOrder("ann", [AnyLine(Sku("a")), AnyLine(Sku("b"), "2")]),
        r"value\.lines\[1\]\.count cannot .* must be int, and is str",
    ),
    (Order, AnyOrder("ann", [], size=(1,)), r"value\.size cannot .* have 2 items, and has 1"),
    (Order, AnyOrder("ann", [], notes={"a": (1, None)}), r"\.notes\['a'\]\[1\] cannot .* int, and is NoneType"),
    (Order, AnyOrder("ann", [], currency="gbp"), r"value\.currency cannot .* one of"),
    (Order, AnyOrder("ann", [], extra=object()), r"value\['extra'\] cannot .* its type is object"),
    (Line, AnyLine(Sku("a"), 1, 1.5), r"value\.price cannot .* must be .*Decimal.*, and is float"),
    (int, "1", "must be int, and is str"),
    (date, ORDER.due, "must be date, and is datetime"),
    (float, 1 << 2000, "does not fit into 64 bits"),
    (set[int] | list[int], [1], "would come back changed"),
    (Doubled, Doubled(1), r"value\.count cannot .* would come back changed, as 4"),
    (list[str], ["a", 1], r"value\[1\] cannot .* must be str, and is int"),
    (Refund | Gift, Gift("ann", []), "another type"),
    (complex, 1j, "no way to store values of type .*complex"),
    (Iterable[int], [1], "no way to store values of type .*Iterable"),
    ([int], [1], "no way to store values of type"),
]


def test_a_value_of_another_type_is_refused(cluster: coordlib.Cluster) -> None:
    for value_type, value, why in WRONG_VALUES:
        with pytest.raises(coordlib.UsageError, match=why):
            cluster.map("m", value_type=value_type)["a"] = value
        assert len(cluster.map("m")) == 0


@pytest.mark.parametrize(
    ("value_type", "value"),
    [
        (float | None, 1),
        (float, (1 << 60) + 1),
        (int, True),
        (int | None, HTTPStatus.OK),
        (dict[str, int], Counter("aab")),
        (Mapping[int, Sequence[Status]], {-1: (Status.OPEN,), 2: [Status.PAID]}),
        (Annotated[Literal[Status.PAID], "paid"], Status.PAID),
        (Order | Refund, Refund("ann", [])),
        (Box[Line], Box([Line(Sku("a"))])),
        (tuple[float, float], Point(1)),
        (Point, Point(1)),
        (Options, {"status": Status.PAID}),
    ],
)
def test_what_a_type_checker_accepts_comes_back_equal(value_type: Any, value: Any) -> None:
    codec = TypedCodec(value_type)
    assert value == codec.decode(codec.encode(value))


def test_unions_that_differ_only_in_order_each_prefer_their_first_type() -> None:
    """Python considers such annotations equal, so they must not share a converter."""
    stored = encode_value([{"customer": "ann", "lines": []}])
    assert TypedCodec(list[Refund | Gift]).decode(stored) == [Refund("ann", [])]
    assert TypedCodec(list[Gift | Refund]).decode(stored) == [Gift("ann", [])]


def test_a_field_may_refer_to_a_class_that_is_defined_after_the_codec(monkeypatch: pytest.MonkeyPatch) -> None:
    early = make_dataclass("Early", [("part", "Late")])
    early.__module__ = __name__
    codec = TypedCodec(list[early])  # type: ignore[valid-type]
    monkeypatch.setitem(globals(), "Late", Point)
    assert codec.decode(codec.encode([early(Point(1))])) == [early(Point(1))]


class TypeAliasType:
    """An object like the result of a `type` statement, which Python 3.11 lacks. It counts how often it is inspected."""

    target: Any
    inspections = 0

    @property
    def __value__(self) -> Any:
        self.inspections += 1
        return self.target


def test_a_recursive_annotation_is_not_inspected_again_for_later_values() -> None:
    tree = TypeAliasType()
    tree.target = list[tree] | Point  # type: ignore[valid-type]
    codec = TypedCodec(tree)
    codec.encode([Point(1)])
    tree.inspections = 0
    value = [Point(1), [[Point(2)], []]]
    assert codec.decode(codec.encode(value)) == value
    assert tree.inspections == 0


def test_codec_exceptions_are_wrapped_in_coordlib_errors(cluster: coordlib.Cluster) -> None:
    texts = cluster.map("m", codec=coordlib.Codec(lambda value: json.dumps(value).encode(), json.loads))
    with pytest.raises(coordlib.UsageError, match="not JSON serializable"):
        texts["a"] = {1}
    texts["a"], cluster.map("m")["b"] = [1], [1]
    for ours, key in ((texts, "b"), (cluster.map("m"), "a"), (cluster.map("m", value_type=Line), "a")):
        with pytest.raises(coordlib.ValueUnreadable, match="Use the same codec"):
            ours[key]


@pytest.mark.sends_nothing
def test_a_codec_that_does_not_return_bytes_is_refused(cluster: coordlib.Cluster) -> None:
    encode: Any = json.dumps
    texts = cluster.map("m", codec=coordlib.Codec(encode, json.loads))
    with pytest.raises(coordlib.UsageError, match="must encode to bytes, not str"):
        texts["a"] = 1
    assert "a" not in texts


@pytest.mark.sends_nothing
@pytest.mark.parametrize(("annotation", "message"), [("Missing", "Define both in a module"), ("1 +", "is not a type")])
def test_a_class_with_an_invalid_annotation_is_refused(
    cluster: coordlib.Cluster, annotation: str, message: str
) -> None:
    kind = make_dataclass("Invalid", [("part", annotation)])
    with pytest.raises(coordlib.UsageError, match=message):
        cluster.map("m", value_type=kind)["a"] = kind(1)
    assert "a" not in cluster.map("m")


class Address(TypedDict):
    city: str


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [(Address, {}, "lacks 'city'"), (dict[int, int], {"x": 1}, "key 'x' has a wrong type")],
)
def test_a_stored_dict_with_the_wrong_keys_is_unreadable(
    cluster: coordlib.Cluster, kind: Any, value: Any, message: str
) -> None:
    cluster.map("m")["a"] = value
    with pytest.raises(coordlib.ValueUnreadable, match=message):
        cluster.map("m", value_type=kind)["a"]


@pytest.mark.sends_nothing
def test_a_value_that_contains_itself_is_refused(cluster: coordlib.Cluster) -> None:
    order = Order("ann", [])
    order.parent = order
    with pytest.raises(coordlib.UsageError, match="contains itself"):
        cluster.map("m", value_type=Order)["a"] = order


def test_the_error_for_an_unreadable_value_names_the_map_key_and_field(cluster: coordlib.Cluster) -> None:
    """The error also carries the stored value, because after `pop()` the map no longer contains it."""
    orders = cluster.map("orders", value_type=Order)
    for stored, why in [
        ({"lines": []}, "value does not fit .* missing 1 required .* 'customer'"),
        ({"customer": "ann", "lines": [{"sku": "a", "count": "1"}]}, r"value\.lines\[0\]\.count does not fit .* int"),
        ({"customer": "ann", "lines": [], "status": "lost"}, r"value\.status does not fit .* valid Status"),
        (3, "value does not fit .* must be dict, and is int"),
    ]:
        cluster.map("orders")["o-1"] = stored
        for read in (lambda: orders["o-1"], orders.snapshot, lambda: orders.pop("o-1")):
            with pytest.raises(coordlib.ValueUnreadable, match=f"key 'o-1' of map 'orders': {why}") as caught:
                read()
            assert (caught.value.map, caught.value.key, caught.value.value) == ("orders", "o-1", stored)
            pickle.dumps(caught.value)


def test_equal_values_have_the_same_bytes() -> None:
    codec = TypedCodec(Order)
    tags = [f"tag-{i}" for i in range(20)]
    forwards, backwards = (Order("ann", [], tags=set(order), weight=w) for order, w in ((tags, 1), (tags[::-1], 1.0)))
    assert codec.encode(forwards) == codec.encode(backwards)
    assert codec.decode(codec.encode(forwards)) == forwards


@pytest.mark.sends_nothing
def test_a_map_cannot_have_both_a_value_type_and_a_codec(cluster: coordlib.Cluster) -> None:
    with pytest.raises(coordlib.UsageError, match="not both"):
        cluster.map("m", value_type=int, codec=coordlib.Codec(pickle.dumps, pickle.loads))


@pytest.mark.slow
def test_pydantic_models_round_trip_and_are_validated(cluster: coordlib.Cluster) -> None:
    pydantic = pytest.importorskip("pydantic")
    item: Any = pydantic.create_model("Item", sku=(str, ...), count=(int, 1), url=(pydantic.HttpUrl | None, None))
    model = pydantic.create_model(
        "Cart",
        id=(int, pydantic.Field(alias="cartId")),
        items=(list[item], ...),
        tags=(set[Status], set()),
        due=(datetime | None, None),
        wait=(timedelta, timedelta(0)),
        line=(Line | None, None),
        counts=(dict[int, int], {}),
        token=(pydantic.SecretStr | None, None),
        draft=(str, pydantic.Field("", exclude=True)),
    )
    carts, plain = cluster.map("carts", value_type=model), cluster.map("carts")
    cart = model(
        cartId=1,
        items=[item(sku="a", url="https://example.org/a")],
        tags=set(Status),
        due=ORDER.due,
        wait=timedelta(seconds=1.5),
        counts={7: 1},
        line=Line(Sku("a"), 2, Decimal("1.50")),
    )
    carts["c"] = cart
    assert carts["c"] == cart
    assert plain["c"]["id"] == 1
    assert plain["c"]["due"] == ORDER.due
    assert carts.compare_and_set("c", cart, cart.model_copy(update={"line": None}))

    for refused in (
        {"id": 1},
        cart.model_copy(update={"draft": "not dumped"}),
        cart.model_copy(update={"id": "x"}),
        cart.model_copy(update={"token": pydantic.SecretStr("s")}),
    ):
        with pytest.raises(coordlib.UsageError):
            carts["d"] = refused
    assert "d" not in carts
    plain["c"] = {"id": 1, "items": [{"sku": "a", "count": "many"}]}
    with pytest.raises(coordlib.ValueUnreadable, match=r"key 'c' of map 'carts': .* items\.0\.count: "):
        carts["c"]


def test_msgspec_structs_round_trip_and_are_validated(cluster: coordlib.Cluster) -> None:
    msgspec = pytest.importorskip("msgspec")
    item: Any = msgspec.defstruct("Item", [("sku", str), ("count", int, 1)])
    struct = msgspec.defstruct(
        "Cart",
        [
            ("cart_id", int),
            ("items", list[item]),
            ("weight", float, 0.0),
            ("tags", set[str], msgspec.field(default_factory=set)),
            ("due", datetime | None, None),
            ("line", Line | None, None),
            ("counts", dict[int, int], msgspec.field(default_factory=dict)),
        ],
        rename="camel",
    )
    carts, plain = cluster.map("carts", value_type=struct), cluster.map("carts")
    cart = struct(1, [item("a")], 2, {"b", "a"}, ORDER.due, Line(Sku("a"), 2, Decimal("1.50")), {7: 1})
    carts["c"] = cart
    assert carts["c"] == cart
    assert plain["c"]["cartId"] == 1
    assert plain["c"]["due"] == ORDER.due
    assert carts.compare_and_set(
        "c", struct(1, [item("a")], 2.0, {"a", "b"}, cart.due, cart.line, {7: 1}), struct(1, [])
    )

    unsorted = struct(1, [], tags={Status.OPEN, Status.PAID})
    for refused in ({"cartId": 1, "items": []}, struct("x", []), struct(1, [{"sku": 3}]), unsorted):
        with pytest.raises(coordlib.UsageError):
            carts["d"] = refused
    assert "d" not in carts
    plain["c"] = {"cartId": 1, "items": [{"sku": "a", "count": "many"}]}
    with pytest.raises(coordlib.ValueUnreadable, match=r"key 'c' of map 'carts': .*`\$\.items\[0\]\.count`"):
        carts["c"]


def test_equal_values_keep_their_different_representations(cluster: coordlib.Cluster) -> None:
    ours = cluster.map("m")
    noon = datetime(2026, 7, 1, 12, tzinfo=UTC)
    for value, equal in (
        (Decimal("1.10"), Decimal("1.1")),
        (noon, noon.astimezone(timezone(timedelta(hours=2)))),
        (1, 1.0),
    ):
        ours["k"] = value
        ours["l"] = equal
        assert (repr(ours["k"]), repr(ours["l"])) == (repr(value), repr(equal))


def test_a_set_or_dict_whose_items_all_collide_is_refused() -> None:
    """Building a set or dict from items that all have the same hash takes quadratic time."""
    numbers = [index * sys.hash_info.modulus for index in range(100)]
    for kind, stored in (
        (set[UUID], [UUID(int=number) for number in numbers]),
        (dict[int, int], dict.fromkeys(map(str, numbers), 0)),
    ):
        with pytest.raises(Unfit, match="same hash"):
            TypedCodec(kind).decode(encode_value(stored))
