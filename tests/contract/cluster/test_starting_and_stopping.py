"""
Every long-lived feature against every event in the life of a process, with threads and with asyncio.

1. Background work waits for the cluster.
2. `close()` starts no new work, lets the work in progress finish, and only then releases what is left.

The rows of the table are `FEATURES`, which run the application's code, and `CLAIMS` and `WAITS`, which do not. The
tests are its columns. Each cell has its own simulation, so that no feature can keep the cluster object open for another
one. The last test adds what cannot be simulated: a process that has never had a session, a signal, and Python's exit.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from coordlib import AsyncCluster, Cluster, CoordError
from coordlib.testing import Simulation
from tests.support.clusters import SECRET, single_member
from tests.support.long_lived import (
    FEATURES,
    HUGE_TIMEOUT,
    POLL_SECONDS,
    TURN_SECONDS,
    Block,
    Feature,
    Handler,
    LockBlock,
    Watch,
    Worker,
    committed_jobs,
    host_echo,
)
from tests.support.programs import Background, Program

pytestmark = pytest.mark.parametrize("api", ["threads", "asyncio"])

PROMPT_SECONDS = 0.5
SETTLE_SECONDS = 3
OUTAGE_SECONDS = 9  # long enough for requests, sessions, watches and connections to time out


class OtherWork(LockBlock):
    """Work that keeps `close()` waiting, under a lock that no row of the table uses."""


class Claim(NamedTuple):
    """Something that a process takes and keeps, and how another process can tell that it is held."""

    take: Callable[[Any], object]
    is_held: Callable[[Cluster], object]
    waits_for_a_quorum: bool = False
    outlives_the_session: bool = False
    is_restored: bool = False


CLAIMS = {
    "acquire": Claim(lambda c: c.lock("a").acquire(), lambda c: c.lock("a").locked(), waits_for_a_quorum=True),
    "campaign": Claim(
        lambda c: c.election("a").campaign(), lambda c: c.election("a").leader(), waits_for_a_quorum=True
    ),
    "ephemeral key": Claim(lambda c: c.map("a").put("k", 1, ephemeral=True), lambda c: "k" in c.map("a")),
    "group": Claim(lambda c: c.group("a").join(), lambda c: c.group("a").members(), is_restored=True),
    "lease": Claim(
        lambda c: c.lease("a").acquire(ttl=99), lambda c: c.lease("a").remaining(), outlives_the_session=True
    ),
    "once_per": Claim(lambda c: c.once_per("a", 99), lambda c: not c.once_per("a", 99), outlives_the_session=True),
}


class Wait(NamedTuple):
    """A call that waits indefinitely, and how another process ends the wait."""

    wait: Callable[[Any], object]
    end: Callable[[Cluster], object]
    waits_for_a_quorum: bool = False


def first_of(feed: Any) -> object:
    return anext(feed) if hasattr(feed, "__anext__") else next(feed)


WAITS = {
    "subscription": Wait(lambda c: first_of(c.subscribe()), lambda c: c.stream("a").append(("Paid", {}))),
    "watch loop": Wait(lambda c: first_of(c.map("a").watch()), lambda c: c.map("a").put("k", 1)),
    "wait_for": Wait(lambda c: c.map("a").wait_for("k"), lambda c: c.map("a").put("k", 1), waits_for_a_quorum=True),
    "latch": Wait(lambda c: c.latch("a", 1).wait(), lambda c: c.latch("a", 1).count_down(), waits_for_a_quorum=True),
}

every_feature = pytest.mark.parametrize("feature", FEATURES, ids=lambda feature: feature.name)
every_claim = pytest.mark.parametrize("claim", CLAIMS.values(), ids=list(CLAIMS))
every_wait = pytest.mark.parametrize("wait", WAITS.values(), ids=list(WAITS))


class Process:
    """A simulated process, which runs each function that it is given in a new thread or task."""

    def __init__(self, scene: Scene, api: str) -> None:
        self.name = f"app-{len(scene.sim.applications)}"
        self.seen: list[str] = []
        self.is_held_up = False
        self._scene = scene
        self._api = api
        self.to_run: list[Callable[[Any], Any]] = []
        self._is_terminated = False
        self._application = scene.sim.start(self.name, self._main if api == "threads" else self._main_async)

    @property
    def has_closed(self) -> bool:
        return self._application.is_done

    def use(self, feature: Feature) -> None:
        worker = Worker(feature, self._scene.queue, self.seen.append, lambda: self.is_held_up)
        self.to_run.append(worker.run if self._api == "threads" else worker.run_async)
        self._scene.sim.run(PROMPT_SECONDS)

    def call(self, function: Callable[[Any], Any]) -> None:
        """Begin to call `function(cluster)`. When the call ends, add "returned" or the error to `seen`."""

        def call(cluster: Cluster) -> None:
            with self._seeing_the_outcome():
                function(cluster)

        async def call_async(cluster: AsyncCluster) -> None:
            with self._seeing_the_outcome():
                await function(cluster)

        self.to_run.append(call if self._api == "threads" else call_async)
        self._scene.sim.run(PROMPT_SECONDS)

    def terminate(self) -> None:
        """Close the cluster object, as after SIGTERM, and allow just enough time for an idle process to close."""
        self._is_terminated = True
        self._scene.sim.run(PROMPT_SECONDS)

    def begin_job(self, feature: Feature) -> None:
        """Use `feature`, and stay in the middle of job 1 until `continue_job` is called."""
        self.is_held_up = True
        self.use(feature)
        self._scene.submit(feature, 1)
        self.expect(["began 1"])

    def continue_job(self) -> None:
        self.is_held_up = False
        self._scene.sim.run(PROMPT_SECONDS)

    def expect(self, reports: list[str]) -> None:
        """Assert that the process has seen exactly `reports`, now or within `SETTLE_SECONDS`."""
        sim = self._scene.sim
        deadline = sim.now + SETTLE_SECONDS
        while len(self.seen) < len(reports) and sim.now < deadline:
            sim.run(POLL_SECONDS)
        assert self.seen == reports

    @contextmanager
    def _seeing_the_outcome(self) -> Iterator[None]:
        try:
            yield
        except CoordError as error:
            self.seen.append(f"raised {type(error).__name__}")
        else:
            self.seen.append("returned")

    def _main(self, cluster: Cluster) -> None:
        while not self._is_terminated:
            while self.to_run:
                threading.Thread(target=self.to_run.pop(0), args=[cluster]).start()
            time.sleep(POLL_SECONDS)
        cluster.close(timeout=HUGE_TIMEOUT)

    async def _main_async(self, cluster: AsyncCluster) -> None:
        tasks = []
        while not self._is_terminated:
            while self.to_run:
                tasks.append(asyncio.create_task(self.to_run.pop(0)(cluster)))
            await asyncio.sleep(POLL_SECONDS)
        await cluster.close(timeout=HUGE_TIMEOUT)
        await asyncio.sleep(POLL_SECONDS)  # lets the tasks see their errors before the loop cancels them


class Scene:
    """A simulated cluster with two processes under test, and a third that sends them jobs."""

    def __init__(self, sim: Simulation, api: str) -> None:
        self.sim = sim
        self.queue: list[int] = []
        self.first = Process(self, api)
        self.sender = Process(self, "threads")
        self._api = api
        self.ask(host_echo)

    @cached_property
    def second(self) -> Process:
        return Process(self, self._api)

    def settle(self) -> None:
        self.sim.run(SETTLE_SECONDS)

    def ask(self, function: Callable[..., object], *arguments: object) -> object:
        """Return the result of `function(cluster, *arguments)` in the third process."""
        results = []
        self.sender.to_run.append(lambda cluster: results.append(function(cluster, *arguments)))
        self.sim.run_until(lambda: bool(results), seconds=SETTLE_SECONDS)
        return results[0]

    def submit(self, feature: Feature, job: int) -> None:
        if isinstance(feature, Handler):
            self.sender.call(partial(feature.send, job=job))
        else:
            self.queue.append(job)

    @contextmanager
    def no_quorum(self) -> Iterator[None]:
        """Run the block at the beginning of a long outage."""
        self.sim.kill("n1")
        self.sim.run(PROMPT_SECONDS)
        yield
        self.sim.run(OUTAGE_SECONDS)
        self.sim.restart("n1")
        self.settle()

    @contextmanager
    def lost_session(self, process: Process) -> Iterator[None]:
        """Pause `process` until its session has expired, run the block, and then resume it."""
        self.sim.pause(process.name)
        self.sim.run(OUTAGE_SECONDS)
        yield
        self.sim.resume(process.name)
        self.settle()


@pytest.fixture
def scene(api: str) -> Iterator[Scene]:
    """Use one member and few heartbeats, because the cost of a simulation depends on its number of messages."""
    with Simulation(
        members=1, session_ttl=4, request_timeout=6, transaction_timeout=60, heartbeat=0.25, election_timeout=(1, 1.5)
    ) as sim:
        yield Scene(sim, api)


def did(*jobs: int) -> list[str]:
    """Return what a worker reports when it does `jobs`."""
    return [f"{step} {job}" for job in jobs for step in ("began", "finished")]


# -- a start without a quorum


@pytest.mark.slow
@every_feature
def test_a_feature_that_starts_without_a_quorum_works_once_there_is_one(scene: Scene, feature: Feature) -> None:
    with scene.no_quorum():
        scene.first.use(feature)
    assert set(scene.first.seen) == ({"raised NoQuorum"} if feature.needs_an_answer else set())

    scene.first.seen.clear()
    scene.submit(feature, 1)
    scene.first.expect(did(1))


@pytest.mark.slow
@every_feature
def test_a_feature_that_is_still_waiting_for_a_quorum_lets_the_process_close(scene: Scene, feature: Feature) -> None:
    scene.sim.kill("n1")
    scene.first.use(feature)
    scene.first.terminate()
    scene.sim.run_until(lambda: scene.first.has_closed, seconds=OUTAGE_SECONDS)


@pytest.mark.slow
@every_claim
def test_a_claim_without_a_quorum_waits_or_keeps_its_timeout(scene: Scene, claim: Claim) -> None:
    with scene.no_quorum():
        scene.first.call(claim.take)
    assert scene.first.seen == ["returned" if claim.waits_for_a_quorum else "raised NoQuorum"]
    assert bool(scene.ask(claim.is_held)) == claim.waits_for_a_quorum


@pytest.mark.slow
@every_wait
def test_a_wait_without_a_quorum_continues_or_keeps_its_timeout(scene: Scene, wait: Wait) -> None:
    with scene.no_quorum():
        scene.first.call(wait.wait)
    scene.sender.call(wait.end)
    assert scene.first.seen == ["returned" if wait.waits_for_a_quorum else "raised NoQuorum"]


# -- SIGTERM during work


@pytest.mark.slow
@every_feature
def test_work_in_progress_finishes_and_the_successor_does_the_rest(scene: Scene, feature: Feature) -> None:
    scene.first.begin_job(feature)
    scene.first.terminate()
    scene.second.use(feature)
    scene.submit(feature, 2)
    scene.settle()
    assert not scene.first.has_closed
    assert scene.second.seen == ([] if feature.is_exclusive else did(2))

    scene.first.continue_job()
    assert scene.first.has_closed
    assert scene.first.seen == did(1)
    scene.second.expect(did(2))
    assert scene.ask(committed_jobs, feature) == [1, 2]
    assert set(scene.sender.seen) <= {"returned"}


@pytest.mark.slow
@every_feature
def test_only_transactions_start_while_close_waits_for_a_lock_block(scene: Scene, feature: Feature) -> None:
    scene.first.begin_job(OtherWork())
    scene.first.use(feature)
    scene.first.terminate()
    scene.submit(feature, 2)
    scene.sim.run(2 * TURN_SECONDS)
    scene.first.continue_job()
    assert scene.first.has_closed
    assert sorted(scene.first.seen) == sorted(did(1, 2) if feature.is_admitted else did(1))


@pytest.mark.slow
@every_feature
def test_work_that_never_ends_costs_no_more_than_the_timeout(scene: Scene, feature: Feature) -> None:
    scene.first.begin_job(feature)
    scene.first.call(lambda cluster: cluster.close(timeout=1))
    scene.sim.run(1)
    assert scene.first.seen == ["began 1", "returned"]

    scene.second.use(feature)
    scene.submit(feature, 2)
    if isinstance(feature, Block) and feature.is_exclusive:  # its lock passes on only when the block ends
        scene.settle()
        assert scene.second.seen == []
        scene.first.continue_job()
    scene.second.expect(did(1, 2) if feature.redelivers else did(2))


@pytest.mark.slow
@every_claim
def test_a_claim_is_kept_until_the_work_in_progress_has_finished(scene: Scene, claim: Claim) -> None:
    scene.first.begin_job(OtherWork())
    scene.first.call(claim.take)
    scene.first.terminate()
    scene.settle()
    assert scene.ask(claim.is_held)

    scene.first.continue_job()
    assert bool(scene.ask(claim.is_held)) == claim.outlives_the_session


# -- SIGTERM while idle


@pytest.mark.slow
@every_feature
def test_an_idle_feature_does_not_delay_closing_and_nothing_is_repeated(scene: Scene, feature: Feature) -> None:
    scene.first.use(feature)
    scene.submit(feature, 1)
    scene.first.expect(did(1))
    scene.first.terminate()
    assert scene.first.has_closed

    scene.second.use(feature)
    scene.submit(feature, 2)
    scene.second.expect(did(2))


@pytest.mark.slow
@every_feature
def test_a_standby_closes_without_waiting_for_the_process_that_is_working(scene: Scene, feature: Feature) -> None:
    scene.first.begin_job(feature)
    scene.second.use(feature)
    scene.second.terminate()
    assert scene.second.has_closed
    assert scene.second.seen == []


@pytest.mark.slow
@every_claim
def test_a_claim_does_not_delay_closing(scene: Scene, claim: Claim) -> None:
    scene.first.call(claim.take)
    scene.first.terminate()
    assert scene.first.has_closed
    assert scene.first.seen == ["returned"]
    assert bool(scene.ask(claim.is_held)) == claim.outlives_the_session


@every_wait
def test_a_wait_does_not_delay_closing(scene: Scene, wait: Wait) -> None:
    scene.first.call(wait.wait)
    scene.first.terminate()
    assert scene.first.has_closed
    assert scene.first.seen == ["raised ClusterClosed"]


# -- a lost session


@pytest.mark.slow
@every_feature
def test_after_a_lost_session_a_successor_takes_over_and_the_feature_recovers(scene: Scene, feature: Feature) -> None:
    scene.first.begin_job(feature)
    scene.second.use(feature)
    with scene.lost_session(scene.first):
        scene.submit(feature, 2)
        scene.second.expect(did(1, 2) if feature.redelivers else did(2))
        committed = scene.ask(committed_jobs, feature)

    scene.first.continue_job()
    if feature.is_fenced:
        assert scene.ask(committed_jobs, feature) == committed

    scene.second.terminate()
    scene.first.seen.clear()
    scene.submit(feature, 3)
    scene.first.expect(did(3))

    scene.first.terminate()
    scene.sim.run_until(lambda: scene.first.has_closed, seconds=SETTLE_SECONDS)


@pytest.mark.slow
@every_claim
def test_a_claim_ends_with_its_session_unless_it_promises_otherwise(scene: Scene, claim: Claim) -> None:
    scene.first.call(claim.take)
    with scene.lost_session(scene.first):
        assert bool(scene.ask(claim.is_held)) == claim.outlives_the_session
    assert bool(scene.ask(claim.is_held)) == (claim.outlives_the_session or claim.is_restored)


@pytest.mark.slow
@every_wait
def test_a_wait_outlives_its_session_or_keeps_its_timeout(scene: Scene, wait: Wait) -> None:
    scene.first.call(wait.wait)
    with scene.lost_session(scene.first):
        pass
    scene.sender.call(wait.end)
    assert scene.first.seen == ["returned" if wait.waits_for_a_quorum else "raised NoQuorum"]


# -- real processes


def read_until(program: Program, report: str) -> list[str]:
    """Read until every feature has made `report`, and return all the other lines."""
    missing = {f"{feature.name} {report}" for feature in FEATURES}
    others = []
    while missing:
        line = program.line()
        assert line, f"the process exited without reporting {sorted(missing)}"
        if line in missing:
            missing.remove(line)
        else:
            others.append(line)
    return others


def send_to_every_handler(cluster: Cluster, job: int) -> list[Background]:
    return [Background(partial(each.send, cluster, job)) for each in FEATURES if isinstance(each, Handler)]


@pytest.mark.slow
def test_a_real_process_starts_before_its_cluster_and_is_replaced_during_work(api: str, tmp_path: Path) -> None:
    settings = single_member(tmp_path, isolation="thread", request_timeout=60, transaction_timeout=60)
    environment = {
        "COORDLIB_CLUSTER": settings["cluster"],
        "COORDLIB_MODE": "client",
        "COORDLIB_ENDPOINTS": settings["members"]["n1"],
        "COORDLIB_SECRET": SECRET,
        "COORDLIB_TRANSACTION_TIMEOUT": "60",
    }
    serve = f"from tests.support.long_lived import serve_with_{api} as serve; serve"

    with closing(Cluster(**settings)) as cluster:
        with Program(f"{serve}(is_first=True)", environment) as busy:
            assert busy.line() == "started"
            host_echo(cluster)  # this starts the only member
            senders = send_to_every_handler(cluster, 1)
            read_until(busy, "began 1")
            busy.process.terminate()
            assert read_until(busy, "finished 1") == []
            assert busy.line() == ""
            assert busy.process.wait() == 0

        for feature in FEATURES:
            if isinstance(feature, Watch):  # on a busy machine, a watch may begin late and report the existing keys
                del cluster.map(feature.name, consistency=feature.consistency)[1]

        with Program(f"{serve}(is_first=False)", environment) as successor:
            assert successor.line() == "started"
            senders += send_to_every_handler(cluster, 2)
            read_until(successor, "finished 2")
            successor.process.terminate()
            assert successor.line() == ""
            assert successor.process.wait() == 0

        for sender in senders:
            sender.result()
        for feature in FEATURES:
            assert committed_jobs(cluster, feature) == [1, 2], feature.name
