"""
Identifying, watching and signalling processes.

This module has three main parts:

* `is_member_supported` says whether this system can run a member.
* `identify_process` and `ProcessWatcher` let a member notice at once that an application on its host has exited. They
  use an *identity* instead of a bare process id, which can be reused, and means nothing on another host.
* `stop_and_user_signals` and `process_tree` let `coordlib locks run` stop the command that it runs under a lock.
"""

from __future__ import annotations

import ctypes
import os
import select
import signal
import sys
from contextlib import suppress
from typing import Final

from coordlib.errors import ConfigError

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]


_START_TIME_FIELD: Final = 19  # the index of the start time among the fields that `_stat_after_command` returns

_session_pid: int | None = None  # see `set_session_process`


def is_member_supported() -> bool:
    """Return True if this operating system has the calls that a member with a data directory needs."""
    return fcntl is not None and hasattr(os, "fork")


def check_member_is_supported() -> None:
    """Raise `ConfigError` if a member cannot run on this operating system."""
    if not is_member_supported():
        raise ConfigError(
            "a member needs Linux or macOS. On Windows, run this program in WSL (`wsl --install`). Without WSL, you "
            "can use `pytest --coordlib-local` for tests within one process, coordlib.local() for experiments, or "
            "COORDLIB_MODE=client to reach members that run elsewhere"
        )


def identify_process(pid: int) -> str:
    """
    Return a string that uniquely identifies a running process across hosts and containers.

    It consists of the process id, the kernel's boot id, and on Linux the pid namespace and the start time of the
    process. The result is empty if the process cannot be identified.
    """
    with suppress(OSError, ValueError, IndexError):
        if sys.platform == "darwin":
            os.kill(pid, 0)  # this raises if there is no such process
            return f"{pid} {boot_id()}"
        # If these paths differ, /proc belongs to another pid namespace, and /proc/PID would be an unrelated process.
        if os.path.samefile("/proc/self", f"/proc/{os.getpid()}"):
            start_time = int(_stat_after_command(pid).split()[_START_TIME_FIELD])
            return f"{pid} {boot_id()} {os.readlink('/proc/self/ns/pid')} {start_time}"
    return ""


def identify_session_process() -> str:
    """Return the identity of the process whose exit ends the sessions of this one. That is normally this process."""
    return identify_process(_session_pid or os.getpid())


def set_session_process(pid: int | None) -> None:
    """Make `identify_session_process` name a process that outlives this one, or this one again if `pid` is None."""
    global _session_pid
    _session_pid = pid


def boot_id() -> str:
    """
    Return the kernel's boot id, which changes every time the machine restarts.

    Raises:
        OSError: The system does not provide one.
    """
    if sys.platform == "darwin":
        return _darwin_boot_id()
    with open("/proc/sys/kernel/random/boot_id", encoding="utf-8") as file:
        return file.read().strip()


def _darwin_boot_id() -> str:
    value = ctypes.create_string_buffer(64)
    size = ctypes.c_size_t(64)
    sysctlbyname = getattr(ctypes.CDLL(None), "sysctlbyname", None)
    if sysctlbyname is not None:
        has_failed = sysctlbyname(b"kern.bootsessionuuid", value, ctypes.byref(size), None, ctypes.c_size_t(0))
        if not has_failed:
            return value.value.decode()
    raise OSError("kern.bootsessionuuid cannot be read")


class ProcessWatcher:
    """
    A monitor that reliably detects when processes on this host exit. Not thread-safe.

    Invariant: `ended` reports only processes that were running with exactly the given identity when `watch` was called,
    and have exited since. A reused process id can hide an exit, but can never cause a false report.

    Where possible it uses a *pidfd*, a Linux file descriptor that refers to one process and becomes readable when that
    process exits. Otherwise it checks whether the process id still exists.
    """

    def __init__(self) -> None:
        self._by_descriptor: dict[int, str] = {}  # pidfd -> identity
        self._by_pid: dict[int, str] = {}  # pid -> identity, for the processes that have no pidfd
        self._watched: set[str] = set()  # the identities in both dicts
        self._poll = select.poll() if hasattr(os, "pidfd_open") else None

    def __bool__(self) -> bool:
        """Return True if any process is being watched."""
        return bool(self._watched)

    def watch(self, identity: str) -> bool:
        """
        Start watching a process. Return False if it is not running on this host.

        `identity` is a result of `identify_process`, which may have come from another host.
        """
        pid_text = identity.partition(" ")[0]
        if identity in self._watched:
            return True
        is_valid_pid = pid_text.isascii() and pid_text.isdecimal() and len(pid_text) < 10  # it must fit in a C int
        if not is_valid_pid:
            return False
        pid = int(pid_text)
        descriptor = None
        if self._poll is not None:
            with suppress(OSError):  # an old kernel, a sandbox, or no such process
                descriptor = os.pidfd_open(pid)
        # Compare only after opening the pidfd. Otherwise the id could be reused in between, by another process.
        if identify_process(pid) != identity:
            if descriptor is not None:
                os.close(descriptor)
            return False
        self._watched.add(identity)
        if self._poll is None or descriptor is None:
            self._by_pid[pid] = identity
        else:
            self._by_descriptor[descriptor] = identity
            self._poll.register(descriptor, select.POLLIN)
        return True

    def ended(self) -> list[str]:
        """Return the identities of the watched processes that have exited since the last call, without blocking."""
        exited = [self._by_pid.pop(pid) for pid in list(self._by_pid) if is_gone(pid)]
        if self._poll is not None:
            for descriptor, events in self._poll.poll(0):
                self._poll.unregister(descriptor)
                identity = self._by_descriptor.pop(descriptor)
                # POLLNVAL means that other code has closed our descriptor, which says nothing about the process.
                if not events & select.POLLNVAL:
                    os.close(descriptor)
                    exited.append(identity)
        self._watched.difference_update(exited)
        return exited

    def close(self) -> None:
        while self._by_descriptor:
            descriptor, _identity = self._by_descriptor.popitem()
            os.close(descriptor)


def stop_and_user_signals() -> list[int]:
    """Return the signals that `coordlib locks run` forwards to its command. Raise `ConfigError` on Windows."""
    if sys.platform == "win32":
        raise ConfigError("running a command under a lock needs the signals of Linux or macOS")
    return [signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2]


def seed_c_random() -> None:
    """
    Seed the C library's `rand()`, which otherwise returns the same numbers in every process.

    ZeroMQ numbers its connections with it. Do nothing on Windows.
    """
    if sys.platform != "win32":
        ctypes.CDLL(None).srand(ctypes.c_uint(int.from_bytes(os.urandom(4))))


def process_tree(root: int | None, earlier: set[int], *, include_daemons: bool) -> set[int]:
    """
    Return the process ids of `root` and, on Linux, of its descendants.

    Args:
        root: The id of the process, or None if it has exited.
        earlier: The result of the previous call. A process whose parent has exited can no longer be found from `root`,
            so the search also starts from each of these that is still running.
        include_daemons: If False, do not start from those in `earlier` that have left our session (see setsid(2)), as
            a daemon does.
    """
    if sys.platform != "linux":
        return set() if root is None else {root}
    tree = set()
    pending = [] if root is None else [root]
    for pid in earlier:
        with suppress(OSError):
            if include_daemons or os.getsid(pid) == os.getsid(0):
                pending.append(pid)
    while pending:
        pid = pending.pop()
        with suppress(OSError):  # it has just exited
            is_zombie = _stat_after_command(pid).startswith(b" Z")
            if pid not in tree and not is_zombie:
                tree.add(pid)
                pending += children_of(pid)
    return tree


def children_of(pid: int) -> set[int]:
    """Return the ids of a process's children. The result is empty on other systems than Linux."""
    children: set[int] = set()
    with suppress(OSError):  # it has just exited
        for thread in os.listdir(f"/proc/{pid}/task"):
            children.update(map(int, _read_proc(f"{pid}/task/{thread}/children").split()))
    return children


def _stat_after_command(pid: int) -> bytes:
    """
    Return the fields of /proc/PID/stat that follow the command's name, beginning with a space and the process's state.

    The file reads like `42 (name) S 1 ...`. The name may contain spaces and parentheses, so split at the last ")".
    """
    _, _, fields = _read_proc(f"{pid}/stat").rpartition(b")")
    return fields


def _read_proc(path: str) -> bytes:
    with open(f"/proc/{path}", "rb") as file:
        return file.read()


def is_gone(pid: int) -> bool:
    """
    Return True if no process, not even a zombie, has this id.

    Do not use this on Windows, where signal 0 is Ctrl-C.
    """
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False
