"""
Grants: what the holder of a lock receives, and how it finds out that the lock was lost.

A `Grant` is the public view of an `Acquisition`, the private object that requests a lock and tracks its state. A holder
can poll its grant, or pass the callbacks `on_lost` and `on_suspended`, which `GrantCallbacks` runs.

Source: fencing tokens are described in Kleppmann, "Designing Data-Intensive Applications", chapter 8. The states
SUSPENDED and LOST come from Apache Curator, the ZooKeeper client.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from functools import partial
from typing import Any, Final, Literal, NoReturn, Protocol

from coordlib.api.base import Fence, Node, Token
from coordlib.errors import FlavourError
from coordlib.frameworks import like_a_request
from coordlib.operations.pool import WorkerPool
from coordlib.operations.request import OpGen

__all__ = [
    "Grant",
    "GrantCallback",
    "GrantCallbacks",
    "GrantInEventLoop",
    "GrantState",
    "GrantStateName",
    "add_stop_listener",
    "cancel_task",
    "remove_stop_listener",
]

log = logging.getLogger("coordlib")

GrantStateName = Literal["held", "suspended", "lost", "released"]
"""The type of `Grant.state`. `GrantState` has a constant for each value."""


class GrantState:
    """The values of `Grant.state`."""

    HELD: Final = "held"
    SUSPENDED: Final = "suspended"  # no reply for half the session TTL, so the lock may soon be lost
    LOST: Final = "lost"
    RELEASED: Final = "released"


class _GrantSource(Protocol):
    """The part of an `Acquisition` that its grant uses."""

    name: str

    @property
    def token(self) -> Token: ...
    @property
    def state(self) -> GrantStateName: ...
    def should_stop(self) -> bool: ...
    def add_stop_listener(self, listener: Callable[[], None]) -> None: ...
    def remove_stop_listener(self, listener: Callable[[], None]) -> None: ...
    def sleep(self, seconds: float) -> None: ...
    async def sleep_async(self, seconds: float) -> None: ...
    def remaining(self) -> float: ...
    def ensure_held(self) -> None: ...
    def extend(self) -> None: ...
    def fence(self) -> Fence: ...
    def cancel_holders(self) -> None: ...
    def undo_acquire(self) -> None: ...


class Grant:
    """
    The proof that a lock was acquired, returned by `with` and by `acquire()`.

    For example::

        with cluster.lock("report") as grant:
            reports.put("latest", build_report(), guard=grant)  # refused if the lock was lost

    Its methods only read the local clock and never wait for the cluster. Any thread may call them. Because a process
    can be paused right after a check, protect your writes with `guard=grant`, or send `token` to a store that rejects
    older tokens. `guard=None` raises `UsageError`, because None is the result of an `acquire` that failed.

    Attributes:
        name: The name of the lock.
    """

    def __init__(self, acquisition: _GrantSource) -> None:
        self.name = acquisition.name
        self._acquisition = acquisition

    def __repr__(self) -> str:
        return f"<coordlib.Grant of {self.name!r}, token {self.token}, {self.state}>"

    @property
    def token(self) -> Token:
        """The fencing token, which is greater than the token of every earlier grant of this lock."""
        return self._acquisition.token

    @property
    def state(self) -> GrantStateName:
        """The state of the grant as seen by this process: "held", "suspended", "lost" or "released"."""
        return self._acquisition.state

    @property
    def lost(self) -> bool:
        """
        True if the lock was lost, in which case another process may hold it now.

        It stays False while `Cluster.close` waits for the holder, so a long-running loop should check `should_stop`.
        """
        return self.state == GrantState.LOST

    @property
    def should_stop(self) -> bool:
        """
        True once the holder should stop working, because the cluster object is closing or the lock is no longer held.

        This is the condition for the loop of a long-running holder::

            with cluster.lock("sweeper") as grant:
                while not grant.should_stop:
                    sweep()
                    grant.sleep(60)

        A loop over a watch or a subscription uses `Watch.stop_with` instead.

        While the cluster object is closing, the lock stays held and the cluster stays usable, so finish the step in
        progress and then release the lock. Once you have read this property, `Cluster.close` waits for that release, up
        to its timeout, even after `acquire()` or `campaign()`, and when the process exits.
        """
        return self._acquisition.should_stop()

    def sleep(self, seconds: float) -> None:
        """
        Sleep for `seconds`, but return within 0.1 seconds of `should_stop` becoming true. This does not extend a `ttl`.

        Raises:
            FlavourError: The caller is a task that has awaited the lock. Use `sleep_async`.
            ConfigError: `seconds` is not a valid number of seconds.
        """
        self._acquisition.sleep(seconds)

    async def sleep_async(self, seconds: float) -> None:
        """
        Sleep without blocking the event loop. See `sleep`.
        """
        await self._acquisition.sleep_async(seconds)

    def remaining(self) -> float:
        """Return how many seconds the lock is guaranteed to stay held, even if the cluster stops responding."""
        return self._acquisition.remaining()

    def ensure_held(self) -> None:
        """
        Check that the lock is still held, judging conservatively by the local clock.

        Raises:
            StaleGrant: The lock was released or may have been lost. Stop the work that it protected.
        """
        self._acquisition.ensure_held()

    def extend(self) -> None:
        """
        Restart the lock's `ttl` from now.

        Raises:
            StaleGrant: The lock was already lost or released.
            UsageError: The lock has no `ttl`.
        """
        self._acquisition.extend()

    def fence(self) -> Fence:
        """
        Return the lock name and token that the cluster checks for `guard=grant`.

        Applications do not need to call this.
        """
        return self._acquisition.fence()


class GrantInEventLoop(Grant):
    """
    The result of a blocking `acquire()` in an event loop, where it is easily mistaken for a coroutine.

    Awaiting it releases the lock and raises an error that explains the mistake. Other grants have no `__await__`,
    because many frameworks await any result that is awaitable, and would trigger that error in correct code.
    """

    def __await__(self) -> NoReturn:
        self._acquisition.undo_acquire()
        raise FlavourError(
            f"lock {self.name!r} belongs to a Cluster, whose calls block and cannot be awaited, so it was released "
            "again. Use `async with`, or an AsyncCluster"
        )


def cancel_task(grant: Grant) -> None:
    """
    Cancel the asyncio task that holds a lock. Pass this function as `on_lost=`.

    The task is interrupted at its next `await`, and its `async with` block raises `LockLost` instead of
    `CancelledError`, unless the task has another cancellation that it has not withdrawn with `Task.uncancel`. A task
    that has released the lock in the meantime is not cancelled.

    Do not `yield` inside the block, because the generator's consumer would get the `CancelledError`. With an `RLock`,
    the innermost block raises `LockLost`. Let that error propagate, or the outer blocks will continue without the lock.

    If you pass this function as both `on_suspended` and `on_lost`, the second cancellation can interrupt the clean-up
    that the first one began. If an anyio timeout expires while the block is being stopped, you may get `LockLost`
    instead of `TimeoutError`.
    """
    if isinstance(grant, Grant):
        grant._acquisition.cancel_holders()


def add_stop_listener(grant: Grant, listener: Callable[[], None]) -> None:
    """Have `listener` called when `grant.should_stop` becomes true. Any thread may call it, so it must not block."""
    grant._acquisition.add_stop_listener(listener)


def remove_stop_listener(grant: Grant, listener: Callable[[], None]) -> None:
    grant._acquisition.remove_stop_listener(listener)


GrantCallback = Callable[[Grant], Any]


class GrantCallbacks:
    """The `on_lost` and `on_suspended` functions of one acquisition."""

    def __init__(self, node: Node, on_lost: GrantCallback | None, on_suspended: GrantCallback | None) -> None:
        self._thread = node.component(_CallbackThread)
        self._by_state = {GrantState.LOST: on_lost, GrantState.SUSPENDED: on_suspended}

    def call_soon(self, state: str, grant: Grant) -> None:
        """Schedule the callback for the state that `grant` has entered, if there is one."""
        if (callback := self._by_state[state]) is not None:
            self._thread.pool.submit(partial(_call, callback, grant))


class _CallbackThread:
    """
    The thread that runs the callbacks of all locks of a cluster object. `Node.component` creates it on first use.

    The node thread, which communicates with the cluster, detects that a lock is lost. It cannot run the callbacks
    itself, because they may block.
    """

    def __init__(self, node: Node) -> None:
        self.pool = WorkerPool("coordlib-callbacks", 1, idle_seconds=0.1)

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """
        Leave the pool open, because closing the session can still trigger callbacks.

        The pool's thread exits once it is idle, so nothing is left behind.
        """


def _call(callback: GrantCallback, grant: Grant) -> None:
    try:
        with like_a_request():  # lets a framework such as Django clean up this thread's database connections
            result = copy_context().run(callback, grant)  # see `operations.isolation`
        if isinstance(result, Coroutine):
            result.close()
            raise FlavourError("it returned a coroutine, which was not run because callbacks run on a thread")
    except BaseException:
        log.exception("lock %r: the callback failed", grant.name, extra={"event": "lock.callback-failed"})
