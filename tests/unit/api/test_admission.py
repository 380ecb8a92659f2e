"""Tests of `Admission` and of ranks, with pools that only count, and without a cluster."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from types import SimpleNamespace
from typing import Any, cast

import pytest

import coordlib
from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.context import ranks
from coordlib.api.context.scope import Scope, ScopeRole, TransactionBlock
from coordlib.api.locks.holds import hold_references
from coordlib.api.transactions import admission
from coordlib.errors import Overloaded, TransactionAborted
from coordlib.operations.request import OpGen, run
from coordlib.operations.tasks import arun
from coordlib.txn.reservations import SlotState
from coordlib.txn.service import ServiceCall, Verb
from coordlib.txn.service_record import ServiceBranch
from coordlib.txn.transaction import TransactionRecord

pytestmark = pytest.mark.anyio

LONG_MS = 20_000


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(autouse=True)
def idle_timers(monkeypatch: pytest.MonkeyPatch) -> list[Callable[[], None]]:
    """The timers of idle requests, which only fire when a test calls them."""
    timers: list[Callable[[], None]] = []
    watchdog = SimpleNamespace(call_after=lambda seconds, action: timers.append(action))
    monkeypatch.setattr(admission, "watchdog", SimpleNamespace(get=lambda: watchdog))
    return timers


@pytest.fixture(autouse=True)
def without_locks() -> None:
    """Forget any lock that an earlier test has left in this thread, because its holder would skip the queue."""
    hold_references.set(())


class Process:
    """A process with one pool. It also stands in for the node and for the pool's resource."""

    name = "shop"

    def __init__(self, pool_size: int) -> None:
        self.pool_size = pool_size
        self.extensions: list[None] = []
        self._fake = cast(Any, self)
        self.admission = admission.Admission(self._fake)

    def clock(self) -> int:
        return 0

    def declared_resources(self) -> list[Process]:
        return [self]

    def capacity(self) -> int:
        return self.pool_size

    def extend_pool(self) -> Callable[[], None]:
        self.extensions.append(None)
        return self.extensions.pop

    async def join(self, rank: int = 1, timeout_ms: int = LONG_MS) -> Scope:
        branch = ServiceBranch(ServiceCall(Verb.CALL, "", b"gtid", 0), "", b"", timeout_ms)
        ranks.rank_callee(branch, rank)
        await arun(self._fake, self.admission.wait_gen(branch))
        self.admission.admit_callee(branch)
        return self._scope(branch, ScopeRole.HTTP_CALLEE)

    async def begin(self) -> Scope:
        record = TransactionRecord(b"", "", b"", 0, LONG_MS)
        ranks.rank_initiator(record)
        await arun(self._fake, self.admission.admit_initiator_gen(record))
        return self._scope(record, ScopeRole.INITIATOR)

    def _scope(self, work: ServiceBranch | TransactionRecord, role: ScopeRole) -> Scope:
        scope = Scope(self._fake, work, WriteBuffer(self._fake, is_read_only=False), role, work, is_async=True)
        scope.loop = asyncio.get_running_loop()
        return scope

    async def use_database(self, scope: Scope) -> None:
        await arun(self._fake, self._admit_gen(scope))

    def block_loop_on_database(self, scope: Scope) -> None:
        scope.has_blocked_loop = True
        run(self._fake, self._admit_gen(scope))

    def _admit_gen(self, scope: Scope) -> OpGen[None]:
        return self.admission.admit_late_gen(scope, self._fake)


def end(scope: Scope) -> None:
    scope.buffer.close()
    scope.work.reservations.release()


@contextmanager
def inside(scope: Scope) -> Iterator[None]:
    block = TransactionBlock(scope)
    block.enter()
    try:
        yield
    finally:
        block.leave()
        end(scope)


async def is_waiting(task: asyncio.Task[Any]) -> bool:
    await asyncio.sleep(0)  # a task that does not have to wait finishes in its first step
    return not task.done()


@pytest.mark.parametrize(("pool_size", "slot_count"), [(1, 1), (2, 1), (4, 3), (15, 11)])
async def test_there_are_slots_for_three_quarters_of_the_pool(pool_size: int, slot_count: int) -> None:
    process = Process(pool_size)
    admitted = [await process.join() for _ in range(slot_count)]
    late = asyncio.create_task(process.join())
    assert await is_waiting(late)
    end(admitted.pop())
    for scope in [*admitted, await late]:
        end(scope)


async def test_the_pool_is_extended_while_a_transaction_would_take_its_last_connection() -> None:
    process = Process(2)
    with inside(await process.join()):
        assert not process.extensions
        with inside(await process.join()):
            assert len(process.extensions) == 1
        assert not process.extensions


async def test_a_request_that_times_out_leaves_the_queue() -> None:
    process = Process(1)
    holder = await process.join()
    with pytest.raises(TransactionAborted, match="wait for capacity"):
        await process.join(timeout_ms=1)
    end(holder)
    end(await process.join(timeout_ms=0))


async def test_an_idle_request_gives_up_its_slot_and_waits_again_at_the_database(idle_timers: list[Any]) -> None:
    process = Process(1)
    idle = await process.join()
    idle_timers.pop()()
    other = await process.join(timeout_ms=0)
    using = asyncio.create_task(process.use_database(idle))
    assert await is_waiting(using)
    end(other)
    await using
    assert idle.work.reservations.state is SlotState.HELD
    end(idle)


@pytest.mark.parametrize("why", ["it has used the database", "an earlier request has blocked the loop"])
async def test_a_request_keeps_a_slot_that_it_needs(why: str, idle_timers: list[Any]) -> None:
    process = Process(1)
    if why == "it has used the database":
        await process.use_database(holder := await process.join())
    else:
        process.block_loop_on_database(earlier := await process.join())
        end(earlier)
        holder = await process.join()
    idle_timers.pop()()
    late = asyncio.create_task(process.join())
    assert await is_waiting(late)
    end(holder)
    end(await late)


async def test_the_tasks_of_one_transaction_share_one_slot() -> None:
    process = Process(1)
    holder, scope = await process.begin(), await process.begin()
    await process.use_database(holder)
    tasks = [asyncio.create_task(process.use_database(scope)) for _ in range(3)]
    assert await is_waiting(tasks[0])
    end(holder)
    tasks.pop(0).cancel()  # another task has to take over its place
    await asyncio.gather(*tasks)
    assert len(process.extensions) == 1
    end(scope)


async def test_a_transaction_that_ends_while_a_task_is_waiting_keeps_nothing() -> None:
    process = Process(1)
    holder, scope = await process.begin(), await process.begin()
    await process.use_database(holder)
    using = asyncio.create_task(process.use_database(scope))
    assert await is_waiting(using)
    end(scope)
    end(holder)
    await using
    assert (scope.work.reservations.state, process.extensions) == (SlotState.NONE, [])


async def test_initiators_wait_at_the_start_once_one_has_blocked_the_loop() -> None:
    process = Process(1)
    process.block_loop_on_database(unadmitted := await process.begin())
    process.block_loop_on_database(callee := await process.join())  # which must not lift the limit again
    holder = await process.begin()
    late = asyncio.create_task(process.begin())
    assert await is_waiting(late)
    for scope in unadmitted, callee, holder:
        end(scope)
    end(await late)


async def test_only_a_limited_number_of_transactions_run_without_a_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "UNADMITTED_MAX", 1)
    process = Process(4)
    first, second = await process.begin(), await process.begin()
    process.block_loop_on_database(first)
    process.block_loop_on_database(first)
    with pytest.raises(Overloaded):
        process.block_loop_on_database(second)
    end(first)
    process.block_loop_on_database(second)
    end(second)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
async def test_random_bursts_of_nested_work_stay_within_capacity_and_finish(seed: int, idle_timers: list[Any]) -> None:
    """A deadlock would surface as `TransactionAborted`, when the wait for a slot reaches its deadline."""
    rng = random.Random(seed)
    processes = [Process(rng.randint(1, 6)) for _ in range(2)]
    running: dict[Scope, Process] = {}

    def check_capacity(process: Process) -> None:
        holding = [
            scope
            for scope, place in running.items()
            if place is process and scope.work.reservations.state in (SlotState.HELD, SlotState.IDLE)
        ]
        assert len(holding) < process.pool_size + len(process.extensions)  # one connection is always left
        slot_count = max(1, process.pool_size * 3 // 4)
        for role in ScopeRole:
            by_rank = Counter(scope.work.rank for scope in holding if scope.role is role)
            # Beyond the limit, each rank but the lowest may add half of it.
            assert by_rank.total() <= slot_count + max(0, len(by_rank) - 1) * ((slot_count + 1) // 2)

    async def dawdle() -> None:
        for _ in range(rng.randrange(4)):
            await asyncio.sleep(0)
            if idle_timers and rng.random() < 0.3:
                idle_timers.pop(rng.randrange(len(idle_timers)))()

    async def work(process: Process, depth: int, sent_rank: int | None = None) -> None:
        scope = await (process.begin() if sent_rank is None else process.join(sent_rank))
        running[scope] = process
        with inside(scope):
            for _ in range(rng.randint(1, 3)):
                await dawdle()
                if depth < 3 and rng.random() < 0.5:
                    await nest(scope, process, depth + 1)
                else:
                    await process.use_database(scope)
                check_capacity(process)

    async def nest(scope: Scope, process: Process, depth: int) -> None:
        match rng.choice(["call", "call", "requires_new", "independent"]):
            case "call":
                call = work(rng.choice(processes), depth, ranks.rank_of_call(scope.work, holds_lock=False))
                await asyncio.create_task(call, context=Context())
            case "requires_new":
                await work(process, depth)
            case "independent":
                with coordlib.independent():
                    await work(process, depth)

    tasks = [asyncio.create_task(work(rng.choice(processes), 0, rng.choice([None, 1]))) for _ in range(20)]
    cancelled = rng.sample(tasks, 4)
    for task in cancelled:
        await dawdle()
        task.cancel()
    await asyncio.wait(tasks)
    assert [task.exception() for task in tasks if not task.cancelled() and task.exception()] == []
    for process in processes:
        assert not process.extensions
        for scope in [await process.join(timeout_ms=0) for _ in range(max(1, process.pool_size * 3 // 4))]:
            end(scope)
