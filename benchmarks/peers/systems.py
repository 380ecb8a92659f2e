"""The systems of the comparison, and their processes on loopback."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import asdict, dataclass
from importlib.metadata import version
from pathlib import Path
from time import monotonic, sleep
from typing import Final

from benchmarks.peers.clients import Place
from coordlib.testing.etcd import etcd_command, free_ports
from coordlib.wire.keys import generate_secret
from tests.fleet import Application

__all__ = ["SYSTEMS", "Running", "System"]

_ZOOKEEPER_JAR: Final = os.environ.get("ZOOKEEPER_CLASSPATH", "/usr/share/java/zookeeper.jar")
_JAVA: Final = ("java", "-cp", _ZOOKEEPER_JAR)


def _etcd(place: Place, peer_ports: list[int]) -> list[str]:
    return etcd_command(place.number, place.directory, peer_ports[:3], f"http://127.0.0.1:{place.port}")


def _zookeeper(place: Place, peer_ports: list[int]) -> list[str]:
    lines = ["tickTime=2000", "initLimit=10", "syncLimit=5", "admin.enableServer=false"]
    lines += [f"dataDir={place.directory}", f"clientPort={place.port}", "clientPortAddress=127.0.0.1"]
    lines += [f"server.{n + 1}=127.0.0.1:{peer_ports[n]}:{peer_ports[n + 3]}" for n in range(3)]
    Path(place.directory, "myid").write_text(str(place.number + 1))
    Path(place.directory, "zoo.cfg").write_text("\n".join(lines))
    # The heap limit is that of ZooKeeper's start script.
    return [*_JAVA, "-Xmx1000m", "org.apache.zookeeper.server.quorum.QuorumPeerMain", "zoo.cfg"]


def _redis(place: Place, _: list[int]) -> list[str]:
    return f"redis-server --bind 127.0.0.1 --port {place.port} --appendonly yes --appendfsync always".split()


@dataclass(frozen=True)
class System:
    """
    Attributes:
        client: A class of `clients`.
        server: Returns the command of a server. Or a class of `clients` that embeds one. None: `client` embeds it.
        warm_up: The time under load before the first measurement, in rounds.
    """

    title: str
    client: str
    libraries: tuple[str, ...]
    server: Callable[[Place, list[int]], list[str]] | str | None = None
    version_command: tuple[str, ...] = ()
    debian_package: str = ""
    servers: int = 3
    warm_up: int = 1

    def versions(self) -> str | None:
        """Return the versions of the server and the libraries. None: the server is not installed."""
        libraries = ", ".join(f"{name} {version(name)}" for name in self.libraries)
        if not self.version_command:
            return libraries
        if shutil.which(self.version_command[0]) is None:
            return None
        output = subprocess.run(self.version_command, capture_output=True, text=True, check=False).stdout
        found = re.search(r"\d+\.\d+\.\d+", output)
        return f"{self.title} {found[0]} through {libraries}" if found else None


SYSTEMS: Final = {
    "coordlib": System("coordlib", "Coordlib", ("coordlib", "pyzmq")),
    "client": System("coordlib client", "CoordlibClient", ("coordlib", "pyzmq"), "Coordlib"),
    "etcd": System("etcd", "Etcd", ("etcd3", "aetcd", "grpcio"), _etcd, ("etcd", "--version"), "etcd-server"),
    "zookeeper": System(
        "ZooKeeper",
        "ZooKeeper",
        ("kazoo",),
        _zookeeper,
        (*_JAVA, "org.apache.zookeeper.Version"),
        "zookeeper",
        warm_up=25,  # for Java's compiler
    ),
    "redis": System(
        "Redis",
        "Redis",
        ("redis", "hiredis"),
        _redis,
        ("redis-server", "--version"),
        "redis-server",
        servers=1,
    ),
    "pysyncobj": System("PySyncObj", "PySyncObj", ("pysyncobj",)),
}


class Running:
    """The servers of a system, and a worker beside each. An embedded server is its own worker."""

    def __init__(self, system: System, directory: str) -> None:
        self.system = system
        self._directory = directory
        self._secret = generate_secret(os.urandom)
        ports = free_ports(3 * system.servers)
        self._ports, self._peer_ports = ports[: system.servers], ports[system.servers :]
        self.servers: dict[int, Application | subprocess.Popen[bytes]] = {}
        self.workers: dict[int, Application] = {}

    def start(self, number: int) -> None:
        """Start a worker, and the server with this number if there is one. The server keeps its earlier files."""
        place = Place(number, self._ports, f"{self._directory}/{number}", self._secret)
        os.makedirs(place.directory, mode=0o700, exist_ok=True)
        self.workers[number] = self._worker(self.system.client, place)
        server = self.system.server
        if place.is_extra:
            return
        if server is None:
            self.servers[number] = self.workers[number]
        elif isinstance(server, str):
            member = self.servers[number] = self._worker(server, place)
            member.begin("is_leader")  # ends the alarm of its start
        else:
            with open(f"{place.directory}.log", "ab") as log:
                command = server(place, self._peer_ports)
                self.servers[number] = subprocess.Popen(command, cwd=place.directory, stdout=log, stderr=log)

    def _worker(self, client: str, place: Place) -> Application:
        given = {"client": client, **asdict(place)}
        log, directory = f"{place.directory}.log", Path(place.directory) if client == "Coordlib" else None
        return Application(client, given, log, program="benchmarks.peers.worker", directory=directory)

    def pids(self, number: int) -> list[int]:
        """The processes of a server. The last one has the state; the one before is the application that has started it."""
        server = self.servers[number]
        return [server.pid, *(server.member_pids if isinstance(server, Application) else ())]

    def server_pids(self) -> list[int]:
        return [self.pids(number)[-1] for number in self.servers]

    def stop(self, number: int) -> None:
        self.workers.pop(number).kill()
        if server := self.servers.pop(number, None):
            server.kill()
            if isinstance(server, subprocess.Popen):
                server.wait()

    def close(self) -> None:
        for number in list(self.workers):
            self.stop(number)

    def leader(self) -> int:
        """Wait until every worker can write. Return the number of the leader."""
        deadline = monotonic() + 30
        while monotonic() < deadline:
            claims = [number for number, worker in self.workers.items() if worker.do("is_leader")["value"]]
            if len(leaders := self.servers.keys() & claims) == 1:
                return leaders.pop()
            sleep(0.05)
        raise RuntimeError(f"{self.system.title} has no leader")

    def at_leader(self) -> Application:
        return self.workers[self.leader()]

    def at_follower(self) -> Application:
        """Return a worker beside a follower, or beside the only server."""
        return self.workers[(self.leader() + 1) % self.system.servers]
