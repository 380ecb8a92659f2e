"""Tests of the pytest plugin: its fixtures, its marker, and the command that reproduces a failure."""

from __future__ import annotations

import subprocess
import sys

import pytest

import coordlib.testing  # noqa: F401  # imported here because pytester unloads modules imported during a run

pytest_plugins = ["pytester"]

FAILING = """
    import time, pytest

    @pytest.mark.coordlib(seeds=5, members=1)
    def test_fails_for_one_seed(coordlib_sim):
        def main(cluster):
            time.sleep(2)
            assert coordlib_sim.seed % 5, "the seed is a multiple of five"
        application = coordlib_sim.start("n1", main)
        coordlib_sim.run_until(lambda: application.is_done, seconds=30)
"""


def run(pytester: pytest.Pytester, *arguments: str) -> pytest.RunResult:
    # Disable other plugins, because importing them adds a second to each run.
    return pytester.runpytest_inprocess(
        "-p", "no:hypothesispytest", "-p", "no:cacheprovider", "-p", "no:asyncio", *arguments
    )


def seeds_of(result: pytest.RunResult, word: str) -> list[int]:
    return sorted(
        int(line.split("seed=")[1].split("]")[0].split("-")[0])
        for line in result.outlines
        if word in line and "seed=" in line and line.startswith("test_")
    )


def test_the_plugin_does_nothing_until_a_test_uses_it() -> None:
    """pytest loads the plugin wherever coordlib is installed, so importing it must have no side effects."""
    program = (
        "import asyncio, threading, time; "
        "seen = lambda: (time.sleep, time.monotonic, time.time, threading.Lock, threading.Thread.start, "
        "asyncio.new_event_loop, threading.active_count()); "
        "before = seen(); import coordlib.testing.plugin; print(seen() == before)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "True\n"


def test_the_cluster_fixture_is_a_fresh_running_local_cluster(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        def test_it(coordlib_cluster):
            coordlib_cluster.map("m")["k"] = 1
            assert dict(coordlib_cluster.map("m")) == {"k": 1}

        def test_it_is_new_each_time(coordlib_cluster):
            assert not coordlib_cluster.map("m")
        """
    )
    run(pytester).assert_outcomes(passed=2)


@pytest.mark.slow
def test_an_application_gets_a_local_cluster_instead_of_the_real_one(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COORDLIB_MEMBERS", "a=tcp://10.0.0.1:7400")
    monkeypatch.setenv("TMPDIR", str(temporary := pytester.mkdir("temporary")))
    pytester.makeini("[pytest]\naddopts = --coordlib-local")
    pytester.makepyfile(
        shop="import coordlib; cluster = coordlib.Cluster.from_env()",
        conftest="import shop",
        test_shop="""
        from shop import cluster

        def test_it():
            assert cluster.counter("orders").add() == 1
        """,
    )
    pytester.runpytest_subprocess().assert_outcomes(passed=1)
    assert list(temporary.glob("coordlib-*")) == []


SHOP = """
    import coordlib

    cluster, async_cluster = coordlib.Cluster.from_env(), coordlib.AsyncCluster.from_env()
    lock, rlock, election = cluster.lock("lock"), cluster.rlock("rlock"), cluster.election("election")
    stock, ids = cluster.map("stock"), cluster.ids()
"""
UNTIDY = """
    import asyncio, subprocess, sys, threading, time, coordlib, pytest
    from shop import async_cluster, cluster, election, ids, lock, rlock, stock

    CHILD = "from shop import *; cluster.lock('child').acquire(); print(flush=True); input()"
    children, on_import = [], cluster.lock("import").acquire()

    @pytest.fixture(scope="module")
    def shared():
        stock["bolts"] = 1
        yield cluster.lock("shared").acquire(), cluster.lease("shared").acquire(ttl=600)
        for child in children:
            child.communicate(b"\\n")

    def hold(name):
        with cluster.lock(name):
            threading.Event().wait()

    @pytest.mark.parametrize("turn", range(2))
    def test_leaves_everything_held(shared, turn):
        assert lock.acquire(blocking=False) and rlock.acquire(blocking=False) and election.campaign(blocking=False)
        assert cluster.semaphore("semaphore", 1).acquire(blocking=False)
        assert asyncio.run(async_cluster.lock("task").acquire(blocking=False))
        assert cluster.lease("lease").acquire(ttl=600) and cluster.once_per("report", 600)
        assert not cluster.lock("thread").locked() and not cluster.lock("child").locked()
        for _ in range(2):
            threading.Thread(target=hold, args=["thread"], daemon=True).start()
        while len(cluster.lock("thread").contenders()) < 2:
            time.sleep(0.01)
        children.append(subprocess.Popen([sys.executable, "-c", CHILD], stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        children[-1].stdout.readline()

        assert bool(cluster.lock("kept-1").acquire(blocking=False)) == (turn == 0)
        assert shared[0].state == on_import.state == "held" and cluster.lease("shared").remaining(shared[1].key)
        assert stock["bolts"] == 1
        with cluster.transaction(timeout=60):  # a lost lock of the earlier test would prevent the commit
            stock[ids.mint()] = 1
"""
LATER = """
    from shop import cluster, stock

    def test_starts_afresh(coordlib_empty_maps):
        assert not stock and not cluster.lock("shared").locked() and cluster.lease("shared").remaining() is None
"""


@pytest.mark.slow
def test_what_a_test_leaves_held_is_released_but_wider_fixtures_keep_theirs(pytester: pytest.Pytester) -> None:
    pytester.makeini("[pytest]\naddopts = --coordlib-local\ncoordlib_keep = kept-*")
    pytester.makepyfile(shop=SHOP, test_a=UNTIDY, test_b=LATER)
    result = pytester.runpytest_subprocess(timeout=100)
    result.assert_outcomes(passed=3)
    result.stdout.fnmatch_lines(["*held?0?: child, election, lease, lock, report, rlock, semaphore, task, thread"])


@pytest.mark.slow
def test_the_marker_sets_the_seeds_and_the_simulation(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import pytest

        pytestmark = pytest.mark.coordlib(members=5)

        @pytest.mark.coordlib(seeds=3)
        def test_five(coordlib_sim):
            assert len(coordlib_sim.members) == 5

        @pytest.mark.coordlib(members=1)
        def test_one(coordlib_sim):
            assert coordlib_sim.members == ("n1",)

        class TestMore:
            @pytest.mark.parametrize("word", ["a", "b"])
            @pytest.mark.coordlib(seeds=2)
            def test_pairs(self, coordlib_sim, word):
                assert len(coordlib_sim.members) == 5
        """
    )
    first, second = run(pytester, "-v"), run(pytester, "-v")
    first.assert_outcomes(passed=3 + 1 + 4)
    seeds = seeds_of(first, "test_five")
    assert seeds == list(range(seeds[0], seeds[0] + 3))
    assert seeds == seeds_of(second, "test_five")
    assert not set(seeds) & set(seeds_of(first, "test_pairs"))


@pytest.mark.slow
def test_a_failure_prints_the_command_that_reproduces_it(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(test_orders=FAILING)
    result = run(pytester, "-v")
    result.assert_outcomes(passed=4, failed=1)
    (seed,) = seeds_of(result, "FAILED")
    result.stdout.fnmatch_lines(
        [
            "*SimulationFailed: AssertionError in n1: the seed is a multiple of five*",
            "*- coordlib -*",
            f"simulated with seed {seed}, at 2* s. Repeat it: pytest 'test_orders.py::*seed={seed}]' "
            f"--coordlib-seed={seed}",
        ]
    )
    (command,) = {
        line.split("Repeat it: pytest ")[1] for line in result.outlines if line.startswith("simulated with seed")
    }
    node, option = command.split(" ")
    again = run(pytester, node.strip("'"), option)
    again.assert_outcomes(failed=1)
    run(pytester, "--coordlib-seed=1").assert_outcomes(passed=1)


@pytest.mark.slow
def test_a_failed_assertion_prints_the_seed_and_leaves_nothing_behind(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import time

        def test_fails(coordlib_sim):
            coordlib_sim.start("n1", lambda cluster: time.sleep(1000))
            coordlib_sim.run(20)
            coordlib_sim.crash("n2")
            assert coordlib_sim.seed == -1

        def test_runs_after_the_failure(coordlib_sim):
            coordlib_sim.run(1)

        def test_has_the_real_clock():
            assert time.time.__module__ == "time"
        """
    )
    result = run(pytester)
    result.assert_outcomes(passed=2, failed=1)
    result.stdout.fnmatch_lines(
        [
            "simulated with seed *, at 20.000 s. Repeat it: pytest '*::test_fails' --coordlib-seed=*",
            "*20.000 s  n2: crashed by the test",
        ]
    )


@pytest.mark.slow
def test_a_failure_of_the_simulated_code_fails_the_test(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        """
        import asyncio

        def test_it(coordlib_sim):
            async def main(cluster):
                async def fail():
                    raise ValueError("unseen")
                task = asyncio.create_task(fail())
                await asyncio.sleep(1000)
            coordlib_sim.start("n1", main)
            coordlib_sim.run(20)
        """
    )
    result = run(pytester)
    result.assert_outcomes(passed=1, errors=1)
    result.stdout.fnmatch_lines(["*ValueError in a task of n1, which was never awaited: unseen*"])


@pytest.mark.slow
def test_invalid_markers_are_errors(pytester: pytest.Pytester) -> None:
    for marker, message in (("seeds=0", "seeds=...) must be at least 1"), ("20", "takes only keyword")):
        pytester.makepyfile(
            f"""
            import pytest

            @pytest.mark.coordlib({marker})
            def test_it(coordlib_sim):
                pass
            """
        )
        assert message in "\n".join(run(pytester).outlines)


def test_a_projects_own_fixtures_take_precedence(pytester: pytest.Pytester) -> None:
    pytester.makeconftest(
        """
        import pytest

        @pytest.fixture
        def coordlib_sim():
            return "their own"
        """
    )
    pytester.makepyfile(
        """
        import pytest

        @pytest.mark.coordlib(seeds=3)
        def test_it(coordlib_sim):
            assert coordlib_sim == "their own"
        """
    )
    run(pytester).assert_outcomes(passed=1)
