"""Tests of `coordlib ids`: reading, minting and skipping ids."""

from __future__ import annotations

import time

import pytest

from coordlib import Cluster
from coordlib.api.ids.windows import WINDOW_MS_MAX
from coordlib.cli import main
from coordlib.ids import DEFAULT, JS53, LAYOUTS, Layout, from_base32, from_hex
from tests.support.command_line import CommandLine


def test_ids_of_other_systems_are_read_without_a_cluster(cli: CommandLine) -> None:
    assert "2016-04-30T11:18:25.796Z" in cli("ids inspect 175928847299117063 --layout discord")
    assert "2022-06-28T16:07:40.105Z" in cli("ids inspect 1541815603606036480 --layout twitter")


def test_case_is_ignored_in_choices_and_in_hexadecimal_ids(cli: CommandLine) -> None:
    assert cli("ids inspect 00000000000000FF --form HEX --layout Discord") == cli("ids inspect 255 --layout discord")


def test_every_layout_can_be_named(cli: CommandLine) -> None:
    for name in LAYOUTS:
        assert f"layout {name}" in cli(f"ids inspect 1 --layout {name}")
    with pytest.raises(SystemExit):
        main(["ids", "inspect", "1", "--layout", "nobody's"])


def test_minted_ids_are_unique_sorted_and_parseable_in_every_form(cluster: Cluster, cli: CommandLine) -> None:
    for form in ("decimal", "base32", "base62", "hex"):
        minted = cli(f"ids mint -n 2500 --form {form}").splitlines()
        assert len(set(minted)) == 2500
        assert sorted(minted) == minted
        assert "minted by ids-" in cli(f"ids inspect {minted[-1]} --name default --form {form}")


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        ("inspect 12x", "--form"),
        ("inspect -1", "not a decimal number"),
        (f"inspect {1 << 63}", "not an id"),
        ("inspect il --form base32", "13"),
        ("mint -n -1", "-n"),
        ("mint", "--endpoints"),
        ("inspect 1 --layout js53 --name orders", "--layout"),
        ("skip", "--original-is-stopped"),
        ("skip --original-is-stopped --not-before yesterday", "2026-01-31T"),
        ("skip --original-is-stopped --not-before 2026-01-31T00:00:00", "2026-01-31T"),
        ("skip --original-is-stopped --not-before 1969-12-31T00:00:00Z", "since 1970"),
    ],
)
def test_wrong_arguments_are_explained(arguments: str, word: str, cli: CommandLine) -> None:
    """Errors must not go to standard output, where a script could mistake them for ids."""
    assert word in cli.refusal(f"ids {arguments}")


def test_minting_from_the_cluster_uses_the_generators_layout_and_records_the_minter(
    cluster: Cluster, cli: CommandLine
) -> None:
    application = cluster.ids("orders", layout=JS53)
    first = application.mint()
    minted = [int(line) for line in cli("ids mint -n 1000 --name orders").splitlines()]
    assert len({first, *minted}) == 1001
    assert {JS53.decompose(number)[2] for number in minted} == {1}
    assert "layout js53, minted by solo" in cli(f"ids inspect {first} --name orders")
    assert "minted by ids-" in cli(f"ids inspect {minted[0]} --name orders")
    assert "another name" in cli.refusal("ids mint --name orders --layout twitter")
    assert "no generator called 'nothing'" in cli.refusal("ids inspect 1 --name nothing")


def test_the_layout_of_a_generator_is_found_by_its_name(cluster: Cluster, cli: CommandLine) -> None:
    own = Layout(time_bits=40, sequence_bits=3, worker_bits=3)
    cluster.ids("own", layout=own).mint()
    number = from_hex(cli("ids mint --name own --form hex"))
    assert own.decompose(number)[2] == 1
    number = int(cli("ids mint"))  # the generator "default", with the default layout
    assert DEFAULT.decompose(number)[2] == 0


def test_ids_minted_after_a_skip_come_from_new_windows(cluster: Cluster, cli: CommandLine) -> None:
    """
    `ids skip` prevents duplicate ids after a restore.

    An id generator leases a time window and mints its ids within that window. The command skips every window that may
    already have been leased, and running applications lease new ones. Skipping to a time in the past is harmless.
    """
    ids = cluster.ids()
    before = ids.mint()
    assert "skipped all windows before" in cli("ids skip --original-is-stopped")
    after = from_base32(cli("ids mint --form base32"))
    assert (DEFAULT.time_of(after) - DEFAULT.time_of(before)).total_seconds() >= 590
    # The skip has ended the application's lease, so its next window is a new one.
    ids._keeper._request_window()
    while ids.counters["leases"] < 2:
        cluster.map("m").get("k")  # the reply to the lease request comes before this one
    assert (DEFAULT.time_of(ids.mint()) - DEFAULT.time_of(before)).total_seconds() >= 590
    cli("ids skip --original-is-stopped --not-before 1000")
    assert cli.errors == ""
    # A second full skip also skips the windows that were granted after the first one.
    cli("ids skip --original-is-stopped")
    again = from_base32(cli("ids mint --form base32"))
    assert (DEFAULT.time_of(again) - DEFAULT.time_of(after)).total_seconds() >= 590


def test_skip_accepts_the_time_that_inspect_shows(cluster: Cluster, cli: CommandLine) -> None:
    """
    To avoid duplicates after a restore, an operator can inspect the newest id and pass its timestamp to `ids skip`.

    The timestamp can be in the future. The generator of that id may have minted more ids in the same time window, so
    new ids must start more than a full window after the timestamp.
    """
    ahead_ms = 3_600_000 + time.time_ns() // 1_000_000 - DEFAULT.epoch
    shown = cli(f"ids inspect {DEFAULT.compose(ahead_ms, 0, 0)}").split()[1].rstrip(",")
    cli(f"ids skip --original-is-stopped --not-before {shown}")
    unit, _, _ = DEFAULT.decompose(int(cli("ids mint")))
    assert unit > ahead_ms + WINDOW_MS_MAX
