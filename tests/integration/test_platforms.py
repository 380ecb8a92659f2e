"""
Tests of platform-specific behaviour, including how coordlib detects that a process has exited.

macOS and Windows are emulated.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

import coordlib
from coordlib import system
from coordlib.system import ProcessWatcher, identify_process
from coordlib.testing.ports import free_port
from tests.support.clusters import SECRET
from tests.support.platforms import needs_linux
from tests.support.programs import ROOT, has_ended, pause, until
from tests.support.settings import clean_environment

IMITATES_WINDOWS = needs_linux("the imitation of Windows")

BOTH = pytest.mark.parametrize("platform", ["macos", pytest.param("windows", marks=IMITATES_WINDOWS)])

USE = """
import asyncio, coordlib
from coordlib.databases.sqlite import SQLite

def use(cluster):
    stock, orders = cluster.map("stock"), SQLite("orders", "orders.db")
    cluster.resource(orders)
    with cluster.transaction() as tx:
        tx.enlist(orders).execute("CREATE TABLE orders (id)")
    with cluster.lock("x"), cluster.transaction():
        stock["a"] = 1
    assert cluster.ids().mint() > 0
    print("threads", stock["a"])

async def use_async(unstarted):
    async with unstarted as cluster:
        stock = cluster.map("stock")
        async with cluster.lock("x"), cluster.transaction():
            await stock.put("a", 2)
        assert await cluster.ids().mint() > 0
        print("tasks", await stock.get("a"))
"""


def run(platform: str, folder: Path, *arguments: str, **settings: str) -> str:
    """Run Python with `arguments` and return its output. The process and its children emulate `platform`."""
    environment = clean_environment()
    environment.update({f"COORDLIB_{name.upper()}": value for name, value in settings.items()})
    environment["PYTHONPATH"] = os.pathsep.join(map(str, (ROOT, ROOT / "transports")))
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    with open(folder / "errors", "w") as errors:  # not a pipe: a member's process would keep it open
        ended = subprocess.run(
            [sys.executable, "-m", "tests.support.imitation", platform, *arguments],
            cwd=folder,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            timeout=60,
            check=False,
        )
    text = (folder / "errors").read_text()
    assert ended.returncode == 0 and "Traceback" not in text and "sitecustomize" not in text, ended.stdout + text
    return ended.stdout


def member_settings(directory: Path) -> dict[str, str]:
    members = f"a=tcp://127.0.0.1:{free_port()}"
    return {"cluster": "shop", "node": "a", "members": members, "secret": SECRET, "data_dir": str(directory)}


def test_the_imitation_of_macos_reaches_a_child_with_an_empty_environment(tmp_path: Path) -> None:
    child = "import os, psutil, sys; print(sys.platform, os.path.exists('/proc'), psutil.Process().num_fds() > 0)"
    code = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}], env={{}})"
    assert run("macos", tmp_path, "-c", code) == "darwin False True\n"


def test_a_local_dir_on_macos_keeps_its_data_between_runs(tmp_path: Path) -> None:
    code = "import coordlib\nwith coordlib.Cluster.from_env() as cluster: print(cluster.counter('runs').add())"
    assert [run("macos", tmp_path, "-c", code, local_dir="long" * 30) for _ in range(2)] == ["1\n", "2\n"]


@BOTH
def test_a_local_cluster_works(platform: str, tmp_path: Path) -> None:
    code = "with coordlib.local() as cluster: use(cluster)\nasyncio.run(use_async(coordlib.AsyncCluster.local()))"
    assert run(platform, tmp_path, "-c", USE + code) == "threads 1\ntasks 2\n"


@BOTH
def test_a_client_works_with_a_member_on_linux(platform: str, tmp_path: Path) -> None:
    port = free_port()
    code = f"""
options = dict(cluster="shop", endpoints=["tcp://localhost:{port}"], secret={SECRET!r})
with coordlib.connect(**options) as cluster: use(cluster)
asyncio.run(use_async(coordlib.connect_async(**options)))
"""
    members = {"a": f"tcp://127.0.0.1:{port}"}
    with coordlib.Cluster("shop", node="a", members=members, secret=SECRET, data_dir=tmp_path / "a"):
        assert run(platform, tmp_path, "-c", USE + code) == "threads 1\ntasks 2\n"


@pytest.mark.slow
@BOTH
def test_the_fixtures_of_the_pytest_plugin_work(platform: str, tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text("""
import sys

def test_the_plugin_costs_nothing_until_it_is_used():
    assert not [name for name in sys.modules if name.startswith(("coordlib.node", "coordlib.testing.simulation"))]

def test_cluster(coordlib_cluster):
    assert coordlib_cluster.counter("visits").add() == 1

def test_sim(coordlib_sim):
    assert coordlib_sim.seed >= 0
""")
    arguments = ("-m", "pytest", "-p", "coordlib.testing.plugin", "-p", "no:cacheprovider", "test_it.py")
    assert "3 passed" in run(platform, tmp_path, *arguments)


@BOTH
def test_the_watchdog_shuts_down_only_the_watched_socket(platform: str, tmp_path: Path) -> None:
    """
    The watchdog must not shut down an unrelated socket that has reused a watched file descriptor.

    On Linux it tells sockets apart by their inodes, but that does not work on macOS or Windows.
    """
    code = """
import socket
from coordlib.databases import watchdog
with socket.create_server(("127.0.0.1", 0)) as server:
    first, second = (socket.create_connection(server.getsockname()) for _ in range(2))
    watched = watchdog._Socket(first.fileno())
    watched._descriptor = second.fileno()  # as if the number had been reused
    watched.expire()
    watchdog.Watchdog().watch(first.fileno(), 0)
    print(first.recv(1), second.send(b"x"))
"""
    assert run(platform, tmp_path, "-c", code) == "b'' 1\n"


@IMITATES_WINDOWS
def test_windows_refuses_to_run_a_member_with_a_clear_error(tmp_path: Path) -> None:
    code = """
import coordlib
try:
    coordlib.Cluster.from_env()
except coordlib.ConfigError as error:
    print(error)
"""
    assert "run this program in WSL" in run("windows", tmp_path, "-c", code)


APPLICATION_TESTS = """
import pytest

web = coordlib.Cluster.from_env()

@web.participant("stock")
class Stock:
    def reserve(self):
        return "reserved"

def test_all_cluster_objects_share_data_that_outlasts_them():
    with coordlib.Cluster.from_env() as cluster:
        use(cluster)
    asyncio.run(use_async(coordlib.AsyncCluster.from_env()))
    assert web.map("stock")["a"] == 2

def test_services_and_settings_work():
    web.host_services()
    with coordlib.connect(transaction_timeout=500) as worker, worker.transaction() as tx:
        assert worker.service("stock").reserve() == "reserved"
        assert tx.remaining() > 60

def test_another_cluster_is_not_replaced():
    with pytest.raises(coordlib.ConfigError, match="WSL"):
        coordlib.Cluster.from_env({"COORDLIB_LOCAL_DIR": "other"})
"""


@IMITATES_WINDOWS
def test_the_tests_of_an_application_share_a_member_in_memory_on_windows(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(USE + APPLICATION_TESTS)
    arguments = ("-m", "pytest", "-p", "coordlib.testing.plugin", "--coordlib-local")
    assert "3 passed" in run("windows", tmp_path, *arguments, **member_settings(tmp_path / "a"))


def test_a_member_on_macos_works_with_a_long_data_dir(tmp_path: Path) -> None:
    """The member must be reachable even if the path of its data directory is too long for a Unix socket address."""
    # The forked worker must reach the member too, and must keep the socket that the application has opened.
    code = """
import os, socket, sys
with coordlib.Cluster.from_env() as cluster, socket.create_server(("127.0.0.1", 0)) as server:
    use(cluster)
    sys.stdout.flush()
    if not os.fork():
        print("worker", cluster.map("stock")["a"], server.getsockname()[0], flush=True)
        cluster.close()
        os._exit(0)
    os.wait()
"""
    settings = member_settings(tmp_path / ("long" * 40))
    assert run("macos", tmp_path, "-c", USE + code, **settings) == "threads 1\nworker 1 127.0.0.1\n"


def test_the_short_link_to_a_socket_is_removed_after_use(tmp_path: Path) -> None:
    code = """
import contextlib, os
from coordlib import system
os.mkdir("long" * 40)
with contextlib.ExitStack() as cleanup:
    link = os.path.dirname(system.short_socket_path("long" * 40 + "/socket", cleanup))
    print(os.path.samefile(link, "long" * 40))
print(os.path.lexists(link))
"""
    assert run("macos", tmp_path, "-c", code) == "True\nFalse\n"


def test_doctor_measures_the_disk_on_macos(tmp_path: Path) -> None:
    output = run("macos", tmp_path, "-m", "coordlib.cli", "doctor", **member_settings(tmp_path / "a"))
    assert "ms (median)" in output


# -- processes

Child = subprocess.Popen[bytes]


@pytest.fixture
def child() -> Iterator[Child]:
    """A child process that reads one line, closes all its descriptors, and then waits for a signal."""
    code = "import os, signal; input(); os.closerange(0, 1024); signal.pause()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield process
        process.kill()


@pytest.fixture(params=[pytest.param("pidfd", marks=needs_linux("pidfds")), "no pidfd", "pidfd refused"])
def watcher(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[ProcessWatcher]:
    def refuse(pid: int) -> int:
        raise PermissionError

    if request.param == "no pidfd":
        monkeypatch.delattr(os, "pidfd_open", raising=False)
    elif request.param == "pidfd refused":
        monkeypatch.setattr(os, "pidfd_open", refuse, raising=False)
    with closing(ProcessWatcher()) as made:
        yield made


def end(child: Child) -> None:
    child.kill()
    child.wait()


def test_an_identity_names_one_running_process(child: Child) -> None:
    identity = identify_process(child.pid)
    assert identity == identify_process(child.pid) != identify_process(os.getpid())
    end(child)
    assert identity and identify_process(child.pid) == ""


@needs_linux("pid namespaces")
def test_nothing_is_identified_if_proc_shows_another_namespace(monkeypatch: pytest.MonkeyPatch) -> None:
    pid = os.getpid()
    monkeypatch.setattr(system.processes, "os", SimpleNamespace(**{**vars(os), "getpid": os.getppid}))
    assert identify_process(pid) == ""


def test_the_end_of_a_process_is_reported_once(child: Child, watcher: ProcessWatcher) -> None:
    identity = identify_process(child.pid)
    watcher.watch(identity)
    watcher.watch(identity)
    assert watcher and watcher.ended() == []
    end(child)
    assert watcher.ended() == [identity]
    assert not watcher and watcher.ended() == []


def test_a_zombie_counts_as_ended_only_with_a_pidfd(child: Child, watcher: ProcessWatcher) -> None:
    """Without a pidfd, the exit is detected only after the parent has reaped the process."""
    identity = identify_process(child.pid)
    watcher.watch(identity)
    has_pidfd = bool(watcher._by_descriptor)
    child.kill()
    until(lambda: has_ended(child.pid))
    early = watcher.ended()
    child.wait()
    assert (early, watcher.ended()) == (([identity], []) if has_pidfd else ([], [identity]))


def test_a_stopped_process_has_not_ended(child: Child, watcher: ProcessWatcher) -> None:
    watcher.watch(identify_process(child.pid))
    pause(child.pid)
    assert watcher and watcher.ended() == []


def test_a_process_that_closed_its_descriptors_has_not_ended(child: Child, watcher: ProcessWatcher) -> None:
    assert child.stdin is not None and child.stdout is not None
    watcher.watch(identify_process(child.pid))
    os.write(child.stdin.fileno(), b"\n")
    assert child.stdout.read() == b""
    assert watcher and watcher.ended() == []


@pytest.mark.parametrize(
    "field",
    [1, *(pytest.param(field, marks=needs_linux("/proc")) for field in (2, 3))],
    ids=["boot", "namespace", "start time"],
)
def test_another_process_with_the_same_id_proves_nothing(child: Child, watcher: ProcessWatcher, field: int) -> None:
    fields = identify_process(child.pid).split()
    fields[field] += "0"
    watcher.watch(" ".join(fields))
    end(child)
    assert not watcher and watcher.ended() == []


@pytest.mark.parametrize("identity", ["", "0", "-1 x", "x", "\u0661 x", "9" * 30, "999999999 x"])
def test_a_malformed_identity_is_not_watched(watcher: ProcessWatcher, identity: str) -> None:
    watcher.watch(identity)
    assert not watcher and watcher.ended() == []
