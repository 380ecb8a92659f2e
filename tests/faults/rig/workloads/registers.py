"""
The default workload, whose threads use maps and locks and record each operation in a history.

Each shared key is used for only one or two seconds, so that its history is short enough to check. Key names are derived
from CLOCK_MONOTONIC, so all processes switch to new keys at the same time.

There are six kinds of worker thread:

    registers   Calls put, get, compare-and-set and delete on shared keys.
    counters    Increments shared counters with compare-and-set.
    own         Writes to a private key. The key's version shows how many of the writes were applied.
    unique      Writes to a new key each time. At the end, every member must have every acknowledged write.
    locks       Acquires a lock, makes a write guarded by that lock, and releases the lock.
    visits      Increments an eventually consistent counter, which works even without a quorum.

An additional thread watches the map that the `unique` threads write to.

Besides its history, each process writes a file of JSON notes, with these fields:

    {"lock", "token", "from_ns", "to_ns"}   The lock was held throughout this interval.
    {"lock", "token", "revision"}           A write guarded by the lock was applied at this revision.
    {"watch", "since"}                      The watch started at revision "since".
    {"watch", "revision", "key"}            The watch returned this change.
    {"visits", "begun"}                     An increment is starting. "begun" counts the attempts so far.
    {"visits", "safe"}                      "safe" counts the increments that should be on disk by now.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import suppress
from time import monotonic_ns
from typing import Any, Final, TypeVar

import coordlib
import coordlib.types
from coordlib.errors import ClusterClosed, DefiniteError, FatalError, NoQuorum, UsageError
from tests.faults.rig.workloads import base
from tests.faults.rig.workloads.base import ERROR_PAUSE_SECONDS
from tests.support.linearizability.history import HistoryWriter

__all__ = ["GUARDED", "MAPS", "OWN", "REGISTERS", "UNIQUE", "VISITS", "Work"]

T = TypeVar("T")

REGISTERS: Final = "registers"
OWN: Final = "own"
UNIQUE: Final = "unique"
# The tag puts this map on the same shard as the locks. With four shards, each shard holds one of `MAPS`.
GUARDED: Final = "guarded{0}"
VISITS: Final = "visits"  # an eventual map
MAPS: Final = (REGISTERS, OWN, UNIQUE, GUARDED)

REGISTER_KEYS: Final = 6
COUNTER_KEYS: Final = 2
LOCKS: Final = 3
REGISTER_LIFE_NS: Final = 1_000_000_000
LOCK_LIFE_NS: Final = 2_000_000_000
FLUSH_EVERY: Final = 5
FLUSH_SECONDS: Final = 1.0
SAVED_SECONDS: Final = 1.5  # several times as long as a member needs to write its eventual maps to its disk


class Work(base.Work):
    """Runs one or two threads for each kind of operation."""

    def start(self) -> None:
        cluster = self._cluster
        self._history = HistoryWriter(self._path("jsonl"))
        self._registers = cluster.map(REGISTERS)
        self._own = cluster.map(OWN)
        self._unique = cluster.map(UNIQUE)
        self._guarded = cluster.map(GUARDED)
        self._visits = cluster.map(VISITS, consistency="eventual", resolve="counter")
        self._watch: coordlib.types.Watch[Any, Any] | None = None
        kinds = (_Registers, _Registers, _Counters, _Own, _Unique, _Locks, _Locks, _Visits)
        for number, kind in enumerate(kinds):
            worker = kind(self, f"{self._name}.{number}", self._rng(number))
            self._repeat(worker.work, worker.rng)
        self._spawn(self._follow)

    def begin_stop(self) -> None:
        super().begin_stop()
        if self._watch is not None:
            self._watch.close()

    def _follow(self) -> None:
        """
        Watch the map of write-once keys, and record every change until the workload stops.

        A fatal error ends this thread silently, because the other threads report it.
        """
        note, name = self._notes.note, f"{self._name}.watch"
        with suppress(ClusterClosed, FatalError):
            while self._watch is None and not self._stopping.wait(ERROR_PAUSE_SECONDS):
                with suppress(NoQuorum):
                    self._watch = self._unique.watch()
                    note(watch=name, since=self._watch.revision)
            while self._watch is not None and not self._stopping.is_set():
                with suppress(NoQuorum):
                    for change in self._watch:
                        note(watch=name, revision=change.revision, key=change.key)


class _Worker:
    """A workload thread, which appears as one client in the history."""

    def __init__(self, work: Work, client: str, rng: random.Random) -> None:
        self._work = work
        self.client = client
        self.rng = rng
        self._count = 0

    def work(self) -> None:
        """Run one iteration of this thread's workload, without catching coordlib's errors."""
        raise NotImplementedError

    def record(
        self, op: str, key: str, given: Any, do: Callable[[], T], output: Callable[[T], Any] = lambda _: None
    ) -> T:
        """Run an operation, and record it in the history."""
        history = self._work._history
        number = history.invoke(self.client, op, key, given, monotonic_ns())
        try:
            answer = do()
        except DefiniteError, UsageError:
            history.fail(number, monotonic_ns())
            raise
        # After any other error the outcome is unknown.
        history.ok(number, output(answer), monotonic_ns())
        return answer

    def is_sabotaged(self, how: str, every: int) -> bool:
        return how in self._work._sabotage and self._count % every == 0

    def next_value(self) -> str:
        """Return a value that no thread has used before."""
        self._count += 1
        return f"{self.client}:{self._count}"


def _shared_key(kind: str, keys: int, rng: random.Random) -> str:
    return f"{kind}-{monotonic_ns() // REGISTER_LIFE_NS}-{rng.randrange(keys)}"


class _Registers(_Worker):
    _last_seen: tuple[str, Any] = ("", None)

    def work(self) -> None:
        registers = self._work._registers
        key = _shared_key("register", REGISTER_KEYS, self.rng)
        name = f"{REGISTERS}/{key}"
        draw = self.rng.random()
        value = self.next_value()
        if self.is_sabotaged("stale-read", 5):
            # Two puts, then a get that returns the first value.
            self.record("put", name, value, lambda: registers.put(key, value))
            later = self.next_value()
            self.record("put", name, later, lambda: registers.put(key, later))
            self.record("get", name, None, lambda: value, lambda found: found)
        elif draw < 0.35:
            found = self.record("get", name, None, lambda: registers.get(key), lambda found: found)
            self._last_seen = (key, found)
        elif draw < 0.65:
            self.record("put", name, value, lambda: registers.put(key, value))
            self._last_seen = (key, value)
        elif draw < 0.9:
            expected = self._last_seen[1] if self._last_seen[0] == key else None
            before = coordlib.ABSENT if expected is None else expected
            swapped = self.record(
                "cas",
                name,
                [expected, value],
                lambda: registers.compare_and_set(key, before, value),
                lambda swapped: swapped,
            )
            if swapped:
                self._last_seen = (key, value)
        else:
            self.record("delete", name, None, lambda: registers.delete(key), lambda was_there: was_there)
            self._last_seen = (key, None)


class _Counters(_Worker):
    def work(self) -> None:
        registers = self._work._registers
        key = _shared_key("counter", COUNTER_KEYS, self.rng)
        name = f"{REGISTERS}/{key}"
        found = self.record("get", name, None, lambda: registers.get(key), lambda found: found)
        before = coordlib.ABSENT if found is None else found
        after = (found or 0) + 1
        self.record(
            "cas", name, [found, after], lambda: registers.compare_and_set(key, before, after), lambda swapped: swapped
        )


class _Own(_Worker):
    def work(self) -> None:
        value = self.next_value()
        self.record("put", f"{OWN}/{self.client}", value, lambda: self._work._own.put(self.client, value))


class _Unique(_Worker):
    def work(self) -> None:
        value = self.next_value()
        unique = self._work._unique
        is_skipped = self.is_sabotaged("lost-write", 5)
        self.record("put", f"{UNIQUE}/{value}", self._count, lambda: is_skipped or unique.put(value, self._count))


class _Locks(_Worker):
    def work(self) -> None:
        name = f"lock-{monotonic_ns() // LOCK_LIFE_NS}-{self.rng.randrange(LOCKS)}{{0}}"
        # No callbacks are needed, because the checks rely only on what the grant itself reports.
        lock = self._work._cluster.lock(name)
        grant = self._acquire(lock, self.rng.choice((0, 0.2, 1.0, 4.0)))
        if grant is None:
            return
        try:
            self._hold(name, grant)
        finally:
            # A lost lock may remain held until the cluster expires the session, so the outcome of releasing it is
            # unknown.
            with suppress(coordlib.LockLost):
                self.record(
                    "release", f"lock/{name}", {"token": int(grant.token)}, lock.release, lambda _: {"ok": True}
                )

    def _acquire(self, lock: coordlib.Lock, timeout: float) -> coordlib.Grant | None:
        """
        Try to acquire `lock`, and record the attempt in the history.

        If the session is lost during the call, also record a second acquire with an unknown outcome, because the
        request made in the old session may have been granted without the client knowing.
        """
        key, owner = f"lock/{lock.name}", {"owner": self.client, "ttl_ns": None}
        called_ns, session = monotonic_ns(), lock._node.driver.view
        try:
            return self.record(
                "acquire",
                key,
                owner,
                lambda: lock.acquire(timeout=timeout),
                lambda grant: {"ok": grant is not None, "token": grant and int(grant.token)},
            )
        finally:
            if not session.is_valid(lock._node.clock()):
                self._work._history.invoke(f"{self.client}.lost", "acquire", key, owner, called_ns)

    def _hold(self, name: str, grant: coordlib.Grant) -> None:
        token = int(grant.token)
        value = f"{token}:{self.next_value()}"
        # The lock was granted before `began`, and `ensure_held` confirms it after `ended`, so it was held throughout
        # that interval.
        began = monotonic_ns()
        self._work._stopping.wait(self.rng.choice((0.0, 0.002, 0.02, 0.2)))
        revision = self.record(
            "put", f"{GUARDED}/{name}", value, lambda: self._work._guarded.put(name, value, guard=grant)
        )
        self._work._notes.note(lock=name, token=token, revision=int(revision))
        ended = monotonic_ns()
        grant.ensure_held()
        self._work._notes.note(lock=name, token=token, from_ns=began, to_ns=ended)
        if self.is_sabotaged("two-holders", 1):
            self._work._notes.note(lock=name, token=token + 1, from_ns=began + 1, to_ns=ended)


class _Visits(_Worker):
    def work(self) -> None:
        note, visits = self._work._notes.note, self._work._visits
        self._count += 1
        note(visits=self.client, begun=self._count)
        visits.add(self.client)
        if self._count % FLUSH_EVERY == 0:
            visits.flush(timeout=FLUSH_SECONDS)
            # After the flush, the adds may still exist only in memory, and all members could be killed at once. Wait
            # for them to reach a disk.
            self._work._stopping.wait(SAVED_SECONDS)
            if self._work._stopping.is_set():
                return
            note(visits=self.client, safe=self._count)
