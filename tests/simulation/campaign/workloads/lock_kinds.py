"""Every kind of lock on the same few names: readers, writers, semaphores and multilocks. Operators break them."""

from __future__ import annotations

from collections import defaultdict
from typing import Final, NamedTuple

from coordlib.api.locks.acquisition import Acquisition, _State
from coordlib.api.locks.grants import GrantState
from coordlib.api.locks.inspection import break_gen, contenders_gen, locked_gen
from coordlib.api.locks.spec import LockSpec, lock_spec, multilock_spec
from coordlib.errors import LockCancelled, LockLost
from coordlib.machine.locks import SHARED
from coordlib.operations.request import OpGen, Pause
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workloads.base import Service, Site, Task, Worker
from tests.simulation.locks import acquire_gen

__all__ = ["LockKinds"]

MAP: Final = "rooms"
NAMES: Final = ("room-a", "room-b", "room-c")
FORCED_NAME: Final = "room-d"  # broken by force, so two holders may rely on it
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
    Checked from outside: no more holders rely on a lock than each of them permits. The tokens of a lock rise. A guarded
    write is not applied after the next exclusive holder has the lock. After a break, no earlier holder relies on the
    lock. In the end every lock is free.
    """

    name = "lock_kinds"
    weight = 2.0

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._stays: defaultdict[bytes, list[_Hold]] = defaultdict(list)
        self._tokens: defaultdict[bytes, int] = defaultdict(int)  # the greatest so far
        # For each lock: token -> the revision of the maps when its exclusive holder got it.
        self._seen: defaultdict[bytes, dict[int, int]] = defaultdict(dict)

    def begin(self, worker: Worker) -> None:
        """Several threads go to one lock, and count as one operation. Single ones would hardly ever meet."""
        stream = worker.stream(self.site, self.name)
        usual = stream.choice(KINDS)
        name = stream.choice(NAMES)
        kinds = [usual] * stream.randint(1, 3) + [stream.choice((*KINDS, "write", "break"))] * stream.randint(0, 1)
        for thread, kind in enumerate(kinds):
            operation = self._thread_gen(worker, stream, kind, name)
            self.site.begin(worker, self.name, f"{kind} of {name}", operation, self._ended, cost=int(not thread))

    def _ended(self, task: Task) -> None:
        if isinstance(task.error, LockCancelled):
            self.site.marks.hit("acquire_cancelled")

    def _thread_gen(self, worker: Worker, stream: RandomStream, kind: str, name: str) -> OpGen[None]:
        names = [name, stream.choice(NAMES)] if kind == "multi" else [name]
        spec = multilock_spec(worker.process, names, delay=stream.choice((0, DELAY_SECONDS)))
        if kind in ("read", "semaphore"):
            spec = spec._replace(permits=SHARED if kind == "read" else stream.choice((2, 2, 3)))
        yield Pause(stream.randint(1, 100) / 1000)
        if not self.site.is_stopped:
            yield from self._break_gen(spec) if kind == "break" else self._visit_gen(worker, stream, spec)
        if kind == "break" and not self.site.is_stopped:
            yield from self._force_gen(worker)

    def _force_gen(self, worker: Worker) -> OpGen[None]:
        """The holder learns of a break by force, also if the first notice is lost."""
        site, process = self.site, worker.process
        grant = yield from acquire_gen(process, FORCED_NAME, 2.0)
        try:
            yield from break_gen(grant.spec, 3.0, force=True)
            deadline = process.clock() + 3 * process.timing.session_ttl_ms
            while not grant.lost:
                if process.clock() > deadline:
                    site.broken("lock holders", f"{worker.name} was never told of the break of {grant}")
                yield Pause(0.1)
        finally:
            grant.abandon()

    def _visit_gen(self, worker: Worker, stream: RandomStream, spec: LockSpec) -> OpGen[None]:
        site, process = self.site, worker.process
        floor = max(self._tokens[name] for name in spec.keys)
        grant = Acquisition(spec, stream.choice((0, 0.05, 2.0, 2.0, 5.0)))
        if stream.random() < 0.1:
            site.world.after(
                stream.randint(0, 200), lambda: grant.cancel() if process.is_up and not process.is_paused else None
            )
        yield from grant.acquire_gen()
        stay = _Hold(worker, grant)
        try:
            self._entered(stay, floor)
            yield from self._use_gen(stay, stream)
            if stream.random() < 0.5:
                yield from grant.release_gen()
        finally:
            grant.abandon()
        if grant.token % 32 == 0:
            yield from locked_gen(spec)
        if stream.random() < 0.1:  # a careless write, too late
            site.world.after(stream.randint(0, 50), lambda: self._write(stay, stream))

    def _use_gen(self, stay: _Hold, stream: RandomStream) -> OpGen[None]:
        chance = stream.random()
        if chance < 0.1:
            yield from self._write_gen(stay, stream)
        yield Pause(stream.randint(1, self.site.load.hold_ms_max if stream.random() < 0.6 else 20) / 1000)
        if 0.5 < chance < 0.55 and not self.site.is_stopped:
            yield from self._break_gen(stay.grant.spec)
        if chance > 0.9:
            self._write(stay, stream)  # another thread, which the release does not wait for

    def _entered(self, stay: _Hold, floor: int) -> None:
        site, grant = self.site, stay.grant
        if grant.token <= floor:
            site.broken("lock tokens", f"{stay} got {grant.name}, but {floor} was given before it asked")
        for name in grant.spec.keys:
            self._tokens[name] = max(self._tokens[name], grant.token)
            if grant.spec.permits == 1 and site.are_clocks_bounded:
                self._seen[name][grant.token] = site.contents.revision
            stays = self._stays[name] = [each for each in (*self._stays[name], stay) if each.is_relied_on]
            if len(stays) > 1:
                site.marks.hit("lock_shared")
            if site.are_clocks_bounded and any(len(stays) > each.grant.spec.permits for each in stays):
                site.broken("lock holders", f"{stays} all rely on {name!r}")

    def _write(self, stay: _Hold, stream: RandomStream) -> None:
        process = stay.worker.process
        if process.is_up and not process.is_paused and not self.site.is_stopped:
            self.site.begin(stay.worker, self.name, f"write of {stay}", self._write_gen(stay, stream), self._ended)

    def _write_gen(self, stay: _Hold, stream: RandomStream) -> OpGen[None]:
        site, (worker, grant) = self.site, stay
        try:
            revision = yield from site.map(MAP, worker, stream)._put_gen(grant.name, grant.token, grant)
        except LockLost:
            if site.are_clocks_bounded and stay.is_relied_on:
                site.broken("locks", f"a guarded write is refused, but {stay} still relies on {grant.name}")
            return
        for token, seen in self._seen[grant.spec.keys[0]].items():
            if token > grant.token and seen < revision:
                site.broken("guards", f"{stay} wrote revision {revision}, but {token} had the lock at {seen}")

    def _break_gen(self, spec: LockSpec) -> OpGen[None]:
        before = list(self._stays[spec.keys[0]])
        yield from break_gen(spec, 3.0, force=False)
        for stay in before:
            if stay.grant._state is _State.BROKEN:
                self.site.marks.hit("lock_broken")
            if self.site.are_clocks_bounded and stay.is_relied_on:
                self.site.broken("lock holders", f"{spec.name} was broken, but {stay} still relies on it")

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        limit_ms = 2 * max(timing.session_ttl_ms for timing in self.site.world.timings) + 10_000
        deadline = self.site.world.now + limit_ms
        for name in (*NAMES, FORCED_NAME):
            while left := (yield from contenders_gen(lock_spec(worker.process, name))):
                if self.site.world.now > deadline:
                    self.site.broken("lock release", f"{name} is not free after {limit_ms} ms: {left}")
                yield Pause(0.5)
