"""
Background work for the transactions of one cluster handle: gtids, and an agent that finishes interrupted transactions.

The agent is a thread. It starts when it is first needed, and ends with the handle. Every second it looks for due work and
gives it to helper threads. So a database that hangs, or a dead process, does not delay the rest. The work itself is in
`coordlib.txn.recovery`.
"""

from __future__ import annotations

import asyncio
import logging
import queue
import threading
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from coordlib.api.core.base import Node
from coordlib.errors import (
    ClusterClosed,
    CoordError,
    FatalError,
    ForkedError,
    IndeterminateError,
    NoQuorum,
    ServiceError,
    StorageFailed,
    TransactionConflict,
    UsageError,
)
from coordlib.machine.transactions import Transactions
from coordlib.ops.pool import WorkerPool, join
from coordlib.ops.request import FOREVER_MS, OpGen, Pause, Request
from coordlib.txn.branches import Branch, Resource
from coordlib.txn.commit import CommitContext, Counters, Unfinished
from coordlib.txn.gtid import GtidMinter, mint_ms_of, text_of
from coordlib.txn.journal import JournalResource
from coordlib.txn.outcomes import ALL_HIGHEST
from coordlib.txn.participants import abandon_branches
from coordlib.txn.recovery import InDoubt, complete_gen, recover_gen, sweep_gen, time_gen
from coordlib.txn.service_branches import ServiceBranch, ServiceBranches
from coordlib.wire.messages import RequestKind

__all__ = ["Coordinator"]

log = logging.getLogger("coordlib")

SEARCH_EVERY_MS: Final = 5_000
"""A search may be the only way to find the branch of a dead process. It must end within 10 s, also if that takes two."""

SEARCH_AGAIN_MS: Final = 2_000
"""The next search of a resource that has branches in doubt, or that could not be reached."""

LOOK_EVERY_SECONDS: Final = 1.0
FORGET_BATCH_MAX: Final = 512
FORGET_EVERY_MS: Final = 500
"""A `forget` costs each member as much as a decision. So they are batched. If this process dies, others sweep."""

UNFINISHED_MAX: Final = 10_000
"""How many transactions may wait to be finished. The rest is found later, by the searches of the resources."""

SESSION_PAUSE_SECONDS: Final = 0.02
HELPERS: Final = 8
FINISHERS: Final = 8


def _log_failure(error: BaseException) -> None:
    """Log the error of work in the background."""
    if isinstance(error, ClusterClosed | ForkedError | FatalError):
        return  # other processes with the same resources finish the work
    if isinstance(error, CoordError):
        log.warning("transactions: %s", error, extra={"event": "transaction.agent"})
    else:
        log.error("transactions: a bug", exc_info=error, extra={"event": "transaction.bug"})


class Coordinator:
    """One for each cluster handle. Thread-safe."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.clock = node.clock
        self.request_timeout_ms = node.request_timeout_ms
        self.counters: Counters = {}
        self.context = CommitContext(node.clock, self.finish_later, self.forget, self.counters)
        self._lock = threading.RLock()
        self._minter = GtidMinter()
        self._time_offset_ms = 0  # transaction time minus this clock
        self._timed_session = 0  # in which that was learnt; 0: it is not known
        self._horizon_ms = 0  # older transactions cannot be decided
        # Sets of gtids, not counters: after an interrupt, each step may be repeated.
        self._live: set[bytes] = set()  # with the code that began them
        self._unfinished: set[bytes] = set()  # with the agent
        self.resources: dict[str, Resource] = {}
        self.service_branches: ServiceBranches | None = None  # of the services that this handle hosts
        self._turns: dict[str, int] = {}  # by service: how often a replica was chosen
        # Two pools, so that a dead participant does not delay searches and rollbacks.
        self._helpers = WorkerPool("coordlib-transactions-help", HELPERS, on_error=_log_failure)
        # Work for a dead participant takes up to a minute and a half.
        self._finishers = WorkerPool("coordlib-transactions-finish", FINISHERS, on_error=_log_failure)
        self._forgotten: list[tuple[bytes, bytes]] = []
        self._forget_at = 0
        self._is_forgetting = False
        self._tasks: dict[asyncio.Future[None], None] = {}
        self._wake: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._is_closed = False
        self._search_at: dict[str, int] = {}  # by resource
        self._searches: dict[str, threading.RLock] = {}  # by resource
        self._sweep_at = 0
        self._pending: frozenset[tuple[bytes, bytes]] = frozenset()  # branches at the last sweep
        self._in_doubt: dict[str, tuple[InDoubt, ...]] = {}  # by resource, at its last search
        self._search_errors: dict[str, str] = {}  # by resource, if its last search failed

    # -- names

    def name_gen(self) -> OpGen[tuple[bytes, int]]:
        """
        A new gtid, and an estimate of transaction time. Asks the cluster once in each session: the time pauses in an outage.

        Raises:
            NoQuorum: It does not answer in time, or the session has ended and no other could be opened.
        """
        session = yield from self.session_gen()
        if self._timed_session != session:
            yield from self._learn_time_gen(session)
        estimate = self._estimate_ms()
        with self._lock:
            gtid = self._minter.mint(max(estimate, self._horizon_ms), session)
        return gtid, estimate

    def session_gen(self) -> OpGen[int]:
        """
        The current session id. It is part of each gtid, and makes it unique.

        Raises:
            NoQuorum: The last session has ended, and no new one opened in time.
        """
        by = self.clock() + self.request_timeout_ms
        while not (session := self._session):
            if self.clock() >= by:
                raise NoQuorum("this process has no session of the cluster now; nothing was begun")
            yield Pause(SESSION_PAUSE_SECONDS)
        return session

    @property
    def _session(self) -> int:
        return self._node.driver.view.session_id

    def _learn_time_gen(self, session: int) -> OpGen[None]:
        now_ms, _, self._horizon_ms = yield from time_gen(self)
        # The answer took time to arrive. So the estimate is a little late, and never early.
        self._time_offset_ms, self._timed_session = now_ms - self.clock(), session

    def time_until_gen(self, session: int, deadline_ms: int, expected_ms: int) -> OpGen[int]:
        """
        Milliseconds until a deadline in transaction time. Asks the cluster again if the estimate leaves less than expected.

        Raises:
            NoQuorum: It does not answer in time.
        """
        if self._timed_session != session or deadline_ms - self._estimate_ms() < expected_ms * 0.9:
            yield from self._learn_time_gen(session)
        return deadline_ms - self._estimate_ms()

    def doubt_time(self) -> None:
        """A transaction was refused, perhaps for a wrong estimate of the time. Ask again before the next one."""
        self._timed_session = 0

    def _estimate_ms(self) -> int:
        """Estimated transaction time, or 0 if it is not known."""
        return self._time_offset_ms and self._time_offset_ms + self.clock()

    def began(self, gtid: bytes) -> None:
        """Searches of the resources skip this transaction from now on."""
        self._live.add(gtid)

    def ended(self, gtid: bytes) -> None:
        """Its initiator is done with it. Idempotent."""
        self._live.discard(gtid)

    def is_conflict(self, error: BaseException) -> bool:
        """Whether another transaction had changed or locked the same data. Then a second run may succeed."""
        if isinstance(error, IndeterminateError):
            return False  # it may have committed: a second run could do it twice
        if isinstance(error, BaseExceptionGroup):  # of a TaskGroup, whose other tasks may fail as a result
            return error.subgroup(IndeterminateError) is None and any(map(self.is_conflict, error.exceptions))
        resources = list(self.resources.values())
        cause: BaseException | None = error
        for _ in range(8):
            if cause is None or isinstance(cause, ServiceError):  # its host has judged it
                return False
            if isinstance(cause, TransactionConflict):
                return True
            if any(getattr(resource, "is_conflict", lambda error: False)(cause) for resource in resources):
                return True
            cause = cause.__cause__
        return False

    def next_turn(self, service: str) -> int:
        """A counter for round robin over the replicas of a service. Each process begins at another number."""
        with self._lock:
            turn = self._turns[service] = self._turns.get(service, 0) + 1
        return turn + zlib.crc32(self.process_name.encode())

    # -- for recovery, see `coordlib.txn.recovery.Recovery`

    @property
    def process_name(self) -> str:
        return f"session {self._session}"

    def is_live(self, gtid: bytes) -> bool:
        if gtid in self._live or gtid in self._unfinished:
            return True
        return self.service_branches is not None and self.service_branches.is_live(gtid)

    def count(self, name: str, number: int = 1) -> None:
        self.context.count(name, number)

    def stats(self) -> dict[str, Any]:
        """Counters of this process's transactions, and how many it knows to be in doubt."""
        waiting = {doubt.branch.gtid for found in list(self._in_doubt.values()) for doubt in found}
        with self._lock:
            live, service_branches = len(self._live | self._unfinished), self.service_branches
        if service_branches is not None:
            waiting.update(service_branches.prepared())
        oldest_ms = min(map(mint_ms_of, waiting), default=0)
        return {
            "live": live,
            "backlog": self._helpers.backlog + self._finishers.backlog,
            "in_doubt": len(waiting),
            "in_doubt_oldest_ms": max(0, self._estimate_ms() - oldest_ms) if waiting else 0,
            "counters": dict(sorted(self.counters.copy().items())),
        }

    def forget(self, branches: Sequence[tuple[bytes, bytes]]) -> None:
        """These branches have committed or rolled back. Tell the cluster soon, in the background, many at once."""
        with self._lock:
            self._forgotten += branches
            is_due = len(self._forgotten) >= FORGET_BATCH_MAX or self.clock() >= self._forget_at
        if is_due:
            self.flush()
        elif self._thread is None:
            self.start_agent()

    def flush(self) -> None:
        """Send the branches that `forget` has collected."""
        with self._lock:
            if self._is_forgetting or self._is_closed or not self._forgotten:
                return
            self._forget_at = self.clock() + FORGET_EVERY_MS
            try:
                self._is_forgetting = True
                self._node.run_in_background(self._forget_gen(FOREVER_MS))
            except ClusterClosed:
                self._is_forgetting = False  # the handle closes its other parts first; `close` sends the rest
            except BaseException:
                self._is_forgetting = False  # or no branch would be forgotten again
                raise

    def _forget_gen(self, deadline_ms: int) -> OpGen[None]:
        is_more = True
        while is_more:
            with self._lock:
                batch = self._forgotten[:FORGET_BATCH_MAX]
                del self._forgotten[:FORGET_BATCH_MAX]
            try:
                if batch:
                    body = Transactions.forget.encode(batch)
                    yield Request(RequestKind.COMMAND, body, deadline_ms, to=ALL_HIGHEST)
                    self.count("log_entries_lazy")
                is_more = len(self._forgotten) >= FORGET_BATCH_MAX
            except CoordError:
                # The session or the node has ended. The branches stay pending until a sweep of their resource.
                is_more = False
        with self._lock:
            self._is_forgetting = False

    def finish_later(self, unfinished: Unfinished) -> None:
        """Finish a transaction in the background, unless that has begun. Searches of the resources skip it until then."""
        gtid = unfinished.gtid
        if self._is_closed or self._finishers.backlog >= UNFINISHED_MAX or gtid in self._unfinished:
            return
        try:
            self._unfinished.add(gtid)
            abandon_branches(unfinished.participants)
            self._finishers.submit(lambda: self._finish(unfinished))
        except BaseException:
            self._unfinished.discard(gtid)
            raise

    # -- the agent

    def register(self, resource: Resource) -> None:
        """
        Raises:
            UsageError: Another resource has that name.
        """
        with self._lock:
            known = self.resources.setdefault(resource.name, resource)
            if known is not resource:
                raise UsageError(f"another resource named {resource.name!r} is already registered here")
            self._search_at[resource.name] = 0
        self.start_agent()

    def check_registered(self, resource: Any) -> None:
        """
        Raises:
            UsageError: It is not. Nobody would finish its branches.
        """
        name = getattr(resource, "name", "")
        if self.resources.get(name) is not resource:
            self._node.register_now(resource)
        if self.resources.get(name) is not resource:
            raise UsageError(
                f"{resource!r} is not registered: give it to cluster.resource(...) first, so that recovery finds its "
                "branches"
            )

    def help(self, operation: OpGen[None]) -> None:
        """Run an operation in the background, however many wait. Neither blocks nor raises."""
        self._helpers.submit(lambda: self._node.run(operation))

    def roll_back(self, branch: Branch) -> None:
        """Roll a branch back in the background. Neither blocks nor raises."""
        self._helpers.submit(branch.rollback)

    def keep_task(self, task: asyncio.Future[None]) -> None:
        """Keep a reference to a task until it has ended. Event loops keep only weak ones."""
        self._tasks[task] = None
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Future[None]) -> None:
        del self._tasks[task]
        if not task.cancelled() and task.exception() is not None:
            log.warning("a transaction's end: %s", task.exception(), extra={"event": "transaction.left"})

    def start_agent(self) -> None:
        with self._lock:
            if self._thread is None and not self._is_closed:
                self._thread = threading.Thread(target=self._work, name="coordlib-transactions", daemon=True)
                self._thread.start()
        self._wake.put(None)

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """End the agent. Other processes with the same resources finish the rest. Never raises."""
        deadline = self.clock() + round(timeout_seconds * 1000)
        with self._lock:
            self._is_closed = True
            thread, self._thread = self._thread, None
        self._wake.put(None)
        for pool in (self._helpers, self._finishers):
            pool.close(max(0, deadline - self.clock()) / 1000)
        if thread is not None:
            join(thread, max(0, deadline - self.clock()) / 1000)
        if self._forgotten and self.clock() < deadline:
            try:
                run(self._forget_gen(deadline))
            except CoordError as error:
                log.info("%s", error, extra={"event": "transaction.agent"})

    def _work(self) -> None:
        while not self._is_closed:
            self.flush()
            service_branches = self.service_branches
            if service_branches is not None:
                for branch in service_branches.due():
                    self._helpers.submit(partial(self._inquire, service_branches, branch))
            with self._lock:
                now = self.clock()
                due = [
                    resource
                    for name, resource in self.resources.items()
                    if self._search_at.get(name, 0) <= now
                ]
                for resource in due:
                    self._search_at[resource.name] = FOREVER_MS  # until this search has ended
            for resource in due:
                self._helpers.submit(partial(self._search, resource))
            if self.resources and self.clock() >= self._sweep_at:
                self._sweep_at = FOREVER_MS
                self._helpers.submit(self._sweep)
            with suppress(queue.Empty):
                self._wake.get(timeout=LOOK_EVERY_SECONDS)

    def _inquire(self, service_branches: ServiceBranches, branch: ServiceBranch) -> None:
        self._node.run(service_branches.inquire_gen(branch))

    def _finish(self, unfinished: Unfinished) -> None:
        try:
            is_done = self._node.run(complete_gen(unfinished, self))
            if not is_done:
                log.warning(
                    "transaction %s could not be finished everywhere; searches of the resources will find the rest",
                    text_of(unfinished.gtid),
                    extra={"event": "transaction.left"},
                )
        finally:
            self._unfinished.discard(unfinished.gtid)
            self.flush()  # a lock may wait for its branches

    def _search(self, resource: Resource) -> None:
        is_calm = False
        try:
            is_calm = self.search(resource)
        finally:
            wait_ms = SEARCH_EVERY_MS if is_calm else SEARCH_AGAIN_MS
            with self._lock:
                self._search_at[resource.name] = self.clock() + wait_ms

    def _sweep(self) -> None:
        try:
            self.sweep()
        finally:
            self._sweep_at = self.clock() + SEARCH_EVERY_MS

    def sweep(self) -> None:
        """
        Forget branches that have ended, if they were already pending at the last sweep.

        Raises:
            CoordError: The cluster cannot be asked now.
        """
        self._pending = self._node.run(
            sweep_gen(dict(self.resources), self.process_name, self._pending, self)
        )

    def recover(self) -> None:
        """
        Search all resources now, and finish their branches if possible.

        Raises:
            ClusterClosed, FatalError: The node has stopped.
        """
        for resource in list(self.resources.values()):
            if self._is_closed:
                return
            self.search(resource)

    def _log_failed_search(self, resource: Resource, error: Exception) -> None:
        """Warn once, until the error changes or a search succeeds."""
        if self._search_errors.get(resource.name) == str(error):
            return
        self._search_errors[resource.name] = str(error)
        log.warning(
            "resource %r could not be searched, which is retried in the background: %s",
            resource.name,
            error,
            extra={"event": "transaction.search"},
        )

    def search(self, resource: Resource) -> bool:
        """
        Search one resource, and finish its branches. Returns whether none is in doubt.

        Raises:
            ClusterClosed, FatalError: The node has stopped.
        """
        # One at a time: an older search must not replace the result of a newer one.
        with self._searches.setdefault(resource.name, threading.RLock()):
            return self._search_now(resource)

    def _search_now(self, resource: Resource) -> bool:
        try:
            if isinstance(resource, JournalResource):
                resource.deliver_outcomes()
            recovered = self._node.run(recover_gen(resource, self))
        except (ClusterClosed, ForkedError, FatalError) as error:
            if not (isinstance(resource, JournalResource) and isinstance(error, StorageFailed)):
                raise
            # The journal cannot be written. The node itself may be well, so say it in the log.
            self._log_failed_search(resource, error)
            return False
        except Exception as error:
            # It is searched again later. The other resources go on.
            self._log_failed_search(resource, error)
            return False
        if self._search_errors.pop(resource.name, None) is not None:
            log.info(
                "resource %r can be searched again", resource.name, extra={"event": "transaction.search"}
            )
        if recovered.in_doubt and not self._timed_session:
            self._node.run(self._learn_time_gen(self._session))  # for their age
        # Under load, each search meets branches of other processes between their vote and the decision.
        seen = {in_doubt.branch for in_doubt in self._in_doubt.get(resource.name, ())}
        self._in_doubt[resource.name] = recovered.in_doubt
        for in_doubt in recovered.in_doubt:
            if in_doubt.branch in seen:
                log.warning(
                    "transaction %s is in doubt in %r, as branch %s: %s",
                    text_of(in_doubt.branch.gtid),
                    resource.name,
                    in_doubt.branch.bqual.hex(),
                    in_doubt.why,
                    extra={"event": "transaction.in-doubt"},
                )
        return not recovered.in_doubt
