"""Tests of projections that write to a database, write to a map, or only have side effects."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import coordlib
from coordlib import Stream
from coordlib.api.consumers import projection_worker
from coordlib.api.consumers.tables import Checkpoint, DatabaseView
from coordlib.errors import UsageError
from coordlib.types import Aggregates, Projection
from tests.support.accounts import Account, Renamed
from tests.support.locks import run_simulated
from tests.support.programs import until


@pytest.fixture
def accounts(cluster: coordlib.Cluster) -> Aggregates[Account]:
    return cluster.aggregates(Account)


@pytest.fixture
def connect(tmp_path: Path) -> Callable[[], sqlite3.Connection]:
    def connect() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "views.db")

    with closing(connect()) as connection:
        connection.execute("CREATE TABLE balances (account TEXT PRIMARY KEY, balance INTEGER)")
        connection.commit()
    return connect


def deposited(event: Any, cursor: Any) -> None:
    cursor.execute(
        "INSERT INTO balances VALUES (?, ?) ON CONFLICT (account) DO UPDATE SET balance = balance + excluded.balance",
        (event.stream, event.data.amount),
    )


def balances(connect: Callable[[], sqlite3.Connection], table: str = "balances") -> dict[str, int]:
    with closing(connect()) as connection:
        return dict(connection.execute(f"SELECT account, balance FROM {table}"))


def deposit(accounts: Aggregates[Account], *amounts: int) -> int:
    """Deposit each amount into Alice's account, and return the position of the last event."""
    with accounts.edit("alice") as account:
        for amount in amounts:
            account.deposited(amount)
    return account.position


@pytest.mark.slow
def test_a_projection_applies_past_and_new_events_to_a_table(
    cluster: coordlib.Cluster, base: int, accounts: Aggregates[Account], connect: Any
) -> None:
    deposit(accounts, *[1] * 250)
    projection = cluster.projection("balances", {Account.deposited: deposited}, into=connect)
    assert projection.lag() == base + 250
    with projection:
        assert projection.wait(deposit(accounts, 50))
        assert balances(connect) == {"Account-alice": 300}
        assert projection.lag() == 0
    position = deposit(accounts, 1)
    with projection:
        assert projection.wait(position)
    assert balances(connect) == {"Account-alice": 301}


def test_an_event_counts_once_in_spite_of_errors(
    cluster: coordlib.Cluster, base: int, accounts: Aggregates[Account], connect: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """An error rolls back the whole batch, so the retry must not count the batch's earlier events twice."""
    deposit(accounts, 1, 2, 3, 4, 5)
    failures = iter([3, 5, 1])
    failing = next(failures)

    def fail_sometimes(event: Any, cursor: Any) -> None:
        nonlocal failing
        deposited(event, cursor)
        if event.data.amount == failing:
            failing = next(failures, 0)
            raise OSError("broken")

    with cluster.projection("balances", {Account.deposited: fail_sometimes}, into=connect) as projection:
        assert projection.wait(base + 5)
    assert balances(connect) == {"Account-alice": 15}
    assert projection.error is None
    assert "broken" in caplog.text
    assert f", position {base + 3}" in caplog.text


def test_a_worker_without_the_lock_changes_nothing(
    cluster: coordlib.Cluster, base: int, accounts: Aggregates[Account], connect: Any
) -> None:
    """A worker that resumes after a long pause must not apply a batch that its successor has already applied."""
    deposit(accounts, 1, 2)
    view = DatabaseView("balances", connect, 5)
    view.prepare()
    before = view.read()
    with cluster.projection("balances", {Account.deposited: deposited}, into=connect) as projection:
        assert projection.wait(base + 2)
    with pytest.raises(coordlib.ConditionFailed, match="another process"):
        view.advance(before, Checkpoint(base + 2), pytest.fail, None)
    view.close()
    assert balances(connect) == {"Account-alice": 3}


@pytest.mark.parametrize(
    ("statement", "error", "message"),
    [("COMMIT", UsageError, "must not commit"), ("DELETE FROM missing", sqlite3.OperationalError, "no such table")],
)
def test_a_batch_that_commits_or_fails_in_sqlite_changes_nothing(
    connect: Any, statement: str, error: type[Exception], message: str
) -> None:
    def apply(cursor: Any) -> None:
        cursor.execute("INSERT INTO balances VALUES ('alice', 1)")
        cursor.execute(statement)

    with closing(DatabaseView("balances", connect, 5)) as view:
        view.prepare()
        before = view.read()
        with pytest.raises(error, match=message):
            view.advance(before, Checkpoint(1), apply, None)
        assert view.read() == before
    assert balances(connect) == {}


def test_only_one_worker_runs_and_another_takes_over(
    cluster: coordlib.Cluster, accounts: Aggregates[Account], connect: Any
) -> None:
    threads = set()

    def count(event: Any, cursor: Any) -> None:
        threads.add(threading.current_thread())
        deposited(event, cursor)

    first, second = (cluster.projection("balances", {Account.deposited: count}, into=connect) for _ in range(2))
    with first, second:
        for _ in range(5):
            assert first.wait(deposit(accounts, 1))
        assert len(threads) == 1
        first.close()
        assert second.wait(deposit(accounts, 1))
    assert balances(connect) == {"Account-alice": 6}


def test_a_projection_applies_each_event_to_a_map_exactly_once(
    cluster: coordlib.Cluster, accounts: Aggregates[Account]
) -> None:

    def total(event: Any, view: Any) -> None:
        view[event.stream] = view.get(event.stream, 0) + event.data.amount
        if event.data.amount == 3 and not failed:
            failed.append(event)
            raise OSError("broken")

    failed: list[Any] = []
    totals = cluster.map("totals")
    with cluster.projection("totals", {Account.deposited: total}, into=totals) as projection:
        assert projection.wait(deposit(accounts, 1, 2, 3, 4))
        assert totals.snapshot() == {"Account-alice": 10}


def test_side_effects_happen_at_least_once(cluster: coordlib.Cluster, base: int, accounts: Aggregates[Account]) -> None:
    sent: list[Any] = []

    def mail(event: Any) -> None:
        sent.append(event.data)
        if len(sent) == 2:
            raise OSError("broken")

    with accounts.edit("alice") as account:
        account.renamed(Renamed("Alice"))
        account.deposited(5)
        account.withdraw(1)
    handlers = {Renamed: mail, "Withdrawn": mail}
    with cluster.projection("mails", handlers) as projection:
        assert projection.wait(base + 3)
    assert sent == [Renamed("Alice"), {"amount": 1}, {"amount": 1}]


def test_a_new_view_is_built_beside_the_old_one_and_goes_live_exactly_once(
    cluster: coordlib.Cluster, accounts: Aggregates[Account], connect: Any
) -> None:
    with closing(connect()) as connection:
        connection.execute("CREATE TABLE balances_2 (account TEXT PRIMARY KEY, balance INTEGER)")
        connection.execute("CREATE VIEW present AS SELECT * FROM balances")
        connection.commit()
    calls = []

    def doubled(event: Any, cursor: Any) -> None:
        cursor.execute("INSERT OR IGNORE INTO balances_2 VALUES (?, 0)", (event.stream,))
        cursor.execute("UPDATE balances_2 SET balance = balance + ?", (2 * event.data.amount,))

    def switch(cursor: Any) -> None:
        calls.append(cursor.execute("SELECT balance FROM balances_2").fetchone()[0])
        cursor.execute("DROP VIEW present")
        cursor.execute("CREATE VIEW present AS SELECT * FROM balances_2")

    position = deposit(accounts, *[1] * 150)
    old = cluster.projection("balances", {Account.deposited: deposited}, into=connect)
    new = cluster.projection("balances-2", {Account.deposited: doubled}, into=connect, on_live=switch)
    with old:
        assert old.wait(position)
        assert balances(connect, "present") == {"Account-alice": 150}
        with new:
            until(lambda: balances(connect, "present") == {"Account-alice": 300})
        with new:
            assert new.wait(deposit(accounts, 1))
    assert calls == [300]
    assert balances(connect, "present") == {"Account-alice": 302}


def tick(cluster: coordlib.Cluster, count: int) -> int:
    return cluster.stream("ticks").append([("Tick", {})] * count).position


def counting(cluster: coordlib.Cluster, **options: Any) -> Projection:
    """Return a projection that counts ticks in the map "view", and by default records there that it has gone live."""
    options.setdefault("on_live", lambda view: view.put("live", True))
    return cluster.projection("p", {"Tick": lambda _, view: view.add("n")}, into=cluster.map("view"), **options)


def fail_to_switch(view: object) -> None:
    raise OSError("broken")


def test_a_view_without_the_first_events_goes_live_only_if_that_is_accepted(cluster: coordlib.Cluster) -> None:
    cluster.admin.keep_events(count=3)
    tick(cluster, 10)
    with counting(cluster) as projection:
        until(lambda: "accept_dropped=True" in str(projection.error))
    assert cluster.map("view").snapshot() == {}
    with counting(cluster, accept_dropped=True):
        until(lambda: "live" in cluster.map("view"))
    with counting(cluster) as projection:
        assert projection.wait(tick(cluster, 1))
    assert cluster.map("view")["n"] == 4


def test_a_view_does_not_go_live_after_another_worker_has_skipped_the_dropped_events() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        cluster.admin.keep_events(count=3)
        with counting(cluster, on_live=fail_to_switch):
            time.sleep(3)
        position = tick(cluster, 10)
        with counting(cluster, on_live=None) as projection:
            assert projection.wait(position)
        with counting(cluster) as projection:
            time.sleep(3)
            assert isinstance(projection.error, coordlib.RevisionCompacted)
        assert cluster.map("view").snapshot() == {"n": 3}

    run_simulated(main)


@pytest.mark.parametrize(("later", "expected"), [(3, {"n": 6, "live": True}), (4, {"n": 3})])
def test_a_restarted_view_goes_live_only_if_it_has_read_every_dropped_event(later: int, expected: object) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        cluster.admin.keep_events(count=3)
        position = tick(cluster, 3)
        with counting(cluster, on_live=fail_to_switch) as projection:
            assert projection.wait(position)
        tick(cluster, later)
        with counting(cluster):
            time.sleep(3)
        assert cluster.map("view").snapshot() == expected

    run_simulated(main)


def test_a_view_does_not_go_live_if_events_are_dropped_during_its_first_poll() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        cluster.admin.keep_events(count=3)
        with counting(cluster):
            time.sleep(0.3)
            tick(cluster, 10)
            time.sleep(3)
        assert cluster.map("view").snapshot() == {}

    run_simulated(main)


def test_a_live_view_that_is_reset_does_not_go_live_again_without_the_dropped_events(connect: Any) -> None:
    switches: list[object] = []
    with coordlib.local() as cluster:
        cluster.admin.keep_events(count=3)
        tick(cluster, 3)
        with cluster.projection("p", {"Tick": print}, into=connect, on_live=switches.append) as projection:
            until(lambda: switches)
            assert projection.wait(tick(cluster, 3))
        with closing(connect()) as connection:
            connection.executescript("DELETE FROM coordlib_projections")
        with projection:
            until(lambda: "accept_dropped=True" in str(projection.error))
    assert len(switches) == 1


@pytest.mark.slow
def test_a_view_becomes_live_although_events_keep_coming(cluster: coordlib.Cluster, connect: Any) -> None:
    ticks, is_live = Stream(cluster._node, "ticks"), threading.Event()  # the handler needs the sync API
    cluster.stream("ticks").append(("Tick", {}))
    # Each event causes another one, so the view never fully catches up.
    handlers = {"Tick": lambda event, view: ticks.append(("Tick", {}))}
    projection = cluster.projection("ticks", handlers, into=connect, on_live=lambda view: is_live.set())
    with projection:
        until(is_live.is_set)


def test_a_view_that_is_reset_is_rebuilt_without_a_new_event(
    cluster: coordlib.Cluster, accounts: Aggregates[Account], connect: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(projection_worker, "IDLE_CHECKPOINT_SECONDS", 0)
    with cluster.projection("balances", {Account.deposited: deposited}, into=connect) as projection:
        assert projection.wait(position := deposit(accounts, 5))
        with closing(connect()) as connection:
            connection.executescript("BEGIN; DELETE FROM balances; DELETE FROM coordlib_projections; COMMIT")
        assert projection.wait(position)
    assert balances(connect) == {"Account-alice": 5}


def test_a_projection_name_reused_for_another_map_starts_from_the_beginning(cluster: coordlib.Cluster) -> None:
    position = cluster.stream("order-1").append(("Paid", {})).position
    for name in ("old", "new"):
        with cluster.projection("p", {"Paid": lambda _, view: view.add("n", 1)}, into=cluster.map(name)) as p:
            assert p.wait(position)
        assert cluster.map(name).get("n") == 1


def test_cluster_closed_raised_by_a_handler_does_not_stop_a_projection(cluster: coordlib.Cluster) -> None:
    errors = [coordlib.ClusterClosed("another one")]

    def handle(event: coordlib.Event) -> None:
        if errors:
            raise errors.pop()

    with cluster.projection("mails", {"Paid": handle}) as projection:
        assert projection.wait(cluster.stream("order-1").append(("Paid", {})).position)


def test_events_of_other_types_do_not_count_as_lag_for_long(
    cluster: coordlib.Cluster, accounts: Aggregates[Account], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(projection_worker, "IDLE_CHECKPOINT_SECONDS", 0.01)
    with cluster.projection("names", {Renamed: pytest.fail}) as projection:
        deposit(accounts, 1, 2, 3)
        until(lambda: projection.lag() == 0)


@pytest.mark.sends_nothing
def test_an_autocommit_connection_and_an_unsafe_name_are_refused(cluster: coordlib.Cluster, connect: Any) -> None:
    def connect_with_autocommit() -> Any:
        connection = connect()
        connection.isolation_level = None
        return connection

    with pytest.raises(UsageError, match="autocommit"):
        DatabaseView("balances", connect_with_autocommit, 5)
    with pytest.raises(UsageError, match="name of a projection"):
        cluster.projection("x'; DROP TABLE", {}, into=connect)


def test_a_projection_stops_quietly_whenever_its_cluster_is_closed(
    connect: Any, caplog: pytest.LogCaptureFixture
) -> None:
    for seconds in (0.0, 0.002, 0.005, 0.02, 0.1):
        with coordlib.local() as cluster:
            projection = cluster.projection("balances", {Account.deposited: deposited}, into=connect)
            projection.start()
            time.sleep(seconds)
        assert projection._thread is not None
        projection._thread.join(5)
        assert not projection._thread.is_alive()
        projection.close()
    caused_by_load = "node.late"
    assert [each for each in caplog.records if getattr(each, "event", "") != caused_by_load] == []


def test_a_projection_can_use_the_connections_of_a_sqlalchemy_engine(
    cluster: coordlib.Cluster, accounts: Aggregates[Account], connect: Any
) -> None:
    sqlalchemy = pytest.importorskip("sqlalchemy")
    engine = sqlalchemy.create_engine("sqlite://", creator=connect, poolclass=sqlalchemy.NullPool)
    with cluster.projection("balances", {Account.deposited: deposited}, into=engine.raw_connection) as projection:
        assert projection.wait(deposit(accounts, 1, 2))
    engine.dispose()
    assert balances(connect) == {"Account-alice": 3}


def test_a_view_that_is_ahead_of_its_cluster_waits_for_a_rebuild(
    cluster: coordlib.Cluster, base: int, accounts: Aggregates[Account], connect: Any
) -> None:
    """
    After the cluster is restored from a backup, a projection's view may reflect events that no longer exist.

    The projection must stay stopped until the view is rebuilt, no matter how many new events are appended.
    """
    handlers = {Account.deposited: deposited}
    with coordlib.local() as original, original.projection("balances", handlers, into=connect) as projection:
        original.stream("other").append([("Other", {})] * (base + 1))
        assert projection.wait(deposit(original.aggregates(Account), 3))
    for amounts in ([10], [20, 30]):
        position = deposit(accounts, *amounts)
        with cluster.projection("balances", handlers, into=connect) as projection:
            until(lambda: "ahead of its cluster" in str(projection.error))
            assert not projection.wait(position, timeout=0)
            assert projection.lag() == position
    assert balances(connect) == {"Account-alice": 3}
    with closing(connect()) as connection:
        connection.executescript("DELETE FROM balances; DELETE FROM coordlib_projections")
    with projection:
        assert projection.wait(position)
    assert balances(connect) == {"Account-alice": 60}


def test_a_batch_that_is_too_large_is_split(cluster: coordlib.Cluster) -> None:
    def fill(event: Any, view: Any) -> None:
        view.update({f"{event.position}/{line}": 1 for line in range(600)})

    position = cluster.stream("orders").append([("Placed", {})] * 8).position
    lines = cluster.map("lines")
    with cluster.projection("lines", {"Placed": fill}, into=lines, timeout=600) as projection:
        assert projection.wait(position, timeout=60)
    assert len(lines) == 8 * 600


@pytest.mark.parametrize("failure", [OSError, SystemExit])
def test_a_projection_stops_just_before_a_failing_event_and_reports_why(
    cluster: coordlib.Cluster, base: int, accounts: Aggregates[Account], connect: Any, failure: type[BaseException]
) -> None:
    def fail(event: Any, cursor: Any) -> None:
        deposited(event, cursor)
        if event.position == base + 6:
            raise failure("broken")

    deposit(accounts, *[1] * 9)
    with cluster.projection("balances", {Account.deposited: fail}, into=connect) as projection:
        until(lambda: "broken" in str(projection.error))
        assert (projection.position(), balances(connect)) == (base + 5, {"Account-alice": 5})
        assert cluster.stats()["stuck_consumers"] == [("projection", "balances", type(projection.error).__name__)]


def test_a_blocked_handler_is_reported_and_does_not_block_close(
    cluster: coordlib.Cluster, base: int, caplog: pytest.LogCaptureFixture
) -> None:
    may_return = threading.Event()
    cluster.stream("order").append(("Paid", {}))
    try:
        with cluster.projection("mails", {"Paid": lambda _: may_return.wait()}, timeout=0.05) as projection:
            until(lambda: "Paid order@1" in str(projection.error))
        assert "is blocked" in caplog.text
    finally:
        may_return.set()
    assert projection.wait(base + 1)


async def test_an_async_projection_does_not_use_the_executor_of_the_event_loop(
    cluster: coordlib.AsyncCluster, base: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.stream("order").append(("Paid", {}))
    projection = cluster.projection("mails", {"Paid": id})
    with monkeypatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "run_in_executor", None)
        task = asyncio.create_task(projection.run())
        assert await projection.wait(base + 1)
        assert (await projection.position(), await projection.lag()) == (base + 1, 0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await projection.close()


@pytest.mark.sends_nothing
def test_an_invalid_view_or_hook_is_refused_immediately(cluster: coordlib.Cluster, connect: Any) -> None:
    with closing(connect()) as connection:
        for into in (connection, "views.db"):
            with pytest.raises(UsageError, match="opens a new connection"):
                cluster.projection("balances", {"Paid": print}, into=into)  # type: ignore[arg-type]
    with pytest.raises(coordlib.errors.FlavourError, match="on_live"):
        cluster.projection("balances", {"Paid": print}, on_live=asyncio.sleep)


def test_a_worker_that_was_overtaken_does_not_change_its_map() -> None:
    with coordlib.local() as cluster, cluster.lock("worker") as grant:
        totals = cluster.map("totals")
        projection = cluster.projection("totals", {"Paid": print}, into=totals)
        view = projection._spec.open_view()
        view.advance(Checkpoint(), Checkpoint(2), lambda into: into.put("paid", 2), grant)
        with pytest.raises(coordlib.ConditionFailed, match="another process"):
            view.advance(Checkpoint(), Checkpoint(1), lambda into: into.put("paid", 1), grant)
        assert (view.read(), totals["paid"]) == (Checkpoint(2), 2)


def test_an_idle_standby_writes_nothing_and_still_takes_over() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        seen: list[object] = []
        with cluster.projection("p", {"Paid": print}) as active:
            time.sleep(1)
            with (
                cluster.projection("p", {"Paid": seen.append}) as standby,
                cluster.projection("p", {"Paid": seen.append}),
            ):
                time.sleep(3)
                probe = cluster.map("probe")
                before = probe.put("k", 1)
                time.sleep(20)
                assert probe.put("k", 2) == before + 1
                active.close()
                assert standby.wait(cluster.stream("order-1").append(("Paid", {})).position)
        assert len(seen) == 1

    run_simulated(main)
