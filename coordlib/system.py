"""
All that depends on the operating system. The rest of coordlib asks this module, and never tests for a platform.

Importing it works everywhere. What a system lacks is refused when it is used.
"""

from __future__ import annotations

import os
import select
import sys
from contextlib import suppress
from typing import Final

from coordlib.errors import ConfigError

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

__all__ = ["ProcessWatcher", "check_member_is_supported", "identify_process", "try_lock", "unlock"]


def check_member_is_supported() -> None:
    """
    Raises:
        ConfigError: A member cannot run on this system.
    """
    if fcntl is None or not hasattr(os, "fork"):
        raise ConfigError(
            "a member needs Linux or macOS. On this system, use coordlib.local() for development and tests, or "
            "coordlib.connect() to reach members that run elsewhere"
        )


# -- file locks --------------------------------------------------------------------------------------------


def try_lock(descriptor: int, *, is_shared: bool = False) -> bool:
    """Lock a file with flock(2), without waiting. False: somebody else has a lock that conflicts."""
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def unlock(descriptor: int) -> None:
    """End a lock, also for forked children that have inherited the descriptor."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)


# -- processes ---------------------------------------------------------------------------------------------

_START_TIME_FIELD: Final = 19  # of /proc/PID/stat, counted from the field after the command


def identify_process(pid: int) -> str:
    """
    A text that names a running process among those of all hosts and containers. "": it cannot be identified.

    It has the process id, the boot of the kernel, and on Linux the pid namespace and the start time of the process.
    """
    with suppress(OSError, ValueError, IndexError):
        if sys.platform == "darwin":
            os.kill(pid, 0)
            return f"{pid} {_darwin_boot_id()}"
        if int(os.readlink("/proc/self")) == os.getpid():  # otherwise /proc shows another pid namespace
            with open(f"/proc/{pid}/stat", "rb") as file:
                start_time = int(file.read().rpartition(b")")[2].split()[_START_TIME_FIELD])
            return f"{pid} {boot_id()} {os.readlink('/proc/self/ns/pid')} {start_time}"
    return ""


def boot_id() -> str:
    """
    Identifies this boot of a Linux kernel.

    Raises:
        OSError: The system does not tell.
    """
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
        return file.read().strip()


def _darwin_boot_id() -> str:
    import ctypes

    value, size = ctypes.create_string_buffer(64), ctypes.c_size_t(64)
    call = getattr(ctypes.CDLL(None), "sysctlbyname", None)
    if call is None or call(b"kern.bootsessionuuid", value, ctypes.byref(size), None, ctypes.c_size_t(0)):
        raise OSError("kern.bootsessionuuid cannot be read")
    return value.value.decode()


class ProcessWatcher:
    """
    Proves that processes of this host have ended. For one thread.

    Invariant: `ended` names only a process that ran under this very identity when `watch` was called, and has exited since.
    A process id that is used again can only hide an end.
    """

    def __init__(self) -> None:
        self._by_descriptor: dict[int, str] = {}  # pidfd -> identity
        self._by_pid: dict[int, str] = {}  # where there are no pidfds
        self._watched: set[str] = set()
        self._poll = select.poll() if hasattr(os, "pidfd_open") else None

    def __bool__(self) -> bool:
        return bool(self._watched)

    def watch(self, identity: str) -> None:
        """Watch a process, if it runs here. `identity` is from `identify_process`, perhaps of another host."""
        number = identity.partition(" ")[0]
        if identity in self._watched or not (number.isascii() and number.isdecimal() and len(number) < 10):
            return
        pid, descriptor = int(number), None
        if self._poll is not None:
            with suppress(OSError):  # an old kernel, a sandbox, or no such process
                descriptor = os.pidfd_open(pid)
        if identify_process(pid) != identity:  # after the open: so the descriptor is of this process
            if descriptor is not None:
                os.close(descriptor)
            return
        self._watched.add(identity)
        if self._poll is None or descriptor is None:
            self._by_pid[pid] = identity
        else:
            self._by_descriptor[descriptor] = identity
            self._poll.register(descriptor, select.POLLIN)

    def ended(self) -> list[str]:
        """The watched processes that have ended since the last call. Does not wait."""
        found = [self._by_pid.pop(pid) for pid in list(self._by_pid) if _is_gone(pid)]
        if self._poll is not None:
            for descriptor, events in self._poll.poll(0):
                self._poll.unregister(descriptor)
                identity = self._by_descriptor.pop(descriptor)
                if not events & select.POLLNVAL:  # somebody has closed the descriptor: that proves nothing
                    os.close(descriptor)
                    found.append(identity)
        self._watched.difference_update(found)
        return found

    def close(self) -> None:
        while self._by_descriptor:
            os.close(self._by_descriptor.popitem()[0])


def _is_gone(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False
