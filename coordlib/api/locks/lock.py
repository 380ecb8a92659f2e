"""
The client-side implementation of `with cluster.lock("x")`.

Three kinds of objects take part. The last two are defined in the modules `acquisition` and `holds`.

* A `Lock` is what the application creates and may share between threads. It can be acquired any number of times.
* An `Acquisition` is one attempt to get the lock from the cluster. If it succeeds, the application gets its `Grant`.
* A `Hold` is one use of an acquisition by its owner. An acquisition usually has exactly one. It is released when its
  last hold has ended.

Inside a transaction, the release is put off until the transaction has finished. The transaction is the lock's *keeper*.

Entering a block runs `Lock.__enter__`, `LockBase._acquire_gen` and `Acquisition.acquire_gen`. Leaving it runs
`Lock.__exit__`, `Hold.release_gen` and `Acquisition.release_gen`. The methods named `..._gen` are generators that yield
requests, so that threads, tasks and the simulator run the same code (see `coordlib.operations.request`).

If any thread could release, as with `threading.Lock`, one mistake could free another holder's lock, whereas a strict
owner could never hand a lock over. So only a caller that has never acquired through the object may release for another.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import Any, Final
from weakref import WeakSet

from coordlib.api.locks import inspection, kept
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.grants import Grant, cancel_task
from coordlib.api.locks.holds import Hold, context_holds, current_keeper, hold_references
from coordlib.api.locks.inspection import Contender, LockInfo
from coordlib.api.locks.nested_reads import acquire_nested_gen
from coordlib.api.locks.rows import current_unit
from coordlib.api.locks.spec import LockSpec
from coordlib.api.owners import Owner, current_owner, has_finished
from coordlib.errors import (
    ClusterClosed,
    CoordError,
    FlavourError,
    LockCancelled,
    LockLost,
    LockTimeout,
    NotHolder,
    UsageError,
)
from coordlib.machine.locks import SHARED
from coordlib.operations.aio import asyncio, running_loop
from coordlib.operations.request import OpGen
from coordlib.system import triggers

__all__ = ["Lock", "LockBase"]

log = logging.getLogger("coordlib")

LOST_HOLDS_MAX: Final = 100
"""The number of acquisitions that a lock object remembers after they were lost without being released."""


class LockBase:
    """
    The base class of `Lock` and `AsyncLock`, which implements acquiring and releasing, and tracks the holds.

    A hold is open until it is released, even if the lock has been *lost* in the meantime because its session or ttl
    expired or it was broken.
    """

    _is_reentrant = False  # only the thread or task that has acquired a reentrant lock can release it
    _allows_nesting = False  # whether one owner can have several holds at once, as with an rlock or a semaphore

    def __init__(self, spec: LockSpec, new_acquisition: Callable[..., Acquisition] = Acquisition) -> None:
        self.name = spec.name
        self._spec = spec
        self._node = spec.node
        self._new_acquisition = new_acquisition  # elections and projections pass a factory of their own
        # Several threads share these. The dicts are ordered sets, oldest first, and are copied before iteration.
        self._acquiring: dict[Acquisition, None] = {}  # so that `cancel` can stop them
        self._holds: dict[Hold, None] = {}  # may include released ones, until `_forget_old_holds` removes them
        # The holds of `with` blocks that have not begun to exit. The values are True, so that if two threads call
        # `pop(hold, False)` at once, the result tells each whether it was the one that removed the hold.
        self._running_blocks: dict[Hold, bool] = {}
        # Every thread or task that has asked this object for the lock. See `_may_release_for`.
        self._callers: WeakSet[Owner] = WeakSet()

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    @property
    def grant(self) -> Grant | None:
        """
        The grant held by the current thread or task, even if it has been lost.

        Falls back to the most recent unreleased grant of this lock object, and then to None.
        """
        holds = self._own_holds(current_owner()) or list(reversed(self._holds.copy()))
        return next((hold.acquisition.grant for hold in holds if hold.is_open), None)

    def cancel(self) -> None:
        """
        Stop every thread and task that is currently waiting for this lock object. Any thread may call it.

        Their `acquire()` returns None, and their `with` statement raises `LockCancelled`. A caller that is granted the
        lock at the same moment keeps it. Later acquisitions are not affected.
        """
        for acquisition in self._acquiring.copy():
            acquisition.cancel()

    def _own_holds(self, owner: Owner) -> list[Hold]:
        """Return the holds of `owner` that are unreleased or whose `with` block is still running, newest first."""
        holds = reversed(self._holds.copy())
        return [hold for hold in holds if hold.owner is owner and (hold.is_block or hold.is_open)]

    # -- acquiring

    def _timeout_of(self, blocking: bool, timeout: float | None) -> float | None:
        """
        Return the number of seconds that `acquire(blocking, timeout)` may wait, or None for no limit.

        The arguments are those of `threading.Lock.acquire`, except that the default of -1 means the lock's own timeout.
        """
        if blocking:
            return self._spec.timeout if timeout == -1 else timeout
        if timeout == -1 or timeout is None:
            return 0
        raise UsageError("acquire() with blocking=False does not wait: leave out the timeout")

    def _acquire_gen(self, timeout: float | None, *, is_block: bool = False, is_awaited: bool = False) -> OpGen[Grant]:
        """
        Acquire the lock, record the caller's hold, and return the grant.

        Args:
            is_block: True for a `with` statement, and False for `acquire()`.
            is_awaited: True if the caller is a task that awaits the result, and False if its thread blocks.
        """
        if self._spec.on_lost is cancel_task and not is_awaited:
            raise FlavourError("a thread cannot be cancelled: on_lost=cancel_task needs `async with`")
        triggers.LOCK.fire()
        owner = current_owner()
        attempt = self._new_acquisition(  # this sends nothing yet
            self._spec, timeout, owner, context_holds, blocks_thread=not is_awaited, is_reentrant=self._is_reentrant
        )

        # Inside a `with` block that has released or lost the lock, `acquire()` reuses the hold of that block.
        hold = None if is_block else self._block_to_restore(owner)
        is_new_hold = hold is None
        if hold is None:
            hold = Hold(self, owner, attempt, is_block=is_block, is_transferable=not self._is_reentrant)
        if not is_block:
            hold.earlier_error = sys.exception()
        self._callers.add(owner)
        if self._holds:
            self._forget_old_holds()
        try:
            self._acquiring[attempt] = None
            # Get the lock in one of five ways. Each sets `hold.acquisition` to the acquisition that has the lock.
            already_held = self._reenter(owner, is_block=is_block) if self._allows_nesting else None
            if already_held is not None:  # the caller is re-entering an rlock
                hold.begin(already_held)
            elif self._spec.permits == SHARED and (yield from acquire_nested_gen(attempt, hold)):
                pass
            elif (transaction := current_keeper(self._node)) is not None:
                yield from transaction.acquire_gen(attempt, hold)  # runs `attempt`, unless it already keeps the lock
            elif current_unit.get() is not None:
                grants = yield from kept.acquire_gen(attempt)  # does the same for an ORM's transaction
                hold.begin_all(grants)
            else:
                yield from attempt.acquire_gen()  # asks the cluster, and waits in the lock's queue
                hold.begin(attempt)

            # A closing cluster object lets earlier work continue, so only a new hold of a new grant can be refused.
            is_new_grant = hold.acquisition is attempt
            if is_new_hold and is_new_grant:
                attempt.refuse_if_closing()

            is_blocking_acquire = not is_block and not is_awaited
            if is_blocking_acquire and running_loop() is not None:
                grant = hold.acquisition.grant_in_event_loop()  # in case the caller awaits it by mistake
            else:
                grant = hold.acquisition.grant

            # Do this last, so that Ctrl-C above cannot leave `_running_blocks` with a block that was never entered.
            self._holds[hold] = None
            if is_block:
                self._running_blocks[hold] = True
            return grant
        except BaseException:
            if is_new_hold:  # a reused hold belongs to a running block, which ends it on exit
                hold.is_block = False
                hold.acquisition.drop(hold)
            for companion in hold.companions:
                companion.abandon()
            attempt.abandon()
            raise
        finally:
            self._acquiring.pop(attempt, None)

    def _reenter(self, owner: Owner, *, is_block: bool) -> Acquisition | None:
        """Return the acquisition of `owner` to re-enter, or None to make a new one. Reentrant locks override this."""
        return None

    def _block_to_restore(self, owner: Owner) -> Hold | None:
        """
        Return the hold of a running `with` block of `owner` whose lock was released or lost, or None.

        A block may call `release()` and later `acquire()`, as `threading.Condition` does. That `acquire()` gives the
        lock back to the block, so that leaving the block releases it.
        """
        for hold in self._own_holds(owner):
            if not hold.is_block:
                continue
            if not hold.is_open:
                return hold
            if hold.acquisition.lost and not self._allows_nesting:  # with nesting, `acquire()` asks for one more hold
                return hold
        return None

    def _forget_old_holds(self) -> None:
        """Forget the released holds of `acquire()`, and all but the newest `LOST_HOLDS_MAX` lost ones."""
        holds = [hold for hold in self._holds.copy() if not hold.is_block]
        lost = [hold for hold in holds if hold.acquisition.lost]
        for hold in lost[:-LOST_HOLDS_MAX]:
            hold.abandon()
        for hold in holds:
            if not hold.is_open:
                self._holds.pop(hold, None)

    # -- releasing

    def _releasable_holds(self, caller: Owner) -> list[Hold]:
        """Return the holds that `release()` may end for this caller, in order of preference."""
        own = [hold for hold in self._own_holds(caller) if hold.is_open]
        if own and not self._allows_nesting:
            return own
        if self._allows_nesting:
            own.sort(key=lambda hold: hold.is_block)  # blocks come last, because they end their own holds
        # The caller may also release for another thread or task, and the oldest such hold comes first. Suppose that one
        # worker lost the lock and a second then acquired it: a late release for the first must not end the second hold.
        # `needs_owner` rules out the holds of `with` blocks and of reentrant locks, which only their owner may end.
        others = [hold for hold in self._holds.copy() if hold.owner is not caller and not hold.needs_owner]
        return own + [hold for hold in others if hold.is_open and self._may_release_for(caller, hold.owner)]

    def _may_release_for(self, caller: Owner, owner: Owner | None) -> bool:
        """
        Return True if the thread or task `caller` may release a lock that `owner` acquired.

        This is refused if `caller` has also tried to acquire this lock object, because the release is then probably a
        mistake, such as a `finally` clause that runs after `acquire()` has timed out. It is always allowed if `owner`
        has finished, as the task of `asyncio.wait_for(lock.acquire(), 5)` has, because that owner can never release.
        """
        return caller not in self._callers or owner is None or has_finished(owner)

    def _release_gen(self, wait: bool) -> OpGen[None]:
        """End one hold for `release()`. If another thread ends the preferred hold first, try the next one."""
        error = sys.exception()  # as in a `finally` clause
        for hold in self._releasable_holds(current_owner()):
            try:
                is_released = yield from hold.release_gen(wait=wait)
            except BaseException as release_error:
                self._handle_release_error(hold, release_error, error)
                return
            if is_released:
                return
        if any(hold.is_open for hold in self._holds.copy()):
            raise NotHolder(
                f"lock {self.name!r} is held by another thread or task, and was not released. To hand a lock over, "
                "call acquire() on a new lock object, and pass that object to the thread or task that will release it"
            )
        raise NotHolder(
            f"lock {self.name!r} cannot be released, because the caller does not hold it through this lock object. "
            "Call release() on the same object as acquire(), not on a second object with the same name"
        )

    def _handle_release_after_close(self, closed: ClusterClosed, error: BaseException | None) -> None:
        """End the hold that `release()` would have ended, because a closed cluster object may have kept the lock."""
        holds = self._releasable_holds(current_owner())
        if not holds or not holds[0].acquisition.lost:
            raise closed
        self._handle_release_error(holds[0], closed, error)

    def _is_owned(self) -> bool:
        """Return True if the caller holds the lock. `threading.Condition` calls this too."""
        return any(hold.is_open for hold in self._own_holds(current_owner()))

    # -- entering and leaving blocks

    async def __aenter__(self) -> Grant:
        try:
            return await self._node.arun(
                self._acquire_gen(self._spec.timeout, is_block=True, is_awaited=True), "locks.acquire", self.name
            )
        except LockTimeout as error:
            await self._node.arun(inspection.explain_gen(self._spec, error))
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        hold = self._pop_exiting_block()
        task = current_owner()
        wait = True
        is_ended_by_cancel_task = False  # stays False if the task was also cancelled for another reason
        cancellations = hold.acquisition.take_cancellations(task)
        if cancellations and isinstance(task, asyncio.Task):
            # `cancel_task` has cancelled this task, possibly at both the suspension and the loss of the lock. Take
            # those cancellations back, like asyncio.timeout.
            for _ in range(cancellations):
                task.uncancel()
            wait = False  # the lock is lost or suspended, so the cluster may well be unreachable
            is_ended_by_cancel_task = task.cancelling() == 0 and isinstance(error, asyncio.CancelledError)
            if is_ended_by_cancel_task:
                error = None  # so that the release's LockLost is raised in place of the CancelledError
        try:
            await self._node.arun(hold.release_gen(wait=wait), "locks.release", self.name)
        except BaseException as release_error:
            self._handle_release_error(hold, release_error, error)
        finally:
            self._forget_block(hold)
        if is_ended_by_cancel_task:
            # The lock was only suspended. A TaskGroup would ignore a CancelledError, as if the block had finished.
            raise LockLost(
                f"cancel_task stopped the block of lock {self.name!r} before it had finished, and gave the lock up",
                token=hold.acquisition.token,
            )

    def _pop_exiting_block(self) -> Hold:
        """
        Remove and return the hold of the `with` block being exited, which is normally the caller's innermost one.

        Python does not tell `__exit__` which block is ending, and several blocks may be using this lock object.
        Generators and thread pools can even exit them in any order and on any thread. The candidates are the caller's
        own blocks or, if it has none, all of them. Among these, a block that has lost the lock comes first, because
        guessing wrongly and releasing a grant that another block still uses would admit a second holder.
        """
        try_order = list(self._running_blocks)
        if len(try_order) > 1:
            caller = current_owner()
            # `hold_references` has weak references to the holds that have begun in this context, outermost first.
            innermost_first = [reference() for reference in reversed(hold_references.get())]
            own = [hold for hold in innermost_first if hold and hold in self._running_blocks and hold.owner is caller]
            candidates = own or try_order
            # Ctrl-C in this method would leave the lock held, so keep it short: sort only if the order can change.
            if len({hold.acquisition for hold in candidates}) > 1:
                candidates.sort(key=lambda hold: not hold.acquisition.lost)  # lost ones first
            try_order = candidates + try_order  # the others are a fallback, if another thread claims the candidates
        for hold in try_order:
            if self._running_blocks.pop(hold, False):
                return hold
        raise UsageError(f"lock {self.name!r} cannot be left, because no `with` block has entered it")

    def _forget_block(self, hold: Hold) -> None:
        hold.is_block = False
        self._holds.pop(hold, None)

    def _handle_release_error(self, hold: Hold, release_error: BaseException, error: BaseException | None) -> None:
        """Clean up after a failed release. Raise `release_error`, unless it would replace the application's `error`."""
        hold.abandon()
        is_our_own = self._spec.is_internal and not hold.is_block  # such a caller handles the error itself
        if error is None or error is hold.earlier_error or is_our_own or not isinstance(release_error, CoordError):
            raise release_error
        log.warning("lock %r: %s", self.name, release_error, extra={"event": "lock.release-failed", "lock": self.name})


class Lock(LockBase):
    """
    A lock that has at most one holder in the whole cluster.

    For example::

        with cluster.lock("invoices", timeout=5) as grant:
            invoices.put("next", 1042, guard=grant)

    In an `async def`, use `async with`, which waits without blocking the event loop.

    Waiters are served in the order in which they arrive. The lock is not reentrant. Threads and tasks may share a lock
    object. The lock belongs to the session of this process: if the process dies or cannot reach the cluster for
    `session_ttl` seconds, the lock is lost.

    Entering a `with` block raises `LockTimeout` or `LockCancelled` where `acquire` would return None. Leaving it raises
    `LockLost` if the lock was lost, unless the block is already raising another exception. If a Django or SQLAlchemy
    transaction has written under the lock, the lock stays held until that transaction ends.

    Ctrl-C, an exception from a signal handler and a task's cancellation all release the lock or withdraw the request.
    During an outage, that release can take up to `request_timeout`. As with `threading.Lock`, the lock stays held if a
    signal handler raises during the few instructions that enter or leave a `with` block. If your program keeps running
    after such exceptions, as a Celery worker does after a soft time limit, use `Cluster.locked` or a `ttl`, and avoid
    `RLock`.

    To hand a lock over to another thread or task, acquire it through a new lock object and pass that object along.
    `asyncio.shield` runs its argument in another task, so shielding an acquisition counts as a hand-over. If tasks
    share the lock object, or if you use an `RLock` or `cancel_task`, call `acquire(timeout=...)` instead of shielding
    it.

    In a generator, including a FastAPI dependency, create the lock object where you enter it. A shared object cannot
    tell which generator's block is ending, so `LockLost` may be raised in the wrong generator, or one generator may
    release another's permit.

    The garbage collector may finalise a generator on one of coordlib's own threads. On such a thread, releasing a lock,
    resigning, leaving a group, rolling back and `close()` all finish in the background. Any other call raises
    `UsageError`.

    These are the other differences from the locks of `threading` and `asyncio`:

    * `acquire` returns a grant or None, and `repr()` does not say whether the lock is held.
    * A forked child cannot reset a lock, because its parent still holds it.
    * A `threading.Condition` works over an `RLock`, but notifies only the threads of its own process.
    """

    def __enter__(self) -> Grant:
        try:
            return self._node.run(self._acquire_gen(self._spec.timeout, is_block=True), "locks.acquire", self.name)
        except LockTimeout as error:
            self._node.run(inspection.explain_gen(self._spec, error))
            raise

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        hold = self._pop_exiting_block()
        try:
            self._node.run(hold.release_gen(), "locks.release", self.name)
        except BaseException as release_error:
            self._handle_release_error(hold, release_error, error)
        finally:
            self._forget_block(hold)

    def acquire(self, blocking: bool = True, timeout: float | None = -1) -> Grant | None:
        """
        Acquire the lock and return the grant, or return None after a timeout or `cancel()`.

        After None or an exception the request is withdrawn, so the lock is not granted later. The wait continues
        through an outage of the cluster. If this process's session expires, it takes a new place at the end of the
        queue.

        Args:
            blocking: Whether to wait if the lock is held.
            timeout: The number of seconds to wait for other holders, or None for no limit. The default is the timeout
                of the lock object. In addition, each reply of the cluster may take up to `request_timeout`. If the
                leader has restarted and the lock's holder has died, a reply can take up to `session_ttl` longer than
                that.

        Raises:
            NoQuorum: The cluster was unreachable until the timeout. Nothing was requested.
            CommitTimeout, LeadershipLost: The cluster did not answer. A grant that arrives late is released
                automatically.
            SessionExpired: The session expired, and either the timeout is over or the caller lost another lock with it.
            StaleGrant: The lock was broken as soon as it was granted.
            QuotaExceeded: The lock has 10,000 waiters, this process holds or waits for 4,096 locks, or the cluster has
                200,000 locks. Near that last limit, garbage collection can pause a member for long enough to cause an
                election.
            TransactionAborted: The enclosing transaction timed out or has a conflict. See `Cluster.lock`.
            UsageError: There is no timeout, and the wait could never end: an enclosing block holds the lock, or a task
                of the event loop that this call would block holds it or is ahead in the queue. The same goes for a
                nested permit of a semaphore, if a writer is waiting for the enclosing one. A holder that has a `ttl`,
                or that another thread or task may release, does not count. Pass a timeout if you mean to leave the
                enclosing block from elsewhere, as through an `AsyncExitStack`.
            FlavourError: The result was awaited, which only an `AsyncCluster` allows. The lock was released again.
        """
        try:
            return self._node.run(self._acquire_gen(self._timeout_of(blocking, timeout)), "locks.acquire", self.name)
        except LockTimeout, LockCancelled:
            return None

    def release(self, *, wait: bool = True) -> None:
        """
        Release the lock that the calling thread acquired.

        A thread that has never acquired through this lock object may release for another thread, as with
        `threading.Lock`. It releases the oldest acquisition that is not a `with` block. If the cluster is unreachable,
        the release is retried in the background. If a Django or SQLAlchemy transaction has written under the lock, the
        lock stays held until that transaction ends.

        Args:
            wait: Whether to return only once other processes can see the release.

        Raises:
            NotHolder: The caller does not hold the lock. Nothing was released.
            LockLost: The lock had already been lost, so another process may have held it in the meantime. If the
                caller is handling an exception that was raised after `acquire()`, the loss is logged instead.
        """
        error = sys.exception()
        try:
            self._node.run(self._release_gen(wait), "locks.release", self.name)
        except ClusterClosed as closed:
            self._handle_release_after_close(closed, error)

    def locked(self) -> bool:
        """Return True if another caller would have to wait for the lock."""
        return self._node.run(inspection.locked_gen(self._spec), "locks.locked", self.name)

    def info(self) -> LockInfo:
        """Return the oldest holder and the number of waiters. A multilock reports on its first name."""
        return self._node.run(inspection.info_gen(self._spec), "locks.info", self.name)

    def contenders(self) -> list[Contender]:
        """Return up to 100 holders and then up to 100 waiters, oldest first. A multilock reports on its first name."""
        return self._node.run(inspection.contenders_gen(self._spec), "locks.contenders", self.name)

    def break_(self, *, timeout: float | None = 30, force: bool = False) -> bool:
        """
        Take the lock away from all its holders, in any process. Return True if it had any.

        Each holder's process marks the grant as lost, calls `on_lost` and confirms, even if the holding thread hangs.
        This method waits for those confirmations. If a process does not answer, the lock passes on when its session
        expires. A `delay` that is running ends immediately.

        Args:
            timeout: The number of seconds to wait for the holders, or None for no limit.
            force: Pass the lock on without waiting. A holder may then still believe that it has the lock, so only
                tokens and guards protect the data. You need this if the holder's event loop hung before it could take
                the grant.

        Raises:
            CommitTimeout: A holder did not confirm in time. The lock stays broken, and will pass on later.
        """
        return self._node.run(inspection.break_gen(self._spec, timeout, force), "locks.break", self.name)

    def _acquire_restore(self, state: Any) -> None:
        # `threading.Condition` calls this to take the lock back after a wait. By default, it would call acquire() and
        # ignore the result, so after a timeout it would continue without the lock. This raises LockTimeout instead.
        try:
            self._node.run(self._acquire_gen(self._spec.timeout), "locks.acquire", self.name)
        except LockTimeout as error:
            self._node.run(inspection.explain_gen(self._spec, error))
            raise
