"""
Tests of the member that all cluster objects on one host share.

They cover starting, restarting and replacing the member, and what applications see while it is down.
"""

from __future__ import annotations

import json
import logging
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from subprocess import PIPE
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

import coordlib
from coordlib.node.process import spawning
from coordlib.node.process.directory import MemberDirectory, _parse_record
from coordlib.node.process.versions import MemberVersion, choose_version
from coordlib.system import monotonic_ms
from coordlib.testing.ports import free_endpoints, free_port
from tests.support.cgroups import temporary_group
from tests.support.clusters import OTHER_SECRET, SECRET, ThreeMembers, environment_of, member_of
from tests.support.forking import in_child
from tests.support.platforms import NEEDS_SHARED_PORTS, needs_linux
from tests.support.programs import PRELUDE, Program, has_ended, host_of, pause, until
from tests.support.services import Shelf


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[dict[str, str]]:
    """Yield the environment variables that configure a member, and stop the member's process after the test."""
    directory = tmp_path / "d"
    yield environment_of(directory)
    if (
        (directory / "lock").exists()
        and (directory / "lock").read_text()
        and (pid := host_of(directory)) != os.getpid()
    ):
        if not has_ended(pid):
            os.kill(pid, signal.SIGTERM)  # stop the member from waiting for new applications
        until(lambda: has_ended(pid))


def address_of(environment: dict[str, str]) -> tuple[str, int]:
    return "127.0.0.1", int(environment["COORDLIB_MEMBERS"].rpartition(":")[2])


def add_second_member(environment: dict[str, str], directory: Path) -> dict[str, str]:
    """Add the member "n2" to the member list in `environment`, and return the environment for "n2"."""
    environment["COORDLIB_MEMBERS"] = ",".join(map("=".join, free_endpoints(["n1", "n2"]).items()))
    return {**environment, "COORDLIB_NODE": "n2", "COORDLIB_DATA_DIR": str(directory)}


def logged(caplog: pytest.LogCaptureFixture, event: str) -> list[str]:
    return [record.getMessage() for record in caplog.records if getattr(record, "event", "") == event]


HOLD = """
with cluster.lock("theirs") as grant:
    print(grant.token, flush=True)
    for _ in range(600):  # Python does not notice a signal that arrives just before a sleep until that sleep ends
        time.sleep(0.1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["process", "thread"])
def test_grants_survive_the_death_of_the_process_that_started_the_member(
    environment: dict[str, str], tmp_path: Path, isolation: str
) -> None:
    first = {**environment, "COORDLIB_ISOLATION": isolation}
    with Program("cluster.start(); print(1, flush=True); time.sleep(60)", first) as host:
        host.line()
        with coordlib.Cluster.from_env(environment) as cluster, Program(HOLD, environment) as other:
            token = int(other.line())
            with cluster.lock("ours") as grant:
                host.kill()
                cluster.map("m").put("k", 1, guard=grant)
                assert cluster.lock("ours").info().token == grant.token
                assert cluster.lock("theirs").info().token == token
            pid = host_of(tmp_path / "d")
            assert pid not in (os.getpid(), host.process.pid, other.process.pid)
            assert os.getsid(pid) != os.getsid(0)
            os.kill(pid, signal.SIGTERM)  # as a service manager would; the member is in use, so it must keep running
            other.kill(signal.SIGINT)
            assert cluster.lock("theirs").acquire()
            assert host_of(tmp_path / "d") == pid
    until(lambda: has_ended(pid), seconds=4)


STOP_ON_SIGTERM = """
import signal
signal.signal(signal.SIGTERM, lambda *_: cluster.close(wait=False))
with cluster.lock(sys.argv[1]) as grant:
    print("holding", flush=True)
    sys.stdin.readline()
    cluster.counter("finished").add(guard=grant)
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_draining", [False, True])
def test_the_member_leaves_with_its_own_service_and_another_service_keeps_its_lock(
    environment: dict[str, str], tmp_path: Path, is_draining: bool
) -> None:
    with ExitStack() as stack:
        try:
            groups = [stack.enter_context(temporary_group("name=systemd")) for _ in range(2)]
        except OSError as error:
            pytest.skip(f"needs root to create a control group: {error}")
        applications = []
        for group in groups:
            command = group.wrap(sys.executable, "-c", PRELUDE + STOP_ON_SIGTERM, group.path.name)
            process = subprocess.Popen(command, env=os.environ | environment, stdin=PIPE, stdout=PIPE, text=True)
            applications.append(stack.enter_context(process))
            assert process.stdout is not None and process.stdout.readline() == "holding\n"
        web, worker = groups
        if is_draining:
            worker.send_signal(signal.SIGTERM)
        web.send_signal(signal.SIGTERM)
        applications[0].communicate("\n")
        until(lambda: not web.processes())
        applications[1].communicate("\n")
        assert [process.returncode for process in applications] == [0, 0]


def test_the_member_runs_until_the_last_cluster_object_is_closed(environment: dict[str, str], tmp_path: Path) -> None:
    with coordlib.Cluster.from_env(environment) as first:
        pid = host_of(tmp_path / "d")
        command = " ".join(psutil.Process(pid).cmdline())
        assert f"member n1 of cluster shop in {tmp_path}/d" in command
        assert SECRET not in command
        assert first.stats()["sessions"] == 1
        with coordlib.Cluster.from_env(environment) as second:
            first.close()
            second.map("m")["k"] = 1
            assert host_of(tmp_path / "d") == pid
    socket.create_server(address_of(environment)).close()
    until(lambda: has_ended(pid))


@pytest.mark.slow
def test_the_member_exits_after_its_last_application_is_killed(environment: dict[str, str], tmp_path: Path) -> None:
    with Program(HOLD, environment) as program:
        program.line()
    until(lambda: has_ended(host_of(tmp_path / "d")))


def test_the_log_of_the_member_is_forwarded_to_exactly_one_application(
    environment: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    make = partial(coordlib.Cluster.from_env, environment)
    with caplog.at_level(logging.INFO, "coordlib"), make(), make() as cluster:
        with socket.create_connection(address_of(environment)) as probe:
            probe.sendall(b"GET / HTTP/1.1\r\n\r\n" * 10)
        until(lambda: logged(caplog, "wire.refused-protocol"))
        cluster.map("m")["k"] = 1
    assert logged(caplog, "node.started") == ["n1: node started"]
    assert len(logged(caplog, "wire.refused-protocol")) == 1


@pytest.mark.slow
@pytest.mark.parametrize("calls_fork_hooks", [False, True])
def test_a_killed_member_is_restarted_and_its_applications_keep_their_locks(
    environment: dict[str, str],
    tmp_path: Path,
    calls_fork_hooks: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    if calls_fork_hooks:  # as gevent's `subprocess` does
        popen = partial(subprocess.Popen, preexec_fn=lambda: None)
        monkeypatch.setattr(spawning, "subprocess", SimpleNamespace(**{**vars(subprocess), "Popen": popen}))
    with coordlib.Cluster.from_env(environment) as cluster, coordlib.Cluster.from_env(environment):
        pid = host_of(tmp_path / "d")
        with cluster.lock("a", timeout=5) as grant:
            os.kill(pid, signal.SIGKILL)
            cluster.map("m").put("k", 1, guard=grant)
        assert host_of(tmp_path / "d") != pid
        assert cluster.stats()["node"] == "n1"
    assert len(logged(caplog, "member.failed")) == 1


def test_a_killed_member_is_restarted_even_if_a_full_disk_prevents_recording_it(
    environment: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with coordlib.Cluster.from_env(environment) as cluster:
        cluster.map("m")["k"] = 1
        monkeypatch.setattr(MemberDirectory, "write_run", lambda self, run: False)
        pid = host_of(tmp_path / "d")
        os.kill(pid, signal.SIGKILL)
        until(lambda: has_ended(pid))
        assert cluster.map("m")["k"] == 1
    assert len(logged(caplog, "member.failed")) == 1


@pytest.mark.slow
def test_the_death_of_a_member_is_logged_even_if_the_process_that_started_it_was_killed(
    environment: dict[str, str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with Program(HOLD, environment) as program:
        program.line()
    with coordlib.Cluster.from_env(environment) as cluster:
        os.kill(host_of(tmp_path / "d"), signal.SIGKILL)
        cluster.map("m")["k"] = 1
    assert len(logged(caplog, "member.failed")) == 1


def test_a_fork_waits_until_the_members_process_is_started(
    environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """
    Forking while the member's process is being started could hang the parent's node thread.

    That thread waits for a pipe to close. A forked child would inherit the pipe and keep it open.
    """
    is_starting, real_popen = threading.Event(), subprocess.Popen

    def run(*arguments: Any, **options: Any) -> Any:
        is_starting.set()
        time.sleep(0.1)  # give the main thread time to attempt the fork
        result = real_popen(*arguments, **options)
        is_starting.clear()
        return result

    def check() -> None:
        assert not is_starting.is_set()

    monkeypatch.setattr(spawning, "subprocess", SimpleNamespace(**{**vars(subprocess), "Popen": run}))
    cluster = coordlib.Cluster.from_env(environment)
    cluster.start(wait=False)
    assert is_starting.wait(10)
    in_child(check)
    cluster.start()
    cluster.close()


FORK = """
import signal, threading
is_importing = threading.Event()
class Slow:
    def find_spec(name, path, target=None):
        if name == "coordlib.monitoring.metrics":
            is_importing.set()
            time.sleep(0.2)
sys.meta_path.insert(0, Slow)
threading.Thread(target=cluster.metrics).start()
is_importing.wait()
if not os.fork():
    signal.alarm(5)
    cluster.metrics()
    os._exit(0)
print(os.wait()[1])
"""


@pytest.mark.slow
def test_a_fork_waits_for_a_deferred_import_in_another_thread(environment: dict[str, str]) -> None:
    """A child forked during another thread's import would hang when it tried to import the same module."""
    with Program(FORK, environment) as program:
        assert program.line() == "0"


@pytest.mark.slow
def test_deleting_the_lock_file_does_not_let_a_second_process_open_the_log(
    environment: dict[str, str], tmp_path: Path
) -> None:
    """
    Two processes must never have the log open at once.

    The second process could mistake a write in progress for one interrupted by a crash, and erase it. Even without the
    lock file, that process stops before opening the log, because the member's port is already in use.
    """
    with coordlib.Cluster.from_env(environment) as cluster:
        pid = host_of(tmp_path / "d")
        pause(pid)  # so that the member cannot notice the deletion
        try:
            (tmp_path / "d" / "lock").unlink()
            unfinished = tmp_path / "d" / "0000000000000003.log.tmp"  # opening the log would delete this file
            unfinished.touch()
            with pytest.raises(coordlib.StartError, match="taken"):
                coordlib.Cluster.from_env({**environment, "COORDLIB_PRIORITY": "2"}).start()
            assert unfinished.exists()
        finally:
            os.kill(pid, signal.SIGCONT)
        cluster.map("m")["k"] = 1


@pytest.mark.slow
@pytest.mark.parametrize("is_left_empty", [False, True], ids=["removed", "emptied"])
def test_an_automatic_restart_after_data_loss_does_not_form_a_new_cluster(
    environment: dict[str, str], tmp_path: Path, caplog: pytest.LogCaptureFixture, is_left_empty: bool
) -> None:
    """
    A new cluster would issue fencing tokens that the running application has already used.

    To start from scratch, the application has to create a new cluster object.
    """
    with coordlib.Cluster.from_env({**environment, "COORDLIB_REQUEST_TIMEOUT": "0.5"}) as cluster:
        pid = host_of(tmp_path / "d")
        (tmp_path / "d").rename(tmp_path / "old")
        if is_left_empty:
            (tmp_path / "d").mkdir(0o700)
        os.kill(pid, signal.SIGKILL)
        until(lambda: logged(caplog, "member.final"))
        with pytest.raises(coordlib.NoQuorum, match="has lost its data"):
            cluster.map("m")["k"] = 1
        with pytest.raises(coordlib.StartError, match="has lost its data"):  # a new worker cannot start either
            coordlib.Cluster.from_env({**environment, "COORDLIB_START_TIMEOUT": "1"}).start()
        assert not (tmp_path / "d" / "identity").exists()
        assert len(logged(caplog, "member.final")) == 2  # one per cluster object
        assert not cluster._node.is_alive()
        cluster.close(timeout=0)
    # This object cannot be restarted, because its watches and ids belong to the old cluster.
    with pytest.raises(coordlib.StartError, match="has lost its data"):
        cluster.start()
    with coordlib.Cluster.from_env(environment) as cluster:
        cluster.map("m")["k"] = 1


@pytest.mark.slow
def test_corruption_is_reported_once_and_not_retried(
    environment: dict[str, str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    environment["COORDLIB_REQUEST_TIMEOUT"] = "1"
    make = partial(coordlib.Cluster.from_env, environment)
    with make() as cluster, make() as other:
        # A cluster object that has not yet seen the member running counts as new, and would log the problem again.
        until(lambda: other._node.driver.supervisor.has_run)  # type: ignore[attr-defined]
        identity = tmp_path / "d" / "identity"
        identity.write_bytes(bytes(identity.stat().st_size))
        os.kill(host_of(tmp_path / "d"), signal.SIGKILL)
        until(lambda: logged(caplog, "member.final"))
        last = host_of(tmp_path / "d")
        with pytest.raises(coordlib.NoQuorum, match="identity"):
            cluster.map("m")["k"] = 1
        assert "identity" in other.stats()["problems"][0]
        assert (len(logged(caplog, "member.final")), host_of(tmp_path / "d")) == (1, last)
        for each in (cluster, other):
            each.close(timeout=0)


@pytest.mark.slow
@needs_linux("changing the limits of another process")
def test_a_member_whose_write_has_failed_comes_back_in_a_new_process(
    start_three_members: Callable[..., ThreeMembers], caplog: pytest.LogCaptureFixture
) -> None:
    three_members = start_three_members(isolation="process")
    cluster, directory = three_members.nodes["n1"], three_members.directory / "n1"
    pid = host_of(directory)
    with cluster.lock("a") as grant:
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, 0))  # every write fails
        for number in range(10):
            cluster.map("m").put("k", number, guard=grant)
        until(lambda: has_ended(pid) and cluster.stats()["is_current"])
    assert any("disk" in text for text in logged(caplog, "member.failed"))


@pytest.mark.slow
@needs_linux("changing the limits of another process")
def test_a_flush_raises_while_the_members_disk_has_no_room_for_it(
    environment: dict[str, str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with coordlib.Cluster.from_env(environment) as cluster:
        # With this limit on file sizes, saving the eventual map fails but writing the Raft log still succeeds.
        resource.prlimit(host_of(tmp_path / "d"), resource.RLIMIT_FSIZE, (1 << 20, 1 << 20))
        images = cluster.map("images", consistency="eventual")
        images.update(dict.fromkeys(range(6), bytes(200_000)))
        until(lambda: logged(caplog, "eventual.not-saved"))
        with pytest.raises(coordlib.CommitTimeout, match="not on a disk yet"):
            images.flush(timeout=0.1)
        cluster.map("m")["k"] = 1


@pytest.mark.slow
def test_a_member_on_a_thread_stays_down_after_a_failed_write(
    three_members: ThreeMembers, caplog: pytest.LogCaptureFixture
) -> None:
    """
    Once a disk write has failed, the process cannot trust what it reads from the data directory.

    A member that runs on a thread therefore stays down until the whole process is restarted.
    """
    cluster = three_members.nodes["n1"]

    def fail(*_: object) -> None:
        raise coordlib.errors.StorageFailed("the disk is gone")

    member_of(cluster)._ask_later(fail)
    until(lambda: logged(caplog, "member.final"))
    cluster.map("m")["k"] = 1
    assert "restart this process" in cluster.stats()["problems"][0]


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_an_application_keeps_working_while_its_member_hangs(
    start_three_members: Callable[..., ThreeMembers], role: str
) -> None:
    three_members = start_three_members(isolation="process")
    name = next(name for name in three_members.nodes if (name == three_members.leader) == (role == "leader"))
    cluster, pid = three_members.nodes[name], host_of(three_members.directory / name)
    flags = cluster.map("flags", consistency="sequential")
    flags["a"] = 0
    with cluster.lock("a") as grant:
        # Pausing the member's process imitates a disk that has stopped responding.
        pause(pid)
        try:
            flags.put("a", 1, guard=grant)
            assert flags["a"] == 1
            with three_members.make(name) as worker:
                assert worker.map("flags")["a"] == 1
        finally:
            os.kill(pid, signal.SIGCONT)


@pytest.mark.slow
def test_a_log_handler_that_hangs_delays_no_callback(start_three_members: Callable[..., ThreeMembers]) -> None:
    """A log handler can block if the application's log file is on a disk that has stopped responding."""
    three_members = start_three_members(election_timeout=(0.3, 0.6))
    is_over, is_lost = threading.Event(), threading.Event()
    handler = logging.Handler()
    handler.handle = lambda record: is_over.wait()  # type: ignore[method-assign]
    with three_members.connect(session_ttl=4) as client:
        client.lock("a", on_lost=lambda _: is_lost.set()).acquire()
        logging.getLogger("coordlib").addHandler(handler)
        try:
            assert not is_lost.is_set()
            three_members.close()
            assert is_lost.wait(30)
        finally:
            is_over.set()
            logging.getLogger("coordlib").removeHandler(handler)


def test_the_lock_of_a_killed_worker_is_free_before_its_ttl(environment: dict[str, str]) -> None:
    environment["COORDLIB_SESSION_TTL"] = "600"
    with coordlib.Cluster.from_env(environment) as cluster, Program(HOLD, environment) as worker:
        worker.line()
        pause(worker.process.pid)
        assert not cluster.lock("theirs").acquire(timeout=0.3)
        worker.process.kill()  # the worker is a zombie until it is reaped
        if not hasattr(os, "pidfd_open"):
            worker.process.wait()  # without pidfds, a zombie looks like a running process
        assert cluster.lock("theirs").acquire(timeout=20)
        until(lambda: cluster.stats()["clients"] == 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        {"COORDLIB_PRIORITY": "7"},
        pytest.param({"COORDLIB_SECRET": f"{OTHER_SECRET},{SECRET}"}, marks=NEEDS_SHARED_PORTS),
        "code",
    ],
    ids=["setting", "secret", "code"],
)
def test_a_newer_cluster_object_replaces_the_member_until_it_is_closed(
    environment: dict[str, str],
    tmp_path: Path,
    change: dict[str, str] | str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """
    During a web server's graceful reload, new workers restart the member with their own code or settings.

    The old workers are still running, and must keep their locks.
    """
    with coordlib.Cluster.from_env(environment) as old, old.lock("a") as grant:
        first = host_of(tmp_path / "d")
        if isinstance(change, str):
            monkeypatch.setattr("coordlib.node.process.versions._code_digest", lambda: "newer")
        with coordlib.Cluster.from_env(environment | ({} if isinstance(change, str) else change)):
            second = host_of(tmp_path / "d")
            assert second != first
            old.map("m").put("k", 1, guard=grant)
            assert host_of(tmp_path / "d") == second
        until(lambda: has_ended(second))
        old.map("m").put("k", 2, guard=grant)
    assert len(logged(caplog, "member.replaced")) == 2
    assert not logged(caplog, "member.failed")


@pytest.mark.slow
def test_the_old_member_stays_available_if_its_replacement_cannot_start(
    environment: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    with coordlib.Cluster.from_env(environment) as old, old.lock("a") as grant:
        wrong = {**environment, "COORDLIB_BIND": "tcp://203.0.113.1:7400"}
        with closing(coordlib.Cluster.from_env(wrong)) as new:
            # Without waiting, `new` stays attached even though its member fails to start.
            new.start(wait=False)
            until(lambda: logged(caplog, "member.failed"))
            old.map("m").put("k", 1, guard=grant)


def test_a_process_of_another_user_uses_a_running_member_but_creates_no_files(
    environment: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An administrator who opens the application's shell as root must not leave root-owned files behind."""
    other_user = os.geteuid() + 1
    with coordlib.Cluster.from_env(environment):
        names = set(os.listdir(tmp_path / "d"))
        monkeypatch.setattr(os, "geteuid", lambda: other_user)
        with coordlib.Cluster.from_env({**environment, "COORDLIB_PRIORITY": "7"}) as guest:
            guest.map("m")["k"] = 1
            assert set(os.listdir(tmp_path / "d")) == names
    with pytest.raises(coordlib.StartError, match="belongs to the user"):
        guest.start()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("with_address", "is_shell_first"),
    [({"service"}, False), ({"service"}, True), (set(), False), ({"service", "shell"}, False)],
    ids=["plain", "shell first", "behind NAT", "same host name"],
)
def test_a_one_off_container_runs_the_member_only_while_the_service_is_down(
    environment: dict[str, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    with_address: set[str],
    is_shell_first: bool,
) -> None:
    def start(container: str, network: str) -> coordlib.Cluster:
        monkeypatch.setattr("coordlib.system.identify_network", lambda: network)
        monkeypatch.setattr("coordlib.system.is_own_host", lambda _: container in with_address)
        return stack.enter_context(coordlib.Cluster.from_env(environment))

    def network_of_member() -> object:
        return json.loads((tmp_path / "d" / "member.json").read_text())["version"]["digests"]["network"]

    with ExitStack() as stack:
        if not is_shell_first:
            service = start("service", "first deployment")
            before = network_of_member()
        shell = start("shell", "one-off")
        if not is_shell_first:
            assert network_of_member() == before
            service.close()
        shell.map("m")["k"] = 1
        stand_in = network_of_member()
        start("service", "second deployment").map("m")["k"] = 2
        assert network_of_member() != stand_in


GEVENT = """
from gevent import monkey
monkey.patch_all()
import coordlib
with coordlib.Cluster.from_env() as cluster, cluster.lock("a"):
    assert cluster._node.driver.supervisor.settled.is_set()
"""


@pytest.mark.slow
def test_the_member_starts_and_stops_under_gevent(environment: dict[str, str], tmp_path: Path) -> None:
    """Reading the member's output could hang, because under gevent `read()` blocks even on a non-blocking pipe."""
    subprocess.run([sys.executable, "-c", GEVENT], env=os.environ | environment, check=True)
    assert not list((tmp_path / "d").glob("attached-*"))


JOURNAL = """
from tests.support.services import Shelf
from tests.support.programs import until
cluster.participant("shelf")(Shelf("shelf"))
cluster.host_services()
if os.fork():
    sys.exit()
cluster.host_services()
def answers():
    try:
        return cluster.service("shelf").name() and os.getppid() != parent
    except coordlib.CoordError:
        return False
until(answers)
print("the child serves", flush=True)
"""


@pytest.mark.slow
def test_a_forked_child_takes_over_a_service_with_a_journal(environment: dict[str, str]) -> None:
    """
    A forked child must be able to lock the service's journal once the parent has exited.

    The journal is a SQLite file, and the child inherits SQLite's in-memory record of the parent's lock.
    """
    with Program(f"parent = os.getpid(){JOURNAL}", environment) as program:
        assert program.line() == "the child serves"
        assert program.line() == ""


def test_a_background_start_is_retried_even_if_the_application_makes_no_call(
    environment: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    with closing(coordlib.Cluster.from_env(environment)) as cluster:
        with socket.create_server(address_of(environment)):
            cluster.start(wait=False)
            driver = cluster._node.driver
            until(lambda: logged(caplog, "member.failed"))
        until(lambda: driver.view.session_id)


def test_an_older_cluster_object_logs_that_its_member_settings_differ(
    environment: dict[str, str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """
    If a worker has outdated settings, it must log which ones do not match the running member.

    A web server's old master process can still fork such workers after a reload. Settings that do not affect the
    member, such as the session ttl, must not be logged.
    """
    old = coordlib.Cluster.from_env({**environment, "COORDLIB_PRIORITY": "7"})
    until(partial(lambda made_ms: monotonic_ms() > made_ms, monotonic_ms()))
    with coordlib.Cluster.from_env(environment):
        pid = host_of(tmp_path / "d")
        with old, coordlib.Cluster.from_env({**environment, "COORDLIB_SESSION_TTL": "5"}):
            assert host_of(tmp_path / "d") == pid
    (text,) = logged(caplog, "member.differs")
    assert "priority" in text


def test_a_later_process_of_an_earlier_release_does_not_take_the_member_over(environment: dict[str, str]) -> None:
    """An earlier release adds less to the time of its start, and chooses the member's version as this one does."""
    with coordlib.Cluster.from_env(environment):
        (record,) = Path(environment["COORDLIB_DATA_DIR"]).glob("attached-*")
        ours = MemberVersion(**_parse_record(record.read_bytes()))
        earlier = replace(ours, digests={**ours.digests, "code": "earlier"}, made_ms=monotonic_ms() + 1)
        assert choose_version([ours, earlier]) == ours


@pytest.mark.slow
def test_the_serve_command_takes_over_the_member_and_is_never_replaced(
    environment: dict[str, str], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    serve = "from coordlib.cli import main; main(['serve'])"
    with coordlib.Cluster.from_env(environment) as cluster, Program(serve, environment) as server:
        assert "serves cluster" in server.line()
        with coordlib.Cluster.from_env({**environment, "COORDLIB_PRIORITY": "7"}):
            assert host_of(tmp_path / "d") == server.process.pid
        assert "coordlib serve" in logged(caplog, "member.differs")[0]
        server.kill(signal.SIGTERM)
        cluster.map("m")["k"] = 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "code",
    ["sys.path.remove(''); open('json.py', 'w').write('raise SystemExit')", "os.rmdir(os.getcwd())"],
    ids=["modules", "removed"],
)
def test_the_member_process_does_not_depend_on_the_working_directory(
    environment: dict[str, str], tmp_path: Path, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The working directory may hold modules that shadow the standard library, or a deploy may have deleted it."""
    (tmp_path / "release").mkdir()
    monkeypatch.chdir(tmp_path / "release")
    with Program(f"{code}; cluster.start(); print('started')", environment) as program:
        assert program.line() == "started"


@pytest.mark.slow
def test_an_application_killed_while_waiting_for_a_quorum_can_start_again(
    environment: dict[str, str], tmp_path: Path
) -> None:
    other = add_second_member(environment, tmp_path / "n2")
    with Program("cluster.start()", environment) as program:
        until((tmp_path / "d" / "socket").exists)
        program.kill()
    # The member's process has outlived the application, and is still waiting for a quorum.
    second = coordlib.Cluster.from_env({**other, "COORDLIB_ISOLATION": "thread"})
    second.start(wait=False)
    with coordlib.Cluster.from_env(environment) as cluster:
        cluster.map("m")["k"] = 1
    second.close()


CHILD = """
from multiprocessing import get_context
child = get_context("fork").Process(target=lambda: cluster.lock("a").acquire())
child.start()
child.join()
"""


@pytest.mark.slow
@pytest.mark.parametrize("code", ["cluster.lock('a').acquire()", CHILD], ids=["program", "child"])
def test_locks_are_released_when_a_process_exits_without_closing_its_cluster_object(
    environment: dict[str, str], code: str
) -> None:
    with coordlib.Cluster.from_env(environment) as cluster:
        with Program(code, environment) as program:
            assert program.process.wait(20) == 0
        assert not cluster.lock("a").locked()


IMPORTS = """
import builtins, datetime, threading, uuid
from coordlib.databases import SQLite
imported = []
def record(name):
    if threading.current_thread().name.startswith("coordlib-"):
        imported.append(name)
def import_and_record(name, globals=None, locals=None, fromlist=(), level=0, *, original=__import__):
    if fromlist == []:  # only extension modules pass a list, typically during lazy initialisation
        record(name)
    return original(name, globals, locals, fromlist, level)
sys.addaudithook(lambda event, arguments: event == "import" and record(arguments[0]))
builtins.__import__ = import_and_record
database = cluster.resource(SQLite("shop", os.environ["COORDLIB_DATA_DIR"] + ".db"))
@cluster.participant("names")
class Names:
    def upper(self, text):
        with cluster.transaction():
            return text.upper()
is_called, is_lost = threading.Event(), threading.Event()
cluster.host_services(wait=False)
cluster.map("m").watch(on_change=lambda change: change.value and is_called.set())
cluster.host_services()
with cluster.transaction():
    name = cluster.service("names").upper("a")
    cluster.map("m")["k"] = [name, datetime.datetime.now(datetime.UTC), datetime.date.today(), uuid.uuid4()]
cluster.lock("a", ttl=0.1, on_lost=lambda grant: is_lost.set()).acquire()
cluster.map("e", consistency="eventual")["k"] = cluster.ids().mint()
assert is_called.wait(10) and is_lost.wait(10)
cluster.close()
print(imported)
"""


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["process", "thread"])
def test_no_thread_of_coordlib_imports_a_module(environment: dict[str, str], isolation: str) -> None:
    """If a server forked while a background thread was importing, its workers could inherit a held lock and hang."""
    environment["COORDLIB_MEMBERS"] = environment["COORDLIB_MEMBERS"].replace("127.0.0.1", "localhost")
    with Program(IMPORTS, {**environment, "COORDLIB_ISOLATION": isolation}) as program:
        assert program.line() == "[]"


FORKED = """
import queue
from tests.support.programs import service_of
from coordlib.api.transactions.calls import service_calls
service_calls.HOST_WAIT_SHARE = 0
changes = queue.SimpleQueue()
cluster.participant("who")(service_of(pid=os.getpid))
cluster.host_services()
for kind in ("linearizable", "eventual"):
    cluster.map(kind, consistency=kind).watch(on_change=lambda change: changes.put(change.value))
reader, writer = os.pipe()
if not os.fork():
    os.read(reader, 1)
    cluster.map("eventual", consistency="eventual")["k"] = "later"
    print(sorted(changes.get(timeout=10) for _ in range(2)), flush=True)
    cluster.start()
    try:
        print(cluster.service("who").pid(), flush=True)
    except coordlib.ServiceUnreachable:
        print("no host", flush=True)
    cluster.host_services()
    print(cluster.service("who").pid() == os.getpid(), flush=True)
    cluster.close()
    os._exit(0)
cluster.map("linearizable")["k"] = "before its first use"
cluster.close()
os.write(writer, b"x")
os.wait()
"""


@pytest.mark.slow
def test_a_forked_child_inherits_watches_but_not_hosting(environment: dict[str, str]) -> None:
    with Program(FORKED, environment) as program:
        lines = [program.line() for _ in range(3)]
        assert lines == ["['before its first use', 'later']", "no host", "True"]


@pytest.mark.slow
def test_a_restarted_client_remembers_the_members_that_it_discovered(three_members: ThreeMembers) -> None:
    with coordlib.connect(three_members.members["n1"], cluster="three_members", secret=SECRET) as client:
        until(lambda: len(client.stats()["connected"]) == 3)
    three_members.nodes.pop("n1").close()
    with client:
        client.map("m")["k"] = 1


@pytest.mark.slow
def test_another_process_takes_over_a_service_with_a_journal(environment: dict[str, str]) -> None:
    """The processes on one host share the service's journal, so only one of them can host the service at a time."""
    first, second = coordlib.Cluster.from_env(environment), coordlib.Cluster.from_env(environment)
    for name, cluster in (("first", first), ("second", second)):
        cluster.participant("shelf")(Shelf(name))
        cluster.host_services()
    assert second.service("shelf").name() == "first"
    first.close()

    def current_host() -> str:
        with suppress(coordlib.ServiceUnreachable):
            return str(second.service("shelf").name())
        return ""

    until(lambda: current_host() == "second")
    second.close()


def test_the_data_directory_may_be_longer_than_the_limit_for_socket_paths(
    environment: dict[str, str], tmp_path: Path
) -> None:
    environment["COORDLIB_DATA_DIR"] = str(tmp_path / ("x" * 120))
    with coordlib.Cluster.from_env(environment) as host, coordlib.Cluster.from_env(environment) as guest:
        host.map("m")["k"] = 1
        assert guest.map("m")["k"] == 1
        assert guest.stats()["client"]["is_client"]


def test_the_member_is_run_by_python_even_if_sys_executable_is_another_program(monkeypatch: pytest.MonkeyPatch) -> None:
    """Under uWSGI, `sys.executable` is the uwsgi binary, so it cannot be used to start the member's process."""
    for name in ("executable", "_base_executable"):
        monkeypatch.setattr(sys, name, shutil.which("true"))
    assert subprocess.run([spawning._interpreter(), "-c", "exit(7)"], check=False).returncode == 7


@pytest.mark.slow
def test_a_mismatched_cluster_name_node_name_or_secret_is_refused(
    environment: dict[str, str],
) -> None:
    port = free_port()
    with coordlib.Cluster.from_env(environment):
        for changes, words in (
            ({"COORDLIB_CLUSTER": "other"}, "shop"),
            ({"COORDLIB_NODE": "n9", "COORDLIB_MEMBERS": f"n9=tcp://127.0.0.1:{port}"}, "n1"),
            ({"COORDLIB_SECRET": OTHER_SECRET, "COORDLIB_START_TIMEOUT": "1"}, "SECRET"),
        ):
            with pytest.raises(coordlib.StartError, match=words):
                coordlib.Cluster.from_env({**environment, **changes}).start()


@pytest.mark.slow
def test_the_secret_can_be_rotated_one_process_at_a_time(environment: dict[str, str]) -> None:
    both = {**environment, "COORDLIB_SECRET": f"{OTHER_SECRET},{SECRET}"}
    for first, second in ((both, environment), (environment, both)):
        with coordlib.Cluster.from_env(first), coordlib.Cluster.from_env(second) as cluster:
            cluster.map("m")["k"] = 1


@pytest.mark.slow
def test_an_application_can_start_while_the_cluster_has_no_quorum(environment: dict[str, str], tmp_path: Path) -> None:
    other = add_second_member(environment, tmp_path / "n2")
    cluster = coordlib.Cluster.from_env({**environment, "COORDLIB_REQUEST_TIMEOUT": "0.3"})
    cluster.start(wait=False)
    try:
        assert not cluster.is_ready()
        with pytest.raises(coordlib.NoQuorum, match="n2"):
            cluster.map("m")["k"] = 1
        with coordlib.Cluster.from_env(other):
            until(cluster.is_ready)
            assert cluster.lock("a").acquire(timeout=60)  # a write would have only the short request timeout
    finally:
        cluster.close()
    assert not cluster.is_ready()


@pytest.mark.slow
def test_leaked_cluster_objects_are_reported_and_closed_ones_are_not(environment: dict[str, str]) -> None:
    program = """
import asyncio, logging, sys, coordlib
logging.basicConfig(stream=sys.stdout)
async def leak():
    await coordlib.connect_async().counter("requests").add()
with coordlib.Cluster.from_env():
    for _ in range(16):
        with coordlib.connect():
            pass
    print("all were closed")
    for _ in range(9):
        coordlib.connect().counter("requests").add()
        asyncio.run(leak())
"""
    output = subprocess.check_output([sys.executable, "-c", program], env=os.environ | environment, text=True)
    before, after = output.split("all were closed")
    assert (before.count("objects are open"), after.count("objects are open")) == (0, 1)
