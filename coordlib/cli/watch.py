"""
`coordlib status --watch`: a live view of the cluster in a terminal, drawn with the `rich` library.

It shows the same `Overview` as the status page on the web: the health, the members, and tables such as that of the
locks.
"""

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
from coordlib.monitoring.overview import MemberOverview, Overview, take_overview
from coordlib.monitoring.overview_table import OverviewTable

__all__ = ["draw", "watch"]

REFRESH_SECONDS: Final = 1.0
FRAME_LINES: Final = 3  # lines per table for its two borders and its header
ROWS_MIN: Final = 2  # a table is shown only if there is room for this many rows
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
            if live is None:  # the output is not a terminal
                console.print(picture)
            else:
                live.update(picture, refresh=True)
            time.sleep(REFRESH_SECONDS)
    return 0


def draw(overview: Overview, console: Console) -> Group:
    """Render one frame, with the members, the problems, and as many rows of the other tables as fit on the screen."""
    parts: list[RenderableType] = [*_heading(overview)]
    if overview.members:
        parts.append(_members_panel(overview.members))
    lines_left = console.height - len(console.render_lines(Group(*parts)))
    parts += _table_panels(overview.tables, lines_left)
    return Group(*parts)


def _heading(overview: Overview) -> list[Text]:
    """Return the lines at the top of the screen: the health, the totals, and any problems."""
    colour = _COLOURS[overview.health]
    badge = (f" {overview.health} ", f"reverse {colour}")
    title = Text.assemble(badge, (f" {overview.cluster}: ", "bold"), overview.headline)
    rates = [f"{name.capitalize()} {format_rate(rate)}/s" for name, rate in overview.rates.items()]
    totals = [f"{name} {value}" for name, value in overview.totals.items()]
    figures = Text("   ".join([time.strftime("%X"), *rates, *totals]), "dim")
    problems = [Text(f"! {text}", colour) for text in overview.problems]
    return [title, figures, *problems]


def _members_panel(members: list[MemberOverview]) -> Panel:
    # A member's facts are its figures, by column title. A title that begins with ">" aligns its column to the right.
    columns = ["Name", "Role", *(f">{fact}" for fact in members[0].facts), "Endpoint"]
    rows = []
    styles = []
    for member in members:
        rows.append([member.name, member.role, *member.facts.values(), member.endpoint])
        role, _, _details = member.role.partition(",")  # as in "leader, 1 of 3"
        styles.append(_ROLE_STYLES.get(role, "yellow"))
    return _panel(OverviewTable("Members", columns, rows), len(rows), styles)


def _table_panels(tables: list[OverviewTable], lines_left: int) -> list[Panel]:
    """Share `lines_left` evenly among the first non-empty tables. Lines that one does not need go to the later ones."""
    tables_max = max(0, lines_left) // (FRAME_LINES + ROWS_MIN)
    shown = [table for table in tables if table.rows][:tables_max]
    panels = []
    for index, table in enumerate(shown):
        share = lines_left // (len(shown) - index)
        row_count = min(len(table.rows), share - FRAME_LINES)
        panels.append(_panel(table, row_count))
        lines_left -= row_count + FRAME_LINES
    return panels


def _panel(table: OverviewTable, row_count: int, styles: list[str] | None = None) -> Panel:
    """Draw the first `row_count` rows of `table` in a frame. `styles`, if given, has a `rich` style for each row."""
    grid = Table(box=None, expand=True, pad_edge=False, header_style="dim", row_styles=styles)
    for title in table.columns:
        is_number = title.startswith(">")  # see `OverviewTable.columns`
        grid.add_column(title.lstrip(">"), justify="right" if is_number else "left", no_wrap=is_number)
    for row in table.rows[:row_count]:
        grid.add_row(*(Text(cell, no_wrap=True, overflow="ellipsis") for cell in row))
    is_cut = table.has_more or row_count < len(table.rows)
    title = f"{table.title} (first {row_count})" if is_cut else table.title
    border = _COLOURS["degraded"] if table.is_problem else "bright_black"
    return Panel(grid, title=Text(title, "bold default"), title_align="left", border_style=border)
