"""
Limiting the transactions that run at once in this process to what its connection pools can serve.

A transaction keeps its database connection until it commits or rolls back, even after the application has closed its
ORM session. To get that far, it may need the event loop or one of the server's worker threads. If a burst of requests
empties the pool, the requests that wait for a connection could occupy that loop or those threads, and no connection
would ever be returned. Two rules prevent this:

* A transaction must be *admitted*, which means that it gets a *slot*. The number of slots is three quarters of the size
  (`capacity`) of the smallest pool, which leaves the rest to code outside transactions.
* Admitted transactions never take a pool's last connection. Each *reserves* a connection, which only counts it as
  taken. If nesting or a tiny pool leaves none to reserve, the pool may open an extra one while the transaction runs.

The rules apply to joined requests and to transactions in an event loop. They are admitted at one of three points:

* A joined request waits for a slot when it arrives (`wait_gen`, and then `admit_callee`).
* A transaction without a slot waits for one when it is about to use a database (`admit_late_gen`).
* A transaction that a coroutine begins may have to wait right at its start (`admit_initiator_gen`). This happens once
  an earlier transaction that began in this process has used a blocking driver in an event loop. Such code cannot wait
  when it reaches the database, because it would block the loop that the slots' holders need.

A slot's holder may itself be waiting for nested work that needs a slot. To avoid a deadlock, the nested work gets a
higher *rank*, and work never waits for holders of a lower rank (see `api.context.ranks`). `coordlib.txn.reservations`
has the states of a slot.

An extra connection for every transaction would need no slots, but pools of twice their configured size can exhaust the
server. Django's pool sets no limit, because a plain request also keeps its connection to the end, on its own thread.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from coordlib.api.base import Node
from coordlib.api.context.ranks import promote_lock_holder
from coordlib.api.context.scope import Scope, ScopeRole
from coordlib.api.transactions.locks import holds_lock
from coordlib.databases.connection_limit import ConnectionLimit
from coordlib.databases.watchdog import watchdog
from coordlib.errors import Overloaded, WaitTimeout
from coordlib.operations.aio import running_loop
from coordlib.operations.request import Do, OpGen, Pause
from coordlib.txn.branches import Resource
from coordlib.txn.gtid import text_of
from coordlib.txn.reservations import AdmissionStep, LoopBlocking, Reservations, SlotState
from coordlib.txn.transaction import TransactionRecord
from coordlib.txn.work import Work

__all__ = ["NO_SLOT", "Admission"]

log = logging.getLogger("coordlib")

IDLE_SECONDS: Final = 0.1
"""How long a joined request keeps its slot before it uses a database. It may be waiting for a lock or a slow API."""

_POLL_SECONDS: Final = 0.005

UNADMITTED_MAX: Final = 64
"""The limit on transactions that use a pool without a slot, because waiting for one would block their event loop."""

NO_SLOT: Final = (
    "the wait for capacity timed out, because other transactions were using their share of this process's smallest "
    "pool of database connections"
)


class Admission:
    """The slots of one cluster object. Everything that a transaction gets here is kept in `Work.reservations`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        # Joined requests and initiators have separate slots. A joined request may send an ordinary HTTP request, whose
        # handler begins a transaction here. That request carries no rank, so with shared slots it could wait for the
        # slot of its own caller. `wait_gen` sets the number of slots.
        self._callee_slots = ConnectionLimit(0, NO_SLOT)
        self._initiator_slots = ConnectionLimit(0, NO_SLOT)
        # The connections that can still be reserved in each pool, by the name of the resource and the pool's size.
        self._reservable: dict[tuple[str, int], threading.Semaphore] = {}
        self._unadmitted_permits = threading.Semaphore(UNADMITTED_MAX)
        self._loop_blocking = LoopBlocking.NEVER  # which kinds of transaction have blocked an event loop so far
        self._lock = threading.RLock()

    def wait_gen(self, work: Work) -> OpGen[None]:
        """Wait for a slot, if any pool has a limit. Raise `TransactionAborted` at the deadline."""
        capacities = []
        for resource in self._node.declared_resources():
            if capacity := resource.capacity():
                capacities.append(capacity)
        if not capacities:
            return
        is_initiator = isinstance(work, TransactionRecord)
        slots = self._initiator_slots if is_initiator else self._callee_slots
        slot_count = max(1, min(capacities) * 3 // 4)
        if slot_count != slots.permits:
            slots.resize(slot_count)
        timeout_seconds = max(0, work.expires_ms - self._node.clock()) / 1000
        rank = work.rank

        def acquire_blocking() -> Callable[[], None] | None:
            if running_loop():
                return None  # continue without a slot, because its holders may need this event loop
            return slots.acquire(timeout_seconds, rank)

        try:
            # A thread runs the first function, and a coroutine awaits the second. The result releases the slot.
            release = yield Do(acquire_blocking, partial(slots.aacquire, timeout_seconds, rank))
        except WaitTimeout:
            error = work.abort_later("deadline", NO_SLOT, self._node.clock())
            log.warning("%s", error, extra={"event": "transaction.no-capacity", "gtid": text_of(error.gtid)})
            raise error from None
        if release is not None:
            with self._lock:
                work.reservations.add_slot(release)

    def admit_callee(self, work: Work) -> None:
        """
        Reserve a connection in each pool for a joined request, if `wait_gen` has given it a slot.

        If the request has not used a database after `IDLE_SECONDS`, it may lose the connections and the slot again.
        """
        reservations = work.reservations
        if reservations.state is SlotState.HELD:
            self._reserve_connections(reservations)
            with self._lock:
                reservations.become_idle()
            watchdog.get().call_after(IDLE_SECONDS, partial(self._end_idleness, reservations))

    def _end_idleness(self, reservations: Reservations) -> None:
        """Take back a slot that is still unused, unless the request might be unable to wait for another one."""
        with self._lock:
            reservations.end_idleness(self._loop_blocking)

    def admit_initiator_gen(self, work: Work) -> OpGen[None]:
        """Wait for capacity for a transaction that a coroutine has just begun, if it might be unable to wait later."""
        if self._loop_blocking is LoopBlocking.INITIATORS:
            yield from self.wait_gen(work)
            if work.reservations.state is SlotState.HELD:
                self._reserve_connections(work.reservations)

    @staticmethod
    def applies_to(scope: Scope) -> bool:
        """Return True for a joined request or a transaction in an event loop. Any other simply waits for its pool."""
        return scope.loop is not None or scope.role is ScopeRole.HTTP_CALLEE

    def admit_late_gen(self, scope: Scope, resource: Resource[Any]) -> OpGen[None]:
        """
        Admit a joined request, or a transaction in an event loop, that is about to use `resource`, if necessary.

        Raises:
            TransactionAborted: It timed out while waiting for a slot.
            Overloaded: It cannot wait, and `UNADMITTED_MAX` others are already running without a slot.
        """
        if not self.applies_to(scope) or not resource.capacity():
            return
        reservations = scope.work.reservations
        # The tasks of a transaction share one slot. While another task is waiting for it, the step is ASK_AGAIN.
        while True:
            with self._lock:
                if scope.has_blocked_loop:  # remember this, so that later transactions get their slots in advance
                    is_initiator = scope.role is ScopeRole.INITIATOR
                    self._loop_blocking = self._loop_blocking.after_blocking(is_initiator=is_initiator)
                step = reservations.reach_database(resource.name, can_pause=not scope.has_blocked_loop)
            if step is not AdmissionStep.ASK_AGAIN:
                break
            yield Pause(_POLL_SECONDS)
        if step is AdmissionStep.PROCEED:
            return  # it is admitted, and has already reserved a connection in this pool
        if step is AdmissionStep.WAIT:
            yield from self._wait_late_gen(scope, resource)
        self._reserve_connection(reservations, resource)
        if not scope.is_open:
            # The transaction ended during the wait, so nothing else would release the new slot and connection.
            reservations.release()

    def _wait_late_gen(self, scope: Scope, resource: Resource[Any]) -> OpGen[None]:
        """Wait for a slot, or continue without one if the caller cannot wait."""
        reservations = scope.work.reservations
        try:
            if holds_lock(scope.node):
                promote_lock_holder(scope.work)  # raise its rank, because the slots' holders may need that lock
            yield from self.wait_gen(scope.work)
        finally:
            with self._lock:
                reservations.stop_waiting()
        with self._lock:
            if reservations.state in (SlotState.HELD, SlotState.UNADMITTED):
                return  # it has a slot, or another of its tasks has already got the permission to run without one
            # `wait_gen` returned without a slot, because waiting would have blocked the event loop.
            if not self._unadmitted_permits.acquire(blocking=False):
                raise Overloaded(
                    f"too many transactions are using {resource.name!r} at once, and waiting for them would block the "
                    "event loop that they need. Back off and retry, or use the database from a thread"
                )
            reservations.add_slot(self._unadmitted_permits.release, SlotState.UNADMITTED)

    def _reserve_connections(self, reservations: Reservations) -> None:
        for resource in self._node.declared_resources():
            self._reserve_connection(reservations, resource)

    def _reserve_connection(self, reservations: Reservations, resource: Resource[Any]) -> None:
        """Reserve one of the pool's connections, or let the pool open an extra one if only its last is left."""
        capacity = resource.capacity()
        if not capacity:
            return
        pool = (resource.name, capacity)
        if pool not in self._reservable:
            # The last connection is never reserved. `setdefault` keeps the first semaphore if two threads get here.
            self._reservable.setdefault(pool, threading.Semaphore(capacity - 1))
        reservable = self._reservable[pool]
        release = reservable.release if reservable.acquire(blocking=False) else resource.extend_pool()
        reservations.add_connection(resource.name, release)
