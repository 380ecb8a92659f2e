"""
Direct access to the operating system's sockets, for the things that libzmq has no option for.

libzmq does not reveal how much input it holds, cannot disconnect a single peer of a ROUTER, and leaves its descriptors
open in a forked child. This module fills those gaps by working on each connection's own descriptor, whose number libzmq
reports. `ZmqTransport` keeps a `RawConnection` for each one.

A descriptor number alone does not identify a connection, because libzmq may have closed the descriptor and the system
may have reused the number. Whatever changes a socket therefore works on a duplicate (a *twin*), and checks its inode
first. On systems where sockets have no inode, `system.identify_socket` provides a substitute.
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
# they do not add up to a false alarm.
_IDLE_BYTES_PER_SECOND: Final = 256

_NO_LINGER: Final = struct.pack("ii", 1, 0)  # SO_LINGER on, with a timeout of 0: closing resets the connection


class RawConnection:
    """
    A TCP or Unix connection underneath libzmq, with a count of the bytes received but not yet delivered as frames.

    Only the polling thread calls `count_delivered`, and only the `BacklogGuard` calls `measure_backlog`.

    Attributes:
        address: The peer's address, for error reports.
        route: The ROUTER's id for an accepted connection, or b"" until its first frame has arrived.
        handshakes_before: The number of handshakes that the router had completed when it accepted this connection.
            If the number is unchanged when the connection ends, this connection's handshake must have failed.
        delivered_bytes: The total size on the wire of the frames that the transport has read.
        is_trusted: True if the peer has proved that it may write.
        has_flooded: True once the backlog has been found too large. All further frames are then discarded.
    """

    __slots__ = (
        "_is_tcp",
        "_measured_at",
        "_received_bytes",
        "_written_off_bytes",
        "address",
        "delivered_bytes",
        "fd",
        "handshakes_before",
        "has_flooded",
        "inode",
        "is_trusted",
        "route",
    )

    def __init__(self, fd: int, inode: int, address: str, is_tcp: bool, now: float) -> None:
        self.fd = fd
        self.inode = inode
        self.address = address
        self.route = b""
        self.handshakes_before = 0
        self.delivered_bytes = 0
        self.is_trusted = False
        self.has_flooded = False
        self._is_tcp = is_tcp
        self._measured_at = now
        self._received_bytes = 0
        self._written_off_bytes = 0  # the received bytes that are assumed to have been heartbeats

    def count_delivered(self, size_bytes: int) -> None:
        """Record that the transport has read a frame of this size."""
        encrypted_bytes = size_bytes + 33  # CURVE's MESSAGE command (ZeroMQ RFC 26)
        self.delivered_bytes += encrypted_bytes + (2 if encrypted_bytes < 256 else 9)  # the header (RFC 23)

    def note_closed(self) -> None:
        """Stop reading the system's counters, because the descriptor may now belong to another connection."""
        self._is_tcp = False

    def measure_backlog(self, now: float) -> int:
        """Return the bytes that the system has received and the transport has not read, or 0 if that is unknown."""
        delivered_bytes = self.delivered_bytes  # first, so that it includes nothing that the system's count lacks
        if self._is_tcp:
            # This does without a twin, which would make the check several times as slow. If the descriptor has just
            # been reused, the new connection has received next to nothing.
            self._received_bytes = max(self._received_bytes, system.read_received_bytes(self.fd))
        unread_bytes = max(0, self._received_bytes - delivered_bytes)
        heartbeat_bytes = int((now - self._measured_at) * _IDLE_BYTES_PER_SECOND)
        self._measured_at = now
        self._written_off_bytes = min(self._written_off_bytes + heartbeat_bytes, unread_bytes)
        return unread_bytes - self._written_off_bytes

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
