"""Every kind of lock on the same few names: readers, writers, semaphores, multilocks and kept locks. Operators break them."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import Final, NamedTuple

from coordlib.api.locks.cache import _Kept, _LocalGrant
from coordlib.api.locks.grants import Grant, GrantState
from coordlib.api.locks.lock import _Attempt, _LockBase
from coordlib.errors import LockCancelled, LockLost, UpgradeConflict
from coordlib.machine.locks import SHARED
from coordlib.ops.request import OpGen, Pause
from coordlib.testing.simulation.choices import RandomStream
from tests.simulation.campaign.workload.site import Service, Site, Task, Worker

__all__ = ["LockKinds"]

MAP: Final = "rooms"
NAMES: Final = ("room-a", "room-b", "room-c")
QUIET_NAME: Final = "room-d"  # mostly for kept locks: they are kept only while nobody else wants them
FORCED_NAME: Final = "room-e"  # broken by force, so two holders may rely on it
KINDS: Final = ("read", "read", "write", "semaphore", "multi", "kept", "kept")
DELAY_SECONDS: Final = 1.5


class _Hold(NamedTuple):
    worker: Worker
    lock: _LockBase
    grant: Grant

    def __repr__(self) -> str:
        return f"{self.worker.name} with token {self.grant.token} and {self.lock._terms}"

    @property
    def is_relied_on(self) -> bool:
        return self.worker.process.is_up and self.grant.state in (GrantState.HELD, GrantState.SUSPENDED)


class LockKinds(Service):
    """
    Checked from outside: no more holders rely on a lock than each of them permits. The tokens of a lock rise. A guarded write
    is not applied after the next exclusive holder has the lock. After a break, no earlier holder relies on the lock. In the end
    every lock is free.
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
        name = QUIET_NAME if stream.random() < (0.8 if usual == "kept" else 0.1) else stream.choice(NAMES)
        kinds = [usual] * stream.randint(1, 3) + [stream.choice((*KINDS, "write", "break"))] * stream.randint(
            0, 1
        )
        for thread, kind in enumerate(kinds):
            operation = self._thread_gen(worker, stream, kind, name)
            self.site.begin(
                worker, self.name, f"{kind} of {name}", operation, self._ended, cost=int(not thread)
            )

    def _ended(self, task: Task) -> None:
        if isinstance(task.error, LockCancelled):
            self.site.marks.hit("acquire_cancelled")

    def _thread_gen(self, worker: Worker, stream: RandomStream, kind: str, name: str) -> OpGen[None]:
        names = [name, stream.choice(NAMES)] if kind == "multi" else [name]
        lock = _LockBase._of_all(worker.process, names, {"delay": stream.choice((0, DELAY_SECONDS))})
        if kind in ("read", "semaphore"):
            lock._permitting(SHARED if kind == "read" else stream.choice((2, 2, 3)))
        elif kind == "kept":
            lock = _Kept(worker.process, name)
        yield Pause(stream.randint(1, 100) / 1000)
        for _ in range(stream.choice((3, 6, 20)) if kind == "kept" else 1):
            if not self.site.is_stopped:
                yield from self._break_gen(lock) if kind == "break" else self._visit_gen(worker, stream, lock)
        if kind == "break" and not self.site.is_stopped:
            yield from self._force_gen(worker)

    def _force_gen(self, worker: Worker) -> OpGen[None]:
        """The holder learns of a break by force, also if the first notice is lost."""
        site, process = self.site, worker.process
        lock = _LockBase(process, FORCED_NAME)
        grant = yield from lock._acquire_gen(2.0)
        try:
            yield from lock._break_gen(3.0, force=True)
            deadline = process.clock() + 3 * process.timing.session_ttl_ms
            while not grant.lost:
                if process.clock() > deadline:
                    site.broken("lock holders", f"{worker.name} was never told of the break of {grant}")
                yield Pause(0.1)
        finally:
            grant._give_back()

    def _visit_gen(self, worker: Worker, stream: RandomStream, lock: _LockBase) -> OpGen[None]:
        site, process = self.site, worker.process
        floor = max(self._tokens[name] for name in lock._names)
        if stream.random() < 0.1:
            site.world.after(
                stream.randint(0, 200),
                lambda: lock.cancel() if process.is_up and not process.is_paused else None,
            )
        timeout = stream.choice((0, 0.05, 2.0, 2.0, 5.0))
        grant = lock._take_at_once(_Attempt()) or (yield from lock._acquire_gen(timeout))
        stay = _Hold(worker, lock, grant)
        try:
            self._entered(stay, floor)
            yield from self._use_gen(stay, stream)
            if not grant._is_released and stream.random() < (0.05 if isinstance(lock, _Kept) else 0.5):
                yield from lock._release_gen(grant)
        finally:
            if not grant._is_released:
                grant._give_back()
        if grant.token % 32 == 0:  # a look from outside, which recalls a kept lock
            yield from _LockBase(process, lock.name)._locked_gen()
        if stream.random() < 0.1:  # a careless write, too late
            site.world.after(stream.randint(0, 50), lambda: self._write(stay, stream))

    def _use_gen(self, stay: _Hold, stream: RandomStream) -> OpGen[None]:
        worker, lock, grant = stay
        permits, chance = lock._terms.permits, stream.random()
        if chance < 0.1:
            yield from self._write_gen(stay, stream)
        if chance > 0.5 or not isinstance(lock, _Kept):
            is_long = stream.random() < (0.1 if isinstance(lock, _Kept) else 0.6)
            yield Pause(stream.randint(1, self.site.load.hold_ms_max if is_long else 20) / 1000)
        if 0.5 < chance < 0.55 and not self.site.is_stopped:
            yield from self._break_gen(lock)
        if chance > 0.9:
            self._write(stay, stream)  # another thread, which the release does not wait for
        if (
            permits in (1, SHARED)
            and len(lock._names) == 1
            and not isinstance(lock, _Kept)
            and stream.random() < 0.3
        ):
            other = _LockBase(worker.process, lock.name)._permitting(SHARED if permits == 1 else 1, grant)
            if lock._base is None:
                with suppress(UpgradeConflict):
                    yield from self._visit_gen(worker, stream, other)
                    self.site.marks.hit("lock_downgraded" if permits == 1 else "lock_upgraded")

    def _entered(self, stay: _Hold, floor: int) -> None:
        site, (_, lock, grant) = self.site, stay
        is_reused = isinstance(grant, _LocalGrant) and grant.token > grant._cached.token
        if is_reused:
            site.marks.hit("kept_lock_reused")
        # The cluster does not see a loan: only the clock of its process tells that the session is alive.
        if grant.token <= floor and (site.are_clocks_bounded or not isinstance(lock, _Kept)):
            site.broken("lock tokens", f"{stay} got {lock.name}, but {floor} was given before it asked")
        for name in lock._names:
            self._tokens[name] = max(self._tokens[name], grant.token)
            if lock._terms.permits == 1 and site.are_clocks_bounded:
                self._seen[name][grant.token] = site.contents.revision
            stays = self._stays[name] = [each for each in (*self._stays[name], stay) if each.is_relied_on]
            counted = [each for each in stays if each.grant is not lock._base]
            if len(counted) > 1:
                site.marks.hit("lock_shared")
            if site.are_clocks_bounded and any(len(counted) > each.lock._terms.permits for each in counted):
                site.broken("lock holders", f"{counted} all rely on {name!r}")

    def _write(self, stay: _Hold, stream: RandomStream) -> None:
        process = stay.worker.process
        if process.is_up and not process.is_paused and not self.site.is_stopped:
            self.site.begin(
                stay.worker, self.name, f"write of {stay}", self._write_gen(stay, stream), self._ended
            )

    def _write_gen(self, stay: _Hold, stream: RandomStream) -> OpGen[None]:
        site, (worker, lock, grant) = self.site, stay
        try:
            revision = yield from site.map(MAP, worker, stream)._put_gen(lock.name, grant.token, grant)
        except LockLost:
            if site.are_clocks_bounded and stay.is_relied_on:
                site.broken("locks", f"a guarded write is refused, but {stay} still relies on {lock.name}")
            return
        if lock._terms.permits == 1:  # a reader may still write after its own upgrade
            for token, seen in self._seen[lock._lock_name].items():
                if token > grant.token and seen < revision:
                    site.broken(
                        "guards", f"{stay} wrote revision {revision}, but {token} had the lock at {seen}"
                    )

    def _break_gen(self, lock: _LockBase) -> OpGen[None]:
        before = list(self._stays[lock._lock_name])
        yield from lock._break_gen(3.0, force=False)
        for stay in before:
            if stay.grant._is_broken:
                self.site.marks.hit("lock_broken")
            if self.site.are_clocks_bounded and stay.is_relied_on:
                self.site.broken("lock holders", f"{lock.name} was broken, but {stay} still relies on it")

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        """Nobody asks for the locks, because that would recall them: idle ones must come back by themselves."""
        limit_ms = 2 * max(timing.session_ttl_ms for timing in self.site.world.timings) + 10_000
        deadline = self.site.world.now + limit_ms
        for name in (*NAMES, QUIET_NAME, FORCED_NAME):
            while left := (yield from _LockBase(worker.process, name)._contenders_gen()):
                if self.site.world.now > deadline:
                    self.site.broken("lock release", f"{name} is not free after {limit_ms} ms: {left}")
                yield Pause(0.5)
