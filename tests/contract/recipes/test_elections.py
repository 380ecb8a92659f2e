"""Tests of elections, `leader_only` and `once_per`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count, groupby, pairwise
from typing import Any

import pytest

import coordlib
from coordlib.api.recipes.elections import Campaign
from coordlib.machine.locks import Locks
from coordlib.testing import Simulation
from coordlib.types import Leader
from tests.support.clusters import LOCAL_OWNER
from tests.support.interruption import Signal


def test_one_candidate_leads_and_all_see_it(cluster: coordlib.Cluster) -> None:
    first, second = cluster.election("e", payload=1), cluster.election("e", payload=2)
    leaders = second.watch()
    assert next(leaders) is None
    with first as grant:
        assert (first.campaign(), second.campaign(blocking=False)) == (grant, None)
        assert (first.is_leader, second.is_leader) == (True, False)
        assert next(leaders) == second.leader() == Leader(LOCAL_OWNER, grant.token, 1)
        first.proclaim("ready")
        assert next(leaders) == Leader(LOCAL_OWNER, grant.token, "ready")
        with pytest.raises(coordlib.NotHolder):
            second.proclaim("me")
    assert (next(leaders), first.leader(), first.grant) == (None, None, None)
    first.resign()
    with second as later, pytest.raises(coordlib.LockLost):
        cluster.map("m").put("k", 1, guard=grant)
    assert later.token > grant.token


def test_winning_an_election_needs_no_query(cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    election = cluster.election("e")
    with monkeypatch.context() as patch:
        patch.setattr(Locks.info, "encode", None)
        grant = election.campaign()
    assert grant is not None
    assert election.leader() == Leader(LOCAL_OWNER, grant.token, None)


def test_no_write_accepts_the_missing_grant_of_a_former_leader(cluster: coordlib.Cluster) -> None:
    election, jobs, counter, stream = cluster.election("e"), cluster.map("m"), cluster.counter("c"), cluster.stream("s")
    with election:
        jobs.put("k", 1)
    writes: list[Callable[..., object]] = [
        partial(jobs.put, "k", 2),
        partial(jobs.insert, "new", 2),
        partial(jobs.add, "k"),
        partial(jobs.delete, "k"),
        partial(jobs.pop, "k"),
        partial(jobs.update, {"k": 2}),
        partial(jobs.compare_and_set, "k", 1, 2),
        partial(cluster.map("cache", consistency="eventual").update, {"k": 2}),
        partial(counter.add, 1),
        partial(counter.set, 1),
        partial(stream.append, ("Started", {})),
    ]
    for write in writes:
        with pytest.raises(coordlib.UsageError, match=r"guard.*nothing was written"):
            write(guard=election.grant)
    assert (dict(jobs.items()), counter.value(), list(stream.read())) == ({"k": 1}, 0, [])


@pytest.mark.parametrize("steps", range(3))
async def test_a_cancelled_campaign_leaves_nothing(cluster: coordlib.AsyncCluster, steps: int) -> None:
    election = cluster.election("e", payload="next")

    async def lead() -> None:
        async with cluster.election("e"):
            await asyncio.Event().wait()

    task = asyncio.create_task(lead())
    await asyncio.sleep(0)
    for _ in range(steps):
        await cluster.counter("steps").add()
    task.cancel()
    async with election as grant:
        await election.proclaim("now")
        assert await election.leader() == Leader(LOCAL_OWNER, grant.token, "now")
    assert await election.leader() is None
    async for leader in election.watch():  # the announcement is removed in the background
        if leader is None:
            break


@pytest.mark.parametrize("error", [coordlib.CommitTimeout, Signal])
def test_a_leader_resigns_if_its_proclamation_fails_or_is_interrupted(
    cluster: coordlib.Cluster, monkeypatch: pytest.MonkeyPatch, error: type[BaseException]
) -> None:
    def fail(*arguments: object) -> None:
        raise error("no answer")

    election = cluster.election("e")
    election.campaign()
    monkeypatch.setattr("coordlib.api.recipes.elections.Campaign.proclaim_gen", fail)
    with pytest.raises(error, match="no answer"):
        election.proclaim("new")
    assert not election.is_leader
    with cluster.election("e", payload="successor") as grant:
        assert election.leader() == Leader(LOCAL_OWNER, grant.token, "successor")


async def test_a_deposed_leader_is_cancelled_and_a_candidate_can_give_up(cluster: coordlib.AsyncCluster) -> None:

    async def lead() -> None:
        async with cluster.election("e", on_lost=coordlib.cancel_task):
            elected.set()
            await asyncio.Event().wait()

    elected, other = asyncio.Event(), cluster.election("e")
    leading = asyncio.create_task(lead())
    await elected.wait()
    campaign, leaders = asyncio.create_task(other.campaign()), other.watch()
    assert await anext(leaders) is not None
    await other.resign()
    assert await campaign is None
    await cluster.lock("coordlib.election.e").break_()
    with pytest.raises(coordlib.LockLost):
        await leading
    assert await anext(leaders) is None


def test_an_isolated_leader_is_notified_before_the_next_one_is_elected() -> None:
    events: list[str] = []

    def candidate(cluster: coordlib.Cluster, name: str) -> None:
        election = cluster.election("e", on_lost=lambda _: events.append(f"{name} lost"))
        with pytest.raises(coordlib.LockLost), election:
            events.append(f"{name} leads")
            while election.is_leader:
                time.sleep(0.1)

    with Simulation(seed=1, members=1, session_ttl=2) as sim:
        for name in "ab":
            sim.start(name, candidate, name)
            sim.run(seconds=3)
        sim.isolate("a")
        sim.run(seconds=5)
        assert events == ["a leads", "a lost", "b leads"]


def test_leader_only_stays_with_one_process_until_it_dies() -> None:
    ran: list[str] = []

    def scheduler(cluster: coordlib.Cluster, name: str) -> None:
        job = cluster.leader_only("e")(ran.append)
        while True:
            job(name)
            time.sleep(0.5)

    with Simulation(seed=1, members=1, session_ttl=2) as sim:
        for name in "abc":
            sim.start(name, scheduler, name)
        sim.run(seconds=5)
        sim.kill(ran[0])
        sim.run(seconds=6)
    assert len(list(groupby(ran))) == 2


async def test_concurrent_first_calls_of_a_leader_only_function_all_run(cluster: coordlib.AsyncCluster) -> None:

    @cluster.leader_only("e")
    async def job(number: int) -> int:
        return number

    assert await asyncio.gather(*map(job, range(5))) == list(range(5))


def test_a_healthy_process_takes_over_even_if_the_failing_one_always_calls_first() -> None:
    ran: list[str] = []
    ticks: list[int] = []

    def scheduler(cluster: coordlib.Cluster, name: str, skew_seconds: float) -> None:
        @cluster.leader_only("e")
        def job() -> None:
            ran.append(name)
            time.sleep(0.5)
            if name == "broken":
                raise OSError("no space left")

        for tick in count():
            while len(ticks) <= tick:
                time.sleep(0.01)
            time.sleep(skew_seconds)
            with suppress(OSError):
                job()

    with Simulation(seed=1, members=1) as sim:
        sim.start("broken", scheduler, "broken", 0)
        sim.start("healthy", scheduler, "healthy", 0.3)
        for tick in range(5):
            sim.run(seconds=5)
            ticks.append(tick)
    assert [name for name, _ in groupby(ran)] == ["broken", "healthy"]


def test_the_only_process_leads_again_after_its_function_has_raised(cluster: coordlib.Cluster) -> None:
    invert = cluster.leader_only("e")(lambda number: 1 / number)
    with pytest.raises(ZeroDivisionError):
        invert(0)
    assert cluster.election("e").leader() is None
    assert invert(2) == 0.5
    assert cluster.election("e").leader()


@pytest.mark.parametrize("error", [OSError, asyncio.CancelledError])
async def test_a_failure_resigns_only_after_the_running_calls(
    cluster: coordlib.AsyncCluster, error: type[BaseException]
) -> None:
    @cluster.leader_only("e")
    async def job(barrier: asyncio.Barrier) -> bool:
        await barrier.wait()
        await barrier.wait()
        return await election.leader() == leader

    @cluster.leader_only("e")
    async def fail() -> None:
        raise error

    election = cluster.election("e")
    first, second = asyncio.Barrier(2), asyncio.Barrier(2)
    earlier = asyncio.create_task(job(first))
    await first.wait()
    leader = await election.leader()
    with pytest.raises(error):
        await fail()
    later = asyncio.create_task(job(second))
    await second.wait()
    await first.wait()
    assert await earlier
    assert await fail() is None  # overlapping calls do not put the resignation off for ever
    await second.wait()
    assert await later
    assert await election.campaign()


def test_a_failure_does_not_resign_a_candidate_of_the_application(cluster: coordlib.Cluster) -> None:
    with cluster.election("e") as grant:
        with pytest.raises(ZeroDivisionError):
            cluster.leader_only("e")(lambda: 1 / 0)()
        assert grant.state == "held"


@pytest.mark.sends_nothing
def test_bad_arguments_are_refused(cluster: coordlib.Cluster) -> None:
    with pytest.raises(coordlib.UsageError, match="needs the name"):
        cluster.leader_only(print)  # type: ignore[arg-type]
    with pytest.raises(coordlib.UsageError):
        cluster.election("e", payload=object())
    with pytest.raises(coordlib.UsageError, match="seconds"):
        cluster.once_per("report", 0)


def test_once_per_has_one_winner_per_period_even_across_a_restart() -> None:
    won: list[float] = []

    async def scheduler(cluster: coordlib.AsyncCluster) -> None:
        while True:
            if await cluster.once_per("report", seconds=10):
                won.append(time.time())
            await asyncio.sleep(0.5)

    with Simulation(seed=1, members=1) as sim:
        for name in "ab":
            sim.start(name, scheduler)
        sim.run(seconds=15)
        sim.crash("n1")
        sim.restart("n1")
        sim.run(seconds=15)
    assert len(won) == 3
    assert all(later - earlier > 9 for earlier, later in pairwise(won))


async def test_once_per_has_one_winner_among_concurrent_callers(cluster: coordlib.AsyncCluster) -> None:
    assert sum(await asyncio.gather(*[cluster.once_per("report", 3600) for _ in range(10)])) == 1


def test_a_candidate_campaigns_again_if_it_loses_the_lock_before_its_announcement(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    announce_gen, tokens = Campaign._announce_gen, list[int]()

    def announce_late_gen(campaign: Campaign, token: int, payload: object) -> Any:
        tokens.append(token)
        if len(tokens) == 1:
            raise coordlib.LockLost("the lock was broken")
        return announce_gen(campaign, token, payload)

    monkeypatch.setattr(Campaign, "_announce_gen", announce_late_gen)
    with coordlib.local() as cluster, cluster.election("e") as grant:
        assert grant.token > tokens[0]
        assert cluster.election("e").leader() == Leader(LOCAL_OWNER, grant.token, None)
