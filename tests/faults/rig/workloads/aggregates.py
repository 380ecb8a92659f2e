"""
A workload that tests concurrent updates to aggregates.

All applications add unique values to the same aggregate. Every few seconds, they move on to a new aggregate. Each
application also runs a projection, which counts the events per aggregate and stores the counts in a map.

Applications record their updates as JSON notes, with these fields:

    {"id", "values", "began_ns", "ended_ns"}   The update succeeded, and the aggregate then contained "values".
    {"refused"}                                The update raised `DefiniteError`, so this value was not added.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import field
from itertools import count
from time import monotonic_ns
from typing import Any, Final

import coordlib
from tests.faults.rig.fleet import Fleet
from tests.faults.rig.workloads import base
from tests.faults.rig.workloads.base import UnderFaults, Verdict, read_notes

__all__ = ["Work", "judge", "verify"]

LIFE_NS: Final = 5_000_000_000
CATCH_UP_SECONDS: Final = 60.0
EXPECTED: Final = (coordlib.DefiniteError, coordlib.IndeterminateError, TimeoutError)


class Queue(coordlib.Aggregate, schema=1):
    waiting: dict[str, None] = field(default_factory=dict)

    @coordlib.event
    def joined(self, value: str) -> None:
        # The prefix makes the insertion order differ from the sorted order of the keys.
        self.waiting[f"{len(self.waiting) % 7} {len(self.waiting)} {value}"] = None


def _count(event: coordlib.Event, counts: coordlib.Map) -> None:
    counts[event.stream] = counts.get(event.stream, 0) + 1


def _drop_expected_traceback(record: logging.LogRecord) -> bool:
    """
    Remove the traceback from `record` if the projection is logging an expected error.

    Injected faults cause errors such as timeouts. Without this filter they would fail the run, because the rig treats
    any traceback in a log as a violation.
    """
    error = record.exc_info and record.exc_info[1]
    if getattr(record, "event", "") == "consumer.stuck" and isinstance(error, EXPECTED):
        record.exc_info = record.exc_text = None  # an earlier filter has already formatted the traceback
    return True


class Work(base.Work):
    """Runs the projection and one thread that updates aggregates."""

    def start(self) -> None:
        logging.getLogger("coordlib").addFilter(_drop_expected_traceback)
        self._counts = self._cluster.map("counts")
        self._projection = self._cluster.projection("counts", {Queue.joined: _count}, into=self._counts)
        self._projection.start()
        self._queues = self._cluster.aggregates(Queue, snapshot_every=25)
        self._numbers = count()
        self._repeat(self._update, self._rng(0))

    def _update(self) -> None:
        began_ns, value = monotonic_ns(), f"{self._name}:{next(self._numbers)}"
        id = str(began_ns // LIFE_NS)

        def join(queue: Queue) -> list[str]:
            queue.joined(value)
            return [key.split()[-1] for key in queue.waiting]

        try:
            values = self._queues.update(id, join)
        except coordlib.DefiniteError:
            self._notes.note(refused=value)
            raise
        self._notes.note(id=id, values=values, began_ns=began_ns, ended_ns=monotonic_ns())

    def counts(self) -> dict[str, Any]:
        """Return two counts of each aggregate's events: one from its stream, and one from the projection."""
        events = list(self._cluster.events(types=[Queue.joined]))
        if events:
            self._projection.wait(events[-1].position, timeout=CATCH_UP_SECONDS)
        return {"streams": Counter(event.stream for event in events), "view": self._counts.snapshot()}


def judge(notes: Sequence[dict[str, Any]]) -> Verdict:
    """
    Check that all observed states of an aggregate are prefixes of a single history.

    No state may contain a value twice, or a value whose update was refused. Each update must see all values that were
    acknowledged before it began.
    """
    refused = {note["refused"] for note in notes if "refused" in note}
    states = sorted((note for note in notes if "id" in note), key=lambda note: -len(note["values"]))
    violations = []
    longest: dict[str, list[str]] = {}
    first_end_ns: dict[str, int] = {}  # when the first update that saw a longer state finished
    for state in states:
        id, values = state["id"], state["values"]
        history = longest.setdefault(id, values)
        if values != history[: len(values)] or len(set(values) - refused) != len(values):
            violations.append(f"{id} had a different, repeated or refused value in {values}")
        elif state["began_ns"] > first_end_ns.get(id, state["began_ns"]):
            violations.append(f"{id} lacked an acknowledged value in {values}")
        first_end_ns[id] = min(first_end_ns.get(id, state["ended_ns"]), state["ended_ns"])
    if not states:
        violations.append("no update has succeeded, so the run proves nothing")
    return Verdict(violations, {"updates": len(states), "refused": len(refused), "aggregates": len(longest)})


async def verify(fleet: Fleet, under_faults: UnderFaults) -> Verdict:
    """Run the workload. Check the states that the processes saw, and that each event was projected exactly once."""
    await under_faults()
    verdict = judge(read_notes(fleet.histories))
    found = await fleet.processes[fleet.members[0]].do("counts", timeout_seconds=2 * CATCH_UP_SECONDS)
    if found["streams"] != found["view"]:
        verdict.violations.append(f"the projection has counted {found['view']} of {found['streams']}")
    verdict.counts["projected events"] = sum(found["view"].values())
    return verdict
