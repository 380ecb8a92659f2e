"""
Keeping a lock after its release, until the database transactions that have written under it have ended.

Kept locks can deadlock with each other, with row locks and with a thread pool, and no process can see all of those
waits. So a background thread *gives up* a kept lock if another caller is waiting for it and its transaction has written
nothing for `transaction_timeout`. That transaction can then only roll back.

Invariant: a lock is never given up during a commit, or between the start of a web response and the end of its request.
The first would let the next holder miss the rows, and the second would roll back what the client takes for a success.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Final

from coordlib.api.base import Node
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.inspection import info_gen
from coordlib.api.locks.rows import WatchedTransaction, WorkUnit, current_unit, mutex, open_writers, writers_that_need
from coordlib.api.owners import Owner, can_run, current_owner
from coordlib.api.routing import index_of, root_of
from coordlib.errors import CoordError, LockCancelled, QuotaExceeded
from coordlib.operations.request import OpGen, Success, Together
from coordlib.system.fork import PerProcess
from coordlib.system.threads import DaemonThread, may_wait

__all__ = ["acquire_gen", "end", "keep", "kept_in", "release_all_gen", "waiting_task"]

KEPT_MAX: Final = 1000
"""The maximum number of locks that one caller may keep. The quota for the whole process is 4,096."""

POLL_SECONDS: Final = 0.1

waiting_task: Final[ContextVar[Owner | None]] = ContextVar("coordlib_waiting_task", default=None)
"""The task that is waiting for the current worker thread, if that is known."""


class KeptLock:
    """A lock that the application has released, but that stays held until its database transactions end."""

    is_hold: Final = False
    is_block: Final = True
    needs_owner: Final = True

    def __init__(self, lock: Acquisition, unit: WorkUnit) -> None:
        self.lock = lock
        self.unit = unit
        self.owner = waiting_task.get() or current_owner()
        self.request: Acquisition | None = None  # the owner's latest request for a lock
        self._written_moment = -1
        self._idle_since_ms = 0

    def note_hold_ended(self, acquisition: Acquisition) -> None:
        self._written_moment = -1  # the time in a block does not count as a pause

    def check_overdue(self) -> bool:
        """Record any new writes, and return True if the transactions have been idle for too long."""
        node = self.lock.spec.node
        writers = open_writers(self.lock)
        moment = max((writer.written_moment for writer in writers), default=0)
        is_needed = self.lock.holds or self.unit.is_responding or any(writer.is_committing for writer in writers)
        if is_needed or moment != self._written_moment:
            self._written_moment = moment
            self._idle_since_ms = node.clock()
        return node.clock() >= self._idle_since_ms + node.transaction_timeout_ms and not self.lock.lost


_kept: Final = PerProcess(dict[Acquisition, KeptLock])
_is_watching: Final = PerProcess(threading.Event)


def keep(lock: Acquisition, unit: WorkUnit) -> None:
    """Keep a lock that the application is releasing, if a transaction has uncommitted writes under it."""
    for writer in writers_that_need(lock):
        with mutex.get():
            kept = _kept.get().setdefault(lock, KeptLock(lock, unit))
            writer.kept.add(lock)
            unit.writers.add(writer)
            lock.retain(kept)
            lock.pause_ttl()  # the ttl was chosen for the block, and not for the transaction
            if not _is_watching.get().is_set():
                with suppress(RuntimeError):  # the interpreter is exiting
                    DaemonThread(_watch, name="coordlib-kept-locks").start()
                    _is_watching.get().set()


def kept_in(unit: WorkUnit | None) -> list[KeptLock]:
    return [kept for kept in _kept.get().copy().values() if kept.unit is unit]


def acquire_gen(request: Acquisition) -> OpGen[list[Acquisition]]:
    """Return grants that cover all names of `request`, reusing the caller's kept locks and requesting the rest."""
    spec = request.spec
    # Another task of the same unit waits for the commit, unless the owner's loop is gone, as after `async_to_sync`.
    callers = (waiting_task.get() or current_owner(), threading.current_thread())
    own = [kept for kept in kept_in(current_unit.get()) if kept.owner in callers or not can_run(kept.owner)]
    missing = set(spec.keys)
    grants = []
    for kept in own:
        kept.request = request
        lock = kept.lock
        is_wanted = not missing.isdisjoint(lock.spec.keys) and root_of(lock.spec.node) is root_of(spec.node)
        if is_wanted and not lock.holds and not lock.lost:
            missing.difference_update(lock.spec.keys)
            grants.append(lock)
    if missing:
        if len(own) >= KEPT_MAX and spec.protects_rows:
            raise QuotaExceeded(
                f"lock {spec.name!r} was not acquired, because the caller's database transaction already keeps "
                f"{KEPT_MAX} locks. Commit more often, or pass protects_rows=False if the locks protect no rows"
            )
        request.spec = spec._replace(keys=tuple(sorted(missing)))
        try:
            yield from request.acquire_gen()
        except LockCancelled:
            for writer in {writer for kept in own for writer in open_writers(kept.lock)}:
                writer.check_commit()  # raises if the request was cancelled because a lock was given up
            raise
    for lock in grants:
        lock.reuse_for(request)
    return [request, *grants] if missing else grants


def end(transaction: WatchedTransaction, run: Callable[[Node, OpGen[None]], None] | None = None) -> None:
    """Release the kept locks of a finished transaction, unless another needs them. This blocks if `run` is None."""
    with mutex.get():
        transaction.forget_all()
        unused = [lock for lock in transaction.kept if not open_writers(lock) and _drop(lock)]
    try:
        for node in {root_of(lock.spec.node) for lock in unused if may_wait()}:
            locks = [lock for lock in unused if root_of(lock.spec.node) is node]
            operation = release_all_gen(locks, node.request_timeout_ms)
            with suppress(CoordError):  # the transaction's outcome stands
                node.run(operation) if run is None else run(node, operation)
    finally:
        for lock in unused:
            lock.abandon()


def release_all_gen(acquisitions: list[Acquisition], timeout_ms: int) -> OpGen[None]:
    """Release unused acquisitions in parallel, each on its own shard. The caller must `abandon` them afterwards."""
    requests = [acquisition.release_request(timeout_ms) for acquisition in acquisitions]
    for acquisition, request in zip(acquisitions, requests, strict=True):
        request.to = index_of(acquisition.spec.node)
    results = yield Together(requests)
    for acquisition, result in zip(acquisitions, results, strict=True):
        if isinstance(result, Success):
            acquisition.confirm_release()


def _drop(lock: Acquisition) -> bool:
    """Stop keeping a lock, and return True if the caller must now release it."""
    kept = _kept.get().pop(lock, None)
    return kept is not None and lock.drop(kept) == 0


def _watch() -> None:
    while True:
        time.sleep(POLL_SECONDS)
        with mutex.get():
            for lock, kept in _kept.get().copy().items():
                has_transaction = open_writers(lock) or any(lock in writer.kept for writer in list(kept.unit.writers))
                if not has_transaction and _drop(lock):  # its session was garbage-collected without being closed
                    lock.abandon()
            if not _kept.get():
                _is_watching.get().clear()
                return
            overdue = [kept for kept in _kept.get().copy().values() if kept.check_overdue()]
        for kept in overdue:
            if _give_up_if_wanted(kept):
                break  # this may have ended a deadlock, so give the other transactions time to continue


def _give_up_if_wanted(kept: KeptLock) -> bool:
    lock = kept.lock
    try:
        is_wanted = any(lock.spec.node.run(info_gen(lock.spec._replace(keys=(key,)))).waiters for key in lock.spec.keys)
    except CoordError:
        return False  # the cluster is unreachable, so a waiter could not get the lock anyway
    with mutex.get():
        if not is_wanted or not kept.check_overdue() or not _drop(lock):
            return False
    lock.abandon()
    if kept.request is not None:
        kept.request.cancel()  # so that the transaction rolls back, and frees the rows that the waiter needs
    return True
