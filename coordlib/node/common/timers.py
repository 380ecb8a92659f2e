"""
The timers of one node. Sans-I/O.

Each part of a kernel owns a `Timer`, and sets it whenever it learns that it will have something to do. The kernel adds the
timers to its `TimerScheduler`. A turn of the node thread then compares the time with a single deadline, and visits no part that
has neither input nor a timer that is due.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

__all__ = ["NEVER", "Timer", "TimerScheduler"]

NEVER: Final = 1 << 62


class Timer:
    """
    The time at which a part of a node wants to run. It fires once.

    Attributes:
        at: In milliseconds on the node's clock, or NEVER. A time in the past means as soon as possible.
    """

    __slots__ = ("at", "scheduler")

    def __init__(self, at: int = NEVER) -> None:
        self.at = at
        self.scheduler: TimerScheduler | None = None

    def set(self, at: int) -> None:
        self.at = at
        if self.scheduler is not None and at < self.scheduler.deadline:
            self.scheduler.deadline = at

    def no_later_than(self, at: int) -> None:
        """Set the timer, unless it fires earlier anyway."""
        if at < self.at:
            self.set(at)


class TimerScheduler:
    """
    Calls the owners of timers that are due. There are only about a dozen timers, so it does not sort them.

    Attributes:
        deadline: No timer is due before this time. If a timer was postponed, none may be due at this time either.
    """

    def __init__(self) -> None:
        self.deadline = NEVER
        self._callbacks: dict[Timer, Callable[[int], None]] = {}

    def add(self, callbacks: Mapping[Timer, Callable[[int], None]]) -> None:
        """Add timers, each with the function to call when it fires. That function receives the time."""
        self._callbacks.update(callbacks)
        for timer in callbacks:
            timer.scheduler = self
            timer.set(timer.at)

    def remove(self, timers: Mapping[Timer, object]) -> None:
        for timer in timers:
            del self._callbacks[timer]

    def run(self, now: int) -> None:
        """Fire the timers that are due, in the order in which they were added. Each fires at most once in a call."""
        for timer, callback in self._callbacks.items():
            if timer.at <= now:
                timer.at = NEVER
                callback(now)
        self.deadline = min([timer.at for timer in self._callbacks], default=NEVER)
