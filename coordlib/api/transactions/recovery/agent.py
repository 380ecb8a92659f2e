"""
The background work for transactions: finishing interrupted commits, and recovering the branches of dead processes.

A prepared branch keeps its rows locked, so some process must finish it even if its own has died.

`RecoveryAgent` only schedules that work, whose logic is in `coordlib.txn.recovery` and `coordlib.txn.service_branches`.
`finish_later` takes over a commit that this process could not complete. The other jobs are periodic: once a second, the
agent's thread hands those that are due to a pool, so that a database that hangs does not delay anything else.

* A *search* lists the prepared branches in one resource, and finishes those whose outcome the log knows.
* A *sweep* starts from the log, where each branch of a committed transaction is pending until it is *forgotten*.
* An *inquiry* concerns this process's work in another application's transaction. It asks the log for the outcome of
  prepared work, and rolls back unprepared work that has timed out or lost its caller.
"""

from __future__ import annotations

import logging
import queue
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from coordlib.api.base import Node
from coordlib.api.transactions.recovery.forgetting import ForgetQueue
from coordlib.api.transactions.recovery.gtids import GtidSource
from coordlib.api.transactions.recovery.search_state import SearchState
from coordlib.api.transactions.recovery.shared_names import explain_shared_name, publish_shared_name_gen
from coordlib.errors import (
    ClusterClosed,
    CoordError,
    FatalError,
    ForkedError,
    NoQuorum,
    Overloaded,
    StorageFailed,
    UsageError,
)
from coordlib.operations.aio import asyncio
from coordlib.operations.pool import WorkerPool, join
from coordlib.operations.request import FOREVER_MS, OpGen
from coordlib.system.threads import DaemonThread
from coordlib.txn.branches import Recoverable
from coordlib.txn.commit_context import CommitContext, Unfinished
from coordlib.txn.gtid import mint_ms_of, text_of
from coordlib.txn.journal_resource import JournalResource
from coordlib.txn.orms import FrameworkResource
from coordlib.txn.participants import abandon_branches, needs_event_loop
from coordlib.txn.recovery import InDoubt, recover_gen, retry_unfinished_gen
from coordlib.txn.recovery_requests import process_name_of
from coordlib.txn.recovery_sweep import sweep_gen
from coordlib.txn.service_branches import ServiceBranches
from coordlib.txn.service_record import ServiceBranch

__all__ = ["RecoveryAgent"]

log = logging.getLogger("coordlib")

POLL_SECONDS: Final = 1.0

SEARCH_EVERY_MS: Final = 5_000
"""The interval between searches. A dead process's branch must be found within 10 s, even if that takes two searches."""

SEARCH_AGAIN_MS: Final = 2_000
"""The interval for a resource that has branches in doubt, or that could not be reached."""

UNFINISHED_MAX: Final = 10_000
"""The maximum number of transactions queued for finishing. Any others are left to the periodic recovery searches."""

JOB_THREADS: Final = 8  # for searches, sweeps and other background jobs
FINISHING_THREADS: Final = 8  # for `finish_later`


class RecoveryAgent:
    """
    The background agent that finishes interrupted commits and recovers the transactions of dead processes.

    It is thread-safe, and implements `coordlib.txn.recovery_requests.Recovery`.

    Attributes:
        context: The clock, callbacks and counters with which commits in this process reach the agent.
        call_later: Runs a function on one of the agent's threads. It neither blocks nor raises.
        resources: The registered resources, by name.
        service_branches: This process's work for the transactions of other applications, if it has any.
    """

    def __init__(self, node: Node) -> None:
        self.clock = node.clock
        self.request_timeout_ms = node.request_timeout_ms
        self.context = CommitContext(node.clock, self.finish_later, self.forget, {}, node.instruments)
        self.count = self.context.count
        self.gtids = GtidSource(node, self)
        self.resources: dict[str, Recoverable] = {}
        self.service_branches: ServiceBranches | None = None
        self._node = node
        self._lock = threading.RLock()

        # The transactions of this process.
        self._running: set[bytes] = set()  # gtids that this process has begun, and is still working on
        self._finishing: set[bytes] = set()  # gtids that were passed to `finish_later`
        self._forget_queue = ForgetQueue(node, self.count)

        # The state of the periodic jobs.
        self._searches: dict[str, SearchState] = {}
        self._is_checking_callers = False
        self._sweep_due_ms = 0
        self._pending_at_last_sweep: frozenset[tuple[bytes, bytes]] = frozenset()
        self._shared_names: set[str] = set()  # those that have been logged

        # The threads and tasks that run the jobs.
        self._job_pool = WorkerPool("coordlib-transactions-help", JOB_THREADS, on_error=_log_failure)
        self.call_later = self._job_pool.submit
        # `finish_later` has its own pool, because waiting for a dead participant can take a minute and a half.
        self._finishing_pool = WorkerPool("coordlib-transactions-finish", FINISHING_THREADS, on_error=_log_failure)
        # An inquiry that runs hooks or uses an asynchronous connection may have to wait for a blocked event loop. Each
        # gets its own thread from this unlimited pool, so that it cannot hold up the other jobs.
        self._loop_waiting_pool = WorkerPool(
            "coordlib-transactions-help", sys.maxsize, idle_seconds=POLL_SECONDS, on_error=_log_failure
        )
        self._tasks: set[asyncio.Task[None]] = set()  # kept alive here, because event loops only refer to them weakly

        # The agent's own thread. An item in `_wake` ends its pause early.
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._is_closed = False

    # -- resources

    def register(self, resource: Recoverable) -> None:
        """
        Start searching `resource` for prepared branches periodically, in place of an earlier resource with its name.

        Raise `UsageError` if the earlier resource is of another class.
        """
        with self._lock:
            earlier = self.resources.get(resource.name)
            if earlier is not None and type(earlier) is not type(resource):
                raise UsageError(f"another resource named {resource.name!r} is already registered here")
            self.resources[resource.name] = resource
            self._search_state(resource).due_ms = 0  # search it at once
        self.start()

    def check_registered(self, resource: Recoverable) -> None:
        """Raise `UsageError` if `resource` is not registered, because its branches could then never be recovered."""
        name = resource.name
        if self.resources.get(name) is not resource:
            self._node.register_now(name)  # the application may have declared it, with the registration still pending
        if (registered := self.resources.get(name)) is None:
            raise UsageError(
                f"{resource!r} is not registered: pass it to cluster.resource(...) first, "
                "so that recovery finds its branches"
            )
        if registered is resource:
            return
        if isinstance(resource, FrameworkResource) and resource.rely_on(registered):
            return  # an ORM's resource was replaced by one for the same database, whose searches will find its branches
        raise UsageError(
            f"{resource!r} is not registered, because another resource has taken its name. Use the one that was "
            "registered last, and give different databases different names"
        )

    # -- this process's transactions, each identified by its gtid

    def began(self, gtid: bytes) -> None:
        """Mark a transaction as running, so that recovery leaves it alone until `ended` is called."""
        self._running.add(gtid)

    def ended(self, gtid: bytes) -> None:
        self._running.discard(gtid)

    def is_live(self, gtid: bytes) -> bool:
        """Return True if this process is still working on the transaction, as its initiator or as a callee."""
        if gtid in self._running:
            return True
        return self.service_branches is not None and self.service_branches.is_live(gtid)

    @property
    def process_name(self) -> str:
        """The name under which the log lists this process's branches. It is derived from the current session."""
        return process_name_of(self._node.driver.view.session_id)

    def forget(self, branches: Sequence[tuple[bytes, bytes]]) -> None:
        """Queue finished branches, given as (gtid, branch id), to be removed from the log with the next batch."""
        is_batch_due = self._forget_queue.add(branches)
        if is_batch_due:
            self._flush_forget_queue()
        elif self._thread is None:
            self.start()  # the thread flushes the queue once a second

    def _flush_forget_queue(self) -> None:
        if not self._is_closed:
            self._forget_queue.flush()

    def finish_later(self, unfinished: Unfinished) -> None:
        """
        Take over a commit or rollback that this process could not complete, unless that is already happening.

        Its branches are *abandoned* first, which detaches them from the application's connections.
        """
        gtid = unfinished.gtid
        if gtid in self._finishing:
            return
        if self._is_closed or self._finishing_pool.backlog >= UNFINISHED_MAX:
            abandon_branches(unfinished.participants)  # a recovery search will find those that are prepared
            return
        try:
            self._finishing.add(gtid)
            abandon_branches(unfinished.participants)
            self._finishing_pool.submit(partial(self._finish, unfinished))
        except BaseException:
            self._finishing.discard(gtid)
            raise

    def is_finishing(self, gtid: bytes) -> bool:
        """Return True until the work that `finish_later` has taken over for this transaction has ended."""
        return gtid in self._finishing

    def _finish(self, unfinished: Unfinished) -> None:
        try:
            if not self._node.run(retry_unfinished_gen(unfinished, self)):
                log.warning(
                    "transaction %s could not be finished everywhere; searches of the resources will find the rest",
                    text_of(unfinished.gtid),
                    extra={"event": "transaction.left"},
                )
        finally:
            self._finishing.discard(unfinished.gtid)
            self._flush_forget_queue()  # at once, because its locks stay taken until its branches are forgotten

    def stats(self) -> dict[str, Any]:
        """Return this process's transaction counters, including the number of transactions known to be in doubt."""
        in_doubt: set[bytes] = set()
        for search in list(self._searches.values()):
            in_doubt.update(doubt.branch.gtid for doubt in search.in_doubt)
        if self.service_branches is not None:
            in_doubt.update(self.service_branches.prepared())
        oldest_ms = min(map(mint_ms_of, in_doubt), default=0)
        return {
            "live": len(self._running | self._finishing),
            "backlog": self._job_pool.backlog + self._loop_waiting_pool.backlog + self._finishing_pool.backlog,
            "in_doubt": len(in_doubt),
            "in_doubt_oldest_ms": max(0, self.gtids.estimate_ms() - oldest_ms) if in_doubt else 0,
            "counters": dict(sorted(self.context.counters.copy().items())),
        }

    # -- running things in the background; these methods neither block nor raise

    def run_later(self, operation: OpGen[None], loop: asyncio.AbstractEventLoop | None = None) -> None:
        """Run an operation in a background task of `loop`, or in a worker thread if `loop` is None or closed."""
        if loop is not None:
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(self._start_task, operation)
                return
        self._job_pool.submit(partial(self._node.run, operation))

    def _start_task(self, operation: OpGen[None]) -> None:
        task = asyncio.create_task(self._node.arun(operation))
        self._tasks.add(task)
        task.add_done_callback(self._task_done)

    def _task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            _log_failure(error)

    # -- the thread

    def start(self) -> None:
        """
        Start the agent's thread, or wake it if it is already running.

        A process that runs a cluster member calls this even if it has no resources, because a sweep also releases the
        locks of dead processes that had joined a transaction without using a database.
        """
        with self._lock:
            if self._thread is None and not self._is_closed:
                self._thread = DaemonThread(self._poll_until_closed, name="coordlib-transactions")
                self._thread.start()
        self._wake.put(None)

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """
        Stop the agent. Any unfinished transactions are left to other processes that have the same resources.

        `run` runs an operation to its end. It is used to send the branches that are still queued to be forgotten.
        """
        deadline_ms = self.clock() + round(timeout_seconds * 1000)
        with self._lock:
            self._is_closed = True
            thread, self._thread = self._thread, None
        self._wake.put(None)
        for pool in (self._job_pool, self._finishing_pool, self._loop_waiting_pool):
            pool.close(max(0, deadline_ms - self.clock()) / 1000)
        if thread is not None:
            join(thread, max(0, deadline_ms - self.clock()) / 1000)
        if self._forget_queue.branches and self.clock() < deadline_ms:
            try:
                run(self._forget_queue.send_gen(deadline_ms))
            except CoordError as error:
                log.info("%s", error, extra={"event": "transaction.agent"})

    def _poll_until_closed(self) -> None:
        while not self._is_closed:
            self._flush_forget_queue()
            if self.service_branches is not None:
                self._start_due_inquiries(self.service_branches)
                self.service_branches.forget_old()
            self._start_due_searches()
            self._start_sweep_if_due()
            with suppress(queue.Empty):
                self._wake.get(timeout=POLL_SECONDS)

    # -- inquiries, about the work that this process does in the transactions of other applications

    def _start_due_inquiries(self, branches: ServiceBranches) -> None:
        """Start the inquiries that are due, and a check whether the callers of unprepared work are still alive."""
        for branch in branches.due():
            self._inquire_later(branches, branch)
        if self._is_checking_callers:
            return
        if sessions := branches.callers_to_check():
            self._is_checking_callers = True
            self.call_later(partial(self._check_callers, branches, sessions))

    def _inquire_later(self, branches: ServiceBranches, branch: ServiceBranch) -> None:
        """Run the inquiry about `branch` in the background, on its own thread if it may wait for an event loop."""
        inquiry = branches.inquire_gen(branch)
        if branch.on_outcome or needs_event_loop(branch.participants):
            with suppress(RuntimeError):  # no thread can be started
                self._loop_waiting_pool.submit(partial(self._node.run, inquiry))
                return
        self.run_later(inquiry)

    def _check_callers(self, branches: ServiceBranches, sessions: set[int]) -> None:
        try:
            if self._node.run(branches.check_callers_gen(sessions)):
                self._wake.put(None)  # some branches are now due for rollback
        finally:
            self._is_checking_callers = False

    # -- sweeps of the cluster's log

    def _start_sweep_if_due(self) -> None:
        if self._sweep_due_ms <= self.clock():
            self._sweep_due_ms = FOREVER_MS  # until this sweep has ended
            self.call_later(self._sweep_and_reschedule)

    def _sweep_and_reschedule(self) -> None:
        try:
            # Using a node whose start has failed would start it again, which only the application may do.
            if self._node.is_launched():
                self.sweep()
        except NoQuorum, Overloaded:
            pass  # the next sweep tries again, and the outage is logged elsewhere
        finally:
            self._sweep_due_ms = self.clock() + SEARCH_EVERY_MS

    def sweep(self) -> None:
        """
        Forget the branches that the log still lists as pending, although they have finished or their process has died.

        Only branches that were already pending during the previous sweep are checked.
        """
        sweep = sweep_gen(dict(self.resources), self.process_name, self._pending_at_last_sweep, self)
        self._pending_at_last_sweep = self._node.run(sweep)

    def report_shared_name(self, resource_name: str) -> None:
        """Tell the operators that unrelated servers have one resource name: once in the log, and through `doctor`."""
        if resource_name not in self._shared_names:
            self._shared_names.add(resource_name)
            log.warning("%s", explain_shared_name(resource_name), extra={"event": "transaction.shared-name"})
        self.run_later(publish_shared_name_gen(resource_name, self))

    # -- searches of the resources

    def _start_due_searches(self) -> None:
        for resource in list(self.resources.values()):
            search = self._search_state(resource)
            if search.due_ms <= self.clock():
                search.due_ms = FOREVER_MS  # until this search has ended
                self.call_later(partial(self._search_and_reschedule, resource))

    def _search_and_reschedule(self, resource: Recoverable) -> None:
        is_settled = False
        try:
            if self._node.is_launched():  # see `_sweep_and_reschedule`
                is_settled = self.search(resource)
        finally:
            interval_ms = SEARCH_EVERY_MS if is_settled else SEARCH_AGAIN_MS
            self._search_state(resource).due_ms = self.clock() + interval_ms

    def search(self, resource: Recoverable, stalled: Mapping[bytes, int] = {}) -> bool:
        """
        List the prepared branches in one resource, and finish those whose outcome is known. The others are in doubt.

        Return True if the search succeeds and none remains in doubt.

        Args:
            stalled: The deadlines, by gtid, of transactions whose event loop is blocked. A search normally skips the
                transactions that this process is still working on, but it does not skip these.

        Raises:
            ClusterClosed, FatalError: The node has stopped. Other errors are only logged.
        """
        search = self._search_state(resource)
        with search.lock:
            try:
                if isinstance(resource, JournalResource):
                    resource.redeliver_outcomes()  # repeat any of the service's `commit` or `abort` calls that failed
                in_doubt = self._node.run(recover_gen(resource, self, stalled))
            except Exception as error:
                # A journal's `StorageFailed` is about its own file, and does not mean that the node has stopped.
                is_journal_failure = isinstance(resource, JournalResource) and isinstance(error, StorageFailed)
                if isinstance(error, ClusterClosed | ForkedError | FatalError) and not is_journal_failure:
                    raise
                search.note_failure(error)
                return False
            search.note_success()
            if in_doubt:
                self._node.run(self.gtids.ensure_time_gen())  # `stats` needs the cluster's time to report their age
            search.note_in_doubt(in_doubt)
            return not in_doubt

    def last_search(self, name: str) -> tuple[str, list[InDoubt]]:
        """Return the error of the latest search of a resource, or "", and the branches that were last left in doubt."""
        search = self._searches.get(name, SearchState(name))
        return search.error, search.in_doubt

    def _search_state(self, resource: Recoverable) -> SearchState:
        return self._searches.setdefault(resource.name, SearchState(resource.name))


def _log_failure(error: BaseException) -> None:
    if isinstance(error, ClusterClosed | ForkedError | FatalError):
        return  # other processes with the same resources will finish the work
    if isinstance(error, CoordError):
        log.warning("transactions: %s", error, extra={"event": "transaction.agent"})
    else:
        log.error("transactions: a bug", exc_info=error, extra={"event": "transaction.bug"})
