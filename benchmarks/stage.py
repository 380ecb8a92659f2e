"""The processes of a measurement: servers on the loopback interface, and workers that run the clients. Linux only."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import signal
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from time import clock_gettime, monotonic, sleep
from typing import Any, Final, TypeVar

import coordlib
from benchmarks.clients import AsyncCoordlib, AsyncEtcd, Coordlib, Etcd
from benchmarks.model import HOST, SAME_HOST
from coordlib.testing.databases import PostgreSQLServer
from coordlib.testing.etcd import EtcdCluster, EtcdServer, etcd_command, free_ports
from coordlib.testing.ports import free_port
from coordlib.wire.keys import generate_secret
from examples.demo.hosts import kill_member, member_pids

__all__ = ["CoordlibServers", "EtcdServers", "Servers", "Stage", "Worker", "cpu_seconds", "peak_memory_mb"]

ANSWER_SECONDS_MAX: Final = 90

_Shared = TypeVar("_Shared")


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that a process has used. psutil counts in steps of 10 ms, too coarse for an idle server."""
    return clock_gettime(~pid << 3 | 2)  # the id that clock_getcpuclockid(3) returns


def peak_memory_mb(pid: int) -> float:
    """Return the highest resident memory that a process has had. psutil reports only the current value."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


def _serve(pipe: Connection, log: Path, make: Callable[[], object]) -> None:
    """
    Create the worker's object with `make`, and call each function received from `pipe` with that object.

    The process exits when a function raises or the parent exits.
    """
    os.dup2(os.open(log, os.O_WRONLY | os.O_APPEND), 2)
    runner = asyncio.Runner()

    def finish(result: object) -> object:
        return runner.run(result) if asyncio.iscoroutine(result) else result

    subject = finish(make())
    pipe.send(None)
    while True:
        function, *arguments = pipe.recv()
        pipe.send(finish(function(subject, *arguments)))


class Worker:
    """
    A process that owns the object returned by `make`.

    The first call to `answer()` waits until that object exists.
    """

    def __init__(self, make: Callable[[], object], log: Path) -> None:
        context = multiprocessing.get_context("spawn")
        self._log = log
        self._pipe, other_end = context.Pipe()
        self._process = context.Process(target=_serve, args=(other_end, log, make))
        log.touch()
        with other_end:
            self._process.start()

    @property
    def pid(self) -> int:
        assert self._process.pid is not None
        return self._process.pid

    def answer(self) -> Any:
        """Return the worker's next result, or raise RuntimeError with the tail of the workers' log if none arrives."""
        try:
            if self._pipe.poll(ANSWER_SECONDS_MAX):
                return self._pipe.recv()
            problem = f"has not answered for {ANSWER_SECONDS_MAX} s"
        except EOFError:
            problem = "has ended"
        raise RuntimeError(f"a worker {problem}:\n{self._log.read_text(errors='replace')[-3000:]}")

    def call(self, function: Callable[..., object], *arguments: object) -> Any:
        """Call `function` in the worker with its object and `arguments`, and return the (awaited) result."""
        self.begin(function, *arguments)
        return self.answer()

    def begin(self, function: Callable[..., object], *arguments: object) -> None:
        """Start a call without waiting for it. `answer` returns its result."""
        self._pipe.send((function, *arguments))

    def kill(self) -> None:
        self._process.kill()
        self._process.join()
        self._pipe.close()


class Stage(ExitStack):
    """
    The temporary directory and the processes of a measurement. Both are cleaned up when the `with` block exits.

    Args:
        is_modelled: Whether this process runs under a `Model`. Servers then listen on all addresses of the model's
            private network, and databases are reached over TCP, because the model does not delay Unix sockets.
        parent: The stage that owns the shared servers, if it is not this one.
    """

    def __init__(self, *, is_quick: bool = False, is_modelled: bool = False, parent: Stage | None = None) -> None:
        super().__init__()
        self.is_quick = is_quick
        self.is_modelled = is_modelled
        self.listen_host = "0.0.0.0" if is_modelled else HOST
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="coordlib-bench-")))
        self._parent = parent
        self._shared: dict[object, Any] = {}

    def child(self) -> Stage:
        """Return a stage that has its own processes, but uses this one's shared servers."""
        return Stage(is_quick=self.is_quick, is_modelled=self.is_modelled, parent=self)

    def shared(self, start: Callable[..., _Shared], *arguments: object) -> _Shared:
        """Return the result of `start(stage, *arguments)`, which is called only once for a stage and its children."""
        if self._parent is not None:
            return self._parent.shared(start, *arguments)
        if (start, arguments) not in self._shared:
            self._shared[start, arguments] = start(self, *arguments)
        result: _Shared = self._shared[start, arguments]
        return result

    def start_postgresql(self) -> str:
        """Start a PostgreSQL server that syncs its writes, and return its connection string."""
        if not self.is_modelled:
            return self.enter_context(PostgreSQLServer(max_prepared_transactions=100)).dsn()
        port = free_port()
        server = self.enter_context(PostgreSQLServer(max_prepared_transactions=100, listen_addresses=HOST, port=port))
        return f"{server.dsn()} host={HOST} port={port}"

    def workers(self, *makers: Callable[[], object]) -> list[Worker]:
        """Start a worker for each function in `makers`, concurrently, and wait until all of them are ready."""
        workers = []
        for make in makers:
            workers.append(Worker(make, self.directory / "workers.log"))
            self.callback(workers[-1].kill)
        for worker in workers:
            worker.answer()
        return workers


def _start_member(**settings: Any) -> coordlib.Cluster:
    cluster = coordlib.Cluster("bench", **settings)
    cluster.start()
    return cluster


def _leader(cluster: coordlib.Cluster) -> str:
    while not (leader := cluster.stats().get("leader")):  # `Worker.answer` limits this wait
        sleep(0.05)
    return str(leader)


class CoordlibServers:
    """
    A coordlib cluster of three applications, each of which starts a member.

    Attributes:
        address: The keyword arguments for `coordlib.connect`.
        variables: The same settings as environment variables.
        connect, connect_async: Functions that create a client inside a worker.
        directories: The `data_dir` of each member.
    """

    def __init__(self, stage: Stage) -> None:
        self._ports = {name: free_port() for name in ("n1", "n2", "n3")}
        secret = generate_secret(os.urandom)
        members = {name: f"tcp://{HOST}:{port}" for name, port in self._ports.items()}
        parent = Path(tempfile.mkdtemp(dir=stage.directory))
        self.directories = {name: parent / name for name in members}
        self._stage = stage
        self._starts: dict[str, Callable[[], object]] = {}
        for name, directory in self.directories.items():
            stage.callback(kill_member, directory)
            bind = f"tcp://{stage.listen_host}:{self._ports[name]}"
            self._starts[name] = partial(
                _start_member, node=name, members=members, bind=bind, secret=secret, data_dir=directory
            )
        self.applications = dict(zip(members, stage.workers(*self._starts.values()), strict=True))
        self.address: dict[str, Any] = {"endpoints": list(members.values()), "cluster": "bench", "secret": secret}
        self.variables = {
            "COORDLIB_CLUSTER": "bench",
            "COORDLIB_MEMBERS": ",".join(map("=".join, members.items())),
            "COORDLIB_SECRET": secret,
        }
        # The client finds the leader.
        self.connect = self.connect_to_follower = partial(Coordlib, self.address)
        self.connect_async = partial(AsyncCoordlib.open, self.address)

    def leader(self) -> str:
        """Return the name of the member that leads the cluster."""
        return str(self.applications["n1"].call(_leader))

    def restart(self, names: Sequence[str]) -> None:
        """Kill the named members and their applications if they are running, and start them again concurrently."""
        for name in names:
            self.applications[name].kill()
            kill_member(self.directories[name])
        workers = self._stage.workers(*(self._starts[name] for name in names))
        self.applications.update(zip(names, workers, strict=True))

    def beside(self, *, is_leader: bool) -> Callable[[], Coordlib]:
        """Return a function that creates a client on a member's host, so that a model delays only the others."""
        leader = self.leader()
        port = next(port for name, port in self._ports.items() if (name == leader) == is_leader)
        endpoint = f"tcp://{SAME_HOST}:{port}"
        return partial(Coordlib, {**self.address, "endpoints": [endpoint]})  # the member tells it about the others

    def pids(self) -> list[int]:
        return [pid for directory in self.directories.values() for pid in member_pids(directory)]

    def kill_leader(self) -> float:
        """
        Kill the leader, and then its application so that it is not restarted.

        Return the monotonic time of the kill.
        """
        name = self.leader()
        (pid,) = member_pids(self.directories[name])
        killed = monotonic()
        os.kill(pid, signal.SIGKILL)
        self.applications[name].kill()
        return killed


class _StagedEtcdCluster(EtcdCluster):
    """An `EtcdCluster` whose servers listen for clients on the stage's `listen_host`."""

    def __init__(self, stage: Stage) -> None:
        peer_ports = free_ports(3)
        self.servers = []
        for number, port in enumerate(free_ports(3)):
            address = f"{HOST}:{port}"
            command = etcd_command(number, "data", peer_ports, f"http://{address}")
            command.append(f"--listen-client-urls=http://{stage.listen_host}:{port}")  # overrides the earlier option
            self.servers.append(EtcdServer(command, address, free_port(), str(stage.directory)))


class EtcdServers:
    """Three etcd servers with default settings. Clients connect to the leader, which gives etcd its best results."""

    def __init__(self, stage: Stage) -> None:
        self._cluster = stage.enter_context(_StagedEtcdCluster(stage))
        self._leader = self._cluster.leader()
        self._follower = next(server for server in self._cluster.servers if server is not self._leader)
        self.connect = partial(Etcd, self._leader.address)
        self.connect_to_follower = partial(Etcd, self._follower.address)
        self.connect_async = partial(AsyncEtcd.open, self._leader.address)
        self.address = self._leader.address

    def beside(self, *, is_leader: bool) -> Callable[[], Etcd]:
        """Return a function that creates a client on a server's host, which reaches that server without a delay."""
        server = self._leader if is_leader else self._follower
        return partial(Etcd, server.address.replace(HOST, SAME_HOST))

    def pids(self) -> list[int]:
        return [server.pid for server in self._cluster.servers]

    def kill_leader(self) -> float:
        killed = monotonic()
        self._leader.kill()
        return killed


Servers = CoordlibServers | EtcdServers
