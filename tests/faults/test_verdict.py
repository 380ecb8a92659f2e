"""Test the checks of the registers workload, and other parts of the fault rig that need no running cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.faults.rig.faults import ring
from tests.faults.rig.workloads.registers_checks import (
    Contents,
    judge,
    judge_agreement,
    judge_executions,
    judge_sections,
    judge_unique,
    judge_visits,
    judge_watches,
    read_back,
)
from tests.faults.rig.workspace import Workspace, sweep
from tests.support.linearizability.history import HistoryWriter, Operation, load
from tests.support.platforms import needs_linux

EMPTY: dict[str, dict[str, Any]] = {"registers": {}, "own": {}, "unique": {}, "guarded": {}}


def _put(key: str, value: Any, status: Any = "ok") -> Operation:
    return Operation("a", "put", key, value, None, 1, None if status is None else 2, status)


def _contents(**maps: dict[str, Any]) -> Contents:
    return {**EMPTY, **maps}


def test_a_missing_acknowledged_write_is_a_violation() -> None:
    operations = [_put("unique/k", 1), _put("unique/l", 2, None), _put("unique/m", 3, "fail")]
    complete, empty = _contents(unique={"k": 1}), _contents()
    assert judge_unique(operations, {"n1": complete, "n2": complete}) == []
    (violation,) = judge_unique(operations, {"n1": complete, "n2": empty})
    assert "n2" in violation
    assert "unique/k" in violation


def test_members_with_different_contents_are_a_violation() -> None:
    assert judge_agreement({"n1": _contents(own={"k": 1}), "n2": _contents(own={"k": 1})}) == []
    assert len(judge_agreement({"n1": _contents(own={"k": 1}), "n2": _contents(own={"k": 2})})) == 1
    assert len(judge_agreement({"n1": _contents(own={"k": 1}), "n2": _contents()})) == 1


def test_acknowledged_writes_must_run_exactly_once_and_unknown_ones_at_most_once() -> None:
    operations = [_put("own/k", "1"), _put("own/k", "2", None), _put("own/k", "3", "fail")]
    assert judge_executions(operations, {"k": 1}) == []
    assert judge_executions(operations, {"k": 2}) == []
    assert len(judge_executions(operations, {"k": 3})) == 1
    assert len(judge_executions(operations, {})) == 1
    assert len(judge_executions([], {"nobody": 1})) == 1


def test_critical_sections_must_not_overlap_and_tokens_must_increase() -> None:
    first = {"lock": "x", "token": 1, "from_ns": 10, "to_ns": 20}
    assert judge_sections([{"lock": "x", "token": 2, "from_ns": 20, "to_ns": 30}, first]) == []
    assert judge_sections([{"lock": "y", "token": 2, "from_ns": 15, "to_ns": 30}, first]) == []
    assert len(judge_sections([{"lock": "x", "token": 2, "from_ns": 19, "to_ns": 30}, first])) == 1
    assert len(judge_sections([{"lock": "x", "token": 1, "from_ns": 25, "to_ns": 30}, first])) == 1
    written = [{"lock": "x", "token": 2, "revision": 7}, {"lock": "x", "token": 1, "revision": 6}]
    assert judge_sections(written) == []
    assert len(judge_sections([{"lock": "x", "token": 1, "revision": 8}, *written])) == 1


def test_a_watch_that_misses_or_repeats_a_change_is_a_violation() -> None:

    def watch(name: str, since: int, *revisions: int) -> list[dict[str, Any]]:
        changes = [{"watch": name, "revision": revision, "key": f"k{revision}"} for revision in revisions]
        return [{"watch": name, "since": since}, *changes]

    whole = watch("a", 0, 1, 3, 4, 7)
    # A watch does not have to return changes from before it started or after it was killed.
    assert judge_watches([*whole, *watch("b", 1, 3, 4), *watch("c", 4, 7), *watch("d", 9)]) == []
    for wrong in ((1, 4, 7), (1, 3, 3, 4), (1, 4, 3, 7)):
        (violation,) = judge_watches([*whole, *watch("b", 0, *wrong)])
        assert violation.startswith("watch b")


def test_an_eventual_counter_must_count_every_durable_add_and_no_add_twice() -> None:
    notes = [{"visits": "a", "begun": 1}, {"visits": "a", "safe": 1}, {"visits": "a", "begun": 2}]
    assert judge_visits(notes, {"a": 1}) == judge_visits(notes, {"a": 2}) == []
    for wrong in (0, 3):
        (violation,) = judge_visits(notes, {"a": wrong})
        assert "counter a" in violation


def test_the_final_reads_make_a_lost_write_visible_in_the_histories(tmp_path: Path) -> None:
    writer = HistoryWriter(tmp_path / "a.jsonl")
    writer.ok(writer.invoke("a", "put", "registers/k", "v", 1), None, 2)
    writer.close()
    keys = ["registers/k"]
    read_back(tmp_path / "read-back-n1.jsonl", "n1", _contents(registers={"k": "v"}), keys, 10, 11)
    assert len(load(*tmp_path.glob("*.jsonl"))) == 2
    assert judge(tmp_path, {"n1": _contents()}, {}, {}).violations == []
    read_back(tmp_path / "read-back-n2.jsonl", "n2", _contents(), keys, 10, 11)
    (violation,) = judge(tmp_path, {"n1": _contents()}, {}, {}).violations
    assert "registers/k" in violation
    assert "illegal" in violation


@pytest.mark.parametrize("count", [3, 5, 7])
def test_in_a_ring_each_member_receives_from_a_different_majority(count: int) -> None:
    names = [f"n{number}" for number in range(count)]
    cut = ring(names)
    senders = {name: {other for other in names if other == name or (other, name) not in cut} for name in names}
    assert {len(some) for some in senders.values()} == {count // 2 + 1}
    assert len({frozenset(some) for some in senders.values()}) == count


@needs_linux("the fault rig")
def test_cleanup_removes_dead_runs_but_keeps_live_runs_and_evidence(tmp_path: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", ""]) as dead:
        pass
    left = tmp_path / f"coordlib-nemesis-{dead.pid}-1"
    for path in (left, tmp_path / "coordlib-nemesis-evidence-1", tmp_path / "other"):
        path.mkdir()
    with Workspace(tmp_path) as workspace:
        (workspace.directory / "file").write_text("in use")
        assert sweep(tmp_path) == []
        assert sorted(os.listdir(tmp_path)) == sorted(["coordlib-nemesis-evidence-1", "other", workspace.tag])
    assert sorted(os.listdir(tmp_path)) == ["coordlib-nemesis-evidence-1", "other"]
