"""Tests of minters that have the same worker, because their names share a lease."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordlib.ids.layout import JS53
from coordlib.ids.minter import Minter, NeedsWait, NeedsWindow
from coordlib.ids.ticks import LeaseTicks

START = 1_000_000
UNIT_NS = JS53.unit_ms * 1_000_000


class Process:
    """Minters with one lease and one clock, whose id times begin at the given units."""

    def __init__(self, *now_units: int) -> None:
        self.now_ns = 0
        self.minters = [Minter(JS53, clock_ns=lambda: self.now_ns) for _ in now_units]
        ticks = LeaseTicks()
        for minter, now_unit in zip(self.minters, now_units, strict=True):
            minter.install(7, START, START + 1000, now_unit, ticks)


@given(st.lists(st.tuples(st.integers(0, 2), st.sampled_from([None, 0, 1, 300]), st.integers(0, UNIT_NS)), max_size=60))
def test_no_id_is_minted_under_two_names(steps: list[tuple[int, int | None, int]]) -> None:
    process = Process(START, START, START + 2)
    minted: list[list[int]] = [[], [], []]
    for index, count, pause_ns in steps:
        process.now_ns += pause_ns
        minter = process.minters[index]
        minted[index] += [minter.mint()] if count is None else minter.mint_many(count)
    assert all(numbers == sorted(numbers) for numbers in minted)
    assert len({number for numbers in minted for number in numbers}) == sum(map(len, minted))


def test_many_names_that_mint_slowly_stay_on_time() -> None:
    process = Process(*[START] * 200)
    assert {JS53.decompose(minter.mint())[0] for minter in process.minters} == {START}


def test_a_name_whose_clock_is_behind_follows_the_others_instead_of_waiting() -> None:
    behind, ahead = Process(START, START + 500).minters
    assert ahead.mint() < behind.mint()


def test_a_name_whose_clock_is_beyond_its_window_does_not_stop_the_others() -> None:
    healthy, stranded = Process(START, START + 10**6).minters
    with pytest.raises(NeedsWindow):
        stranded.mint()
    assert JS53.decompose(healthy.mint())[0] == START


def test_the_names_share_the_rate_of_the_layout() -> None:
    first, second = Process(START, START).minters
    first.mint_many(first.block_max)
    with pytest.raises(NeedsWait):
        second.mint_many(second.block_max)
