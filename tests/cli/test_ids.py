"""`coordlib ids`: reading, minting and skipping ids."""

from __future__ import annotations

import time

import pytest

from coordlib.api.ids import WINDOW_MS_MAX
from coordlib.cli import main
from coordlib.ids import DEFAULT, JS53, LAYOUTS, Layout, from_base32, from_hex
from tests.cli.conftest import Members


def lines(capsys: pytest.CaptureFixture[str]) -> list[str]:
    return capsys.readouterr().out.splitlines()


@pytest.fixture
def attached(solo: Members, monkeypatch: pytest.MonkeyPatch) -> Members:
    """Set the environment so that commands find the cluster."""
    for name, value in solo.environment.items():
        monkeypatch.setenv(name, value)
    return solo


def test_ids_of_other_systems_are_read_without_a_cluster(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["ids", "inspect", "175928847299117063", "--layout", "discord"]) == 0
    (line,) = lines(capsys)
    assert "2016-04-30T11:18:25.796Z" in line
    assert main(["ids", "inspect", "1541815603606036480", "--layout", "twitter"]) == 0
    assert "2022-06-28T16:07:40.105Z" in lines(capsys)[0]


def test_every_layout_can_be_named(capsys: pytest.CaptureFixture[str]) -> None:
    for name in LAYOUTS:
        assert main(["ids", "inspect", "1", "--layout", name]) == 0
        assert f"layout {name}" in lines(capsys)[0]
    with pytest.raises(SystemExit):
        main(["ids", "inspect", "1", "--layout", "nobody's"])


def test_minting_with_a_worker_needs_no_cluster(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """In every form, the texts sort like the numbers and can be read again."""
    for form in ("decimal", "base32", "base62", "hex"):
        assert main(["ids", "mint", "-n", "2500", "--worker", "7", "--form", form]) == 0
        minted = lines(capsys)
        assert len(set(minted)) == 2500
        assert sorted(minted) == minted
        assert main(["ids", "inspect", minted[-1], "--form", form]) == 0
        assert "worker 7," in lines(capsys)[0]


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        (["inspect", "12x"], "--form"),
        (["inspect", "-1"], ""),
        (["inspect", str(1 << 63)], "not an id"),
        (["inspect", "il", "--form", "base32"], "13"),
        (["mint", "--worker", "2000"], "1023"),
        (["mint", "-n", "-1", "--worker", "1"], "-n"),
        (["mint"], "--endpoints"),
        (["mint", "--worker", "1", "--name", "orders"], "--name"),
        (["inspect", "1", "--layout", "js53", "--name", "orders"], "--layout"),
        (["skip"], "--original-is-stopped"),
        (["skip", "--original-is-stopped", "--not-before", "yesterday"], "2026-01-31T"),
        (["skip", "--original-is-stopped", "--not-before", "2026-01-31T00:00:00"], "2026-01-31T"),
        (["skip", "--original-is-stopped", "--not-before", "1969-12-31T00:00:00Z"], "since 1970"),
    ],
)
def test_wrong_arguments_are_explained(
    arguments: list[str], word: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Standard output stays empty, so that nothing is mistaken for an id."""
    try:
        code = main(["ids", *arguments])
    except SystemExit as exit:  # argparse takes -1 for an option
        code = int(exit.code or 0)
    captured = capsys.readouterr()
    assert code == 2
    assert captured.out == ""
    assert word in captured.err


def test_minting_from_the_cluster_uses_a_worker_and_returns_it(
    attached: Members, capsys: pytest.CaptureFixture[str]
) -> None:
    """The layout is that of the generator. Later the cluster knows who minted the ids."""
    application = attached.clusters["solo"].ids("orders", layout=JS53)
    first = application.mint()
    assert main(["ids", "mint", "-n", "1000", "--name", "orders"]) == 0
    minted = [int(line) for line in lines(capsys)]
    assert len({first, *minted}) == 1001
    assert {JS53.decompose(number)[2] for number in minted} == {1}
    assert main(["ids", "inspect", str(first), "--name", "orders"]) == 0
    assert "layout js53, minted by solo" in lines(capsys)[0]
    assert main(["ids", "inspect", str(minted[0]), "--name", "orders"]) == 0
    assert "minted by ids-" in lines(capsys)[0]
    assert main(["ids", "mint", "--name", "orders", "--layout", "twitter"]) == 2
    assert "another name" in capsys.readouterr().err
    assert main(["ids", "inspect", "1", "--name", "nothing"]) == 2
    assert "no generator called 'nothing'" in capsys.readouterr().err


def test_the_layout_of_a_generator_is_found_by_its_name(
    attached: Members, capsys: pytest.CaptureFixture[str]
) -> None:
    own = Layout(time_bits=40, sequence_bits=3, worker_bits=3)
    attached.clusters["solo"].ids("own", layout=own).mint()
    assert main(["ids", "mint", "--name", "own", "--form", "hex"]) == 0
    number = from_hex(lines(capsys)[0])
    assert own.decompose(number)[2] == 1
    assert main(["ids", "mint"]) == 0  # the generator "default", with the default layout
    assert DEFAULT.decompose(int(lines(capsys)[0]))[2] == 0


def test_after_a_skip_all_windows_are_new(attached: Members, capsys: pytest.CaptureFixture[str]) -> None:
    """Running applications continue with a new lease. A repeated skip of the same time does nothing."""
    solo = attached.clusters["solo"]
    ids = solo.ids()
    before = ids.mint()
    assert main(["ids", "skip", "--original-is-stopped"]) == 0
    (line,) = lines(capsys)
    assert "skipped all windows before" in line
    assert main(["ids", "mint", "--form", "base32"]) == 0
    after = from_base32(lines(capsys)[0])
    assert (DEFAULT.time_of(after) - DEFAULT.time_of(before)).total_seconds() >= 590
    # The skip has ended the application's lease, so its next window is a new one.
    ids._ask()
    while ids.counters["leases"] < 2:
        solo.map("m").get("k")  # the reply to the lease request comes before this one
    assert (DEFAULT.time_of(ids.mint()) - DEFAULT.time_of(before)).total_seconds() >= 590
    assert main(["ids", "skip", "--original-is-stopped", "--not-before", "1000"]) == 0
    assert capsys.readouterr().err == ""
    # A second full skip also skips the windows that were granted after the first one.
    assert main(["ids", "skip", "--original-is-stopped"]) == 0
    capsys.readouterr()
    assert main(["ids", "mint", "--form", "base32"]) == 0
    again = from_base32(lines(capsys)[0])
    assert (DEFAULT.time_of(again) - DEFAULT.time_of(after)).total_seconds() >= 590


def test_skip_accepts_the_time_that_inspect_shows(
    attached: Members, capsys: pytest.CaptureFixture[str]
) -> None:
    """The ids of the original may be ahead of the clocks. Its windows reach even further, and are skipped as well."""
    ahead_ms = 3_600_000 + time.time_ns() // 1_000_000 - DEFAULT.epoch
    assert main(["ids", "inspect", str(DEFAULT.compose(ahead_ms, 0, 0))]) == 0
    shown = lines(capsys)[0].split()[1].rstrip(",")
    assert main(["ids", "skip", "--original-is-stopped", "--not-before", shown]) == 0
    capsys.readouterr()
    assert main(["ids", "mint"]) == 0
    unit, _, _ = DEFAULT.decompose(int(lines(capsys)[0]))
    assert unit > ahead_ms + WINDOW_MS_MAX
