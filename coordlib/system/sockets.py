"""
The addresses, identities and traffic counters of sockets.

Several of these functions inspect a socket that belongs to a library, such as ZeroMQ or a database driver, and of which
coordlib only knows the file descriptor.
"""

from __future__ import annotations

import os
import re
import socket
import struct
import sys
from contextlib import ExitStack, suppress
from typing import Final

from coordlib.system.descriptors import with_reserve

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]


CAN_SHARE_PORTS: Final = sys.platform == "linux"
"""True if the kernel can distribute the connections to a TCP port among several listeners (SO_REUSEPORT)."""

_SOCKET_PATH_SIZE_MAX: Final = 103  # Linux allows 107 bytes, macOS 103
# The fields tcpi_bytes_acked and tcpi_bytes_received, at offset 120 of `struct tcp_info`. They exist since Linux 4.1.
_TCP_INFO_TRAFFIC: Final = struct.Struct("=120xQQ")
# The ioctl for the IPv4 address of an interface. It fills a `struct ifreq`, which starts with the interface's name.
_SIOCGIFADDR: Final = 0x8915 if sys.platform == "linux" else 0xC0206921
_IFREQ_SIZE: Final = 40
_HOST_NAME_LENGTH_MAX: Final = 50


def short_socket_path(path: str, cleanup: ExitStack) -> str:
    """
    Return a path to the Unix socket `path` that fits the system's length limit, valid until `cleanup` is closed.

    On Linux, a long path is accessed through a file descriptor for its directory. Other systems use a symbolic link in
    /tmp, which no other user can replace.

    Raises:
        OSError: The path is too long, and its directory does not exist.
    """
    if len(os.fsencode(path)) <= _SOCKET_PATH_SIZE_MAX:
        return path
    folder, name = os.path.split(os.path.abspath(path))
    if sys.platform == "linux":
        descriptor = os.open(folder, os.O_PATH | os.O_DIRECTORY)
        cleanup.callback(os.close, descriptor)
        return f"/proc/self/fd/{descriptor}/{name}"
    os.stat(folder)  # this raises if the directory does not exist
    link = f"/tmp/coordlib-{os.urandom(8).hex()}"
    os.symlink(folder, link)
    # The stack unwinds in reverse, so this ignores a failure of the `unlink` below if the system has cleaned /tmp.
    cleanup.push(suppress(FileNotFoundError))
    cleanup.callback(os.unlink, link)
    return f"{link}/{name}"


def identify_network() -> str:
    """Return an identifier for this process's network namespace, or an empty string if the system has no namespaces."""
    with suppress(OSError):
        return os.readlink("/proc/self/ns/net")
    return ""


def host_name() -> str:
    """Return this host's name without its domain, as at most 50 letters, digits and hyphens."""
    without_domain = socket.gethostname().partition(".")[0]
    name = re.sub("[^A-Za-z0-9-]", "", without_domain)
    # Keep the end of a long name, because that is where the pods of one deployment differ.
    return name[-_HOST_NAME_LENGTH_MAX:].strip("-") or "host"


def is_own_host(host: str) -> bool:
    """Return True if `host` resolves to an address that this process can bind to. This may block on a DNS lookup."""
    with suppress(OSError):
        # Pass the host as bytes. For a str, Python would import the idna codec here, and a child that another thread
        # forks during that import would inherit a half-imported module.
        candidates = socket.getaddrinfo(host.encode(), 0, type=socket.SOCK_STREAM)
        for family, kind, _protocol, _canonical_name, address in candidates:
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)
                return True
    return False


def interface_address(name: str) -> str | None:
    """Return the IPv4 address of the network interface `name`, or None if there is none. This does not use netlink."""
    if fcntl is None:
        return None
    try:
        socket.if_nametoindex(name)  # the ioctl would truncate a long name
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
            answer = fcntl.ioctl(probe, _SIOCGIFADDR, os.fsencode(name).ljust(_IFREQ_SIZE, b"\0"))
    except OSError:
        return None
    return socket.inet_ntoa(answer[20:24])


def duplicate_socket(descriptor: int) -> socket.socket:
    """
    Return a socket object for a duplicate of `descriptor`. Unlike `os.dup`, this also works on Windows.

    Raises:
        OSError: The descriptor is closed, or is not a socket.
    """
    duplicate = with_reserve(lambda: socket.dup(descriptor))
    try:
        return socket.socket(fileno=duplicate)
    except OSError:
        socket.close(duplicate)
        raise


def identify_socket(descriptor: int) -> int:
    """
    Return a number that identifies a socket, even if its file descriptor is later reused for another socket.

    This is normally the inode number. Sockets on Windows and TCP sockets on macOS have no inode, so a hash of the local
    and remote addresses is used instead, which changes when the connection is closed.

    Raises:
        OSError: The descriptor is closed.
    """
    if sys.platform != "win32":
        inode = os.fstat(descriptor).st_ino
        if inode:
            return inode
    with ExitStack() as restore:
        # Reading the addresses needs a temporary socket object. If the application has set a default timeout, creating
        # that object makes the descriptor non-blocking, so restore the mode afterwards.
        if sys.platform != "win32":
            restore.callback(os.set_blocking, descriptor, os.get_blocking(descriptor))
        view = socket.socket(fileno=descriptor)
        restore.callback(view.detach)  # otherwise the object would close the descriptor
        addresses = [view.getsockname()]
        with suppress(OSError):  # not connected
            addresses.append(view.getpeername())
    return hash(tuple(addresses))


def read_traffic(connection: socket.SocketType) -> tuple[int, int] | None:
    """
    Return the number of bytes that a TCP connection's peer has acknowledged, and the number received from it.

    Return None if the operating system does not provide these counters.

    Raises:
        OSError: The connection is closed.
    """
    if sys.platform == "linux":
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_TRAFFIC.size)
        if len(info) == _TCP_INFO_TRAFFIC.size:
            acknowledged, received = _TCP_INFO_TRAFFIC.unpack(info)
            return acknowledged, received
    return None


def read_received_bytes(descriptor: int) -> int:
    """Return the number of bytes that a TCP connection has received, or 0 if that is unknown or it is closed."""
    traffic = None
    if sys.platform == "linux":
        with suppress(OSError):
            # With SOCK_NONBLOCK, Python leaves the descriptor's mode alone even if there is a default timeout.
            view = socket.SocketType(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, descriptor)
            try:
                traffic = read_traffic(view)
            finally:
                view.detach()  # otherwise the object would close the descriptor
    return traffic[1] if traffic else 0
