"""
Direct access to the operating system's sockets, for the things that libzmq has no option for.

libzmq limits neither the number of frames in a message nor the memory that they occupy before the last frame arrives.
It cannot disconnect a single peer of a ROUTER, and it leaves its descriptors open in a forked child. This module fills
those gaps by working on each connection's own descriptor, whose number libzmq reports. `ZmqTransport` keeps a
`RawConnection` for each one.

To detect an endless message, the transport compares two counts: the bytes that libzmq has read from the socket, which
the system reports, and the bytes that libzmq has *delivered* as complete frames. The difference is *undelivered*, and
is memory that libzmq holds for an unfinished message.

A descriptor number alone does not identify a connection, because libzmq may have closed the descriptor and the system
may have reused the number. Every function therefore works on a duplicate (a *twin*), and checks its inode first. On
systems where sockets have no inode, `system.identify_socket` provides a substitute.
"""

from __future__ import annotations

import os
import socket
import stat
import struct
from collections.abc import Callable, Collection
from typing import Final

from coordlib import system

__all__ = ["RawConnection", "close_inherited", "identify"]

# Even an idle connection receives heartbeats, which are never delivered as frames. This allowance is subtracted so that
# they do not add up to a false alarm. An unfinished message that grows more slowly than this is harmless.
_IDLE_BYTES_PER_SECOND: Final = 256

_NO_LINGER: Final = struct.pack("ii", 1, 0)  # SO_LINGER on, with a timeout of 0: closing resets the connection


class RawConnection:
    """
    A TCP or Unix connection underneath libzmq, with a count of the bytes received but not yet delivered as frames.

    The owner must add the size of every frame it receives, plus `options.FRAME_OVERHEAD`, to `delivered`.

    Attributes:
        address: The peer's address, for error reports.
        connection: The id of the outgoing connection, or 0 if the peer opened this one.
        route: The ROUTER's id for an accepted connection, or b"" until its first frame has arrived.
        handshakes_before: The number of handshakes that the router had completed when it accepted this connection.
            If the number is unchanged when the connection ends, this connection's handshake must have failed.
        sampled_at: The time of the last call of `sample`, or of this object's creation.
        delivered: The bytes that have arrived as frames since `take_delivered` was last called.
        undelivered: An estimate of the bytes that libzmq has read and is still holding.
    """

    __slots__ = (
        "_consumed",
        "_is_tcp",
        "address",
        "connection",
        "delivered",
        "fd",
        "handshakes_before",
        "inode",
        "route",
        "sampled_at",
        "undelivered",
    )

    def __init__(self, fd: int, inode: int, address: str, is_tcp: bool, now: float) -> None:
        self.fd = fd
        self.inode = inode
        self.address = address
        self.connection = 0
        self.route = b""
        self.handshakes_before = 0
        self.delivered = 0
        self.undelivered = 0
        self.sampled_at = now
        self._consumed = 0  # the bytes that libzmq had read at the last sample
        self._is_tcp = is_tcp

    def take_delivered(self) -> int:
        """Subtract the bytes delivered since the last call from `undelivered`, and return the new value."""
        # The result can be negative if some of these bytes arrived after the last sample. The next one corrects that.
        self.undelivered -= self.delivered
        self.delivered = 0
        return self.undelivered

    def sample(self, now: float) -> None:
        """
        Add the bytes that libzmq has read from the socket since the last call to the `undelivered` count.

        This only works for TCP on Linux, and does nothing otherwise.
        """
        elapsed = now - self.sampled_at
        self.sampled_at = now
        if not self._is_tcp:
            return
        twin = self._twin()
        if twin is None:
            return
        try:
            consumed = system.read_byte_count(twin)
        except OSError:
            return  # the connection has ended; libzmq will report it
        finally:
            twin.close()
        if consumed is None:
            return
        grown = consumed - self._consumed - int(elapsed * _IDLE_BYTES_PER_SECOND)
        self._consumed = consumed
        self.undelivered = max(0, self.undelivered + grown)

    def traffic(self) -> tuple[int, int] | None:
        """Return (bytes acknowledged by the peer, bytes received from the peer), or None if they are unavailable."""
        if not self._is_tcp:
            return None
        twin = self._twin()
        if twin is None:
            return None
        try:
            return system.read_traffic(twin)
        except OSError:
            return None  # the connection has ended; libzmq will report it
        finally:
            twin.close()

    def cut(self) -> bool:
        """Shut down the connection, so that libzmq detects a disconnect. Return False if it was already closed."""
        twin = self._twin()
        if twin is None:
            return False
        try:
            # Close with a reset. After an orderly close, a peer that has filled our TCP receive window would keep
            # waiting to send, and the system would keep the socket.
            twin.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
            twin.shutdown(socket.SHUT_RDWR)
        except OSError:
            return False  # the peer has closed it
        finally:
            twin.close()
        return True

    def _twin(self) -> socket.socket | None:
        """Return a duplicate of the socket, which the caller must close, or None if libzmq has closed it."""
        try:
            twin = system.duplicate_socket(self.fd)
        except OSError:
            return None
        if system.identify_socket(twin.fileno()) != self.inode:
            twin.close()
            return None
        return twin


def identify(fd: int, belongs: Callable[[socket.socket], bool], now: float) -> RawConnection | None:
    """
    Return a `RawConnection` for the descriptor `fd`, or None if the descriptor is closed or is not one of our sockets.

    Args:
        belongs: Returns True if a socket is ours, judging by its addresses.
    """
    try:
        with system.duplicate_socket(fd) as twin:
            if not belongs(twin):
                return None
            is_tcp = twin.family in (socket.AF_INET, socket.AF_INET6)
            return RawConnection(fd, system.identify_socket(twin.fileno()), _peer_name(twin), is_tcp, now)
    except OSError:
        return None


def close_inherited(inodes: Collection[int], belongs: Callable[[socket.socket], bool]) -> None:
    """
    Replace each of the transport's sockets with /dev/null in a forked child.

    If the child kept them open, the connections would survive the parent's death and its port would stay in use. The
    descriptor numbers stay allocated, so that inherited objects cannot interfere with newly opened descriptors.

    Args:
        inodes: The inodes of the sockets that are known to be the transport's.
        belongs: Recognises its other sockets by their addresses, such as a connection that libzmq has not reported yet.
    """
    for fd in system.open_descriptors():
        try:
            if not stat.S_ISSOCK(os.fstat(fd).st_mode):
                continue
            is_ours = system.identify_socket(fd) in inodes
            if not is_ours:
                with system.duplicate_socket(fd) as twin:
                    is_ours = belongs(twin)
            if is_ours:
                null = os.open(os.devnull, os.O_RDWR)
                os.dup2(null, fd, inheritable=False)
                os.close(null)
        except OSError:
            continue  # closed already, or an unknown address family


def _peer_name(twin: socket.socket) -> str:
    try:
        peer = twin.getpeername()
    except OSError:  # a listener
        return ""
    if isinstance(peer, tuple):
        host, port = peer[:2]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return "ipc"
