"""
Check what applications see after the release of a lock has returned, which may be before its commit.

No operation that begins afterwards may see the grant, and the answer that the lock was held must be the log's answer
too. Neither rule depends on clocks.

The only exception is a *forgotten* release: a member that has restarted since the release began became the leader, and
committed an entry while the grant was still held. The grant may then be seen until the log ends it.
"""

from __future__ import annotations

from dataclasses import dataclass

from coordlib.machine import commands
from coordlib.machine.locks import Locks
from coordlib.raft.messages import Entry
from coordlib.testing.simulation.violation import Violation
from coordlib.testing.simulation.world import World
from tests.simulation.checks.lock_model import LockModel
from tests.simulation.checks.log_model import Observed, parts_of
from tests.simulation.checks.marks import Marks

__all__ = ["Release", "ReleaseChecker"]


@dataclass(eq=False)
class Release:
    """An application's release of one grant, and what the log has made of it so far."""

    token: int
    session: int
    start_numbers: dict[str, int]  # of the members, when the release began
    is_confirmed: bool = False  # it has returned, and the cluster has said that the lock was held
    is_early: bool = False  # it was confirmed before its commit
    forgotten_index: int | None = None  # a committed entry of a restarted leader, ahead of the end of the grant
    is_committed: bool = False  # the log has ended the grant with this release, rather than in another way
    ended_ms: int | None = None  # when the log ended the grant

    @property
    def is_forgotten(self) -> bool:
        return self.is_early and self.forgotten_index is not None


class ReleaseChecker:
    """Compares what applications see after a release with the log."""

    def __init__(self, marks: Marks, locks: LockModel) -> None:
        self._marks = marks
        self._locks = locks
        self._pending: list[Release] = []  # those whose grants are still held
        self._leaders: dict[int, tuple[str, int]] = {}  # the name and the start number, by term

    # -- what the applications see

    def begin(self, world: World, session: int, token: int) -> Release:
        """Record that an application is about to release a grant."""
        release = Release(token, session, {member.name: member.start_number for member in world.up_members})
        if self._is_held(release):
            self._pending.append(release)
        else:
            release.ended_ms = world.now
        return release

    def confirm(self, release: Release) -> None:
        """Record that a release has returned, with the answer that the lock was held."""
        release.is_confirmed = True
        release.is_early = release.ended_ms is None
        if release.is_early:
            self._marks.hit("release_returned_early")
        else:
            self._check_answer(release)

    def saw_grant(self, release: Release, operation: object, began_ms: int, *, may_be_stale: bool = False) -> None:
        """
        Judge an operation that began after `release` was confirmed, and yet found the grant held.

        Args:
            may_be_stale: Whether this is a read that a deposed leader may have answered, because clocks are unbounded.
        """
        if may_be_stale and not release.is_early:
            return  # that leader need not know of a release for which it has not confirmed a copy
        began_before_end = release.ended_ms is None or began_ms <= release.ended_ms
        if not (release.is_forgotten and (began_before_end or may_be_stale)):
            raise Violation("released grant", f"{operation} saw token {release.token} after its release had returned")
        self._marks.hit("forgotten_release_seen")

    # -- what the members do

    def elected(self, leader: Observed, term: int) -> None:
        self._leaders[term] = (leader.name, leader.start_number)

    def committed(self, entry: Entry) -> None:
        """Find the releases that the leader which appended `entry` has forgotten."""
        if not self._pending or entry.term not in self._leaders:
            return
        name, start_number = self._leaders[entry.term]
        for release in self._pending:
            has_restarted = start_number != release.start_numbers.get(name, start_number)
            if has_restarted and release.forgotten_index is None:
                release.forgotten_index = entry.index

    def applied(self, process: Observed, entry: Entry) -> None:
        """Find the grants that `entry` has ended. Call this once for each command, after the model has applied it."""
        for release in [each for each in self._pending if not self._is_held(each)]:
            self._pending.remove(release)
            _, session, _, _, command = commands.unpack_entry(entry.data)
            release.is_committed = session == release.session and parts_of(command)[0] == Locks.release.number
            release.ended_ms = process.world.now
            if release.forgotten_index is not None and release.forgotten_index > entry.index:
                release.forgotten_index = None  # the restarted leader had this entry in its log
            if release.is_confirmed:
                self._check_answer(release)
                self._count_situations(process, entry, release)

    def _count_situations(self, process: Observed, entry: Entry, release: Release) -> None:
        service = process.service
        if not release.is_committed or service.term != entry.term:
            return
        if not service.is_ready:
            self._marks.hit("release_recovered_by_new_leader")
        elif any(index == entry.index for index, _ in service._confirmed_reads):
            self._marks.hit("query_waited_for_release")

    def _is_held(self, release: Release) -> bool:
        return any(claim.token == release.token and not claim.has_ended for claim in self._locks.claims)

    @staticmethod
    def _check_answer(release: Release) -> None:
        if not release.is_committed and not release.is_forgotten:
            raise Violation(
                "released grant", f"the release of token {release.token} succeeded, but the log ended it in another way"
            )
