"""Proofs from the records of the demo's applications. Pure: lines in, violations out.

coordlib does not write these records. The applications append lines to files, and the operating system keeps
their order. This module reads only these lines; it uses neither a cluster nor coordlib's own counters.

Lines of the lock journal, to which all processes and the demo append:

    enter TIME LOCK TOKEN PID WORKER             a worker has the lock and begins its work
    leave TIME LOCK TOKEN PID WORKER OUTCOME     it has finished: done, refused (certainly not done) or unknown
    killed TIME PID                              the process has stopped for ever, so its workers no longer work

Lines of the acknowledgements, one file for each writer, written after the put has returned: TIME KEY VALUE.
TIME is CLOCK_MONOTONIC in nanoseconds, which is the same for all processes of a machine.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import NamedTuple

__all__ = [
    "Acknowledged",
    "Exclusion",
    "longest_gap_ns",
    "parse_acknowledged",
    "prove_counters",
    "prove_exclusion",
    "prove_writes",
]

_FIELDS = {"enter": 6, "leave": 7, "killed": 3}


class Exclusion(NamedTuple):
    """The results of the lock journal."""

    entered: int
    handovers_ns: list[tuple[str, int]]  # (lock, time from the death of its holder to the next holder)
    done: dict[str, int]  # lock -> updates whose write was acknowledged
    unknown: dict[str, int]  # lock -> updates with an unknown outcome, also those of killed holders
    violations: list[str]


class _Hold(NamedTuple):
    """A worker's time with a lock."""

    token: int
    who: str
    pid: int
    line: int


def prove_exclusion(lines: Iterable[str]) -> Exclusion:
    """
    Check that no lock had two holders at once, and that the tokens of each lock rise.

    Lines count in their order. A hold ends with its `leave`, or with the death of its process.
    """
    inside: dict[str, list[_Hold]] = {}
    last: dict[str, _Hold] = {}
    died_ns: dict[str, int] = {}
    exclusion = Exclusion(0, [], {}, {}, [])
    violations = exclusion.violations
    entered = 0
    for number, line in enumerate(lines, 1):
        words = line.split()
        if not words or len(words) != _FIELDS.get(words[0]) or not line.endswith("\n"):
            violations.append(f"line {number} is damaged: {line!r}")
            continue
        if words[0] == "killed":
            _end_holds(int(words[2]), int(words[1]), inside, died_ns, exclusion)
            continue
        time_ns, lock, token, pid = int(words[1]), words[2], int(words[3]), int(words[4])
        hold = _Hold(token, f"process {pid}, worker {words[5]}", pid, number)
        holds = inside.setdefault(lock, [])
        if words[0] == "enter":
            entered += 1
            violations.extend(
                f"lock {lock!r} had two holders: {hold.who} entered with token {token} (line {number}) while "
                f"{other.who} was inside with token {other.token} (since line {other.line})"
                for other in holds
            )
            before = last.get(lock)
            if before is not None and token <= before.token:
                violations.append(
                    f"lock {lock!r}: {hold.who} entered with token {token} (line {number}), but {before.who} "
                    f"had already had token {before.token} (line {before.line})"
                )
            else:
                last[lock] = hold
            if lock in died_ns:
                exclusion.handovers_ns.append((lock, time_ns - died_ns.pop(lock)))
            holds.append(hold)
            continue
        found = next((other for other in holds if (other.token, other.who) == (token, hold.who)), None)
        if found is None:
            violations.append(f"lock {lock!r}: {hold.who} left (line {number}) without having entered")
            continue
        holds.remove(found)
        tally = {"done": exclusion.done, "unknown": exclusion.unknown}.get(words[6])
        if tally is not None:
            tally[lock] = tally.get(lock, 0) + 1
    for lock, holds in inside.items():
        for _ in holds:  # the outcome of holds without an end is unknown
            exclusion.unknown[lock] = exclusion.unknown.get(lock, 0) + 1
    return exclusion._replace(entered=entered)


def _end_holds(
    pid: int, time_ns: int, inside: dict[str, list[_Hold]], died_ns: dict[str, int], exclusion: Exclusion
) -> None:
    for lock, holds in inside.items():
        for hold in [hold for hold in holds if hold.pid == pid]:
            holds.remove(hold)
            exclusion.unknown[lock] = exclusion.unknown.get(lock, 0) + 1
            died_ns[lock] = time_ns


def prove_counters(exclusion: Exclusion, members: Mapping[str, Mapping[str, str]]) -> list[str]:
    """
    Check that no update under a lock was lost: each counter must equal the number of updates.

    Args:
        members: The counters by lock, as each member has applied them.
    """
    violations = []
    for name, counters in members.items():
        for lock in sorted({*exclusion.done, *exclusion.unknown, *counters}):
            done, unknown = exclusion.done.get(lock, 0), exclusion.unknown.get(lock, 0)
            text = counters.get(lock, "None")
            found = int(text) if text.isdecimal() else 0
            if not done <= found <= done + unknown:
                violations.append(
                    f"member {name} counts {found} {lock}, but {done} were acknowledged under the lock"
                    + (f", and {unknown} more may have happened" if unknown else "")
                )
    return violations


class Acknowledged(NamedTuple):
    """The acknowledged writes."""

    times_ns: list[int]
    values: dict[str, str]
    violations: list[str]


def parse_acknowledged(files: Mapping[str, Iterable[str]]) -> Acknowledged:
    """Merge the files of all writers. `times_ns` is sorted."""
    merged = Acknowledged([], {}, [])
    for name, lines in files.items():
        for number, line in enumerate(lines, 1):
            words = line.split()
            if len(words) != 3 or not line.endswith("\n"):
                merged.violations.append(f"{name}, line {number} is damaged: {line!r}")
                continue
            time_ns, key, value = words
            if key in merged.values:
                merged.violations.append(f"{name}, line {number}: key {key} was acknowledged twice")
            merged.times_ns.append(int(time_ns))
            merged.values[key] = value
    merged.times_ns.sort()
    return merged


def prove_writes(acknowledged: Mapping[str, str], members: Mapping[str, Mapping[str, str]]) -> list[str]:
    """
    Check that every acknowledged write is on every member.

    Args:
        acknowledged: Key and value of every acknowledged write.
        members: Key and value of all writes, as each member has applied them.
    """
    violations = []
    for key, value in acknowledged.items():
        wrong = [name for name, found in members.items() if found.get(key) != value]
        if wrong:
            found = ", ".join(f"{members[name].get(key)} on {name}" for name in wrong)
            violations.append(f"write {key} = {value} was acknowledged, but is {found}")
    return violations


def longest_gap_ns(times_ns: Iterable[int], start_ns: int, end_ns: int) -> int:
    """Return the longest time between two consecutive events, from `start_ns` to `end_ns`."""
    times = [start_ns, *(time for time in times_ns if start_ns < time < end_ns), end_ns]
    return max(after - before for before, after in pairwise(times))
