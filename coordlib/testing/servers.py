"""
The life cycle that all temporary servers share: create a directory, start a process in it, kill it, and remove it all.

`databases` and `etcd` have the subclasses for particular servers.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path
from typing import Self

from coordlib.errors import StartError, UsageError
from coordlib.testing.programs import ServerMissing

__all__ = ["DatabaseServer", "TemporaryServers"]

_START_SECONDS_MAX = 60.0
_STOP_SECONDS_MAX = 30.0
_LOG_END_CHARACTERS = 4000
_PARENT_CHARACTERS_MAX = 60
"""The maximum length of the parent directory's path. The path of a Unix socket is limited to 103 bytes on macOS."""

# This launcher asks Linux to kill it when its parent exits, and then executes the server. A preexec_fn is unsuitable,
# because Python would run fork hooks, in which an interrupt is lost and may leave `logging` permanently locked.
# Its arguments are: PARENT_PID [UID GID] -- PROGRAM [ARGUMENT...]
#
# It changes the user first, because that would cancel the request to be killed. It then checks that the parent has not
# already exited. Finally, it restores the two signals that Python ignores, which the server would otherwise ignore too.
_LAUNCHER_SOURCE = f"""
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


class TemporaryServers(ABC):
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


class DatabaseServer(TemporaryServers):
    """
    The base class for a temporary server process and its directory.

    The constructor creates a directory that contains an empty database. A `with` block starts the server on entry and
    closes it on exit. This class is not thread-safe.

    Raises:
        ServerMissing: The constructor found that the server is not installed. Nothing was created.
        StartError: The constructor or `start` failed, and no process is left running. The message includes the end of
            the server's log.
    """

    users: tuple[str, ...] | None = ()
    """
    The names of the system users to try when root starts the server.

    The server runs as the first of them that exists, or else as `nobody`. If this is None, the server runs as root.
    """

    def __init__(self, parent: str | None = None) -> None:
        self._user = None if self.users is None else _unprivileged_user(self.users)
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

    def _free_leftovers(self) -> None:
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
        _wait_until_gone(family)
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
        self._free_leftovers()
        shutil.rmtree(self.directory, ignore_errors=True)

    def _spawn(self, command: list[str], output: int) -> subprocess.Popen[bytes]:
        """Start `command` through the launcher, and send everything that it prints to the descriptor `output`."""
        user = self._user
        ids = [] if user is None else [user.pw_uid, user.pw_gid]
        arguments = [os.getpid(), *ids, "--", *command]
        return subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _LAUNCHER_SOURCE, *map(str, arguments)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=self.directory,
            start_new_session=True,
        )

    def _run_setup(self, command: list[str]) -> None:
        """Run a set-up program such as initdb until it exits, and raise `StartError` if it fails."""
        with self._log.open("ab") as log:
            self._process = self._spawn(command, log.fileno())
        try:
            code = self._process.wait(_START_SECONDS_MAX)
        finally:
            self.kill()  # in case of an interrupt or a timeout
        if code:
            raise StartError(f"{command[0]} failed ({code}):\n{self._log_end()}")


# -- choosing a user and a directory ---------------------------------------------------------------


def _unprivileged_user(names: tuple[str, ...]) -> pwd.struct_passwd | None:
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


# -- finding a server's processes ------------------------------------------------------------------


def _descendants(pid: int) -> Iterator[int]:
    """Yield all descendants of a process. The process must be stopped, so that it cannot start new children."""
    parents = _parents_of_live_processes()
    family = [pid]
    for parent in family:  # the loop also visits the children that it appends
        family += [child for child, its_parent in parents.items() if its_parent == parent]
    yield from family[1:]


def _parents_of_live_processes() -> dict[int, int]:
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


def _wait_until_gone(pids: list[int]) -> None:
    deadline = time.monotonic() + _STOP_SECONDS_MAX
    while not _parents_of_live_processes().keys().isdisjoint(pids):
        if time.monotonic() > deadline:
            raise RuntimeError("processes of a killed server still exist")
        time.sleep(0.002)  # poll, because the kernel does not notify us
