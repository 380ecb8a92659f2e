"""A temporary HAProxy in front of a primary and its standby."""

from __future__ import annotations

import socket
from pathlib import Path

from coordlib.testing.databases import DatabaseServer
from coordlib.testing.programs import require_program


class HAProxy(DatabaseServer):
    """
    A proxy that sends new connections to the primary, or to the standby while the primary is down.

    As is the default, it never ends a connection when the route changes. Its socket has the same name as the servers'.
    """

    def __init__(self, primary: DatabaseServer, standby: DatabaseServer) -> None:
        self._program = require_program("haproxy", package="haproxy")
        self._servers = [primary, standby]
        self.users = primary.users  # so that it can reach their sockets
        super().__init__()

    @property
    def socket(self) -> Path:
        return self.directory / self._servers[0].socket.name

    def route_to(self, primary: DatabaseServer) -> None:
        number = self._servers.index(primary)
        self._ask(f"enable server db/primary{number}; enable server db/backup{1 - number}")
        self._ask(f"disable server db/primary{1 - number}; disable server db/backup{number}")

    def _ask(self, command: str) -> bytes:
        with socket.socket(socket.AF_UNIX) as admin:
            admin.connect(str(self.directory / "admin"))
            admin.sendall(f"{command}\n".encode())
            with admin.makefile("rb") as reply:
                return reply.read()

    def _create(self) -> None:
        first, second = (f"unix@{server.socket}" for server in self._servers)
        lines = [
            "global",
            "maxconn 400",
            f"stats socket {self.directory / 'admin'} level admin",
            "listen db",
            f"bind unix@{self.socket}",
            "timeout connect 5s",
            "timeout client 1h",
            "timeout server 1h",
            "timeout check 5s",
            "default-server check inter 200ms rise 1 fall 1",
            f"server primary0 {first}",
            f"server primary1 {second} disabled",
            f"server backup0 {first} backup disabled",
            f"server backup1 {second} backup",
        ]
        configuration = self.directory / "haproxy.cfg"
        configuration.write_text("".join(f"{line}\n" for line in lines))
        configuration.chmod(0o644)

    def _command(self) -> list[str]:
        return [self._program, "-f", str(self.directory / "haproxy.cfg")]

    def _is_ready(self) -> bool:
        try:
            return bool(self._ask("show info"))
        except OSError:
            return False
