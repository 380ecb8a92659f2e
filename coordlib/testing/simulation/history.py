"""The record of what has happened to the processes of a simulation, which is shown as a timeline if it fails."""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from textwrap import shorten
from typing import Final, NamedTuple

__all__ = ["RunHistory"]

LINES_MAX: Final = 40
TEXT_LENGTH_MAX: Final = 120


class _Event(NamedTuple):
    at_ms: int
    processes: Sequence[str]
    text: str
    is_loss: bool


class RunHistory:
    """A list of faults and their consequences. Recording them has no effect on the run."""

    def __init__(self, clock: Callable[[], int]) -> None:
        self._clock = clock
        self._events: list[_Event] = []

    def record(self, processes: Sequence[str], text: str, *, is_loss: bool = False) -> None:
        """Record that `text` has just happened to the named processes. `is_loss` marks the loss of a lock."""
        self._events.append(_Event(self._clock(), processes, text, is_loss))

    def timeline(self, applications: Set[str]) -> list[str]:
        """
        Return a line for each event, oldest first.

        If there are too many, prefer lost locks, then other events of the `applications`, and then the most recent.
        """

        def importance(index: int) -> tuple[bool, bool]:
            event = self._events[index]
            return event.is_loss, not applications.isdisjoint(event.processes)

        shown = sorted(range(len(self._events)), key=importance)[-LINES_MAX:]
        lines = []
        for index in sorted(shown):
            at_ms, processes, text, _ = self._events[index]
            lines.append(f"{at_ms / 1000:9.3f} s  {', '.join(processes)}: {shorten(text, TEXT_LENGTH_MAX)}")
        if omitted := len(self._events) - len(shown):
            lines.append(f"  ({omitted} more not shown: assert within the application to stop the run at the mistake)")
        return lines
