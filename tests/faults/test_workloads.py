"""Test that the checks of the ids, bank and aggregates workloads detect violations."""

from __future__ import annotations

import random
from array import array
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.faults.rig.workloads.aggregates import judge
from tests.faults.rig.workloads.bank import judge_transfers
from tests.faults.rig.workloads.ids import compare

BITS = 3
STEP = 1 << BITS


def write_id_files(directory: Path, *files: Sequence[int], cut: int = 0) -> list[Path]:
    """Write each sequence of ids to a file, truncate the last file by `cut` bytes, and return the paths."""
    paths = []
    for number, ids in enumerate(files):
        path = directory / f"{number}.ids"
        path.write_bytes(array("q", ids).tobytes())
        paths.append(path)
    if cut:
        paths[-1].write_bytes(paths[-1].read_bytes()[:-cut])
    return paths


def ids_of(worker: int, tick: int, count: int) -> range:
    return range(tick * STEP + worker, (tick + count) * STEP + worker, STEP)


def test_unique_ids_are_counted_and_a_truncated_last_id_is_ignored(tmp_path: Path) -> None:
    first = [*ids_of(1, 0, 5), *ids_of(1, 10, 5), *ids_of(2, 20, 5)]
    second = [*ids_of(2, 0, 20), *ids_of(1, 20, 5)]
    assert compare(write_id_files(tmp_path, first, second, cut=3), BITS) == (39, 2, [])


@pytest.mark.parametrize("ids", [[9, 9], [17, 9], [*ids_of(1, 0, 5), *ids_of(1, 4, 2)]])
def test_ids_out_of_order_in_a_file_are_found(tmp_path: Path, ids: Sequence[int]) -> None:
    _, _, violations = compare(write_id_files(tmp_path, ids), BITS)
    assert any("comes after" in violation for violation in violations)


def test_a_duplicate_at_a_chunk_boundary_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.faults.rig.workloads.ids.CHUNK", 4)
    good = [*ids_of(1, 0, 8), *ids_of(1, 10, 3)]
    assert compare(write_id_files(tmp_path, good, ids_of(2, 0, 9)), BITS) == (20, 0, [])
    _, _, violations = compare(write_id_files(tmp_path, [*ids_of(1, 0, 4), *ids_of(1, 3, 4)]), BITS)
    assert any("comes after" in violation for violation in violations)


def test_the_duplicate_check_agrees_with_a_simple_set_on_random_files(tmp_path: Path) -> None:
    rng = random.Random(4)
    outcomes = set()
    for _ in range(200):
        files = [sorted({tick * STEP + rng.randrange(2) for tick in rng.sample(range(300), 12)}) for _ in range(3)]
        has_duplicate = len({number for ids in files for number in ids}) < sum(map(len, files))
        count, _, violations = compare(write_id_files(tmp_path, *files), BITS)
        assert count == sum(map(len, files))
        assert bool(violations) == has_duplicate
        outcomes.add(has_duplicate)
    assert outcomes == {True, False}


def test_half_done_and_misreported_transfers_are_violations() -> None:
    outcomes = {"a": "done", "b": "aborted", "c": "unknown", "d": "unknown", "e": "done", "f": "done"}
    notes: list[dict[str, Any]] = [{"begin": one, "stores": ["first", "map"], "amount": 5} for one in outcomes]
    notes += [{"end": number, "outcome": outcome} for number, outcome in outcomes.items()]
    # Transfers "c" and "d" have unknown outcomes. Both are valid: "c" is fully applied, and "d" not at all.
    stores = {"first": {"a": -5, "b": -5, "c": -5, "f": -5}, "map": {"b": 5, "c": 5, "f": 5, "g": 1}}
    assert judge_transfers(notes, stores).violations == [
        "a from first to map is half done: {'first': -5} (done)",
        "b was reported as aborted, but is there: {'first': -5, 'map': 5}",
        "e was acknowledged, but is missing",
        "map has g, which no teller began",
        "the total is -4, not 0",
    ]


@pytest.mark.parametrize(
    ("note", "violations"),
    [
        ({"values": ["a", "b", "c"]}, 0),
        ({"values": ["a"], "began_ns": 1}, 0),
        ({"values": ["a"]}, 1),
        ({"values": ["b", "a"]}, 1),
        ({"values": ["a", "b", "b"]}, 1),
        ({"values": ["a", "b", "x"]}, 1),
    ],
)
def test_lost_repeated_and_refused_events_of_aggregates_are_violations(note: dict[str, Any], violations: int) -> None:
    first: dict[str, Any] = {"id": "1", "values": ["a", "b"], "began_ns": 1, "ended_ns": 2}
    notes: list[dict[str, Any]] = [{"refused": "x"}, first, {**first, "began_ns": 3, "ended_ns": 4, **note}]
    assert len(judge(notes).violations) == violations
