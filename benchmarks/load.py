"""The load of `benchmarks.kill9`, and its notes, which are written without coordlib.

Notes go to files opened with O_APPEND, one `write` for each line. So they survive the death of the process.

`locks` is as in `examples.demo.records`. Each process also has a file `<name>-<pid>`:

    try KEY NUMBER      about to write NUMBER; only this thread writes the key, and its numbers rise
    ack KEY NUMBER      the write has returned
    add KEY NUMBER      about to compare and set KEY from NUMBER - 1 to NUMBER
    added KEY NUMBER    that has returned True
"""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Callable, Iterable, Mapping
from time import monotonic_ns, sleep

import coordlib
from coordlib.errors import CoordError, DefiniteError, IndeterminateError

__all__ = ["COUNTERS", "LOCKS", "MAPS", "Load", "Notes", "check_notes"]

COUNTERS = ("cas-0", "cas-1")
LOCKS = ("lock-0", "lock-1", "lock-2")
SLOTS = 8
MAPS = tuple(f"kill9-{{{digit}}}" for digit in range(SLOTS))
"""The last digit of a key or a lock selects its map, and so its shard."""


class Notes:
    """A file of lines that survive the death of the process."""

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def add(self, line: str) -> None:
        """Append one line, completely or not at all."""
        os.write(self._fd, f"{line}\n".encode())


class Load:
    """Threads that put, compare and set, and write under locks, until `stop`."""

    def __init__(self, cluster: coordlib.Cluster, directory: str, name: str, seed: int) -> None:
        self._cluster = cluster
        self._maps = [cluster.map(name) for name in MAPS]
        self._who = f"{name}-{os.getpid()}"
        self._notes = Notes(os.path.join(directory, self._who))
        self._journal = Notes(os.path.join(directory, "locks"))
        self._stop = threading.Event()
        self.errors: dict[str, int] = {}
        self._threads = [
            threading.Thread(
                target=self._repeat, args=(loop, number, random.Random(seed * 100 + number)), daemon=True
            )
            for number, loop in enumerate((self._put, self._put, self._add, self._hold, self._hold))
        ]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop each thread after its current operation."""
        self._stop.set()
        for thread in self._threads:
            thread.join(30)

    def _repeat(
        self, once: Callable[[int, int, random.Random], None], number: int, chance: random.Random
    ) -> None:
        turn = 0
        while not self._stop.is_set():
            turn += 1
            try:
                once(number, turn, chance)
            except CoordError as error:
                kind = type(error).__name__
                self.errors[kind] = self.errors.get(kind, 0) + 1
                sleep(0.02)
            # Leave CPU time for the members, which run on the same cores.
            sleep(0.005)

    def _map(self, key: str) -> coordlib.Map[str, int]:
        return self._maps[int(key[-1])]

    def _put(self, number: int, turn: int, _: random.Random) -> None:
        key = f"{self._who}-{number}-{turn % SLOTS}"
        self._notes.add(f"try {key} {turn}")
        self._map(key).put(key, turn)
        self._notes.add(f"ack {key} {turn}")

    def _add(self, _: int, turn: int, chance: random.Random) -> None:
        key = chance.choice(COUNTERS)
        before = self._map(key).setdefault(key, 0)
        after = before + 1
        self._notes.add(f"add {key} {after}")
        if self._map(key).compare_and_set(key, before, after):
            self._notes.add(f"added {key} {after}")

    def _hold(self, number: int, turn: int, chance: random.Random) -> None:
        name = chance.choice(LOCKS)
        worker, pid = f"{self._who}-{number}", os.getpid()
        with self._cluster.lock(self._map(name).name, timeout=5) as grant:
            self._journal.add(f"enter {monotonic_ns()} {name} {grant.token} {pid} {worker}")
            outcome = "unknown"
            try:
                count = self._map(name).get(name) or 0
                sleep(chance.random() * 0.01)
                self._map(name).put(name, count + 1, guard=grant)
                outcome = "done"
            except IndeterminateError:
                raise
            except DefiniteError:
                outcome = "refused"
                raise
            finally:
                self._journal.add(f"leave {monotonic_ns()} {name} {grant.token} {pid} {worker} {outcome}")


def check_notes(files: Iterable[Iterable[str]], states: Mapping[str, Mapping[str, int]]) -> list[str]:
    """
    Compare the state of every member with the notes. Return the violations.

    Args:
        files: The lines of every process's notes.
        states: The content of the map, as each member has it.
    """
    tried: dict[str, int] = {}
    acknowledged: dict[str, int] = {}
    added: dict[str, set[int]] = {}
    adds_tried: dict[str, int] = {}
    violations: list[str] = []
    for lines in files:
        for line in lines:
            kind, key, text = line.split()
            number = int(text)
            if kind == "try":
                tried[key] = number
            elif kind == "ack":
                acknowledged[key] = number
            elif kind == "add":
                adds_tried[key] = max(number, adds_tried.get(key, 0))
            elif number in added.setdefault(key, set()):
                violations.append(f"{key} was set from {number - 1} to {number} twice")
            else:
                added[key].add(number)
    for member, state in states.items():
        for key, number in acknowledged.items():
            if not number <= state.get(key, 0) <= tried[key]:
                violations.append(
                    f"member {member} has {state.get(key)} at {key}: "
                    f"{number} was acknowledged, and {tried[key]} was the last attempt"
                )
        for key, numbers in added.items():
            found = state.get(key, 0)
            if not max(numbers) <= found <= adds_tried[key]:
                violations.append(
                    f"member {member} counts {found} {key}, but {max(numbers)} was acknowledged"
                )
        for key in set(tried) - set(acknowledged):
            if state.get(key, 0) > tried[key]:
                violations.append(f"member {member} has {state[key]} at {key}, which no process has written")
    return violations
