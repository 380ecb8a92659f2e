"""The demo on a terminal: events in colour, and a panel below them that is redrawn in place. Needs `rich`."""

from __future__ import annotations

import time
from typing import Any, Final, TextIO

from rich.console import Console, Group, RenderableType
from rich.live_render import LiveRender
from rich.panel import Panel
from rich.table import Column, Table
from rich.text import Text

from examples.demo.view import Curve, View

__all__ = ["Screen"]

_ROLE_STYLES: Final = {"leader": "bold green", "follower": ""}


class Screen(View):
    def __init__(self, names: list[str], out: TextIO) -> None:
        super().__init__(names, out)
        self._console = Console(file=out, markup=False, highlight=False)
        # Not `rich.live.Live`: that hides the cursor, and a killed demo could not show it again.
        self._panel: LiveRender | None = None

    def event(self, text: str, *, is_bad: bool = False, is_good: bool = False) -> None:
        row = Table.grid(Column(style="dim", no_wrap=True), Column(overflow="fold"), padding=(0, 1))
        row.add_row(self._stamp(), Text(text, "bold red" if is_bad else "green" if is_good else ""))
        self._print(row)

    def line(self, text: str = "") -> None:
        line = Text(text)
        for pattern, style in (("^proved:", "bold green"), ("^FAILED:.*", "bold red"), (r"\(.*\)$", "dim")):
            line.highlight_regex(pattern, style)
        self._print(line)

    def status(self, statuses: dict[str, dict[str, Any]], counts: str) -> None:
        numbers = (Column(title, justify="right") for title in ("term", "commit", "applied", "behind"))
        table = Table("member", Column("role", width=13), *numbers, box=None, header_style="dim")
        newest = max((status.get("commit_index", 0) for status in statuses.values()), default=0)
        for name in self._names:
            status = statuses.get(name)
            if status is None:
                table.add_row(name, "down", style="bold red")
            elif "term" not in status:
                table.add_row(name, "starting", style="yellow")
            else:
                role, applied = status["role"], status["applied_index"]
                figures = (status["term"], status["commit_index"], applied, max(0, newest - applied))
                table.add_row(
                    name, role, *map("{:,}".format, figures), style=_ROLE_STYLES.get(role, "yellow")
                )
        panel = LiveRender(Group(self._framed_curve(time.monotonic_ns()), table, f" {counts}", ""))
        self._print(panel)
        self._panel = panel

    def show_curve(self) -> None:
        self._print(self._framed_curve(None))

    def _framed_curve(self, now_ns: int | None) -> Panel:
        blocks = " .#" if self._console.options.ascii_only else " ▁▂▃▄▅▆▇█"
        *bars, marks = self.curve.draw(self._console.width - 4, blocks=blocks, now_ns=now_ns)
        text = Text.assemble(
            ("\n".join(bars), "cyan"), "\n", (marks, "bold red"), no_wrap=True, overflow="crop"
        )
        return Panel(text, title=Curve.TITLE, title_align="left", border_style="dim")

    def _print(self, content: RenderableType) -> None:
        with self._console:  # one write, so that nothing flickers
            if self._panel is not None:
                self._console.control(self._panel.position_cursor())
                self._panel = None
            self._console.print(content)
