"""The tables and the plot. In a page, the text between `<!-- measured: NAME -->` and `<!-- end -->` comes from here."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median
from typing import Final, Self

from benchmarks.measurements import MEASUREMENTS, Rounds

__all__ = ["PAGES", "RECORD", "ROOT", "Report", "Row", "heading"]

ROOT: Final = Path(__file__).resolve().parent.parent
PAGES: Final = ("README.md", "docs/start/comparison.md")
RECORD: Final = ROOT / "docs/assets/comparison.json"
SUMMARY: Final = ("put", "lock", "tasks", "watch", "ids", "failover", "transfer")
"""The README has the first row of these measurements."""

_LINE: Final = "{:47} {:>9} {:>10} {:>7} {:>14}  {}"
_COLOURS: Final = {"better": "#00897b", "tie": "#78858c", "-": "#78858c", "worse": "#e8710a"}
_PLOT_FACTOR_MAX: Final = 4


def _figure(value: float, unit: str) -> str:
    if unit == "/s":
        return f"{float(f'{value:.3g}'):,.0f}/s"
    value = float(f"{value:.2g}")
    if unit == "%":
        return f"{value:g} %"
    factor, name = (1, "s") if value >= 0.1 else (1e3, "ms") if value >= 1e-4 else (1e6, "µs")
    return f"{value * factor:g} {name}"


def _ratio(value: float) -> str:
    return f"{value:.2f}" if value >= 0.01 else "<0.01"


def heading(peer: str) -> str:
    """Return the line above the rows with this peer, in a terminal."""
    return _LINE.format("", "coordlib", peer, "ratio", "spread", "").rstrip()


@dataclass(frozen=True)
class Row:
    """The rounds of one row. Each round has a ratio: coordlib's figure divided by the peer's."""

    title: str
    unit: str
    peer: str
    rounds: Rounds

    @property
    def ratios(self) -> list[float]:
        return sorted(ours / theirs for ours, theirs in self.rounds)

    @property
    def costs(self) -> list[float]:
        """The ratios, turned so that less is better."""
        return sorted(1 / ratio for ratio in self.ratios) if self.unit == "/s" else self.ratios

    @property
    def verdict(self) -> str:
        """A side wins only if it wins every round. One round has no spread, and so no verdict."""
        if len(self.rounds) == 1:
            return "-"
        return "better" if self.costs[-1] < 1 else "worse" if self.costs[0] > 1 else "tie"

    def cells(self) -> list[str]:
        """Return the median figures of both sides, the median ratio, the range of the ratios, and the verdict."""
        figures = [_figure(median(side), self.unit) for side in zip(*self.rounds, strict=True)]
        spread = f"{_ratio(self.ratios[0])} to {_ratio(self.ratios[-1])}"
        return [*figures, f"{_ratio(median(self.ratios))} x", spread, self.verdict]

    def __str__(self) -> str:
        return _LINE.format(self.title, *self.cells())


def _markdown(head: Sequence[str], rows: Iterable[Row], columns: Sequence[int]) -> str:
    lines = [["", *head], ["---", *["---:"] * len(head)]]
    for row in rows:
        cells = row.cells()
        if row.peer != "etcd":
            cells[1] = f"{row.peer}: {cells[1]}"
        lines.append([row.title, *(cells[column] for column in columns)])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


@dataclass
class Report:
    """
    The results of a run.

    Attributes:
        conditions: The machine, the versions and the date, in a sentence.
        rounds: By the title of their row.
    """

    conditions: str
    rounds: dict[str, Rounds] = field(default_factory=dict)

    @classmethod
    def read(cls, path: Path) -> Self:
        return cls(**json.loads(path.read_text("utf-8")))

    def rows(self, names: Iterable[str] = MEASUREMENTS) -> list[Row]:
        """Return the measured rows of these measurements."""
        return [
            Row(title, measurement.unit, measurement.peer, self.rounds[title])
            for measurement in (MEASUREMENTS[name] for name in names)
            for title in measurement.titles
            if title in self.rounds
        ]

    def _blocks(self) -> Mapping[str, str]:
        summary = [row for name in SUMMARY for row in self.rows([name])[:1]]
        head = ["coordlib", "etcd", "ratio", "spread", "coordlib is"]
        return {
            "summary": _markdown([*head[:2], head[4]], summary, (0, 1, 4)),
            "table": _markdown(head, self.rows(), range(5)),
        }

    def fill(self, page: str) -> str:
        """Return the text of a page with these results in it."""
        blocks = self._blocks()
        return re.sub(
            r"(<!-- measured: (\w+) -->).*?(<!-- end -->)",
            lambda found: f"{found[1]}\n\n{blocks[found[2]]}\n\n{self.conditions}\n\n{found[3]}",
            page,
            flags=re.S,
        )

    def plot(self) -> str:
        """Return an SVG: for each row a bar up to the median ratio, and a line over the spread. The scale is logarithmic."""
        rows, middle, half_width, step = self.rows(), 560, 170, 22
        height = step * (len(rows) + 3)

        def x(cost: float) -> int:
            return middle - round(half_width * max(-1, min(1, math.log(cost, _PLOT_FACTOR_MAX))))

        def text(at: int, y: int, anchor: str, words: str) -> str:
            return f'<text x="{at}" y="{y}" text-anchor="{anchor}">{words}</text>'

        parts = [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 780 {height}" font-family="sans-serif" font-size="13">',
            '<rect width="100%" height="100%" fill="white"/>',
            text(middle - 10, 18, "end", "← the peer is better"),
            text(middle + 10, 18, "start", "coordlib is better →"),
        ]
        for cost, label in ((4, "≥ 4 x"), (2, "2 x"), (1, "equal"), (1 / 2, "2 x"), (1 / 4, "≥ 4 x")):
            parts.append(f'<path d="M{x(cost)} 28V{height - step}" stroke="#d5dadd"/>')
            parts.append(text(x(cost), height - 6, "middle", label))
        for number, row in enumerate(rows, 2):
            y, costs = step * number, row.costs
            parts += [
                text(middle - half_width - 10, y + 4, "end", f"{row.title} ({row.peer})"),
                f'<path d="M{middle} {y}H{x(median(costs))}" stroke="{_COLOURS[row.verdict]}" stroke-width="14"/>',
                f'<path d="M{x(costs[0])} {y}H{x(costs[-1])}" stroke="black"/>',
            ]
        return "\n".join([*parts, "</svg>\n"])

    def write(self, path: Path) -> None:
        """Write the rounds as JSON, and the plot beside them."""
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(asdict(self)) + "\n", "utf-8")
        path.with_suffix(".svg").write_text(self.plot(), "utf-8")

    def publish(self) -> None:
        """Put the results into the pages. Other rows stay only if they were measured under the same conditions."""
        recorded = self.read(RECORD)
        kept = recorded.rounds if recorded.conditions == self.conditions else {}
        report = Report(self.conditions, kept | self.rounds)
        report.write(RECORD)
        for page in (ROOT / name for name in PAGES):
            page.write_text(report.fill(page.read_text("utf-8")), "utf-8")
