"""Make this Linux process look like one of macOS or Windows, before it imports coordlib. There is no way back."""

from __future__ import annotations

import errno
import fcntl
import importlib
import os
import resource
import select
import signal
import socket
import stat
import sys
import time
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any

_ONLY_LINUX = {
    os: "fdatasync posix_fallocate posix_fadvise eventfd eventfd_write eventfd_read pidfd_open pipe2 O_PATH "
    "O_DIRECT sched_getaffinity memfd_create",
    time: "CLOCK_BOOTTIME",
    select: "epoll",
    socket: "TCP_INFO TCP_KEEPIDLE SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK",
    fcntl: "F_SETLEASE",
    resource: "prlimit",
}
_ONLY_POSIX = {
    os: "fork register_at_fork pread pwrite O_CLOEXEC O_DIRECTORY O_NONBLOCK O_NOFOLLOW SEEK_DATA SEEK_HOLE getuid geteuid "
    "getgid fchown fchmod chown statvfs uname setsid killpg set_blocking get_blocking sysconf getloadavg",
    time: "clock_gettime clock_gettime_ns CLOCK_MONOTONIC CLOCK_MONOTONIC_RAW CLOCK_REALTIME",
    select: "poll POLLIN POLLOUT POLLNVAL POLLERR POLLHUP",
    socket: "AF_UNIX SO_REUSEPORT MSG_DONTWAIT",
    signal: "SIGKILL SIGHUP SIGQUIT SIGALRM SIGCHLD SIGUSR1 SIGSTOP SIGPIPE alarm setitimer pthread_sigmask pthread_kill",
}
_F_FULLFSYNC = 51


def imitate(platform: str) -> None:
    """
    `platform` is "darwin" or "win32".

    Only `coordlib.system` sees it: the standard library is still that of Linux.
    """
    for name in ("asyncio", "ctypes", "random", "subprocess", "tempfile", "uuid", "zmq"):
        importlib.import_module(name)
    _remove(_ONLY_LINUX)
    sys.addaudithook(_hide_proc)
    for name in ("stat", "readlink"):
        _refuse(os, name, _is_in_proc, errno.ENOENT)
    (_imitate_macos if platform == "darwin" else _imitate_windows)()
    sys.platform, real = platform, sys.platform
    system: Any = importlib.import_module("coordlib.system")
    for module in (system.files, system.processes, system.sockets, system.users):
        module.sys = SimpleNamespace(**vars(sys))
    system.processes._darwin_boot_id = lambda: "a-boot"
    sys.platform = real


def _imitate_macos() -> None:
    control, fsync, fstat = fcntl.fcntl, os.fsync, os.fstat

    def full_control(file: int, command: int, *arguments: Any) -> Any:
        if command == fcntl.F_OFD_SETLK:  # the constant exists, but `struct flock` is not that of Linux
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return fsync(file) if command == _F_FULLFSYNC else control(file, command, *arguments)

    def fstat_without_inodes_of_sockets(file: int) -> os.stat_result:
        found = fstat(file)
        return os.stat_result((found[0], 0, *found[2:])) if stat.S_ISSOCK(found.st_mode) else found

    vars(fcntl).update(F_FULLFSYNC=_F_FULLFSYNC, fcntl=full_control)
    vars(os).update(fstat=fstat_without_inodes_of_sockets)
    _refuse(os, "fsync", lambda _: True, errno.EIO)  # it exists, but is not durable


def _imitate_windows() -> None:
    fstat = os.fstat

    def socketpair() -> tuple[socket.socket, socket.socket]:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            return socket.create_connection(listener.getsockname()), listener.accept()[0]

    def has_pipes(files: list[int]) -> bool:
        return any(stat.S_ISFIFO(fstat(file).st_mode) for file in files)

    _remove(_ONLY_POSIX)
    sys.modules.update(dict.fromkeys(("fcntl", "resource", "pwd", "grp", "termios")))  # type: ignore[arg-type]
    vars(socket).update(socketpair=socketpair)
    _refuse(select, "select", has_pipes, errno.ENOTSOCK)
    _refuse(os, "kill", lambda _: True, errno.EINVAL)
    for name in ("dup", "fstat", "read", "write", "close"):
        _refuse(os, name, lambda file: stat.S_ISSOCK(fstat(file).st_mode), errno.EBADF)


def _remove(lacking: dict[ModuleType, str]) -> None:
    for module, names in lacking.items():
        for name in names.split():
            vars(module).pop(name, None)


def _refuse(module: ModuleType, name: str, is_refused: Callable[[Any], bool], code: int) -> None:
    """Let a function fail, depending on its first argument."""
    real = getattr(module, name)

    def call(first: Any, *others: Any, **options: Any) -> Any:
        if is_refused(first):
            raise OSError(code, os.strerror(code))
        return real(first, *others, **options)

    setattr(module, name, call)


def _is_in_proc(path: object) -> bool:
    return str(path).startswith("/proc/")


def _hide_proc(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir") and _is_in_proc(arguments[0]):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
