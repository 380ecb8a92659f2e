"""What applications feel of a rolling restart, and of the snapshots of a large state.

As a program, this is `benchmarks.application` with the member on a thread, where it can time the rounds of its loop.
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import replace
from itertools import pairwise
from time import perf_counter, sleep, thread_time
from typing import Any, Final, cast

from benchmarks.application import _ThreadApplication, open_fleet
from benchmarks.figures import Line, Report
from tests.fleet import Application

__all__ = ["rolling_restart", "snapshot_rounds"]

DOWN_SECONDS: Final = 2.0
"""So long that the others try to connect only now and then."""


def rolling_restart(report: Report, directory: str, *, rounds: int) -> None:
    """Add the longest wait of any writer. Each member restarts as soon as the one before has started."""
    answers = []
    with open_fleet(directory) as fleet:
        client = fleet.client()
        for writer in (client, *fleet.members.values()):
            writer.do("write", on=True)
        for name in [*fleet.members] * rounds:
            answers.append(fleet.members[name].do("write", on=False))
            fleet.members[name].end()
            sleep(DOWN_SECONDS)
            fleet.restart(name)
            fleet.members[name].do("write", on=True)
        answers += [writer.do("write", on=False) for writer in (client, *fleet.members.values())]
    longest = max(b - a for answer in answers for a, b in pairwise(answer["acknowledged_at"]))
    errors = sum(len(answer["errors"]) for answer in answers)
    shown = f"longest wait {longest:.3f} s in {3 * rounds} restarts, {errors} errors"
    figures = {"max_us": round(longest * 1e6), "errors": errors}
    report.add(Line("rolling_restart", figures, shown=shown, value=longest, at_most=0.3, unit="s"))


def snapshot_rounds(report: Report, directory: str, *, keys: int) -> None:
    """Add the longest round, and the processor time of the most expensive one, for each use of a snapshot."""
    phases: dict[str, dict[str, float]] = {}
    with open_fleet(directory, program=__name__, isolation="thread", election_timeout=(2, 4)) as fleet:
        fleet.leader().do("fill", count=keys)
        leader = fleet.leader()
        away, other = fleet.followers(leader)
        away.do("snapshot")
        away.end()
        leader.do("snapshot")
        leader.do("rounds")
        leader.do("write", on=True)
        leader.do("snapshot")
        leader.do("write", on=False)
        phases["save"] = leader.do("rounds")
        fleet.restart(away.name)
        back = fleet.members[away.name]
        _await_snapshot(back, leader.do("stats")["snapshot_index"])
        sleep(1)  # it frees the old state
        phases["send"], phases["install"] = leader.do("rounds"), back.do("rounds")
        other.do("backup")
        phases["backup"] = leader.do("rounds")
    shown = ", ".join(f"{name} {one['ms']:.0f} ({one['cpu_ms']:.0f})" for name, one in phases.items())
    longest = max(one["ms"] for one in phases.values())
    figures = {"keys": keys, **phases}
    report.add(
        Line("snapshot_rounds", figures, shown=f"ms (CPU): {shown}", value=longest, at_most=50, unit="ms")
    )


def _await_snapshot(member: Application, index: int) -> None:
    for _ in range(1200):
        stats = member.do("stats")
        if stats["snapshot_index"] >= index and stats["counters"].get("raft_snapshots_installed"):
            return
        sleep(0.1)
    raise RuntimeError(f"{member.name} has installed no snapshot")


class _TimedApplication(_ThreadApplication):
    def __init__(self, given: dict[str, Any]) -> None:
        super().__init__(given)
        self._directory = given["arguments"]["data_dir"]
        self._longest = {"ms": 0.0, "cpu_ms": 0.0}
        self._driver: Any = None

    def start(self, request: dict[str, Any]) -> dict[str, Any]:
        super().start(request)
        self._driver = cast(Any, self._cluster._node.driver).supervisor._server.driver
        turn = self._driver._turn

        def timed(*arguments: Any) -> Any:
            began, began_cpu = perf_counter(), thread_time()
            result = turn(*arguments)
            for name, seconds in (("ms", perf_counter() - began), ("cpu_ms", thread_time() - began_cpu)):
                self._longest[name] = max(self._longest[name], round(seconds * 1000, 1))
            return result

        self._driver._turn = timed
        return {}

    def rounds(self, _: dict[str, Any]) -> dict[str, float]:
        """The longest round since the last call."""
        longest, self._longest = self._longest, dict.fromkeys(self._longest, 0.0)
        return longest

    def snapshot(self, _: dict[str, Any]) -> dict[str, Any]:
        """Take a snapshot of the present state, and keep no log before it."""
        group = self._driver._kernel.group
        usual = group.tuning
        revision = self._map.put("key-0", "v")
        group.tuning = group.log.tuning = replace(usual, snapshot_entries=1, entries_retained=0)
        while group.log.snapshot_index < revision:
            sleep(0.05)
        group.tuning = usual
        while group.log.is_saving_snapshot:
            sleep(0.05)
        return {}

    def backup(self, _: dict[str, Any]) -> dict[str, Any]:
        return {"revision": self._cluster.backup(os.path.join(self._directory, "backup"))}


if __name__ == "__main__":
    _TimedApplication(json.loads(sys.stdin.readline())).serve()
