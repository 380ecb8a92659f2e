"""Tests of id generators that lease their worker numbers from the cluster."""

from __future__ import annotations

import asyncio
import threading
from itertools import islice, pairwise
from typing import Any

import pytest

import coordlib
from coordlib.api.ids.windows import FIRST_WINDOW_MS, WINDOW_MS_MAX
from coordlib.ids.layout import COORDLIB_EPOCH_MS, DEFAULT, DISCORD, JS53, SONYFLAKE, TWITTER, Layout
from coordlib.machine import commands
from coordlib.machine.id_arguments import DEFAULT_EPOCH_MS
from coordlib.machine.ids import IdWindows
from coordlib.machine.limits import Limits
from coordlib.node.loop import monotonic_ms
from coordlib.operations.request import OpGen, Request
from coordlib.wire.messages import RequestKind
from tests.support.clusters import LOCAL_OWNER, client_of
from tests.support.programs import Background, in_threads

TINY = Layout(time_bits=41, sequence_bits=12, worker_bits=1, name="two workers")


def leased(cluster: coordlib.Cluster, name: str = "default") -> int:
    """Return how many worker numbers of the id generator `name` are currently leased."""

    def ask() -> OpGen[int]:
        body = IdWindows.info.encode(name.encode())
        reply = yield Request(RequestKind.QUERY, body, monotonic_ms() + 5000)
        return int(commands.decode_reply(reply)[3])

    return cluster._node.run(ask())


def test_constants_match_the_replicated_ones() -> None:
    """The constants are defined twice, because neither module may import the other."""
    assert COORDLIB_EPOCH_MS == DEFAULT_EPOCH_MS
    assert Limits().ids_window_ms_max == WINDOW_MS_MAX


def test_ids_increase_strictly_however_they_are_minted(cluster: coordlib.Cluster) -> None:
    ids = cluster.ids()
    minted = [ids.mint(), next(ids), *islice(ids, 1000), *ids.mint_many(5000), ids.mint()]
    assert all(before < after for before, after in pairwise(minted))
    assert minted[0] > 0 and minted[-1] < 1 << 63
    assert {DEFAULT.decompose(number)[2] for number in minted} == {ids.worker} == {0}


async def test_minting_within_a_leased_window_does_not_yield_to_the_event_loop(cluster: coordlib.AsyncCluster) -> None:
    ids = cluster.ids()
    minted = [await ids.mint()]
    loop_iterations: list[int] = []
    asyncio.get_running_loop().call_soon(loop_iterations.append, 1)
    minted += [await ids.mint(), *await ids.mint_many(1000)]
    async for number in ids:
        minted.append(number)
        if len(minted) == 2000:
            break
    assert loop_iterations == []
    assert all(before < after for before, after in pairwise(minted))
    assert ids.worker == 0


def test_mint_many_returns_a_range_or_a_sequence(cluster: coordlib.Cluster) -> None:
    # The result can be a `range` only if the layout keeps the worker number in its lowest bits.
    assert isinstance(cluster.ids().mint_many(1000), range)
    block = cluster.ids("t", layout=TWITTER).mint_many(5000)
    assert len(block) == 5000
    assert sorted(set(block)) == list(block)
    assert list(cluster.ids().mint_many(0)) == []
    for count in (-1, 5_000_000):
        with pytest.raises(coordlib.UsageError, match="at once"):
            cluster.ids().mint_many(count)


@pytest.mark.parametrize("layout", [TWITTER, DISCORD, SONYFLAKE, JS53], ids=lambda layout: layout.name)
def test_ids_of_every_preset_layout_can_be_inspected(cluster: coordlib.Cluster, layout: Layout) -> None:
    ids = cluster.ids("t", layout=layout)
    for number in (ids.mint(), *ids.mint_many(20)):
        assert layout.decompose(number)[2] == ids.worker
        assert ids.window_ends is not None and layout.time_of(number) < ids.window_ends
    assert layout is not JS53 or ids.mint() < 1 << 53


@pytest.mark.sends_nothing
def test_a_cluster_object_has_one_generator_per_name(cluster: coordlib.Cluster) -> None:
    ids = cluster.ids("orders", layout=JS53)
    assert cluster.ids("orders") is ids
    assert cluster.ids("orders", layout=JS53) is ids
    assert cluster.ids("others") is not ids
    with pytest.raises(coordlib.UsageError, match="another name"):
        cluster.ids("orders", layout=DEFAULT)
    for arguments in ({"layout": "twitter"}, {"window": 0}, {"window": 601}, {"window": "1"}, {"name": ""}):
        with pytest.raises(coordlib.UsageError):
            cluster.ids(**arguments)


def test_making_a_generator_sends_nothing() -> None:
    cluster = coordlib.local()
    ids = cluster.ids()
    assert (ids.worker, ids.window_ends) == (None, None)
    assert cluster._node.current_driver is None
    with cluster:
        assert ids.mint() > 0
        assert ids.counters == {"leases": 1, "renewals": 0, "borrowed": 0, "regressions": 0, "waits": 0}


def test_a_closed_cluster_mints_nothing(cluster: coordlib.Cluster) -> None:
    ids = cluster.ids()
    ids.mint()
    cluster.close()
    for attempt in (ids.mint, lambda: next(ids), lambda: ids.mint_many(1), lambda: ids.inspect(1)):
        with pytest.raises(coordlib.ClusterClosed):
            attempt()
    with pytest.raises(coordlib.ClusterClosed):
        cluster.ids("later").mint()


def test_threads_share_one_request_for_a_window(cluster: coordlib.Cluster) -> None:
    ids = cluster.ids()
    barrier = threading.Barrier(20)
    minted: list[int] = []

    def mint() -> None:
        barrier.wait()
        minted.extend([ids.mint() for _ in range(100)])

    in_threads(20, mint)
    assert len(set(minted)) == 2000
    assert ids.counters["leases"] == 1


async def test_tasks_share_one_request_for_a_window_even_if_the_first_is_cancelled(
    cluster: coordlib.AsyncCluster,
) -> None:
    ids = cluster.ids()
    tasks = [asyncio.create_task(ids.mint()) for _ in range(20)]
    await asyncio.sleep(0)
    tasks[0].cancel()
    minted = await asyncio.gather(*tasks, return_exceptions=True)
    assert isinstance(minted[0], asyncio.CancelledError)
    assert len(set(minted[1:])) == 19
    assert ids.counters["leases"] == 1


def test_each_process_has_its_own_worker() -> None:
    with coordlib.local() as cluster:
        ours = cluster.ids("t", layout=TINY)
        with client_of(cluster) as client, client_of(cluster) as another:
            theirs = client.ids("t", layout=TINY)
            minted = [*ours.mint_many(1000), *theirs.mint_many(1000)]
            assert len(set(minted)) == 2000
            assert {ours.worker, theirs.worker} == {0, 1}
            third = another.ids("t", layout=TINY)
            with pytest.raises(coordlib.QuotaExceeded, match="becomes free in"):
                third.mint()
            client.close()
            number = third.mint()
            assert third.worker == 1
            assert number > max(minted)
            with pytest.raises(coordlib.ConditionFailed, match="another name"):
                another.ids("default").mint_many(1) and cluster.ids("default", layout=JS53).mint()
        assert leased(cluster, "t") == 1


def test_names_with_one_layout_have_a_worker_each_while_there_are_plenty() -> None:
    with coordlib.local() as cluster:
        generators = [cluster.ids(name) for name in ("orders", "refunds")]
        minted = [ids.mint() for _ in range(1000) for ids in generators]
        assert len(set(minted)) == len(minted)
        assert generators[0].worker != generators[1].worker


@pytest.mark.parametrize("layout", [TINY, Layout(time_bits=41, sequence_bits=6, worker_bits=1, on_overflow="wait")])
def test_more_names_than_workers_mint_different_ids_in_all_threads_and_processes(layout: Layout) -> None:
    with coordlib.local() as cluster, client_of(cluster) as client:
        generators = [each.ids(f"table {n}", layout=layout) for each in (cluster, client) for n in range(5)]
        minted: dict[object, list[int]] = {ids: [] for ids in generators}

        waiting = list(generators)

        def mint() -> None:
            ids = waiting.pop()
            for _ in range(50):
                minted[ids] += [ids.mint(), *ids.mint_many(3), ids.mint()]

        in_threads(len(generators), mint)
        assert all(numbers == sorted(numbers) for numbers in minted.values())
        assert len({number for numbers in minted.values() for number in numbers}) == 10 * 250
        assert generators[4].inspect(minted[generators[4]][0]).node == LOCAL_OWNER


def test_closing_an_async_cluster_releases_its_windows() -> None:
    with coordlib.local() as cluster:

        async def work() -> Any:
            async with client_of(cluster, coordlib.AsyncCluster) as client:
                client.ids("never")
                return await client.ids().mint()

        assert asyncio.run(work()) > 0
        assert leased(cluster) == 0


def test_inspect_names_the_process_that_minted_an_id() -> None:
    with coordlib.local() as cluster, client_of(cluster, name="worker-7") as client:
        ours, theirs = cluster.ids().mint(), client.ids().mint()
        ids = cluster.ids()
        assert ids.inspect(ours).node == LOCAL_OWNER
        info = ids.inspect(theirs)
        assert (info.node, info.worker, info.id) == ("worker-7", 1, theirs)
        assert ids.inspect(theirs - (1 << 50)).node is None
        with pytest.raises(coordlib.UsageError):
            ids.inspect(-1)

        async def ask() -> Any:
            async with client_of(cluster, coordlib.AsyncCluster) as client:
                return await client.ids().inspect(theirs)

        assert asyncio.run(ask()) == info


@pytest.mark.parametrize("layout", [JS53, TWITTER.with_epoch(1_577_836_800_000)], ids=["preset", "custom"])
@pytest.mark.parametrize("assumed", [None, DISCORD])
def test_inspect_uses_the_layout_of_the_name(layout: Layout, assumed: Layout | None) -> None:
    with coordlib.local() as cluster, client_of(cluster) as shell:
        number = cluster.ids("comments", layout=layout).mint()
        info = shell.ids("comments", layout=assumed).inspect(number)
    assert (info.time, info.node) == (layout.time_of(number), LOCAL_OWNER)


def test_first_windows_are_small(cluster: coordlib.Cluster) -> None:
    """An id generator's first lease is short, so that a crash at startup does not tie up a worker number for long."""
    for window, expected_ms in ((60, FIRST_WINDOW_MS), (2, 2000)):
        ids = cluster.ids(f"w{window}", window=window)
        number = ids.mint()
        assert ids.window_ends is not None
        span = ids.window_ends - ids.layout.time_of(number)
        assert 0 < span.total_seconds() * 1000 <= expected_ms


def test_closing_ends_the_wait_for_a_window() -> None:
    with coordlib.local() as cluster:
        ids = cluster.ids()
        asked = threading.Event()
        # Drop the request, as if the leader had crashed.
        ids._keeper._run_in_background = lambda operation: asked.set()
        waiter = Background(ids.mint)
        asked.wait()
    with pytest.raises(coordlib.ClusterClosed):
        waiter.result()
