"""Tests of `coordlib locks run` on hosts that have the settings of a member, as in an entrypoint."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import coordlib
from tests.support.clusters import SECRET
from tests.support.command_line import CommandLine, Members
from tests.support.programs import Background, has_ended, host_of, until

Run = subprocess.Popen[str]

# It runs until the test sends it an exit status.
MIGRATION = ("sh", "-c", "echo started; read status; exit $status")


class Hosts(ExitStack):
    """Runs `coordlib locks run` on hosts that each have a directory in `directory`."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory

    def run(self, node: str, *arguments: str, command: tuple[str, ...] = MIGRATION) -> Run:
        own = {"COORDLIB_NODE": node, "COORDLIB_DATA_DIR": str(self._directory / node)} if node else {}
        process = subprocess.Popen(
            [sys.executable, "-m", "coordlib", "locks", "run", *arguments, "--", *command],
            env=os.environ | own,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.enter_context(process)
        self.callback(process.terminate)
        return process


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with Hosts(tmp_path) as hosts:
        yield hosts


def wait_for_command(run: Run) -> None:
    assert run.stdout is not None
    assert run.stdout.readline() == "started\n", run.communicate()[1]


def finish_command(run: Run, status: int = 0) -> None:
    assert run.stdin is not None
    print(status, file=run.stdin, flush=True)


def wait_for_report(run: Run, text: str) -> None:
    assert run.stderr is not None
    assert any(text in line for line in run.stderr)


@pytest.mark.slow
def test_hosts_whose_commands_have_exited_stay_only_if_the_last_needs_their_members(
    hosts: Hosts, cli: CommandLine, tmp_path: Path
) -> None:
    """No server starts a member after this first boot, and two hosts each see a quorum without their own member."""
    cli.use(Members(["a", "b", "c"], tmp_path))
    cli.set(session_ttl=3, election_timeout="0.5,1")
    runs = [hosts.run(name, "migrations") for name in "abc"]
    with coordlib.connect(start_timeout=60) as client:
        lock = client.lock("migrations")
        until(lambda: len(lock.contenders()) == 3)
        by_pid = {run.pid: run for run in runs}
        first, second, last = (by_pid[int(each.owner.rpartition(".")[2])] for each in lock.contenders())
        finish_command(second, 7)
        finish_command(first)
        wait_for_command(last)
        until(lambda: first.poll() is not None or second.poll() is not None)
        wait_for_report(first if first.poll() is None else second, f".{last.pid}")
        assert lock.locked()
    finish_command(last)
    assert [run.wait() for run in (first, second, last)] == [0, 7, 0]


@pytest.mark.slow
def test_the_wait_for_a_quorum_is_explained_and_ends(hosts: Hosts, cli: CommandLine, tmp_path: Path) -> None:
    cli.use(Members(["a", "b", "c"], tmp_path))
    patient = hosts.run("a", "migrations")
    cli.set(start_timeout=1)
    impatient = hosts.run("b", "migrations")
    assert "'c'" in impatient.communicate()[1] and impatient.returncode == 125
    wait_for_report(patient, "waiting for a quorum")
    member = host_of(tmp_path / "a")
    patient.terminate()
    assert patient.wait() == 128 + signal.SIGTERM
    until(lambda: has_ended(member))


@pytest.mark.slow
def test_the_member_stays_for_one_turn_of_a_client_and_for_another_job_of_its_host(
    hosts: Hosts, cli: CommandLine, tmp_path: Path
) -> None:
    cli.use(Members(["a"], tmp_path))
    uses_the_member = "import coordlib\nwith coordlib.Cluster.from_env(): print('started', flush=True)\ninput()"
    entrypoint = hosts.run("a", "migrations", command=(sys.executable, "-c", uses_the_member))
    wait_for_command(entrypoint)
    member = host_of(tmp_path / "a")
    job = hosts.run("a", "report")
    wait_for_command(job)
    assert hosts.run("a", "report", "--skip").wait() == 0
    with coordlib.connect() as client:
        lock, turns = client.lock("migrations"), client.semaphore("migrations", 1)
        waiter = Background(turns.acquire)
        until(lambda: lock.info().waiters)
        finish_command(entrypoint)
        waiter.result()
        wait_for_report(entrypoint, "other users of lock 'migrations'")
        # The lock is never free, as if the client took it in a loop.
        waiter = Background(turns.acquire)
        until(lambda: lock.info().waiters)
        turns.release()
        waiter.result()
        assert entrypoint.wait() == 0
    assert not has_ended(member)
    finish_command(job)
    assert job.wait() == 0


@pytest.mark.slow
def test_a_host_that_finds_a_quorum_adds_its_member_and_leaves_unless_that_is_needed(
    hosts: Hosts, cli: CommandLine, cli_members: Members
) -> None:
    cli.use(cli_members)
    cli_members.close("c")
    cluster = cli_members.clusters["a"]
    with cluster.lock("migrations"):
        assert hosts.run("c", "migrations", "--timeout", "1").wait() == 124
        run = hosts.run("c", "migrations", "--timeout", "3")
        until(lambda: cluster.stats()["members"]["c"]["is_up"])
        cli_members.close("b")
        wait_for_report(run, "other users of lock 'migrations'")
        run.terminate()
        assert run.wait() == 128 + signal.SIGTERM
        cli_members.start(["b"])


@pytest.mark.slow
def test_a_lent_member_imposes_no_memory_limit(hosts: Hosts, cli: CommandLine, cli_members: Members) -> None:
    cli.use(cli_members)
    cli_members.close("c")
    cluster = cli_members.clusters["a"]
    assert cluster.stats()["members"]["c"]["memory_limit_bytes"]
    wait_for_command(hosts.run("c", "migrations"))
    until(lambda: not cluster.stats()["members"]["c"]["memory_limit_bytes"])
    until(lambda: cluster.stats()["members"]["c"]["is_up"])
    assert "ok   memory: a has the smallest limit" in cli("doctor")


def test_a_running_member_is_neither_replaced_nor_waited_for(
    hosts: Hosts, cli: CommandLine, solo: Members, tmp_path: Path
) -> None:
    cli.use(solo)
    cli.set(priority=5)
    cluster = solo.clusters["solo"]
    term = cluster.stats()["term"]
    with cluster.lock("report"):
        run = hosts.run("solo", "report", "--timeout", "0.6", "--skip", "--session-ttl", "30")
        assert (run.communicate(), run.returncode) == (("", ""), 0)
    assert (cluster.stats()["term"], host_of(tmp_path / "solo")) == (term, os.getpid())


@pytest.mark.parametrize("how", ["option", "mode"])
def test_a_client_never_starts_a_member(how: str, hosts: Hosts, cli: CommandLine, tmp_path: Path) -> None:
    members = Members(["a"], tmp_path)
    cli.use(members)
    cli.set(start_timeout=0.1, mode="client" if how == "mode" else "member")
    options = ["--endpoints", members.endpoints["a"]] if how == "option" else []
    assert hosts.run("a", "migrations", *options, command=("true",)).wait() == 125
    assert not (tmp_path / "a").exists()


@pytest.mark.slow
def test_a_cold_start_works_with_the_log_in_etcd(hosts: Hosts, cli: CommandLine, etcd_url: str) -> None:
    cli.set(cluster="shop", secret=SECRET, log=etcd_url)
    run = hosts.run("", "migrations", command=("echo", "ran"))
    assert (run.communicate(), run.returncode) == (("ran\n", ""), 0)
