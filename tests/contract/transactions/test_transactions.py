"""Tests of transactions over replicated maps, locks and databases."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest

import coordlib
from coordlib import Put
from coordlib.api.base import ask_gen
from coordlib.api.on_commit.deferral import defer
from coordlib.api.transactions.coordinator import Coordinator
from coordlib.errors import (
    FlavourError,
    ForkedError,
    HeuristicOutcome,
    LockLost,
    ResourceNotTwoPhase,
    TransactionAborted,
    TransactionConflict,
    UsageError,
)
from coordlib.machine import commands
from coordlib.machine.transaction_replies import TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.txn.branches import BranchFailed, BranchHeuristic, Finish, PreparedBranch
from coordlib.txn.gtid import BranchName, cluster_tag, join_gtid
from coordlib.txn.outcomes import ALL_HIGHEST
from coordlib.wire.messages import RequestKind
from tests.support.clusters import entries, settled_entries
from tests.support.forking import in_child
from tests.support.programs import in_another_thread, service_of, until
from tests.support.resources import OnePhaseStore, Store, resolve_gen, run_recovery


def time_ms(cluster: coordlib.Cluster) -> int:
    """Return the current time of the cluster's transaction clock, in milliseconds."""
    return int(cluster._node.run(ask_gen(cluster._node, RequestKind.QUERY, Transactions.clock.encode()))[0])


def test_all_writes_of_a_transaction_are_one_entry(cluster: coordlib.Cluster) -> None:
    stock, orders = cluster.map("stock"), cluster.map("orders")
    stock["sku"] = 3
    before = settled_entries(cluster)
    with cluster.transaction() as tx:
        stock["sku"] -= 1
        orders["o-1"] = {"sku": "sku"}
        assert stock["sku"] == 2
        assert (entries(cluster), tx.state) == (before, "active")
    assert entries(cluster) == before + 1
    assert (stock["sku"], orders["o-1"]) == (2, {"sku": "sku"})
    assert tx.revision == before + 1
    found = stock.get_versioned("sku")
    assert found is not None
    assert found.mod_revision == tx.revision
    assert tx.state == "ended"


def test_a_block_that_raises_changes_nothing(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    before = settled_entries(cluster)
    with pytest.raises(ValueError, match="no"), cluster.transaction():
        stock["sku"] = 1
        raise ValueError("no")
    assert "sku" not in stock
    assert entries(cluster) == before


def test_a_read_only_transaction_adds_no_log_entry(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    stock.update(a=1, b=2)
    before = settled_entries(cluster)
    with cluster.transaction(read_only=True):
        assert stock["a"] + stock["b"] == 3
        assert stock.snapshot() == {"a": 1, "b": 2}
        with pytest.raises(UsageError, match="read_only"):
            stock["a"] = 2
    assert entries(cluster) == before


def test_a_change_of_a_key_that_was_read_is_a_conflict(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    stock["a"] = 1
    with pytest.raises(TransactionConflict) as caught, cluster.transaction():
        stock["b"] = stock["a"]
        in_another_thread(lambda: stock.put("a", 5))
    assert caught.value.reason == "conflict"
    assert caught.value.retryable
    assert "b" not in stock


def test_a_read_of_a_key_changed_since_the_first_read_is_a_conflict(cluster: coordlib.Cluster) -> None:
    """The read itself must raise, so that the block never sees values from different revisions."""
    stock = cluster.map("stock")
    stock.update(a=1, b=1)
    with pytest.raises(TransactionConflict, match="key 'b' of map 'stock'"), cluster.transaction():
        assert stock["a"] == 1
        in_another_thread(lambda: stock.update(a=2, b=2))
        assert stock["a"] == 1
        stock["b"]


def test_a_missing_key_is_read_at_the_pinned_revision(cluster: coordlib.Cluster) -> None:
    stock, other = cluster.map("stock"), cluster.map("other")
    stock.update(a=1, b=1)
    with cluster.transaction():
        assert stock["a"] == 1
        assert "c" not in stock  # no conflict, because nothing has changed
        assert "x" not in other
        in_another_thread(lambda: other.put("noise", 1))
        assert "y" not in other  # no conflict, because the earlier reads are still valid
    with pytest.raises(TransactionConflict), cluster.transaction():
        assert stock["a"] == 1

        def move() -> None:
            del stock["b"]
            stock["a"] = 2

        in_another_thread(move)
        assert "b" not in stock


def test_a_new_key_in_a_scanned_map_is_a_conflict(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    stock.update(a=1, b=2)
    with pytest.raises(TransactionConflict), cluster.transaction():
        stock["sum"] = sum(stock.values())
        in_another_thread(lambda: stock.put("c", 3))
    assert "sum" not in stock
    with cluster.transaction():
        stock["sum"] = sum(stock.values())
        assert len(stock) == 4
    assert stock["sum"] == 6


def test_only_a_change_in_a_range_that_was_read_is_a_conflict(cluster: coordlib.Cluster) -> None:
    """A read with a limit covers the range only up to the last key that it returned."""
    jobs = cluster.map("jobs")
    jobs.update({"a/1": 1, "a/2": 2, "a/3": 3, "b/1": 4})

    with cluster.transaction():
        assert list(jobs.items(prefix="a/", limit=2)) == [("a/1", 1), ("a/2", 2)]
        in_another_thread(lambda: jobs.update({"a/3": 0, "b/1": 0}))
        assert list(jobs.keys(prefix="c/")) == []
        jobs["c/1"] = 5
    assert jobs["c/1"] == 5
    changes: list[Callable[[], object]] = [
        lambda: jobs.put("a/15", 0),
        lambda: jobs.delete("a/1"),
        lambda: jobs.put("a/2", 0),
        jobs.clear,
    ]
    for change in changes:
        with pytest.raises(TransactionConflict), cluster.transaction():
            jobs.items(prefix="a/", limit=2)
            in_another_thread(change)
            jobs["c/2"] = 6
    with pytest.raises(TransactionConflict), cluster.transaction():
        jobs.get("x")
        in_another_thread(lambda: jobs.put("a/1", 0))
        jobs.items(prefix="a/")


def test_every_method_of_a_map_works_in_a_transaction(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    stock.update(a=1, b=2, c=3)
    with cluster.transaction():
        assert stock.pop("a") == 1
        assert stock.pop("a", None) is None
        with pytest.raises(KeyError):
            stock["a"]
        assert stock.setdefault("d", 4) == 4
        assert stock.setdefault("b", 9) == 2
        with pytest.raises(coordlib.KeyExists):
            stock.insert("b", 1)
        stock.insert("e", 5)
        assert stock.delete("c")
        assert not stock.delete("c")
        assert stock.compare_and_set("b", 2, 20)
        assert not stock.compare_and_set("b", 2, 30)
        assert stock.compare_and_set("f", coordlib.ABSENT, 6)
        stock.update({"g": 7}, h=8)
        assert sorted(stock) == ["b", "d", "e", "f", "g", "h"]
        assert "c" not in stock
        assert stock.get("zzz") is None
        key, value = stock.popitem()
        stock[key] = value
        with pytest.raises(UsageError, match="version"):
            stock.get_versioned("b")
        expected = stock.snapshot()
    assert stock.snapshot() == expected == {"b": 20, "d": 4, "e": 5, "f": 6, "g": 7, "h": 8}
    with cluster.transaction():
        stock.clear()
        with pytest.raises(coordlib.KeyMissing):
            stock.popitem()
    assert stock.snapshot() == {}


def test_other_threads_are_outside_a_transaction(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    with pytest.raises(ValueError, match="no"), cluster.transaction():
        in_another_thread(lambda: stock.put("b", 1))
        raise ValueError("no")
    assert stock["b"] == 1


def test_an_inner_block_joins_the_outer_transaction_unless_it_requires_a_new_one(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    with cluster.transaction():
        stock["a"] = 1
        with cluster.transaction() as inner:
            stock["b"] = stock["a"]
            assert inner.state == "active"
        with cluster.transaction(propagation="requires_new"):
            assert "a" not in stock
            stock["c"] = 1
        assert stock["b"] == 1
    assert stock.snapshot() == {"a": 1, "b": 1, "c": 1}

    with pytest.raises(TransactionAborted, match="inner block") as caught, cluster.transaction():
        stock["d"] = 1
        with suppress(ValueError), cluster.transaction():
            raise ValueError("swallowed")
    assert caught.value.reason == "doomed"
    assert "d" not in stock


def test_a_doomed_or_late_transaction_is_aborted(cluster: coordlib.Cluster, monkeypatch: Any) -> None:
    stock = cluster.map("stock")
    with pytest.raises(TransactionAborted, match="out of stock") as caught, cluster.transaction() as tx:
        stock["a"] = 1
        tx.doom("out of stock")
    assert caught.value.reason == "doomed"
    with pytest.raises(TransactionAborted) as caught, cluster.transaction(timeout=60) as tx:
        stock["a"] = 1
        assert 0 < tx.remaining() <= 60
        record = tx._scope.work
        assert record is not None
        record.expires_ms = 0
    assert caught.value.reason == "deadline"
    assert "a" not in stock


def test_begin_and_commit_work_without_a_block(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    tx = cluster.transaction()
    with pytest.raises(UsageError, match="not begun"):
        tx.commit()
    tx.begin()
    stock["a"] = 1
    tx.commit()
    assert stock["a"] == 1
    with pytest.raises(UsageError, match="ended"):
        tx.commit()
    tx.rollback()
    tx = cluster.transaction().begin()
    stock["a"] = 2
    tx.rollback()
    assert stock["a"] == 1


@pytest.mark.threads_only("a forked child has no event loop")
def test_a_forked_child_cannot_use_the_transaction_of_its_parent(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")

    def child() -> None:
        with pytest.raises(ForkedError):
            stock["b"] = 1
        with pytest.raises(ForkedError):
            tx.remaining()

    with cluster.transaction(timeout=60) as tx:  # forking a worker that has run thousands of tests can take seconds
        stock["a"] = 1
        in_child(child)
    assert stock.snapshot() == {"a": 1}


def test_hooks_that_an_interrupt_skips_are_logged_and_messages_are_still_published(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    seen = []
    with pytest.raises(KeyboardInterrupt), cluster.transaction() as tx:
        defer("the invoice", lambda: seen.append("invoice"))
        tx.on_commit(interrupt)
        defer("the receipt", lambda: seen.append("receipt"))
        tx.on_commit(lambda: seen.append("hook"))
    until(lambda: seen == ["invoice", "receipt"])
    assert [message for message in caplog.messages if "dropped" in message] == [
        "an on_commit hook is dropped, because an earlier hook was interrupted",
    ]


def test_before_commit_hooks_can_write_or_abort_and_errors_in_later_hooks_are_logged(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    stock, seen = cluster.map("stock"), []
    with cluster.transaction() as tx:
        tx.before_commit(lambda: stock.put("a", 1))
        tx.on_commit(lambda: seen.append("committed"))
        tx.on_commit(lambda: 1 / 0)
        tx.on_abort(lambda: seen.append("aborted"))
    assert (stock["a"], seen) == (1, ["committed"])
    assert "hook of a transaction failed" in caplog.text
    with pytest.raises(ZeroDivisionError), cluster.transaction() as tx:
        stock["a"] = 2
        tx.before_commit(lambda: 1 / 0)
        tx.on_commit(lambda: seen.append("committed"))
        tx.on_abort(lambda: seen.append("aborted"))
    assert (stock["a"], seen) == (1, ["committed", "aborted"])


def test_a_commit_checks_its_guards(cluster: coordlib.Cluster) -> None:
    stock, lock = cluster.map("stock"), cluster.lock("sku")
    grant = lock.acquire()
    assert grant
    with cluster.transaction() as tx:
        stock["a"] = 1
        tx.guard(grant)
    lock.release()
    assert not lock.locked()
    assert grant.state == coordlib.GrantState.RELEASED
    second = cluster.lock("sku").acquire()
    assert second
    with pytest.raises(TransactionAborted) as caught, cluster.transaction() as tx:
        stock.put("a", 2, guard=grant)
    assert caught.value.reason == "lock-lost"
    assert stock["a"] == 1
    with pytest.raises(LockLost):
        grant.ensure_held()
    second.ensure_held()


def test_a_decorated_function_runs_again_after_a_conflict(cluster: coordlib.Cluster) -> None:
    stock = cluster.map("stock")
    stock["a"] = 0
    runs = []

    @cluster.transactional(retries=2)
    def increase(conflicts: int) -> int:
        value: int = stock["a"]
        runs.append(value)
        if len(runs) <= conflicts:
            in_another_thread(lambda: stock.put("a", value + 10))
        stock["a"] = value + 1
        return value + 1

    assert increase(2) == 21
    assert stock["a"] == 21
    runs.clear()
    with pytest.raises(TransactionConflict):
        increase(9)
    assert len(runs) == 3


@pytest.mark.threads_only("this behaviour is specific to the sync API")
def test_decorators_refuse_the_wrong_kind_of_function(cluster: coordlib.Cluster) -> None:

    def generator() -> Iterator[int]:
        yield 1

    with pytest.raises(FlavourError):
        cluster.transactional()(generator)
    with pytest.raises(FlavourError):
        coordlib.AsyncCluster.local().transactional()(lambda: None)
    wrong: Any
    for wrong in ({"isolation": "serializable"}, {"propagation": "sometimes"}, {"timeout": 0}):
        for make in (cluster.transaction, cluster.transactional):
            with pytest.raises(UsageError, match=next(iter(wrong))):
                make(**wrong)
    with pytest.raises(UsageError):
        cluster.transactional(retries=-1)
    wrong_call: Any = cluster.transactional
    with pytest.raises(UsageError, match="timeout=5"):
        wrong_call(5)


# --- resources --------------------------------------------------------------------------------------------


@pytest.fixture
def stores(cluster: coordlib.Cluster) -> tuple[Store, Store]:
    return cluster.resource(Store("orders")), cluster.resource(Store("billing"))


def test_a_wrong_estimate_of_the_cluster_time_fails_only_one_transaction(
    cluster: coordlib.Cluster, stores: tuple[Store, Store]
) -> None:
    """Deadlines are based on an estimate of the cluster's clock, which is refreshed when a deadline is missed."""

    def transaction() -> None:
        with cluster.transaction() as tx:
            for store in stores:
                tx.enlist(store).append("row")

    transaction()
    cluster._node.component(Coordinator).gtids._offset_ms -= 60_000
    with pytest.raises(TransactionAborted, match="deadline"):
        transaction()
    transaction()


def test_a_transaction_commits_although_its_shard_is_hours_behind_another(
    cluster: coordlib.Cluster, stores: tuple[Store, Store]
) -> None:
    node, now_ms = cluster._node, time_ms(cluster)
    # The shards' clocks can drift apart. Move the first shard's clock two hours ahead.
    node.run(ask_gen(node, RequestKind.COMMAND, Transactions.catch_up.encode(now_ms + 7_200_000)))
    for name in ("{a}", "{b}", "{c}", "{d}"):
        with cluster.transaction() as tx:
            tx.enlist(stores[0]).append(name)
            cluster.map(name)["key"] = 1
        assert cluster.map(name).snapshot() == {"key": 1}


def test_databases_and_maps_are_committed_together(cluster: coordlib.Cluster, stores: tuple[Store, Store]) -> None:
    orders, billing = stores
    stock = cluster.map("stock")
    before = settled_entries(cluster)
    with cluster.transaction() as tx:
        tx.enlist(orders).append("order")
        tx.enlist(billing).append("bill")
        stock["sku"] = 1
        gtid = tx.gtid
        assert cluster.outcome(gtid) == "none"
    assert (orders.rows, billing.rows, stock["sku"]) == (["order"], ["bill"], 1)
    assert entries(cluster) - before in (1, 2)  # the decision, and perhaps the `forget` after it
    assert cluster.outcome(gtid) == "committed"
    assert orders.log == billing.log == ["prepare", "commit"]


def test_a_database_that_votes_no_aborts_everything(cluster: coordlib.Cluster, stores: tuple[Store, Store]) -> None:
    orders, billing = stores
    stock = cluster.map("stock")
    billing.at, billing.problem = "prepare", BranchFailed("credit limit")
    with pytest.raises(TransactionAborted, match="credit limit") as caught, cluster.transaction() as tx:
        tx.enlist(orders).append("order")
        tx.enlist(billing).append("bill")
        stock["sku"] = 1
    assert caught.value.reason == "vote-no"
    assert (orders.rows, billing.rows, orders.held, "sku" in stock) == ([], [], {}, False)


def test_single_database_and_read_only_transactions_need_no_log_entry(
    cluster: coordlib.Cluster, stores: tuple[Store, Store]
) -> None:
    orders, billing = stores
    before = settled_entries(cluster)
    with cluster.transaction() as tx:
        tx.enlist(orders).append("order")
    with cluster.transaction() as tx:
        tx.enlist(orders)
        tx.enlist(billing)
        assert "a" not in cluster.map("stock")
    assert orders.rows == ["order"]
    assert entries(cluster) == before
    assert cluster._node.component(Coordinator).agent.stats()["live"] == 0
    counters = cluster._node.component(Coordinator).context.counters
    assert (counters["one_phase"], counters["read_only"]) == (1, 1)
    assert "log_entries" not in counters


def test_a_read_only_branch_votes_but_skips_the_second_phase(
    cluster: coordlib.Cluster, stores: tuple[Store, Store]
) -> None:
    orders, billing = stores
    with cluster.transaction() as tx:
        tx.enlist(orders).append("order")
        tx.enlist(billing)
    assert (orders.log, billing.log, orders.rows) == (["prepare", "commit"], ["prepare"], ["order"])
    billing.at, billing.problem = "prepare", BranchFailed("could not serialize")
    with pytest.raises(TransactionAborted, match="serialize"), cluster.transaction() as tx:
        tx.enlist(orders).append("order")
        tx.enlist(billing)
    assert orders.rows == ["order"]


def test_a_lost_commit_message_is_repeated(cluster: coordlib.Cluster, stores: tuple[Store, Store]) -> None:
    orders, billing = stores
    orders.at, orders.problem = "commit", ConnectionError("lost")
    with cluster.transaction() as tx:
        tx.enlist(orders).append("order")
        tx.enlist(billing).append("bill")
    assert orders.ended.wait(30)
    assert billing.ended.wait(30)
    assert (orders.rows, billing.rows) == (["order"], ["bill"])


def test_branches_of_a_dead_process_are_finished_by_another(cluster: coordlib.Cluster) -> None:
    store = Store("orders")
    store.held[(b"\0" * 16, BranchName(store.tag, b"nn", 1).pack())] = ["lost"]
    cluster.resource(store)
    assert store.ended.wait(30)
    assert (store.rows, store.held) == ([], {})


def test_a_commit_that_left_no_record_is_never_called_aborted() -> None:
    with coordlib.local(shards=2) as cluster:
        store = cluster.resource(Store("orders"))
        with cluster.transaction() as one_phase:
            one_phase.enlist(store).append("order")
        with cluster.transaction() as only_map_written:
            only_map_written.enlist(store)
            cluster.map("stock")["sku"] = 1
        an_hour_later = Transactions.catch_up.encode(time_ms(cluster) + 3_600_000)
        cluster._node.run(ask_gen(cluster._node, RequestKind.COMMAND, an_hour_later, to=ALL_HIGHEST))
        assert cluster.outcome(one_phase.gtid) == cluster.outcome(only_map_written.gtid) == "unknown"


def test_a_branch_rolled_back_by_hand_is_reported(cluster: coordlib.Cluster, stores: tuple[Store, Store]) -> None:
    orders, billing = stores
    orders.at = "commit"
    orders.problem = BranchHeuristic(Finish.HEURISTIC_ROLLBACK, "rolled back by hand")
    with pytest.raises(HeuristicOutcome) as caught, cluster.transaction() as tx:
        tx.enlist(orders).append("order")
        tx.enlist(billing).append("bill")
    assert len(caught.value.branches) == 1
    assert billing.rows == ["bill"]
    assert cluster.outcome(caught.value.gtid) == "committed"


@pytest.mark.threads_only("the service method is synchronous")
@pytest.mark.parametrize("is_first", [True, False], ids=["enlisted first", "enlisted last"])
@pytest.mark.parametrize("other", ["database", "same kind", "service", "write", "read", "scan", "counter", "guard"])
def test_a_resource_that_cannot_prepare_must_be_the_only_participant(
    cluster: coordlib.Cluster, other: str, is_first: bool
) -> None:
    local, second = cluster.resource(OnePhaseStore("local")), cluster.resource(OnePhaseStore("second"))
    orders, stock, calls = cluster.resource(Store("orders")), cluster.map("stock"), list[str]()
    cluster.participant("till")(service_of(pay=lambda: calls.append("pay")))
    cluster.host_services()
    with cluster.lock("a") as grant, cluster.transaction() as tx:
        uses: dict[str, Callable[[], object]] = {
            "database": lambda: tx.enlist(orders).append("row"),
            "same kind": lambda: tx.enlist(second).append("row"),
            "service": cluster.service("till").pay,
            "write": lambda: stock.put("a", 1),
            "read": lambda: stock.get("a"),
            "scan": stock.snapshot,
            "counter": cluster.counter("sold").value,
            "guard": lambda: tx.guard(grant),
        }
        steps = [lambda: tx.enlist(local).append("row"), uses[other]]
        allowed, refused = steps if is_first else reversed(steps)
        allowed()
        with pytest.raises(ResourceNotTwoPhase, match="must be alone"):
            refused()
    assert local.rows == (["row"] if is_first else [])
    if is_first:
        assert (orders.log, second.log, calls, stock.snapshot()) == ([], [], [], {})


def all_entries(cluster: coordlib.Cluster) -> int:
    return sum(entries(cluster, shard) for shard in cluster._node.shards)


def test_stats_count_the_outcomes_of_transactions(cluster: coordlib.Cluster, stores: tuple[Store, Store]) -> None:
    orders, billing = stores
    stock = cluster.map("stock")
    shards = len(cluster._node.shards)
    before = sum(settled_entries(cluster, shard) for shard in cluster._node.shards)
    with cluster.transaction():
        stock["a"] = 1
    with cluster.transaction() as tx:
        tx.enlist(orders).append("order")
        tx.enlist(billing).append("bill")
    billing.at, billing.problem = "prepare", BranchFailed("credit limit")
    with pytest.raises(TransactionAborted), cluster.transaction() as tx:
        tx.enlist(orders).append("order")
        tx.enlist(billing).append("bill")
    with pytest.raises(TransactionConflict), cluster.transaction():
        stock["b"] = stock["a"]
        in_another_thread(lambda: stock.put("a", 5))
    with pytest.raises(ZeroDivisionError), cluster.transaction():
        stock["b"] = 1 // 0
    here = cluster.stats()["transactions_here"]
    counters = here["counters"]
    times = {name: counters.pop(name) for name in list(counters) if name.endswith("_ms")}
    lazy = counters.pop("log_entries_lazy", 0)
    assert counters == {
        "aborted_conflict": 1,
        "aborted_vote-no": 1,
        "apply_rounds": 1,
        "committed": 2,
        "decide_rounds": 3,
        "log_entries": 3,
        "prepare_rounds": 2,
        "rollback_rounds": 1,
        "rolled_back": 1,
        "state_only": 2,
        "two_phase": 1,
        "votes_no": 1,
    }
    assert set(times) == {"apply_ms", "decide_ms", "prepare_ms", "rollback_ms"}
    assert all(time >= 0 for time in times.values())
    # The other thread's put adds an entry too, and each shard may add a `forget` entry.
    assert 4 <= all_entries(cluster) - before - lazy * shards <= 4 + shards
    assert (here["in_doubt"], here["in_doubt_oldest_ms"], here["live"]) == (0, 0, 0)


def test_stats_count_branches_in_doubt(cluster: coordlib.Cluster) -> None:
    store = Store("orders")
    cluster.resource(store)
    now_ms = time_ms(cluster)
    gtid = join_gtid(now_ms - 3000, cluster._node.driver.view.session_id, 0)
    store.held[(gtid, BranchName(store.tag, b"nn", 1).pack())] = ["lost"]
    run_recovery(cluster)
    here = cluster.stats()["transactions_here"]
    assert here["in_doubt"] == 1
    assert here["in_doubt_oldest_ms"] >= 3000
    assert commands.decode_reply(cluster._node.run(resolve_gen(gtid)))[0] == TxStatus.ABORTED
    run_recovery(cluster)
    here = cluster.stats()["transactions_here"]
    assert (here["in_doubt"], here["in_doubt_oldest_ms"]) == (0, 0)
    assert here["counters"]["recovered"] >= 1  # the recovery agent may be scanning at the same time


def test_a_branch_may_finish_while_its_cluster_object_is_closing() -> None:
    """When a web worker is reloaded, a transaction's branch may finish in the middle of `close()`."""
    with coordlib.local() as cluster:
        coordinator = cluster._node.component(Coordinator).agent
        cluster._node._runtime._drain(0, is_exiting=True)  # the first step of `close`
        # This reports the finished branch to the cluster in the background, and must not raise.
        coordinator.forget([(join_gtid(1, 1, 0), b"branch")])
    assert coordinator.context.counters["log_entries_lazy"] == 1


def test_only_a_branch_that_stays_in_doubt_is_logged(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Recovery often sees prepared branches that are just about to commit. Logging them would only add noise."""
    store, numbers = Store("orders"), itertools.count(1)
    now_ms = time_ms(cluster)
    session, bqual = cluster._node.driver.view.session_id, BranchName(store.tag, b"nn", 1).pack()

    def prepared() -> list[PreparedBranch]:
        # Branch 0 appears in every scan, and each of the others appears in only one.
        return [PreparedBranch(join_gtid(now_ms, session, n), bqual, "") for n in (0, next(numbers))]

    monkeypatch.setattr(store, "prepared", prepared)
    cluster.resource(store)
    run_recovery(cluster)
    run_recovery(cluster)
    logged = {text.split()[1] for text in caplog.messages if "is in doubt" in text}
    assert logged == {join_gtid(now_ms, session, 0).hex()}


def test_clusters_with_the_same_name_have_separate_branches(cluster: coordlib.Cluster) -> None:
    tags: list[bytes] = []

    class Opened(Store):
        def open(self, tag: bytes) -> None:
            tags.append(tag)

    cluster.resource(Opened("orders"))
    cluster.resource(Opened("bills"))
    with coordlib.local() as other:
        other.resource(Opened("orders"))
        uuid = bytes.fromhex(other.stats()["cluster_uuid"])
    assert tags[0] == tags[1] != tags[2] == cluster_tag(uuid)


def test_an_unregistered_or_replaced_resource_is_refused(cluster: coordlib.Cluster) -> None:
    """Recovery scans only registered resources, so a branch in an unregistered resource could stay prepared forever."""
    with pytest.raises(UsageError, match=r"pass it to cluster\.resource"), cluster.transaction() as tx:
        tx.enlist(Store("orders"))
    replaced = cluster.resource(Store("orders"))
    cluster.resource(Store("orders"))
    with pytest.raises(UsageError, match="has taken its name"), cluster.transaction() as tx:
        tx.enlist(replaced)

    class OtherStore(Store):
        pass

    with pytest.raises(UsageError, match="already registered"):
        cluster.resource(OtherStore("orders"))


# --- tasks ------------------------------------------------------------------------------------------------


async def test_each_task_has_its_own_transaction(cluster: coordlib.AsyncCluster) -> None:
    accounts = cluster.map("accounts")
    await accounts.update(a=100, b=100)

    @cluster.transactional
    async def transfer() -> None:
        await accounts.put("a", await accounts.get("a", 0) - 1)
        await accounts.put("b", await accounts.get("b", 0) + 1)

    await asyncio.gather(*(transfer() for _ in range(5)))
    assert await accounts.snapshot() == {"a": 95, "b": 105}


@pytest.mark.parametrize("phase", ["block", "commit"])
async def test_hooks_run_even_if_a_task_is_cancelled_repeatedly(phase: str, cluster: coordlib.AsyncCluster) -> None:
    """Under anyio, a task is cancelled again at every `await`, including the one that releases its locks."""
    seen = []

    def keep_cancelling() -> None:
        if task.cancel():
            asyncio.get_running_loop().call_soon(keep_cancelling)

    async def work() -> None:
        async with cluster.transaction() as tx, cluster.lock("stock"):
            await cluster.map("stock").put("a", 1)
            tx.before_commit(keep_cancelling)
            tx.on_commit(lambda: seen.append("committed"))
            tx.on_abort(lambda: seen.append("aborted"))
            if phase == "block":
                keep_cancelling()
                await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await asyncio.wait([task])
    assert task.cancelled()
    await asyncio.to_thread(until, lambda: seen)
    assert seen == ["aborted" if phase == "block" else "committed"]


async def test_a_cancelled_task_rolls_back(cluster: coordlib.AsyncCluster) -> None:
    stock, orders = cluster.map("stock"), cluster.resource(Store("orders"))
    has_started = asyncio.Event()

    async def work() -> None:
        async with cluster.transaction() as tx:
            (await tx.enlist(orders)).append("order")
            await stock.put("a", 1)
            has_started.set()
            await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await has_started.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert orders.log == ["rollback"]
    assert not await stock.contains("a")


def test_hooks_run_outside_the_finished_transaction_and_can_use_the_whole_api(cluster: coordlib.Cluster) -> None:
    log, hits = cluster.map("log"), cluster.counter("hits")

    def hook() -> None:
        log["plain"] = hits.add()
        with cluster.lock("l", timeout=0) as grant:
            log.put("guarded", hits.add(), guard=grant)
        with cluster.transaction():
            log["nested"] = hits.value() + 1
            hits.add()
        assert cluster.compare().then(Put(log, "batch", hits.add())).commit()

    def wrote() -> bool:
        found = log == {"plain": 1, "guarded": 2, "nested": 3, "batch": 4}
        log.clear()
        hits.set(0)
        return found

    with cluster.transaction() as tx:
        tx.on_commit(hook)
    assert wrote()
    with pytest.raises(ZeroDivisionError), cluster.transaction() as tx:
        tx.on_abort(hook)
        raise ZeroDivisionError
    assert wrote()


def test_a_hook_of_an_inner_transaction_runs_in_the_outer_one(cluster: coordlib.Cluster) -> None:
    log = cluster.map("log")
    with pytest.raises(ZeroDivisionError), cluster.transaction():
        with cluster.transaction(propagation="requires_new") as tx:
            log["inner"] = 1
            tx.on_commit(lambda: log.update(outer=1))
        assert log == {"inner": 1, "outer": 1}
        raise ZeroDivisionError
    assert log == {"inner": 1}
