"""
One member for all processes of a host: a member belongs to its directory, not to a process.

`member_driver` tries to take the lock of the directory. The process that gets it runs the member, and also listens at a
local socket in the directory. All others attach to that socket as clients.

::

    lock is free ──▶ HostDriver: the member runs on a thread of this process
         │    └────▶ AttachedDriver, and a process for the member   isolation="process"
    lock is taken ─▶ AttachedDriver ──the host has ended──▶ the one that gets the lock starts a process for the member

So a member moves at most once while processes come and go. Their sessions and grants survive the move: these are
replicated state, and clients connect again. Two more files in the directory belong to this module: `socket`, and
`attached`, which attached processes lock together. The process of a member ends when nobody has locked it for a while.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import subprocess
import sys
import sysconfig
import time
from dataclasses import asdict
from functools import partial
from itertools import filterfalse
from typing import IO, Any, Final

from coordlib import fork
from coordlib.config import MemberSettings
from coordlib.errors import CoordError, StartError
from coordlib.machine import commands
from coordlib.node.client import ClientKernel
from coordlib.node.client_driver import ClientDriver
from coordlib.node.driver import Driver, MemberDriver, log
from coordlib.sharding import counts_in, directory_of, place_of
from coordlib.storage.base import check_identity
from coordlib.storage.files import DirectoryLocked, PosixFileSystem, PosixLock
from coordlib.storage.identity import IDENTITY_NAME, read_identity
from coordlib.storage.segments import LOCK_NAME, SegmentStorage

__all__ = [
    "AttachedDriver",
    "HostDriver",
    "check_shards",
    "is_anybody_attached",
    "make_shard_directories",
    "member_driver",
    "open_presence",
    "storage_of",
]

LOOK_MS: Final = 250
"""How often an attached process looks for a free lock while its member does not answer."""

AGAIN_MS: Final = 10_000
"""When a process for the member could not start, the next attempt comes after this time."""


def member_driver(settings: MemberSettings, *, in_own_process: bool) -> Driver:
    """
    Host the member here if no other process does, else attach to it. Its `data_dir` must be set.

    Raises:
        StartError: The directory belongs to another node or cluster.
    """
    try:
        lock = _take_lock(settings)
    except DirectoryLocked:
        return AttachedDriver(settings)
    except OSError:
        return HostDriver(settings, None)  # its storage will meet the same error, and explain it
    assert settings.data_dir is not None
    with open_presence(settings.data_dir) as presence:
        # Workers of a server replace each other: a new one that became the host would soon end, too.
        in_own_process = in_own_process or is_anybody_attached(presence)
    return AttachedDriver(settings, lock) if in_own_process else HostDriver(settings, lock)


def check_shards(directory: str, count: int) -> None:
    """
    Raises:
        StartError: The member of this directory has run with another number of shards, or has lost one.
    """
    paths = [directory_of(directory, index, count) for index in range(count)]
    try:
        names = os.listdir(directory)
    except OSError:
        return  # it is new, or its storage will explain the error
    for found in (counts_in(names) | ({1} if IDENTITY_NAME in names else set())) - {count}:
        raise StartError(
            f"{directory} belongs to a cluster with shards={found}, not with shards={count}. The number is fixed when a "
            f"cluster forms: give shards={found}. Only if this member has never joined a cluster, empty the directory",
            path=directory,
        )
    if any(os.path.exists(f"{path}/{IDENTITY_NAME}") for path in paths):
        for path in filterfalse(os.path.isdir, paths):
            raise StartError(
                f"{path} is missing, but other shards of this member have data. An empty shard could give the same tokens "
                f"again. Put it back. Or empty {directory}, and run `coordlib members replace` or `coordlib restore`",
                path=path,
            )


def make_shard_directories(directory: str, count: int) -> None:
    """Invariant: all shards have a directory before the first one has data. Raises as `check_shards`."""
    check_shards(directory, count)
    if count > 1:
        try:
            for index in range(count):
                PosixFileSystem().make_directory(directory_of(directory, index, count))
        except OSError as error:
            raise StartError(
                f"{directory} cannot be written: {error}. Correct data_dir", path=directory
            ) from error


def _take_lock(settings: MemberSettings) -> PosixLock:
    assert settings.data_dir is not None
    files = PosixFileSystem()
    if settings.group and not os.path.isdir(settings.data_dir):
        make_shard_directories(os.path.dirname(settings.data_dir), place_of(settings.group)[1])
    files.make_directory(settings.data_dir)
    return files.lock(f"{settings.data_dir}/{LOCK_NAME}")


def storage_of(settings: MemberSettings, lock: PosixLock | None = None) -> SegmentStorage:
    """The log in `data_dir`. It takes the lock of the directory itself, unless it gets it."""
    assert settings.data_dir is not None
    return SegmentStorage(
        PosixFileSystem(lock),
        settings.data_dir,
        node_id=settings.node,
        cluster_name=settings.cluster,
        new_disk_id=os.urandom(16),
        segment_size_bytes=settings.segment_size_bytes,
    )


class HostDriver(MemberDriver):
    """Runs the member in this process, for all processes of this host."""

    def __init__(self, settings: MemberSettings, lock: PosixLock | None) -> None:
        super().__init__(settings, partial(storage_of, settings, lock), also_bind=settings.local_endpoint)
        self._lock = lock

    def _close(self) -> None:
        super()._close()
        if self._lock is not None:
            self._lock.release()  # if the storage did not get so far


class AttachedDriver(ClientDriver):
    """
    The client of a member that another process of this host runs.

    Args:
        lock: Of the member's directory: start a process for the member. None: there is a host.
    """

    def __init__(self, member: MemberSettings, lock: PosixLock | None = None) -> None:
        super().__init__(member.for_client(f"{member.node}.{os.getpid()}"))
        self._member = member
        self._lock = lock
        self._look_ms = 0
        self._presence: IO[bytes] | None = None
        self._answer: IO[bytes] | None = None  # of a process that this one has started
        self._problem = ""  # why this process could not start one for the member when it last looked

    def _open(self) -> None:
        directory = self._member.data_dir
        assert directory is not None
        if self._lock is None:
            self._check_directory(directory)
        self._attend()
        super()._open()

    def _attend(self) -> None:
        """Let the member's process see that this one is attached."""
        before = self._presence
        if before is not None and os.fstat(before.fileno()).st_nlink:
            return
        assert self._member.data_dir is not None
        self._presence = open_presence(self._member.data_dir)
        fcntl.flock(self._presence, fcntl.LOCK_SH)
        if before is not None:
            before.close()  # its directory was removed, and this is a new one

    def _check_directory(self, directory: str) -> None:
        files = PosixFileSystem()
        if IDENTITY_NAME in files.names(directory):  # it is missing while the host creates it
            check_identity(
                read_identity(files, directory), directory, self._member.node, self._member.cluster
            )

    def _resources(self) -> list[Any]:
        return [self._presence, self._answer, *super()._resources()]

    def _carry_out(self, kernel: ClientKernel, now: int) -> None:
        super()._carry_out(kernel, now)
        links = self._links
        assert links is not None
        if self._stop_deadline_ms is not None:
            return
        if self._answer is None and links.is_connected(self._member.node):
            return
        if now >= self._look_ms:
            self._look_ms = now + LOOK_MS
            self._look(now)
        links.deadline = min(links.deadline, self._look_ms)

    def _look(self, now: int) -> None:
        """
        Start a process for the member if there is no host, and hear from it whether it could start.

        Raises:
            CoordError: It could not, and this node has not started yet.
        """
        try:
            if self._answer is not None:
                self._hear(self._answer)
                return
            self._lock = self._lock or _take_lock(self._member)  # kept here for a fork at this moment
            try:
                self._attend()
                with fork.starting:
                    self._answer = _start_process(self._member, self._lock)
            finally:
                self._lock.hand_over()
                self._lock = None
        except DirectoryLocked as error:
            self._problem = f"{self._member.data_dir}: {error}"  # or it is about to host it
        except (CoordError, OSError) as error:
            if not self._started.is_set():
                raise error if isinstance(error, CoordError) else StartError(str(error)) from error
            self._problem = str(error)
            self._look_ms = now + AGAIN_MS
            log.critical(
                "%s: the member of this host could not start: %s. Its applications use the other members",
                self._member.node,
                error,
                extra={"event": "node.not-hosted"},
            )

    def _hear(self, pipe: IO[bytes]) -> None:
        line = pipe.read()
        if line is None:
            return  # it is still opening its files
        pipe.close()
        self._answer = None
        if not line:
            raise StartError("the member's process has ended: see its messages on standard error")
        answer = json.loads(line)
        if "error" in answer:
            reply = commands.encode_coded_error(answer["error"], answer["message"])
            raise commands.error_reply(reply) or StartError(answer["message"])

    def _why_no_quorum(self) -> list[str]:
        reasons, links = super()._why_no_quorum(), self._links
        if self._problem and links is not None and not links.is_connected(self._member.node):
            reasons.append(f"the member of this host does not answer: {self._problem}")
        return reasons

    def after_fork_in_child(self) -> None:
        super().after_fork_in_child()
        for file in (self._presence, self._answer):
            if file is not None:
                file.close()

    def wait_for_member(self, timeout_seconds: float) -> None:
        """After the stop: if nobody else is attached to the process of a shard, wait until it has ended."""
        assert self._member.data_dir is not None
        end = time.monotonic() + timeout_seconds
        with contextlib.suppress(CoordError, OSError), open_presence(self._member.data_dir) as presence:
            while time.monotonic() < end and not is_anybody_attached(presence):
                with contextlib.suppress(DirectoryLocked):
                    _take_lock(self._member).release()
                    return
                time.sleep(0.02)

    def stats(self, timeout_seconds: float = 5.0) -> dict[str, Any]:
        """The status of the member, and under "client" that of this process."""
        status = dict(self.ask_status(timeout_seconds, only=self._member.node).get(self._member.node, {}))
        status["client"] = super().stats(timeout_seconds)
        return status


def open_presence(directory: str) -> IO[bytes]:
    """
    Open the file that attached processes lock together.

    Raises:
        StartError: The system refuses it.
    """
    try:
        return open(f"{directory}/attached", "ab")
    except OSError as error:
        raise StartError(
            f"{directory}/attached cannot be opened: {error.strerror}", path=directory
        ) from error


def is_anybody_attached(presence: IO[bytes]) -> bool:
    """Whether a process is attached to the member of this directory."""
    try:
        fcntl.flock(presence, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    fcntl.flock(presence, fcntl.LOCK_UN)
    return False


_PROGRAM: Final = """
import os, sys
if os.fork():
    os._exit(0)  # so the application need not wait for the other one
sys.path = sys.argv[3:]
from coordlib.node.process import main
main(int(sys.argv[1]), int(sys.argv[2]))
"""


def _start_process(settings: MemberSettings, lock: PosixLock) -> IO[bytes]:
    """Start a process for the member, which inherits the lock. Returns the pipe for its answer, see `process.main`."""
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    answer = os.fdopen(reader, "rb", buffering=0)
    try:
        subprocess.run(
            # -P: without the modules in the working directory, which the application may not use.
            [_interpreter(), "-P", "-c", _PROGRAM, str(lock.fileno()), str(writer), *map(str, sys.path)],
            input=json.dumps(asdict(settings)).encode() + b"\n",
            stdout=subprocess.DEVNULL,
            pass_fds=(lock.fileno(), writer),
            start_new_session=True,  # signals for the application's group do not reach it
            check=True,
        )
    except subprocess.CalledProcessError as error:
        answer.close()
        raise StartError(f"the member's process could not start: {error}") from error
    finally:
        os.close(writer)
    return answer


def _interpreter() -> str:
    """
    The path of Python. In a server that embeds Python, `sys.executable` is the server.

    Raises:
        StartError: There is none.
    """
    name = f"python{sysconfig.get_python_version()}"
    known = (sys.executable, getattr(sys, "_base_executable", ""), f"{sys.exec_prefix}/bin/{name}")
    for path in (*known, f"{sysconfig.get_config_var('BINDIR')}/{name}"):
        if path and re.match("python|pypy", os.path.basename(path), re.I) and os.access(path, os.X_OK):
            return path
    raise StartError(f"no Python interpreter was found to run the member's process: is {name} installed?")
