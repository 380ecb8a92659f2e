"""
Check the table "What a rollback undoes" in the guide against what the operations really do.

The table is the only source of the expected results. Each operation is tried with both kinds of cluster object: alone,
from two tasks (which use threads for a `Cluster`), and in a function that is retried.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, ValuesView
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import pytest

import coordlib
import coordlib.types
from coordlib.errors import KeyExists, StaleGrant, TransactionRefused, UsageError, VersionConflict
from tests.support.accounts import Account, Renamed
from tests.support.completeness import check_complete

PAGE = Path(__file__).resolve().parents[3] / "docs/guide/transactions.md"
CLAIM = "kept, or refused if it may be retried"
ABORTS = "refused, and the transaction aborts"
BLOCKING_SNAPSHOT = "reads its snapshot, except in `AsyncCluster`"

NOT_IN_TABLE = {
    "only creates an object": """
        Cluster.aggregates Cluster.barrier Cluster.compare Cluster.consumer_group Cluster.counter Cluster.election
        Cluster.group Cluster.ids Cluster.latch Cluster.lease Cluster.lock Cluster.map Cluster.multilock
        Cluster.projection Cluster.rlock Cluster.rwlock Cluster.semaphore Cluster.service Cluster.stream
        Batch.guard Batch.then Batch.otherwise RWLock.*""",
    "only concerns an object in this process": "Event.as_cause Grant.* Roster.* Lock.cancel Map.age *.stop_with",
    "is covered by Map.at": "PastMap.*",
    "controls the transaction itself": """
        *Transaction.* ExportedCall.* Cluster.*transaction Cluster.transactional Cluster.outcome""",
    "administers, monitors, starts or closes": """
        Admin.* Members.* *.close Cluster.start Cluster.asgi Cluster.is_ready Cluster.metrics Cluster.stats
        Cluster.trace Cluster.host_services Cluster.participant Cluster.resource""",
}
SAME_AS = {"RLock": "Lock", "Semaphore": "Lock", "SequentialMap": "Map"}


def read_table() -> dict[str, str]:
    section = PAGE.read_text("utf-8").partition("## What a rollback undoes")[2].partition("\n## ")[0]
    rows = re.findall(r"(?m)^\| (`.*?) \| (.*?) \|", section)
    return {name: effect for names, effect in rows for name in re.findall(r"`(.*?)`", names)}


TABLE = read_table()


def listed_as(*effects: str) -> list[str]:
    return [name for name, effect in TABLE.items() if effect in effects]


def methods_of(kind: type) -> list[str]:
    return [name for name, _ in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")]


class World:
    """A cluster with one object of each kind. `do` hides the difference between the two APIs."""

    def __init__(self, cluster: Any) -> None:
        self.cluster = cluster
        self.is_async = isinstance(cluster, coordlib.AsyncCluster)
        self.map = cluster.map("map")
        self.eventual = cluster.map("eventual", consistency="eventual", resolve="set")
        self.counter = cluster.counter("counter")
        self.stream = cluster.stream("stream")
        self.accounts = cluster.aggregates(Account)
        self.lock = cluster.lock("lock")
        self.lease = cluster.lease("lease")
        self.latch = cluster.latch("latch", 1)
        self.election = cluster.election("election")
        self.group = cluster.group("group")
        self.ids = cluster.ids("ids")
        self.consumers = cluster.consumer_group("consumers", {Renamed: lambda _: 1 / 0}, attempts=1)
        self.projection = cluster.projection("projection", {Renamed: lambda _: None})
        self.notes: list[object] = []
        self.barrier = cluster.barrier("barrier", 1, action=self.note)
        self.prepared: Any = None  # the result of `Write.prepare`

    def note(self) -> None:
        self.notes.append("called")

    async def do(self, step: Step) -> Any:
        result = step(self) if self.is_async else await asyncio.to_thread(step, self)
        if inspect.isawaitable(result):
            result = await result
        if isinstance(result, AsyncIterator):
            return [item async for item in result]
        return list(result) if isinstance(result, Iterator | ValuesView) else result

    async def do_outside(self, step: Step) -> Any:
        with coordlib.independent():
            return await self.do(step)


Step = Callable[[World], Any]
Run = Callable[..., Any]


# --- operations that take more than one line --------------------------------------------------------------


async def nothing() -> None:
    pass


async def edit(w: World) -> None:
    try:
        if w.is_async:
            async with w.accounts.edit("alice") as account:
                account.deposited(1)
        else:
            with w.accounts.edit("alice") as account:
                account.deposited(1)
    except VersionConflict:  # the other task came first
        await edit(w)


async def balance(w: World) -> Any:
    account = await w.do(lambda w: w.accounts.get("alice"))
    return account.balance


async def host(w: World) -> None:
    class Notary:
        def note(self) -> None:
            w.cluster.current_transaction().notes.setdefault("calls", []).append(1)

        def prepare(self, tx: Any) -> bytes:
            return bytes(tx.notes["calls"])

        def commit(self, data: bytes) -> None:
            w.notes.extend(data)

        def abort(self, data: bytes) -> None:
            pass

        restore = abort

    w.cluster.participant("notary")(Notary())
    await w.do(lambda w: w.cluster.host_services())


async def consume(w: World, consumer: Any) -> None:
    """Append an event and let `consumer` process it. The consumer group parks it."""
    await w.do(append)
    await w.do(lambda _: consumer.start())
    assert await w.do(lambda _: consumer.wait(1))
    await w.do(lambda _: consumer.close())


async def first_of(w: World, feed: Any) -> Any:
    if w.is_async:
        async with feed:
            return await anext(feed)
    with feed:
        return next(feed)


async def enter(block: Any) -> None:
    async with block:
        pass


async def acquire_and_release(w: World) -> None:
    def blocking(w: World) -> None:
        w.lock.acquire()
        w.lock.release()

    if w.is_async:
        await w.lock.acquire()
        await w.lock.release()
    else:
        await w.do(blocking)


async def release_lease(w: World) -> None:
    with suppress(StaleGrant):  # only the first call succeeds
        await w.do(lambda w: w.lease.release(w.prepared.key))


async def lease_hours(w: World) -> int:
    seconds = await w.do(lambda w: w.lease.remaining())
    return round((seconds or 0) / 3600)


async def use_eventual_map(w: World) -> None:
    """Call every method, and raise the last refusal if all of them are refused."""
    for name in methods_of(type(w.eventual)):
        method = getattr(w.eventual, name)
        parameters = inspect.signature(method).parameters.values()
        arguments: Any = [("a",) for p in parameters if p.default is p.empty and p.kind is not p.VAR_KEYWORD]
        arguments = {"update": [{"a": [1]}], "add": ["a", 1]}.get(name, arguments)
        with pytest.raises(UsageError, match="in a transaction") as caught:
            await w.do(lambda _: method(*arguments))  # noqa: B023
    raise caught.value


def append(w: World) -> Any:
    return w.stream.append(Renamed("bob"))


# --- how to try each operation ----------------------------------------------------------------------------


class Write(NamedTuple):
    run: Step
    observe: Step
    prepare: Step = lambda _: None


class Read(NamedTuple):
    run: Step
    change: Step  # changes what `run` returns
    prepare: Step = lambda _: None


def contents(w: World) -> Any:
    return w.map.snapshot()


def notes(w: World) -> int:
    return len(w.notes)


def put(w: World) -> Any:
    return w.map.put("new", 1)


def acquire_lease(w: World) -> Any:
    return w.lease.acquire(ttl=3600)


def campaign(w: World) -> Any:
    return w.election.campaign()


def join(w: World) -> Any:
    return w.group.join(member="a")


def count_down(w: World) -> Any:
    return w.latch.count_down("a")


def park(w: World) -> Any:
    return consume(w, w.consumers)


def project(w: World) -> Any:
    return consume(w, w.projection)


def hold(w: World) -> Any:
    return w.lock.acquire()


async def leader(w: World) -> object:
    found = await w.do(lambda w: w.election.leader())
    return found and [found.payload]


async def has_contenders(w: World) -> bool:
    return bool(await w.do(lambda w: w.lock.contenders()))


async def count_events(w: World, create: Any, method: str) -> None:
    """Call `method` of a new consumer, and note the only event if it is handled outside a transaction."""
    has_counted = threading.Event()

    def count(_: object) -> None:
        if not w.cluster.in_transaction():
            w.note()
        has_counted.set()

    consumer = create(uuid4().hex, {Renamed: count})
    running = asyncio.create_task(w.do(lambda _: getattr(consumer, method)()))
    assert await asyncio.to_thread(has_counted.wait, 30)
    await w.do(lambda _: consumer.close())
    await running


async def insert(w: World) -> None:
    with suppress(KeyExists):  # only the first call succeeds
        await w.do(lambda w: w.map.insert("new", 1))


async def next_worker(w: World) -> int:
    await w.do(lambda w: w.ids.mint())
    return int(w.ids.worker)


async def has_history(w: World) -> bool:
    await w.do(lambda w: w.map.add("a"))
    return len(await w.do(lambda w: w.map.history("a"))) > 1


async def latest_past(w: World) -> Any:
    revision = await w.do_outside(lambda w: w.map.revision())
    return await w.do(lambda w: w.map.at(revision).snapshot())


async def latest_event(w: World) -> Any:
    events = await w.do_outside(lambda w: w.cluster.events())
    return await first_of(w, w.cluster.subscribe(after=len(events) - 1))


async def mint(w: World) -> None:
    w.notes.append(await w.do(lambda w: w.ids.mint()))


WRITES = {
    "Map.put": Write(put, contents),
    "Map.insert": Write(insert, contents),
    "Map.add": Write(lambda w: w.map.add("a"), contents),
    "Map.update": Write(lambda w: w.map.update(new=1), contents),
    "Map.setdefault": Write(lambda w: w.map.setdefault("new", 1), contents),
    "Map.compare_and_set": Write(lambda w: w.map.compare_and_set("a", 1, 2), contents),
    "Map.delete": Write(lambda w: w.map.delete("a"), contents),
    "Map.pop": Write(lambda w: w.map.pop("a", None), contents),
    "Map.popitem": Write(lambda w: w.map.popitem(), contents),
    "Map.clear": Write(lambda w: w.map.clear(), contents),
    "Map.keep_history": Write(lambda w: w.map.keep_history(changes=0), has_history),
    "Counter.add": Write(lambda w: w.counter.add(), lambda w: w.counter.value()),
    "Counter.set": Write(lambda w: w.counter.set(5), lambda w: w.counter.value()),
    "Stream.append": Write(append, lambda w: w.stream.version()),
    "Aggregates.edit": Write(edit, balance),
    "Aggregates.update": Write(lambda w: w.accounts.update("alice", lambda account: account.deposited(1)), balance),
    "Service.call": Write(lambda w: committed(w, lambda w: w.cluster.service("notary").call("note")), notes, host),
    "Cluster.on_commit": Write(lambda w: w.cluster.on_commit(w.note), notes),
    "Cluster.once_per": Write(lambda w: w.cluster.once_per("a", 600), lambda w: w.cluster.once_per("a", 600)),
    "Cluster.leader_only": Write(lambda w: w.cluster.leader_only("election")(nothing)(), leader),
    "Lease.acquire": Write(acquire_lease, lease_hours),
    "Lease.extend": Write(lambda w: w.lease.extend(w.prepared.key, ttl=7200), lease_hours, acquire_lease),
    "Lease.release": Write(release_lease, lease_hours, acquire_lease),
    "Latch.reset": Write(lambda w: w.latch.reset(), lambda w: w.latch.remaining(), count_down),
    "Barrier.wait": Write(lambda w: w.barrier.wait(), lambda w: bool(w.notes)),
    "Barrier.abort": Write(lambda w: w.barrier.abort(), lambda w: w.barrier.broken),
    "Barrier.reset": Write(lambda w: w.barrier.reset(), lambda w: w.barrier.broken, lambda w: w.barrier.abort()),
    "Election.campaign": Write(lambda w: w.election.campaign(blocking=False), leader),
    "Election.proclaim": Write(lambda w: w.election.proclaim("news"), leader, campaign),
    "Election.resign": Write(lambda w: w.election.resign(), leader, campaign),
    "Group.join": Write(join, lambda w: w.group.members()),
    "Group.leave": Write(lambda w: w.group.leave(), lambda w: w.group.members(), join),
    "Group.remove": Write(lambda w: w.group.remove("a"), lambda w: w.group.members(), join),
    "Lock.break_": Write(lambda w: w.lock.break_(), lambda w: w.lock.locked(), hold),
    "Ids.mint": Write(mint, lambda w: len(set(w.notes))),
    "Ids.mint_many": Write(lambda w: w.ids.mint_many(2), lambda w: w.ids.worker),
    "Ids.exclude": Write(lambda w: w.ids.exclude(workers=[0]), next_worker),
    "Projection.start": Write(lambda w: count_events(w, w.cluster.projection, "start"), notes, append),
    "Projection.run": Write(lambda w: count_events(w, w.cluster.projection, "run"), notes, append),
    "ConsumerGroup.start": Write(lambda w: count_events(w, w.cluster.consumer_group, "start"), notes, append),
    "ConsumerGroup.run": Write(lambda w: count_events(w, w.cluster.consumer_group, "run"), notes, append),
    "ConsumerGroup.discard": Write(lambda w: w.consumers.discard(1), lambda w: w.consumers.parked(), park),
}

READS = {
    "Map.get": Read(lambda w: w.map.get("new"), put),
    "Map.get_many": Read(lambda w: w.map.get_many(["new"]), put),
    "Map.contains": Read(lambda w: w.map.contains("new") if w.is_async else "new" in w.map, put),
    "Map.size": Read(lambda w: w.map.size() if w.is_async else len(w.map), put),
    "Map.keys": Read(lambda w: w.map.keys(), put),
    "Map.values": Read(lambda w: w.map.values(), put),
    "Map.items": Read(lambda w: w.map.items(), put),
    "Map.snapshot": Read(contents, put),
    "Map.history": Read(lambda w: w.map.history("new"), put),
    "Map.at": Read(latest_past, put),
    "Counter.value": Read(lambda w: w.counter.value(), lambda w: w.counter.add()),
    "Stream.read": Read(lambda w: w.stream.read(), append),
    "Stream.version": Read(lambda w: w.stream.version(), append),
    "Aggregates.get": Read(balance, edit),
    "Cluster.events": Read(lambda w: w.cluster.events(), append),
    "Cluster.subscribe": Read(latest_event, append, append),
    "ConsumerGroup.position": Read(lambda w: w.consumers.position(), park),
    "ConsumerGroup.lag": Read(lambda w: w.consumers.lag(), append),
    "ConsumerGroup.wait": Read(lambda w: w.consumers.wait(1, timeout=0), park),
    "ConsumerGroup.parked": Read(lambda w: w.consumers.parked(), park),
    "Projection.position": Read(lambda w: w.projection.position(), project),
    "Projection.lag": Read(lambda w: w.projection.lag(), append),
    "Projection.wait": Read(lambda w: w.projection.wait(1, timeout=0), project),
    "Lock.locked": Read(lambda w: w.lock.locked(), hold),
    "Lock.info": Read(lambda w: w.lock.info(), hold),
    "Lock.contenders": Read(has_contenders, hold),
    "Lease.remaining": Read(lease_hours, acquire_lease),
    "Election.leader": Read(leader, campaign),
    "Election.watch": Read(lambda w: first_of(w, w.election.watch()), campaign),
    "Group.members": Read(lambda w: w.group.members(), join),
    "Group.watch": Read(lambda w: first_of(w, w.group.watch()), join),
    "Latch.remaining": Read(lambda w: w.latch.remaining(), count_down),
    "Latch.wait": Read(lambda w: w.latch.wait(0), count_down),
    "Ids.inspect": Read(lambda w: w.ids.inspect(w.notes[-1]), mint, mint),
}

LOCKINGS: dict[str, Step] = {
    "Lock.acquire": lambda w: enter(w.lock),
    "Lock.release": acquire_and_release,
    "Cluster.locked": lambda w: w.cluster.locked("lock")(nothing)(),
    "Cluster.try_lock": lambda w: enter(w.cluster.try_lock("lock")),
}

REFUSALS: dict[str, Step] = {
    "Map.put(ephemeral=True)": lambda w: w.map.put("a", 1, ephemeral=True),
    "Map.get_versioned": lambda w: w.map.get_versioned("a"),
    "Map.ttl": lambda w: w.map.ttl("a"),
    "Map.revision": lambda w: w.map.revision(),
    "Map.watch": lambda w: [w.map.watch()],  # in a list, so that `do` does not iterate over it
    "Map.wait_for": lambda w: w.map.wait_for("a"),
    "Batch.commit": lambda w: w.cluster.compare().then(coordlib.Put(w.map, "a", 2)).commit(),
    "Stream.delete": lambda w: w.stream.delete(),
    "EventualMap.*": use_eventual_map,
}


# --- the situations ---------------------------------------------------------------------------------------


class Rollback(Exception):
    pass


async def committed(w: World, step: Step) -> None:
    async with w.cluster.transaction():
        await w.do(step)


async def rolled_back(w: World, step: Step) -> None:
    with suppress(Rollback):
        async with w.cluster.transaction():
            await w.do(step)
            raise Rollback


async def retried(w: World, step: Step) -> None:
    """Run `step` in a function whose first attempt ends in a conflict."""
    contended = w.cluster.map("contended")

    async def attempt() -> int:
        value: int = await w.do(lambda _: contended.add("a"))
        await w.do(step)
        if value == 1:
            await w.do_outside(lambda _: contended.put("a", 10))
        return value

    assert await w.cluster.transactional(attempt)() == 11


def in_two_tasks(step: Step) -> Step:
    async def both(w: World) -> list[Any]:
        return list(await asyncio.gather(w.do(step), w.do(step)))

    return both


@pytest.fixture(params=[coordlib.Cluster, coordlib.AsyncCluster])
def run(request: pytest.FixtureRequest) -> Run:
    """Return a function that runs some steps in a new world, and returns the result of the last one."""

    async def main(prepare: Step, *steps: Step) -> Any:
        w = World(request.param.local())
        try:
            await w.do(lambda w: w.map.update(a=1, b=2, c=3))
            w.prepared = await w.do(prepare)
            results = [await w.do(step) for step in steps]
            return results[-1]
        finally:
            await w.do(lambda w: w.cluster.close(timeout=0))

    return lambda *steps, prepare=lambda _: None: asyncio.run(main(prepare, *steps))


# --- the tests --------------------------------------------------------------------------------------------


def test_every_public_operation_is_in_the_table() -> None:
    patterns = [name.partition("(")[0] for name in TABLE] + " ".join(NOT_IN_TABLE.values()).split()
    operations = set()
    for module in (coordlib, coordlib.types):
        for name in module.__all__:
            kind = getattr(module, name)
            if inspect.isclass(kind) and not issubclass(kind, BaseException):
                owner = name.removeprefix("Async")
                operations |= {f"{SAME_AS.get(owner, owner)}.{method}" for method in methods_of(kind)}
    missing = sorted(name for name in operations if not any(fnmatchcase(name, pattern) for pattern in patterns))
    assert not missing, f"add {missing} to the table in docs/guide/transactions.md, or to NOT_IN_TABLE in this file"
    assert [pattern for pattern in patterns if not any(fnmatchcase(name, pattern) for name in operations)] == []


def test_every_entry_of_the_table_is_tried() -> None:
    this_file = "tests/contract/transactions/test_operations_table.py"
    writes = listed_as("undone", "kept", CLAIM)
    reads = listed_as("reads its snapshot", BLOCKING_SNAPSHOT, "reads outside it")
    check_complete(required=writes, listed=WRITES, where=f"WRITES in {this_file}")
    check_complete(required=reads, listed=READS, where=f"READS in {this_file}")
    check_complete(required=listed_as("held until the end"), listed=LOCKINGS, where=f"LOCKINGS in {this_file}")
    check_complete(required=listed_as("refused"), listed=REFUSALS, where=f"REFUSALS in {this_file}")
    assert listed_as(ABORTS) == ["ConsumerGroup.replay", "Latch.count_down"]
    assert set(TABLE) == {*WRITES, *READS, *LOCKINGS, *REFUSALS, *listed_as(ABORTS)}


@pytest.mark.parametrize("name", WRITES)
def test_a_write_is_undone_or_kept(run: Run, name: str) -> None:
    """The results are compared with those of no call, one call and two calls without a transaction."""
    write = WRITES[name]

    def after(*steps: Step) -> Any:
        return run(*steps, write.observe, prepare=write.prepare)

    async def refused_in_retry(w: World) -> None:
        with pytest.raises(TransactionRefused, match="may retry"):
            await retried(w, write.run)

    never = after()
    once = after(write.run)
    twice = after(write.run, write.run)
    is_undone = TABLE[name] == "undone"
    assert once != never
    assert after(lambda w: rolled_back(w, write.run)) == (never if is_undone else once)
    if TABLE[name] == CLAIM:
        assert after(refused_in_retry) == never
    else:
        assert after(lambda w: retried(w, write.run)) == (once if is_undone else twice)
    assert after(lambda w: committed(w, in_two_tasks(write.run))) == twice


def test_a_retried_function_counts_a_latch_down_once_in_its_commit_hook(run: Run) -> None:
    def count_down_on_commit(w: World) -> Any:
        return w.cluster.on_commit(w.latch.count_down)

    assert run(lambda w: retried(w, count_down_on_commit), lambda w: w.cluster.latch("latch", 5).remaining()) == 4


@pytest.mark.parametrize("situation", [committed, retried])
@pytest.mark.parametrize("part", ["a", None])
def test_a_latch_is_not_counted_down_in_a_transaction(
    run: Run, situation: Callable[[World, Step], Awaitable[None]], part: str | None
) -> None:
    async def refused(w: World) -> None:
        with pytest.raises(TransactionRefused, match="on_commit"):
            await situation(w, lambda w: w.latch.count_down(part))

    assert run(refused, lambda w: w.latch.remaining()) == 1


@pytest.mark.parametrize("name", READS)
def test_a_read_sees_the_snapshot_or_the_current_state(run: Run, name: str) -> None:
    read = READS[name]

    async def read_around_a_change(w: World) -> None:
        before = await w.do(read.run)
        await w.do_outside(read.change)
        current = await w.do_outside(read.run)
        assert current != before
        reads_snapshot = TABLE[name] == "reads its snapshot" or (TABLE[name] == BLOCKING_SNAPSHOT and not w.is_async)
        expected = before if reads_snapshot else current
        assert await w.do(in_two_tasks(read.run)) == [expected, expected]

    run(lambda w: rolled_back(w, read_around_a_change), lambda w: retried(w, read.run), prepare=read.prepare)


@pytest.mark.parametrize("name", LOCKINGS)
@pytest.mark.parametrize("situation", [committed, rolled_back, retried])
def test_a_lock_is_held_until_the_end(run: Run, name: str, situation: Callable[[World, Step], object]) -> None:
    async def use_lock(w: World) -> None:
        await w.do(in_two_tasks(LOCKINGS[name]))
        assert await w.do(lambda w: w.lock.locked())

    assert not run(lambda w: situation(w, use_lock), lambda w: w.lock.locked())


@pytest.mark.parametrize("name", REFUSALS)
def test_a_refused_operation_raises_a_usage_error(run: Run, name: str) -> None:
    async def refused(w: World) -> None:
        with pytest.raises(UsageError, match="in a transaction"):
            await w.do(REFUSALS[name])

    run(lambda w: committed(w, in_two_tasks(refused)), lambda w: retried(w, refused))


@pytest.mark.parametrize("situation", [committed, retried])
def test_a_replay_is_refused_and_leaves_its_event_parked(
    run: Run, situation: Callable[[World, Step], Awaitable[None]]
) -> None:
    async def refused(w: World) -> None:
        repaired = w.cluster.consumer_group("consumers", {Renamed: lambda _: w.note()})
        with pytest.raises(TransactionRefused, match="in a transaction"):
            await situation(w, lambda _: repaired.replay(1))
        assert w.notes == []

    assert len(run(refused, lambda w: w.consumers.parked(), prepare=park)) == 1
