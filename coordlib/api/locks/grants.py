"""Grants: what the holder of a lock has, and how it learns of a loss.

A holder may rely on its grant until its own clock says that the session may have ended (`Grant.ensure_held`). But a
paused process can still write late. So write with `guard=grant`, or send the grant's token to a store that refuses
smaller ones.

Source: fencing tokens as in Kleppmann, "Designing Data-Intensive Applications", chapter 8; SUSPENDED and LOST are
ZooKeeper's words.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from coordlib.api.core.base import Node, Token
from coordlib.api.core.guards import EncodedGuard
from coordlib.errors import FlavourError, StaleGrant, UsageError, invariant
from coordlib.machine import commands
from coordlib.machine.locks import AcquisitionState, Demand, Locks, Terms
from coordlib.ops.pool import WorkerPool
from coordlib.ops.request import FOREVER_MS, OpGen, PiggybackedCommand, Request, SessionState, SessionView

if TYPE_CHECKING:
    from asyncio import Task

    Owner = threading.Thread | Task[Any]

__all__ = [
    "Grant",
    "GrantCallback",
    "GrantCallbacks",
    "GrantState",
    "cancel_task",
]

log = logging.getLogger("coordlib")
GrantCallback = Callable[["Grant"], Any]


class _Handle(Protocol):
    """The handle of a lock, as its grants see it."""

    name: str
    _lock_name: bytes
    _names: list[bytes]
    _terms: Terms
    _holds: Any
    _on_lost: GrantCallback | None
    _on_suspended: GrantCallback | None

    @property
    def _node(self) -> Node: ...

    def _release_gen(self, grant: Grant) -> OpGen[bool]: ...


class GrantState:
    """The state of a grant, as far as its holder can know."""

    HELD = "held"
    SUSPENDED = "suspended"  # no contact to the cluster for half the TTL: it may be lost soon
    LOST = "lost"
    RELEASED = "released"


class Grant:
    """
    A lock, held. Its methods do not ask the cluster: they read the clock in the caller's thread.

    .. versionadded:: 0.1
    """

    _owner: Owner | None = None
    _limit: _Limit | None = None  # only with a ttl
    _parts: Sequence[Grant] = ()  # see `Hold.parts`: it is lost with any of them
    _until_ms = FOREVER_MS
    _is_released = False
    _is_lost = False
    _is_broken = False
    _has_cancelled = False  # `cancel_task` has cancelled its owner

    def __init__(self, lock: _Handle, view: SessionView, sequence: int, token: int) -> None:
        self.name = lock.name
        self._lock = lock
        self._view = view
        self._sequence = sequence
        self._token = token
        self._holds: dict[Any, None] = {}  # oldest first: see `holds`

    def __repr__(self) -> str:
        return f"<coordlib.Grant of {self.name!r}, token {self._token}, {self.state}>"

    @property
    def token(self) -> Token:
        """The fencing token: greater than that of every earlier grant of this lock."""
        return Token(self._token)

    @property
    def _lock_name(self) -> bytes:
        return self._lock._lock_name

    @property
    def _node(self) -> Node:
        return self._lock._node

    @property
    def _uses(self) -> list[Any]:
        """The application's holds, oldest first. The others are those of transactions."""
        return [hold for hold in list(self._holds) if hold.owner is not None]

    @property
    def _is_left(self) -> bool:
        """Whether the application has released it. A transaction may still hold it."""
        return self._is_released or (bool(self._holds) and not self._uses)

    @property
    def state(self) -> str:
        """One of GrantState."""
        if self._is_released:
            return GrantState.RELEASED
        if self._has_ended():
            return GrantState.LOST
        if self._view.state is SessionState.SUSPENDED:
            return GrantState.SUSPENDED
        return GrantState.HELD

    @property
    def lost(self) -> bool:
        """Whether the lock was lost: another process may hold it now."""
        return not self._is_released and self._has_ended()

    def _has_ended(self) -> bool:
        now = self._lock._node.clock()
        has_ended = self._is_lost or now >= self._until_ms or not self._view.is_valid(now)
        return has_ended or (bool(self._parts) and any(part.lost for part in self._parts))

    def remaining(self) -> float:
        """For how many seconds the lock is held at least, without any contact to the cluster."""
        if self._is_released or self._has_ended():
            return 0.0
        return max(0, min(self._until_ms, self._view.valid_until_ms) - self._lock._node.clock()) / 1000

    def extend(self) -> None:
        """
        Begin the `ttl` of the lock again, from now on. Any thread may call it.

        Raises:
            StaleGrant: The grant has ended.
            UsageError: The lock has no `ttl`: it is held until it is released.
        """
        if self._limit is None:
            raise UsageError(f"lock {self.name!r} has no ttl: it is held until it is released")
        self.ensure_held()
        end = self._lock._node.clock() + self._limit.ttl_ms
        self._limit.ends.append(end)
        self.ensure_held()  # see the invariant of _Limit
        self._until_ms = end

    def ensure_held(self) -> None:
        """
        Return if the lock is held at this moment, by the holder's own pessimistic clock.

        Raises:
            StaleGrant: It is not, or not for certain. Stop the work that it protected.
        """
        state = self.state
        if state == GrantState.RELEASED:
            raise StaleGrant(f"lock {self.name!r} was released", token=self._token)
        if self._view.state is SessionState.INHERITED:
            raise StaleGrant(self._whose(), token=self._token)
        if self._view.state is SessionState.CLOSED:
            raise StaleGrant(
                f"the handle that held lock {self.name!r} was closed, which released it", token=self._token
            )
        if state == GrantState.LOST:
            if self._is_broken:
                text = f"lock {self.name!r} (token {self._token}) was broken, and another process may hold it now"
                raise StaleGrant(text, token=self._token)
            if self._limit is not None and self._lock._node.clock() >= self._until_ms:
                raise StaleGrant(
                    f"lock {self.name!r} (token {self._token}) was lost: it was neither released nor extended within its ttl "
                    f"of {self._limit.ttl_ms / 1000:g} s, and another process may hold it now",
                    token=self._token,
                )
            raise StaleGrant(
                f"lock {self.name!r} (token {self._token}) was lost: this process could not reach the cluster in time, "
                "and another process may hold it now",
                token=self._token,
            )

    def _whose(self) -> str:
        return (
            f"lock {self.name!r} (token {self._token}) belongs to the parent process: acquire it in this one"
        )

    def _released(self) -> None:
        self._is_released = True
        self._owner = None
        self._view.grants.pop(self._sequence, None)

    def _give_back(self) -> None:
        """Release it, without waiting for the cluster. It may be repeated."""
        self._released()
        self._send_release()

    def _end_uses(self) -> None:
        """Release it without waiting, or leave that to the transaction that holds it."""
        for hold in self._uses:
            hold.end()
        if not self._holds:
            self._give_back()

    def _send_release(self) -> None:
        if self._view.state < SessionState.LOST:
            self._node.submit(
                PiggybackedCommand(Locks.release.encode(self._lock_name, self._sequence), self._view)
            )

    def _guard(self) -> EncodedGuard:
        if self._limit is not None or self._is_broken:
            self.ensure_held()
        return self._lock_name, self._token

    # The node thread uses the rest.

    @property
    def _user(self) -> Grant | None:
        """The grant that the application has for this one, unless it has released it."""
        return None if self._is_released else self

    def _lose(self) -> None:
        self._is_lost = True
        self._view.grants.pop(self._sequence, None)

    def _demanded(self, demand: int) -> None:
        """Invariant: a broken grant is marked as lost before its release is sent."""
        if demand == Demand.BREAK:
            self._is_broken = True
            self._node.grant_ended(self)
            self._send_release()


class _Limit:
    """
    The end of a grant with a ttl. The holder moves it. The holder's node thread releases the lock then.

    Invariant: the release is sent only when the grant has ended by the holder's own clock.

    Neither thread waits for the other. The holder adds a later end, then sees by the clock that the grant has not ended
    yet, and only then relies on the later end. The node thread reads the clock first, then the ends. So if it misses the
    later end, the holder sees that the grant has ended.
    """

    __slots__ = ("ends", "grant", "is_over", "request", "ttl_ms")

    def __init__(self, ttl_ms: int) -> None:
        self.ttl_ms = ttl_ms
        self.request: Request | None = None  # its reply tells of the grant
        self.grant: Grant | None = None  # as soon as the caller has it
        self.ends: list[int] = []  # the latest one counts
        self.is_over = False  # the caller has given up

    def begin(self, grant: Grant) -> None:
        """The caller has the grant. The time counts from now, or from when the node thread saw the grant, if it was first."""
        self.ends.append(grant._node.clock() + self.ttl_ms)
        grant._limit, grant._until_ms = self, self.ends[0]
        self.grant = grant

    def hold_until(self, now: int) -> int:
        """Until when to hold back the release. See `Expiry`."""
        grant, ends = self.grant, self.ends
        if self.is_over or (grant is not None and (grant._is_released or grant._is_lost)):
            return FOREVER_MS
        if not ends:
            reply = None if self.request is None else self.request.reply
            if reply is None or commands.decode_reply(reply)[0] not in (True, AcquisitionState.HELD):
                return now + self.ttl_ms // 4  # not granted yet
            ends.append(now + self.ttl_ms)  # the caller may hang: it does not take its grant
        count = len(ends)
        end = max(ends[:count])
        if count > 1:
            ends.append(end)
            del ends[:count]
        if now >= end and grant is not None:
            invariant(now >= grant._until_ms, "the holder of lock %r still relies on it", grant.name)
        return end

    def ended(self) -> None:
        """The release is on its way. Called in the node thread."""
        if self.grant is not None:
            self.grant._node.grant_ended(self.grant)


class GrantCallbacks:
    """Calls `on_suspended` and `on_lost` on a thread of their own, because the node thread must not block."""

    def __init__(self) -> None:
        self._pool = WorkerPool("coordlib-callbacks", 1)

    def session_changed(self, view: SessionView, state: SessionState) -> None:
        """Called in the node thread."""
        for grant in list(view.grants.values()):
            if state is SessionState.LOST:
                self._lost(grant, "lost")
            elif state is SessionState.CLOSED:
                grant._lose()
            elif state is SessionState.SUSPENDED and (user := grant._user) is not None:
                text = "no contact to the cluster, the lock may be lost soon"
                self._tell(user, "suspended", text, user._lock._on_suspended)

    def ended(self, grant: Grant) -> None:
        """A grant was broken, or its ttl is over. Called in the node thread."""
        if not (grant._is_released or grant._is_lost):
            why = "it was broken" if grant._is_broken else "it was not extended within its ttl"
            self._lost(grant, f"lost, because {why}")

    def _lost(self, grant: Grant, text: str) -> None:
        grant._lose()
        if (user := grant._user) is not None:
            self._tell(user, "lost", text, user._lock._on_lost)

    def _tell(self, grant: Grant, event: str, text: str, callback: GrantCallback | None) -> None:
        extra = {"event": f"lock.{event}", "lock": grant.name}
        log.warning("lock %r (token %d): %s", grant.name, grant._token, text, extra=extra)
        if callback is not None:
            self._pool.submit(partial(_call_back, callback, grant))

    def close(self) -> None:
        """The thread ends after the callbacks that are due. This does not wait for them."""
        self._pool.close(0, drain=True)


def _call_back(callback: GrantCallback, grant: Grant) -> None:
    try:
        if isinstance(result := callback(grant), Coroutine):
            result.close()
            raise FlavourError("it returned a coroutine, which has not run: callbacks are called on a thread")
    except BaseException:
        log.exception("lock %r: the callback failed", grant.name, extra={"event": "lock.callback-failed"})


def check_callback(name: str, callback: object) -> None:
    """Refuse a callback that would do nothing. Otherwise the mistake shows only when a lock is lost."""
    import inspect  # slow to import, and few locks have callbacks

    if not callable(callback):
        raise UsageError(f"{name} is a function that takes the grant; got {callback!r}")
    if inspect.iscoroutinefunction(callback):
        raise FlavourError(
            f"{name} is async, and nothing would await it: it is called on a thread. Use a plain function. To stop the "
            "holding task, use on_lost=coordlib.cancel_task"
        )


def cancel_task(grant: Grant) -> None:
    """
    For `on_lost=`: cancel the asyncio task that holds the lock. Its `async with` block then raises `LockLost`.

    A task that has released the lock meanwhile is not cancelled.

    .. versionadded:: 0.1
    """
    task = grant._owner
    if task is None or isinstance(task, threading.Thread):
        return

    def cancel() -> None:
        if not grant._is_released:
            grant._has_cancelled = task.cancel()

    with suppress(RuntimeError):  # the loop was closed, with all its tasks
        task.get_loop().call_soon_threadsafe(cancel)
