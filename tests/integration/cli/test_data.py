"""Tests of `coordlib maps`, `streams` and `status --watch`."""

from __future__ import annotations

import io
import json
import shlex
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


@pytest.mark.parametrize(
    "key", [42, -7, "42", "007", "0xff", '"a"', "'a'", "'", "a\nb", " a", "", b"\xff", b"B", b""], ids=repr
)
def test_a_key_can_be_used_as_it_is_listed(key: int | str | bytes, cluster: Cluster, cli: CommandLine) -> None:
    flags = cluster.map("flags")
    for options in ("", "--json"):
        flags[key] = 1
        listing = cli(f"maps list flags {options}")
        shown = json.loads(listing)[0]["key"] if options else listing.splitlines()[1].removesuffix("1").rstrip()
        word = shlex.quote(str(shown))
        cli(f"maps put flags {word} 2")
        assert flags.snapshot() == {key: 2}
        assert cli(f"maps get flags {word}") == "2"
        cli(f"maps delete flags {word}")
        assert flags.snapshot() == {}


def test_a_new_key_gets_the_type_of_the_other_keys(cluster: Cluster, cli: CommandLine) -> None:
    for name, old, new in (("int", 7, 42), ("str", "a", "42"), ("bytes", b"a", b"B")):
        cluster.map(name)[old] = 1
        cli(f"maps put {name} 42 2")
        assert cluster.map(name).snapshot() == {old: 1, new: 2}
    assert "--key-type" in cli.refusal("maps put int 042 3")
    cli("maps put empty 42 2")
    assert "--key-type int" in cli.errors
    assert cluster.map("empty").snapshot() == {"42": 2}


def test_a_key_with_two_meanings_needs_its_type(cluster: Cluster, cli: CommandLine) -> None:
    both = cluster.map("both")
    both[42] = 1
    both["42"] = 2
    assert cli("maps list both").split() == ["key", "value", "42", "1", "'42'", "2"]
    for line in ("get both 42", "put both 42 3", "delete both 42", "put both 43 3"):
        assert "--key-type int" in cli.refusal(f"maps {line}")
    assert both.snapshot() == {42: 1, "42": 2}
    assert cli("""maps get both "'42'" --key-type str""") == "2"
    cli("maps delete both 42 --key-type STR")
    assert cli("maps get both 42") == "1"


def test_a_prefix_selects_keys_of_every_type(cluster: Cluster, cli: CommandLine) -> None:
    for key in (4, 14, 42, b"\x14", b"\x42", "14", "4a"):
        cluster.map("m")[key] = 0
    assert cli("maps list m --prefix 4").split()[2::2] == ["4", "42", "0x42", "4a"]


def test_standard_input_is_utf_8_with_an_optional_byte_order_mark(
    cluster: Cluster, cli: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO('"é"\r\n'.encode("utf-8-sig"))))
    cli("maps put m k -")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO('"è"'.encode("latin-1"))))
    assert "not UTF-8" in cli.refusal("maps put m k -")
    assert cluster.map("m")["k"] == "é"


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
