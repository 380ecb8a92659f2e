"""Check the histories and final contents of the registers workload against coordlib's guarantees."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from time import monotonic, monotonic_ns
from typing import Any, Final, TypeAlias

from coordlib.api.encoding.codec import decode_key, decode_value
from coordlib.machine.maps import VALUE_AT, Maps
from coordlib.node.process.restore import load_directory, open_directory
from examples.demo.hosts import locked_directories
from tests.faults.rig.fleet import CLUSTER, Fleet, LivenessError
from tests.faults.rig.workloads.base import UnderFaults, Verdict, read_notes
from tests.faults.rig.workloads.registers import MAPS, OWN, UNIQUE
from tests.support.linearizability import check
from tests.support.linearizability.history import HistoryWriter, Operation, load

__all__ = [
    "Contents",
    "judge",
    "judge_agreement",
    "judge_executions",
    "judge_sections",
    "judge_unique",
    "judge_visits",
    "judge_watches",
    "read_back",
    "verify",
]

Contents: TypeAlias = Mapping[str, Mapping[str, Any]]
"""The contents of one member: map -> key -> value."""

CHECK_SECONDS_MAX: Final = 120.0
AGREE_SECONDS_MAX: Final = 30.0
SHOWN_MAX: Final = 5


async def verify(fleet: Fleet, under_faults: UnderFaults) -> Verdict:
    """Run the workload. Then check the recorded histories and each member's final data, including the data on disk."""
    await under_faults()
    contents, versions, visits = await _read_all(fleet)
    if fleet.etcd is None:
        await _check_disks(fleet, contents)
    return judge(fleet.histories, contents, versions, visits)


async def _read_all(fleet: Fleet) -> tuple[dict[str, Contents], dict[str, int], dict[str, int]]:
    """
    Kill and restart all members, check that their maps are unchanged, and return the cluster's final state.

    The result holds the `contents`, `versions` and `visits` arguments for `judge`.
    """
    await fleet.await_agreement()
    before = await _contents(fleet, "before")
    for name in fleet.processes:
        await fleet.kill(name)
    await fleet.restart(*fleet.members)
    await fleet.await_agreement()
    keys = {one.key for one in load(*sorted(fleet.histories.glob("*.jsonl"))) if not one.key.startswith("lock/")}
    contents = {}
    for name in fleet.members:
        called = monotonic_ns()
        contents[name] = (await _contents(fleet, "after", [name]))[name]
        read_back(fleet.histories / f"read-back-{name}.jsonl", name, contents[name], keys, called, monotonic_ns())
        if contents[name] != before[name]:
            fleet.violations.append(f"the contents of {name} changed when all members were killed and restarted")
    asked = await fleet.processes[fleet.members[0]].do("versions", timeout_seconds=60)
    return contents, asked["versions"], await _visits(fleet)


async def _check_disks(fleet: Fleet, contents: dict[str, Contents]) -> None:
    """
    Kill all members, and compare the data on their disks with `contents`.

    This is needed because an application's reads may have been answered by another host's member.
    """
    await asyncio.gather(*(fleet.kill(name) for name in fleet.members))
    for name in fleet.members:
        items = {key: value for one in contents[name].values() for key, value in one.items()}
        if _stored_items(fleet.disks[name].data_dir, name) != items:
            fleet.violations.append(f"the disk of {name} differs from what its application has read")


def _stored_items(data_dir: Path, node: str) -> dict[Any, Any]:
    """Read the items of all maps from the disk of a stopped member."""
    items: dict[Any, Any] = {}
    for directory in locked_directories(data_dir):
        with closing(open_directory(str(directory), CLUSTER, node)) as storage:
            tables = load_directory(storage, storage.open()).kind(Maps).maps
        for name in MAPS:
            if (table := tables.get(name.encode())) is not None:
                items |= {decode_key(key): decode_value(record[VALUE_AT:]) for key, record in table.items()}
    return items


async def _visits(fleet: Fleet) -> dict[str, int]:
    """
    Wait until all members agree on the eventual counters, and return their values.

    Raises:
        LivenessError: The members did not agree in time.
    """
    deadline = monotonic() + AGREE_SECONDS_MAX
    while True:
        found = [(await fleet.processes[name].do("visits", timeout_seconds=60))["visits"] for name in fleet.members]
        if all(counts == found[0] for counts in found):
            agreed: dict[str, int] = found[0]
            return agreed
        if monotonic() > deadline:
            raise LivenessError(f"the members do not agree on an eventual map: {found}")
        await asyncio.sleep(0.1)


async def _contents(fleet: Fleet, when: str, names: Sequence[str] = ()) -> dict[str, Contents]:
    found: dict[str, Contents] = {}
    for name in names or fleet.members:
        path = fleet.directory / f"contents-{name}-{when}.json"
        await fleet.processes[name].do("contents", path=str(path), timeout_seconds=120)
        found[name] = _parse(path)
    return found


def _parse(path: Path) -> Contents:
    parsed: dict[str, dict[str, Any]] = json.loads(path.read_text("utf-8"))
    return parsed


def judge(
    directory: Path, contents: Mapping[str, Contents], versions: Mapping[str, int], visits: Mapping[str, int]
) -> Verdict:
    """
    Check what the processes recorded during a run, and compare it with the final state of the cluster.

    Args:
        directory: The directory that holds the histories (`*.jsonl`) and notes (`*.notes`).
        contents: Each member's contents, once the workload has stopped and all members have applied the same entries.
        versions: How many writes the cluster has applied to each workload thread's private key.
        visits: The final values of the eventually consistent counters, on which all members agree.
    """
    operations = load(*sorted(directory.glob("*.jsonl")))
    sections = read_notes(directory)
    watched = [one for one in sections if "watch" in one]
    visited = [one for one in sections if "visits" in one]
    sections = [one for one in sections if "lock" in one]
    verdict = Verdict()
    for found in (
        judge_agreement(contents),
        judge_unique(operations, contents),
        judge_executions(operations, versions),
        judge_sections(sections),
        judge_watches(watched),
        judge_visits(visited, visits),
    ):
        verdict.violations += found[:SHOWN_MAX]
        if len(found) > SHOWN_MAX:
            verdict.violations.append(f"... and {len(found) - SHOWN_MAX} more of the same kind")
    checked = check(operations, time_limit_seconds=CHECK_SECONDS_MAX, clock=monotonic)
    if checked.result != "legal":
        verdict.violations.append(f"the history is {checked.result}:\n{checked.explanation}")
    verdict.counts = {
        "operations": len(operations),
        "ok": sum(one.status == "ok" for one in operations),
        "fail": sum(one.status == "fail" for one in operations),
        "unknown": sum(one.status is None for one in operations),
        "keys": len({one.key for one in operations}),
        "unique writes acknowledged": sum(1 for _ in _unique_puts(operations)),
        "lock sections": sum("from_ns" in one for one in sections),
        "guarded writes": sum("revision" in one for one in sections),
        "watched changes": sum("revision" in one for one in watched),
        "eventual adds": sum(visits.values()),
    }
    return verdict


def read_back(path: Path, member: str, contents: Contents, keys: Iterable[str], call_ns: int, return_ns: int) -> None:
    """
    Write a history file that records one read of each key, with the value that `member` holds at the end.

    These final reads let the linearizability checker detect a lost write from the histories alone.

    Args:
        keys: The keys to read, in the form "map/key". A key that the member lacks is recorded as having no value.
    """
    writer = HistoryWriter()
    for key in sorted(keys):
        name, _, rest = key.partition("/")
        number = writer.invoke(f"read-back-{member}-{key}", "get", key, None, call_ns)
        writer.ok(number, contents[name].get(rest), return_ns)
    writer.dump(path)


def judge_agreement(contents: Mapping[str, Contents]) -> list[str]:
    """Check that all members have the same contents."""
    violations = []
    members = sorted(contents)
    for member in members[1:]:
        for name, first in contents[members[0]].items():
            other = contents[member][name]
            differing = sorted(key for key in {*first, *other} if first.get(key) != other.get(key))
            if differing:
                key = differing[0]
                violations.append(
                    f"{members[0]} and {member} have applied the same entries, but differ in {len(differing)} keys of "
                    f"{name}: {key} is {first.get(key)!r} and {other.get(key)!r}"
                )
    return violations


def _unique_puts(operations: Iterable[Operation]) -> Iterable[Operation]:
    return (one for one in operations if one.op == "put" and one.status == "ok" and one.key.startswith(UNIQUE))


def judge_unique(operations: Iterable[Operation], contents: Mapping[str, Contents]) -> list[str]:
    """Check that every member has each write-once key whose write was acknowledged."""
    violations = []
    for one in _unique_puts(operations):
        key = one.key.partition("/")[2]
        for member, has in sorted(contents.items()):
            if has[UNIQUE].get(key) != one.input:
                violations.append(
                    f"{member} has {has[UNIQUE].get(key)!r} at {one.key}: "
                    f"{one.input!r} was acknowledged to {one.client}"
                )
    return violations


def judge_executions(operations: Iterable[Operation], versions: Mapping[str, int]) -> list[str]:
    """
    Check that no write to a thread's private key was lost or applied twice.

    An acknowledged write must be applied exactly once. A write with an unknown outcome may be applied at most once.
    `versions` gives the number of writes that the cluster applied to each key.
    """
    acknowledged: dict[str, int] = {}
    unknown: dict[str, int] = {}
    for one in operations:
        name, _, key = one.key.partition("/")
        if name == OWN and one.op == "put" and one.status != "fail":
            counts = acknowledged if one.status == "ok" else unknown
            counts[key] = counts.get(key, 0) + 1
    violations = []
    for key in sorted({*acknowledged, *unknown, *versions}):
        least = acknowledged.get(key, 0)
        most = least + unknown.get(key, 0)
        if not least <= versions.get(key, 0) <= most:
            violations.append(
                f"{OWN}/{key} was written {versions.get(key, 0)} times: {least} writes were acknowledged, "
                f"{most - least} are unknown"
            )
    return violations


def judge_sections(sections: Iterable[Mapping[str, Any]]) -> list[str]:
    """
    Check the recorded uses of locks, and return the violations.

    A lock must have one holder at a time, and its fencing tokens must increase. A guarded write must not be applied
    after a write with a newer token.
    """
    violations = []
    held: dict[str, list[tuple[int, int, int]]] = {}
    guarded: dict[str, list[tuple[int, int]]] = {}
    for one in sections:
        if "revision" in one:
            guarded.setdefault(one["lock"], []).append((one["revision"], one["token"]))
        else:
            held.setdefault(one["lock"], []).append((one["from_ns"], one["to_ns"], one["token"]))
    for lock, times in sorted(held.items()):
        times.sort()
        for (_, ended, token), (began, _, later) in itertools.pairwise(times):
            if began < ended:
                violations.append(
                    f"{lock} was held with tokens {token} and {later} at the same time, "
                    f"for {(ended - began) / 1e6:.3f} ms"
                )
            if later <= token:
                violations.append(f"{lock}: token {later} was granted after {token}")
    for lock, writes in sorted(guarded.items()):
        writes.sort()
        for (revision, token), (next_revision, later) in itertools.pairwise(writes):
            if later < token:
                violations.append(
                    f"{lock}: a write with token {later} has revision {next_revision}, after a write with token "
                    f"{token} and revision {revision}"
                )
    return violations


def judge_watches(notes: Iterable[Mapping[str, Any]]) -> list[str]:
    """
    Check that no watch missed, repeated or reordered a change.

    Between its starting revision and its last change, a watch must return every change that any other watch returned.
    """
    begins: dict[str, int] = {}
    changes: dict[str, list[tuple[int, str]]] = {}
    for one in notes:
        if "since" in one:
            begins[one["watch"]] = one["since"]
        else:
            changes.setdefault(one["watch"], []).append((one["revision"], one["key"]))
    everything = sorted({change for found in changes.values() for change in found})
    violations = []
    for watch, found in sorted(changes.items()):
        expected = [change for change in everything if begins[watch] < change[0] <= found[-1][0]]
        if found != expected:
            place = next(
                (n for n, pair in enumerate(zip(found, expected, strict=False)) if pair[0] != pair[1]), len(expected)
            )
            violations.append(
                f"watch {watch} returned {len(found)} changes instead of {len(expected)}. The first difference: "
                f"{found[place : place + 2]} instead of {expected[place : place + 2]}"
            )
    return violations


def judge_visits(notes: Iterable[Mapping[str, Any]], visits: Mapping[str, int]) -> list[str]:
    """
    Check the final value of each eventually consistent counter.

    The value must be at least the number of increments saved to disk, and at most the number attempted.
    """
    begun: dict[str, int] = {}
    safe: dict[str, int] = {}
    for one in notes:
        if "safe" in one:
            safe[one["visits"]] = one["safe"]
        else:
            begun[one["visits"]] = one["begun"]
    return [
        f"the eventual counter {key} is {visits.get(key, 0)}: {safe.get(key, 0)} adds were safe, {count} were begun"
        for key, count in sorted(begun.items())
        if not safe.get(key, 0) <= visits.get(key, 0) <= count
    ]
