"""
What happens to the holders of locks when their cluster object is closed.

Closing ends the session, which hands its locks to other processes. So `close()` first asks the holders to stop, through
`Grant.should_stop`, and waits for the running blocks. It refuses new ones in the meantime, because a thread that takes
a lock in a loop would otherwise never be outside a block. Leaders and callers of `acquire()` may intend to keep their
lock for the life of the process, so it waits for them only if they check `should_stop`.

A new block registers its hold before it reads `is_draining`, and `drain_holders` sets that flag before it looks for
holds. Each block is therefore either refused or waited for.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from coordlib.api.base import Node
from coordlib.api.locks.acquisition import (
    Acquisition,
    Owner,
    acquisitions_of,
    context_holds,
    current_owner,
    describe_owner,
    has_finished,
)
from coordlib.operations.aio import running_loop
from coordlib.operations.request import OpGen, SessionState, SessionView
from coordlib.system.shutdown import wait_for_work

__all__ = ["RunningHooks", "drain_holders", "refuse_unless_nested"]

_enclosing_hooks: Final = ContextVar[tuple[object, ...]]("coordlib_enclosing_hooks", default=())


class RunningHooks:
    """A component for the hooks and tasks that `close()` waits for: those of callees and of transactions with locks."""

    def __init__(self, node: Node) -> None:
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

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Do nothing, because `drain_holders` has already waited for the hooks."""


def drain_holders(
    sessions: Iterable[SessionView], hooks: RunningHooks | None, timeout_seconds: float, *, is_exiting: bool
) -> None:
    """
    Refuse new acquisitions in `sessions`, and wait for the holders that can finish while the caller is waiting.

    Args:
        is_exiting: True if Python has joined the application's threads. The block of a daemon thread may never end, so
            only the holders that check `Grant.should_stop` are waited for.
    """
    sessions = list(sessions)
    for session in sessions:
        session.is_stopping = session.is_draining = True
    enclosing = {hold.acquisition for hold in context_holds()}

    def unfinished() -> Iterator[str]:
        for session in sessions:
            for each in acquisitions_of(session):
                if each not in enclosing and (holder := _holder_to_wait_for(each, is_exiting)) is not None:
                    yield f"lock {each.name!r} ({describe_owner(holder)}{_explain_delay(each)})"
        # Last, because hooks are tracked from before their locks are released.
        if hooks is not None and not is_exiting and hooks.are_busy():
            yield "the hooks of a transaction"

    wait_for_work(unfinished, timeout_seconds)


def refuse_unless_nested(new: Acquisition) -> None:
    """Raise `ClusterClosed`, unless the caller needs the lock `new` to finish work that `close()` is waiting for."""
    own = [hold.acquisition for hold in context_holds()]
    own += [other for other in acquisitions_of(new.session) if other.owner is current_owner()]
    is_nested = any(other.is_in_block or other.is_stoppable for other in own if other is not new)
    if not is_nested and not _enclosing_hooks.get():
        raise new.closing_error()


def _holder_to_wait_for(acquisition: Acquisition, is_exiting: bool) -> Owner | None:
    if acquisition.is_in_block and not is_exiting and _runs_in_parallel(acquisition.owner):
        return acquisition.owner
    checker = acquisition.stop_checker
    if checker is not None and acquisition.is_stoppable and not has_finished(checker) and _runs_in_parallel(checker):
        return checker
    return None


def _explain_delay(acquisition: Acquisition) -> str:
    if acquisition.session.state is SessionState.SUSPENDED:
        return ", while the cluster is not answering"
    return "" if acquisition.is_stoppable else ", which does not check grant.should_stop"


def _runs_in_parallel(owner: Owner | None) -> bool:
    """Return True if the thread or task `owner` keeps running while the current thread is blocked."""
    if isinstance(owner, threading.Thread):
        return owner.is_alive() and owner is not threading.current_thread()
    return owner is not None and (loop := owner.get_loop()).is_running() and loop is not running_loop()
