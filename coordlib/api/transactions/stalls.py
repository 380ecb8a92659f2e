"""
Finishing transactions while their event loop is blocked, possibly by code that waits for their rows or locks.

A blocking call in an `async def` may wait for a row or a lock that belongs to another task's transaction. That
transaction needs the same event loop in order to finish, so neither could continue.

The remedy depends on the transaction's branches. A prepared branch keeps its rows locked even without a connection.

* Branches on blocking connections vote and commit on a thread, which needs no loop (`without_loop_gen`).
* Branches that are not prepared lose their connection at the deadline, which rolls them back. The *watchdog* does that
  (`coordlib.databases.watchdog`).
* `StallMonitor` takes care of the rest. It releases coordlib's locks, and hands the prepared branches on asynchronous
  connections to recovery.

Here, a transaction is represented by its `Work`.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, TypeVar

from coordlib.api.context.scope import Scope
from coordlib.api.transactions.locks import TransactionLocks
from coordlib.api.transactions.recovery.agent import RecoveryAgent
from coordlib.errors import CoordError
from coordlib.operations.aio import asyncio, running_loop
from coordlib.operations.pool import join
from coordlib.operations.request import Do, OpGen, RequestDriver
from coordlib.operations.tasks import Patience, in_task, in_thread
from coordlib.system.threads import DaemonThread
from coordlib.txn.exports import LISTENERS
from coordlib.txn.gtid import text_of
from coordlib.txn.journal_resource import JournalResource
from coordlib.txn.participants import LocalParticipant, needs_event_loop
from coordlib.txn.transaction import State, TransactionRecord
from coordlib.txn.work import Work

__all__ = ["StallMonitor", "without_loop_gen"]

log = logging.getLogger("coordlib")

T = TypeVar("T")

PROBE_SECONDS: Final = 0.5
"""A loop counts as blocked if it has not run a callback within this time."""

LOCKS_GRACE_MS: Final = 5000
"""
How long after its deadline a stalled transaction keeps its locks.

By then, the watchdog has cut every connection, so the transaction cannot send a commit after it has lost the locks.
"""


def without_loop_gen(
    scope: Scope,
    driver: RequestDriver,
    operation: OpGen[T],
    *,
    blocking_seconds: float = 0,
    patience: Patience | None = None,
) -> OpGen[T]:
    """
    Wrap `operation` to run on a thread if a coroutine is ending the transaction, and all of its databases are blocking.

    Args:
        blocking_seconds: How long the event loop waits for that thread before it lets other tasks run.
        patience: How long a cancellation waits for the operation, whether or not that runs on a thread.
    """
    participants = scope.work.participants
    if scope.loop is None or running_loop() is None:
        return operation
    if participants and not needs_event_loop(participants):
        return _step_gen(in_thread(driver, operation, blocking_seconds, patience))
    if patience is not None:
        return _step_gen(in_task(driver, operation, patience))
    return operation


def _step_gen(step: Do) -> OpGen[Any]:
    return (yield step)


class StallMonitor:
    """
    A thread-safe monitor that detects blocked event loops, and acts on behalf of their transactions.

    Each loop has one thread, which runs `_probe` for as long as an unfinished transaction depends on that loop.
    """

    def __init__(self, agent: RecoveryAgent) -> None:
        self._agent = agent
        self._lock = threading.RLock()
        self._watched: dict[asyncio.AbstractEventLoop, dict[Work, TransactionLocks]] = {}
        self._threads: dict[asyncio.AbstractEventLoop, threading.Thread] = {}
        self._closed = threading.Event()

    def watch(self, loop: asyncio.AbstractEventLoop, work: Work, locks: TransactionLocks) -> None:
        """Watch `loop` until the transaction `work` has finished, which is when `locks.is_open` becomes False."""
        with self._lock:
            if loop not in self._threads:
                thread = DaemonThread(self._probe, loop, name="coordlib-stalls")
                thread.start()
                self._threads[loop] = thread
                self._watched[loop] = {}
            self._watched[loop][work] = locks

    def close(self, timeout_seconds: float) -> None:
        self._closed.set()
        for thread in self._threads.copy().values():
            join(thread, timeout_seconds)

    def _probe(self, loop: asyncio.AbstractEventLoop) -> None:
        """Check regularly that `loop` runs a callback, and act for its transactions whenever it does not."""
        answered = threading.Event()
        is_stall_logged = False
        answered.set()  # so that the first round schedules a callback
        while True:
            if answered.is_set():  # otherwise the previous callback is still waiting in the loop
                answered.clear()
                is_stall_logged = False
                with suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(answered.set)
            if self._closed.wait(PROBE_SECONDS):
                return
            unfinished = self._unfinished(loop)
            if not unfinished:
                return
            # Only a transaction that has a participant or a lock can be blocking other code.
            holders = {work: locks for work, locks in unfinished.items() if work.participants or not locks.is_empty}
            if holders and not answered.is_set():
                if not is_stall_logged and loop.is_running():
                    _log_stall(list(holders))
                    is_stall_logged = True
                with suppress(CoordError):  # the cluster object is closing
                    self._take_over(holders)

    def _unfinished(self, loop: asyncio.AbstractEventLoop) -> dict[Work, TransactionLocks]:
        """
        Forget the finished transactions of `loop`, and return the others.

        If there are none, or the loop is closed, forget the loop too and return an empty dict. The calling thread must
        then exit, because `watch` will start a new one.
        """
        with self._lock:
            watched = self._watched.pop(loop)
            unfinished = {work: locks for work, locks in watched.items() if locks.is_open}
            if not unfinished or loop.is_closed():
                del self._threads[loop]
                return {}
            self._watched[loop] = unfinished.copy()
            return unfinished

    def _take_over(self, stalled: dict[Work, TransactionLocks]) -> None:
        """Do what the cluster and other processes would do for these transactions if this process had died."""
        # Only the transactions with asynchronous connections need recovery to finish their branches.
        deadlines_ms = {work.gtid: work.deadline_ms for work in stalled if needs_event_loop(work.participants)}
        is_recovery_complete = self._recover_branches(stalled, deadlines_ms)
        for work, locks in stalled.items():
            # Only a transaction that this process has begun is a `TransactionRecord`, and has a `state`.
            has_ended = isinstance(work, TransactionRecord) and work.state is State.ENDED
            is_overdue = self._agent.clock() >= work.expires_ms + LOCKS_GRACE_MS
            needs_recovery = work.gtid in deadlines_ms
            may_be_in_doubt = needs_recovery and not is_recovery_complete
            # An ended transaction has nothing left to do but release its locks. An overdue one can no longer begin to
            # commit, but keeps its locks for as long as one of its prepared branches may be unfinished.
            if has_ended or (is_overdue and not may_be_in_doubt):
                locks.abandon()  # releases them in the background

    def _recover_branches(self, stalled: Iterable[Work], deadlines_ms: dict[bytes, int]) -> bool:
        """
        Run recovery on the databases of the transactions in `deadlines_ms`. Return True if no branch remains in doubt.

        Recovery normally skips the transactions that are running in this process. `deadlines_ms` has the deadline, by
        gtid, of each one that it must treat like another process's instead.
        """
        names: set[str] = set()
        for work in stalled:
            if work.gtid in deadlines_ms:
                names.update(_databases_of(work))
        is_complete = True
        for name in names & self._agent.resources.keys():
            # `search` blocks while it lists the database's prepared branches, and finishes those with a known outcome.
            if not self._agent.search(self._agent.resources[name], deadlines_ms):
                is_complete = False
        return is_complete


def _databases_of(work: Work) -> list[str]:
    """Return the names of the real databases that `work` has enlisted in this process."""
    names = []
    for participant in work.participants:
        if isinstance(participant, LocalParticipant):
            resource = participant.branch.resource
            # Two kinds of resource are not databases: the journal file of a service without a database, and the
            # placeholder through which a process that has written nothing receives the outcome.
            if not isinstance(resource, JournalResource) and resource is not LISTENERS:
                names.append(resource.name)
    return names


def _log_stall(holders: list[Work]) -> None:
    oldest = holders[0]
    log.warning(
        "the event loop is blocked while %d transaction(s) may need it to finish. The oldest is %s, in the databases "
        "%s. If a blocking call in `async def` code is waiting for one of their rows or locks, this may last until "
        "that transaction's timeout. Move the call to a `def` handler or a thread, or use an asynchronous driver. If "
        "there is no such call, the machine may be overloaded",
        len(holders),
        text_of(oldest.gtid) if oldest.gtid else "one without an id",
        _databases_of(oldest),
        extra={"event": "transaction.loop-blocked"},
    )
