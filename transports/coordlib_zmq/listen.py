"""
Parsing of endpoints, and the sockets that listen at them.

`ZmqTransport` uses these functions to bind and to connect. An endpoint is either a TCP address or a Unix socket, such
as `ipc:///run/app/node.sock`. A variable called `where` holds an endpoint in parsed form.

The transport opens every TCP listener itself, and hands it to libzmq. To bind an address, libzmq would list the network
interfaces through a netlink socket, and abort the process if a sandbox forbids that.

Listening is harder while the cluster secret is being changed (`secret=[new, old]`). With CURVE, ZeroMQ's encryption, a
listener has one server key, and a peer that expects another key cannot connect to it. But at first some peers know only
the old key, and later some know only the new one. So each key gets its own listener *on the same port* (SO_REUSEPORT).
The kernel distributes connections among them at random, and a peer that reaches the wrong listener tries again from
another port.

This works only on Linux. Elsewhere, and for `ipc`, there is one listener, with the key of the first secret. Every node
must then know the new secret before any node listens with it, so a change of secret takes three rounds of
configuration: `[old, new]`, `[new, old]`, `[new]`.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import stat
from typing import Final, NamedTuple

import zmq

from coordlib import system
from coordlib.errors import ConfigError, StartError
from coordlib_zmq.names import find_addresses
from coordlib_zmq.options import BACKLOG

__all__ = [
    "KEY_ATTEMPTS",
    "Endpoint",
    "addresses_of",
    "clear_stale_path",
    "is_other_end",
    "open_listeners",
    "parse_endpoint",
    "remove_path",
    "short_endpoint",
    "start_error",
]

KEY_ATTEMPTS: Final = 8
"""
The number of handshakes that may fail with a wrong server key before the connecting side backs off.

With two listeners on a port, the chance that every attempt reaches the wrong one is 1 in 256.
"""


class Endpoint(NamedTuple):
    """A parsed endpoint, which is either `tcp` with a host and port, or `ipc` with a path."""

    scheme: str
    host: str
    port: int
    path: str

    @property
    def is_ipv6(self) -> bool:
        return ":" in self.host

    @property
    def is_name(self) -> bool:
        """True if the host is a name that must be resolved, rather than a numeric address or `*`."""
        if self.scheme != "tcp" or self.host == "*" or self.is_ipv6:
            return False
        is_ipv4 = self.host.replace(".", "").isdigit()
        return not is_ipv4

    def __str__(self) -> str:
        if self.scheme == "ipc":
            return f"ipc://{self.path}"
        return f"tcp://[{self.host}]:{self.port}" if self.is_ipv6 else f"tcp://{self.host}:{self.port}"


def parse_endpoint(endpoint: str) -> Endpoint:
    """
    Parse an endpoint of the form `tcp://host:port`, `tcp://[v6 address]:port` or `ipc://path`.

    Raises:
        ConfigError: The endpoint has none of these forms.
    """
    scheme, _, address = endpoint.partition("://")
    if scheme == "ipc" and address:
        return Endpoint("ipc", host="", port=0, path=address)
    if scheme == "tcp":
        where = _parse_tcp_address(address)
        if where is not None:
            return where
    raise ConfigError(
        f"{endpoint!r} is not an endpoint; write tcp://10.0.0.1:7400, tcp://[fd00::1]:7400 or ipc:///run/app/node.sock",
        endpoint=endpoint,
    )


def _parse_tcp_address(address: str) -> Endpoint | None:
    """Parse `host:port`, or return None if it is malformed. The port `*` means 0."""
    host, _, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        return None  # an IPv6 address without brackets: the port is ambiguous
    if not host:
        return None
    if port == "*":
        return Endpoint("tcp", host, port=0, path="")
    if port.isascii() and port.isdigit() and int(port) <= 65535:
        return Endpoint("tcp", host, int(port), path="")
    return None


def short_endpoint(endpoint: str, cleanup: contextlib.ExitStack) -> str:
    """
    Return an equivalent endpoint whose `ipc` path fits the system's length limit for socket paths.

    The result stays valid until `cleanup` is closed. Other kinds of endpoint are returned unchanged.

    Raises:
        ConfigError: The path is too long, and its directory does not exist.
    """
    if not endpoint.startswith("ipc://"):
        return endpoint
    try:
        return f"ipc://{system.short_socket_path(endpoint.removeprefix('ipc://'), cleanup)}"
    except OSError as exc:
        raise ConfigError(f"{endpoint}: {exc.strerror}", endpoint=endpoint) from exc


def is_other_end(where: Endpoint, twin: socket.socket) -> bool:
    """
    Return True if `twin`, a duplicate of a socket that libzmq may own, is connected to the endpoint `where`.

    If `where` has a host name or an IPv6 address, only the port is compared.
    """
    peer = twin.getpeername()
    if isinstance(peer, str):  # a Unix socket
        # Compare only the file names, because `short_endpoint` may give each side its own path to the same folder.
        return where.scheme == "ipc" and os.path.basename(peer) == os.path.basename(where.path)
    if where.scheme != "tcp" or twin.family not in (socket.AF_INET, socket.AF_INET6):
        return False
    host, port = peer[:2]
    if port != where.port:
        return False
    if where.is_name or where.is_ipv6:
        return True
    return bool(host.removeprefix("::ffff:") == where.host)  # an IPv6 socket shows an IPv4 peer with this prefix


def addresses_of(where: Endpoint) -> list[Endpoint]:
    """
    Return the addresses to bind for an endpoint.

    A host name expands to all its addresses, and the name of a network interface to its IPv4 address. `*` covers IPv4
    and IPv6.

    Raises:
        socket.gaierror: The host name has no address, or the name server does not answer.
    """
    if where.host == "*":
        any_host = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
        return [where._replace(host=any_host)]
    if not where.is_name:
        return [where]
    if address := system.interface_address(where.host):
        return [where._replace(host=address)]
    return [where._replace(host=address) for address in find_addresses(where.host)]


def open_listeners(where: Endpoint, count: int) -> list[socket.socket]:
    """
    Open `count` listening sockets on the same TCP port.

    Raises:
        OSError: bind(2) failed. A port that another process is using is refused, even if it could be shared.
    """
    is_shared = count > 1
    if is_shared and where.port:
        # SO_REUSEPORT would also share the port with another process of this user, such as a node that was started
        # twice. A probe without that option fails in this case, just as a single listener does.
        _open_listener(where, is_shared=False).close()
    listeners: list[socket.socket] = []
    with contextlib.ExitStack() as on_error:
        for _ in range(count):
            listener = on_error.enter_context(_open_listener(where, is_shared=is_shared))
            listener.setblocking(False)
            listeners.append(listener)
            where = where._replace(port=listener.getsockname()[1])  # the system may have chosen the port
        on_error.pop_all()
    return listeners


def _open_listener(where: Endpoint, *, is_shared: bool) -> socket.socket:
    if not where.is_ipv6:
        return socket.create_server((where.host, where.port), backlog=BACKLOG, reuse_port=is_shared)
    host, _, zone = where.host.partition("%")  # a link-local address names its interface, as in fe80::1%eth0
    scope_id = 0
    if zone:
        scope_id = int(zone) if zone.isdecimal() else socket.if_nametoindex(zone)
    return socket.create_server(
        (host, where.port, 0, scope_id),
        family=socket.AF_INET6,
        backlog=BACKLOG,
        reuse_port=is_shared,
        dualstack_ipv6=socket.has_dualstack_ipv6(),
    )


def clear_stale_path(path: str) -> None:
    """
    Remove a socket file that a dead process has left behind, so that the path can be bound.

    This check is needed because libzmq would remove any file at the path, even the socket of a live process.

    Raises:
        StartError: A process is listening at the path, or the file is not a socket.
    """
    try:
        mode = os.stat(path).st_mode
    except OSError:
        return  # no file, or a problem that bind() will report
    if not stat.S_ISSOCK(mode):
        raise StartError(
            f"cannot listen at ipc://{path}: the file there is not a socket; remove it or choose another path"
        )
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        error_number = probe.connect_ex(path)
    if error_number != errno.ECONNREFUSED:  # only a refusal proves that no process is listening
        raise StartError(
            f"cannot listen at ipc://{path}: another process listens there; stop it or choose another path"
        )
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)


def remove_path(path: str) -> None:
    """Remove the socket file of a listener that is about to close, because libzmq would leave it behind."""
    with contextlib.suppress(OSError):  # the next start can handle a stale file
        os.unlink(path)


def start_error(endpoint: str, cause: OSError | zmq.ZMQError) -> StartError:
    """Return a `StartError` that explains why binding `endpoint` failed and how to fix it."""
    code = cause.errno
    if isinstance(cause, socket.gaierror):
        why = (
            f"its host name cannot be looked up ({cause.strerror}); repair that, or set `bind` to an address of this "
            "machine, such as tcp://0.0.0.0:7400"
        )
    elif code == errno.EADDRINUSE:
        why = "the address is taken; stop the process that uses it, or give this node another port"
    elif code in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.ENODEV):
        why = "the address does not belong to this machine; use one of its own, or 0.0.0.0 for all of them"
    elif code in (errno.EACCES, errno.EPERM):
        why = "permission denied; use a port above 1023, or an ipc path in a folder that this user can write to"
    elif code in (errno.EMFILE, errno.ENFILE):
        why = "too many open files; raise the limit (ulimit -n)"
    elif code == errno.ENOENT:
        why = "the folder of the path does not exist; create it with mode 0700"
    elif code == errno.ENAMETOOLONG:
        why = "the path is longer than the system allows for a socket (about 100 characters)"
    else:
        why = f"{cause}; write tcp://10.0.0.1:7400, tcp://[fd00::1]:7400 or ipc:///run/app/node.sock"
    return StartError(f"cannot listen at {endpoint}: {why}", endpoint=endpoint, errno=code)
