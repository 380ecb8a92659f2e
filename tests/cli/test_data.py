"""`coordlib map`, `stream` and `status --watch`."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from datetime import date
from types import SimpleNamespace

import pytest

from coordlib.cli import main
from tests.cli.conftest import Members

Command = Callable[..., str]


@pytest.fixture
def command(solo: Members, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Command:
    for name, value in solo.environment.items():
        monkeypatch.setenv(name, value)

    def run(line: str, code: int = 0) -> str:
        assert main(shlex.split(line)) == code
        return "".join(capsys.readouterr()).strip()

    return run


def interrupt(*_: object) -> None:
    raise KeyboardInterrupt


def test_map_and_the_application_see_the_same_values(solo: Members, command: Command) -> None:
    rates = solo.clusters["solo"].map("rates")
    command("map put rates eur 1.09")
    command("map put rates 7 1.09 --text --key-type int")
    assert rates.snapshot() == {"eur": 1.09, 7: "1.09"}
    rates[b"\xff"] = [None, b"\1", date(2026, 1, 31)]
    assert command("map get rates ff --key-type hex") == '[null, "01", "2026-01-31"]'
    assert json.loads(command("map ls rates --prefix e --json")) == [{"key": "eur", "value": 1.09}]
    assert command("map ls rates -n 1").splitlines() == ["key  value", '7    "1.09"', "... and more (-n)"]
    assert command("map ls").splitlines()[1].split()[:2] == ["rates", "3"]
    command("map rm rates eur")
    assert "no key 'eur'" in command("map get rates eur", 1)


def test_bad_values_are_explained(command: Command) -> None:
    assert "--text" in command("map put flags beta False", 2)
    assert "--key-type" in command("map get flags x --key-type int", 2)
    assert "JSON object" in command("stream append order-1 Paid 7", 2)


def test_stream_appends_reads_and_follows(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    assert command("stream append order-1 Placed {}") == "1"
    assert command("""stream append order-1 Paid '{"amount": 7}' --expected 1""") == "2"
    command("stream append order-1 Paid {} --expected 1", 2)
    assert json.loads(command("stream ls --json")) == [{"stream": "order-1", "version": 2, "position": 2}]
    events = json.loads(command("stream read order-1 --backward --json"))
    assert [(event["type"], event["data"]) for event in events] == [("Paid", {"amount": 7}), ("Placed", {})]
    lines: list[str] = []

    def print_once(line: str, flush: bool) -> None:
        lines.append(line)
        interrupt()

    monkeypatch.setattr("coordlib.cli.stream.print", print_once, raising=False)
    command("stream follow --after 1 --category order", 130)
    assert json.loads(lines[0]) == {"stream": "order-1", **events[0]}


def test_watch_fits_the_screen_and_takes_names_as_text(
    solo: Members, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = solo.clusters["solo"]
    cluster.stream("order-1").append([("Paid", {})] * 30)
    monkeypatch.setenv("LINES", "24")
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("coordlib.cli.watch.time", SimpleNamespace(sleep=interrupt, strftime=str))
    with cluster.lock("[/red]\x1b[2J"):
        out = command("status --watch")
    for words in ("solo leads term 1", r"[/red]\x1b[2J", "order-1"):
        assert words in out
    assert len(out.splitlines()) <= 24
