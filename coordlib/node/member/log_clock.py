"""
The leader's source of the cluster's two kinds of time (see docs/operate/deployment.md). This module performs no I/O.

All members must reach the same result when they apply an entry, so they cannot consult their own clocks. Instead, the
leader's `RequestService` puts the time into the log:

* Each entry carries the elapsed time, which measures durations such as the TTL of a key. A new leader continues from
  the newest entry, and advances the time with its own monotonic clock.
* The date is the elapsed time plus a replicated *date offset*. The voters report their wall clocks to the leader, which
  corrects the offset when a quorum of those clocks disagrees with the date.

If a member restarts and immediately becomes the leader, the time since the last entry is not counted. The lost time is
at most half a second if a key is due to expire within eight minutes, and is never more than a minute.

Invariant: the elapsed time between two entries never exceeds what a monotonic clock measured between them, so nothing
expires early.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

__all__ = ["LogClock", "logging_interval_ms"]

BEHIND_MS_MAX: Final = 100
"""How far the cluster's wall-clock time may fall behind the members' clocks before it is corrected."""

AHEAD_MS_MAX: Final = 2000
"""
How far the cluster's wall-clock time may run ahead of the members' clocks before it is corrected.

This is larger than `BEHIND_MS_MAX`, because a delayed report makes a member's clock appear to be slow.
"""

# The bounds of `logging_interval_ms`.
INTERVAL_MS_MIN: Final = 500
INTERVAL_MS_MAX: Final = 60_000


def logging_interval_ms(left_ms: int) -> int:
    """
    Return how often an idle leader should record the time in the log, if the next expiry is `left_ms` away.

    If all members restart, the time that has passed since the last log entry is not counted, which delays the expiry.
    The interval is a thousandth of `left_ms`, within fixed bounds, so that this delay is small in comparison.
    """
    return max(INTERVAL_MS_MIN, min(left_ms // 1000, INTERVAL_MS_MAX))


class LogClock:
    """
    The clock with which a leader timestamps log entries during one term.

    It provides the cluster's elapsed time, which is monotonic, and the offset from that time to wall-clock time.

    In all methods, `now_ms` is the leader's monotonic clock.
    """

    __slots__ = ("_offset_ms", "_quorum", "_walls")

    def __init__(self, quorum: int) -> None:
        self._quorum = quorum
        self._offset_ms = 0  # elapsed time minus the monotonic clock
        self._walls: dict[str, int] = {}  # voter -> its wall clock minus the monotonic clock

    def start(self, logged_ms: int, received_ms: int) -> bool:
        """
        Start the clock, continuing from the timestamp of the newest command in the log.

        If the log has no commands, the clock starts at the current wall-clock time instead. Return False if that is not
        possible yet because fewer than a quorum of voters have reported their clocks.

        Args:
            logged_ms: The elapsed time of the newest command, or 0 if there is none.
            received_ms: The monotonic time at which that command arrived here, or a later time.
        """
        if logged_ms:
            # The command was stamped before it arrived here, so counting from its arrival cannot add too much time.
            self._offset_ms = logged_ms - received_ms
        elif len(self._walls) >= self._quorum:
            walls = sorted(self._walls.values())
            reached_by_quorum = walls[-self._quorum]  # a quorum of the clocks shows at least this
            # A clock that is far ahead of the quorum is taken to be wrong. Of the others, use the one that is furthest
            # ahead, because the delay of a report makes a clock appear to be slow.
            self._offset_ms = max([wall for wall in walls if wall <= reached_by_quorum + AHEAD_MS_MAX])
        else:
            return False
        return True

    def read(self, now_ms: int) -> int:
        """Return the cluster's elapsed time at the monotonic time `now_ms`."""
        return now_ms + self._offset_ms

    def keep_voters(self, voters: Sequence[str]) -> None:
        """Update the set of voters, and discard the clock readings of all other members."""
        self._quorum = len(voters) // 2 + 1
        self._walls = {name: offset for name, offset in self._walls.items() if name in voters}

    def observe(self, voter: str, wall_ms: int, now_ms: int) -> None:
        """Record that a voter's wall clock showed `wall_ms` at approximately the monotonic time `now_ms`."""
        self._walls[voter] = wall_ms - now_ms

    def wall_ms(self, now_ms: int) -> int | None:
        """Return the time that a quorum of the wall clocks has reached, or all those known if they are fewer."""
        walls = sorted(self._walls.values())[-self._quorum :]
        return now_ms + walls[0] if walls else None

    def corrected(self, date_offset_ms: int) -> int:
        """
        Return the offset to add to the cluster's elapsed time to obtain wall-clock time.

        The current offset, `date_offset_ms`, is kept unless a quorum of the voters' clocks agrees that it is too low or
        too high. It is then adjusted only as far as all clocks in that quorum support.

        For example, if three clocks are 0, 5 and 60 seconds ahead of the date, the date advances by 5 seconds, because
        two of the three agree that it is at least that far behind.
        """
        if len(self._walls) < self._quorum:
            return date_offset_ms
        # For each clock, the date offset with which the date would match that clock.
        offsets = sorted([wall - self._offset_ms for wall in self._walls.values()])
        # During a membership change, the leader counts its own clock even if it is not yet listed as a voter. Require
        # a majority of all the clocks, so that two disjoint quorums cannot keep undoing each other's corrections.
        quorum = max(self._quorum, len(offsets) // 2 + 1)
        earliest = offsets[-quorum]  # a quorum of the clocks shows at least this
        latest = offsets[quorum - 1]  # a quorum of the clocks shows at most this
        if date_offset_ms < earliest - BEHIND_MS_MAX:
            return earliest
        if date_offset_ms > latest + AHEAD_MS_MAX:
            return latest
        return date_offset_ms
