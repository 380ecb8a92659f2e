"""Tests of the ledger of transaction outcomes, a sorted map that needs little more memory than its records."""

from __future__ import annotations

import random
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordlib.errors import InvariantViolation
from coordlib.machine.outcome_ledger import RECORD_BYTES, Ledger, Line

LINE = Line(1, 7, -1)


def gtid(number: int) -> bytes:
    return number.to_bytes(16)


def copy(ledger: Ledger) -> Ledger:
    other = Ledger()
    for data in ledger.view().chunks():
        other.load(data)
    return other


@given(st.lists(st.tuples(st.integers(0, 40), st.booleans()), max_size=80), st.sampled_from([2, 3, 5]))
def test_a_ledger_behaves_like_a_sorted_dict(steps: list[tuple[int, bool]], records_max: int) -> None:
    model: dict[bytes, Line] = {}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coordlib.machine.outcome_ledger._BLOCK_BYTES_MAX", records_max * RECORD_BYTES)
        ledger = Ledger()
        for number, is_drop in steps:
            if is_drop and model:
                assert ledger.first() == min(model)
                ledger.remove_first()
                del model[min(model)]
            elif gtid(number) not in model:
                line = Line(number % 8, number * 1000, number - 1)
                ledger.insert(gtid(number), line)
                model[gtid(number)] = line
            for each in (ledger, copy(ledger)):
                assert each.check_invariants() == sorted(model)
                assert len(each) == len(model)
                assert each.first() == min(model, default=None)
        for number in range(41):
            assert ledger.get(gtid(number)) == model.get(gtid(number))
            following = [key for key in sorted(model) if key > gtid(number)]
            assert [ledger.after(gtid(number), limit) for limit in (1, 3, 99)] == [
                following[:1],
                following[:3],
                following,
            ]
        assert ledger.after(None, 99) == sorted(model)


def test_a_line_with_the_largest_field_values_fits() -> None:
    ledger = Ledger()
    line = Line(7, (1 << 48) - 1, 4095)
    ledger.insert(b"\xff" * 16, line)
    assert ledger.get(b"\xff" * 16) == line
    with pytest.raises(InvariantViolation, match="already"):
        ledger.insert(b"\xff" * 16, line)


@pytest.mark.slow
def test_a_record_needs_under_26_bytes_even_if_inserted_slightly_out_of_order() -> None:
    rng = random.Random(1)
    ledger = Ledger()
    numbers = list(range(100_000))
    for number in sorted(numbers, key=lambda number: number + rng.random() * 50):
        ledger.insert(gtid(number), LINE)
    blocks = ledger._blocks
    assert ledger.check_invariants() == [gtid(number) for number in numbers]
    size = sum(sys.getsizeof(block) + sys.getsizeof(block[:16]) + 16 for block in blocks)
    assert size < 26 * len(numbers)


def test_a_view_is_not_affected_by_later_writes() -> None:
    ledger = Ledger()
    for number in range(0, 6000, 2):
        ledger.insert(gtid(number), LINE)
    taken = ledger.view()
    before = list(taken.chunks())
    for number in range(1, 6000, 2):
        ledger.insert(gtid(number), LINE)
    for _ in range(1000):
        ledger.remove_first()
    assert list(taken.chunks()) == before
    assert [len(data) // RECORD_BYTES for data in before] == [1024, 1024, 952]
    assert list(copy(ledger).view().chunks()) == list(ledger.view().chunks())


@pytest.mark.parametrize(
    "data", [bytes(RECORD_BYTES - 1), gtid(2) + bytes(8) + gtid(1) + bytes(8), gtid(2) + bytes(8) + gtid(2) + bytes(8)]
)
def test_malformed_records_are_refused(data: bytes) -> None:
    ledger = Ledger()
    with pytest.raises(ValueError, match="ledger"):
        ledger.load(data)
    ledger.load(gtid(5) + bytes(8))
    with pytest.raises(ValueError, match="order"):
        ledger.load(gtid(4) + bytes(8))
