"""
A workload that mixes read locks, write locks, semaphores and multilocks on the same lock names.

It also breaks locks by force.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final, NamedTuple

from coordlib.api.locks.acquisition import Acquisition, _State
from coordlib.api.locks.grants import GrantState
from coordlib.api.locks.holds import context_holds
from coordlib.api.locks.inspection import break_gen, contenders_gen, locked_gen
from coordlib.api.locks.spec import LockSpec, lock_spec, multilock_spec
from coordlib.errors import LockCancelled, LockLost
from coordlib.machine.locks import SHARED
from coordlib.operations.request import OpGen, Pause
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Service, Task, Worker, WorkloadEnv
from tests.simulation.locks import acquire_gen

__all__ = ["LockKinds"]

MAP: Final = "rooms"
NAMES: Final = ("room-a", "room-b", "room-c")
FORCED_NAME: Final = "room-d"  # this lock gets broken by force, so two holders may rely on it at once
KINDS: Final = ("read", "read", "write", "semaphore", "multi")
DELAY_SECONDS: Final = 1.5


class _Hold(NamedTuple):
    worker: Worker
    grant: Acquisition

    def __repr__(self) -> str:
        return f"{self.worker.name} with token {self.grant.token} and {self.grant.spec.permits} permits"

    @property
    def is_relied_on(self) -> bool:
        return self.worker.process.is_up and self.grant.state in (GrantState.HELD, GrantState.SUSPENDED)


class LockKinds(Service):
    """
    Exercises every kind of lock, and checks that:

    * A lock never has too many holders. Each holder specifies a number of permits, and the lowest number applies.
    * A lock's fencing tokens increase.
    * A write guarded by a lock is never applied after another holder has acquired that lock exclusively.
    * Once a lock has been broken, no earlier holder still believes that it holds the lock.
    * Every lock is free at the end of the run.
    """

    name = "lock_kinds"
    weight = 2.0

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        self._holds: defaultdict[bytes, list[_Hold]] = defaultdict(list)
        self._tokens: defaultdict[bytes, int] = defaultdict(int)  # lock -> its highest token so far
        # For each lock: the token of each exclusive grant -> the revision of the maps at the time of that grant.
        self._seen: defaultdict[bytes, dict[int, int]] = defaultdict(dict)

    def begin(self, worker: Worker) -> None:
        """Start up to four simulated threads that compete for one lock, because contention is otherwise rare."""
        stream = worker.stream(self.env, self.name)
        usual = stream.choice(KINDS)
        name = stream.choice(NAMES)
        kinds = [usual] * stream.randint(1, 3) + [stream.choice((*KINDS, "write", "break"))] * stream.randint(0, 1)
        for thread, kind in enumerate(kinds):
            operation = self._thread_gen(worker, stream, kind, name)
            self.env.begin(worker, self.name, f"{kind} of {name}", operation, self._ended, cost=int(not thread))

    def _ended(self, task: Task) -> None:
        if isinstance(task.error, LockCancelled):
            self.env.marks.hit("acquire_cancelled")

    def _thread_gen(self, worker: Worker, stream: RandomStream, kind: str, name: str) -> OpGen[None]:
        names = [name, stream.choice(NAMES)] if kind == "multi" else [name]
        spec = multilock_spec(worker.process, names, delay=stream.choice((0, DELAY_SECONDS)))
        if kind in ("read", "semaphore"):
            spec = spec._replace(permits=SHARED if kind == "read" else stream.choice((2, 2, 3)))
        yield Pause(stream.randint(1, 100) / 1000)
        if not self.env.is_stopped:
            yield from self._break_gen(spec) if kind == "break" else self._acquire_and_use_gen(worker, stream, spec)
        if kind == "break" and not self.env.is_stopped:
            yield from self._force_break_gen(worker)

    def _force_break_gen(self, worker: Worker) -> OpGen[None]:
        """Check that a holder finds out when its lock is broken by force, even if the notification is lost."""
        env, process = self.env, worker.process
        grant = yield from acquire_gen(process, FORCED_NAME, 2.0)
        try:
            yield from break_gen(grant.spec, 3.0, force=True)
            deadline = process.clock() + 3 * process.timing.session_ttl_ms
            while not grant.lost:
                if process.clock() > deadline:
                    env.fail("lock holders", f"{worker.name} was never told of the break of {grant}")
                yield Pause(0.1)
        finally:
            grant.abandon()

    def _acquire_and_use_gen(self, worker: Worker, stream: RandomStream, spec: LockSpec) -> OpGen[None]:
        env, process = self.env, worker.process
        floor = max(self._tokens[name] for name in spec.keys)
        grant = Acquisition(spec, stream.choice((0, 0.05, 2.0, 2.0, 5.0)), None, context_holds)
        if stream.random() < 0.1:
            env.world.after(
                stream.randint(0, 200), lambda: grant.cancel() if process.is_up and not process.is_paused else None
            )
        yield from grant.acquire_gen()
        hold = _Hold(worker, grant)
        try:
            self._check_grant(hold, floor)
            yield from self._use_gen(hold, stream)
            if stream.random() < 0.5:
                yield from grant.release_gen()
        finally:
            grant.abandon()
        if grant.token % 32 == 0:
            yield from locked_gen(spec)
        if stream.random() < 0.1:  # imitate a careless holder that writes after the release
            env.world.after(stream.randint(0, 50), lambda: self._write(hold, stream))

    def _use_gen(self, hold: _Hold, stream: RandomStream) -> OpGen[None]:
        chance = stream.random()
        if chance < 0.1:
            yield from self._write_gen(hold, stream)
        yield Pause(stream.randint(1, self.env.load.hold_ms_max if stream.random() < 0.6 else 20) / 1000)
        if 0.5 < chance < 0.55 and not self.env.is_stopped:
            yield from self._break_gen(hold.grant.spec)
        if chance > 0.9:
            self._write(hold, stream)  # this write races with the release

    def _check_grant(self, hold: _Hold, floor: int) -> None:
        env, grant = self.env, hold.grant
        if grant.token <= floor:
            env.fail("lock tokens", f"{hold} got {grant.name}, but {floor} was given before it asked")
        for name in grant.spec.keys:
            self._tokens[name] = max(self._tokens[name], grant.token)
            if grant.spec.permits == 1 and env.are_clocks_bounded:
                self._seen[name][grant.token] = env.contents.revision
            holds = self._holds[name] = [each for each in (*self._holds[name], hold) if each.is_relied_on]
            if len(holds) > 1:
                env.marks.hit("lock_shared")
            if env.are_clocks_bounded and any(len(holds) > each.grant.spec.permits for each in holds):
                env.fail("lock holders", f"{holds} all rely on {name!r}")

    def _write(self, hold: _Hold, stream: RandomStream) -> None:
        process = hold.worker.process
        if process.is_up and not process.is_paused and not self.env.is_stopped:
            self.env.begin(hold.worker, self.name, f"write of {hold}", self._write_gen(hold, stream), self._ended)

    def _write_gen(self, hold: _Hold, stream: RandomStream) -> OpGen[None]:
        env, (worker, grant) = self.env, hold
        try:
            revision = yield from env.map(MAP, worker, stream)._put_gen(grant.name, grant.token, grant)
        except LockLost:
            if env.are_clocks_bounded and hold.is_relied_on:
                env.fail("locks", f"a guarded write is refused, but {hold} still relies on {grant.name}")
            return
        for token, seen in self._seen[grant.spec.keys[0]].items():
            if token > grant.token and seen < revision:
                env.fail("guards", f"{hold} wrote revision {revision}, but {token} had the lock at {seen}")

    def _break_gen(self, spec: LockSpec) -> OpGen[None]:
        before = list(self._holds[spec.keys[0]])
        yield from break_gen(spec, 3.0, force=False)
        for hold in before:
            if hold.grant._state is _State.BROKEN:
                self.env.marks.hit("lock_broken")
            if self.env.are_clocks_bounded and hold.is_relied_on:
                self.env.fail("lock holders", f"{spec.name} was broken, but {hold} still relies on it")

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        limit_ms = 2 * max(timing.session_ttl_ms for timing in self.env.world.timings) + 10_000
        deadline = self.env.world.now + limit_ms
        for name in (*NAMES, FORCED_NAME):
            while left := (yield from contenders_gen(lock_spec(worker.process, name))):
                if self.env.world.now > deadline:
                    self.env.fail("lock release", f"{name} is not free after {limit_ms} ms: {left}")
                yield Pause(0.5)
