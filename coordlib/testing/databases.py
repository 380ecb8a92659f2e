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
import pwd
import re
import shutil
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal, Self

from coordlib.errors import CoordError, StartError, UsageError

__all__ = ["DatabaseServer", "MariaDBServer", "MySQLServer", "PostgreSQLServer", "ServerMissing"]

_START_SECONDS_MAX = 60.0
_STOP_SECONDS_MAX = 30.0
_LOG_END_CHARACTERS = 4000
_PARENT_CHARACTERS_MAX = 60
"""The maximum length of the parent directory's path. The path of a Unix socket is limited to 103 bytes on macOS."""
_FOLDERS = ("/usr/sbin", "/usr/local/sbin")
"""Directories to search after the PATH, which does not usually include them for ordinary users."""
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
# This launcher asks Linux to kill it when its parent exits, and then executes the server. A preexec_fn is unsuitable,
# because Python would run fork hooks, in which an interrupt is lost and may leave `logging` permanently locked.
# Its arguments are: PARENT_PID [UID GID] -- PROGRAM [ARGUMENT...]
#
# It changes the user first, because that would cancel the request to be killed. It then checks that the parent has not
# already exited. Finally, it restores the two signals that Python ignores, which the server would otherwise ignore too.
_LAUNCH = f"""
import ctypes, os, signal, sys
end = sys.argv.index("--")
parent, *ids = map(int, sys.argv[1:end])
if ids:
    os.setgroups([])
    os.setgid(ids[1])
    os.setuid(ids[0])
PR_SET_PDEATHSIG = 1
if {sys.platform == "linux"}:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGQUIT)
if os.getppid() != parent:
    sys.exit(1)
for ignored in (signal.SIGPIPE, signal.SIGXFSZ):
    signal.signal(ignored, signal.SIG_DFL)
program = sys.argv[end + 1]
try:
    os.execvp(program, sys.argv[end + 1:])
except OSError as error:
    sys.exit(f"{{program}}: {{error.strerror}}")
"""


class ServerMissing(CoordError):
    """Raised when a server is not installed. The one-line message names the package to install."""

    code = "server-missing"


class _Temporary(ABC):
    """One or more servers, which a `with` block starts on entry, and kills and removes on exit."""

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def close(self) -> None: ...


class DatabaseServer(_Temporary):
    """
    The base class for a temporary server process and its directory.

    The constructor creates a directory that contains an empty database. A `with` block starts the server on entry and
    closes it on exit. This class is not thread-safe.

    Raises:
        ServerMissing: The constructor found that the server is not installed. Nothing was created.
        StartError: The constructor or `start` failed, and no process is left running. The message includes the end of
            the server's log.

    .. versionadded:: 0.1
    """

    users: tuple[str, ...] | None = ()
    """
    The names of the system users to try when root starts the server.

    The server runs as the first of them that exists, or else as `nobody`. If this is None, the server runs as root.
    """

    def __init__(self, parent: str | None = None) -> None:
        self._user = None if self.users is None else _unprivileged(self.users)
        self.directory = Path(tempfile.mkdtemp(prefix="coordlib-db-", dir=parent or _parent_directory(self._user)))
        """The directory that contains the data, the socket and `server.log`."""
        self._process: subprocess.Popen[bytes] | None = None
        self._log = self.directory / "server.log"
        try:
            if self._user is not None:
                os.chown(self.directory, self._user.pw_uid, self._user.pw_gid)
            self._create()
        except BaseException:
            shutil.rmtree(self.directory, ignore_errors=True)
            raise

    @property
    def socket(self) -> Path:
        """The path of the Unix socket on which the server listens."""
        raise NotImplementedError

    @property
    def pid(self) -> int:
        """The id of the server's main process, or 0 if the server is not running."""
        return 0 if self._process is None else self._process.pid

    @property
    def is_running(self) -> bool:
        """True if the server process is alive."""
        return self._process is not None and self._process.poll() is None

    # -- the steps that each kind of server implements

    def _create(self) -> None:
        """Create an empty database in `directory`."""
        raise NotImplementedError

    def _command(self) -> list[str]:
        """Return the command that runs the server in the foreground."""
        raise NotImplementedError

    def _is_ready(self) -> bool:
        """Return True if the server that has just been started accepts connections."""
        raise NotImplementedError

    def _clean_up(self) -> None:
        """Free any resources that a killed server leaves outside its directory."""

    # -- starting and stopping

    def start(self) -> None:
        """
        Start the server, and wait until it accepts connections. An interrupt (Ctrl-C) leaves no process behind.

        Raises:
            StartError: The server failed to start. The message includes the end of its log.
            UsageError: The server is already running, or has been closed.
        """
        if self._process is not None or not self.directory.exists():
            state = "is closed: create a new one" if self._process is None else "is already running"
            raise UsageError(f"this {type(self).__name__} {state}")
        with self._log.open("ab") as log:
            self._process = self._spawn(self._command(), log.fileno())
        try:
            self._wait_until_ready(self._process)
        except BaseException:
            self.kill()
            raise

    def _wait_until_ready(self, process: subprocess.Popen[bytes]) -> None:
        deadline = time.monotonic() + _START_SECONDS_MAX
        while not self._is_ready():
            if process.poll() is not None or time.monotonic() > deadline:
                raise StartError(f"{type(self).__name__} did not start:\n{self._log_end()}")
            time.sleep(0.01)  # the interval between attempts

    def _log_end(self) -> str:
        """Return the end of the server's log, for an error message."""
        return self._log.read_text(errors="replace")[-_LOG_END_CHARACTERS:]

    def kill(self) -> None:
        """Kill all of the server's processes and wait for them to exit. Do nothing if the server is not running."""
        process = self._process
        if process is None:
            return
        family: list[int] = []
        if process.poll() is None:  # if it has exited, its id may now belong to an unrelated process
            os.kill(process.pid, signal.SIGSTOP)  # prevent it from starting more children
            family = [*_descendants(process.pid), process.pid]
            for pid in family:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        process.wait(_STOP_SECONDS_MAX)
        _wait_until(lambda: _live_processes().keys().isdisjoint(family))
        self._process = None

    def restart(self) -> None:
        """
        Kill the server and start it again.

        Raises:
            StartError: The server failed to start.
        """
        self.kill()
        self.start()

    def close(self) -> None:
        """Kill the server and remove its files and shared memory. It is safe to call this more than once."""
        # A clean shutdown would spend seconds writing data that we are about to delete.
        self.kill()
        self._clean_up()
        shutil.rmtree(self.directory, ignore_errors=True)

    def _spawn(self, command: list[str], output: int) -> subprocess.Popen[bytes]:
        """Start `command` through the launcher, and send everything that it prints to the descriptor `output`."""
        user = self._user
        ids = [] if user is None else [user.pw_uid, user.pw_gid]
        arguments = [os.getpid(), *ids, "--", *command]
        return subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _LAUNCH, *map(str, arguments)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=self.directory,
            start_new_session=True,
        )

    def _run(self, command: list[str]) -> None:
        """Run a set-up program such as initdb until it exits, and raise `StartError` if it fails."""
        with self._log.open("ab") as log:
            self._process = self._spawn(command, log.fileno())
        try:
            code = self._process.wait(_START_SECONDS_MAX)
        finally:
            self.kill()  # in case of an interrupt or a timeout
        if code:
            raise StartError(f"{command[0]} failed ({code}):\n{self._log_end()}")


class PostgreSQLServer(DatabaseServer):
    """
    A temporary PostgreSQL server, which uses the newest installed version.

    The superuser is `coordlib` and has no password::

        with PostgreSQLServer() as server, psycopg.connect(server.dsn()) as connection:
            connection.execute("CREATE TABLE orders (id bigint)")

    Args:
        settings: Server settings, in addition to `max_prepared_transactions=16`.

    Raises:
        ServerMissing: PostgreSQL is not installed.
        StartError: initdb failed.

    .. versionadded:: 0.1

    .. versionchanged:: 0.5
        `fsync` is on by default.
    """

    users = ("postgres",)

    def __init__(self, **settings: str | int) -> None:
        self._binaries = _postgresql_binaries()
        self._settings: dict[str, str | int] = {
            "max_prepared_transactions": 16,
            "dynamic_shared_memory_type": "mmap",  # in the directory, not in /dev/shm
            **settings,
        }
        super().__init__()

    def _create(self) -> None:
        data = str(self.directory / "data")
        options = ("--auth=trust", "--username=coordlib", "--encoding=UTF8", "--locale=C", "--no-sync")
        self._run([str(self._binaries / "initdb"), f"--pgdata={data}", *options])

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

    def _clean_up(self) -> None:
        with contextlib.suppress(OSError, IndexError):
            # A killed server leaves its shared memory segment behind, together with postmaster.pid. One line of that
            # file holds the segment's key and then its id.
            lines = (self.directory / "data" / "postmaster.pid").read_text().splitlines()
            segment_id = int(lines[_SHARED_MEMORY_LINE].split()[1])
            _LIBC.shmctl(segment_id, _IPC_RMID, None)

    def _is_ready(self) -> bool:
        # Read the status from postmaster.pid, as pg_ctl does, so that we need no driver. Requiring psycopg 3 would
        # affect the application, because Django prefers it to psycopg2 once it is installed.
        try:
            lines = (self.directory / "data" / "postmaster.pid").read_text().splitlines()
        except FileNotFoundError:
            return False
        if len(lines) <= _STATUS_LINE:
            return False
        # Compare the process id too, because the file may be left over from a server that was killed.
        return lines[_PID_LINE] == str(self.pid) and lines[_STATUS_LINE].strip() == "ready"

    def dsn(self, database: str = "postgres", user: str = "coordlib") -> str:
        """
        Return a connection string for `psycopg.connect` or the `PostgreSQL` resource.

        The database must already exist.
        """
        return f"host={self.directory} dbname={database} user={user}"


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

        .. versionchanged:: 0.3
            Added `driver`.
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

    .. versionadded:: 0.1
    """

    # Creating a redo log of the default size, 96 MiB, would take most of the set-up time.
    _FAST_OPTIONS = ("--innodb-log-file-size=8M",)

    def __init__(self, *options: str) -> None:
        program = _binary("mariadbd", package="mariadb-server")
        self._installer = _binary("mariadb-install-db", package="mariadb-server")
        super().__init__(program, *self._FAST_OPTIONS, *options)

    def _create(self) -> None:
        setup_options = ["--auth-root-authentication-method=normal", "--skip-test-db", "--skip-name-resolve"]
        self._run([self._installer, "--no-defaults", *self._directory_options(), *self._FAST_OPTIONS, *setup_options])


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

    .. versionadded:: 0.3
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
        self._run([self._program, "--no-defaults", *self._directory_options(), *self._FAST_OPTIONS, *setup_options])


def _unprivileged(names: tuple[str, ...]) -> pwd.struct_passwd | None:
    """Return the first of `names` that is a user, or else `nobody`. Return None if we are not running as root."""
    if os.geteuid() != 0:
        return None
    for name in (*names, "nobody"):
        with contextlib.suppress(KeyError):
            return pwd.getpwnam(name)
    raise ServerMissing("database servers refuse to run as root, and there is no other user to run them as")


def _parent_directory(user: pwd.struct_passwd | None) -> str:
    """Return a directory for temporary files that `user` can reach, with a path short enough for a socket."""
    for name in (tempfile.gettempdir(), "/tmp", "/var/tmp"):
        place = Path(name).resolve()
        if len(str(place)) > _PARENT_CHARACTERS_MAX or not place.is_dir():
            continue
        if user is None or all(folder.stat().st_mode & stat.S_IXOTH for folder in (place, *place.parents)):
            return str(place)
    raise StartError(
        f"no directory for a database server: $TMPDIR must have at most {_PARENT_CHARACTERS_MAX} characters, as the "
        "path of a socket is limited, and other users must be able to enter it if root starts the server"
    )


def _installed(name: str) -> Iterator[str]:
    """Yield the path of every program called `name`, in order of preference."""
    for folder in (*os.get_exec_path(), *_FOLDERS):
        if path := shutil.which(name, path=folder):
            yield os.path.abspath(path)


def _binary(name: str, *, package: str) -> str:
    """Return the path of the program `name`, or raise `ServerMissing` with the advice to install `package`."""
    if path := next(_installed(name), None):
        return path
    if sys.platform == "darwin":
        raise ServerMissing(f"{name} is not installed: brew install {package.removesuffix('-server')}")
    raise ServerMissing(f"{name} is not installed: apt-get install {package}")


def _find_mysql() -> str | None:
    """Return the path of MySQL's server. MariaDB installs a program with the same name."""
    for program in _installed("mysqld"):
        result = subprocess.run([program, "--no-defaults", "--version"], capture_output=True, check=False)
        if b"-MariaDB" not in result.stdout:
            return os.path.realpath(program)  # the server finds its other files relative to this path
    return None


def _postgresql_binaries() -> Path:
    """Return the binary directory of the newest PostgreSQL that is on the PATH or in `_POSTGRESQL_FOLDERS`."""

    def version(initdb: Path) -> list[int]:
        output = subprocess.run([initdb, "--version"], capture_output=True, text=True, check=False).stdout
        return [int(number) for number in re.findall(r"\d+", output)[:2]]

    candidates: list[Path] = []
    for folder in _POSTGRESQL_FOLDERS:
        candidates += map(Path, glob.glob(f"{folder}/initdb"))
    # Also consider the version on the PATH. If there is no candidate so far, `_binary` finds one or raises the error.
    if not candidates or shutil.which("initdb"):
        candidates.append(Path(_binary("initdb", package="postgresql")).resolve())
    newest = max(candidates, key=version) if len(candidates) > 1 else candidates[0]
    return newest.parent


def _descendants(pid: int) -> Iterator[int]:
    """Yield all descendants of a process. The process must be stopped, so that it cannot start new children."""
    parents = _live_processes()
    family = [pid]
    for parent in family:  # the loop also visits the children that it appends
        family += [child for child, its_parent in parents.items() if its_parent == parent]
    yield from family[1:]


def _live_processes() -> dict[int, int]:
    """Return a mapping from the id of every process, except zombies, to the id of its parent."""
    if sys.platform == "linux":  # small containers have no `ps`
        rows = []
        for folder in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                # The format is "pid (name) state ppid ...". The name may contain parentheses, so split at the last one.
                after_name = (folder / "stat").read_text().rpartition(")")[2]
                state_and_parent = after_name.split()[:2]
                rows.append([folder.name, *state_and_parent])
    else:
        command = ["/bin/ps", "-A", "-o", "pid=", "-o", "state=", "-o", "ppid="]
        rows = [line.split() for line in subprocess.check_output(command, text=True).splitlines()]
    # The states "Z" (zombie) and "X" (dead) mean that the process has exited.
    return {int(pid): int(parent) for pid, state, parent in rows if state[0] not in "ZX"}


def _wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _STOP_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError("processes of a killed server still exist")
        time.sleep(0.002)  # poll, because the kernel does not notify us
