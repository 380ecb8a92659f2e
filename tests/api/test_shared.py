"""All processes of a host that name the same directory share one member."""

from __future__ import annotations

import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import coordlib
from coordlib.node import shared
from tests.api.conftest import OTHER_SECRET, SECRET, free_ports
from tests.forking import in_child
from tests.programs import Program, has_ended, host_of, until


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[dict[str, str]]:
    """Of a member. At the end, no process runs it any more."""
    directory = tmp_path / "d"
    yield {
        "COORDLIB_CLUSTER": "shop",
        "COORDLIB_NODE": "n1",
        "COORDLIB_MEMBERS": f"n1=tcp://127.0.0.1:{free_ports(1)[0]}",
        "COORDLIB_SECRET": SECRET,
        "COORDLIB_DATA_DIR": str(directory),
        "COORDLIB_START_TIMEOUT": "10",
    }
    if (directory / "lock").exists() and (pid := host_of(directory)) != os.getpid():
        if not has_ended(pid):
            os.kill(pid, signal.SIGTERM)  # do not wait for other applications
        until(lambda: has_ended(pid))


HOLD = """
with cluster.lock("theirs") as grant:
    print(grant.token, flush=True)
    time.sleep(60)
"""


def test_grants_survive_the_death_of_the_host(environment: dict[str, str], tmp_path: Path) -> None:
    """
    One process hosts the member, the others hold locks. After a kill -9 of the host nobody loses a lock, and nobody gets
    one that is held. From then on the member has a process of its own.
    """
    with Program("cluster.start(); print(1, flush=True); time.sleep(60)", environment) as host:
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
            os.kill(pid, signal.SIGTERM)  # from a service manager that stops all processes at once
            other.kill(signal.SIGINT)
            assert cluster.lock("theirs").acquire()
            assert host_of(tmp_path / "d") == pid
    until(lambda: has_ended(pid), seconds=4)


def test_a_new_process_does_not_take_over_from_a_host_that_died(
    environment: dict[str, str], tmp_path: Path
) -> None:
    """While others are attached. A server replaces its workers again and again: the member would move each time."""
    code = "cluster.start(); print(1, flush=True); time.sleep(60)"
    with Program(code, environment) as host:
        assert host.line() == "1"
        with Program(code, environment) as other:
            assert other.line() == "1"
            other.process.send_signal(signal.SIGSTOP)  # so that it does not notice
            host.kill()
            with coordlib.Cluster.from_env(environment):
                assert host_of(tmp_path / "d") != os.getpid()


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("calls_fork_hooks", [False, True])
def test_a_member_may_have_its_own_process_from_the_start(
    environment: dict[str, str], tmp_path: Path, calls_fork_hooks: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With `isolation="process"`, and the same API. If that process is killed, another one takes its place."""
    if calls_fork_hooks:  # as gevent's `subprocess` does
        run = partial(subprocess.run, preexec_fn=lambda: None)
        monkeypatch.setattr(shared, "subprocess", SimpleNamespace(**{**vars(subprocess), "run": run}))
    environment["COORDLIB_ISOLATION"] = "process"
    with coordlib.Cluster.from_env(environment) as cluster:
        pid = host_of(tmp_path / "d")
        assert pid != os.getpid()
        with cluster.lock("a", timeout=5) as grant:
            os.kill(pid, signal.SIGKILL)
            cluster.map("m").put("k", 1, guard=grant)
        assert host_of(tmp_path / "d") != pid
        assert cluster.stats()["node"] == "n1"


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_a_fork_waits_until_the_members_process_is_started(
    environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The child would inherit a pipe, and the node thread of its parent would wait for the end of the child."""
    is_starting, really_run = threading.Event(), subprocess.run

    def run(*arguments: Any, **options: Any) -> Any:
        is_starting.set()
        time.sleep(0.1)  # for the fork
        result = really_run(*arguments, **options)
        is_starting.clear()
        return result

    def check() -> None:
        assert not is_starting.is_set()

    monkeypatch.setattr(shared, "subprocess", SimpleNamespace(**{**vars(subprocess), "run": run}))
    environment["COORDLIB_ISOLATION"] = "process"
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
        if name == "coordlib.api.maps":
            is_importing.set()
            time.sleep(0.2)
sys.meta_path.insert(0, Slow)
threading.Thread(target=cluster.map, args="m").start()
is_importing.wait()
if not os.fork():
    signal.alarm(5)
    cluster.map("m")
    os._exit(0)
print(os.wait()[1])
"""


def test_a_fork_waits_for_the_first_use_of_a_map_in_another_thread(environment: dict[str, str]) -> None:
    """The child waited for ever for the end of the import, and kept its locks."""
    with Program(FORK, environment) as program:
        assert program.line() == "0"


def test_a_removed_lock_does_no_harm_to_the_log_of_a_running_member(
    environment: dict[str, str], tmp_path: Path
) -> None:
    """The next process would take a write of the member for a torn one, and erase it."""
    with coordlib.Cluster.from_env(environment):
        (tmp_path / "d" / "lock").unlink()
        unfinished = tmp_path / "d" / "0000000000000003.log.tmp"  # opening the log removes it
        unfinished.touch()
        with pytest.raises(coordlib.StartError, match="taken"):
            coordlib.Cluster.from_env(environment).start()
        assert unfinished.exists()


def test_the_members_process_ends_with_its_directory(environment: dict[str, str], tmp_path: Path) -> None:
    """Without delay: the next cluster may need the port."""
    environment["COORDLIB_ISOLATION"] = "process"
    with coordlib.Cluster.from_env(environment):
        pid = host_of(tmp_path / "d")
    shutil.rmtree(tmp_path / "d")
    until(lambda: has_ended(pid), seconds=3)
    with coordlib.Cluster.from_env(environment) as cluster:
        cluster.map("m")["k"] = 1


def test_a_process_stays_attached_when_the_directory_is_removed(
    environment: dict[str, str], tmp_path: Path
) -> None:
    """The new member's process ended after a few seconds again and again: nobody seemed to be attached."""
    environment["COORDLIB_ISOLATION"] = "process"
    with coordlib.Cluster.from_env(environment) as cluster:
        pid = host_of(tmp_path / "d")
        shutil.rmtree(tmp_path / "d")
        os.kill(pid, signal.SIGKILL)
        until((tmp_path / "d" / "attached").exists)
        with (tmp_path / "d" / "attached").open("ab") as presence:
            until(partial(shared.is_anybody_attached, presence), seconds=4)
        with suppress(coordlib.CoordError):  # its session has ended with the old directory
            cluster.map("m")["k"] = 1


@pytest.mark.slow
def test_the_members_process_keeps_the_lock_while_the_disk_is_full(
    environment: dict[str, str], tmp_path: Path
) -> None:
    """Otherwise its applications would start one process after the other. They learn which process it is."""
    environment.update(COORDLIB_ISOLATION="process", COORDLIB_REQUEST_TIMEOUT="2")
    with coordlib.Cluster.from_env(environment) as cluster:
        pid = host_of(tmp_path / "d")
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, 0))  # every write fails
        with pytest.raises(coordlib.CoordError):
            cluster.map("m")["k"] = 1
        with pytest.raises(coordlib.NoQuorum, match=f"locked by process {pid}"):
            cluster.map("m")["k"] = 1
        assert host_of(tmp_path / "d") == pid
    until(lambda: has_ended(pid), seconds=3)


@pytest.mark.parametrize(
    "code",
    ["sys.path.remove(''); open('json.py', 'w').write('raise SystemExit')", "os.rmdir(os.getcwd())"],
    ids=["modules", "removed"],
)
def test_the_working_directory_does_no_harm_to_the_members_process(
    environment: dict[str, str], tmp_path: Path, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may hold modules that the application does not import, or have been removed with an old release."""
    (tmp_path / "release").mkdir()
    monkeypatch.chdir(tmp_path / "release")
    environment["COORDLIB_ISOLATION"] = "process"
    with Program(f"{code}; cluster.start(); print('started')", environment) as program:
        assert program.line() == "started"


def test_errors_of_the_members_process_reach_the_application(
    environment: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "d").write_text("")
    with pytest.raises(coordlib.StartError, match="data_dir"):
        coordlib.Cluster.from_env({**environment, "COORDLIB_ISOLATION": "process"}).start()
    (tmp_path / "d").unlink()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        members = f"n1=tcp://127.0.0.1:{taken.getsockname()[1]}"
        environment.update(COORDLIB_ISOLATION="process", COORDLIB_MEMBERS=members)
        with pytest.raises(coordlib.StartError, match="taken"):
            coordlib.Cluster.from_env(environment).start()
    (tmp_path / "d" / "attached").unlink()
    (tmp_path / "d" / "attached").mkdir()
    with pytest.raises(coordlib.StartError, match="attached cannot be opened: Is a directory"):
        coordlib.Cluster.from_env(environment).start()


def test_an_application_that_was_killed_while_it_waited_starts_again(
    environment: dict[str, str], tmp_path: Path
) -> None:
    """Its member still waits for a quorum, in a process of its own."""
    ports = free_ports(2)
    environment["COORDLIB_MEMBERS"] = f"n1=tcp://127.0.0.1:{ports[0]},n2=tcp://127.0.0.1:{ports[1]}"
    environment["COORDLIB_ISOLATION"] = "process"
    with Program("cluster.start()", environment) as program:
        until((tmp_path / "d" / "socket").exists)
        program.kill()
    other = {**environment, "COORDLIB_NODE": "n2", "COORDLIB_DATA_DIR": str(tmp_path / "n2")}
    other["COORDLIB_ISOLATION"] = "thread"
    second = coordlib.Cluster.from_env(other)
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


@pytest.mark.parametrize("code", ["cluster.lock('a').acquire()", CHILD], ids=["program", "child"])
def test_locks_are_given_back_when_a_process_ends(environment: dict[str, str], code: str) -> None:
    """It need not close its handle."""
    with coordlib.Cluster.from_env(environment) as cluster:
        with Program(code, environment) as program:
            assert program.process.wait(20) == 0
        assert not cluster.lock("a").locked()


def test_a_start_in_the_background_imports_nothing_there(environment: dict[str, str]) -> None:
    """A server that forks its workers meanwhile would leave them with half a module."""
    code = """
cluster.start(wait=False)
before = set(sys.modules)
cluster.start()
print({name for name in set(sys.modules) - before if name.startswith("cryptography")} or "nothing")
"""
    with Program(code, environment) as program:
        assert program.line() == "nothing"


class Shelf:
    """A service with a journal."""

    def __init__(self, name: str) -> None:
        self._name = name

    def name(self) -> str:
        return self._name

    def prepare(self, transaction: object) -> bytes:
        return b""

    def restore(self, reserved: bytes) -> None: ...
    def commit(self, reserved: bytes) -> None: ...
    def abort(self, reserved: bytes) -> None: ...


@pytest.mark.slow
def test_another_process_takes_over_a_service_with_a_journal(environment: dict[str, str]) -> None:
    """All have the same journal, so one of them hosts the service."""
    first, second = coordlib.Cluster.from_env(environment), coordlib.Cluster.from_env(environment)
    for name, cluster in (("first", first), ("second", second)):
        cluster.start()
        cluster.participant("shelf")(Shelf(name))
    assert second.service("shelf").name() == "first"
    first.close()

    def asked() -> str:
        with suppress(coordlib.ServiceUnreachable):
            return str(second.service("shelf").name())
        return ""

    until(lambda: asked() == "second")
    second.close()


def test_a_path_may_be_longer_than_the_system_allows_for_sockets(
    environment: dict[str, str], tmp_path: Path
) -> None:
    environment["COORDLIB_DATA_DIR"] = str(tmp_path / ("x" * 120))
    with coordlib.Cluster.from_env(environment) as host, coordlib.Cluster.from_env(environment) as guest:
        host.map("m")["k"] = 1
        assert guest.map("m")["k"] == 1
        assert guest.stats()["client"]["is_client"]


def test_a_server_that_embeds_python_does_not_run_the_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """Under uWSGI, `sys.executable` is uwsgi."""
    for name in ("executable", "_base_executable"):
        monkeypatch.setattr(sys, name, "/bin/true")
    assert subprocess.run([shared._interpreter(), "-c", "exit(7)"], check=False).returncode == 7


def test_other_settings_than_the_hosts_are_refused(environment: dict[str, str]) -> None:
    """The error says which differs."""
    port = free_ports(1)[0]
    with coordlib.Cluster.from_env(environment):
        for changes, words in (
            ({"COORDLIB_CLUSTER": "other"}, "shop"),
            ({"COORDLIB_NODE": "n9", "COORDLIB_MEMBERS": f"n9=tcp://127.0.0.1:{port}"}, "n1"),
            ({"COORDLIB_SECRET": OTHER_SECRET, "COORDLIB_START_TIMEOUT": "1"}, "SECRET"),
        ):
            with pytest.raises(coordlib.StartError, match=words):
                coordlib.Cluster.from_env({**environment, **changes}).start()


def test_the_secret_can_be_changed_one_process_after_the_other(environment: dict[str, str]) -> None:
    """Those with the old one, and those with both, share the member."""
    both = {**environment, "COORDLIB_SECRET": f"{OTHER_SECRET},{SECRET}"}
    for first, second in ((both, environment), (environment, both)):
        with coordlib.Cluster.from_env(first), coordlib.Cluster.from_env(second) as cluster:
            cluster.map("m")["k"] = 1


def test_a_cluster_may_be_away_when_an_application_starts(
    environment: dict[str, str], tmp_path: Path
) -> None:
    """`start(wait=False)` returns at once. A use fails clearly after its timeout. When the others come, all is well."""
    ports = free_ports(2)
    environment["COORDLIB_MEMBERS"] = f"n1=tcp://127.0.0.1:{ports[0]},n2=tcp://127.0.0.1:{ports[1]}"
    environment["COORDLIB_REQUEST_TIMEOUT"] = "0.3"
    other = {**environment, "COORDLIB_NODE": "n2", "COORDLIB_DATA_DIR": str(tmp_path / "n2")}
    cluster = coordlib.Cluster.from_env(environment)
    cluster.start(wait=False)
    try:
        assert not cluster.is_ready()
        with pytest.raises(coordlib.NoQuorum, match="n2"):
            cluster.map("m")["k"] = 1
        with coordlib.Cluster.from_env(other):
            until(cluster.is_ready)
            cluster.map("m")["k"] = 1
    finally:
        cluster.close()
    assert not cluster.is_ready()
