"""Check that the simulator runs application code reproducibly, and refuses code that it cannot simulate."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import queue
import random
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import coordlib
from coordlib.testing import FAULT_KINDS, NotSimulated, Simulation, SimulationFailed, simulate

ROOT = Path(__file__).resolve().parent.parent.parent
Log = list[Any]


def finished(simulation: Simulation) -> bool:
    return all(application.is_done for application in simulation.applications.values())


def run_one(main: Callable[..., Any], *arguments: Any, seconds: float = 60, **options: Any) -> Any:
    """Run one application on a single member, and return its result."""
    options.setdefault("members", 1)
    with Simulation(1, **options) as sim:
        application = sim.start("n1", main, *arguments)
        sim.run_until(lambda: application.is_done, seconds=seconds)
    return application.result


# -- the same seed gives the same run ------------------------------------------------------------------------


def count_in_threads(cluster: coordlib.Cluster, name: str, log: Log) -> None:
    numbers = cluster.map("numbers")
    for _ in range(5):
        with cluster.lock("door", timeout=30) as grant:
            number = numbers.get("n", 0)
            time.sleep(random.random() / 50)
            numbers.put("n", number + 1, guard=grant)
            log.append((name, number, time.monotonic(), time.time(), uuid.uuid4().hex))


async def count_in_tasks(cluster: coordlib.AsyncCluster, name: str, log: Log) -> None:
    numbers = cluster.map("numbers")

    async def once(task: int) -> None:
        async with cluster.lock("door", timeout=30) as grant:
            number = await numbers.get("n", 0)
            await asyncio.sleep(random.random() / 50)
            await numbers.put("n", number + 1, guard=grant)
            log.append((name, task, number, time.monotonic()))

    async with asyncio.TaskGroup() as group:
        for task in range(5):
            group.create_task(once(task))


def mixed_run(seed: int) -> tuple[Log, str]:
    log: Log = []
    with Simulation(seed) as sim:
        sim.start("n1", count_in_threads, "n1", log)
        sim.start("n2", count_in_tasks, "n2", log)
        sim.start("worker", count_in_threads, "worker", log)
        sim.run_until(lambda: finished(sim), seconds=60)
        digest = sim.digest()
    return log, digest


@pytest.mark.slow
def test_threads_and_tasks_share_locks_and_maps_in_an_order_that_the_seed_decides() -> None:
    first, second, other = mixed_run(5), mixed_run(5), mixed_run(6)
    assert sorted(entry[2] if entry[0] == "n2" else entry[1] for entry in first[0]) == list(range(15))
    assert first == second
    assert first[1] != other[1]


@pytest.mark.slow
def test_a_run_does_not_depend_on_the_hash_seed_of_the_process() -> None:
    """A simulation would not be reproducible if it depended on the iteration order of a set of tasks or futures."""
    program = "from tests.simulation.test_application import mixed_run; print(mixed_run(9)[1])"
    digests = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'transports'}"},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert digests == {mixed_run(9)[1] + "\n"}


def sleep_and_return(seconds: int) -> int:
    time.sleep(seconds)
    return seconds


# -- supported code ---------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_blocking_code_waits_in_simulated_time() -> None:

    def main(cluster: coordlib.Cluster) -> Log:
        log: Log = []
        began, wall = time.monotonic(), time.time()
        time.sleep(3600)
        log.append(3600 <= time.monotonic() - began < 3600.1)
        log.append(abs(time.time() - wall - 3600) < 60)
        event = threading.Event()
        threading.Timer(5, event.set).start()
        log.append((event.wait(2), event.wait(60)))
        jobs: queue.Queue[int] = queue.Queue(maxsize=1)

        def produce() -> None:
            for number in range(3):
                jobs.put(number)

        producer = threading.Thread(target=produce)
        producer.start()
        log.append([jobs.get(timeout=10) for _ in range(3)])
        producer.join()
        log.append(producer.is_alive())
        with pytest.raises(queue.Empty):
            jobs.get(timeout=1)
        with concurrent.futures.ThreadPoolExecutor(2) as pool:
            log.append(list(pool.map(sleep_and_return, [3, 1, 2])))
        barrier = threading.Barrier(2)
        other = threading.Thread(target=barrier.wait)
        other.start()
        barrier.wait()
        other.join()
        condition = threading.Condition()
        with condition:
            log.append(condition.wait(0.5))
        return log

    assert run_one(main, seconds=4000) == [True, True, (False, True), [0, 1, 2], False, [3, 1, 2], False]


@pytest.mark.slow
def test_async_code_waits_in_simulated_time() -> None:

    async def main(cluster: coordlib.AsyncCluster) -> Log:
        loop = asyncio.get_running_loop()
        log: Log = []
        began = loop.time()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.Event().wait(), 100)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(100):
                await asyncio.sleep(1000)
        log.append(200 <= loop.time() - began < 201)
        log.append(await asyncio.gather(*(asyncio.sleep(3 - n, n) for n in range(3))))
        log.append(await asyncio.to_thread(sleep_and_return, 10))
        jobs: asyncio.Queue[str] = asyncio.Queue()
        loop.call_later(1, jobs.put_nowait, "later")
        log.append(await jobs.get())
        flags: Log = []
        loop.call_later(1, flags.append, True)
        while not flags:
            await asyncio.sleep(0)
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            log.append(await loop.run_in_executor(pool, lambda: "pool"))
        return log

    assert run_one(main, seconds=400) == [True, [0, 1, 2], 10, "later", "pool"]


def test_a_blocking_application_can_call_asyncio_run() -> None:

    def main(cluster: coordlib.Cluster) -> str:
        return asyncio.run(asyncio.sleep(50, "slept"))

    assert run_one(main) == "slept"


def test_decorated_functions_and_stats_work_in_the_sync_and_async_apis() -> None:
    def main(cluster: coordlib.Cluster) -> Any:
        @cluster.locked("job")
        def job() -> str:
            return str(cluster.stats()["role"])

        return job(), cluster.lock("job").locked()

    async def async_main(cluster: coordlib.AsyncCluster) -> Any:
        @cluster.locked("job")
        async def job() -> str:
            return str((await cluster.stats())["role"])

        return await job(), await cluster.lock("job").locked()

    assert run_one(main) == run_one(async_main) == ("leader", False)


def test_an_application_can_close_its_cluster_and_continue() -> None:
    log: Log = []

    def main(cluster: coordlib.Cluster) -> None:
        cluster.lock("door").acquire()
        cluster.close()
        with pytest.raises(coordlib.ClusterClosed):
            cluster.map("m").get("k")
        time.sleep(20)
        log.append("continued")

    async def async_main(cluster: coordlib.AsyncCluster) -> None:
        async with cluster:
            assert await cluster.lock("door").acquire(timeout=5)

    with Simulation(2) as sim:
        first, second = sim.start("worker", main), sim.start("n2", async_main)
        sim.run_until(lambda: second.is_done, seconds=15)
        assert not sim.is_up("n2")
        sim.run_until(lambda: first.is_done, seconds=60)
    assert log == ["continued"]


# -- faults ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_crash_stops_an_application_at_once_and_a_restart_runs_it_again() -> None:
    log: Log = []

    def main(cluster: coordlib.Cluster) -> None:
        log.append("began")
        try:
            time.sleep(20)
            log.append("slept")
        finally:
            log.append("finally")

    with Simulation(4) as sim:
        application = sim.start("n1", main)
        sim.run(10)
        sim.crash("n1")
        sim.run(40)
        # As in a real crash, the `finally` block has not run.
        assert log == ["began"]
        sim.restart("n1")
        sim.run_until(lambda: application.is_done, seconds=40)
        assert log == ["began", "began", "slept", "finally"]
        assert application.starts == 2
    # The crashed application's `finally` block runs only during cleanup, when the simulation ends.
    assert log == ["began", "began", "slept", "finally", "finally"]


def test_tasks_of_a_crashed_process_stop_too() -> None:
    log: Log = []

    async def main(cluster: coordlib.AsyncCluster, name: str) -> None:
        async with cluster.lock("door") as grant:
            log.append(f"{name} holds it")
            while not grant.lost:
                await asyncio.sleep(1)
            log.append(f"{name} lost it")

    with Simulation(4, session_ttl=3) as sim:
        sim.start("n1", main, "n1")
        sim.run_until(lambda: bool(log), seconds=10)
        sim.start("n2", main, "n2")
        sim.crash("n1")
        sim.run(30)
        assert log == ["n1 holds it", "n2 holds it"]


def test_a_paused_process_runs_no_code_and_finds_its_lock_lost() -> None:
    log: Log = []

    def main(cluster: coordlib.Cluster, name: str) -> None:
        with pytest.raises(coordlib.LockLost), cluster.lock("door") as grant:
            while not grant.lost:
                log.append(name)
                time.sleep(0.1)

    with Simulation(5, session_ttl=3) as sim:
        sim.start("n1", main, "n1")
        sim.run_until(lambda: bool(log), seconds=10)
        sim.start("n2", main, "n2")
        sim.pause("n1")
        count = log.count("n1")
        sim.run(20)
        assert log.count("n1") == count
        assert log[-1] == "n2"
        # The clock of n1 has kept running, so n1 notices the lost lock as soon as it resumes.
        sim.resume("n1")
        sim.run_until(lambda: sim.applications["n1"].is_done, seconds=5)
        assert log.count("n1") == count


def test_callbacks_for_lost_locks_run_in_a_simulated_thread() -> None:
    log: Log = []

    def main(cluster: coordlib.Cluster) -> None:
        def on_lost(grant: coordlib.Grant) -> None:
            began = time.monotonic()
            time.sleep(1)
            log.append((grant.name, grant.state, round(time.monotonic() - began, 1)))

        for name in ("door", "gate", "lift"):
            cluster.lock(name, on_lost=on_lost).acquire()
        time.sleep(1000)

    with Simulation(6, session_ttl=2) as sim:
        sim.start("n1", main)
        sim.run(5)
        sim.isolate("n1")
        sim.run(10)
        assert log == [(name, coordlib.GrantState.LOST, 1.0) for name in ("door", "gate", "lift")]


def test_heal_reconnects_resumes_and_restarts_processes() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        while True:
            try:
                cluster.map("m")["k"] = 1
            except coordlib.CoordError:
                continue
            return

    with Simulation(7, request_timeout=2) as sim:
        sim.run(3)
        application = sim.start("n3", main)
        sim.cut("n1", "n2")
        sim.cut("n1", "n3", one_way=True)
        sim.pause("n2")
        sim.kill("n3")
        sim.run(10)
        assert not application.is_done
        sim.heal()
        sim.run_until(lambda: application.is_done, seconds=30)
        assert sim.is_up("n3")


def test_an_application_is_restarted_after_an_error_listed_in_restart_on() -> None:
    failures = iter([coordlib.NoQuorum("first"), coordlib.NoQuorum("second")])

    def main(cluster: coordlib.Cluster) -> str:
        for failure in failures:
            raise failure
        return "third"

    with Simulation(8) as sim:
        for name in ("n1", "worker"):
            application = sim.start(name, main, restart_on=(coordlib.NoQuorum,))
            sim.run_until(lambda: application.is_done, seconds=30)  # noqa: B023  # used at once
            assert application.result == "third"
        assert sim.applications["n1"].starts == 3


def test_an_application_is_restarted_after_a_group_of_listed_errors_only() -> None:
    groups: list[list[Exception]] = [[coordlib.NoQuorum("first")], [coordlib.NoQuorum("second"), ValueError("a bug")]]

    def main(cluster: coordlib.Cluster) -> None:
        raise ExceptionGroup("from a TaskGroup", groups.pop(0))

    with Simulation(members=1) as sim:
        application = sim.start("worker", main, restart_on=(coordlib.NoQuorum,))
        with pytest.raises(SimulationFailed, match="ExceptionGroup in worker"):
            sim.run(seconds=5)
        assert application.starts == 2


FAULTS = [kind for kind in FAULT_KINDS if kind not in ("wipe", "swap")]


@pytest.mark.slow
def test_random_faults_are_reproducible_and_lose_no_guarded_increment() -> None:

    def run(seed: int) -> tuple[Log, str, int]:
        log: Log = []

        def count(cluster: coordlib.Cluster) -> None:
            numbers = cluster.map("numbers")
            while True:
                try:
                    with cluster.lock("door", timeout=5) as grant:
                        number = numbers.get("n", 0)
                        numbers.put("n", number + 1, guard=grant)
                        log.append(number)
                except coordlib.CoordError as error:
                    log.append(type(error).__name__)
                time.sleep(0.5)

        with Simulation(seed, faults=FAULTS, fault_seconds=15, session_ttl=2, request_timeout=2) as sim:
            for name in ("n1", "n2", "worker"):
                sim.start(name, count)
            sim.run(15)
            sim.heal()
            before = len(log)
            sim.run(8)
            assert len(log) > before
            assert sim.faults.total() > 0
            return log, sim.digest(), sum(application.starts for application in sim.applications.values())

    first, second = run(13), run(13)
    assert first == second
    log, _, starts = first
    numbers = [entry for entry in log if isinstance(entry, int)]
    assert numbers == sorted(set(numbers))
    assert starts > 3, "no process was restarted"


@pytest.mark.slow
def test_the_kinds_of_faults_can_be_chosen() -> None:
    with Simulation(12, faults=["kill_leader"], fault_seconds=20) as sim:
        application = sim.start("worker", lambda cluster: time.sleep(25))
        sim.run_until(lambda: application.is_done, seconds=60)
        assert set(sim.faults) == {"kill_leader"}
    for wrong in ("some", ["kill_leader", "lightning"]):
        with pytest.raises(coordlib.ConfigError):
            Simulation(faults=wrong)  # type: ignore[arg-type]


def test_a_process_that_the_test_crashed_stays_down_until_heal() -> None:
    with Simulation(13, faults=["kill_leader"], fault_seconds=30) as sim:
        sim.start("worker", lambda cluster: time.sleep(1000))
        for name in ("n3", "worker"):
            sim.crash(name)
        sim.run(20)
        assert not sim.is_up("n3") and not sim.is_up("worker")
        sim.heal()
        assert sim.is_up("n3") and sim.is_up("worker")


# -- failures ----------------------------------------------------------------------------------------------------


def fail_in_main(cluster: coordlib.Cluster) -> None:
    time.sleep(5)
    raise ValueError("wrong")


def fail_in_a_thread(cluster: coordlib.Cluster) -> None:
    threading.Thread(target=fail_in_main, args=(cluster,)).start()
    time.sleep(100)


async def fail_in_a_task(cluster: coordlib.AsyncCluster) -> None:
    async def fail() -> None:
        raise ValueError("wrong")

    task = asyncio.create_task(fail())
    await asyncio.sleep(100)
    del task


async def return_just_after_a_task_fails(cluster: coordlib.AsyncCluster) -> object:
    task = asyncio.create_task(asyncio.to_thread(Mock(side_effect=ValueError("wrong"))))
    await asyncio.wait([task])
    return task


@pytest.mark.slow
@pytest.mark.parametrize("main", [fail_in_main, fail_in_a_thread, fail_in_a_task, return_just_after_a_task_fails])
def test_an_application_error_is_reported_with_the_seed_and_the_time(main: Callable[..., Any]) -> None:
    with pytest.raises(SimulationFailed, match=r"ValueError in .*n1.*: wrong") as caught, Simulation(77) as sim:
        sim.start("n1", main)
        sim.run(30)
    assert "seed 77, at " in str(caught.value)
    assert "Simulation(seed=77" in str(caught.value)
    assert isinstance(caught.value.__cause__, ValueError)


def test_a_failed_assertion_gets_a_note_with_the_seed() -> None:
    def scenario(sim: Simulation) -> None:
        sim.run(1)
        assert sim.seed < 3

    with pytest.raises(AssertionError) as caught:
        simulate(scenario, seeds=range(10), members=1)
    assert any("seed 3, at 1.000 s" in note for note in caught.value.__notes__)
    assert simulate(scenario, seeds=range(3), members=1).seeds == 3


def test_a_node_that_stops_unexpectedly_fails_the_simulation() -> None:
    with (
        pytest.raises(SimulationFailed, match="node n1 stopped: StorageFailed") as caught,
        Simulation(1, members=1) as sim,
    ):
        sim.run_until(lambda: sim.leader is not None, seconds=15)
        sim.world.disks["n1"].fail("datasync")
        sim.start("n1", lambda cluster: cluster.map("m").put("k", 1))
        sim.run(5)
    assert isinstance(caught.value.__cause__, coordlib.errors.StorageFailed)


def test_a_condition_that_never_becomes_true_is_a_failure() -> None:
    with pytest.raises(SimulationFailed, match="did not become true within 2 simulated seconds"), Simulation() as sim:
        sim.run_until(lambda: False, seconds=2)


@pytest.mark.slow
def test_code_that_blocks_outside_the_simulation_is_a_failure() -> None:
    foreign = threading.Lock()
    foreign.acquire()

    def main(cluster: coordlib.Cluster) -> None:
        foreign.acquire()  # created outside the simulation

    try:
        with pytest.raises(SimulationFailed, match=r"did not return control within 2 real seconds") as caught:
            run_one(main, stall_seconds=2)  # long enough for the cluster to start
        assert "foreign.acquire()" in str(caught.value)
    finally:
        foreign.release()


def test_a_thread_that_cannot_be_stopped_fails_the_simulation() -> None:

    def main(cluster: coordlib.Cluster) -> None:
        while True:
            try:
                time.sleep(1)
            except BaseException:
                pass

    with pytest.raises(SimulationFailed, match="could not be stopped: n1/1"), Simulation(1, members=1) as sim:
        sim._scheduler.unwind_seconds = 0.2
        sim.start("n1", main)
        sim.run(5)


# -- refused code ------------------------------------------------------------------------------------------------


def test_code_that_would_leave_the_simulation_is_refused() -> None:
    def main(cluster: coordlib.Cluster) -> list[str]:
        refused = []
        for attempt in (
            lambda: socket.create_connection(("127.0.0.1", 9)),
            lambda: subprocess.run(["true"], check=True),
            os.fork,
        ):
            with pytest.raises(NotSimulated) as caught:
                attempt()
            refused.append(str(caught.value).split(":")[0])
        return refused

    async def async_main(cluster: coordlib.AsyncCluster) -> None:
        with pytest.raises(NotSimulated, match=r"create_connection\(\) is not possible"):
            await asyncio.open_connection("127.0.0.1", 9)
        with pytest.raises(NotSimulated):
            await asyncio.create_subprocess_exec("true")

    refused = run_one(main)
    assert [text.split(" in a simulated")[0] for text in refused] == ["a socket", "a child process", "fork()"]
    run_one(async_main)


@pytest.mark.parametrize(
    ("mistake", "kind", "words"),
    [
        (lambda: time.sleep(-1), ValueError, "must be non-negative"),
        (lambda: threading.Lock().release(), RuntimeError, "release unlocked lock"),
        (lambda: threading.current_thread().start(), RuntimeError, "only be started once"),
        (lambda: threading.current_thread().join(), RuntimeError, "cannot join current thread"),
    ],
)
def test_misuse_of_the_standard_library_raises_its_usual_error(
    mistake: Callable[[], object], kind: type[Exception], words: str
) -> None:
    def main(cluster: coordlib.Cluster) -> None:
        with concurrent.futures.ThreadPoolExecutor(1) as pool, pytest.raises(kind, match=words):
            pool.submit(mistake).result()

    run_one(main)


def test_a_simulated_cluster_has_no_status_page() -> None:
    def main(cluster: coordlib.Cluster) -> None:
        with pytest.raises(coordlib.UsageError, match="no status page"):
            cluster.asgi()

    run_one(main)


def test_an_application_cannot_start_on_a_host_that_is_down() -> None:
    with Simulation() as sim:
        sim.crash("n1")
        with pytest.raises(coordlib.UsageError, match="'n1' is down"):
            sim.start("n1", fail_in_main)
        assert not sim.applications


def test_misuse_raises_an_error() -> None:
    def run_from_within(cluster: coordlib.Cluster, sim: Simulation) -> None:
        with pytest.raises(coordlib.UsageError, match="time is already passing"):
            sim.run(1)

    with pytest.raises(coordlib.UsageError, match="has not started"):
        Simulation().run(1)
    with pytest.raises(coordlib.ConfigError):
        Simulation(members=8)
    with pytest.raises(coordlib.ConfigError):
        Simulation(reads="stale")  # type: ignore[arg-type]
    with pytest.raises(coordlib.UsageError, match="no seeds"):
        simulate(lambda sim: None, seeds=())
    with Simulation() as sim:
        with pytest.raises(coordlib.UsageError, match="cannot be nested"), Simulation():
            pass
        with pytest.raises(coordlib.UsageError, match="no such process: 'n9'"):
            sim.crash("n9")
        application = sim.start("n1", run_from_within, sim)
        sim.run_until(lambda: application.is_done, seconds=10)
        with pytest.raises(coordlib.UsageError, match="already"):
            sim.start("n1", run_from_within, sim)
        with pytest.raises(coordlib.UsageError, match="is running"):
            sim.restart("n1")
        lock = threading.Lock()
        lock.acquire()
        with pytest.raises(RuntimeError, match=r"sim\.run_until"):
            lock.acquire()


def test_locks_made_in_the_test_work_between_simulated_processes() -> None:
    """Test doubles, such as a fake database, need `threading.Lock` to block in simulated time."""
    log: Log = []

    def main(cluster: coordlib.Cluster, lock: threading.Lock) -> None:
        with lock:
            log.append("in")
            time.sleep(1)
            log.append("out")

    with Simulation() as sim:
        lock = threading.Lock()
        for name in ("n1", "n2"):
            sim.start(name, main, lock)
        sim.run_until(lambda: finished(sim), seconds=20)
    assert log == ["in", "out", "in", "out"]


def test_a_failed_simulation_restores_the_standard_library_and_leaves_no_threads() -> None:

    def functions() -> list[object]:
        clocks = [time.sleep, time.time, time.monotonic]
        locks = [threading.Lock, threading.RLock, queue.SimpleQueue]
        methods = [threading.Thread.start, threading.Thread.join, socket.socket.__init__]
        return [*clocks, *locks, *methods, os.urandom, asyncio.new_event_loop]

    originals, real_clock = functions(), time.monotonic
    state, threads = random.getstate(), set(threading.enumerate())
    with pytest.raises(SimulationFailed), Simulation() as sim:
        assert time.sleep is not originals[0]
        assert real_clock() <= time.monotonic() <= real_clock()  # the test's own thread keeps the real clock
        sim.start("n1", fail_in_a_thread)
        sim.run(100)
    assert functions() == originals
    assert random.getstate() == state
    assert set(threading.enumerate()) <= threads  # threads of earlier tests may have exited in the meantime
