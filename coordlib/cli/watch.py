"""`coordlib status --watch`: the status page in a terminal."""

from __future__ import annotations

import time
from contextlib import closing, nullcontext, suppress
from typing import Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from coordlib.api.consumers.progress import read_groups
from coordlib.config.model import ClientSettings
from coordlib.monitoring.health import format_rate
from coordlib.monitoring.observer import MonitoringClient
from coordlib.monitoring.overview import Overview, OverviewTable, take_overview

__all__ = ["draw", "watch"]

REFRESH_SECONDS: Final = 1.0
FRAME_LINES: Final = 3  # lines per table for its two borders and its header
_COLOURS: Final = {"healthy": "green", "degraded": "yellow", "unavailable": "red"}
_ROLE_STYLES: Final = {"leader": "bold cyan", "follower": "", "no answer": "red"}


def watch(settings: ClientSettings) -> int:
    """
    Redraw the cluster's status every second until Ctrl-C, even while no member responds.

    If the output is not a terminal, print each frame after the previous one.
    """
    console = Console()
    screen = Live(console=console, screen=True, auto_refresh=False) if console.is_interactive else nullcontext()
    with suppress(KeyboardInterrupt), closing(MonitoringClient(settings)) as observer, screen as live:
        while True:
            picture = draw(take_overview(observer, read_groups), console)
            if live is None:
                console.print(picture)
            else:
                live.update(picture, refresh=True)
            time.sleep(REFRESH_SECONDS)
    return 0


def draw(overview: Overview, console: Console) -> Group:
    """Render one frame, with the members, the problems, and as many rows of the other tables as fit on the screen."""
    colour = _COLOURS[overview.health]
    totals = [
        *(f"{name.capitalize()} {format_rate(rate)}/s" for name, rate in overview.rates.items()),
        *(f"{name} {value}" for name, value in overview.totals.items()),
    ]
    parts: list[RenderableType] = [
        Text.assemble(
            (f" {overview.health} ", f"reverse {colour}"), (f" {overview.cluster}: ", "bold"), overview.headline
        ),
        Text("   ".join([time.strftime("%X"), *totals]), "dim"),
        *(Text(f"! {text}", colour) for text in overview.problems),
    ]
    if members := overview.members:
        columns = ["Name", "Role", *(f">{fact}" for fact in members[0].facts), "Endpoint"]
        rows = [[member.name, member.role, *member.facts.values(), member.endpoint] for member in members]
        styles = [_ROLE_STYLES.get(member.role.partition(",")[0], "yellow") for member in members]
        parts.append(_panel(OverviewTable("Members", columns, rows), len(rows), styles))
    lines_left = console.height - len(console.render_lines(Group(*parts)))
    tables = [table for table in overview.tables if table.rows][: max(0, lines_left) // (FRAME_LINES + 2)]
    for place, table in enumerate(tables):
        row_count = min(len(table.rows), lines_left // (len(tables) - place) - FRAME_LINES)
        parts.append(_panel(table, row_count))
        lines_left -= row_count + FRAME_LINES
    return Group(*parts)


def _panel(table: OverviewTable, row_count: int, styles: list[str] | None = None) -> Panel:
    grid = Table(box=None, expand=True, pad_edge=False, header_style="dim", row_styles=styles)
    for title in table.columns:
        is_number = title.startswith(">")
        grid.add_column(title.lstrip(">"), justify="right" if is_number else "left", no_wrap=is_number)
    for row in table.rows[:row_count]:
        grid.add_row(*(Text(cell, no_wrap=True, overflow="ellipsis") for cell in row))
    is_cut = table.has_more or row_count < len(table.rows)
    title = f"{table.title} (first {row_count})" if is_cut else table.title
    border = _COLOURS["degraded"] if table.is_problem else "bright_black"
    return Panel(grid, title=Text(title, "bold default"), title_align="left", border_style=border)
