"""Start, restart and monitor all processes of a run."""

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

if TYPE_CHECKING:  # only the shop workload requires the example's dependencies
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
    """The cluster failed to make progress in time, which counts as a violation."""


class Fleet:
    """
    The hosts of a run, identified by name.

    Every host runs an application. On a member's host, the application also starts one member process per shard.

    Args:
        directory: Where the processes write their histories, logs and other files.
        shims: For each host, the preloaded library that injects fsync and clock faults. Empty if the run needs none.
        etcd: The etcd cluster that stores the log, or None if the members store it on their own disks.
        databases: The database servers that the workload needs. The network must have proxies for them.
        first_build: The directory from which all hosts initially import coordlib.

    Attributes:
        builds: For each host, the directory from which its next process will import coordlib.
        services: Each host's web service, which is killed and restarted with the host. A workload may add services
            before the fleet starts.
        http_proxy: The proxy through which the services call each other.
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
        self.network_lock = asyncio.Lock()  # held during a network fault, or to prevent one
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
        self._connections_lost: dict[MemberProcess, int] = {}  # per process, as a restart resets the count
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

    # -- life cycle ----------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start all processes. The members go first, because a new cluster needs all of them in order to form."""
        await asyncio.gather(*(self.spawn(name) for name in self.members))
        await asyncio.gather(*(self.await_ready(name) for name in self.members))
        await asyncio.gather(*(self.restart(name) for name in self.clients))
        self._watch = asyncio.create_task(self._monitor())

    async def close(self) -> None:
        """Kill all running processes."""
        if self._watch is not None:
            self._watch.cancel()
            await asyncio.gather(self._watch, return_exceptions=True)
        for name in self.processes:
            await self.kill(name)

    @property
    def member_processes(self) -> dict[str, MemberProcess]:
        """The member process on each host, by host name. In a sharded cluster, this is the process for shard 0."""
        return {name: processes[0] for name, processes in self.shard_processes.items()}

    def host(self, name: str) -> list[Process | MemberProcess]:
        """Return the application and member processes of a host."""
        return [self.processes[name], *self.shard_processes.get(name, ())]

    def log_of(self, name: str) -> str:
        """Return the logs of a host's application and web service. The member's messages may be in either one."""
        path = self.services[name].log if name in self.services else None
        return self.processes[name].log_since_start() + (path.read_text("utf-8", "replace") if path else "")

    def expect_exit(self, *processes: Process | MemberProcess) -> None:
        """Mark `processes` as about to be stopped on purpose, so that their exits are not reported as violations."""
        # A process that has already exited was not stopped by this fault, so it still counts as a violation.
        self._record_unexpected_exits()
        for process in processes:
            process.is_expected_to_exit = True

    async def kill(self, name: str) -> int:
        """Kill all processes of a host, wait for them to exit, and return the application's exit code."""
        self.expect_exit(*self.host(name))
        self._host_up_since[name] = math.inf
        self.kill_service(name)
        for process in self.host(name):
            process.signal(signal.SIGKILL)
        code = await self.processes[name].wait_for_exit()
        for _ in range(2):  # a starting member forks once, so a single pass could miss its child
            for pid in self.running_members(name):
                await MemberProcess(pid).kill()
        return code

    def kill_service(self, name: str) -> None:
        """Kill all processes of the host's service, if it has one."""
        self._service_up_since[name] = math.inf
        if name in self.services:
            self.services[name].kill()

    async def start_service(self, name: str) -> None:
        """
        Start the host's service, if it has one and it is not already running.

        Raises:
            LivenessError: The service did not become ready.
        """
        if name in self.services and self.services[name].process is None:
            self.services[name].start()
            try:
                await asyncio.to_thread(self.services[name].wait_until_ready)
            except RuntimeError as error:
                raise LivenessError(str(error)) from error
            self._service_up_since[name] = monotonic()

    def seconds_up(self, name: str) -> float:
        """
        Return how long the web service on host `name` has been able to handle requests, in seconds.

        The time is measured from when both the service and a majority of the members were up.
        """
        quorum_since = sorted(self._host_up_since[member] for member in self.members)[len(self.members) // 2]
        return max(0, monotonic() - max(quorum_since, self._service_up_since.get(name, math.inf)))

    def variables(self, name: str) -> dict[str, str]:
        """
        Return the environment variables that connect `Cluster.from_env()` to the member on host `name`.

        All timeouts keep their default values.
        """
        return {
            "COORDLIB_CLUSTER": CLUSTER,
            "COORDLIB_NODE": name,
            "COORDLIB_MEMBERS": ",".join(map("=".join, self.network.endpoints(name).items())),
            "COORDLIB_SECRET": self._secret,
            "COORDLIB_DATA_DIR": str(self.disks[name].data_dir),
        }

    def running_members(self, name: str) -> list[int]:
        """Return the ids of the member processes currently running on a host."""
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

    async def spawn(self, name: str) -> None:
        """Spawn a host's application without waiting for it to become ready."""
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

    async def await_ready(self, name: str) -> None:
        """
        Wait until a host is ready. If the workload is already running, start it on this host too.

        Raises:
            LivenessError: The host's application, member or web service did not start.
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
            raise LivenessError(f"{name} did not start: {error}") from error

    async def await_member(self, name: str) -> None:
        """
        Wait until the application on host `name` can reach its member. Then start monitoring the member for crashes.

        Raises:
            LivenessError: The member did not respond in time.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + START_SECONDS_MAX
        data_dir = str(self.disks[name].data_dir)
        directories = [Path(directory_of(data_dir, index, self.shards)) for index in range(self.shards)]
        while True:
            pids, status = [members_in(path) for path in directories], await self.processes[name].do("stats")
            is_up = all("node" in shard for shard in status.get("shards", [status]))
            if is_up and {len(own) for own in pids} == {1} and pids == list(map(members_in, directories)):
                self._record_unexpected_exits()
                self.shard_processes[name] = [MemberProcess(pid) for (pid,) in pids]
                return
            if loop.time() > deadline:
                raise LivenessError(f"the member of {name} did not start: {status.get('problems')}")
            await asyncio.sleep(0.05)

    async def restart(self, *names: str) -> None:
        """Restart stopped hosts with their existing disks, and wait until they are ready."""
        for name in names:
            await self.spawn(name)
        await asyncio.gather(*(self.await_ready(name) for name in names))

    async def change_members(
        self, is_done: Callable[[dict[str, str]], bool], method: str = "list", **arguments: Any
    ) -> None:
        """
        Have a client call `admin.members.<method>` repeatedly until the membership change is complete.

        `is_done` receives each member's state by name, and returns True if the change is complete.

        Raises:
            LivenessError: The members did not reach the expected states in time.
        """
        client, loop = self.processes[self.clients[0]], asyncio.get_running_loop()
        deadline = loop.time() + CATCH_UP_SECONDS_MAX
        while True:
            states = (await client.do("members", method="list", arguments={}))["states"]
            if states is not None and is_done(states):
                return
            if loop.time() > deadline:
                raise LivenessError(f"the membership change did not finish ({method} {arguments}): {states}")
            if states is None or (await client.do("members", method=method, arguments=arguments))["states"] == states:
                await asyncio.sleep(0.05)

    async def await_write(self, name: str) -> None:
        """
        Wait until a host's application completes a write, even if its own member is paused or down.

        The caller must hold `network_lock`, so that no network fault interferes.

        Raises:
            LivenessError: No write succeeded in time.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + LEADER_SECONDS_MAX
        while not (await self.processes[name].do("write", size_bytes=1))["is_written"]:
            if loop.time() > deadline:
                raise LivenessError(f"the application of {name} could not write through the other members")
            await asyncio.sleep(0.05)

    async def await_visits_replicated(self, name: str) -> None:
        """
        Wait until the eventually consistent counters on member `name` have been replicated to all other members.

        Call this before destroying a disk, because an eventual map may lose updates that exist on only one disk.

        Raises:
            LivenessError: The counters were not replicated in time.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CATCH_UP_SECONDS_MAX
        own = (await self.processes[name].do("visits"))["visits"]
        for other in self.members:
            while Counter(own) - Counter((await self.processes[other].do("visits"))["visits"]):
                if loop.time() > deadline:
                    raise LivenessError(f"{other} did not receive the eventual counters of {name}")
                await asyncio.sleep(0.05)

    # -- workload ------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Start the workload in all processes, including any that start later."""
        self._is_loaded = True
        await asyncio.gather(*(process.do("load") for process in self.processes.values()))

    async def unload(self) -> None:
        """Stop the workload in all processes, and collect their error counts."""
        self._is_loaded = False
        for name, process in self.processes.items():
            answer = await process.do("unload", timeout_seconds=60)
            if answer["stuck"]:
                self.violations.append(f"{name}: operations are stuck in the threads {', '.join(answer['stuck'])}")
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
                if "node" in answer:  # "node" is missing if the application could not reach its member
                    found[name] = answer
            elif not isinstance(answer, ApplicationError):
                raise answer
        self._record_leaders(found)
        for name, known in found.items():
            wire = known.get("wire", {})
            lost = wire.get("connection_lost", 0) + wire.get("disconnected", 0)
            self._connections_lost[running[name]] = lost
        return found

    def _record_leaders(self, stats: dict[str, dict[str, Any]]) -> None:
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
        """The number of connections lost by all past and present members, as of the last call to `stats`."""
        return sum(self._connections_lost.values())

    async def leader(self, timeout_seconds: float = LEADER_SECONDS_MAX, *, shard: int = 0) -> str:
        """
        Wait for a leader and return its name. If several members claim to lead, choose the one with the highest term.

        Raises:
            LivenessError: No leader was found before the timeout.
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

    async def await_agreement(self) -> None:
        """
        Wait until all members have applied the same entries. The workload must be stopped first.

        Raises:
            LivenessError: The members did not catch up in time.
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
                raise LivenessError(f"the members did not agree within {CATCH_UP_SECONDS_MAX:g} s: {facts}")
            await asyncio.sleep(0.05)

    async def _monitor(self) -> None:
        """Keep recording leaders and unexpected process exits until cancelled."""
        while True:
            await self.stats()
            self._record_unexpected_exits()
            await asyncio.sleep(WATCH_SECONDS)

    def _record_unexpected_exits(self) -> None:
        for name, application in self.processes.items():
            for process in self.host(name):
                if not process.is_expected_to_exit and process.has_ended:
                    process.is_expected_to_exit = True
                    what = (
                        f"{name} exited unexpectedly with code {application.exit_code}"
                        if process is application
                        else f"the member of {name} exited unexpectedly"
                    )
                    self.violations.append("\n    ".join([what, *application.log_since_start().splitlines()[-5:]]))
