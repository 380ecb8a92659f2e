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
from collections.abc import Iterable
from typing import Final

from coordlib.api.locks.acquisition import Acquisition, Owner, acquisitions_of, context_holds, current_owner
from coordlib.errors import ClusterClosed
from coordlib.operations.aio import running_loop
from coordlib.operations.request import SessionView

__all__ = ["drain_blocks", "refuse_unless_nested"]

POLL_SECONDS: Final = 0.01


def drain_blocks(sessions: Iterable[SessionView], timeout_seconds: float) -> None:
    """Refuse new acquisitions in `sessions`, and wait for the blocks that can finish while the caller is waiting."""
    deadline = time.monotonic() + timeout_seconds
    sessions = [session for session in sessions if session.session_id]
    for session in sessions:
        session.is_draining = True
    enclosing = {hold.acquisition for hold in context_holds()}
    while time.monotonic() < deadline and any(
        acquisition.is_in_block and acquisition not in enclosing and _runs_in_parallel(acquisition.owner)
        for session in sessions
        for acquisition in acquisitions_of(session)
    ):
        time.sleep(POLL_SECONDS)


def refuse_unless_nested(new: Acquisition) -> None:
    """Raise `ClusterClosed`, unless the caller needs the lock `new` to finish a block that is already running."""
    own = [hold.acquisition for hold in context_holds()]
    own += [other for other in acquisitions_of(new.session) if other.owner is current_owner()]
    if not any(other is not new and other.is_in_block for other in own):
        raise ClusterClosed(f"lock {new.name!r} was not acquired, because its cluster object is closing")


def _runs_in_parallel(owner: Owner | None) -> bool:
    """Return True if the thread or task `owner` keeps running while the current thread is blocked."""
    if isinstance(owner, threading.Thread):
        return owner.is_alive() and owner is not threading.current_thread()
    return owner is not None and (loop := owner.get_loop()).is_running() and loop is not running_loop()
