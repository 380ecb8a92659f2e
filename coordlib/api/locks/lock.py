"""Locks: first come, first served; fenced by tokens; bound to the session of this process.

`_LockBase` has the operations of every kind of lock. `Lock` and `AsyncLock` run them for threads and for tasks. `kinds`
and `cache` build on these three. `grants` has what a holder gets, and `holds` says what a release ends.

To follow an acquisition, read `Lock._acquire`, `_acquire_gen`, `_try_gen`, `_claim_gen` and `_wait_gen`.
In a transaction, `transactions.locks` decides when these steps run, and keeps the grant.
"""

from __future__ import annotations

import functools
import logging
import threading
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self, TypedDict, cast

from coordlib.api.core.base import RETRY_INTERVAL_SECONDS, AsyncBlock, Node, ask_gen
from coordlib.api.core.blocks import watched_exit
from coordlib.api.core.codec import encode_name
from coordlib.api.core.routing import root_of, shard_for, together
from coordlib.api.core.write_buffer import Enclosing, WriteBuffer, current_transaction, innermost
from coordlib.api.locks.grants import Grant, GrantCallback, _Limit, cancel_task, check_callback
from coordlib.api.locks.holds import Hold, Holds
from coordlib.api.locks.recall import RECALL_MS, is_taken_gen
from coordlib.config import milliseconds, plain_name
from coordlib.errors import (
    CommitTimeout,
    ConfigError,
    CoordError,
    DefiniteError,
    FlavourError,
    ForkedError,
    IndeterminateError,
    LockCancelled,
    LockLost,
    LockTimeout,
    NoQuorum,
    SessionExpired,
    StaleGrant,
    UsageError,
)
from coordlib.machine import commands
from coordlib.machine.locks import DELAY_MS_MAX, NAMES_MAX, AcquisitionState, Demand, Locks, Terms
from coordlib.ops.request import (
    FOREVER_MS,
    Expiry,
    GrantWait,
    Interruption,
    OpGen,
    Pause,
    Request,
    SessionState,
    SessionView,
    Withdrawal,
)
from coordlib.wire.messages import RequestKind

if TYPE_CHECKING:
    from asyncio import Task

    from coordlib.api.locks.grants import Owner

__all__ = ["AsyncLock", "Contender", "Lock", "LockInfo", "LockName", "LockOptions"]

log = logging.getLogger("coordlib")
WAIT_MS_MAX: Final = 10 * 365 * 86_400_000
BREAK_LOOK_SECONDS: Final = 0.05
_PLAIN: Final = Terms()
LockName = str | Callable[..., str]
_encode_cached = functools.lru_cache(maxsize=1024)(encode_name)  # programs use few names, many times


class LockOptions(TypedDict, total=False):
    """The options of every kind of lock. See `Cluster.lock`."""

    timeout: float | None
    ttl: float | None
    delay: float
    on_lost: GrantCallback | None
    on_suspended: GrantCallback | None


class LockInfo(NamedTuple):
    """The oldest holder of a lock, by the name of its process, and the number of waiters."""

    owner: str  # empty if it is free
    token: int
    waiters: int


class Contender(NamedTuple):
    """
    A holder of a lock, or a waiter.

    Attributes:
        owner: The name of its process. Empty if the process has died.
        state: "holding", "waiting", "keeping" (with `keep=True`: its process may not use it now), "broken" (it has
            not confirmed that yet), "delayed" (it has died, see `delay=`), or "finishing" (it has left, but a database has
            not finished its transaction).
        token, held_seconds: 0 for a waiter.
    """

    owner: str
    state: str
    token: int
    held_seconds: float


class _TimeoutTooLarge(ConfigError, OverflowError):
    """threading.Lock raises an OverflowError."""


class _Attempt:
    """One call of `acquire`, as `cancel` and the clean-up after an interrupt see it."""

    owner: Owner | None = None
    deadline_ms: int | None = None
    ask: Request | None = None
    wait: Request | None = None
    limit: _Limit | None = None  # only with a ttl
    grant: Grant | None = None
    is_cancelled = False
    holds_more = False  # its owner has held another lock while it waited

    @property
    def may_go_on(self) -> bool:
        """After an outage, or the end of its session."""
        view = None if self.ask is None else self.ask.view
        return not self.holds_more and (view is None or view.state is not SessionState.CLOSED)


def _wait_ms(timeout: float) -> int:
    if isinstance(timeout, int | float) and timeout > WAIT_MS_MAX / 1000:
        if timeout > threading.TIMEOUT_MAX:
            raise _TimeoutTooLarge(f"timeout {timeout!r} is too large: leave it out to wait without a limit")
        return WAIT_MS_MAX
    return milliseconds(timeout, "timeout", low=0, high=WAIT_MS_MAX)


def _ttl_ms(ttl: float | None) -> int | None:
    return None if ttl is None else milliseconds(ttl, "ttl", low=100, high=WAIT_MS_MAX)


class _LockBase:
    """What all kinds of locks share, for threads and for tasks."""

    _base: Grant | None = None  # the grant that this handle upgrades or downgrades

    def __init__(
        self,
        node: Node,
        name: str,
        timeout: float | None = None,
        on_lost: GrantCallback | None = None,
        on_suspended: GrantCallback | None = None,
        ttl: float | None = None,
        delay: float = 0,
    ) -> None:
        self.name = name = plain_name(name)
        self._node = node if node.shard_count == 1 else shard_for(node, name)  # saves a call
        # Only a str is surely hashable. Anything else gets the error of `encode_name`.
        encode = _encode_cached if type(name) is str else encode_name
        self._lock_name = encode(name, "lock")
        self._names = [self._lock_name]
        self._terms = (
            _PLAIN if delay == 0 else Terms(delay_ms=milliseconds(delay, "delay", low=0, high=DELAY_MS_MAX))
        )
        self._timeout = timeout
        if timeout is not None:
            _wait_ms(timeout)
        self._ttl_ms = _ttl_ms(ttl)
        if on_lost is not None:
            check_callback("on_lost", on_lost)
        if on_suspended is not None:
            check_callback("on_suspended", on_suspended)
        if on_lost is cancel_task and isinstance(self, Lock):
            raise FlavourError(
                "a thread cannot be cancelled: on_lost=cancel_task needs a lock of an AsyncCluster"
            )
        self._on_lost = on_lost
        self._on_suspended = on_suspended
        self._grant: Grant | None = None
        self._attempts: dict[_Attempt, None] = {}
        self._holds = self._new_holds()

    def _new_holds(self) -> Holds:
        return Holds(self.name, counts=False)

    @classmethod
    def _of_all(cls, node: Node, names: Iterable[str], options: LockOptions) -> Self:
        """One handle for several locks."""
        if isinstance(names, str | bytes) or not isinstance(names, Iterable):
            raise UsageError(f"multilock takes a list of names; got {names!r}")
        by_bytes = {encode_name(name, "lock"): plain_name(name) for name in names}
        if not 1 <= len(by_bytes) <= NAMES_MAX:
            raise UsageError(f"multilock takes 1 to {NAMES_MAX} names; got {len(by_bytes)}")
        lock = cls(node, by_bytes[min(by_bytes)], **options)
        for name in by_bytes.values():
            lock._node = together(lock._node, shard_for(node, name))
        lock._names = sorted(by_bytes)
        lock.name = lock._holds.name = ", ".join([by_bytes[name] for name in lock._names])
        return lock

    def _permitting(self, permits: int, base: Grant | None = None) -> Self:
        """Finish a new handle for a semaphore, a reader, or a change of mode. See `Terms`."""
        self._terms = self._terms._replace(permits=permits, beside=0 if base is None else base._sequence)
        self._base = base
        return self

    def _for_part(self, names: list[bytes], reader: Grant | None) -> _LockBase:
        """A plain handle with the same options for some of the names. With a reader's grant, it upgrades that."""
        part = _LockBase.__new__(_LockBase)
        vars(part).update(vars(self), _names=names, _lock_name=names[0])
        return part._permitting(self._terms.permits, reader)

    def _transaction(self, found: Enclosing | None) -> WriteBuffer | None:
        """Of these blocks, the innermost transaction of this lock's cluster handle, if it still takes locks."""
        while found is not None and found.node is not root_of(self._node):
            found = found.outer
        if found is None or found.buffer.has_ended:
            return None
        return found.buffer if found.buffer.locks.is_open else None

    def _acquire_in(
        self, buffer: WriteBuffer, timeout: float | None, attempt: _Attempt, hold: Hold
    ) -> OpGen[Grant]:
        """The operation that acquires it in a transaction, and begins the hold."""
        return cast(OpGen[Grant], buffer.locks.acquire_gen(self, timeout, attempt, hold, buffer))

    def _end_hold(self, hold: Hold) -> Grant | None:
        """End a hold. A transaction that the caller is in keeps its grant. Returns the grant, unless it had ended before."""
        grant, buffer = hold.grant, self._transaction(current_transaction.get())
        if buffer is not None and hold.is_open:
            buffer.locks.keep(grant)
        return grant if hold.end() else None

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}>"

    @property
    def grant(self) -> Grant | None:
        """The caller's grant of this handle, even a lost one. If it has none: the handle's latest, unless that is released."""
        own = [hold.grant for hold in self._holds.of(self._caller()) if hold.is_open]
        return own[0] if own else self._latest_grant

    def _caller(self) -> Owner | None:
        return threading.current_thread()

    @property
    def _latest_grant(self) -> Grant | None:
        grant = self._grant
        return None if grant is None or grant._is_left else grant

    def cancel(self) -> None:
        """
        End the waits of all threads and tasks that are acquiring this handle now. Any thread may call it.

        Their `acquire` returns None, and their `with` raises `LockCancelled`. A caller that gets the lock at the same moment
        keeps it. Later calls of `acquire` are not affected.
        """
        for attempt in list(self._attempts):
            attempt.is_cancelled = True  # first: the waiter sets `wait`, and reads this then
            if attempt.wait is not None:
                self._node.submit(Interruption(attempt.wait))

    def _watch_block(self) -> Hold:
        """See `watched_exit`."""
        return self._holds.for_statement()

    def _release_body(self, sequence: int) -> bytes:
        return Locks.release.encode(self._lock_name, sequence)

    def _timeout_of(self, blocking: bool, timeout: float | None) -> float | None:
        """
        Check the arguments of `acquire`, which are those of threading.Lock. Returns how long it waits.

        Raises:
            UsageError: threading.Lock refuses them, too.
        """
        if timeout == -1 or (timeout is None and not blocking):
            return self._timeout if blocking else 0
        if not blocking:
            raise UsageError("acquire() with blocking=False does not wait: leave out the timeout")
        if timeout is not None:
            _wait_ms(timeout)
        return timeout

    def _take_at_once(self, attempt: _Attempt) -> Grant | None:
        """A grant that this process has already. Only other kinds of locks have one."""
        return None

    def _acquire_gen(self, timeout: float | None, attempt: _Attempt | None = None) -> OpGen[Grant]:
        """
        Try until the timeout, through outages and in one session after the other.

        Raises:
            LockTimeout, LockCancelled: Not granted. The others are those of `Lock.acquire`.
        """
        attempt = attempt or _Attempt()
        # An earlier try may hold the lock, until its withdrawal arrives or the cluster ends its session.
        may_be_granted = False
        try:
            self._attempts[attempt] = None
            while True:
                try:
                    grant = self._grant = yield from self._try_gen(timeout, attempt)
                    return grant
                except LockTimeout as error:
                    if may_be_granted:
                        error.add_note(
                            "After an outage, the holder may also be a lost session of this process."
                        )
                    raise
                except (NoQuorum, IndeterminateError, SessionExpired) as error:
                    self._check_cancelled(attempt)
                    if not attempt.may_go_on or self._node.clock() >= self._deadline_of(timeout, attempt):
                        if may_be_granted and isinstance(error, NoQuorum):
                            raise self._unconfirmed() from error
                        raise
                    may_be_granted = may_be_granted or not isinstance(error, NoQuorum)
                    extra = {"event": "wait.stalled", "lock": self.name}
                    log.warning("lock %r: the wait goes on: %s", self.name, error, extra=extra)
                yield Pause(RETRY_INTERVAL_SECONDS)
                self._check_cancelled(attempt)
        finally:
            self._attempts.pop(attempt, None)

    def _deadline_of(self, timeout: float | None, attempt: _Attempt) -> int:
        """When the wait for other holders ends. The first call fixes it."""
        if attempt.deadline_ms is None:
            attempt.deadline_ms = FOREVER_MS if timeout is None else self._node.clock() + _wait_ms(timeout)
        return attempt.deadline_ms

    def _try_gen(self, timeout: float | None, attempt: _Attempt) -> OpGen[Grant]:
        """Take one place in the queue, and wait there. After an error the request is withdrawn."""
        try:
            view, sequence, token = yield from self._claim_gen(timeout, attempt, self._terms)
            grant = attempt.grant = Grant(self, view, sequence, token)
            grant._owner = attempt.owner
            if attempt.limit is not None:
                attempt.limit.begin(grant)
            self._register(grant)
            if self._base is not None and self._terms.permits > 1:
                self._base._end_uses()  # a downgrade
            return grant
        except BaseException:
            if attempt.limit is not None:
                attempt.limit.is_over = True
            raise

    def _register(self, grant: Grant) -> int:
        """Have the node thread watch a new grant. Returns the `Demand` that came before."""
        view = grant._view
        view.grants[grant._sequence] = grant  # before the checks: a later loss marks the grant
        _, demand = view.notices.get(grant._sequence, (0, Demand.NONE))
        if demand == Demand.BREAK or grant.lost:
            grant._give_back()
            error = StaleGrant if demand == Demand.BREAK or grant._is_broken else SessionExpired
            raise error(f"lock {self.name!r} was granted, but lost before this process could use it")
        return demand

    def _claim_gen(
        self, timeout: float | None, attempt: _Attempt, terms: Terms
    ) -> OpGen[tuple[SessionView, int, int]]:
        """Ask the cluster, and wait. Returns the session, the sequence and the token of the grant."""
        node, deadline, waits = self._node, self._deadline_of(timeout, attempt), timeout != 0
        if terms == _PLAIN and len(self._names) == 1:
            body = Locks.acquire.encode(self._lock_name, waits)  # shorter, and quicker to apply
        else:
            body = Locks.claim.encode(self._names, waits, *terms)
        ask = attempt.ask = Request(RequestKind.COMMAND, body, node.clock() + node.request_timeout_ms)
        if self._base is not None:
            self._base.ensure_held()
            ask.view = self._base._view  # its sequence means something else in another session
        if self._ttl_ms is not None:
            # Before the request: this caller may hang when the lock is granted.
            limit = attempt.limit = _Limit(self._ttl_ms)
            limit.request = ask
            expiry = Expiry(ask, self._release_body, limit.hold_until)
            expiry.wake = limit.ended
            yield expiry
        try:
            reply = yield ask
        except DefiniteError:
            raise
        except BaseException:
            # The request may still be granted: undo it.
            yield Withdrawal(ask, self._release_body)
            raise
        is_granted, token, place = commands.decode_reply(reply)
        view = ask.view
        assert view is not None
        if is_granted:
            return view, ask.sequence, token
        if waits:
            return view, ask.sequence, (yield from self._wait_gen(ask, view, deadline, timeout, attempt))
        if attempt.limit is not None:
            attempt.limit.is_over = True
        if place and self._own_grant(view) is None:  # see `recall`
            attempt.deadline_ms = node.clock() + RECALL_MS
            return (yield from self._claim_gen(RECALL_MS / 1000, attempt, terms))
        raise LockTimeout(f"lock {self.name!r} is held by {self._holder(view)}", lock=self.name)

    def _check_cancelled(self, attempt: _Attempt) -> None:
        if attempt.is_cancelled:
            raise LockCancelled(f"the wait for lock {self.name!r} was cancelled", lock=self.name) from None

    def _wait_gen(
        self, ask: Request, view: SessionView, deadline: int, timeout: float | None, attempt: _Attempt
    ) -> OpGen[int]:
        query = Locks.acquisition.encode(self._lock_name, view.session_id, ask.sequence)
        wait = attempt.wait = GrantWait(RequestKind.WAIT, query, deadline, sequence=ask.sequence, view=view)
        if attempt.is_cancelled:
            wait.deadline_ms = 0
        if attempt.limit is not None:
            attempt.limit.request = wait
        others = (grant._user for grant in list(view.grants.values()))
        attempt.holds_more = any(each and each._owner and each._owner is attempt.owner for each in others)
        try:
            reply = yield wait
        except NoQuorum:
            yield from self._withdraw_gen(ask, view)
            self._check_cancelled(attempt)
            raise LockTimeout(
                f"lock {self.name!r} was not granted within {timeout:g} s, and the request was withdrawn: it is held by "
                f"{self._holder(view)}",
                lock=self.name,
            ) from None
        except SessionExpired:
            raise
        except BaseException:
            yield Withdrawal(ask, self._release_body)
            raise
        state, token, _ = commands.decode_reply(reply)
        if state != AcquisitionState.HELD:
            raise StaleGrant(f"the place in the queue of lock {self.name!r} was taken away", lock=self.name)
        return int(token)

    def _withdraw_gen(self, ask: Request, view: SessionView) -> OpGen[None]:
        body, deadline = self._release_body(ask.sequence), self._node.clock() + self._node.request_timeout_ms
        try:
            yield Request(RequestKind.COMMAND, body, deadline, view=view)
        except SessionExpired:
            pass
        except BaseException as error:
            yield Withdrawal(ask, self._release_body)
            if isinstance(error, CoordError):
                raise self._unconfirmed() from error
            raise

    def _unconfirmed(self) -> CommitTimeout:
        return CommitTimeout(
            f"lock {self.name!r} was not granted in time, and the cluster has not confirmed the withdrawal. The request may "
            "block others until the withdrawal arrives, or its session ends",
            lock=self.name,
        )

    def _release_gen(self, grant: Grant) -> OpGen[bool]:
        """Release it, and wait for the cluster. Returns whether the lock was still held."""
        if grant._view.state is SessionState.INHERITED:
            raise ForkedError(grant._whose())
        grant._released()
        view, body = grant._view, self._release_body(grant._sequence)
        try:
            deadline = self._node.clock() + self._node.request_timeout_ms
            reply = yield Request(RequestKind.COMMAND, body, deadline, view=view)
        except SessionExpired:
            return False
        except (DefiniteError, IndeterminateError):
            if view.state >= SessionState.LOST:
                return False
            # Sent again in the background until it is confirmed or the session ends. Both free the lock.
            yield Request(RequestKind.COMMAND, body, view=view, is_detached=True)
            log.warning(
                "lock %r: the release is not confirmed yet, it is retried in the background",
                self.name,
                extra={"event": "lock.release-late", "lock": self.name},
            )
            return True
        except BaseException:
            yield Request(RequestKind.COMMAND, body, view=view, is_detached=True)
            raise
        (was,) = commands.decode_reply(reply)
        return bool(was == AcquisitionState.HELD) and not grant._is_broken

    def _release_at_once(self, grant: Grant, wait: bool | None) -> bool:
        """
        A hold has ended. Do what needs no answer of the cluster. Returns False if `_release_gen` must follow.

        Raises as `Lock.release` does.
        """
        if not grant._holds:
            if self._grant is grant:
                self._grant = None
            if wait is not False:
                return False
        elif not grant._uses:
            grant._owner = None  # only a transaction holds it: `cancel_task` has no block to end
        if grant._view.state is SessionState.INHERITED:
            raise ForkedError(grant._whose())
        was_lost = grant._has_ended()
        if not grant._holds:
            grant._give_back()
        self._check_release(grant, not was_lost)
        return True

    def _own_grant(self, view: SessionView) -> Grant | None:
        """A grant of these locks that a thread or task of this process has."""
        users = (grant._user for grant in list(view.grants.values()) if grant._lock_name in self._names)
        return next(filter(None, users), None)

    def _holder(self, view: SessionView) -> str:
        """Who holds the lock that this process does not get, as far as is known here."""
        grant = self._own_grant(view)
        if grant is None:
            return "another process"
        owner = grant._owner
        if owner is None:
            return "this process"
        if isinstance(owner, threading.Thread):
            return f"this process (thread {owner.name!r})"
        return f"this process (task {owner.get_name()!r})"

    def _check_release(self, grant: Grant, was_held: bool) -> None:
        if not was_held:
            raise LockLost(
                f"lock {self.name!r} (token {grant._token}) was lost before it was released: another process may have held it "
                "meanwhile",
                token=grant._token,
            )

    def _check_exit(self, error: BaseException | None, failure: CoordError) -> None:
        """Raise the failure of the release at the end of a block. If the block raised `error`, only log the failure."""
        if error is None:
            raise failure
        log.warning(
            "lock %r: %s", self.name, failure, extra={"event": "lock.release-failed", "lock": self.name}
        )

    def _info_gen(self) -> OpGen[LockInfo]:
        yield from is_taken_gen(self._node, [self._lock_name], 1)  # a lock that is only kept has no holder
        return (yield from self._record_gen())

    def _record_gen(self) -> OpGen[LockInfo]:
        """The lock as the cluster has it. Its holder may only keep it: see `recall`."""
        holder, _, waiters = yield from ask_gen(
            self._node, RequestKind.QUERY, Locks.info.encode(self._lock_name)
        )
        if holder is None:
            return LockInfo("", 0, waiters)
        return LockInfo(holder[1], holder[2], waiters)

    def _locked_gen(self) -> OpGen[bool]:
        return (yield from is_taken_gen(self._node, self._names, self._terms.permits))

    def _contenders_gen(self) -> OpGen[list[Contender]]:
        (rows,) = yield from ask_gen(self._node, RequestKind.QUERY, Locks.contenders.encode(self._lock_name))
        return [Contender(owner, state, token, held_ms / 1000) for owner, state, token, held_ms, *_ in rows]

    def _break_gen(self, timeout: float | None, force: bool) -> OpGen[bool]:
        node, command = self._node, Locks.seize if force else Locks.revoke
        deadline = self._deadline_of(timeout, _Attempt())
        tokens = {}
        for name in self._names:
            *_, tokens[name] = yield from ask_gen(node, RequestKind.COMMAND, command.encode(name))
        for name, token in tokens.items():
            while token and not force and not (yield from self._has_passed_gen(name, token)):
                if node.clock() >= deadline:
                    raise CommitTimeout(
                        f"lock {self.name!r} is broken, but a holder has not confirmed it within {timeout:g} s. The lock "
                        "passes on when that holder confirms, or when its session and its delay have ended. force=True "
                        "passes it on at once",
                        lock=self.name,
                    )
                yield Pause(BREAK_LOOK_SECONDS)
        return any(tokens.values())

    def _has_passed_gen(self, name: bytes, token: int) -> OpGen[bool]:
        """Whether all holders up to this token are known to have left."""
        try:
            holder, _, _ = yield from ask_gen(self._node, RequestKind.QUERY, Locks.info.encode(name))
        except DefiniteError:
            return False  # this error would tell the caller that the break has not happened
        return holder is None or bool(holder[2] > token)


class Lock(_LockBase):
    """
    Mutual exclusion over the cluster, as a context manager.

    First come, first served. Not reentrant: a second acquisition by the same handle or process waits like any other. Threads
    may share a handle: see `release`. The lock is bound to the process's session and lost with it, at the latest a session
    TTL after contact was lost.

    .. versionadded:: 0.1
    """

    def acquire(self, blocking: bool = True, timeout: float | None = -1) -> Grant | None:
        """
        Acquire the lock, as threading.Lock does. Returns the grant, or None if the lock was not granted in time.

        After a timeout, `cancel` or an interrupt it is not granted any more: the request is withdrawn. In a `with` block whose
        grant has ended, the end of the block releases the new grant.

        The wait goes on through outages, and takes a new place in the queue if the session of the process ends. The
        old request may then block the lock, also for this call, until the cluster has ended that session too.

        Args:
            blocking: Whether to wait for another holder. Even False waits up to 0.5 s for a process that has `keep=True`.
            timeout: Seconds to wait for other holders. 0: look once. None: without a limit. -1: that of the handle. Each
                answer of the cluster may take `request_timeout`, whatever the timeout is.

        Raises:
            NoQuorum: The timeout is over, and the cluster could not be asked; nothing happened.
            CommitTimeout, LeadershipLost: The same, but it was asked; a grant that still comes is given back.
            SessionExpired: The session has ended, and with it another lock of this thread, or the timeout is over.
            StaleGrant: It was broken as soon as it was granted.
            TransactionAborted: In a transaction, whose timeout is over or which has a conflict: see `Cluster.lock`.
        """
        within = self._timeout_of(blocking, timeout)
        try:
            return self._acquire(within, self._holds.for_call(threading.current_thread()))
        except (LockTimeout, LockCancelled):
            return None

    # threading.Condition uses the next two methods if a lock has them.

    def _is_owned(self) -> bool:
        return any(hold.is_open for hold in self._holds.of(threading.current_thread()))

    def _acquire_restore(self, state: object) -> None:
        # The end of Condition.wait(). With acquire(), which may return None, the block would go on without the lock.
        self._acquire(self._timeout, self._holds.for_call(threading.current_thread()))

    def _acquire(self, timeout: float | None, hold: Hold) -> Grant:
        """Acquire it for this hold. If a signal handler raises an exception meanwhile, nobody has the lock."""
        attempt = _Attempt()
        attempt.owner = hold.owner
        try:
            if (buffer := self._transaction(innermost())) is not None:
                return self._node.run(self._acquire_in(buffer, timeout, attempt, hold))
            grant = self._take_at_once(attempt) or self._node.run(self._acquire_gen(timeout, attempt))
            hold.begin(grant)
            return grant
        except (DefiniteError, IndeterminateError):
            raise
        except BaseException:
            hold.abandon()
            if attempt.grant is not None:
                attempt.grant._give_back()
            if attempt.ask is not None:
                self._node.submit(Withdrawal(attempt.ask, self._release_body))
            raise

    def release(self, *, wait: bool | None = None) -> None:
        """
        End the caller's acquisition, and no other. Without contact to the cluster, the release is retried in the background.

        A thread that has never asked this handle for the lock may release for another thread, as with threading.Lock. It ends
        the oldest acquisition outside of a `with` block, even a lost one.

        Args:
            wait: Whether to return only when other processes see the release. By default it waits, unless the lock is kept.

        Raises:
            NotHolder: The caller does not hold it. Nothing was released.
            LockLost: It had been lost before; another process may have held it meanwhile.
        """
        for hold in self._holds.to_release(threading.current_thread()):
            if self._end(hold, wait):
                return
        raise self._holds.not_held()

    def _end(self, hold: Hold, wait: bool | None = None) -> bool:
        """End a hold, and release its grant if it was the last one. False: it had ended before."""
        try:
            if (grant := self._end_hold(hold)) is None:
                return False
            if not self._release_at_once(grant, wait):
                self._check_release(grant, self._node.run(grant._lock._release_gen(grant)))
            return True
        except CoordError:
            raise
        except BaseException:
            hold.abandon()  # a signal handler has raised it, perhaps before the release was sent
            raise

    def __enter__(self) -> Grant:
        return self._acquire(self._timeout, self._holds.for_block(threading.current_thread()))

    @watched_exit
    def __exit__(
        self, kind: object, error: BaseException | None, trace: object, *, block: Hold | None = None
    ) -> None:
        try:
            hold = self._holds.to_leave(threading.current_thread(), block)
            hold.leave()
            self._end(hold)
        except CoordError as failure:
            self._check_exit(error, failure)

    def info(self) -> LockInfo:
        """Its oldest holder, and the number of waiters. Of a multilock: those of its first name."""
        return self._node.run(self._info_gen())

    def contenders(self) -> list[Contender]:
        """Its first 100 holders, and then its first 100 waiters, oldest first. Of a multilock: those of its first name."""
        return self._node.run(self._contenders_gen())

    def locked(self) -> bool:
        """Whether a new acquisition would have to wait."""
        return self._node.run(self._locked_gen())

    def break_(self, *, timeout: float | None = 30, force: bool = False) -> bool:
        """
        Take the lock away from all its holders, in any process, and wait until they have left. Returns whether it had any.

        The process of a holder marks its grant as lost, calls `on_lost`, and confirms. That works while the holding thread
        hangs. If the process does not answer, the lock passes on when its session ends. A running `delay` ends at once.

        Args:
            timeout: Seconds to wait for the holders. None: without a limit.
            force: Pass the lock on at once. A holder may then still rely on it: only tokens and guards protect the data.

        Raises:
            CommitTimeout: A holder has not confirmed in time. The lock stays broken, and will pass on.
        """
        return self._node.run(self._break_gen(timeout, force))


class AsyncLock(_LockBase, AsyncBlock):
    """
    `Lock` for tasks. Cancelling a waiting acquire raises CancelledError; the request is withdrawn in the background.

    .. versionadded:: 0.1
    """

    def _caller(self) -> Owner | None:
        try:
            return _current_task()
        except RuntimeError:  # no event loop runs here
            return None

    async def acquire(self, blocking: bool = True, timeout: float | None = -1) -> Grant | None:
        """See `Lock.acquire`."""
        within = self._timeout_of(blocking, timeout)
        try:
            return await self._acquire(within, self._holds.for_call(_current_task()))
        except (LockTimeout, LockCancelled):
            return None

    async def _acquire(self, timeout: float | None, hold: Hold) -> Grant:
        attempt = _Attempt()
        attempt.owner = hold.owner
        if (buffer := self._transaction(innermost())) is not None:
            return await self._node.arun(self._acquire_in(buffer, timeout, attempt, hold))
        grant = self._take_at_once(attempt) or await self._node.arun(self._acquire_gen(timeout, attempt))
        hold.begin(grant)
        return grant

    async def release(self, *, wait: bool | None = None) -> None:
        """See `Lock.release`. Cancelled, the release is retried in the background."""
        for hold in self._holds.to_release(_current_task()):
            if await self._end(hold, wait):
                return
        raise self._holds.not_held()

    async def _end(self, hold: Hold, wait: bool | None = None) -> bool:
        if (grant := self._end_hold(hold)) is None:
            return False
        if not self._release_at_once(grant, wait):
            self._check_release(grant, await self._node.arun(grant._lock._release_gen(grant)))
        return True

    async def __aenter__(self) -> Grant:
        return await self._acquire(self._timeout, self._holds.for_block(_current_task()))

    @watched_exit
    async def __aexit__(
        self, kind: object, error: BaseException | None, trace: object, *, block: Hold | None = None
    ) -> None:
        task, wait = _current_task(), None
        try:
            hold = self._holds.to_leave(task, block)
            hold.leave()
            if hold.grant is not None and hold.grant._has_cancelled:
                from asyncio import CancelledError

                # As asyncio.timeout does: the cancellation becomes an error, unless somebody else has cancelled, too.
                hold.grant._has_cancelled = wait = False
                if not task.uncancel() and isinstance(error, CancelledError):
                    error = None
            await self._end(hold, wait)
        except CoordError as failure:
            self._check_exit(error, failure)

    async def info(self) -> LockInfo:
        """See `Lock.info`."""
        return await self._node.arun(self._info_gen())

    async def contenders(self) -> list[Contender]:
        """See `Lock.contenders`."""
        return await self._node.arun(self._contenders_gen())

    async def locked(self) -> bool:
        """Whether a new acquisition would have to wait."""
        return await self._node.arun(self._locked_gen())

    async def break_(self, *, timeout: float | None = 30, force: bool = False) -> bool:
        """See `Lock.break_`."""
        return await self._node.arun(self._break_gen(timeout, force))


def _current_task() -> Task[Any]:
    from asyncio import current_task  # a program without tasks does not load it

    return cast("Task[Any]", current_task())
