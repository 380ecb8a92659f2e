"""Tests of aggregates: their events, snapshots, the cache, and conflicts."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, make_dataclass
from enum import Enum
from functools import wraps
from typing import Any, Literal, assert_type
from uuid import UUID

import pytest

import coordlib
from coordlib import Aggregate
from coordlib.api.encoding.descriptions import describe
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.repositories import CACHE_AFTER_EVENTS
from coordlib.errors import (
    FlavourError,
    RevisionCompacted,
    TransactionConflict,
    UsageError,
    ValueUnreadable,
    VersionConflict,
)
from coordlib.testing import given, stored
from coordlib.types import Aggregates
from tests.support.accounts import Account, Overdrawn, Renamed
from tests.support.programs import in_threads


@pytest.fixture
def accounts(cluster: coordlib.Cluster) -> Aggregates[Account]:
    return cluster.aggregates(Account)


def events_of(cluster: coordlib.Cluster, name: str = "Account-alice") -> list[coordlib.Event]:
    return list(cluster.stream(name).read())


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that records the number of events in each page that is read from a stream."""
    found = []
    page_gen = ReplicatedStreams.page_gen

    def counted_gen(*args: Any, **how: Any) -> Any:
        page = yield from page_gen(*args, **how)
        found.append(len(page.events))
        return page

    monkeypatch.setattr(ReplicatedStreams, "page_gen", counted_gen)
    return found


def test_events_change_an_aggregate_and_are_stored(cluster: coordlib.Cluster, accounts: Aggregates[Account]) -> None:
    with accounts.edit("alice") as account:
        account.deposited(100, note="salary")
        account.withdraw(30)
        account.renamed(Renamed("Alice"))
        assert (account.id, account.version, account.balance) == ("alice", 0, 70)
    assert account.version == 3
    assert [event.type for event in events_of(cluster)] == ["Account.deposited", "Withdrawn", "Renamed"]
    assert {event.stream for event in events_of(cluster)} == {"Account-alice"}
    found = accounts.get("alice")
    assert found == Account(balance=70, owner="Alice", notes=["salary"])
    assert found.version == 3
    assert accounts.get("bob") == Account()
    assert accounts.get("bob").version == 0


def test_type_checkers_know_the_types(accounts: Aggregates[Account]) -> None:
    """This test is also checked by mypy, which reports any `type: ignore` that does not suppress an error."""
    with accounts.edit("alice") as account:
        assert_type(account, Account)
        account.deposited(100)
        with pytest.raises(UsageError, match=r"amount cannot be stored: it must be int, and is str"):
            account.deposited("100")  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="amount"):
            account.deposited()  # type: ignore[call-arg]
    assert_type(accounts.update("alice", lambda account: account.balance), int)


def test_an_exception_in_the_block_appends_nothing(accounts: Aggregates[Account]) -> None:
    with pytest.raises(Overdrawn), accounts.edit("alice") as account:
        account.deposited(10)
        account.withdraw(11)
    assert accounts.get("alice").version == 0


@pytest.mark.sends_nothing
@pytest.mark.parametrize("invalid", ["", True, 7.0, b"7", None])
def test_an_invalid_id_is_refused(accounts: Aggregates[Account], invalid: Any) -> None:
    with pytest.raises(UsageError, match="must be a non-empty str"):
        accounts.get(invalid)


@pytest.mark.parametrize("id", [0, 2**62 + 1, UUID(int=7)])
def test_an_int_or_a_uuid_names_the_same_aggregate_as_its_text(cluster: coordlib.Cluster, id: int | UUID) -> None:
    accounts = cluster.aggregates(Account, snapshot_every=2)
    for form in (id, str(id), id, str(id)):
        with accounts.edit(form) as account:
            account.deposited(1)
        accounts.update(form, lambda account: account.deposited(1))
        assert account.id == accounts.get(id).id == cluster.aggregates(Account).get(id).id == str(id)
    assert accounts.get(id).balance == 8
    assert list(accounts._cache) == [str(id)]
    assert events_of(cluster, f"Account-{id}")


def test_a_minted_id_names_an_aggregate_in_asyncio() -> None:
    async def main() -> None:
        async with coordlib.AsyncCluster.local(shards=2) as cluster:
            accounts = cluster.aggregates(Account)
            id = await cluster.ids().mint()
            async with accounts.edit(id) as account:
                account.deposited(1)
            await accounts.update(id, lambda account: account.deposited(2))
            found = await accounts.get(id)
            assert (found.id, found.balance) == (str(id), 3)

    asyncio.run(main())


def test_only_one_of_two_writers_wins(accounts: Aggregates[Account]) -> None:
    with accounts.edit("alice") as account:
        account.deposited(100)
    with pytest.raises(VersionConflict), accounts.edit("alice") as account:
        account.withdraw(60)
        with accounts.edit("alice") as other:
            other.withdraw(70)
    assert accounts.get("alice") == Account(balance=30)


@pytest.mark.threads_only("the update callback uses the cluster, which would block the event loop")
def test_update_repeats_the_change_after_a_conflict(accounts: Aggregates[Account]) -> None:
    seen = []

    def deposit(account: Account) -> int:
        seen.append(account.balance)
        if len(seen) <= 2:
            accounts.update("alice", lambda other: other.deposited(10))
        account.deposited(1)
        return account.balance

    assert accounts.update("alice", deposit, retries=2) == 21
    assert seen == [0, 10, 20]
    seen.clear()
    with pytest.raises(VersionConflict):
        accounts.update("alice", deposit, retries=1)
    assert accounts.get("alice").balance == 41


@pytest.mark.parametrize("retries", [-1, 1.5, None])
def test_update_refuses_an_invalid_number_of_retries(accounts: Aggregates[Account], retries: Any) -> None:
    with pytest.raises(UsageError, match="retries must be"):
        accounts.update("alice", lambda account: account.deposited(10), retries=retries)
    assert accounts.get("alice").balance == 0


def test_events_outside_an_edit_block_are_refused(accounts: Aggregates[Account]) -> None:
    with accounts.edit("alice") as account:
        account.deposited(100)
    for loaded in (account, accounts.get("alice")):
        with pytest.raises(UsageError, match="edit"):
            loaded.deposited(1)
        assert loaded.balance == 100


class Careless(Aggregate):
    """An aggregate with faulty events: one causes another event, one raises, and one sets an undeclared field."""

    balance: int = 0

    @coordlib.event
    def doubled(self) -> None:
        self.balance *= 2

    @coordlib.event
    def added(self, amount: int) -> None:
        self.balance += amount
        self.doubled()

    @coordlib.event
    def checked(self) -> None:
        self.balance = -1
        raise Overdrawn

    @coordlib.event
    def noted(self) -> None:
        self.note = "new"


@pytest.mark.parametrize(
    ("name", "arguments", "error", "why"),
    [
        ("added", [1], UsageError, "must not cause another"),
        ("checked", [], Overdrawn, None),
        ("noted", [], UsageError, "note, which Careless does not declare"),
    ],
)
def test_nothing_is_stored_after_an_event_that_failed(
    cluster: coordlib.Cluster, name: str, arguments: list[Any], error: type[Exception], why: str | None
) -> None:
    """
    An event method that raises may leave the aggregate half updated.

    The `edit()` block must therefore fail, even if the application catches the exception.
    """
    careless = cluster.aggregates(Careless)
    with pytest.raises(UsageError, match="nothing was appended"), careless.edit("x") as aggregate:
        with pytest.raises(error, match=why):
            getattr(aggregate, name)(*arguments)
        with pytest.raises(UsageError, match="not recorded"):
            aggregate.doubled()
    assert careless.get("x").version == 0


def test_an_event_copies_its_mutable_arguments() -> None:

    class Basket(Aggregate):
        lines: list[str] = field(default_factory=list)

        @coordlib.event
        def filled(self, lines: list[str]) -> None:
            self.lines = lines

    basket, lines = Basket(), ["apple"]
    basket.filled(lines)
    lines.append("pear")
    assert basket.lines == ["apple"]


# --- snapshots and the cache


def test_a_snapshot_is_written_every_n_events(cluster: coordlib.Cluster, reads: list[int]) -> None:
    accounts = cluster.aggregates(Account, snapshot_every=20)
    for _ in range(50):
        accounts.update("alice", lambda account: account.deposited(1))
    types = [event.type for event in events_of(cluster)]
    assert types.count("$snapshot") == 2
    assert types.index("$snapshot") == 20
    reads.clear()
    found = cluster.aggregates(Account).get("alice")
    assert (found.balance, found.version) == (50, 52)
    assert len(reads) == 1


def test_a_snapshot_does_not_make_an_append_too_large(cluster: coordlib.Cluster) -> None:
    accounts = cluster.aggregates(Account, snapshot_every=1)
    for count in (1, 4):
        with accounts.edit("alice") as account:
            for _ in range(count):
                account.deposited(1, "x" * 900_000)
    assert account.version == 5


def test_a_cached_state_catches_up_without_rereading_the_whole_stream(
    cluster: coordlib.Cluster, accounts: Aggregates[Account], reads: list[int]
) -> None:
    with accounts.edit("alice") as account:
        for _ in range(50):
            account.deposited(1)
    assert accounts.get("alice").balance == 50
    cluster.aggregates(Account).update("alice", lambda account: account.deposited(1))
    reads.clear()
    assert accounts.get("alice").balance == 51
    assert reads == [2]


def test_a_state_that_was_loaded_from_a_snapshot_is_cached(
    cluster: coordlib.Cluster, accounts: Aggregates[Account], reads: list[int]
) -> None:
    writer = cluster.aggregates(Account, snapshot_every=3)
    for _ in range(4):
        writer.update("alice", lambda account: account.deposited(1, note="x"))
    accounts.get("alice").notes.clear()
    reads.clear()
    assert accounts.get("alice").notes == ["x"] * 4
    assert reads == [1]


def test_a_reader_cannot_change_the_cache(accounts: Aggregates[Account]) -> None:
    with accounts.edit("alice") as account:
        for _ in range(20):
            account.deposited(1, note="x")
    accounts.get("alice").notes.clear()
    assert len(accounts.get("alice").notes) == 20


def test_a_recreated_stream_is_not_confused_with_the_cached_one(
    cluster: coordlib.Cluster, accounts: Aggregates[Account]
) -> None:
    for count in (15, 10, 15, 40):
        cluster.stream("Account-alice").delete()
        with accounts.edit("alice") as account:
            for _ in range(count):
                account.deposited(count)
        assert accounts.get("alice").balance == count * count


@pytest.mark.parametrize("later_events", [0, 1])
def test_an_edit_conflicts_with_a_delete(
    cluster: coordlib.Cluster, accounts: Aggregates[Account], later_events: int
) -> None:
    accounts.update("alice", lambda a: a.deposited(100))
    with pytest.raises(VersionConflict), accounts.edit("alice") as account:
        cluster.stream("Account-alice").delete()
        accounts.update("alice", lambda a: [a.deposited(1) for _ in range(later_events)])
        account.withdraw(100)
    assert accounts.get("alice").balance == later_events


def test_a_snapshot_is_ignored_if_the_type_of_a_field_has_changed(cluster: coordlib.Cluster) -> None:

    class Before(coordlib.Aggregate, category="tally", schema=1):
        marks: int = field(default=0, init=False)

        @coordlib.event
        def marked(self) -> None:
            self.marks += 1

    class After(coordlib.Aggregate, category="tally", schema=1):
        marks: str = ""

        @coordlib.event
        def marked(self) -> None:
            self.marks += "|"

    for _ in range(3):
        cluster.aggregates(Before, snapshot_every=2).update("a", lambda tally: tally.marked())
    assert cluster.aggregates(Before).get("a").marks == 3
    assert cluster.aggregates(After).get("a").marks == "|||"


def test_snapshots_are_ignored_after_a_field_is_added_or_the_schema_changes(cluster: coordlib.Cluster) -> None:
    cluster.aggregates(Account, snapshot_every=10).update("alice", lambda a: [a.deposited(1) for _ in range(15)])
    cluster.aggregates(Account, snapshot_every=10).update("alice", lambda a: a.deposited(1))
    assert events_of(cluster)[15].type == "$snapshot"

    class Counted(Account, category="Account", schema=1):
        count: int = 0

        @coordlib.event("Account.deposited")
        def deposited(self, amount: int) -> None:  # type: ignore[override]
            self.count += 1

    class Doubled(Account, category="Account", schema=2):
        @coordlib.event("Account.deposited")
        def deposited(self, amount: int) -> None:  # type: ignore[override]
            self.balance += 2 * amount

    assert cluster.aggregates(Counted).get("alice").count == 16
    assert cluster.aggregates(Doubled).get("alice").balance == 32
    assert cluster.aggregates(Account).get("alice").balance == 16


def test_loading_fails_if_early_events_were_dropped_and_there_is_no_snapshot(cluster: coordlib.Cluster) -> None:
    cluster.aggregates(Account).update("alice", lambda a: [a.deposited(1) for _ in range(15)])
    cluster.admin.keep_events(count=12)
    with pytest.raises(RevisionCompacted, match="before version 4"):
        cluster.aggregates(Account).get("alice")
    cluster.aggregates(Account).update("bob", lambda a: [a.deposited(1) for _ in range(15)])
    with pytest.raises(RevisionCompacted, match="before version 16"):
        cluster.aggregates(Account).get("alice")


def test_the_cache_size_is_bounded(cluster: coordlib.Cluster) -> None:
    accounts = cluster.aggregates(Account, cache_size=3)
    for name in "abcde":
        accounts.update(name, lambda a: [a.deposited(1) for _ in range(15)])
        accounts.get(name)
        accounts.get("a")
    assert set(accounts._cache) == {"a", "d", "e"}


def test_a_state_that_cannot_be_stored_is_loaded_from_events(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    accounts = cluster.aggregates(Account, snapshot_every=11)
    for _ in range(12):
        accounts.update("alice", lambda a: a.deposited(1, note="x" * 110_000))
    assert len(accounts.get("alice").notes) == 12
    assert "no snapshot of" in caplog.text


@dataclass
class Table:
    seats: dict[int, str] = field(default_factory=dict)


class Hall(Aggregate, schema=1):
    tables: dict[str, Table] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)
    spare: Table | None = None
    price: float = 0.0

    @coordlib.event
    def seated(self, number: int) -> None:
        self.tables.setdefault(f"t{-number % 3}", Table()).seats[20 - number] = self.id

    @coordlib.event
    def changed(self, how: str) -> None:
        if how == "shared object":
            self.spare = self.tables["t0"]
        elif how == "subclass":
            self.counts = defaultdict(int)
        elif how == "int for float":
            self.price = 1
        elif how == "undeclared attribute":
            vars(self.tables["t0"])["note"] = "reserved"


@pytest.mark.parametrize("how", ["", "shared object", "subclass", "int for float", "undeclared attribute"])
def test_the_cache_and_snapshots_give_exactly_the_same_state_as_replaying_events(
    cluster: coordlib.Cluster, how: str
) -> None:
    """
    No snapshot may be saved if serialization would alter the aggregate's state.

    For example, two fields that refer to one object would come back as two separate objects.
    """
    cached = cluster.aggregates(Hall, snapshot_every=12)
    with cached.edit("1") as replayed:
        for number in range(11):
            replayed.seated(number)
        replayed.changed(how)
    cached.get("1")
    loaded = [cached.get("1")]
    cached.update("1", lambda hall: hall.changed(""))
    loaded.append(cluster.aggregates(Hall).get("1"))
    assert ("$snapshot" in [event.type for event in events_of(cluster, "Hall-1")]) == (not how)
    for hall in loaded:
        assert repr(hall) == repr(replayed)
        assert vars(hall.tables["t0"]) == vars(replayed.tables["t0"])
        assert (hall.spare is hall.tables["t0"]) == (how == "shared object")


@pytest.mark.parametrize("library", ["dataclasses", "pydantic", "msgspec"])
def test_a_type_description_reflects_nested_fields_but_not_class_names(library: str) -> None:
    module = pytest.importorskip(library)

    def described(name: str, *fields: tuple[str, Any, Any]) -> str:
        if library == "pydantic":
            inner = module.create_model(name, **{each: (kind, default) for each, kind, default in fields})
        else:
            inner = (make_dataclass if library == "dataclasses" else module.defstruct)(name, fields)
        return describe(make_dataclass("Outer", [("items", dict[str, list[inner | None]])]))  # type: ignore[valid-type]

    first = ("a", int, 0)
    kinds = [int, float, Literal[0], Literal[0, 1], Enum("Size", "S"), Enum("Size", "S M")]
    changes: list[list[Any]] = [
        [first, ("b", int, 0)],
        [("b", int, 0)],
        [("a", int, 1)],
        *([("a", kind, 0)] for kind in kinds),
    ]
    assert len({described("Inner", *fields) for fields in changes}) == len(changes)
    assert described("Inner", first) == described("Renamed", first)


# --- old events


def with_currency(fields: dict[str, Any]) -> dict[str, Any]:
    return {**fields, "currency": "eur"}


def in_cents(fields: dict[str, Any]) -> dict[str, Any]:
    return {"cents": fields["amount"] * 100, "currency": fields["currency"]}


class Purse(Aggregate):
    cents: int = 0

    @coordlib.event("Purse.filled", upcasters=[with_currency, in_cents], formerly=["Purse.deposited"])
    def filled(self, cents: int, currency: str) -> None:
        assert currency == "eur"
        self.cents += cents

    @coordlib.event("Purse.opened")
    def _opened(self) -> None:
        """Ignore this obsolete event, which still occurs in old streams."""


def test_old_events_are_converted_step_by_step() -> None:
    given(
        Purse,
        stored("Purse.opened", {"owner": "ann"}),
        stored("Purse.deposited", {"amount": 1}),
        stored("Purse.filled", {"amount": 2, "currency": "eur"}, schema=2),
        stored("Purse.filled", {"cents": 3, "currency": "eur"}, schema=3),
    ).when(lambda purse: purse.filled(4, "eur")).then(Purse.filled(4, "eur"))
    purse = Purse()
    purse.filled(4, "eur")
    assert [(event.type, event.schema) for event in purse._caused] == [("Purse.filled", 3)]


def test_an_event_is_unreadable_if_its_upcaster_fails(cluster: coordlib.Cluster) -> None:
    cluster.stream("Purse-ann").append(("Purse.deposited", {}))
    with pytest.raises(ValueUnreadable, match="an upcaster has failed with KeyError"):
        cluster.aggregates(Purse).get("ann")


@pytest.mark.parametrize(
    ("method", "message"),
    [
        ("unnamed", "fields of an event need names"),
        ("local", "Define both in a module"),
        ("renamed", "an event of its own class"),
    ],
)
def test_an_invalid_event_method_is_refused(method: str, message: str) -> None:
    class Local: ...

    class Invalid(Aggregate):
        @coordlib.event
        def unnamed(self, *amounts: int) -> None: ...

        @coordlib.event
        def local(self, value: Local) -> None: ...

        @coordlib.event("Invalid.renamed")
        def renamed(self, event: Renamed) -> None: ...

    with pytest.raises(UsageError, match=message):
        getattr(Invalid(), method)(1)


@pytest.mark.parametrize(
    ("event", "why"),
    [
        (stored("Purse.closed", {}), "has no event 'Purse.closed'"),
        (stored("Purse.filled", {}, schema=4), "versions up to 3"),
        (stored("Purse.filled", {"cents": "4"}, schema=3), r"event\.cents: it must be int, and is str"),
    ],
)
def test_an_event_that_cannot_be_read_is_an_error(event: Any, why: str) -> None:
    """Skipping the event would silently produce the wrong state."""
    with pytest.raises(ValueUnreadable, match=why):
        given(Purse, event)


# --- the test helper


def test_given_when_then_checks_the_events_that_a_command_produces() -> None:
    test = given(Account, Account.deposited(100), Renamed("Alice"))
    test.when(lambda account: account.withdraw(30)).then(Account.withdrawn(30))
    assert test.aggregate.balance == 70
    assert repr(Account.withdrawn(30)) == "Account.withdrawn(amount=30)"
    with pytest.raises(Overdrawn):
        test.when(lambda account: account.withdraw(71))
    with pytest.raises(AssertionError, match=r"different events: \[Account\.withdrawn\(amount=30\)\]"):
        test.then()


def test_given_when_then_detects_state_changes_without_an_event() -> None:
    def cheat(account: Account) -> None:
        account.balance = 1_000_000

    with pytest.raises(AssertionError, match="only events may change it"):
        given(Account).when(cheat).then()


@pytest.mark.parametrize("library", ["pydantic", "msgspec"])
def test_pydantic_and_msgspec_classes_can_be_events(library: str) -> None:
    module = pytest.importorskip(library)
    base: Any = module.BaseModel if library == "pydantic" else module.Struct

    @coordlib.event("Opened")
    class Opened(base):  # type: ignore[misc]
        owner: str
        limit: int = 3

    class Safe(Aggregate):
        owner: str = ""

        @coordlib.event
        def opened(self, event: Opened) -> None:
            self.owner = event.owner

    Safe.opened._function.__annotations__["event"] = Opened
    test = given(Safe, stored("Opened", {"owner": "ann"}))
    test.when(lambda safe: safe.opened(Opened(owner="bob"))).then(Opened(owner="bob"))


# --- declarations


@pytest.mark.parametrize("declare", [coordlib.event, coordlib.event("Named")], ids=["bare", "named"])
def test_an_event_method_whose_body_would_never_run_is_refused(declare: Any) -> None:
    async def coroutine(self: Aggregate) -> None: ...

    def generator(self: Aggregate) -> Iterator[None]:
        yield

    async def async_generator(self: Aggregate) -> AsyncIterator[None]:
        yield

    @wraps(lambda self: None)
    async def async_wrapper(self: Aggregate) -> None: ...

    for method in (coroutine, generator, async_generator, async_wrapper, contextmanager(generator)):
        with pytest.raises(FlavourError, match="Use a plain `def`"):
            declare(method)


def test_invalid_declarations_are_refused() -> None:
    with pytest.raises(UsageError, match="needs a default"):

        class NoDefault(Aggregate):
            owner: str

    with pytest.raises(UsageError, match="choose another name"):

        class OwnVersion(Aggregate):
            version: int = 0

    with pytest.raises(UsageError, match="'-'"):

        class Dash(Aggregate, category="bank-account"):
            pass

    class Twice(Aggregate):
        @coordlib.event("Same")
        def one(self) -> None: ...

        @coordlib.event("Same")
        def two(self) -> None: ...

    with pytest.raises(UsageError, match="both have events of type 'Same'"):
        coordlib.local().aggregates(Twice)


def test_threads_share_the_cache(cluster: coordlib.Cluster) -> None:
    accounts = cluster.aggregates(Account, cache_size=2)
    for name in "abcdef":
        accounts.update(name, lambda a: [a.deposited(1) for _ in range(CACHE_AFTER_EVENTS)])

    def read() -> None:
        for _ in range(10):
            for name in "abcdef":
                balances.add(accounts.get(name).balance)

    balances: set[int] = set()
    in_threads(4, read)
    assert balances == {CACHE_AFTER_EVENTS}


# --- in transactions


@pytest.mark.refused_on("shards")
def test_events_of_a_transaction_are_appended_by_its_commit(
    cluster: coordlib.Cluster, base: int, accounts: Aggregates[Account]
) -> None:
    accounts.update("alice", lambda a: [a.deposited(1) for _ in range(15)])
    totals = cluster.map("totals")
    for amount in (10, 20):  # the second transaction must not see the events that the first rolled back
        with pytest.raises(ZeroDivisionError), cluster.transaction():
            for _ in range(15):
                cluster.aggregates(Account).update("alice", lambda a: a.deposited(amount))  # noqa: B023
            assert accounts.get("alice").balance == 15 + 15 * amount
            raise ZeroDivisionError
    assert accounts.get("alice").balance == 15
    with cluster.transaction():
        for name in ("alice", "bob", "alice"):
            with accounts.edit(name) as account:
                account.deposited(10)
                totals[name] = account.balance
    assert totals.snapshot() == {"alice": 35, "bob": 10}
    found = accounts.get("alice")
    assert (found.balance, found.version, found.position) == (35, 17, base + 17)


@pytest.mark.refused_on("shards")
def test_a_transaction_that_reads_or_edits_an_aggregate_conflicts_with_other_writers(
    cluster: coordlib.Cluster, accounts: Aggregates[Account]
) -> None:
    for change in (Account.deposited, None):
        with pytest.raises(TransactionConflict), cluster.transaction():
            cluster.map("seen")["alice"] = accounts.get("alice").balance
            if change is not None:
                accounts.update("alice", lambda a: a.deposited(1))
            in_threads(1, lambda: accounts.update("alice", lambda a: a.deposited(10)))
    assert accounts.get("alice").balance == 20
    with pytest.raises(VersionConflict), cluster.transaction(), accounts.edit("alice") as account:
        account.deposited(1)
        accounts.update("alice", lambda a: a.deposited(1))


def test_update_refuses_an_async_function(cluster: coordlib.Cluster) -> None:
    async def deposit(account: Account) -> None:
        account.deposited(1)

    with pytest.raises(coordlib.errors.FlavourError, match="Nothing was appended"):
        _ = cluster.aggregates(Account).update("alice", deposit)
