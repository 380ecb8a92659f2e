"""The record of what has happened to the processes of a simulation, which is shown as a timeline if it fails."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence, Set
from itertools import count
from textwrap import shorten
from typing import Final, NamedTuple

__all__ = ["RunHistory"]

LINES_MAX: Final = 40
LOCK_LINES_MAX: Final = 10  # in addition to `LINES_MAX`
TEXT_LENGTH_MAX: Final = 120


class _Event(NamedTuple):
    number: int  # orders events that happen in the same millisecond
    at_ms: int
    processes: Sequence[str]
    text: str
    is_loss: bool = False


class RunHistory:
    """A list of faults, their consequences and the latest uses of locks. Recording them has no effect on the run."""

    def __init__(self, clock: Callable[[], int]) -> None:
        self._clock = clock
        self._numbers = count()
        self._events: list[_Event] = []
        self._lock_uses: deque[_Event] = deque(maxlen=LOCK_LINES_MAX)

    def record(self, processes: Sequence[str], text: str, *, is_loss: bool = False) -> None:
        """Record that `text` has just happened to the named processes. `is_loss` marks the loss of a lock."""
        self._events.append(_Event(next(self._numbers), self._clock(), processes, text, is_loss))

    def record_lock_use(self, process: str, text: str) -> None:
        """Record a grant or a release. Only the latest are kept, and they never displace other events."""
        self._lock_uses.append(_Event(next(self._numbers), self._clock(), [process], text))

    def timeline(self, applications: Set[str]) -> list[str]:
        """
        Return a line for each event, oldest first.

        If there are too many, prefer lost locks, then other events of the `applications`, and then the most recent.
        """

        def importance(event: _Event) -> tuple[bool, bool]:
            return event.is_loss, not applications.isdisjoint(event.processes)

        shown = sorted(self._events, key=importance)[-LINES_MAX:]
        lines = []
        for event in sorted([*shown, *self._lock_uses]):
            text = shorten(event.text, TEXT_LENGTH_MAX)
            lines.append(f"{event.at_ms / 1000:9.3f} s  {', '.join(event.processes)}: {text}")
        if omitted := len(self._events) - len(shown):
            lines.append(f"  ({omitted} more not shown: assert within the application to stop the run at the mistake)")
        return lines
