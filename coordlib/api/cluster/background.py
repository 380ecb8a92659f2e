"""Resuming background work, such as a watch with a callback, after a fork, a restart or a change of event loop."""

from __future__ import annotations

from collections.abc import Collection

from coordlib.api.base import Background
from coordlib.operations.aio import asyncio, running_loop

__all__ = ["BackgroundWork"]


class BackgroundWork:
    """
    A tracker for the background work, such as watch callbacks, that must be resumed after a fork or a restart.

    Args:
        work: All background work of the cluster object. Each item adds and removes itself.

    Attributes:
        loop: The first event loop that used the runtime. Once that is closed, the next one replaces it.
    """

    def __init__(self, work: Collection[Background]) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self._work = work
        self._paused: dict[Background, bool] = {}  # an ordered set

    def pause_all(self) -> None:
        """Mark all background work as paused, because the driver that it ran on has stopped."""
        self._paused = dict.fromkeys(list(self._work), True)

    def resume(self, *, in_loop: bool) -> None:
        """Resume the paused work. Work that runs in a task stays paused unless the caller is in an event loop."""
        for work in list(self._paused):
            if (in_loop or not work.needs_loop) and self._paused.pop(work, False):  # only one thread pops it
                work._resume()

    def enter_loop(self) -> None:
        """Remember the running event loop, if there is one, and resume the work that was waiting for a loop."""
        if self.loop is None or self.loop.is_closed():
            self.loop = running_loop()
            self._paused.update({work: True for work in list(self._work) if work._was_cancelled})
        if self._paused:
            self.resume(in_loop=running_loop() is not None)
