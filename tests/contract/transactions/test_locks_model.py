"""
Simulate random programs that mix locks, transactions, savepoints, errors, timeouts and cancellation.

Each row of the `Database` is protected only by a coordlib lock. A call reads the row and writes it back with the call's
number appended. If a lock is handed over too early, or a transaction commits without its lock, one call overwrites
another call's number. The checks use only what the application observed.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
import time
from collections import Counter
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

import coordlib
from coordlib.errors import CoordError, DefiniteError, LockLost, NotHolder, UsageError
from coordlib.testing import Simulation
from coordlib.txn.branches import Branch, BranchFailed, Finish, PreparedBranch, Resource, Vote

NAMES = "abc"
Rows = dict[str, tuple[int, ...]]


class Database(Resource[Rows]):
    """A fake database with no locking, slow commits and random failures. Prepared writes are invisible to readers."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__("rows")
        self.rng = rng
        self.rows: Rows = dict.fromkeys(NAMES, ())
        self.held: dict[tuple[bytes, bytes], Rows] = {}

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Any) -> RowsBranch:
        return RowsBranch(self, PreparedBranch(gtid, bqual, ""))

    def prepared(self) -> list[PreparedBranch]:
        return [PreparedBranch(gtid, bqual, "") for gtid, bqual in self.held]

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        time.sleep(self.rng.choice([0, 0.01, 0.1]))
        if self.rng.random() < 0.1:
            raise ConnectionError("lost")
        writes = self.held.pop(branch[:2], {})
        self.rows.update(writes if commit else {})
        return Finish.DONE


class RowsBranch(Branch[Rows]):
    resource: Database

    def __init__(self, resource: Database, name: PreparedBranch) -> None:
        super().__init__(resource, name.bqual, {})
        self.name = name

    def prepare(self) -> Vote:
        if self.resource.rng.random() < 0.05:
            raise BranchFailed("a constraint does not hold")
        self.resource.held[self.name[:2]] = self.connection
        return Vote.YES

    def commit_one_phase(self) -> None:
        self.resource.rows.update(self.connection)

    def commit(self) -> None:
        self.resource.finish(self.name, True)

    def rollback(self) -> None:
        self.resource.finish(self.name, False)


class Refused(Exception):
    """An application error, raised to roll back a transaction or a savepoint."""


@dataclass
class Call:
    """The plan for one transactional call, and the outcome that the application observed."""

    number: int
    names: list[str]
    has_map: bool
    outcome: str = "unknown"  # or "committed", or "aborted"
    hooks: list[str] = field(default_factory=list)


class Model:
    """A random workload that makes transactional calls to a fake database, and records them for checking."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.database = Database(self.rng)
        self.calls: list[Call] = []
        self.faults: list[str] = []
        self.inside: list[tuple[str, coordlib.Grant]] = []  # the lock blocks that are currently running

    def maybe(self, probability: float) -> bool:
        return self.rng.random() < probability

    def expect(self, condition: object, fault: str) -> None:
        """Record `fault` if `condition` is false. Unlike a failed `assert`, the record survives a cancellation."""
        if not condition:
            self.faults.append(fault)

    async def pause(self) -> None:
        await asyncio.sleep(self.rng.choice([0, 0, 0, 0.01, 0.05, 0.3]))

    async def maybe_break(self, cluster: coordlib.AsyncCluster, call: Call, probability: float) -> None:
        if self.maybe(probability):
            with suppress(CoordError):
                await cluster.lock(call.names[0]).break_(timeout=0.05)

    async def take(self, cluster: coordlib.AsyncCluster, stack: AsyncExitStack, name: str) -> coordlib.AsyncLock:
        """Acquire and return a lock of a random kind, which is held until `stack` is closed."""
        timeout = self.rng.choice([None, None, None, 0.1, 0])
        lock: coordlib.AsyncLock = self.rng.choice(
            [
                cluster.lock(name, timeout=timeout),
                cluster.lock(name, timeout=timeout, ttl=0.2),
                cluster.rlock(name, timeout=timeout),
                cluster.semaphore(name, 1, timeout=timeout),
                cluster.multilock([name, name * 2], timeout=timeout),
            ]
        )
        stack.push_async_callback(self.release_again, lock)
        grant = await stack.enter_async_context(lock)
        rivals = [other for held, other in self.inside if held == name and other.remaining()]
        self.expect(not rivals, f"{grant} is held at the same time as {rivals}")
        self.inside.append((name, grant))
        stack.callback(self.inside.remove, (name, grant))
        return lock

    async def release_again(self, lock: coordlib.AsyncLock) -> None:
        with suppress(NotHolder):
            await lock.release()
            self.expect(False, f"{lock} was released twice")

    async def body(self, cluster: coordlib.AsyncCluster, call: Call, around: list[str]) -> None:
        journal = cluster.map("journal")
        async with cluster.transaction() as tx:
            call.hooks.clear()
            tx.on_commit(lambda: call.hooks.append("committed"))
            tx.on_abort(lambda: call.hooks.append("aborted"))
            for name in call.names:
                async with AsyncExitStack() as stack:
                    if name not in around:
                        lock = await self.take(cluster, stack, name)
                    writes, row = await tx.enlist(self.database), self.database.rows[name]
                    await self.pause()
                    writes[name] = (*row, call.number)
                if name not in around and self.maybe(0.3):
                    with suppress(Refused), tx.savepoint():
                        async with lock:  # the transaction already holds this lock
                            await journal.put(-call.number, "undone")
                            raise Refused
            if call.has_map:
                await journal.put(call.number, "done")
            await self.maybe_break(cluster, call, 0.15)
            await self.pause()
            if self.maybe(0.1):
                raise Refused

    async def call(self, cluster: coordlib.AsyncCluster, call: Call) -> None:
        around = call.names[:1] if self.maybe(0.5) else []
        timeout = self.rng.choice([0.2, 2, 2])
        try:
            async with asyncio.timeout(self.rng.choice([None, None, self.rng.random() / 2])):
                async with AsyncExitStack() as stack:
                    for name in around:
                        await self.take(cluster, stack, name)
                    if self.maybe(0.5):
                        await cluster.transactional(timeout=timeout)(self.body)(cluster, call, around)
                    else:
                        async with cluster.transaction(timeout=timeout):
                            await self.body(cluster, call, around)
                            inherited = contextvars.copy_context()
                        with suppress(UsageError):
                            late = cluster.map("journal").put(-call.number, "late")
                            await asyncio.create_task(late, context=inherited)
                            self.expect(False, "a task wrote in a transaction that had ended")
                    await self.maybe_break(cluster, call, 0.3)
            call.outcome = "committed"
        except DefiniteError, Refused:
            call.outcome = "aborted"
        except LockLost, coordlib.IndeterminateError, TimeoutError:
            pass

    async def work(self, cluster: coordlib.AsyncCluster) -> None:
        for _ in range(8):
            names = self.rng.sample(NAMES, self.rng.randint(1, 2))
            self.calls.append(call := Call(len(self.calls) + 1, names, self.maybe(0.6)))
            await self.call(cluster, call)
            # The task is in no transaction now, so others see its next write at once.
            after = cluster.map("after")
            await after.put(call.number, True)
            seen = await asyncio.create_task(after.get(call.number), context=contextvars.Context())
            self.expect(seen, f"the write after call {call.number} is lost")

    async def application(self, cluster: coordlib.AsyncCluster) -> None:
        cluster.resource(self.database)
        await asyncio.gather(self.work(cluster), self.work(cluster))

    async def read_journal(self, cluster: coordlib.AsyncCluster) -> dict[int, str]:
        """Return the contents of the map "journal". Acquire every lock first, to check that none was left held."""
        cluster.resource(self.database)
        async with cluster.multilock([*NAMES, *[name * 2 for name in NAMES]], timeout=60):
            return dict(await cluster.map("journal").snapshot())

    def check(self, journal: dict[int, str]) -> None:
        assert not self.faults, self.faults
        assert set(journal.values()) <= {"done"}
        for call in self.calls:
            effects = {self.database.rows[name].count(call.number) for name in call.names}
            effects |= {int(call.number in journal)} if call.has_map else set()
            reported = {call.outcome, *call.hooks} - {"unknown"}
            assert effects in ({0}, {1}), f"{call} was only partly applied"
            assert reported <= {"committed" if effects == {1} else "aborted"}, f"{call} has effects {effects}"
            assert call.outcome != "committed" or call.hooks == ["committed"]


def run_model(seed: int) -> Counter[str]:
    """Run two concurrent applications, killing one if `seed` is odd. Check the results and count the outcomes."""
    model = Model(seed)
    with Simulation(seed, members=1, session_ttl=3) as sim:
        survivor, other = sim.start("one", model.application), sim.start("two", model.application)
        if seed % 2:
            sim.run(1 + model.rng.random())
            sim.run_until(lambda: bool(model.database.held) or other.is_done, seconds=600)
            sim.run(0.002)
            sim.kill("two")
        sim.run_until(lambda: survivor.is_done and (seed % 2 == 1 or other.is_done), seconds=600)
        reader = sim.start("reader", model.read_journal)
        sim.run_until(lambda: reader.is_done, seconds=100)
    model.check(reader.result)
    return Counter(call.outcome for call in model.calls)


@pytest.mark.parametrize("seed", range(4))
def test_applications_see_only_what_locks_and_transactions_promise(seed: int) -> None:
    assert run_model(seed)["committed"] > 0
