"""
The timers of a node. This module performs no I/O.

A kernel consists of components such as the session. Each component owns a `Timer`, and sets it whenever it has future
work to do. The kernel adds the timers to its `TimerScheduler`. Each iteration of the node's event loop then compares
the time with a single deadline, instead of asking every component.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

__all__ = ["NEVER", "Timer", "TimerScheduler"]

NEVER: Final = 1 << 62
"""A time that no clock reaches, which is the time of a timer that is not set."""


class Timer:
    """
    A one-shot timer that holds the time at which a component of a node needs to run.

    Attributes:
        at: The time in milliseconds on the node's clock, or NEVER. A time in the past means as soon as possible.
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
        """Set the timer to fire at `at`, unless it is already set to fire earlier."""
        if at < self.at:
            self.set(at)


class TimerScheduler:
    """
    Runs the callbacks of the timers that are due. A node has only about a dozen timers, so they are not kept sorted.

    Attributes:
        deadline: No timer is due before this time. Setting a timer to a later time does not move the deadline, so `run`
            may find that nothing is due yet. It then recomputes the deadline.
    """

    def __init__(self) -> None:
        self.deadline = NEVER
        self._callbacks: dict[Timer, Callable[[int], None]] = {}

    def add(self, callbacks: Mapping[Timer, Callable[[int], None]]) -> None:
        """Add timers, each with a callback that receives the current time when the timer fires."""
        self._callbacks.update(callbacks)
        for timer in callbacks:
            timer.scheduler = self
            timer.set(timer.at)

    def remove(self, timers: Mapping[Timer, object]) -> None:
        """Remove the timers that are the keys of `timers`, which can be the mapping that was passed to `add`."""
        for timer in timers:
            del self._callbacks[timer]

    def run(self, now: int) -> None:
        """
        Fire the timers that are due, in the order in which they were added.

        Each timer fires at most once per call.
        """
        for timer, callback in self._callbacks.items():
            if timer.at <= now:
                timer.at = NEVER
                callback(now)
        self.deadline = min([timer.at for timer in self._callbacks], default=NEVER)
