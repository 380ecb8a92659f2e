"""
A hybrid logical clock (Kulkarni et al. 2014), for the stamps of writes.

It begins with the wall clock, and goes on with a monotonic one: a jump of the wall clock does not matter. The node corrects
it when other clocks differ (`coordlib.node.gossip`). It may then go back: stamps depend on what their writer has seen.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

__all__ = ["HybridClock", "milliseconds_of", "time_of"]

_COUNTER_BITS: Final = 16  # of a time, below the milliseconds


def milliseconds_of(time: int) -> int:
    """The milliseconds since 1970 in the time of a stamp."""
    return time >> _COUNTER_BITS


def time_of(milliseconds: int) -> int:
    """The earliest time of a stamp in this millisecond since 1970."""
    return milliseconds << _COUNTER_BITS


class HybridClock:
    """
    Args:
        monotonic_ms: Never goes back.
        wall_ms: Milliseconds since 1970, now.
    """

    def __init__(self, monotonic_ms: Callable[[], int], wall_ms: int) -> None:
        self._monotonic_ms = monotonic_ms
        self._offset_ms = wall_ms - monotonic_ms()
        self._last = 0

    def now_ms(self) -> int:
        """Milliseconds since 1970."""
        return self._monotonic_ms() + self._offset_ms

    def monotonic(self, time_ms: int) -> int:
        """When this clock shows a time, on the monotonic clock."""
        return time_ms - self._offset_ms

    def time(self, seen: int) -> int:
        """
        The time for a new stamp: unique in this process, and later than `seen`.

        If `seen` is in the far future, only this stamp is there, too.
        """
        self._last = max(self.now_ms() << _COUNTER_BITS, self._last + 1)
        return max(self._last, seen + 1)

    def shift(self, error_ms: int) -> None:
        """Show a later time from now on, or an earlier one."""
        self._offset_ms += error_ms
        if error_ms < 0:
            self._last = 0  # stamps of other keys need not be later than the last one
