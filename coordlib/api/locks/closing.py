"""
What happens to the lock blocks that are running when their cluster object is closed.

Closing ends the session, which hands its locks to other processes. So `close()` first waits for the running blocks, and
refuses new ones in the meantime, because a thread that takes a lock in a loop would otherwise never be outside a block.

A new block registers its hold before it reads `is_draining`, and `drain_blocks` sets that flag before it looks for
holds. Each block is therefore either refused or waited for.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from coordlib.api.locks.acquisition import Acquisition, Owner, acquisitions_of, context_holds, current_owner
from coordlib.errors import ClusterClosed
from coordlib.operations.aio import running_loop
from coordlib.operations.request import SessionView

__all__ = ["RunningHooks", "drain_blocks", "refuse_unless_nested"]

POLL_SECONDS: Final = 0.01

_enclosing_hooks: Final = ContextVar[tuple[object, ...]]("coordlib_enclosing_hooks", default=())


class RunningHooks:
    """The hooks and tasks that `close()` waits for: those of callees and of transactions that held locks."""

    def __init__(self) -> None:
        self._owners: dict[object, Owner] = {}

    @contextmanager
    def track(self) -> Iterator[None]:
        """Make `close()` wait for this `with` block. Enter it before the transaction releases its locks."""
        key, outer = object(), _enclosing_hooks.get()
        try:
            self._owners[key] = current_owner()
            _enclosing_hooks.set((*outer, key))
            yield
        finally:
            self._owners.pop(key, None)
            _enclosing_hooks.set(outer)

    def other_owners(self) -> list[Owner]:
        """Return the threads and tasks that are running hooks, except for hooks that enclose the caller."""
        return [owner for key, owner in self._owners.copy().items() if key not in _enclosing_hooks.get()]

    def are_busy(self) -> bool:
        """Return True if there is a hook that can finish while the caller is waiting."""
        return any(map(_runs_in_parallel, self.other_owners()))


def drain_blocks(sessions: Iterable[SessionView], hooks: RunningHooks | None, timeout_seconds: float) -> None:
    """Refuse new acquisitions in `sessions`, and wait for the blocks that can finish while the caller is waiting."""
    deadline = time.monotonic() + timeout_seconds
    sessions = [session for session in sessions if session.session_id]
    for session in sessions:
        session.is_draining = True
    enclosing = {hold.acquisition for hold in context_holds()}

    def owners() -> Iterator[Owner | None]:
        for session in sessions:
            yield from (each.owner for each in acquisitions_of(session) if each.is_in_block and each not in enclosing)
        if hooks is not None:  # last, because hooks are tracked from before their locks are released
            yield from hooks.other_owners()

    while time.monotonic() < deadline and any(map(_runs_in_parallel, owners())):
        time.sleep(POLL_SECONDS)


def refuse_unless_nested(new: Acquisition) -> None:
    """Raise `ClusterClosed`, unless the caller needs the lock `new` to finish a block that is already running."""
    own = [hold.acquisition for hold in context_holds()]
    own += [other for other in acquisitions_of(new.session) if other.owner is current_owner()]
    if not _enclosing_hooks.get() and not any(other is not new and other.is_in_block for other in own):
        raise ClusterClosed(f"lock {new.name!r} was not acquired, because its cluster object is closing")


def _runs_in_parallel(owner: Owner | None) -> bool:
    """Return True if the thread or task `owner` keeps running while the current thread is blocked."""
    if isinstance(owner, threading.Thread):
        return owner.is_alive() and owner is not threading.current_thread()
    return owner is not None and (loop := owner.get_loop()).is_running() and loop is not running_loop()
