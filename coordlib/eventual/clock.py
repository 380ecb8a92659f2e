"""
A hybrid logical clock (Kulkarni et al. 2014), which provides the timestamps of writes to eventual maps.

A *time* on this clock is one integer, with milliseconds since 1970 in its high bits and a counter in its low bits. The
counter orders the writes within a millisecond.

The clock starts from the wall clock and then advances with a monotonic clock, so it is unaffected by wall-clock jumps.
`coordlib.node.gossip` corrects it when it disagrees with the clocks of other nodes. A correction may move it backwards.
That is safe, because timestamps are only compared between writes to the same key, and `HybridClock.time` always returns
a later time than the one that the key already has.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

__all__ = ["HybridClock", "milliseconds_of", "time_of"]

_COUNTER_BITS: Final = 16  # the low bits of a time, below the milliseconds


def milliseconds_of(time: int) -> int:
    """Convert a hybrid clock time to milliseconds since 1970."""
    return time >> _COUNTER_BITS


def time_of(milliseconds: int) -> int:
    """Convert milliseconds since 1970 to the earliest hybrid clock time within that millisecond."""
    return milliseconds << _COUNTER_BITS


class HybridClock:
    """
    A hybrid logical clock, whose times combine milliseconds since 1970 with a counter.

    Args:
        monotonic_ms: A clock in milliseconds that never goes backwards.
        wall_ms: The current wall-clock time, in milliseconds since 1970.
    """

    def __init__(self, monotonic_ms: Callable[[], int], wall_ms: int) -> None:
        self._monotonic_ms = monotonic_ms
        self._offset_ms = wall_ms - monotonic_ms()
        self._last = 0  # the clock's time at the latest call of `time`

    def now_ms(self) -> int:
        """Return the current time in milliseconds since 1970."""
        return self._monotonic_ms() + self._offset_ms

    def monotonic(self, time_ms: int) -> int:
        """Convert a time on this clock, in milliseconds since 1970, to a time on the monotonic clock."""
        return time_ms - self._offset_ms

    def time(self, seen: int) -> int:
        """
        Return a timestamp for a new write to a key, which is later than `seen`, the key's current timestamp.

        If `seen` is far in the future, it only affects this result and does not advance the clock. So one node with a
        wrong clock does not drag the clocks of the others along.
        """
        self._last = max(self.now_ms() << _COUNTER_BITS, self._last + 1)
        return max(self._last, seen + 1)

    def shift(self, error_ms: int) -> None:
        """Move the clock forwards by `error_ms`, or backwards if it is negative."""
        self._offset_ms += error_ms
        if error_ms < 0:
            # Otherwise, `time` would keep counting from the wrong, later time until the clock had caught up with it.
            self._last = 0
