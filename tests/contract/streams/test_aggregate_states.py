"""Tests that an aggregate has the state that its events give: after an edit, and after its code has changed."""

from __future__ import annotations

import asyncio
import contextvars
import math
import random
import threading
import time
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from enum import Enum
from functools import cached_property
from typing import Any
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

import coordlib
from coordlib import Aggregate
from coordlib.api.streams.event_types import type_of
from coordlib.api.streams.repositories import CACHE_AFTER_EVENTS
from coordlib.errors import UsageError, ValueUnreadable
from coordlib.testing import given, stored
from tests.support.accounts import Account
from tests.support.locks import run_simulated

# --- edits


class Status(Enum):
    OPEN = 1
    PAID = 2


@dataclass
class Line:
    count: int = 0
    note: str = field(default="", compare=False)


class Owner(pydantic.BaseModel):
    name: str = ""


class Address(msgspec.Struct):
    city: str = ""


class Cart(Aggregate):
    total: int = 0
    status: Status = Status.OPEN
    tags: set[str] = field(default_factory=set)
    lines: dict[str, list[Line]] = field(default_factory=lambda: {"figs": [Line()]})
    owner: Owner = field(default_factory=Owner)
    address: Address = field(default_factory=Address)
    token: UUID | None = None
    _discount: int = 0

    @coordlib.event
    def added(self, amount: int) -> None:
        self.total += amount

    @coordlib.event
    def untagged(self, tag: str) -> None:
        self.tags.remove(tag)

    @coordlib.event
    def signed(self) -> None:
        self.token = uuid4()

    @coordlib.event
    def numbered(self) -> None:
        self.total = self.version

    @coordlib.event
    def account_opened(self) -> None:
        Account().deposited(1)


def remove_a_tag_that_no_event_has_added(cart: Cart) -> None:
    cart.tags.add("gift")
    cart.untagged("gift")


LOST_CHANGES: dict[str, Callable[[Cart], object]] = {
    r"Cart\.total is -1, but its events give": lambda cart: setattr(cart, "total", -1),
    r"Cart\.status is": lambda cart: setattr(cart, "status", Status.PAID),
    r"Cart\._discount is": lambda cart: setattr(cart, "_discount", 5),
    r"Cart\.totl is 1, but its events give nothing": lambda cart: setattr(cart, "totl", 1),
    r"Cart\.tags is": lambda cart: cart.tags.add("gift"),
    r"Cart\.lines\['figs'\] is nothing": lambda cart: cart.lines.clear(),
    r"Cart\.lines\['figs'\] is \[\]": lambda cart: cart.lines["figs"].pop(),
    r"Cart\.lines\['figs'\]\[0\]\.note is": lambda cart: setattr(cart.lines["figs"][0], "note", "ripe"),
    r"Cart\.owner\.name is": lambda cart: setattr(cart.owner, "name", "Ann"),
    r"Cart\.address\.city is": lambda cart: setattr(cart.address, "city", "Oslo"),
    r"Cart\.token is": lambda cart: cart.signed(),
    r"Cart\.total is \d+, but its events give 0": lambda cart: cart.numbered(),
    "fails with KeyError": remove_a_tag_that_no_event_has_added,
    r"called by the event method account_opened\(\)": lambda cart: cart.account_opened(),
    "this Account was not loaded": lambda cart: Account().deposited(1),
}


@pytest.mark.parametrize("message", LOST_CHANGES)
def test_an_edit_is_refused_if_its_events_do_not_give_its_state(cluster: coordlib.Cluster, message: str) -> None:
    carts = cluster.aggregates(Cart)
    carts.update("1", lambda cart: [cart.added(1) for _ in range(CACHE_AFTER_EVENTS)])
    with pytest.raises(UsageError, match=message), carts.edit("1") as cart:
        cart.added(1)
        LOST_CHANGES[message](cart)
    with pytest.raises(UsageError, match=message):
        carts.update("1", LOST_CHANGES[message])
    cached = carts.get("1")
    assert (repr(cached), cached.version) == (repr(Cart(total=CACHE_AFTER_EVENTS)), CACHE_AFTER_EVENTS)


def test_a_refused_edit_adds_nothing_to_its_transaction(cluster: coordlib.Cluster) -> None:
    carts = cluster.aggregates(Cart)
    with cluster.transaction():
        carts.update("1", lambda cart: cart.added(1))
        with pytest.raises(UsageError, match="nothing was appended"), carts.edit("1") as cart:
            cart.added(10)
            cart.total += 100
        with carts.edit("1") as cart, cluster.aggregates(Account).edit("1") as account:
            cart.added(2)
            account.deposited(2)
    assert carts.get("1").total == 3


class Entity:
    """An object whose `==` compares only its id."""

    def __init__(self) -> None:
        self.id = 1
        self.count = 0

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entity) and self.id == other.id

    def __hash__(self) -> int:
        return self.id


@pytest.mark.parametrize("container", [list, set])
def test_a_change_that_equality_ignores_is_refused(cluster: coordlib.Cluster, container: Any) -> None:
    class Stock(Aggregate):
        items: Any = field(default_factory=lambda: container([Entity()]))

    with pytest.raises(UsageError, match=r"Stock\.items"), cluster.aggregates(Stock).edit("1") as stock:
        next(iter(stock.items)).count = 3


def test_a_random_default_is_refused(cluster: coordlib.Cluster) -> None:
    class Ticket(Aggregate):
        code: UUID = field(default_factory=uuid4)

        @coordlib.event
        def issued(self) -> None: ...

    with pytest.raises(UsageError, match=r"Ticket\.code is"):
        cluster.aggregates(Ticket).update("1", lambda ticket: ticket.issued())


def test_given_refuses_what_an_edit_refuses() -> None:
    with pytest.raises(AssertionError, match="note is 'ripe'"):
        given(Cart).when(lambda cart: setattr(cart.lines["figs"][0], "note", "ripe")).then()
    with pytest.raises(UsageError, match="was not loaded"):
        given(Cart).when(lambda cart: Account().deposited(1))


def test_stored_events_load_even_if_their_methods_would_now_be_refused(cluster: coordlib.Cluster) -> None:
    cluster.stream("Cart-1").append([("Cart.signed", {}), ("Cart.account_opened", {})])
    carts = cluster.aggregates(Cart)
    with carts.edit("2"), carts.edit("1") as cart:
        cart.added(1)
    assert carts.get("1").total == 1


def test_an_edit_may_end_in_another_context_and_then_restricts_nothing() -> None:
    with coordlib.local() as cluster:
        edit = cluster.aggregates(Cart).edit("1")
        entered = contextvars.copy_context()
        entered.run(edit.__enter__).added(1)
        edit.__exit__(None, None, None)
        scratch = Account()
        entered.run(scratch.deposited, 5)
        assert (cluster.aggregates(Cart).get("1").total, scratch.balance) == (1, 5)


def test_an_edit_is_checked_in_asyncio() -> None:
    async def main() -> None:
        async with coordlib.AsyncCluster.local() as cluster:
            carts = cluster.aggregates(Cart)
            with pytest.raises(UsageError, match=r"Cart\.total is 1"):
                async with carts.edit("1") as cart:
                    cart.total = 1
            with pytest.raises(UsageError, match="was not loaded"):
                async with carts.edit("1"):
                    Account().deposited(1)

    asyncio.run(main())


class Link:
    """An object that is compared and hashed by its identity."""

    def __init__(self, to: object = None) -> None:
        self.to = to


def cycle() -> Link:
    link = Link()
    link.to = {Link(link)}
    return link


def chain() -> Link:
    link = Link()
    for _ in range(2000):
        link = Link(link)
    return link


UNUSUAL_VALUES: dict[str, Callable[[], object]] = {
    "nan": lambda: [math.inf - math.inf, Decimal("NaN"), {float("nan")}],
    "identity": lambda: (Link(1), {Link(2), Link(3)}, {Link(4): 5}),
    "ordered": lambda: OrderedDict(b=1, a=[2]),
    "function": lambda: lambda: None,
    "method": lambda: [Entity().__hash__, [].append, [].__len__],
    "uncopyable": threading.Lock,
    "cycle": cycle,
    "chain": chain,
}


class Odd(Aggregate):
    values: list[Any] = field(default_factory=list)
    price: float = 0.0
    pair: tuple[float, ...] = ()
    counts: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    _memo: dict[str, int] = field(default_factory=dict, compare=False)

    @coordlib.event
    def kept(self, name: str, pair: tuple[float, ...], counts: dict[str, int]) -> None:
        self.values.append(UNUSUAL_VALUES[name]())
        self.price = 1
        self.pair = pair
        self.counts.update(counts)

    @cached_property
    def size(self) -> int:
        return len(self.values)


@pytest.mark.parametrize("name", UNUSUAL_VALUES)
def test_unusual_values_and_caches_are_not_mistaken_for_changes(cluster: coordlib.Cluster, name: str) -> None:
    repository = cluster.aggregates(Odd)
    for count in range(1, CACHE_AFTER_EVENTS + 3):
        with repository.edit("1") as odd:
            odd.kept(name, (1, 2.5), {"b": 1, "a": 2})
            odd._memo["size"] = odd.size + odd.counts["never set"]
        assert odd.version == count
    with pytest.raises(UsageError, match=r"Odd\.price is"), repository.edit("1") as odd:
        odd.price = math.nan


# --- snapshots


def release(factor: int, *, schema: int | None = None, reads_fees: bool = True) -> Any:
    """Return the class `Jar` of a release that multiplies each amount by `factor`."""

    class Jar(Aggregate, category="jar", schema=schema):
        total: int = 0

        @coordlib.event
        def filled(self, amount: int) -> None:
            self.total += factor * amount

        if reads_fees:

            @coordlib.event
            def charged(self) -> None:
                self.total -= 1000

    return Jar


def fill(jars: Any, count: int = 1) -> None:
    for _ in range(count):
        jars.update("1", lambda jar: jar.filled(1))


def snapshots_in(cluster: coordlib.Cluster) -> list[int]:
    return [event.version for event in cluster.stream("jar-1").read(types=["$snapshot"])]


@pytest.mark.parametrize(("schema", "total"), [(None, 13), (1, 23), (2, 13)])
def test_a_snapshot_is_trusted_only_if_its_schema_is_declared(
    cluster: coordlib.Cluster, schema: int | None, total: int
) -> None:
    fill(cluster.aggregates(release(2), snapshot_every=10), 13)
    assert cluster.aggregates(release(1, schema=schema)).get("1").total == total


def test_a_cached_state_is_not_replaced_by_the_snapshot_of_an_old_worker(cluster: coordlib.Cluster) -> None:
    old = cluster.aggregates(release(2), snapshot_every=10)
    new = cluster.aggregates(release(1), snapshot_every=10)
    for count in (12, 24):
        fill(old, 12)
        assert new.get("1").total == count


@pytest.mark.parametrize("schema", [None, 1])
def test_replaying_from_the_start_writes_no_extra_snapshots(cluster: coordlib.Cluster, schema: int | None) -> None:
    fill(cluster.aggregates(release(1, schema=schema), snapshot_every=10, cache_size=0), 25)
    assert snapshots_in(cluster) == [11, 22]


def test_a_correction_outlasts_the_events_once_the_aggregate_has_been_edited(cluster: coordlib.Cluster) -> None:
    fill(cluster.aggregates(release(2), snapshot_every=10), 13)
    fill(cluster.aggregates(release(1), snapshot_every=10), 2)
    assert snapshots_in(cluster) == [11, 15]
    cluster.admin.keep_events(count=12)
    assert cluster.aggregates(release(1)).get("1").total == 15


def test_a_snapshot_stands_in_for_dropped_events_that_follow_the_cached_state(cluster: coordlib.Cluster) -> None:
    reader = cluster.aggregates(release(1))
    writer = cluster.aggregates(release(1), snapshot_every=10)
    fill(writer, 12)
    assert reader.get("1").total == 12
    fill(writer, 12)
    cluster.admin.keep_events(count=6)
    assert reader.get("1").total == 24


def test_a_snapshot_stands_in_for_unreadable_events_before_it(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    jars = cluster.aggregates(release(1), snapshot_every=10)
    jars.update("1", lambda jar: jar.charged())
    fill(jars, 12)
    without_fees = cluster.aggregates(release(1, reads_fees=False))
    assert without_fees.get("1").total == 12 - 1000
    assert "is loaded from a snapshot" in caplog.text
    jars.update("1", lambda jar: jar.charged())
    with pytest.raises(ValueUnreadable, match="has no event"):
        without_fees.get("1")


def test_a_snapshot_stands_in_for_events_that_their_method_no_longer_accepts(cluster: coordlib.Cluster) -> None:
    rates = {"HRK": 1, "EUR": 7}

    class Till(Aggregate):
        total: int = 0

        @coordlib.event
        def paid(self, currency: str) -> None:
            self.total += rates[currency]

    tills = cluster.aggregates(Till, snapshot_every=2, cache_size=0)
    for currency in ("HRK", "EUR", "EUR", "EUR"):
        with tills.edit("1") as till:
            till.paid(currency)
    del rates["HRK"]
    assert tills.get("1").total == 22


def test_an_event_method_may_list_a_set(cluster: coordlib.Cluster) -> None:
    class Team(Aggregate):
        members: set[int] = field(default_factory=set)
        listed: list[int] = field(default_factory=list)

        @coordlib.event
        def joined(self, user: int) -> None:
            self.members.add(user)
            self.listed = list(self.members)

    teams = cluster.aggregates(Team, snapshot_every=10)
    users = random.Random(1).sample(range(10**6), 30)
    for user in users:
        with teams.edit("1") as team:
            team.joined(user)
    assert sorted(teams.get("1").listed) == sorted(users)
    assert [event.version for event in cluster.stream("Team-1").read(types=["$snapshot"])] == [11, 22]


def test_a_long_load_is_cached_even_if_its_transaction_runs_out_of_time() -> None:
    applied = []

    class Tally(Aggregate):
        @coordlib.event
        def counted(self) -> None:
            applied.append(None)
            time.sleep(0.01)

    def main(cluster: coordlib.Cluster) -> None:
        for count in (1000, 1):
            cluster.aggregates(Tally).update("1", lambda tally, count=count: [tally.counted() for _ in range(count)])
        tallies = cluster.aggregates(Tally)
        with pytest.raises(coordlib.TransactionAborted), cluster.transaction():
            tallies.update("1", lambda tally: tally.counted())
        applied.clear()
        with cluster.transaction():
            tallies.update("1", lambda tally: tally.counted())

    run_simulated(main)
    assert 0 < len(applied) < 10


# --- renamed fields


def class_with(library: str, name: str, kind: Any) -> Any:
    if library == "pydantic":
        return pydantic.create_model("Part", **{name: (kind, ...)})
    return (make_dataclass if library == "dataclasses" else msgspec.defstruct)("Part", [(name, kind)])


@pytest.mark.parametrize("library", ["dataclasses", "pydantic", "msgspec"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_the_error_for_a_renamed_field_shows_an_upcaster_that_works(library: str, is_nested: bool) -> None:
    kind = class_with(library, "cents", int)
    fields: dict[str, Any] = {"amount": 500}
    if is_nested:
        kind = class_with(library, "price", kind | None)
        fields = {"price": fields}
    with pytest.raises(ValueUnreadable, match="lacks 'cents', and has 'amount'") as caught:
        type_of(kind).decode(stored("Part", fields))
    assert "default" not in str(caught.value)

    advice: dict[str, Any] = {}
    exec(str(caught.value).partition("\n\n")[2], advice)
    event = type_of(kind).decode(stored("Part", advice["upcast"](fields)))
    assert (event.price if is_nested else event).cents == 500


def test_the_upcaster_for_a_field_in_collections_renames_it_in_every_item() -> None:
    kind = class_with("dataclasses", "lines", list[dict[str, class_with("dataclasses", "cents", int) | None]])
    fields = {"lines": [{"figs": {"amount": 1}, "gift": None}, {}, {"nuts": {"amount": 2}}]}
    with pytest.raises(ValueUnreadable) as caught:
        type_of(kind).decode(stored("Part", fields))
    advice: dict[str, Any] = {}
    exec(str(caught.value).partition("\n\n")[2], advice)
    assert advice["upcast"](fields) == {"lines": [{"figs": {"cents": 1}, "gift": None}, {}, {"nuts": {"cents": 2}}]}


def test_the_error_for_a_new_field_advises_a_default() -> None:
    with pytest.raises(ValueUnreadable, match="Give new fields a default"):
        given(Cart, stored("Cart.added", {}))


def test_the_error_for_a_renamed_field_of_a_map_advises_no_default(cluster: coordlib.Cluster) -> None:
    cluster.map("prices")["figs"] = [{"amount": 500}]
    part = class_with("dataclasses", "cents", int)
    with pytest.raises(ValueUnreadable, match=r"at \[0\] lacks 'cents', and has 'amount'.*restore its name"):
        cluster.map("prices", value_type=list[part]).get("figs")
