"""
The leader's source of the cluster's two times. Sans-I/O. See docs/guide/how-it-works.md.

*Elapsed time* measures durations. Each entry carries it, and only monotonic clocks advance it. The *date* is elapsed time
plus a replicated offset, which follows the wall clocks of a quorum.

Invariant: between two entries, no more time elapses than a monotonic clock has measured between them. So nothing ends early.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

__all__ = ["LogClock", "logging_interval_ms"]

BEHIND_MS_MAX: Final = 100
AHEAD_MS_MAX: Final = 2000
"""The date is corrected beyond these errors. They differ because a report that is delayed makes the date seem ahead."""

INTERVAL_MS_MIN: Final = 500
INTERVAL_MS_MAX: Final = 60_000


def logging_interval_ms(left_ms: int) -> int:
    """
    How long the log may stay without an entry, if the next thing is due in `left_ms`.

    A restart of all members loses the time since the last entry. This keeps the loss small beside the time that is left.
    """
    return max(INTERVAL_MS_MIN, min(left_ms // 1000, INTERVAL_MS_MAX))


class LogClock:
    """Each leadership has a new one. `now_ms` is the leader's monotonic clock."""

    __slots__ = ("_offset_ms", "_quorum", "_walls")

    def __init__(self, quorum: int) -> None:
        self._quorum = quorum
        self._offset_ms = 0  # elapsed time minus the monotonic clock
        self._walls: dict[str, int] = {}  # voter -> its wall clock minus the monotonic clock

    def start(self, logged_ms: int, received_ms: int) -> bool:
        """
        Go on from the newest command of the log. Returns False if there is none, and the date is not known yet.

        Elapsed time has no meaningful origin. It begins at the date of the first command.

        Args:
            logged_ms: The elapsed time of this command. 0: there is none.
            received_ms: The monotonic clock when it arrived here, or later.
        """
        if logged_ms:
            self._offset_ms = logged_ms - received_ms
        elif len(self._walls) >= self._quorum:
            walls = sorted(self._walls.values())
            # Of clocks that agree, the latest one was reported with the least delay.
            self._offset_ms = max([wall for wall in walls if wall <= walls[-self._quorum] + AHEAD_MS_MAX])
        else:
            return False
        return True

    def read(self, now_ms: int) -> int:
        """The elapsed time."""
        return now_ms + self._offset_ms

    def keep_voters(self, voters: Sequence[str]) -> None:
        """The voters have changed: only their clocks count from now on."""
        self._quorum = len(voters) // 2 + 1
        self._walls = {name: offset for name, offset in self._walls.items() if name in voters}

    def observe(self, voter: str, wall_ms: int, now_ms: int) -> None:
        """Note what a voter's wall clock shows about now."""
        self._walls[voter] = wall_ms - now_ms

    def corrected(self, date_offset_ms: int) -> int:
        """The date's offset from elapsed time. It moves only as far as a quorum of the wall clocks agrees."""
        if len(self._walls) < self._quorum:
            return date_offset_ms
        offsets = sorted([wall - self._offset_ms for wall in self._walls.values()])
        earliest, latest = offsets[-self._quorum], offsets[self._quorum - 1]
        if date_offset_ms < earliest - BEHIND_MS_MAX:
            return earliest
        return latest if date_offset_ms > latest + AHEAD_MS_MAX else date_offset_ms
