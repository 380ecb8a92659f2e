"""Tests of hooks and messages when a commit is cancelled, or its outcome is unknown."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from functools import partial
from unittest.mock import Mock

import anyio
import pytest

import coordlib
from coordlib.api.on_commit.deferral import defer, deferring_scope
from coordlib.errors import CommitTimeout
from coordlib.operations.request import Pause
from coordlib.txn import commit, recovery
from coordlib.txn.branches import BranchUnknown
from tests.support.programs import until
from tests.support.resources import Store, StoreBranch

# --- cancellation -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("library", ["asyncio", "anyio"])
@pytest.mark.parametrize("moment", ["prepare", "decide", "hook"])
async def test_a_cancellation_waits_for_the_commit_and_its_hooks(
    cluster, moment, library, is_async, monkeypatch
) -> None:
    seen = []
    loop = asyncio.get_running_loop()
    cancel_scope = anyio.CancelScope()

    def cancel_at(now) -> None:
        if now == moment:
            loop.call_soon_threadsafe(task.cancel if library == "asyncio" else cancel_scope.cancel)

    def prepare(branch):
        cancel_at("prepare")
        return real_prepare(branch)

    real_prepare = StoreBranch.prepare
    monkeypatch.setattr(StoreBranch, "prepare", prepare)

    async def work(cluster) -> None:
        orders = cluster.resource(Store("orders"))
        with cancel_scope:
            async with cluster.transaction() as tx:
                if moment == "prepare":
                    (await tx.enlist(orders) if is_async else tx.enlist(orders)).append("order")
                written = cluster.map("stock").put("a", 1)
                if is_async:
                    await written
                tx.on_commit(partial(cancel_at, "hook"))
                defer("invoice", partial(seen.append, "invoice"))
                tx.on_commit(partial(seen.append, "hook"))
            seen.append("the cancellation was lost")

    def decide_body(*arguments):
        cancel_at("decide")
        return real_decide_body(*arguments)

    real_decide_body = commit._decide_body
    monkeypatch.setattr(commit, "_decide_body", decide_body)
    with coordlib.local() as blocking:
        task = asyncio.create_task(work(cluster if is_async else blocking))
        await asyncio.wait([task])
    assert task.cancelled() or cancel_scope.cancelled_caught
    assert seen == ["invoice", "hook"]


async def test_a_hook_keeps_its_own_timeouts_and_its_callers_locks(cluster: coordlib.AsyncCluster) -> None:
    seen = []
    lock = cluster.rlock("stock", timeout=0)

    async def hook() -> None:
        async with lock:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await asyncio.Event().wait()
            seen.append("hook")

    async with lock, cluster.transaction(timeout=600) as tx:
        tx.on_commit(hook)
    assert seen == ["hook"]


async def test_a_hook_that_hangs_is_cancelled_in_the_end(cluster: coordlib.AsyncCluster, monkeypatch, caplog) -> None:
    monkeypatch.setattr("coordlib.api.on_commit.hook_runner.CANCELLATION_GRACE_SECONDS", 0.01)
    sent = []

    async def hang() -> None:
        scope.work.expires_ms = 0
        timeout.reschedule(0)
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as timeout, cluster.transaction() as tx:
            scope = deferring_scope()
            tx.on_commit(hang)
            tx.on_commit(partial(sent.append, "hook"))
            defer("invoice", partial(sent.append, "invoice"))
    await asyncio.to_thread(until, lambda: sent == ["invoice"])
    assert "an on_commit hook is dropped" in caplog.text


async def test_cancel_task_stops_a_hook_that_has_lost_its_lock(cluster: coordlib.AsyncCluster, caplog) -> None:
    async def hook() -> None:
        async with cluster.lock("stock") as grant:
            coordlib.cancel_task(grant)
            await asyncio.Event().wait()

    async with cluster.transaction(timeout=600) as tx:
        tx.on_commit(hook)
    assert "LockLost" in caplog.text


# --- unknown outcomes -------------------------------------------------------------------------------------


class Outage:
    """Makes the cluster seem unreachable to commits and to recovery, from the decision until `end` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, is_decided: bool) -> None:
        self.end = threading.Event()
        self._is_decided = is_decided
        real_commit_gen = commit._choose_way_and_commit_gen
        real_resolve_gen = recovery.resolve_gen

        def resolve_gen(*arguments):
            if not self.end.is_set():
                raise CommitTimeout("no answer")
            return (yield from real_resolve_gen(*arguments))

        monkeypatch.setattr(recovery, "resolve_gen", resolve_gen)
        monkeypatch.setattr(
            commit, "_choose_way_and_commit_gen", lambda tx, context: self._cut_off(tx, real_commit_gen(tx, context))
        )

    def _cut_off(self, tx, operation):
        step = next(operation)
        while tx.state.value != "deciding":
            step = operation.send((yield step))
        yield step if self._is_decided else Pause(0)
        while True:
            operation.throw(CommitTimeout("no answer"))


@pytest.mark.parametrize("has_database", [True, False])
@pytest.mark.parametrize("is_decided", [True, False])
def test_hooks_run_once_an_unknown_outcome_is_known(cluster, monkeypatch, is_decided, has_database) -> None:
    orders, seen = cluster.resource(Store("orders")), []
    outage = Outage(monkeypatch, is_decided=is_decided)
    with pytest.raises(coordlib.TransactionOutcomeUnknown), cluster.transaction() as tx:
        if has_database:
            tx.enlist(orders).append("order")
        cluster.map("stock")["a"] = 1
        defer("invoice", partial(seen.append, "invoice"))
        tx.on_commit(lambda: seen.append(orders.rows.copy()))
        tx.on_abort(lambda: seen.append("aborted"))
    outage.end.set()
    expected = ["invoice", ["order"] * has_database] if is_decided else ["aborted"]
    until(lambda: seen == expected)
    assert ("a" in cluster.map("stock")) == is_decided


def test_a_background_task_waits_for_an_unknown_outcome(monkeypatch) -> None:
    with coordlib.local() as cluster:
        outage = Outage(monkeypatch, is_decided=True)
        with pytest.raises(coordlib.TransactionOutcomeUnknown), cluster.transaction():
            cluster.map("stock")["a"] = 1
            waiter = deferring_scope().hooks.add_waiter("the task")
        assert not waiter.done()
        outage.end.set()
        assert waiter.result(30)


@pytest.mark.parametrize("is_given_up", [False, True])
def test_an_event_waits_for_the_outcome_that_its_handler_has_ignored(monkeypatch, is_given_up) -> None:
    monkeypatch.setattr("coordlib.api.context.owed_messages.OUTCOME_POLLS_MAX", 1)
    if is_given_up:
        monkeypatch.setattr("coordlib.api.transactions.late_hooks.TRANSACTIONS_MAX", 0)
    calls, sent = [], []

    def handle(event) -> None:
        calls.append(event.type)
        with suppress(coordlib.TransactionOutcomeUnknown), cluster.transaction():
            if len(calls) == 1:
                cluster.map("stock")["a"] = 1
            defer("invoice", partial(sent.append, "invoice"))

    with coordlib.local() as cluster:
        position = cluster.stream("order").append(("Paid", {})).position
        with monkeypatch.context() as patch:
            outage = Outage(patch, is_decided=True)
            with cluster.consumer_group("invoices", {"Paid": handle}, attempts=1) as group:
                until(group.parked)
            (parked,) = group.parked()
            assert ("was dropped" if is_given_up else "not known yet") in parked.error
            outage.end.set()
        until(lambda: is_given_up or sent)
        monkeypatch.undo()
        group.replay(position)
    assert (sent, len(calls)) == (["invoice"], 1 + is_given_up)


def errors_in(caplog: pytest.LogCaptureFixture) -> str:
    return "\n".join(record.getMessage() for record in caplog.records if record.levelname == "ERROR")


@pytest.mark.parametrize("bound", ["OUTCOME_MS", "TRANSACTIONS_MAX", "CLOSE_MS"])
def test_a_message_that_stops_waiting_for_its_outcome_is_logged_as_an_error(bound, monkeypatch, caplog) -> None:
    monkeypatch.setattr(f"coordlib.api.transactions.late_hooks.{bound}", 0)
    with coordlib.local() as cluster:
        Outage(monkeypatch, is_decided=True)
        with pytest.raises(coordlib.TransactionOutcomeUnknown), cluster.transaction():
            cluster.map("stock")["a"] = 1
            defer("invoice", pytest.fail)
        if bound != "CLOSE_MS":
            until(lambda: errors_in(caplog))
    assert errors_in(caplog).count("invoice is dropped") == 1


def test_only_messages_wait_if_hooks_could_miss_a_thread_local(monkeypatch, caplog) -> None:
    undeclared = Mock(explain_undeclared=lambda: "the tenant is not declared")
    monkeypatch.setattr("coordlib.api.on_commit.hook_runner.process_hook_states", [undeclared])
    seen = []
    with coordlib.local() as cluster:
        outage = Outage(monkeypatch, is_decided=True)
        with pytest.raises(coordlib.TransactionOutcomeUnknown), cluster.transaction() as tx:
            cluster.map("stock")["a"] = 1
            tx.on_commit(partial(seen.append, "hook"))
            defer("invoice", partial(seen.append, "invoice"))
        outage.end.set()
        until(lambda: seen)
    assert seen == ["invoice"]
    assert "the tenant is not declared" in errors_in(caplog)


def test_the_message_of_an_unconfirmed_one_phase_commit_is_logged_as_an_error(cluster, caplog) -> None:
    orders = cluster.resource(Store("orders"))
    orders.at, orders.problem = "one-phase", BranchUnknown("lost")
    with pytest.raises(coordlib.TransactionOutcomeUnknown), cluster.transaction() as tx:
        tx.enlist(orders).append("order")
        defer("invoice", pytest.fail)
    assert "invoice is dropped, because the outcome of its transaction is unknown" in errors_in(caplog)
