"""
Temporary etcd servers for tests, run from the installed binary and listening on the loopback interface.

::

    with EtcdCluster() as etcd, coordlib.Cluster("shop", log=etcd.url, secret=secret) as cluster:
        etcd.leader().kill()
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Final

from coordlib.errors import StartError
from coordlib.testing.ports import free_port
from coordlib.testing.programs import require_program
from coordlib.testing.servers import DatabaseServer, TemporaryServers

__all__ = ["EtcdCluster", "EtcdServer", "etcd_command", "free_ports"]

ELECTION_SECONDS_MAX: Final = 60.0


def free_ports(count: int) -> list[int]:
    """Return `count` free ports, each reserved with `free_port`."""
    return [free_port() for _ in range(count)]


def etcd_command(number: int, directory: str, peer_ports: Sequence[int], client_url: str) -> list[str]:
    """
    Return the command that starts one server of a cluster.

    Args:
        number: The index of this server in `peer_ports`.
        directory: Where the server stores its data.
        peer_ports: The ports on which the servers of the cluster listen for each other.
        client_url: The URL on which this server listens for clients.

    Raises:
        ServerMissing: etcd is not installed.
    """
    peers = [f"http://127.0.0.1:{port}" for port in peer_ports]
    return [
        require_program("etcd", package="etcd-server"),
        f"--name=e{number}",
        f"--data-dir={directory}",
        "--log-level=error",
        "--initial-cluster=" + ",".join(f"e{other}={url}" for other, url in enumerate(peers)),
        f"--initial-advertise-peer-urls={peers[number]}",
        f"--listen-peer-urls={peers[number]}",
        f"--advertise-client-urls={client_url}",
        f"--listen-client-urls={client_url}",
    ]


class EtcdServer(DatabaseServer):
    """One server in an `EtcdCluster`. Its `start` returns immediately; use `EtcdCluster.start` to wait for a leader."""

    users = None  # etcd does not refuse to run as root, so it needs no other user

    def __init__(self, command: list[str], address: str, metrics_port: int, parent: str | None) -> None:
        self._arguments = [*command, f"--listen-metrics-urls=http://127.0.0.1:{metrics_port}"]
        self._metrics_port = metrics_port
        self.address = address
        super().__init__(parent)

    def _create(self) -> None:
        """Do nothing, because etcd creates its own files when it first starts."""

    def _command(self) -> list[str]:
        return self._arguments

    def _is_ready(self) -> bool:
        """Return True at once, because a server cannot serve clients until a majority has been started."""
        return True

    def reports(self, metric: str) -> bool:
        """Return True if the server is reachable and reports a value of 1 for `metric`."""
        try:
            with closing(HTTPConnection("127.0.0.1", self._metrics_port, timeout=1)) as connection:
                connection.request("GET", "/metrics")
                return f"\n{metric} 1\n".encode() in connection.getresponse().read()
        except OSError, HTTPException:
            return False


class EtcdCluster(TemporaryServers):
    """
    A temporary cluster of etcd servers with default settings.

    A `with` block starts the servers on entry, and kills them and removes their files on exit::

        with EtcdCluster() as etcd:
            etcd.leader().kill()
            etcd.start()

    Args:
        options: Extra command-line options for each server. If they include --cert-file, clients must use TLS.
        count: The number of servers.
        directory: Where to put the servers' files. Defaults to the system's temporary directory.

    Attributes:
        url: The URL to pass as the `log` argument of `Cluster`.

    Raises:
        ServerMissing: etcd is not installed.
        StartError: The servers failed to start on entering the block, and none is left running. The message includes
            the end of a server's log.
    """

    def __init__(self, *options: str, count: int = 3, directory: str | None = None) -> None:
        uses_tls = any(option.startswith("--cert-file") for option in options)
        scheme_suffix = "s" if uses_tls else ""
        peer_ports = free_ports(count)
        client_ports = free_ports(count)
        metrics_ports = free_ports(count)
        self.servers: list[EtcdServer] = []
        for number in range(count):
            address = f"127.0.0.1:{client_ports[number]}"
            # The relative path "data" differs for each server, because each one runs in its own directory.
            command = etcd_command(number, "data", peer_ports, f"http{scheme_suffix}://{address}")
            self.servers.append(EtcdServer([*command, *options], address, metrics_ports[number], directory))
        self.url = f"etcd{scheme_suffix}://{','.join(server.address for server in self.servers)}"

    def start(self) -> None:
        """Start any servers that are not running, and wait until every server reports that the cluster has a leader."""
        for server in self.servers:
            if not server.is_running:
                server.restart()  # unlike `start`, this also accepts a server that has exited unexpectedly
        for server in self.servers:
            _wait_for("etcd_server_has_leader", [server])

    def leader(self) -> EtcdServer:
        """Wait until a leader has been elected, and return that server."""
        return _wait_for("etcd_server_is_leader", self.servers)

    def close(self) -> None:
        for server in self.servers:
            server.close()


def _wait_for(metric: str, servers: list[EtcdServer]) -> EtcdServer:
    """Wait until one of `servers` reports a value of 1 for `metric`, and return that server."""
    deadline = time.monotonic() + ELECTION_SECONDS_MAX
    while time.monotonic() < deadline and any(server.is_running for server in servers):
        for server in servers:
            if server.reports(metric):
                return server
        time.sleep(0.05)
    raise StartError(f"etcd has no leader:\n{servers[0]._log_end()}")
