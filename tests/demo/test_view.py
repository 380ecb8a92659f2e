"""The output of the demo on a terminal."""

from __future__ import annotations

import io
import sys
from typing import Any

import pytest

from examples.demo.story import open_view
from examples.demo.view import COLUMN_NS, Curve

STATUSES: dict[str, dict[str, Any]] = {
    "a": {"role": "leader", "term": 3, "commit_index": 120, "applied_index": 120},
    "b": {"role": "follower", "term": 3, "commit_index": 110, "applied_index": 100},
    "d": {"is_formed": False},
}


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_a_terminal_is_redrawn_in_place_and_keeps_the_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each line of the status is erased before other output."""
    monkeypatch.setenv("TERM", "xterm")
    out = Terminal()
    view = open_view(["a", "b", "c", "d"], out=out)
    view.status(STATUSES, "9 locks")
    view.event("killed", is_bad=True)
    view.line("the end")
    block, after = out.getvalue().split("\r")
    assert after.count("\x1b[1A\x1b[2K") == block.count("\n")
    assert "behind" in block
    assert "20" in next(line for line in block.splitlines() if "follower" in line)
    assert "killed" in after
    assert after.endswith("the end\n")


def test_a_terminal_without_rich_gets_plain_lines_and_a_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setitem(sys.modules, "rich", None)
    out = Terminal()
    open_view(["a"], out=out).event("begun", is_good=True)
    assert "coordlib[rich]" in out.getvalue() and "\x1b" not in out.getvalue()


def test_the_curve_has_a_gap_only_where_nothing_was_written() -> None:
    curve = Curve()
    for column, count in enumerate([100, 100, 0, 0, 1, 40], 500):
        curve.add_writes([column * COLUMN_NS] * count)
    curve.add_kill(502 * COLUMN_NS)
    assert curve.draw(80) == [
        " 1,000/s ##    ",
        "         ##    ",
        "         ##    ",
        "         ##   #",
        "       0 ##  .#",
        "           ^ kill -9",
    ]
    assert curve.draw(13, now_ns=507 * COLUMN_NS)[-2:] == ["       0 .# ", ""]
