"""All processes of a run: starts, restarts and watches them."""

from __future__ import annotations

import asyncio
import math
import os
import random
import signal
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from coordlib.sharding import directory_of
from coordlib.testing.databases import PostgreSQLServer
from coordlib.testing.etcd import EtcdCluster
from coordlib.wire.keys import generate_secret
from tests.faults.rig.disks import LoopDisk, PlainDisk
from tests.faults.rig.http_proxy import HTTPProxy
from tests.faults.rig.network import Network
from tests.faults.rig.processes import ApplicationError, MemberProcess, Process
from tests.faults.rig.proxy import ProxyNetwork
from tests.faults.rig.shim import Shim
from tests.faults.rig.workspace import members_in

if TYPE_CHECKING:  # only the shop needs its packages
    from examples.shop.programs import Program

__all__ = ["CLUSTER", "Fleet", "LivenessError"]

CLUSTER: Final = "nemesis"
SESSION_TTL_SECONDS: Final = 3.0
REQUEST_TIMEOUT_SECONDS: Final = 2.5
START_SECONDS_MAX: Final = 60.0
LEADER_SECONDS_MAX: Final = 30.0
CATCH_UP_SECONDS_MAX: Final = 60.0
WATCH_SECONDS: Final = 0.2


class LivenessError(Exception):
    """The cluster made no progress in time. This is a violation."""


class Fleet:
    """
    The hosts, by name. That of a member has an application, and the member that it starts: a process for each shard.

    Args:
        directory: For histories, logs and other files of the processes.
        shims: One for each process, or none.
        etcd: Keeps the log, in place of the disks.
        databases: The servers that the workload needs. The network must have proxies for them.
        first_build: The directory from which all hosts import coordlib at first.

    Attributes:
        builds: By host, the directory from which its next process imports coordlib.
        services: By host. A workload may add them before the start. Each is killed and started with its host.
        http_proxy: It stands between these services.
    """

    def __init__(
        self,
        directory: Path,
        network: Network,
        disks: dict[str, LoopDisk] | dict[str, PlainDisk],
        clients: Iterable[str],
        shims: dict[str, Shim],
        *,
        rng: random.Random,
        sabotage: Iterable[str] = (),
        etcd: EtcdCluster | None = None,
        workload: str,
        shards: int,
        databases: Mapping[str, PostgreSQLServer],
        first_build: Path,
    ) -> None:
        self.shards = shards
        self.databases = databases
        self._workload = workload
        self.etcd = etcd
        self.directory = directory
        self.network = network
        self.network_turn = asyncio.Lock()  # held by a fault of the network, or to keep such faults away
        self.disks = disks
        self.shims = shims
        self.members = list(disks)
        self.clients = list(clients)
        self.first_build = first_build
        self.builds = dict.fromkeys([*self.members, *self.clients], first_build)
        self.processes: dict[str, Process] = {}
        self.shard_processes: dict[str, list[MemberProcess]] = {}
        self.services: dict[str, Program] = {}
        self.http_proxy: HTTPProxy | None = None
        self.violations: list[str] = []
        self._host_up_since = dict.fromkeys(self.members, math.inf)
        self._service_up_since: dict[str, float] = {}
        self.leader_by_term: dict[int, str] = {}
        self.errors: dict[str, int] = {}
        self._connections_lost: dict[MemberProcess, int] = {}  # each process counts from 0
        self.rng = rng
        self._sabotage = list(sabotage)
        self._secret = generate_secret(os.urandom)
        self._incarnations = 0
        self._is_loaded = False
        self._watch: asyncio.Task[None] | None = None
        self.histories = directory / "histories"
        self.logs = directory / "logs"
        for made in (self.histories, self.logs):
            made.mkdir()

    # -- life ----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start all processes, members first: a new cluster needs all of them."""
        await asyncio.gather(*(self.begin(name) for name in self.members))
        await asyncio.gather(*(self.settle(name) for name in self.members))
        await asyncio.gather(*(self.restart(name) for name in self.clients))
        self._watch = asyncio.create_task(self._watching())

    async def close(self) -> None:
        """Kill all running processes."""
        if self._watch is not None:
            self._watch.cancel()
            await asyncio.gather(self._watch, return_exceptions=True)
        for name in self.processes:
            await self.kill(name)

    @property
    def member_processes(self) -> dict[str, MemberProcess]:
        """The process of each member; with shards, that of the first one."""
        return {name: processes[0] for name, processes in self.shard_processes.items()}

    def host(self, name: str) -> list[Process | MemberProcess]:
        """The processes of a host."""
        return [self.processes[name], *self.shard_processes.get(name, ())]

    def log_of(self, name: str) -> str:
        """The log of a host's application since its start, and that of its service. Either may supervise the member."""
        path = self.services[name].log if name in self.services else None
        return self.processes[name].log_since_start() + (path.read_text("utf-8", "replace") if path else "")

    def expect_end(self, *processes: Process | MemberProcess) -> None:
        """A fault is going to end these processes. An earlier end is a violation."""
        self._note_ends()
        for process in processes:
            process.is_expected_to_end = True

    async def kill(self, name: str) -> int:
        """Kill all processes of a host at once, and wait for their end. Returns the exit code of the application."""
        self.expect_end(*self.host(name))
        self._host_up_since[name] = math.inf
        self.kill_service(name)
        for process in self.host(name):
            process.signal(signal.SIGKILL)
        code = await self.processes[name].wait_for_end()
        for _ in range(2):  # a member that is starting forks once
            for pid in self.running_members(name):
                await MemberProcess(pid).kill()
        return code

    def kill_service(self, name: str) -> None:
        """Kill all processes of the service of a host, if it has one."""
        self._service_up_since[name] = math.inf
        if name in self.services:
            self.services[name].kill()

    async def start_service(self, name: str) -> None:
        """
        Start the service of a host, if it has one that does not run.

        Raises:
            LivenessError: It does not answer.
        """
        if name in self.services and self.services[name].process is None:
            self.services[name].start()
            try:
                await asyncio.to_thread(self.services[name].wait_until_ready)
            except RuntimeError as error:
                raise LivenessError(str(error)) from error
            self._service_up_since[name] = monotonic()

    def seconds_up(self, name: str) -> float:
        """For how long the service of a host has run, and with it the hosts of a quorum."""
        quorum_since = sorted(self._host_up_since[member] for member in self.members)[len(self.members) // 2]
        return max(0, monotonic() - max(quorum_since, self._service_up_since.get(name, math.inf)))

    def variables(self, name: str) -> dict[str, str]:
        """The environment in which `Cluster.from_env()` shares the member of a host. All times have their defaults."""
        return {
            "COORDLIB_CLUSTER": CLUSTER,
            "COORDLIB_NODE": name,
            "COORDLIB_MEMBERS": ",".join(map("=".join, self.network.endpoints(name).items())),
            "COORDLIB_SECRET": self._secret,
            "COORDLIB_DATA_DIR": str(self.disks[name].data_dir),
        }

    def running_members(self, name: str) -> list[int]:
        """The ids of the member processes that a host has now."""
        return members_in(self.disks[name].data_dir) if name in self.disks else []

    def _dsn(self, name: str, database: str) -> str:
        assert isinstance(self.network, ProxyNetwork)
        server, proxy = self.databases[database], self.network.socket(name, database)
        return server.dsn().replace(str(server.directory), os.path.dirname(proxy))

    def _settings(self, name: str, incarnation: str) -> dict[str, Any]:
        common = {
            "incarnation": incarnation,
            "workload": self._workload,
            "seed": self.rng.randrange(1 << 31),
            "sabotage": self._sabotage,
            "hosts": len(self.members) + len(self.clients),
            "histories": str(self.histories),
            "home": str(self.directory / f"home-{name}"),  # for files that outlive the process
            "dsns": {database: self._dsn(name, database) for database in self.databases},
            "urls": [service.url for service in self.services.values()],
        }
        arguments = {
            "secret": self._secret,
            "session_ttl": SESSION_TTL_SECONDS,
            "request_timeout": REQUEST_TIMEOUT_SECONDS,
            "start_timeout": START_SECONDS_MAX,
        }
        endpoints = self.network.endpoints(name)
        if name in self.clients:
            arguments |= {"cluster": CLUSTER, "name": incarnation}
            return {"kind": "client", "positional": [list(endpoints.values())], "arguments": arguments, **common}
        arguments |= {"node": name, "members": endpoints, "data_dir": str(self.disks[name].data_dir)}
        arguments["shards"] = self.shards
        if self.etcd is not None:
            arguments |= {"log": self.etcd.url, "data_dir": None}
        return {"kind": "member", "positional": [CLUSTER], "arguments": arguments, **common}

    async def begin(self, name: str) -> None:
        """Start a process. `settle` then waits until it is ready."""
        self._incarnations += 1
        incarnation = f"{name}-{self._incarnations}"
        environment = self.shims[name].environment if self.shims else {}
        if self.etcd is not None and name in self.members:
            environment["TMPDIR"] = str(self.disks[name].data_dir)  # for the member's runtime directory
        self.processes[name] = await Process.spawn(
            name,
            self._settings(name, incarnation),
            log_path=self.logs / f"{name}.log",
            prefix=self.network.prefix(name),
            environment=environment,
            build=self.builds[name],
        )

    async def settle(self, name: str) -> None:
        """
        Wait until a process has started its node, and start its work if the others are working.

        Raises:
            LivenessError: The node does not start.
        """
        process = self.processes[name]
        try:
            await process.do("start", timeout_seconds=START_SECONDS_MAX + 10)
            if name in self.members:
                await self.await_member(name)
                self._host_up_since[name] = monotonic()
                await self.start_service(name)
            if self._is_loaded:
                await process.do("load")
        except ApplicationError as error:
            raise LivenessError(f"{name} does not start: {error}") from error

    async def await_member(self, name: str) -> None:
        """
        Wait until the member of a host answers its application. From then on, its end is a violation.

        Raises:
            LivenessError: It does not answer in time.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + START_SECONDS_MAX
        data_dir = str(self.disks[name].data_dir)
        directories = [Path(directory_of(data_dir, index, self.shards)) for index in range(self.shards)]
        while True:
            pids, status = [members_in(path) for path in directories], await self.processes[name].do("stats")
            is_up = all("node" in shard for shard in status.get("shards", [status]))
            if is_up and {len(own) for own in pids} == {1} and pids == list(map(members_in, directories)):
                self._note_ends()
                self.shard_processes[name] = [MemberProcess(pid) for (pid,) in pids]
                return
            if loop.time() > deadline:
                raise LivenessError(f"the member of {name} does not start: {status.get('problems')}")
            await asyncio.sleep(0.05)

    async def restart(self, *names: str) -> None:
        """Start processes that have ended, each with its old disk."""
        for name in names:
            await self.begin(name)
        await asyncio.gather(*(self.settle(name) for name in names))

    async def change_members(
        self, is_done: Callable[[dict[str, str]], bool], method: str = "list", **arguments: Any
    ) -> None:
        """
        Let a client call a method of `cluster.members`, until the states of the members are as wanted.

        Raises:
            LivenessError: They are not, in time.
        """
        client, loop = self.processes[self.clients[0]], asyncio.get_running_loop()
        deadline = loop.time() + CATCH_UP_SECONDS_MAX
        while True:
            states = (await client.do("members", method="list", arguments={}))["states"]
            if states is not None and is_done(states):
                return
            if loop.time() > deadline:
                raise LivenessError(f"the change of members does not end ({method} {arguments}): {states}")
            if states is None or (await client.do("members", method=method, arguments=arguments))["states"] == states:
                await asyncio.sleep(0.05)

    async def await_write(self, name: str) -> None:
        """
        Wait until the application of a host has written, while its member is paused or down. Hold `network_turn`.

        Raises:
            LivenessError: It cannot.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + LEADER_SECONDS_MAX
        while not (await self.processes[name].do("write", size_bytes=1))["is_written"]:
            if loop.time() > deadline:
                raise LivenessError(f"the application of {name} does not go on through the other members")
            await asyncio.sleep(0.05)

    async def share_visits(self, name: str) -> None:
        """
        Wait until all members have the eventual counts of this one. An eventual map may lose what only one disk has.

        Raises:
            LivenessError: They do not get them in time.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CATCH_UP_SECONDS_MAX
        own = (await self.processes[name].do("visits"))["visits"]
        for other in self.members:
            while Counter(own) - Counter((await self.processes[other].do("visits"))["visits"]):
                if loop.time() > deadline:
                    raise LivenessError(f"{other} does not get the eventual counts of {name}")
                await asyncio.sleep(0.05)

    # -- work ----------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Start the work in all processes, also in those that start later."""
        self._is_loaded = True
        await asyncio.gather(*(process.do("load") for process in self.processes.values()))

    async def unload(self) -> None:
        """End the work in all processes."""
        self._is_loaded = False
        for name, process in self.processes.items():
            answer = await process.do("unload", timeout_seconds=60)
            if answer["stuck"]:
                self.violations.append(f"{name}: operations that never ended, in {', '.join(answer['stuck'])}")
            for kind, count in answer["errors"].items():
                self.errors[kind] = self.errors.get(kind, 0) + count

    async def progress(self) -> dict[str, int]:
        return {name: (await one.do("progress"))["done"] for name, one in self.processes.items()}

    # -- state -------------------------------------------------------------------------------------

    async def stats(self, timeout_seconds: float = 1.0) -> dict[str, dict[str, Any]]:
        """Return the statistics of all members that reply."""
        running = {
            name: member
            for name, member in self.member_processes.items()
            if not (member.has_ended or member.is_stopped)
        }
        answers = await asyncio.gather(
            *(self.processes[name].do("stats", timeout_seconds=timeout_seconds) for name in running),
            return_exceptions=True,
        )
        found = {}
        for name, answer in zip(running, answers, strict=True):
            if isinstance(answer, dict):
                if "node" in answer:  # otherwise only the application has replied
                    found[name] = answer
            elif not isinstance(answer, ApplicationError):
                raise answer
        self._note_leaders(found)
        for name, known in found.items():
            wire = known.get("wire", {})
            lost = wire.get("connection_lost", 0) + wire.get("disconnected", 0)
            self._connections_lost[running[name]] = lost
        return found

    def _note_leaders(self, stats: dict[str, dict[str, Any]]) -> None:
        for name, one in stats.items():
            if one.get("role") == "leader":
                other = self.leader_by_term.setdefault(one["term"], name)
                violation = f"term {one['term']} has two leaders: {other} and {name}"
                if other != name and violation not in self.violations:
                    self.violations.append(violation)

    @property
    def leaders_seen(self) -> int:
        return len(self.leader_by_term)

    @property
    def connections_lost(self) -> int:
        """Number of lost connections of all members that ever ran, as of the last `stats`."""
        return sum(self._connections_lost.values())

    async def leader(self, timeout_seconds: float = LEADER_SECONDS_MAX, *, shard: int = 0) -> str:
        """
        Return the running leader with the highest term.

        Raises:
            LivenessError: There was no leader in time.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_seconds
        while True:
            stats = {name: one.get("shards", [one])[shard] for name, one in (await self.stats()).items()}
            leading = {one["term"]: name for name, one in stats.items() if one.get("role") == "leader"}
            if leading:
                return leading[max(leading)]
            if loop.time() > deadline:
                known = {name: (one.get("role"), one.get("term")) for name, one in stats.items()}
                raise LivenessError(f"no leader within {timeout_seconds:g} s: {known}")
            await asyncio.sleep(0.05)

    async def agreed(self) -> None:
        """
        Wait until all members have applied the same entries. No work may run.

        Raises:
            LivenessError: They did not catch up in time.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CATCH_UP_SECONDS_MAX
        while True:
            stats = await self.stats(5.0)
            facts = {
                name: tuple((shard.get("applied_index"), shard.get("leader")) for shard in one.get("shards", [one]))
                for name, one in stats.items()
            }
            if (
                len(facts) == len(self.members)
                and len(set(facts.values())) == 1
                and all(map(all, facts[self.members[0]]))
            ):
                return
            if loop.time() > deadline:
                raise LivenessError(f"the members do not agree within {CATCH_UP_SECONDS_MAX:g} s: {facts}")
            await asyncio.sleep(0.05)

    async def _watching(self) -> None:
        """Record leaders, and processes that end without a fault."""
        while True:
            await self.stats()
            self._note_ends()
            await asyncio.sleep(WATCH_SECONDS)

    def _note_ends(self) -> None:
        for name, application in self.processes.items():
            for process in self.host(name):
                if not process.is_expected_to_end and process.has_ended:
                    process.is_expected_to_end = True
                    what = (
                        f"{name} ended unexpectedly with exit code {application.exit_code}"
                        if process is application
                        else f"the member of {name} ended unexpectedly"
                    )
                    self.violations.append("\n    ".join([what, *application.log_since_start().splitlines()[-5:]]))
