"""The layout and file format that all plots of the benchmarks share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import matplotlib
from matplotlib.figure import Figure

__all__ = ["panels", "save"]

_SIZE_INCHES: Final = (9, 2.8)


def panels(
    titles: Sequence[str],
    x_label: str,
    x_values: Sequence[float],
    lines: Mapping[str, Sequence[Sequence[float]]],
    *,
    marker: str = "",
) -> Figure:
    """
    Return a figure with one panel for each title.

    `lines` maps the label of each line to its samples. There is one sample per x value, with one number per panel.
    """
    figure = Figure(figsize=_SIZE_INCHES, layout="constrained")
    for index, title in enumerate(titles):
        axes = figure.add_subplot(1, len(titles), index + 1, title=title, xlabel=x_label)
        for label, samples in lines.items():
            axes.plot(x_values, [sample[index] for sample in samples], label=label, marker=marker, linewidth=1)
        axes.set_ylim(0, axes.dataLim.ymax * 1.1)
        axes.grid(alpha=0.3)
    if len(lines) > 1:
        figure.legend(handles=figure.axes[0].get_lines(), loc="outside lower center", ncols=len(lines), frameon=False)
    return figure


def save(figure: Figure, path: Path) -> None:
    """Write `figure` as an SVG file with searchable text, and without a date or random ids to clutter its diffs."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "coordlib"}):
        figure.savefig(path, metadata={"Date": None, "Creator": None})
