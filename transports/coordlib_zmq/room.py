"""The limit on accepted connections. libzmq accepts all of them, on a thread of its own."""

from __future__ import annotations

from typing import Final

from coordlib_zmq.raw import RawConnection

__all__ = ["Room"]

STRANGERS_MAX: Final = 256


class Room:
    """
    Decides which accepted connection to close when there are too many.

    A *stranger* is a connection that has sent no frame yet, so it has shown no key. If there are too many of them, the
    oldest is closed: an honest peer sends its first frame within moments. Others are never closed to make room.

    Args:
        descriptors: The number of files that this process can open. Clients take at most half of them, and all
            connections three quarters.
    """

    __slots__ = ("_clients_max", "_connections_max", "_strangers", "_strangers_max")

    def __init__(self, descriptors: int) -> None:
        self._clients_max = descriptors // 2
        self._connections_max = descriptors * 3 // 4
        self._strangers_max = min(STRANGERS_MAX, descriptors // 8)
        self._strangers: dict[int, RawConnection] = {}  # by descriptor, oldest first

    def enter(self, newcomer: RawConnection, connections: int) -> RawConnection | None:
        """Note a new connection, one of so many. Return the stranger to close, or None if there is room."""
        strangers = self._strangers
        strangers.pop(newcomer.fd, None)
        strangers[newcomer.fd] = newcomer
        if len(strangers) <= self._strangers_max and connections <= self._connections_max:
            return None
        return strangers.pop(next(iter(strangers)))

    def has_room(self, connections: int) -> bool:
        return connections - len(self._strangers) <= self._clients_max

    def leave(self, fd: int) -> None:
        """Note that a connection has ended, or has sent its first frame."""
        self._strangers.pop(fd, None)
