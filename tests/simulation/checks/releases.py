"""
Check what applications see after the release of a lock has returned, which may be before its commit.

No operation that begins afterwards may see the grant. And the answer that the lock was held must be true: the log ends
the grant with that release, unless a later leader ends its session first. Neither rule depends on clocks.
"""

from __future__ import annotations

from dataclasses import dataclass

from coordlib.machine import commands
from coordlib.machine.locks import Locks
from coordlib.machine.sessions import Sessions
from coordlib.raft.messages import Entry
from coordlib.testing.simulation.violation import Violation
from tests.simulation.checks.lock_model import LockModel
from tests.simulation.checks.log_model import Observed, parts_of
from tests.simulation.checks.marks import Marks

__all__ = ["Release", "ReleaseChecker"]


@dataclass(eq=False)
class Release:
    """An application's release of one grant, and what the log has made of it so far."""

    token: int
    session: int
    term: int  # of the newest leader when the release began
    is_confirmed: bool = False  # it has returned, and the cluster has said that the lock was held
    is_early: bool = False  # it was confirmed before its commit
    is_committed: bool = False  # the log has ended the grant with this release, rather than in another way
    has_session_ended: bool = False  # the log has ended the grant along with its session
    ended_term: int | None = None  # of the entry that ended the grant

    @property
    def was_ended_by_later_leader(self) -> bool:
        return self.ended_term is not None and self.ended_term > self.term


class ReleaseChecker:
    """Compares what applications see after a release with the log."""

    def __init__(self, marks: Marks, locks: LockModel) -> None:
        self._marks = marks
        self._locks = locks
        self._pending: list[Release] = []  # those whose grants are still held
        self._term = 0  # of the newest leader

    # -- what the applications see

    def begin(self, session: int, token: int) -> Release:
        """Record that an application is about to release a grant."""
        release = Release(token, session, self._term)
        if self._is_held(release):
            self._pending.append(release)
        else:
            release.ended_term = self._term
        return release

    def confirm(self, release: Release) -> None:
        """Record that a release has returned, with the answer that the lock was held."""
        release.is_confirmed = True
        release.is_early = release.ended_term is None
        if release.is_early:
            self._marks.hit("release_returned_early")
        else:
            self._check_answer(release)

    def saw_grant(self, release: Release, operation: object, *, may_be_stale: bool = False) -> None:
        """
        Judge an operation that began after `release` was confirmed, and yet found the grant held.

        Args:
            may_be_stale: Whether this is a read that a deposed leader may have answered, because clocks are unbounded.
        """
        if may_be_stale and (not release.is_early or release.was_ended_by_later_leader):
            return  # like any stale read, it has missed an entry that another leader has committed
        raise Violation("released grant", f"{operation} saw token {release.token} after its release had returned")

    # -- what the members do

    def elected(self, term: int) -> None:
        self._term = max(self._term, term)

    def applied(self, process: Observed, entry: Entry) -> None:
        """Find the grants that `entry` has ended. Call this once for each command, after the model has applied it."""
        for release in [each for each in self._pending if not self._is_held(each)]:
            self._pending.remove(release)
            _, session, _, _, command = commands.unpack_entry(entry.data)
            number = parts_of(command)[0]
            release.is_committed = session == release.session and number == Locks.release.number
            release.has_session_ended = number in (Sessions.expire.number, Sessions.close.number)
            release.ended_term = entry.term
            if release.is_confirmed:
                self._check_answer(release)
                self._count_situations(process, entry, release)

    def _count_situations(self, process: Observed, entry: Entry, release: Release) -> None:
        service = process.service
        if release.has_session_ended:
            self._marks.hit("forgotten_release_ended_with_session")
        if not release.is_committed or service.term != entry.term:
            return
        if release.session in service.doubts.sessions:
            self._marks.hit("forgotten_release_resent")
        if not service.is_ready:
            self._marks.hit("release_recovered_by_new_leader")
        elif any(index == entry.index for index, _ in service._confirmed_reads):
            self._marks.hit("query_waited_for_release")

    def _is_held(self, release: Release) -> bool:
        return any(claim.token == release.token and not claim.has_ended for claim in self._locks.claims)

    @staticmethod
    def _check_answer(release: Release) -> None:
        was_held_until_later = release.is_early and release.has_session_ended and release.was_ended_by_later_leader
        if not release.is_committed and not was_held_until_later:
            raise Violation(
                "released grant", f"the release of token {release.token} succeeded, but the log ended it in another way"
            )
