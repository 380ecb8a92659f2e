"""The output of the demo: events as they happen, the members' status, and a curve of the writes. `screen` has it in colour."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterable
from typing import Any, Final, TextIO

__all__ = ["Curve", "View"]

PLAIN_EVERY_SECONDS: Final = 1.0
COLUMN_NS: Final = 100_000_000
CURVE_HEIGHT: Final = 5


class Curve:
    """Acknowledged writes over time, and the kills. A column is a tenth of a second of the monotonic clock."""

    TITLE: Final = "acknowledged writes; a column is 0.1 s"

    def __init__(self) -> None:
        self._writes: Counter[int] = Counter()
        self._kills: list[int] = []

    def add_writes(self, times_ns: Iterable[int]) -> None:
        self._writes.update(time_ns // COLUMN_NS for time_ns in times_ns)

    def add_kill(self, time_ns: int) -> None:
        self._kills.append(time_ns // COLUMN_NS)

    def draw(self, width: int, *, blocks: str = " .#", now_ns: int | None = None) -> list[str]:
        """
        Return the lines of the curve. The last one marks the kills.

        Args:
            blocks: Characters from empty to full.
            now_ns: Show the time up to this moment. By default, show the time around the first kill.
        """
        width = max(1, width - 10)  # for the scale
        if now_ns is None:
            begin, end = min(self._kills, default=0) - width // 4, max(self._writes, default=0) + 1
        else:
            begin, end = now_ns // COLUMN_NS - width, now_ns // COLUMN_NS
        columns = range(max(begin, min(self._writes, default=end)), end)[:width]
        top, steps = max([1, *(self._writes[column] for column in columns)]), len(blocks) - 1
        # Round up, so that only a column without any write is empty.
        heights = [math.ceil(self._writes[column] * CURVE_HEIGHT * steps / top) for column in columns]
        scale = {CURVE_HEIGHT - 1: f"{top * 10**9 // COLUMN_NS:,}/s", 0: "0"}
        lines = [
            f"{scale.get(row, ''):>8} "
            + "".join(blocks[max(0, min(steps, one - row * steps))] for one in heights)
            for row in reversed(range(CURVE_HEIGHT))
        ]
        marks = ""
        for kill in self._kills:
            if kill in columns:
                place = 9 + columns.index(kill)
                marks = marks[:place].ljust(place) + "^ kill -9"
        return [*lines, marks]


class View:
    """Plain lines, for a file or a pipe."""

    def __init__(self, names: list[str], out: TextIO) -> None:
        self.curve = Curve()
        self._names = names
        self._out = out
        self._start = time.monotonic()
        self._next_status = 0.0

    def event(self, text: str, *, is_bad: bool = False, is_good: bool = False) -> None:
        """Print an event, which stays on the screen."""
        self.line(f"{self._stamp()} {text}")

    def line(self, text: str = "") -> None:
        """Print a line of the final report."""
        print(text, file=self._out, flush=True)

    def status(self, statuses: dict[str, dict[str, Any]], counts: str) -> None:
        """Show the status of the members. A member without a status is down."""
        now = time.monotonic()
        if now >= self._next_status:
            self._next_status = now + PLAIN_EVERY_SECONDS
            members = " | ".join(_short(name, statuses.get(name)) for name in self._names)
            self.event(f"{members} | {counts}")

    def show_curve(self) -> None:
        """Print the writes around the first kill."""
        self.line("\n".join([Curve.TITLE, *self.curve.draw(100), ""]))

    def _stamp(self) -> str:
        return f"[{time.monotonic() - self._start:6.2f}]"


def _short(name: str, status: dict[str, Any] | None) -> str:
    if status is None:
        return f"{name} down"
    if "term" not in status:
        return f"{name} starting"
    return f"{name} {status['role']} term {status['term']} commit {status['commit_index']} applied {status['applied_index']}"
