"""Check that every example runs unchanged in its own process."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

import coordlib
from examples import scheduler
from tests.support.command_line import Members
from tests.support.programs import until
from tests.support.settings import clean_environment

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples"


def environment(**values: str) -> dict[str, str]:
    inherited = clean_environment()
    paths = [str(ROOT), str(ROOT / "transports"), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {**inherited, "PYTHONPATH": os.pathsep.join(paths), **values}


def run(program: str, **values: str) -> str:
    done = subprocess.run(
        [sys.executable, "-W", "error", str(EXAMPLES / program)],
        env=environment(**values),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_every_example_has_a_test() -> None:
    tests = Path(__file__).read_text("utf-8")
    assert [path.name for path in EXAMPLES.glob("*.py") if f'"{path.name}"' not in tests] == []


def test_the_index_links_to_every_example() -> None:
    linked = set(re.findall(r"\]\((\w[\w.]*)\)", (EXAMPLES / "README.md").read_text("utf-8")))
    assert linked == {path.name for path in EXAMPLES.glob("[a-z]*")} - {"README.md"}


def test_quickstart_needs_no_configuration() -> None:
    assert "eur = 1.09" in run("quickstart.py")


@pytest.mark.slow
def test_a_grpc_caller_commits_after_a_harmless_error() -> None:
    assert run("grpc_interceptors.py").splitlines() == ["there is no pear", "reserved an apple"]


def output_sections(program: str) -> list[str]:
    """Run an example, and return the indented lines under each heading of its output."""
    return re.findall(r"^\w.*\n((?:  .*\n)+)", run(program), flags=re.M)


@pytest.mark.slow
def test_an_isolated_data_centre_serves_its_old_feature_flags_until_it_reconnects() -> None:
    connected, cut_off, back = output_sections("feature_flags.py")
    assert connected.count("on for 10 %") == 3
    assert (cut_off.count("on for 50 %"), cut_off.count("n3: on for 10 %, 6")) == (2, 1)
    assert back.count("on for 50 %") == 3


@pytest.mark.slow
def test_presence_merges_the_writes_from_both_sides_of_a_partition() -> None:
    _, cut, back = output_sections("presence.py")
    # During the partition, users on the other side appear offline but remain in the rooms that they had entered.
    assert "n1: online: ada, alan; in the lobby: ada, alan, grace\n" in cut
    assert "n2: online: grace, linus; in the lobby: ada, grace, linus\n" in cut
    assert back.count("online: ada, alan, grace, linus; in the lobby: ada, alan, grace, linus\n") == 2


@pytest.mark.slow
def test_the_scheduler_outlives_its_leader(solo: Members) -> None:
    assert run("scheduler.py", **solo.environment).splitlines() == [
        "the daily report is sent",
        "the leader is killed",
        "8 of 8 jobs are done",
    ]


def test_the_scheduler_campaigns_again_until_its_cluster_object_closes(
    solo: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    operator = solo.clusters["solo"]
    election = operator.election("run/planner")
    jobs = operator.map("run/jobs")
    # Start after the job at which the example kills its own process.
    jobs.update(dict.fromkeys(range(scheduler.JOBS - 1), "done"))

    cluster = coordlib.Cluster.from_env({**solo.environment, "COORDLIB_MODE": "client"})
    clock = Mock()
    monkeypatch.setattr(coordlib, "connect", lambda **_: cluster)
    monkeypatch.setattr(scheduler, "time", clock)
    monkeypatch.setattr(scheduler, "say", Mock(side_effect=OSError("the report cannot be sent")))

    # Holding the last job's lock keeps the scheduler from running out of work.
    with operator.lock(f"run/job-{scheduler.JOBS - 1}"), ThreadPoolExecutor() as pool:
        with cluster:
            serving = pool.submit(scheduler.serve, "run")
            # The first leadership fails at the report, so only a second one can create the last job.
            until(lambda: len(jobs) == scheduler.JOBS)
            deposed = election.leader()
            assert deposed is not None

            operator.lock("coordlib.election.run/planner").break_()
            until(lambda: election.leader() not in (None, deposed))
        serving.result()
    assert election.leader() is None
    assert clock.sleep.call_count == 2  # one pause before each new campaign


def test_asyncio_service_loses_no_update() -> None:
    out = run("asyncio_service.py")
    # In the example, 20 concurrent tasks each take two apples from the stock, so the total sold must be 40.
    assert "60 of 100 left" in out
    assert "as expected" in out


@pytest.mark.slow
def test_simulated_faults_break_only_the_shop_without_fencing_tokens() -> None:
    """Run the example as a user would: in a separate pytest process, which must find coordlib's plugin on its own."""
    done = subprocess.run(
        [
            *(sys.executable, "-m", "pytest", "-q", "-s", "-p", "no:cacheprovider"),
            *("--rootdir", str(EXAMPLES), "-c", os.devnull),
            str(EXAMPLES / "test_orders_under_faults.py"),
        ],
        env=environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    assert "11 passed" in done.stdout
    assert "simulated with seed" in done.stdout  # a failure reports its seed


def test_each_forked_worker_opens_its_own_client(solo: Members) -> None:
    out = run("client_worker.py", **solo.environment)
    assert "3 of 3 workers" in out
    # Each of the three workers increments a shared counter five times.
    assert solo.clusters["solo"].map("served")["count"] == 15


@pytest.mark.slow
def test_worker_pool_mints_no_duplicate_ids(solo: Members) -> None:
    # The example mints ids in eight forked processes and kills two of them.
    out = run("worker_pool.py", **solo.environment)
    assert "8 processes" in out
    assert "160000 ids, 0 of them minted twice" in out


@pytest.mark.slow
def test_the_accounts_table_stays_correct_when_its_workers_are_killed(solo: Members) -> None:
    out = run("accounts.py", **solo.environment)
    assert "the table is right" in out


@pytest.mark.slow
@pytest.mark.usefixtures("postgresql_server")  # skips or fails the test if PostgreSQL is missing
def test_the_shop_passes_its_own_tests() -> None:
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider"]
    done = subprocess.run(
        command, cwd=EXAMPLES / "shop", env=environment(), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout


@pytest.mark.slow
@pytest.mark.usefixtures("postgresql_server", "redis_socket")
def test_one_command_starts_the_shop_and_sigterm_stops_it() -> None:
    command = [sys.executable, "-m", "examples.shop"]
    with subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE, text=True) as shop:
        assert shop.stdout is not None
        try:
            placed, refused, *_ = [shop.stdout.readline() for _ in range(4)]
        finally:
            shop.terminate()
    assert placed.startswith("2 apples: 201 ")
    assert (refused, shop.returncode) == ('200 apples: 409 {"detail":"sold out"}\n', 0)


@pytest.mark.slow
@pytest.mark.usefixtures("postgresql_server")
def test_the_hosted_views_pass_their_own_tests() -> None:
    folder = EXAMPLES / "hosted_views"
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--rootdir", str(folder), "-c", os.devnull]
    done = subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


@pytest.mark.slow
@pytest.mark.usefixtures("postgresql_server")
def test_hosted_views_create_and_change_an_order_in_one_transaction() -> None:
    command = [sys.executable, "-W", "error", "-m", "examples.hosted_views"]
    assert subprocess.check_output(command, env=environment(), text=True, timeout=60).splitlines() == [
        "2 apples: order 1 is placed",
        "200 apples: 409 Conflict, so the order is rolled back too",
        "orders: [1], mail: ['Order 1: 2 of apple']",
    ]


@pytest.mark.slow
def test_a_celery_task_is_queued_at_most_once_at_a_time(tmp_path: Path) -> None:
    """The example uses a lease to record that a task is queued. The lease must outlive the process that took it."""
    (tmp_path / "queue").mkdir()
    folders = dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), str(tmp_path / "queue"))
    (tmp_path / "queue_settings.py").write_text(
        f"broker_url = 'filesystem://localhost'\nbroker_transport_options = {folders}\n"
    )
    paths = os.pathsep.join(map(str, (EXAMPLES, tmp_path)))
    local = {"COORDLIB_LOCAL_DIR": str(tmp_path / "cluster")}
    values = {**local, "CELERY_CONFIG_MODULE": "queue_settings", "PYTHONPATH": paths}

    def request(*indexes: str) -> list[str]:
        command = [sys.executable, str(EXAMPLES / "celery_once.py"), *indexes]
        return subprocess.check_output(command, env=environment(**values), text=True).splitlines()

    assert request("books", "books") == ["books was queued", "books is already queued"]
    assert request("books", "films") == ["books is already queued", "films was queued"]
    command = [sys.executable, "-m", "celery", "--app=celery_once", "worker", "-c2", "--without-mingle"]
    with coordlib.Cluster.from_env(local) as cluster, subprocess.Popen(command, env=environment(**values)) as worker:
        try:
            until(lambda: not any(cluster.lease(f"rebuild-{name}").remaining() for name in ("books", "films")))
            assert request("books") == ["books was queued"]
            until(lambda: cluster.map("rebuilds").snapshot() == {"books": 2, "films": 1})
        finally:
            worker.terminate()
