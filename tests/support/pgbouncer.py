"""A temporary PgBouncer."""

from __future__ import annotations

from typing import Any

import psycopg
from psycopg.rows import dict_row

from coordlib.testing.databases import DatabaseServer, PostgreSQLServer
from coordlib.testing.programs import require_program


class PgBouncer(DatabaseServer):
    """
    A pooler with two pools, "postgres" and "finish", each of which has up to `size` connections to `server`.

    Its roles are `coordlib` and `pooled`. It runs as the same user as the server, so that it can reach its socket.
    """

    users = PostgreSQLServer.users

    def __init__(self, server: DatabaseServer, mode: str = "transaction", size: int = 1) -> None:
        self._mode = mode
        self._size = size
        self._program = require_program("pgbouncer", package="pgbouncer")
        self._pools = dict.fromkeys(["postgres", "finish"], f"host={server.directory} dbname=postgres")
        super().__init__()

    def dsn(self, pool: str = "postgres", user: str = "coordlib") -> str:
        return f"host={self.directory} dbname={pool} user={user}"

    def redirect(self, pool: str, server: DatabaseServer, database: str = "postgres") -> None:
        """Send a pool to another database, while its clients stay connected."""
        self._pools[pool] = f"host={server.directory} dbname={database}"
        self._create()
        self._ask("RELOAD")
        self._ask("WAIT_CLOSE")

    def is_waiting(self, application_name: str) -> bool:
        """Return True if a client with this name is queued for a server connection."""
        clients = self._ask("SHOW CLIENTS")
        return any(each["application_name"] == application_name and each["state"] == "waiting" for each in clients)

    def _ask(self, command: str) -> list[dict[str, Any]]:
        with psycopg.connect(self.dsn("pgbouncer"), autocommit=True, row_factory=dict_row) as console:
            cursor = console.execute(command)
            return cursor.fetchall() if cursor.description else []

    def _create(self) -> None:
        lines = [
            "[databases]",
            *(f"{name} = {target}" for name, target in self._pools.items()),
            "[pgbouncer]",
            f"pool_mode = {self._mode}",
            f"default_pool_size = {self._size}",
            f"unix_socket_dir = {self.directory}",
            "listen_port = 5432",  # only part of the socket's name
            "auth_type = trust",
            f"auth_file = {self.directory / 'users'}",
            "admin_users = coordlib",
        ]
        for name, text in {"pgbouncer.ini": "\n".join(lines), "users": '"coordlib" ""\n"pooled" ""\n'}.items():
            (self.directory / name).write_text(text)
            (self.directory / name).chmod(0o644)

    def _command(self) -> list[str]:
        return [self._program, str(self.directory / "pgbouncer.ini")]

    def _is_ready(self) -> bool:
        try:
            self._ask("SHOW VERSION")
        except psycopg.OperationalError:
            return False
        return True
