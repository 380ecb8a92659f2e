"""
How `Cluster.close` decides whether to wait for a lock to be released, and whether it may release that lock itself.

Closing asks holders to stop, through `Grant.should_stop`. Reporting the grant as lost, or cancelling the task, would
make a short block abandon work that it could finish. The end of the main thread is no such signal, because many
programs start their workers and then let it end.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

from coordlib.api.activities import Activities, Activity, ActivityKind
from coordlib.api.locks.deadlocks import LockClaim
from coordlib.api.owners import Owner, can_run, current_owner, describe_owner, has_finished, runs_in_parallel
from coordlib.operations.request import SessionState, SessionView

__all__ = ["LockActivity"]


class _AcquisitionView(LockClaim, Protocol):
    """The part of an `Acquisition`, which is one request for a lock and the resulting grant, that is used here."""

    is_leadership: bool
    stop_checker: Owner | None  # the last thread or task that checked `grant.should_stop`

    @property
    def session(self) -> SessionView: ...

    @property
    def lost(self) -> bool: ...

    @property
    def is_in_block(self) -> bool: ...

    @property
    def is_held_in_context(self) -> bool: ...

    @property
    def running_owners(self) -> list[Owner | None]: ...

    def revoke(self, *, is_in_use: bool, is_exiting: bool) -> None: ...

    def waits_for(self, others: Collection[LockClaim]) -> bool: ...

    def notify_stop_listeners(self) -> None: ...


class LockActivity(Activity):
    """
    The record of an acquisition that tells `Cluster.close` whether to wait for the release.

    * A `with` block releases its lock when its work is done, so `close()` waits for the block.
    * A caller of `acquire()` or `campaign()` may intend to keep the lock for the life of the process. `close()` waits
      only if the holder checks `grant.should_stop`, which becomes True when closing begins.
    * When the process exits, only daemon threads are left, and they may never finish. `close()` then waits only for
      holders that check `should_stop`, even if they use a `with` block.
    """

    def __init__(self, record: Activities, acquisition: _AcquisitionView) -> None:
        # Only a running handler admits new locks. If blocks did too, threads would keep locking while a holder stops.
        may_help = () if acquisition.is_leadership else (ActivityKind.HANDLER,)
        super().__init__(record, ActivityKind.APPLICATION, acquisition.name, may_help=may_help)
        self._acquisition = acquisition

    def end(self) -> None:
        """Remove this activity from the record, because the lock has been released or lost."""
        super().end()
        self._acquisition.notify_stop_listeners()

    def ask_to_stop(self) -> None:
        if self._record.is_closing:  # holders continue if only the handlers are being stopped
            self._acquisition.notify_stop_listeners()

    @property
    def _live_stop_checker(self) -> Owner | None:
        """The last thread or task that checked `should_stop`, or None if there is none or it has finished."""
        checker = self._acquisition.stop_checker
        return None if checker is None or has_finished(checker) else checker

    @property
    def owner(self) -> Owner | None:
        """
        The thread or task that is expected to release the lock, which need not be the one that acquired it.

        This is the owner of the `with` block, if that can keep running while `close()` blocks the current thread.
        Otherwise, a thread or task that checks `should_stop` is preferred.
        """
        owner = self._acquisition.owner
        if owner is not None and self._acquisition.is_in_block and runs_in_parallel(owner):
            return owner
        return self._live_stop_checker or owner

    @property
    def is_running(self) -> bool:
        """True if the lock is held, and its holder can be expected to release it."""
        acquisition = self._acquisition
        if not acquisition.was_granted or acquisition.lost:
            return False
        return acquisition.is_in_block or self._live_stop_checker is not None

    @property
    def is_awaited_at_exit(self) -> bool:
        return self._live_stop_checker is not None

    @property
    def encloses_caller(self) -> bool:
        """True if the caller of `close()` holds the lock itself, or has inherited the holder's context."""
        return self.owner is current_owner() or self._acquisition.is_held_in_context

    @property
    def runs_in_parallel(self) -> bool:
        """True if the owner can continue while the current thread is blocked."""
        # Unlike the base class, ignore whether the owning task has finished. The block may be inside an async
        # generator, which another task can continue.
        owner = self.owner
        return owner is not None and runs_in_parallel(owner)

    def needs_lock(self, *, is_exiting: bool) -> bool:
        """Return True if a block, a transaction, or another thread or task that checks `should_stop` has the lock."""
        if not self._acquisition.is_holder:
            return False
        # At exit, a block whose thread has finished, or whose event loop has stopped, will never continue.
        if any(not is_exiting or owner is None or can_run(owner) for owner in self._acquisition.running_owners):
            return True
        checker = self._live_stop_checker
        if checker is None or not can_run(checker):
            return False
        # A holder that calls `close()` itself has finished, unless an earlier call has already left it its lock.
        return self._acquisition.lost or not self.encloses_caller

    def revoke_lock(self, *, is_exiting: bool) -> None:
        self._acquisition.revoke(is_in_use=self.needs_lock(is_exiting=is_exiting), is_exiting=is_exiting)

    def depends_on(self, others: Collection[Activity]) -> bool:
        """Return True if this request for the lock cannot be granted until one of `others` releases a lock."""
        acquisitions = [other._acquisition for other in others if isinstance(other, LockActivity)]
        return self._acquisition.waits_for(acquisitions)

    def describe(self) -> str:
        owner = self.owner
        details = [] if owner is None else [describe_owner(owner)]
        if self._acquisition.session.state is SessionState.SUSPENDED:
            details.append("while the cluster is not answering")
        else:
            if self._live_stop_checker is None:
                details.append("which does not check grant.should_stop")
            details.append("where any loop over a watch or subscription needs .stop_with(grant)")
        return f"lock {self.name!r} ({', '.join(details)})"
