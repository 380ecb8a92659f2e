"""Tables and plots of the results. In a page, the text between `<!-- measured: NAME -->` and `<!-- end -->` comes from here."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from benchmarks.figures import median
from benchmarks.peers.rows import ROWS
from benchmarks.peers.systems import SYSTEMS

__all__ = ["PAGES", "RESULTS", "Report"]

PAGES: Final = ("README.md", "docs/start/comparison.md")
RESULTS: Final = "docs/assets/comparison.json"
OURS: Final = ("coordlib", "client")
SUMMARY: Final = ("put_leader", "put_follower", "lock", "threads", "read_stale", "outage")
RATIO_GOALS: Final = (
    ("coordlib", "put_leader", 0.8),
    ("coordlib", "put_follower", 0.8),
    ("client", "put_follower", 0.8),
    ("coordlib", "lock", 0.5),
    ("coordlib", "tasks", 0.35),
    ("coordlib", "threads", 0.4),
)
"""System, row, and the largest share of etcd's time."""
ABSOLUTE_GOALS: Final = {"lock_again": 5e-6, "idle": 1.0}
MARGIN: Final = 1.05
"""A smaller difference is a tie."""
_TEAL, _GREY, _ORANGE = "#00897b", "#9aa5ab", "#e8710a"


def _shown(row: str, value: float | None) -> str:
    if value is None:
        return "-"
    unit = ROWS[row].unit
    if unit != "s":
        forms = {"/s": "{:,.0f}/s", "%": "{:.1f} %", "MiB": "{:.0f} MiB", "index": "{:.2f}"}
        return forms[unit].format(value)
    value = float(f"{value:.2g}")
    factor, name = (1, "s") if value >= 0.1 else (1e3, "ms") if value >= 1e-4 else (1e6, "µs")
    return f"{value * factor:g} {name}"


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A Markdown table that is also aligned in a terminal."""
    lines = [head, *rows]
    widths = [max(3, *map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])])
    cells = ([line[0].ljust(widths[0]), *map(str.rjust, line[1:], widths[1:])] for line in lines)
    return "\n".join(f"| {' | '.join(line)} |" for line in cells)


class Report:
    def __init__(self, results: dict[str, Any]) -> None:
        self._results = results
        self._systems = list(results["systems"])
        self._values = {
            (system, row): median(rounds)
            for system, measured in results["systems"].items()
            for row, rounds in measured["rows"].items()
            if rounds
        }
        self._rows = [row for row in ROWS if any((system, row) in self._values for system in self._systems)]

    def _cell(self, system: str, row: str) -> str:
        if self._results["systems"].get(system, {"rows": {}})["rows"].get(row, []) is None:
            return "failed"
        return _shown(row, self._values.get((system, row)))

    def _ratio(self, system: str, other: str, row: str) -> float:
        """Return the cost of one system as a multiple of the other's; 0 if one was not measured."""
        ours, theirs = self._values.get((system, row)), self._values.get((other, row))
        return ROWS[row].cost(ours) / ROWS[row].cost(theirs) if ours and theirs else 0

    def _figures(self, systems: Sequence[str], rows: Sequence[str]) -> str:
        return _table(
            ["", *(SYSTEMS[system].title for system in systems)],
            ([ROWS[row].title, *(self._cell(system, row) for system in systems)] for row in rows),
        )

    def table(self) -> str:
        return self._figures(self._systems, self._rows)

    def summary(self) -> str:
        systems = [system for system in self._systems if system != "client"]
        counts = [f"{title} in {len(rows)}" for title, rows in self._wins().items()]
        wins = f" Of all {len(self._rows)} rows, others beat coordlib: {', '.join(counts)}." if counts else ""
        cores = self._results["machine"]["cores"]
        return f"{self._figures(systems, SUMMARY)}\n\nOne run on {cores} cores, on loopback.{wins}{self._warning()}"

    def _wins(self) -> dict[str, dict[str, float]]:
        wins: dict[str, dict[str, float]] = {}
        for system in self._systems:
            for row in self._rows:
                if system not in OURS and (ratio := self._ratio("coordlib", system, row)) > MARGIN:
                    wins.setdefault(SYSTEMS[system].title, {})[row] = ratio
        return wins

    def wins(self) -> str:
        lines = []
        for title, rows in self._wins().items():
            lines += [
                f"* **{title}**",
                *(f"    * {ROWS[row].title}: {ratio:.1f} x better" for row, ratio in rows.items()),
            ]
        return "\n".join(lines) or "No other system won a row in this run."

    def _ratio_goals(self) -> Iterator[tuple[str, str, str, float, float]]:
        for system, row, goal in RATIO_GOALS:
            if ratio := self._ratio(system, "etcd", row):
                title = "Put from a client (etcd: at a follower)" if system == "client" else ROWS[row].title
                yield title, self._cell(system, row), self._cell("etcd", row), ratio, goal

    def goals(self) -> str:
        verdict = {True: "met", False: "missed"}
        lines = [
            [title, ours, theirs, f"{ratio:.2f} x", f"{goal:g} x", verdict[ratio <= goal]]
            for title, ours, theirs, ratio, goal in self._ratio_goals()
        ]
        for row, goal in ABSOLUTE_GOALS.items():
            if value := self._values.get(("coordlib", row)):
                figures = [_shown(row, value), self._cell("etcd", row), "", _shown(row, goal)]
                lines.append([ROWS[row].title, *figures, verdict[value <= goal]])
        return _table(["", "coordlib", "etcd", "Time against etcd", "Goal: at most", ""], lines)

    def _warning(self) -> str:
        busy: int = self._results["machine"]["busy_percent"]
        return f" **Other work used {busy} % of the machine, so these figures are not reliable.**" * (
            busy > 20
        )

    def machine(self) -> str:
        lines = [
            "{cores} cores ({cpu}), {system} {kernel}.".format(**self._results["machine"]) + self._warning(),
            "Python {python}, {build}. coordlib's core is {core}.".format(**self._results["machine"]),
            *dict.fromkeys(f"{measured['versions']}." for measured in self._results["systems"].values()),
            "Measured on {date}. Rounds: {rounds} x {seconds} s.".format(**self._results),
        ]
        return "\n".join(f"* {line}" for line in lines)

    def fill(self, page: str) -> str:
        """Return the text of a page with these results in it."""
        return re.sub(
            r"(<!-- measured: (\w+) -->).*?(<!-- end -->)",
            lambda found: f"{found[1]}\n\n{getattr(self, found[2])()}\n\n{found[3]}",
            page,
            flags=re.S,
        )

    def publish(self, root: Path) -> None:
        """Write the JSON and the plots, and update the pages."""
        (root / RESULTS).write_text(json.dumps(self._results, indent=1) + "\n")
        for name in PAGES:
            (root / name).write_text(self.fill((root / name).read_text("utf-8")), "utf-8")
        for name, draw in (("comparison", self._plot_rows), ("goals", self.plot_goals)):
            self.save(draw, (root / RESULTS).with_name(f"{name}.svg"))

    def save(self, draw: Callable[[Any], Any], path: Path) -> None:
        """Write a plot."""
        pyplot = import_module("matplotlib.pyplot")
        pyplot.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "coordlib", "font.size": 9})
        figure = draw(pyplot)
        for axes in figure.axes:
            axes.invert_yaxis()
            axes.spines[["top", "right", "bottom"]].set_visible(False)
            axes.set_xticks([])
            axes.margins(x=0.25)
        path.parent.mkdir(exist_ok=True)
        figure.savefig(path, metadata={"Date": None})

    def _plot_rows(self, pyplot: Any) -> Any:
        lines = (len(self._rows) + 1) // 2
        figure = pyplot.figure(figsize=(8, 1.5 * lines), layout="constrained")
        for number, row in enumerate(self._rows, 1):
            axes = figure.add_subplot(lines, 2, number)
            bars = axes.barh(
                [SYSTEMS[system].title for system in self._systems],
                [self._values.get((system, row), 0) for system in self._systems],
                color=[_TEAL if system in OURS else _GREY for system in self._systems],
            )
            axes.bar_label(bars, [self._cell(system, row) for system in self._systems], padding=3)
            hint = " (more is better)" if ROWS[row].unit == "/s" else ""
            axes.set_title(ROWS[row].title + hint, loc="left", fontsize=9, fontweight="bold", x=-0.2)
        return figure

    def plot_goals(self, pyplot: Any) -> Any:
        titles, _, _, ratios, goals = zip(*self._ratio_goals(), strict=True)
        figure, axes = pyplot.subplots(figsize=(8, 2.6), layout="constrained")
        colours = [_TEAL if ratio <= goal else _ORANGE for ratio, goal in zip(ratios, goals, strict=True)]
        labels = [f"{title}: {ratio:.2f} x" for title, ratio in zip(titles, ratios, strict=True)]
        axes.barh(labels, ratios, color=colours)
        axes.scatter(goals, labels, marker="|", s=350, color="black", label="goal")
        axes.axvline(1, color=_GREY, linestyle="--", label="etcd")
        axes.set_title("coordlib's time against etcd's (less is better)", loc="left", fontweight="bold")
        axes.legend(frameon=False, markerscale=0.5, loc="lower right")
        return figure
