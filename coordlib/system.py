"""
All that depends on the operating system. The rest of coordlib asks this module, and never tests for a platform.

Importing it works everywhere. What a system lacks is refused when it is used.
"""

from __future__ import annotations

import errno
import functools
import os
import select
import signal
import socket
import struct
import sys
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, Final, TypeVar

from coordlib import fork
from coordlib.errors import ConfigError

try:
    import fcntl
    import pwd
    import resource
except ImportError:  # Windows
    fcntl = pwd = resource = None  # type: ignore[assignment]

__all__ = [
    "CAN_SHARE_PORTS",
    "CLOCK",
    "HAS_USER_IDS",
    "POLLIN",
    "POLLOUT",
    "ProcessWatcher",
    "SqliteLock",
    "Waker",
    "allocate",
    "boot_id",
    "check_member_is_supported",
    "describe_user",
    "duplicate_socket",
    "dying_with_this_process",
    "file_system_of",
    "identify_network",
    "identify_process",
    "identify_socket",
    "is_gone",
    "is_only_user",
    "is_own_host",
    "monotonic_ms",
    "nanosecond_clock",
    "open_descriptors",
    "open_files_max",
    "open_poll",
    "open_selector",
    "process_tree",
    "raise_limit",
    "read_byte_count",
    "read_traffic",
    "short_socket_path",
    "stop_and_user_signals",
    "sync",
    "sync_data",
    "sync_directory",
    "try_lock",
    "unlock",
    "user_name",
    "with_reserve",
]

T = TypeVar("T")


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


HAS_USER_IDS: Final = hasattr(os, "geteuid")


def describe_user(uid: int) -> str:
    """Return the name of a user, or the id if the user has no name, as is common in containers."""
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return str(uid)


def user_name() -> str:
    """The user of this process, for messages."""
    return (
        os.environ.get("USERNAME", "?")
        if sys.platform == "win32"
        else os.environ.get("USER") or f"uid {os.getuid()}"
    )


# -- clocks ------------------------------------------------------------------------------------------------

CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", -1))
"""
The clock that goes on while the machine is suspended: a lease must run out then as well.

On Linux that is CLOCK_BOOTTIME, on macOS CLOCK_MONOTONIC. -1 on Windows, where `time.monotonic` goes on.
"""


def monotonic_ms() -> int:
    """Whole milliseconds of `CLOCK`, rounded down. It never goes back, and its origin means nothing."""
    return (time.monotonic_ns() if CLOCK < 0 else time.clock_gettime_ns(CLOCK)) // 1_000_000


def nanosecond_clock() -> Callable[[], int]:
    """A function that reads `CLOCK` in nanoseconds. It takes half the time of a Python function."""
    return time.monotonic_ns if CLOCK < 0 else functools.partial(time.clock_gettime_ns, CLOCK)


# -- files -------------------------------------------------------------------------------------------------


def sync(descriptor: int) -> None:
    """Make a file durable, with all its metadata. On macOS, fsync(2) leaves it in the cache of the drive."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    else:
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Make the content and the size of a file durable."""
    if sys.platform == "linux":
        os.fdatasync(descriptor)
    else:
        sync(descriptor)


def sync_directory(path: str) -> None:
    """Make creates, renames and unlinks in a directory durable. Windows has no call for that, and runs no member."""
    if sys.platform != "win32":
        descriptor = with_reserve(lambda: os.open(path, os.O_RDONLY | os.O_DIRECTORY))
        try:
            sync(descriptor)
        finally:
            os.close(descriptor)


def allocate(descriptor: int, size: int) -> None:
    """Make a file at least this large, filled with zeros. On Linux, also reserve the space, if the file system can."""
    if sys.platform == "linux":
        try:
            os.posix_fallocate(descriptor, 0, size)
            return
        except OSError as exc:
            if exc.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                raise  # this file system can reserve space, but has none
    os.ftruncate(descriptor, max(size, os.fstat(descriptor).st_size))


def is_only_user(descriptor: int) -> bool:
    """Whether it is certain that nobody else has this file open. Linux refuses a write lease otherwise."""
    if sys.platform == "linux":
        with suppress(OSError):
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
            return True
    return False


def file_system_of(directory: str) -> str:
    """The type of a directory's file system, such as "ext4". "": the system does not tell."""
    try:
        with open("/proc/mounts", encoding="utf-8", errors="replace") as file:
            kinds = {point: kind for _, point, kind, *_ in map(str.split, file)}
    except OSError:
        return ""
    path = os.path.realpath(directory)
    while path not in kinds and path != os.path.dirname(path):
        path = os.path.dirname(path)
    return kinds.get(path, "")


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


class SqliteLock:
    """
    Keeps all other connections from an SQLite file, until `close`. Open `uri` with locking_mode=EXCLUSIVE.

    It takes the place of SQLite's own locks. SQLite notes those in memory, so a forked child could never open the file.

    Raises:
        OSError: The file cannot be made, or is locked (BlockingIOError).
    """

    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)  # SQLite would let every user read it
        self.uri = "file:" + os.path.abspath(path).translate({ord(c): f"%{ord(c):02x}" for c in "%?#"})
        fork.register(self, is_kept=False)
        if fcntl is None:
            return  # no forks either
        self.uri += "?vfs=unix-none"
        try:
            if hasattr(fcntl, "F_OFD_SETLK"):  # on Linux, flock(2) would not keep the program sqlite3 out
                fcntl.fcntl(self._descriptor, fcntl.F_OFD_SETLK, struct.pack("h62x", fcntl.F_WRLCK))
            else:
                fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        """Idempotent."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    after_fork_in_child = close


# -- descriptors -------------------------------------------------------------------------------------------
#
# Connections of strangers must not stop the log. So a member raises its soft limit of open files, but leaves it a little
# below the hard one. If no descriptor is free, the log raises it to the hard limit for the moment in which it opens a file.
# Connections come in on another thread, and can take only a few in that moment.

_DESCRIPTORS_WANTED: Final = 65_536
_DESCRIPTORS_OF_MACOS: Final = (
    10_240  # OPEN_MAX: its kernel may refuse more, although the hard limit is infinite
)
_DESCRIPTORS_RESERVED: Final = 32

_limit_lock: Final = fork.PerProcess(threading.RLock)  # for the time during which the limit is raised


def open_files_max() -> int:
    """The hard limit of open files. `sys.maxsize` if there is none."""
    hard = -1 if resource is None else resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return sys.maxsize if hard < 0 else hard


def raise_limit() -> int:
    """Let this process open many files if the system allows it, and leave a reserve. Return the new limit."""
    if resource is None:
        return _DESCRIPTORS_WANTED
    with _limit_lock.get():
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        for wanted in (_DESCRIPTORS_WANTED, _DESCRIPTORS_OF_MACOS):
            limit = min(max(soft, wanted), open_files_max() - _DESCRIPTORS_RESERVED)
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                return limit
        return soft


def with_reserve(open_one: Callable[[], T]) -> T:
    """
    Open a descriptor. If no other is free, take one of the reserve.

    Raises:
        OSError: From `open_one`.
    """
    try:
        return open_one()
    except OSError as exc:
        if exc.errno != errno.EMFILE or resource is None:
            raise
    with _limit_lock.get():
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        with suppress(ValueError):  # macOS refuses an infinite limit
            raised = soft + _DESCRIPTORS_RESERVED if hard == resource.RLIM_INFINITY else hard
            resource.setrlimit(resource.RLIMIT_NOFILE, (raised, hard))
        try:
            return open_one()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def open_descriptors() -> list[int]:
    """The descriptors of this process. Some may be closed again. Empty if the system does not tell."""
    for folder in ("/proc/self/fd", "/dev/fd"):
        with suppress(OSError):
            return [int(name) for name in os.listdir(folder)]
    return []


# -- sockets -----------------------------------------------------------------------------------------------

CAN_SHARE_PORTS: Final = sys.platform == "linux"
"""Whether the kernel distributes the connections of a TCP port among several listeners (SO_REUSEPORT)."""

_SOCKET_PATH_SIZE_MAX: Final = 103  # Linux allows 107 bytes, macOS 103
_TCP_INFO_TRAFFIC: Final = struct.Struct(
    "=120xQQ"
)  # tcpi_bytes_acked and tcpi_bytes_received, since Linux 4.1
_FIONREAD: Final = 0x541B


def short_socket_path(path: str, cleanup: ExitStack) -> str:
    """
    A path to the same Unix socket that is short enough for the system. It works until `cleanup` is closed.

    On Linux, a long path goes through a descriptor of its folder. Elsewhere it goes through a symbolic link in /tmp, where
    no other user can replace it.

    Raises:
        OSError: The path is long, and its folder does not exist.
    """
    if len(os.fsencode(path)) <= _SOCKET_PATH_SIZE_MAX:
        return path
    folder, name = os.path.split(os.path.abspath(path))
    if sys.platform == "linux":
        descriptor = os.open(folder, os.O_PATH | os.O_DIRECTORY)
        cleanup.callback(os.close, descriptor)
        return f"/proc/self/fd/{descriptor}/{name}"
    os.stat(folder)
    link = f"/tmp/coordlib-{os.urandom(8).hex()}"
    os.symlink(folder, link)
    cleanup.push(suppress(FileNotFoundError))  # the system cleans /tmp
    cleanup.callback(os.unlink, link)
    return f"{link}/{name}"


def identify_network() -> str:
    """Return a text that tells the network of this process from those of other containers, or "" if there are none."""
    with suppress(OSError):
        return os.readlink("/proc/self/ns/net")
    return ""


def is_own_host(host: str) -> bool:
    """Return whether one of the addresses of a host belongs to the network of this process. Waits for the name server."""
    with suppress(OSError):
        # As bytes, because for a str Python would import a codec in this thread.
        for family, kind, _, _, address in socket.getaddrinfo(host.encode(), 0, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)
                return True
    return False


def duplicate_socket(descriptor: int) -> socket.socket:
    """
    A new socket object for the same connection. On Windows, `os.dup` does not take a socket.

    Raises:
        OSError: The descriptor is closed, or is no socket.
    """
    duplicate = with_reserve(lambda: socket.dup(descriptor))
    try:
        return socket.socket(fileno=duplicate)
    except OSError:
        socket.close(duplicate)
        raise


def identify_socket(descriptor: int) -> int:
    """
    A number that tells a socket from the others, also from a later one with the same descriptor.

    It is the inode. Sockets of Windows, and TCP sockets of macOS, have none. Then it is a hash of the two addresses, which
    changes when the connection ends.

    Raises:
        OSError: The descriptor is closed.
    """
    if sys.platform != "win32" and (inode := os.fstat(descriptor).st_ino):
        return inode
    with ExitStack() as restore:
        if sys.platform != "win32":  # with a default timeout, a new socket object changes the mode
            restore.callback(os.set_blocking, descriptor, os.get_blocking(descriptor))
        view = socket.socket(fileno=descriptor)
        restore.callback(view.detach)
        addresses = [view.getsockname()]
        with suppress(OSError):  # not connected
            addresses.append(view.getpeername())
    return hash(tuple(addresses))


def read_traffic(connection: socket.socket) -> tuple[int, int] | None:
    """
    Return the number of bytes that a TCP peer has acknowledged and sent, or None if the system does not count them.

    Raises:
        OSError: The connection has ended.
    """
    if sys.platform == "linux":
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_TRAFFIC.size)
        if len(info) == _TCP_INFO_TRAFFIC.size:
            acknowledged, received = _TCP_INFO_TRAFFIC.unpack(info)
            return acknowledged, received
    return None


def read_byte_count(connection: socket.socket) -> int | None:
    """
    How many bytes have been read from a TCP connection, through any descriptor. None: the system does not count them.

    Raises:
        OSError: The connection has ended.
    """
    traffic = read_traffic(connection)
    if traffic is None:
        return None
    (waiting,) = struct.unpack("=i", fcntl.ioctl(connection.fileno(), _FIONREAD, bytes(4)))
    return int(traffic[1] - waiting)


# -- waiting for sockets -----------------------------------------------------------------------------------

POLLIN: Final[int] = getattr(select, "POLLIN", 1)
POLLOUT: Final[int] = getattr(select, "POLLOUT", 4)


def open_poll() -> Any:
    """A `select.poll` object, or a replacement. Its timeouts are in milliseconds."""
    return select.poll() if hasattr(select, "poll") else _PollBySelect()


def open_selector() -> Any:
    """A `select.epoll` object, or a replacement. Its timeouts are in seconds."""
    return select.epoll() if hasattr(select, "epoll") else _EpollByPoll()


class _PollBySelect:
    """The used methods of `select.poll`, over select(2). `poll` returns the events that were registered."""

    def __init__(self) -> None:
        self._events: dict[int, int] = {}
        self.register = self._events.__setitem__
        self.unregister = self._events.__delitem__

    def poll(self, timeout_ms: float | None) -> list[tuple[int, int]]:
        readable, writable, broken = select.select(
            [file for file, events in self._events.items() if events & POLLIN],
            [file for file, events in self._events.items() if events & POLLOUT],
            list(self._events),
            None if timeout_ms is None else timeout_ms / 1000,
        )
        return [(file, self._events[file]) for file in {*readable, *writable, *broken}]


class _EpollByPoll:
    """The used methods of `select.epoll`, over `open_poll`."""

    def __init__(self) -> None:
        self._poll = open_poll()
        self.register = self._poll.register
        self.unregister = self._poll.unregister

    def poll(self, timeout_seconds: float) -> Any:
        return self._poll.poll(timeout_seconds * 1000)

    def close(self) -> None:
        """There is nothing to close."""


class Waker:
    """
    Wakes a poll from another thread, with at most one system call for any number of wake-ups.

    Its descriptor becomes readable after `wake`, until `clear`. It is closed with the last reference, not
    earlier: a thread in `wake` while the transport closes must not write to a reused descriptor.
    """

    def __init__(self) -> None:
        self._is_pending = False
        self._write: Callable[[], object]
        self._read: Callable[[], object]
        closing = ExitStack()
        if hasattr(os, "eventfd"):
            self.fileno = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            closing.callback(os.close, self.fileno)
            self._write = functools.partial(os.eventfd_write, self.fileno, 1)
            self._read = functools.partial(os.read, self.fileno, 8)
        else:  # not a pipe: Windows can wait only for sockets
            reader, writer = map(closing.enter_context, socket.socketpair())
            for end in (reader, writer):
                end.setblocking(False)
            self.fileno = reader.fileno()
            self._write = functools.partial(writer.send, b"\1")
            self._read = functools.partial(reader.recv, 64)
        weakref.finalize(self, closing.close).atexit = False

    def wake(self) -> None:
        """Make the descriptor readable. Any thread may call it."""
        # Two threads may both see False. An extra write does no harm.
        if not self._is_pending:
            self._is_pending = True
            self._write()

    def clear(self) -> None:
        """Make the descriptor unreadable. Only the polling thread calls it."""
        # Reset the flag last. A wake-up before that is not written, which is safe: its caller has queued its
        # work already, and this poll returns to look for work.
        try:
            self._read()
        except BlockingIOError:
            pass
        self._is_pending = False


# -- processes ---------------------------------------------------------------------------------------------

_PR_SET_PDEATHSIG: Final = 1
_START_TIME_FIELD: Final = 19  # of /proc/PID/stat, counted from the field after the command


def identify_process(pid: int) -> str:
    """
    A text that names a running process among those of all hosts and containers. "": it cannot be identified.

    It has the process id, the boot of the kernel, and on Linux the pid namespace and the start time of the process.
    """
    with suppress(OSError, ValueError, IndexError):
        if sys.platform == "darwin":
            os.kill(pid, 0)
            return f"{pid} {boot_id()}"
        if os.path.samefile(
            "/proc/self", f"/proc/{os.getpid()}"
        ):  # otherwise /proc shows another pid namespace
            with open(f"/proc/{pid}/stat", "rb") as file:
                start_time = int(file.read().rpartition(b")")[2].split()[_START_TIME_FIELD])
            return f"{pid} {boot_id()} {os.readlink('/proc/self/ns/pid')} {start_time}"
    return ""


def boot_id() -> str:
    """
    Identifies this boot of the kernel.

    Raises:
        OSError: The system does not tell.
    """
    if sys.platform == "darwin":
        return _darwin_boot_id()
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

    def watch(self, identity: str) -> bool:
        """Watch a process, and return whether it runs here. `identity` is from `identify_process`, perhaps of another host."""
        number = identity.partition(" ")[0]
        if identity in self._watched:
            return True
        if not (number.isascii() and number.isdecimal() and len(number) < 10):
            return False
        pid, descriptor = int(number), None
        if self._poll is not None:
            with suppress(OSError):  # an old kernel, a sandbox, or no such process
                descriptor = os.pidfd_open(pid)
        if identify_process(pid) != identity:  # after the open: so the descriptor is of this process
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
        """The watched processes that have ended since the last call. Does not wait."""
        found = [self._by_pid.pop(pid) for pid in list(self._by_pid) if is_gone(pid)]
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


def stop_and_user_signals() -> list[int]:
    """Return the signals that a wrapper passes on to its command. Raise `ConfigError` on a system that lacks them."""
    if sys.platform == "win32":
        raise ConfigError("running a command under a lock needs the signals of Linux or macOS")
    return [signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2]


def dying_with_this_process() -> Callable[[], None] | None:
    """
    Return a `preexec_fn` that makes the kernel kill the child when the calling thread exits, or None if the system cannot.

    Source: PR_SET_PDEATHSIG in prctl(2). It does not apply to the child's own children, or to a set-user-ID program.
    """
    if sys.platform != "linux":
        return None
    import ctypes

    # Look the function up now, because the child of a threaded process must not take the dynamic loader's lock.
    prctl, parent = ctypes.CDLL(None).prctl, os.getpid()

    def die_with_parent() -> None:
        prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        if os.getppid() != parent:  # it died before the call
            os._exit(1)

    return die_with_parent


def process_tree(root: int | None, earlier: set[int]) -> set[int]:
    """
    Return a running process and, on Linux, its descendants.

    Args:
        root: The process, or None if it has exited.
        earlier: A previous result. Its members still count after their parent has exited, unless they have become daemons by
            leaving our session.
    """
    if sys.platform != "linux":
        return set() if root is None else {root}
    tree, pending = set(), [] if root is None else [root]
    for pid in earlier:
        with suppress(OSError):
            if os.getsid(pid) == os.getsid(0):
                pending.append(pid)
    while pending:
        pid = pending.pop()
        with suppress(OSError):  # it has just exited
            is_zombie = _read_proc(f"{pid}/stat").rpartition(b")")[2].startswith(b" Z")
            if pid not in tree and not is_zombie:
                tree.add(pid)
                for thread in os.listdir(f"/proc/{pid}/task"):
                    pending += map(int, _read_proc(f"{pid}/task/{thread}/children").split())
    return tree


def _read_proc(path: str) -> bytes:
    with open(f"/proc/{path}", "rb") as file:
        return file.read()


def is_gone(pid: int) -> bool:
    """Whether no process has this id, not even a zombie. Not for Windows, where signal 0 is Ctrl-C."""
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return False
