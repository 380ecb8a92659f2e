"""
Temporary database servers for tests, run from installed binaries and reached through Unix sockets.

::

    with PostgreSQLServer() as server:
        orders = cluster.resource(PostgreSQL("orders", server.dsn()))

    with MariaDBServer() as server:
        stock = cluster.resource(MariaDB("stock", **server.options("shop")))

Each server is isolated from any others on the machine: it has its own directory and socket, opens no TCP port, and
reads no configuration file. Database servers refuse to run as root, so a server started by root runs as its package's
user, or as `nobody`.

Linux kills a server when the thread that started it exits. If the test process is killed, the directory is left behind,
and on macOS so is the running server. This module does not work on Windows.

The servers wait for their writes to reach the disk, as a production server must, so resources need no special options.
"""

from __future__ import annotations

import contextlib
import ctypes
import glob
import importlib.util
import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any, Literal

from coordlib.testing.programs import ServerMissing, find_programs, require_program
from coordlib.testing.servers import DatabaseServer

__all__ = ["DatabaseServer", "MariaDBServer", "MySQLServer", "PostgreSQLServer", "ServerMissing"]

# -- PostgreSQL ------------------------------------------------------------------------------------

_POSTGRESQL_FOLDERS = (
    "/usr/lib/postgresql/*/bin",
    "/opt/homebrew/opt/postgresql*/bin",
    "/usr/local/opt/postgresql*/bin",
    "/Applications/Postgres.app/Contents/Versions/*/bin",
)
"""Where Debian, Homebrew and Postgres.app install PostgreSQL without adding it to the PATH."""
# The indexes of the lines in PostgreSQL's postmaster.pid.
_PID_LINE = 0
_SHARED_MEMORY_LINE = 6
_STATUS_LINE = 7
_IPC_RMID = 0  # the command with which `shmctl` removes a shared memory segment
_LIBC = ctypes.CDLL(None)


class PostgreSQLServer(DatabaseServer):
    """
    A temporary PostgreSQL server, which uses the newest installed version.

    The superuser is `coordlib` and has no password::

        with PostgreSQLServer() as server, psycopg.connect(server.dsn()) as connection:
            connection.execute("CREATE TABLE orders (id bigint)")

    Args:
        settings: Server settings, in addition to `max_prepared_transactions=16`. `fsync` is on by default.

    Raises:
        ServerMissing: PostgreSQL is not installed.
        StartError: initdb failed.
    """

    users = ("postgres",)

    def __init__(self, **settings: str | int) -> None:
        self._binaries = postgresql_binaries()
        self._settings: dict[str, str | int] = {
            "max_prepared_transactions": 16,
            "dynamic_shared_memory_type": "mmap",  # in the directory, not in /dev/shm
            **settings,
        }
        super().__init__()

    def _create(self) -> None:
        data = str(self.directory / "data")
        options = ("--auth=trust", "--username=coordlib", "--encoding=UTF8", "--locale=C", "--no-sync")
        self._run_setup([str(self._binaries / "initdb"), f"--pgdata={data}", *options])

    def _command(self) -> list[str]:
        settings = {"listen_addresses": "", "unix_socket_directories": self.directory, **self._settings}
        options: list[str] = []
        for name, value in settings.items():
            options += ["-c", f"{name}={value}"]
        return [str(self._binaries / "postgres"), "-D", str(self.directory / "data"), *options]

    @property
    def socket(self) -> Path:
        """The path of the Unix socket on which the server listens."""
        return self.directory / ".s.PGSQL.5432"

    def _free_leftovers(self) -> None:
        with contextlib.suppress(OSError, IndexError):
            # A killed server leaves its shared memory segment behind, together with postmaster.pid. One line of that
            # file holds the segment's key and then its id.
            lines = self._read_pid_file()
            segment_id = int(lines[_SHARED_MEMORY_LINE].split()[1])
            _LIBC.shmctl(segment_id, _IPC_RMID, None)

    def _is_ready(self) -> bool:
        # Read the status from postmaster.pid, as pg_ctl does, so that we need no driver. Requiring psycopg 3 would
        # affect the application, because Django prefers it to psycopg2 once it is installed.
        try:
            lines = self._read_pid_file()
        except FileNotFoundError:
            return False
        if len(lines) <= _STATUS_LINE:
            return False
        # Compare the process id too, because the file may be left over from a server that was killed.
        return lines[_PID_LINE] == str(self.pid) and lines[_STATUS_LINE].strip() == "ready"

    def _read_pid_file(self) -> list[str]:
        """Return the lines of postmaster.pid."""
        return (self.directory / "data" / "postmaster.pid").read_text().splitlines()

    def dsn(self, database: str = "postgres", user: str = "coordlib") -> str:
        """
        Return a connection string for `psycopg.connect` or the `PostgreSQL` resource.

        The database must already exist.
        """
        return f"host={self.directory} dbname={database} user={user}"


def postgresql_binaries() -> Path:
    """Return the binary directory of the newest PostgreSQL that is on the PATH or in `_POSTGRESQL_FOLDERS`."""

    def version(initdb: Path) -> list[int]:
        output = subprocess.run([initdb, "--version"], capture_output=True, text=True, check=False).stdout
        return [int(number) for number in re.findall(r"\d+", output)[:2]]

    candidates: list[Path] = []
    for folder in _POSTGRESQL_FOLDERS:
        candidates += map(Path, glob.glob(f"{folder}/initdb"))
    # Also consider the version on the PATH. Without any candidate, `require_program` finds one or raises the error.
    if not candidates or shutil.which("initdb"):
        candidates.append(Path(require_program("initdb", package="postgresql")).resolve())
    newest = max(candidates, key=version) if len(candidates) > 1 else candidates[0]
    return newest.parent


# -- MariaDB and MySQL -----------------------------------------------------------------------------


class _MySQLFamilyServer(DatabaseServer):
    """The behaviour that MariaDB and MySQL share."""

    users = ("mysql",)

    def __init__(self, program: str, *options: str) -> None:
        self._program = program
        self._options = options
        super().__init__()

    def _directory_options(self) -> list[str]:
        # Each server needs its own tmpdir, because on startup it removes all temporary tables there, including those of
        # other servers.
        return [f"--datadir={self.directory / 'data'}", f"--tmpdir={self.directory}"]

    def _command(self) -> list[str]:
        return [
            self._program,
            "--no-defaults",
            *self._directory_options(),
            f"--socket={self.socket}",
            f"--pid-file={self.directory / 'pid'}",
            "--skip-networking",
            "--skip-name-resolve",
            "--innodb-buffer-pool-size=32M",
            *self._options,
        ]

    @property
    def socket(self) -> Path:
        """The path of the Unix socket on which the server listens."""
        return self.directory / "socket"

    def _is_ready(self) -> bool:
        # Wait for the server's greeting, which needs no driver: a header of four bytes, and protocol version 10.
        with socket.socket(socket.AF_UNIX) as probe, contextlib.suppress(OSError):
            probe.settimeout(1.0)
            probe.connect(str(self.socket))
            return probe.recv(1024)[4:5] == bytes([10])
        return False

    def options(
        self,
        database: str | None = None,
        user: str = "root",
        *,
        driver: Literal["pymysql", "mysqlclient"] | None = None,
    ) -> dict[str, Any]:
        """
        Return keyword arguments for the driver's `connect`, or for the `MariaDB` or `MySQL` resource.

        Args:
            database: The database to use, which must already exist.
            user: The user to connect as.
            driver: The driver that will receive the arguments. The default is PyMySQL if it is installed.
        """
        options = {"unix_socket": str(self.socket), "user": user}
        if driver == "mysqlclient" or importlib.util.find_spec("pymysql") is None:
            return {**options, "database": database or ""}
        # The server does not use TLS. Unless TLS is disabled, PyMySQL loads all root certificates for every connection.
        return {**options, "database": database, "ssl_disabled": True}


class MariaDBServer(_MySQLFamilyServer):
    """
    A temporary MariaDB server.

    The administrator is `root` and has no password::

        with MariaDBServer() as server, pymysql.connect(**server.options()) as connection:
            connection.cursor().execute("CREATE DATABASE shop")

    Args:
        options: Extra command-line options for the server, such as `"--binlog-format=ROW"`.

    Raises:
        ServerMissing: MariaDB is not installed.
        StartError: The data directory could not be created.
    """

    # Creating a redo log of the default size, 96 MiB, would take most of the set-up time.
    _FAST_OPTIONS = ("--innodb-log-file-size=8M",)

    def __init__(self, *options: str) -> None:
        program = require_program("mariadbd", package="mariadb-server")
        self._installer = require_program("mariadb-install-db", package="mariadb-server")
        super().__init__(program, *self._FAST_OPTIONS, *options)

    def _create(self) -> None:
        setup_options = ["--auth-root-authentication-method=normal", "--skip-test-db", "--skip-name-resolve"]
        self._run_setup(
            [self._installer, "--no-defaults", *self._directory_options(), *self._FAST_OPTIONS, *setup_options]
        )


class MySQLServer(_MySQLFamilyServer):
    """
    A temporary MySQL server, which uses the first `mysqld` on the PATH that does not belong to MariaDB.

    The administrator is `root` and has no password. The binary log is on, as it is by default::

        with MySQLServer() as server, pymysql.connect(**server.options()) as connection:
            connection.cursor().execute("CREATE DATABASE shop")

    Args:
        options: Extra command-line options for the server.

    Raises:
        ServerMissing: MySQL is not installed.
        StartError: The data directory could not be created.
    """

    # These options shorten the set-up. The prefix "loose" makes a version of MySQL that lacks the option ignore it.
    _FAST_OPTIONS = (
        "--loose-innodb-redo-log-capacity=16M",
        "--innodb-doublewrite=OFF",
        "--auto-generate-certs=OFF",
        "--caching-sha2-password-auto-generate-rsa-keys=OFF",
        "--loose-sha256-password-auto-generate-rsa-keys=OFF",
    )

    def __init__(self, *options: str) -> None:
        program = _find_mysql()
        if program is None:
            advice = "brew install mysql" if sys.platform == "darwin" else "install mysql-server (conda-forge has it)"
            raise ServerMissing(f"MySQL's mysqld is not on the PATH: {advice}")
        # The X plugin would open a socket outside the directory.
        super().__init__(program, *self._FAST_OPTIONS, "--loose-mysqlx=OFF", *options)

    def _create(self) -> None:
        setup_options = ["--initialize-insecure", "--innodb-flush-method=nosync", "--innodb-flush-log-at-trx-commit=0"]
        self._run_setup(
            [self._program, "--no-defaults", *self._directory_options(), *self._FAST_OPTIONS, *setup_options]
        )


def _find_mysql() -> str | None:
    """Return the path of MySQL's server. MariaDB installs a program with the same name."""
    for program in find_programs("mysqld"):
        result = subprocess.run([program, "--no-defaults", "--version"], capture_output=True, check=False)
        if b"-MariaDB" not in result.stdout:
            return os.path.realpath(program)  # the server finds its other files relative to this path
    return None
