"""
Temporary Redis and ZooKeeper servers, run from the installed programs and listening on the loopback interface.

::

    with ZooKeeperEnsemble() as zookeeper:
        zookeeper.leader().kill()
        zookeeper.start()

Each server is a `DatabaseServer`, so it can be killed and restarted, and keeps its port and its files when it is.
"""

from __future__ import annotations

import re
import socket
import subprocess
from abc import abstractmethod
from collections.abc import Callable, Sequence
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Final, Generic, TypeVar

import redis

from benchmarks.model import HOST
from coordlib.errors import StartError
from coordlib.testing.databases import DatabaseServer, ServerMissing, postgresql_binaries
from coordlib.testing.ports import free_port
from coordlib.testing.programs import require_program
from coordlib.testing.servers import TemporaryServers

__all__ = [
    "RedisServer",
    "ReplicatedRedis",
    "ZooKeeperEnsemble",
    "ZooKeeperServer",
    "etcd_problem",
    "peer_versions",
    "wait_for",
]

READY_SECONDS_MAX: Final = 60
OLDEST_MAINTAINED_ETCD: Final = (3, 5)
ZOOKEEPER_JAR: Final = Path("/usr/share/java/zookeeper.jar")
"""Where Debian installs ZooKeeper. The jar's manifest names the libraries that it needs."""

_LOGGER_JAR: Final = ZOOKEEPER_JAR.with_name("slf4j-simple.jar")  # without it, ZooKeeper logs nothing


class RedisServer(DatabaseServer):
    """
    A Redis server with default settings, apart from the command-line `options`.

    Args:
        parent: Where to put the server's files. Defaults to the system's temporary directory.
    """

    users = None

    def __init__(self, *options: str, parent: str | None = None) -> None:
        self.port = free_port()
        program = require_program("redis-server", package="redis-server")
        self._arguments = [program, "--bind", HOST, "--port", str(self.port), *options]
        super().__init__(parent)

    def _create(self) -> None:
        """Do nothing, because Redis creates its own files."""

    def _command(self) -> list[str]:
        return self._arguments

    def _is_ready(self) -> bool:
        return self.info().get("loading") == 0

    def info(self) -> dict[str, Any]:
        """Return the server's answer to INFO, or an empty dictionary if it does not answer."""
        try:
            with redis.Redis.from_url(f"redis://{HOST}:{self.port}", socket_timeout=1) as client:
                return dict(client.info())
        except redis.ConnectionError, redis.TimeoutError:
            return {}


class ZooKeeperServer(DatabaseServer):
    """
    One server of a `ZooKeeperEnsemble`, with the settings of ZooKeeper's sample configuration.

    Its `start` returns immediately; use `ZooKeeperEnsemble.start` to wait for a leader.
    """

    users = None

    def __init__(self, number: int, peers: Sequence[str], parent: str | None) -> None:
        if not ZOOKEEPER_JAR.exists():
            raise ServerMissing("ZooKeeper is not installed: apt-get install libzookeeper-java default-jre-headless")
        self._java = require_program("java", package="default-jre-headless")
        self._number = number
        self._peers = peers
        self.port = free_port()
        self.address = f"{HOST}:{self.port}"
        super().__init__(parent)

    def _create(self) -> None:
        settings = {
            "tickTime": 2000,
            "initLimit": 10,
            "syncLimit": 5,
            "dataDir": self.directory,
            "clientPortAddress": HOST,
            "clientPort": self.port,
            "admin.enableServer": "false",  # every server would listen on port 8080
            **{f"server.{number}": peer for number, peer in enumerate(self._peers, 1)},
        }
        (self.directory / "zoo.cfg").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        (self.directory / "myid").write_text(f"{self._number}\n")

    def _command(self) -> list[str]:
        return [
            self._java,
            "-Xrs",  # otherwise Java survives the SIGQUIT that a server receives when its parent exits
            "-XX:+PerfDisableSharedMem",  # otherwise a killed server leaves a file outside its directory
            f"--class-path={ZOOKEEPER_JAR}:{_LOGGER_JAR}",
            "org.apache.zookeeper.server.quorum.QuorumPeerMain",
            str(self.directory / "zoo.cfg"),
        ]

    def _is_ready(self) -> bool:
        return True

    def mode(self) -> str:
        """Return "leader" or "follower", or an empty string if the server is not serving clients."""
        try:
            with socket.create_connection((HOST, self.port), timeout=1) as connection, connection.makefile() as answer:
                connection.sendall(b"srvr")
                return answer.read().partition("\nMode: ")[2].partition("\n")[0]
        except OSError:
            return ""


_Server = TypeVar("_Server", bound=DatabaseServer)


class _Group(TemporaryServers, Generic[_Server]):
    """Servers that replicate each other."""

    servers: list[_Server]

    def start(self) -> None:
        """Start any servers that are not running, and wait until all of them have joined the group."""
        for server in self.servers:
            if not server.is_running:
                server.restart()
        for server in self.servers:
            wait_for("did not join the others", self._has_joined, [server])

    @abstractmethod
    def _has_joined(self, server: _Server) -> bool: ...

    def close(self) -> None:
        for server in self.servers:
            server.close()


def wait_for(problem: str, condition: Callable[[_Server], bool], servers: Sequence[_Server]) -> _Server:
    """Return the first of `servers` to meet `condition`, or raise StartError with `problem` and the end of a log."""
    deadline = monotonic() + READY_SECONDS_MAX
    while monotonic() < deadline and any(server.is_running for server in servers):
        for server in servers:
            if condition(server):
                return server
        sleep(0.05)
    raise StartError(f"{type(servers[0]).__name__} {problem}:\n{servers[0]._log_end()}")


class ReplicatedRedis(_Group[RedisServer]):
    """
    A Redis primary and two replicas, each of which syncs every write to its append-only file.

    Nothing promotes a replica, and a restarted server returns to the role with which it began.
    """

    def __init__(self, parent: str | None = None) -> None:
        # By default, a primary waits 5 s for more replicas before it sends the first copy of its data.
        options = "--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"
        primary = RedisServer(*options, parent=parent)
        replicas = [RedisServer(*options, "--replicaof", HOST, str(primary.port), parent=parent) for _ in range(2)]
        self.servers = [primary, *replicas]

    def _has_joined(self, server: RedisServer) -> bool:
        info = server.info()
        return info.get("role") == "master" or info.get("master_link_status") == "up"

    def leader(self) -> RedisServer:
        """Wait until a server reports that it is the primary, and return it."""
        return wait_for("has no primary", lambda server: server.info().get("role") == "master", self.servers)


class ZooKeeperEnsemble(_Group[ZooKeeperServer]):
    """
    Three ZooKeeper servers.

    Attributes:
        hosts: The addresses of all the servers, in the form that `KazooClient` takes.
    """

    def __init__(self, parent: str | None = None) -> None:
        peers = [f"{HOST}:{free_port()}:{free_port()}" for _ in range(3)]
        self.servers = [ZooKeeperServer(number, peers, parent) for number in (1, 2, 3)]
        self.hosts = ",".join(server.address for server in self.servers)

    def _has_joined(self, server: ZooKeeperServer) -> bool:
        return bool(server.mode())

    def leader(self) -> ZooKeeperServer:
        """Wait until a leader has been elected, and return that server."""
        return wait_for("has no leader", lambda server: server.mode() == "leader", self.servers)


def _version(*command: str | Path) -> str:
    """Return the first version number that `command` prints, or "missing" if the program is not installed."""
    try:
        output = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    except FileNotFoundError:
        output = ""
    return found[0] if (found := re.search(r"\d+(\.\d+)+", output)) else "missing"


def etcd_problem() -> str:
    """Return the reason why figures for the etcd on the PATH must not be published, or an empty string."""
    version = _version("etcd", "--version")
    if version != "missing" and tuple(map(int, version.split("."))) >= OLDEST_MAINTAINED_ETCD:
        return ""
    oldest = ".".join(map(str, OLDEST_MAINTAINED_ETCD))
    return f"--publish needs a maintained etcd, but etcd is {version}: put {oldest} or later first on the PATH"


def peer_versions() -> str:
    """Return the names and versions of the installed servers, as part of a sentence."""
    try:
        postgresql = _version(postgresql_binaries() / "postgres", "--version")
    except ServerMissing:
        postgresql = "missing"
    etcd = _version("etcd", "--version")
    redis = _version("redis-server", "--version")
    zookeeper = _version("java", "--class-path", ZOOKEEPER_JAR, "org.apache.zookeeper.version.VersionInfoMain")
    return f"etcd {etcd}, PostgreSQL {postgresql}, Redis {redis}, ZooKeeper {zookeeper}"
