"""Tests of `coordlib maps`, `streams` and `status --watch`."""

from __future__ import annotations

import json
from datetime import date
from types import SimpleNamespace

import pytest

from coordlib import Cluster
from tests.support.command_line import CommandLine


def interrupt(*_: object) -> None:
    raise KeyboardInterrupt


@pytest.mark.slow
def test_the_map_command_and_the_application_see_the_same_values(cluster: Cluster, cli: CommandLine) -> None:
    rates = cluster.map("rates")
    cli("maps put rates eur 1.09")
    cli("maps put rates 7 1.09 --text --key-type int")
    assert rates.snapshot() == {"eur": 1.09, 7: "1.09"}
    rates[b"\xff"] = [None, b"\1", date(2026, 1, 31)]
    assert cli("maps get rates ff --key-type hex") == '[null, "01", "2026-01-31"]'
    assert json.loads(cli("maps list rates --prefix e --json")) == [{"key": "eur", "value": 1.09}]
    assert cli("maps list rates -n 1").splitlines() == ["key  value", '7    "1.09"']
    assert cli.errors == "... and more (-n)\n"
    assert cli("maps list").splitlines()[1].split()[:2] == ["rates", "3"]
    cli("maps delete rates eur")
    cli("maps get rates eur", 1)
    assert "no key 'eur'" in cli.errors


def test_bad_values_are_explained(cluster: Cluster, cli: CommandLine) -> None:
    assert "--text" in cli.refusal("maps put flags beta False")
    assert "--key-type" in cli.refusal("maps get flags x --key-type int")
    assert "JSON object" in cli.refusal("streams append order-1 Paid 7")


@pytest.mark.slow
def test_stream_appends_reads_and_follows(cluster: Cluster, cli: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    assert cli("streams append order-1 Placed {}") == "1"
    assert cli("""streams append order-1 Paid '{"amount": 7}' --expected 1""") == "2"
    cli("streams append order-1 Paid {} --expected 1", 2)
    assert json.loads(cli("streams list --json")) == [{"stream": "order-1", "version": 2, "position": 2}]
    events = json.loads(cli("streams read order-1 --backward --json"))
    assert [(event["type"], event["data"]) for event in events] == [("Paid", {"amount": 7}), ("Placed", {})]
    lines: list[str] = []

    def print_once(line: str, flush: bool) -> None:
        lines.append(line)
        interrupt()

    monkeypatch.setattr("coordlib.cli.streams.show", print_once)
    cli("streams follow --after 1 --category order", 130)
    assert json.loads(lines[0]) == {"stream": "order-1", **events[0]}


@pytest.mark.slow
def test_watch_fits_the_screen_and_does_not_interpret_markup_in_names(
    cluster: Cluster, cli: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.stream("order-1").append([("Paid", {})] * 30)
    monkeypatch.setenv("LINES", "24")
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("coordlib.cli.watch.time", SimpleNamespace(sleep=interrupt, strftime=str))
    with cluster.lock("[/red]\x1b[2J"):
        out = cli("status --watch")
    for words in ("solo leads term 1", r"[/red]\x1b[2J", "order-1"):
        assert words in out
    assert len(out.splitlines()) <= 24


@pytest.mark.slow
def test_text_from_applications_neither_controls_the_terminal_nor_forges_a_line(
    cluster: Cluster, cli: CommandLine
) -> None:
    hostile = "a\x1b[2J\x9b\u202e\r\nforged"
    cluster.map(hostile)["key"] = 1
    cluster.map("m")[hostile] = hostile
    cluster.stream(hostile).append((hostile, {}))
    with cluster.lock(hostile):
        for command in ("locks list", "maps list", "maps list m", "streams list"):
            lines = cli(command).split("\n")
            assert all(line.isprintable() for line in lines)
            assert r"a\x1b[2J\x9b\u202e\r\nforged" in lines[1]
    out = cli("maps list m --json")
    assert out.isprintable()
    assert json.loads(out) == [{"key": hostile, "value": hostile}]
