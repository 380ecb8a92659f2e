"""
Make this Linux process look like a process on macOS or Windows. This cannot be undone.

Python imports this module at startup, because `__main__.py` has put its directory on PYTHONPATH.

It is not loaded in isolated mode (`python -I`). Under the imitation of macOS:

* `sys.platform` is "darwin", so `multiprocessing` spawns its workers by default.
* /proc, /dev/shm, `prctl`, `epoll`, pidfds and programs such as `setsid` are missing.
* psutil lacks the calls that need Linux or root, and `os.fsync` fails, because it would not be durable.
* $TMPDIR is a long path through a symbolic link, and the soft limit on open files is 256.
* Python's sockets refuse paths over 103 bytes, abstract names, and IPv4 loopback addresses other than 127.0.0.1.

The kernel, the tools and the builds of libzmq, SQLite, psutil and the drivers are still those of Linux. So the
imitation does not show the cost of F_FULLFSYNC, the smaller socket buffers and listen queues, case-insensitive file
names, the options of BSD commands, the paths of Homebrew and Postgres.app, or whether tests may fork while threads are
running.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import importlib.util
import os
import resource
import select
import selectors
import shutil
import signal
import socket
import stat
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any

_ONLY_LINUX = {
    os: "fdatasync posix_fallocate posix_fadvise eventfd eventfd_write eventfd_read pidfd_open pipe2 O_PATH O_DIRECT "
    "O_TMPFILE sched_getaffinity sched_setaffinity memfd_create getresuid setresuid getresgid setresgid unshare setns",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
    select: "epoll",
    signal: "SIGRTMIN SIGRTMAX SIGPWR pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: "TCP_INFO TCP_KEEPIDLE TCP_CORK TCP_QUICKACK TCP_USER_TIMEOUT SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK",
    fcntl: "F_SETLEASE F_GETPIPE_SZ F_SETPIPE_SZ",
    resource: "prlimit RUSAGE_THREAD",
}
_ONLY_POSIX = {
    os: "fork register_at_fork pread pwrite O_CLOEXEC O_DIRECTORY O_NONBLOCK O_NOFOLLOW SEEK_DATA SEEK_HOLE getuid "
    "geteuid getgid fchown fchmod chown statvfs uname setsid killpg set_blocking get_blocking sysconf getloadavg "
    "waitid",
    time: "clock_gettime clock_gettime_ns CLOCK_MONOTONIC CLOCK_MONOTONIC_RAW CLOCK_REALTIME",
    select: "poll POLLIN POLLOUT POLLNVAL POLLERR POLLHUP",
    socket: "AF_UNIX SO_REUSEPORT MSG_DONTWAIT",
    signal: "SIGKILL SIGHUP SIGQUIT SIGALRM SIGCHLD SIGUSR1 SIGSTOP SIGPIPE alarm setitimer pthread_sigmask "
    "pthread_kill",
}
_LINUX_PATHS = ("/proc/", "/sys/", "/dev/shm/", "/dev/full/", "/bin/true/", "/bin/false/")
_LINUX_PROGRAMS = {"flock", "ip", "losetup", "nft", "nsenter", "setsid", "strace", "tc", "timeout", "unshare"}
_LINUX_C_FUNCTIONS = {"prctl", "setns", "syncfs", "unshare"}
_F_FULLFSYNC = 51
_SOCKET_PATH_BYTES_MAX = 103


def _imitate(system: str) -> None:
    _pass_on_to_children(system)
    _remove(_ONLY_LINUX)
    vars(os).update(process_cpu_count=os.cpu_count)  # on Linux, it calls sched_getaffinity
    vars(selectors).update(DefaultSelector=selectors.PollSelector)
    {"macos": _imitate_macos, "windows": _imitate_windows}[system]()
    sys.addaudithook(_refuse_linux_features)
    for name in ("stat", "readlink"):
        _refuse(os, name, _is_linux_path, errno.ENOENT)


def _pass_on_to_children(system: str) -> None:
    """Patch `subprocess.Popen` so that child processes also imitate `system`, even if `env` is passed explicitly."""
    start: Any = subprocess.Popen.__init__
    folder = os.path.dirname(__file__)

    def start_imitated(*arguments: Any, env: Any = None, **options: Any) -> None:
        env = dict(os.environ if env is None else env, IMITATED_SYSTEM=system)
        env["PYTHONPATH"] = os.pathsep.join(filter(None, [folder, env.get("PYTHONPATH")]))
        start(*arguments, env=env, **options)

    subprocess.Popen.__init__ = start_imitated  # type: ignore[method-assign]


def _imitate_macos() -> None:
    """Imitate macOS for all Python code, including the tests, the standard library and third-party packages."""
    control, fsync, fstat = fcntl.fcntl, os.fsync, os.fstat

    def full_control(file: int, command: int, *arguments: Any) -> Any:
        if command == fcntl.F_OFD_SETLK:  # the constant exists, but `struct flock` has a different layout
            raise _error(errno.EINVAL)
        return fsync(file) if command == _F_FULLFSYNC else control(file, command, *arguments)

    def fstat_without_tcp_inodes(file: int) -> os.stat_result:
        found = fstat(file)
        if stat.S_ISSOCK(found.st_mode) and os.getxattr(file, "system.sockprotoname").startswith(b"TCP"):
            return os.stat_result((found[0], 0, *found[2:]))
        return found

    def sysctlbyname(_library: object, name: bytes, buffer: Any, *_: object) -> int:
        buffer.value = {b"kern.bootsessionuuid": b"a-boot"}[name]
        return 0

    # These modules look for platform-specific files, so they must be loaded before `sys.platform` changes.
    sysconfig.get_config_vars()
    importlib.import_module("ctypes.util")
    if importlib.util.find_spec("psutil"):  # the demo does not install it
        _restrict_psutil()

    sys.platform = "darwin"
    vars(select).update(kqueue=None)  # pytest plugins import trio, which checks that this name exists
    proxies = sys.modules["_scproxy"] = ModuleType("_scproxy")  # urllib imports it on macOS
    vars(proxies).update(_get_proxies=dict, _get_proxy_settings=lambda: {"exclude_simple": False})
    ctypes.CDLL.sysctlbyname = sysctlbyname  # type: ignore[attr-defined]
    vars(fcntl).update(F_FULLFSYNC=_F_FULLFSYNC, fcntl=full_control)
    vars(os).update(fstat=fstat_without_tcp_inodes)
    _refuse(os, "fsync", lambda _: True, errno.EIO)  # it exists on macOS, but is not durable


def _restrict_psutil() -> None:
    """Make psutil behave as it does on macOS, by removing the functions that are missing there or require root."""
    psutil: Any = importlib.import_module("psutil")
    vars(psutil).update(LINUX=False, MACOS=True, PROCFS_PATH="/./proc")  # `_is_linux_path` does not match "/./proc"
    del psutil.net_connections
    for name in ("cpu_affinity", "cpu_num", "io_counters", "ionice", "memory_full_info", "memory_maps", "threads"):
        delattr(psutil.Process, name)


def _imitate_windows() -> None:
    """
    Imitate Windows.

    `sys.platform` is "win32" only inside `coordlib.system`. If the standard library saw that value, it would try to
    import modules that exist only on Windows.
    """
    for name in ("asyncio", "random", "tempfile", "uuid", "zmq"):
        importlib.import_module(name)
    vars(selectors).update(DefaultSelector=selectors.SelectSelector)
    fstat = os.fstat

    def socketpair() -> tuple[socket.socket, socket.socket]:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            return socket.create_connection(listener.getsockname()), listener.accept()[0]

    def has_pipes(files: list[int]) -> bool:
        return any(stat.S_ISFIFO(fstat(file).st_mode) for file in files)

    _remove(_ONLY_POSIX)
    vars(shutil).update(_rmtree_impl=vars(shutil)["_rmtree_unsafe"])  # it has chosen the one that needs O_NONBLOCK
    sys.modules.update(dict.fromkeys(("fcntl", "resource", "pwd", "grp", "termios")))  # type: ignore[arg-type]
    vars(socket).update(socketpair=socketpair)
    _refuse(select, "select", has_pipes, errno.ENOTSOCK)
    _refuse(os, "kill", lambda _: True, errno.EINVAL)
    for name in ("dup", "fstat", "read", "write", "close"):
        _refuse(os, name, lambda file: stat.S_ISSOCK(fstat(file).st_mode), errno.EBADF)
    sys.platform = "win32"
    system: Any = importlib.import_module("coordlib.system")
    for module in (system.files, system.processes, system.sockets, system.users):
        module.sys = SimpleNamespace(**vars(sys))
    sys.platform = "linux"


def _remove(lacking: dict[ModuleType, str]) -> None:
    for module, names in lacking.items():
        for name in names.split():
            vars(module).pop(name, None)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)


def _refuse(module: ModuleType, name: str, is_refused: Callable[[Any], bool], code: int) -> None:
    """Patch `module.name` to raise an `OSError` with errno `code` whenever `is_refused(first_argument)` is true."""
    real = getattr(module, name)

    def call(first: Any, *others: Any, **options: Any) -> Any:
        if is_refused(first):
            raise _error(code)
        return real(first, *others, **options)

    setattr(module, name, call)


def _error(code: int) -> OSError:
    return OSError(code, os.strerror(code))


def _is_linux_path(path: object) -> bool:
    return f"{path}/".startswith(_LINUX_PATHS)


def _refuse_linux_features(event: str, arguments: tuple[Any, ...]) -> None:
    """Block access to Linux-only files, programs, C functions and socket addresses. This runs as an audit hook."""
    match event:
        case "open" | "os.listdir" | "os.scandir" if _is_linux_path(arguments[0]):
            raise _error(errno.ENOENT)
        case "subprocess.Popen" if _is_linux_path(arguments[0]) or os.path.basename(arguments[0]) in _LINUX_PROGRAMS:
            raise _error(errno.ENOENT)
        case "ctypes.dlsym" if arguments[1] in _LINUX_C_FUNCTIONS:
            raise AttributeError(f"{arguments[1]}: symbol not found")
        case "socket.bind" | "socket.connect":
            _check_address(arguments[1])


def _check_address(address: Any) -> None:
    if isinstance(address, tuple):
        if str(address[0]).startswith("127.") and address[0] != "127.0.0.1":
            raise _error(errno.EADDRNOTAVAIL)
    elif os.fsencode(address).startswith(b"\0"):  # an abstract socket
        raise _error(errno.ENOENT)
    elif len(os.fsencode(address)) > _SOCKET_PATH_BYTES_MAX:
        raise OSError("AF_UNIX path too long")


if __name__ == "sitecustomize":
    _imitate(os.environ["IMITATED_SYSTEM"])
