"""
Resuming background work after the thread or task that ran it has gone.

*Background work* is what a cluster object keeps doing for the application, such as calling the callback of a watch
(see `api.managed.Background`). The `Runtime`, which holds a cluster object's state in one process, uses this module to
start that work again in two cases:

* The runtime launches a new driver, for example in a forked child or after a restart. It first marks all the work as
  paused, and resumes the work once the new driver has begun.
* An event loop shuts down and cancels the work's task, as at the end of `asyncio.run`.

Work that runs in a task needs an event loop, so it stays paused until the cluster object is next used in one.
"""

from __future__ import annotations

from collections.abc import Collection

from coordlib.api.managed import Background
from coordlib.operations.aio import asyncio, running_loop

__all__ = ["BackgroundWork"]


class BackgroundWork:
    """
    A record of which background work is paused in this process, and is waiting to be resumed.

    Args:
        work: All background work of the cluster object. This is a live collection, to which each item adds itself
            when it starts, and from which it removes itself when it stops.

    Attributes:
        loop: The first event loop that used the runtime. Once that loop is closed, the next loop replaces it.
    """

    def __init__(self, work: Collection[Background]) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self._work = work
        # An ordered set. Every value is True, so that `pop` shows whether the work was still in it.
        self._paused: dict[Background, bool] = {}

    def pause_all(self) -> None:
        """Mark all background work as paused, because the driver that it ran on has stopped."""
        self._paused = dict.fromkeys(list(self._work), True)  # copied first, because other threads may change it

    def resume(self, *, in_loop: bool) -> None:
        """Resume the paused work. Work that runs in a task stays paused unless the caller is in an event loop."""
        for work in list(self._paused):
            if not in_loop and work.needs_loop:
                continue
            # Several threads may get here at once, but only the one that removes the work resumes it.
            if self._paused.pop(work, False):
                work._resume()

    def enter_loop(self) -> None:
        """Remember the running event loop, if there is one, and resume the work that was waiting for a loop."""
        if self.loop is None or self.loop.is_closed():
            self.loop = running_loop()
            # If there was a previous loop, it cancelled its tasks when it shut down. Their work must start again.
            cancelled = [work for work in list(self._work) if work._was_cancelled]
            self._paused.update(dict.fromkeys(cancelled, True))
        if self._paused:
            self.resume(in_loop=running_loop() is not None)
