"""
Lock caching for `cluster.lock(name, keep=True)`: a process keeps the lock between brief uses. No other lock uses this module.

The cluster grants the lock with a range of tokens: a `_CachedGrant`. From it, one thread or task after the other gets a
`_LocalGrant` with the next token, without a request. The cached grant is *closed* when the cluster recalls it, when its tokens
are used up, or after a second without use. Then it is released as soon as it has no user.

A hand-over between processes costs a round trip. So a process in a tight loop gets a short *turn* after it has waited: a
cached grant that ignores recalls, and is closed after `TURN_MS`.

Invariants: a cached grant has one user at a time. It is released only without a user, or after its user was marked as lost.
The cluster accepts every token of the range as a guard. So a released grant makes no new guard, and there is no next local
grant while a guarded write of the last one may still be applied.

There is no mutex here: the node thread must not block, and a signal handler can raise anywhere. Each race is decided by one
step of the interpreter, and each clean-up may be repeated. The `_Queue` only gives the order: safety does not rest on it.

Source: lock caching with callbacks, as in Frangipani (Thekkath et al., 1997, §6).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from coordlib.api.core.base import Node
from coordlib.api.core.guards import EncodedGuard, OpenGuard
from coordlib.api.locks.grants import Grant
from coordlib.api.locks.lock import AsyncLock, Lock, LockInfo, _Attempt, _LockBase
from coordlib.errors import LockTimeout, NoQuorum, UsageError
from coordlib.machine.locks import TOKENS_MAX, Demand
from coordlib.ops.request import (
    FOREVER_MS,
    Expiry,
    Join,
    OpGen,
    Request,
    SessionState,
    SessionView,
    wake_all,
)
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncKeptLock", "KeptLock"]

BRIEF_MS: Final = 25
"""
A longer use gains little from saving a round, so it waits for its release. A longer wait for the other threads and tasks goes
on in the cluster's queue, where all see it and nobody overtakes it.
"""

IDLE_MS: Final = 1000
TURN_MS: Final = 2  # about the time of a hand-over
GROWTH: Final = 16
"""The first block of tokens. One that was used up is followed by a larger one. So a use costs at most about so many."""

QUEUES_MAX: Final = 1024  # of a process: a quarter of `Limits.session_acquisitions_max`

_USER: Final = 0
_CONNECTED: Final = SessionState.CONNECTED


def _set_timer(node: Node, due_ms: Callable[[int], int], ring: Callable[[], None]) -> None:
    """Have the node thread call `ring`. For `due_ms`, see `Expiry`: this one has no command to undo."""
    timer = Expiry(Request(RequestKind.COMMAND, b""), bytes, due_ms)
    timer.wake = ring
    node.submit(timer)


class _Queue:
    """The threads and tasks of this process that have just begun to wait for one lock. The first one asks the cluster."""

    def __init__(self) -> None:
        self.cached: _CachedGrant | None = None  # the latest one
        self.waiters: list[_Attempt] = []
        self._asleep: dict[_Attempt, Request] = {}

    def next(self) -> _Attempt | None:
        """The first waiter, unless the lock is in use here."""
        cached, first = self.cached, self.waiters[:1]
        return first[0] if first and (cached is None or cached._is_lost or cached._user is None) else None

    def sleep(self, waiter: _Attempt, join: Request) -> None:
        self._asleep[waiter] = join
        if waiter.is_cancelled or self.next() is waiter:
            self.wake(waiter)

    def wake(self, waiter: _Attempt | None) -> None:
        join = None if waiter is None else self._asleep.pop(waiter, None)
        if join is not None:
            join.reply = b""
            wake_all((join,))

    def leave(self, waiter: _Attempt) -> None:
        with suppress(ValueError):
            self.waiters.remove(waiter)
        self._asleep.pop(waiter, None)
        self.wake(self.next())


class _CachedGrant(Grant):
    """A grant of the cluster with a range of tokens. The application never sees it."""

    def __init__(
        self, lock: _Kept, queue: _Queue, granted: tuple[SessionView, int, int], tokens: int
    ) -> None:
        super().__init__(lock, *granted)
        self.queue = queue
        self.next_token = self._token
        self.end_token = self._token + tokens
        self.used_ms = lock._node.clock()  # when its last use ended
        self.turn_until_ms = FOREVER_MS
        self.is_closed = False
        self.is_wanted = False  # by others
        # `setdefault` decides who gets it. In the end `close` puts this grant itself here.
        self.slot: dict[int, Grant] = {}

    @property
    def _user(self) -> Grant | None:
        user = self.slot.get(_USER)
        return None if user is self else user

    def grant_locally(self, lock: _Kept, attempt: _Attempt, now: int) -> _LocalGrant | None:
        """The next grant. None if this one is in use or closed."""
        local = attempt.grant = _LocalGrant(lock, self, attempt, now)
        if self.slot.setdefault(_USER, local) is not local:
            return None
        # After the slot is taken: from now on, the node thread marks the local grant if this one is lost.
        if self.is_closed or self.next_token == self.end_token:
            local._released()
            return None
        local._token = self.next_token
        self.next_token += 1
        return local

    def close(self) -> None:
        """Make no more local grants. Release it, now or when its user leaves."""
        self.is_closed = True
        if self.slot.setdefault(_USER, self) is self and not self._is_released:
            self._send_release()
            self._released()

    def idle_at(self, now: int) -> int:
        if self.is_closed:
            return FOREVER_MS
        return min((now if self.slot else self.used_ms) + IDLE_MS, self.turn_until_ms)

    def next_size(self, now: int) -> int:
        """How many tokens to ask for after these."""
        if self.is_wanted or self.next_token < self.end_token or now >= self.used_ms + IDLE_MS:
            return GROWTH
        return min((self.end_token - self._token) * GROWTH, TOKENS_MAX)

    def _lose(self) -> None:
        self.is_closed = True
        if (user := self._user) is not None:
            user._is_broken, user._is_lost = self._is_broken, True
        super()._lose()
        self.queue.wake(self.queue.next())

    def _demanded(self, demand: int) -> None:
        self.is_wanted = True
        if self.turn_until_ms == FOREVER_MS:
            self.close()
        super()._demanded(demand)


class _LocalGrant(Grant):
    """One use of a cached grant."""

    def __init__(self, lock: _Kept, cached: _CachedGrant, attempt: _Attempt, now: int) -> None:
        # As `Grant.__init__`: each call counts in a use of five microseconds.
        self.name, self._lock, self._token = lock.name, lock, 0
        self._view, self._sequence = cached._view, cached._sequence
        self._is_released = self._is_lost = False
        self._since_ms = now
        self._owner = attempt.owner
        self._holds = {}
        self._cached = cached
        self._open_guards: list[None] = []  # one item for each write that may still be applied

    def _guard(self) -> EncodedGuard:
        # Before the check: a release in another thread sees it, or the check fails.
        self._open_guards.append(None)
        if self._is_released or self._is_broken or self._view.state is SessionState.INHERITED:
            self.ensure_held()  # the cluster cannot tell these from a holder
        guard = OpenGuard((self._lock_name, self._token))
        guard.resolve = self._open_guards.pop
        return guard

    def leave_briefly(self) -> bool:
        """Release it, if nobody needs to wait for that. Returns whether it did."""
        now = self._lock._node.clock()
        if now >= self._since_ms + BRIEF_MS or self._is_lost or not self._view.is_valid(now):
            return False
        self._released(now)
        return True

    def _released(self, now: int = 0) -> None:
        self._is_released = True
        self._owner = None
        cached = self._cached
        now = cached.used_ms = now or self._lock._node.clock()
        if self._open_guards or cached.next_token == cached.end_token or now >= cached.turn_until_ms:
            cached.is_closed = True
        # No call in these two lines: so no other thread runs between them.
        if _USER in cached.slot and cached.slot[_USER] is self:
            del cached.slot[_USER]
        if cached.is_closed:
            cached.close()
        if cached.queue.waiters:
            cached.queue.wake(cached.queue.next())

    _give_back = _released


class _Kept(_LockBase):
    """What `KeptLock` and `AsyncKeptLock` share."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        if self._ttl_ms is not None:
            raise UsageError("a lock with keep=True cannot have a ttl: leave out one of them")

    def cancel(self) -> None:
        """See `Lock.cancel`."""
        super().cancel()
        for attempt in list(self._attempts):
            if attempt.is_cancelled:
                self._queue().wake(attempt)

    def _queue(self) -> _Queue:
        queues, key = self._node.kept_locks, (self._lock_name, self._terms.delay_ms)
        queue: _Queue = queues.get(key) or queues.setdefault(key, _Queue())
        if len(queues) > QUEUES_MAX and (oldest := queues.popitem(last=False)[1].cached) is not None:
            oldest.close()
        return queue

    def _take_at_once(self, attempt: _Attempt) -> Grant | None:
        queue = self._node.kept_locks.get((self._lock_name, self._terms.delay_ms))
        if queue is None or (queue.waiters and queue.next() is not attempt):
            return None
        cached: _CachedGrant | None = queue.cached
        # Not while the session is suspended: `on_suspended` would not tell the new holder.
        if cached is None or cached.is_closed or cached._view.state is not _CONNECTED:
            return None
        if (now := self._node.clock()) >= cached._view.valid_until_ms:
            return None
        grant = cached.grant_locally(self, attempt, now)
        if grant is not None:
            self._grant = grant
        return grant

    def _try_gen(self, timeout: float | None, attempt: _Attempt) -> OpGen[Grant]:
        """Wait for the other threads and tasks of this process. Then use the cached grant, or get a new one."""
        queue = self._queue()
        try:
            queue.waiters.append(attempt)
            if queue.next() is not attempt:
                yield from self._sleep_gen(queue, attempt, self._deadline_of(timeout, attempt))
            grant = self._take_at_once(attempt) or (yield from self._refill_gen(queue, attempt, timeout))
            queue.leave(attempt)  # not in a `finally`: an interrupt in it would leave the waiter behind
        except BaseException:
            queue.leave(attempt)
            raise
        return grant

    def _sleep_gen(self, queue: _Queue, attempt: _Attempt, deadline: int) -> OpGen[None]:
        """Wait briefly for the other threads and tasks of this process. Leave their queue if that is not enough."""
        end = min(deadline, self._node.clock() + BRIEF_MS)

        def sleep(join: Request) -> None:
            queue.sleep(attempt, join)
            # A Join alone ends up to half a second after its deadline.
            _set_timer(
                self._node, lambda _: end if join.reply is None else FOREVER_MS, partial(queue.wake, attempt)
            )

        while queue.next() is not attempt:
            self._check_cancelled(attempt)
            if self._node.clock() >= end:
                cached = queue.cached
                if end == deadline and cached and (user := cached._user) and not user.lost:
                    raise LockTimeout(
                        f"lock {self.name!r} is held by {self._holder(cached._view)}", lock=self.name
                    )
                queue.leave(attempt)
                return
            with suppress(NoQuorum):
                yield Join(sleep, end)

    def _refill_gen(self, queue: _Queue, attempt: _Attempt, timeout: float | None) -> OpGen[Grant]:
        """Get a new cached grant from the cluster, and be its first user."""
        now, last, tokens = self._node.clock(), queue.cached, GROWTH
        if last is not None:
            last.close()
            tokens = last.next_size(now)
        granted = yield from self._claim_gen(timeout, attempt, self._terms._replace(tokens=tokens))
        cached = _CachedGrant(self, queue, granted, tokens)
        grant = cached.grant_locally(self, attempt, cached.used_ms)
        assert grant is not None  # no other thread knows the cached grant yet
        if attempt.wait is not None:
            cached.is_wanted = True
            if last is not None and now < last.used_ms + TURN_MS:
                cached.turn_until_ms = cached.used_ms + TURN_MS
        _set_timer(self._node, cached.idle_at, cached.close)
        if self._register(cached) == Demand.RECALL:
            cached._demanded(Demand.RECALL)
        attempt.ask = None  # before others can use the cached grant: an interrupt must not withdraw it then
        queue.cached = cached
        return grant

    def _release_at_once(self, grant: Grant, wait: bool | None) -> bool:
        if wait is None and not grant._holds and isinstance(grant, _LocalGrant) and grant.leave_briefly():
            return True
        return super()._release_at_once(grant, wait)

    def _release_gen(self, grant: Grant) -> OpGen[bool]:
        if not isinstance(grant, _LocalGrant) or grant._view.state is SessionState.INHERITED:
            return (yield from super()._release_gen(grant))
        cached = grant._cached
        cached.close()
        if cached._user is not grant:  # another thread has released it meanwhile
            return False
        try:
            cached._released()  # so the local grant sends no release of its own
            grant._released()
            return (yield from super()._release_gen(cached))
        except BaseException:
            grant._released()
            cached._send_release()
            raise

    def _user_here(self) -> Grant | None:
        queue = self._node.kept_locks.get((self._lock_name, self._terms.delay_ms))
        user = None if queue is None or queue.cached is None else queue.cached._user
        return None if user is None or user.lost else user

    def _info_gen(self) -> OpGen[LockInfo]:
        if (user := self._user_here()) is None:
            return (yield from super()._info_gen())
        record = yield from self._record_gen()
        # The cluster knows only the first token.
        return record._replace(token=user._token) if 0 < record.token <= user._token else record

    def _locked_gen(self) -> OpGen[bool]:
        return self._user_here() is not None or (yield from super()._locked_gen())


class KeptLock(_Kept, Lock):
    """The `Lock` of `Cluster.lock` with `keep=True`."""


class AsyncKeptLock(_Kept, AsyncLock):
    """The `AsyncLock` of `AsyncCluster.lock` with `keep=True`."""
