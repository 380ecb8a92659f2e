"""
An authenticated connection, and the interfaces through which its messages reach a kernel.

`links` and `acceptor` share these classes.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Generic, Protocol, TypeAlias, TypeVar

from coordlib.node.actions import LogEvent
from coordlib.node.network.scheduler import WorkScheduler
from coordlib.node.timers import TimerScheduler
from coordlib.wire.channel import Channel
from coordlib.wire.quarantine import LogLimiter

__all__ = ["Batch", "FaultLog", "MemberListener", "PeerConnection", "PeerListener"]

Batch: TypeAlias = Sequence[tuple[int, Any]]
"""The messages of one frame, as (Raft group number, message) pairs."""

Address = TypeVar("Address", int, bytes)  # int for a connection that this node has opened, bytes for an accepted one


class PeerConnection(Generic[Address]):
    """
    An authenticated connection, with the state needed to pass frames between the transport and the kernel.

    Each handshake creates a new instance.

    Attributes:
        address: The transport's id of a connection that this node has opened, or the route of one that it has accepted.
        channel: The ciphers, and the identity of the peer.
        handler: Receives each batch, as `handler(source, messages, now)`. The acceptor chooses the handler according
            to what the peer may do, for example `peer_messages` for a member and `client_messages` for a client.
        source: How the peer is identified to the handler: a member's name, or a route.
        was_used: Set by each frame, so that idle connections can be found.
    """

    __slots__ = ("address", "channel", "handler", "source", "was_used")

    def __init__(
        self, address: Address, channel: Channel, handler: Callable[[Any, Batch, int], None], source: str | bytes
    ) -> None:
        self.address: Address = address
        self.channel = channel
        self.handler = handler
        self.source = source
        self.was_used = True


class PeerListener(Protocol):
    """
    The interface through which `Links` reports connections and messages to a kernel.

    A peer here is a member, and `name` is its name. Its `incarnation` changes whenever it restarts.
    """

    timers: TimerScheduler

    def peer_up(self, name: str, incarnation: int, now: int) -> None: ...
    def peer_down(self, name: str) -> None: ...
    def peer_messages(self, name: str, messages: Batch, now: int) -> None: ...


class MemberListener(PeerListener, Protocol):
    """
    The interface of a member's kernel, which also accepts connections from members and clients.

    `node.member.kernel` implements and documents the methods.
    """

    scheduler: WorkScheduler

    # Connecting members. A *stranger* presents itself as a member, but `admits` does not recognise it as one.
    def admits(self, name: str, disk_id: bytes) -> bool: ...
    def watch_membership(self, on_change: Callable[[], None]) -> None: ...
    def stranger_messages(self, name: str, route: bytes, messages: Batch) -> None: ...
    def peer_incarnation(self, name: str, incarnation: int) -> None: ...

    # Connecting clients. `client_attached` returns the route of a client that it has evicted to make room, if any.
    def can_reach(self, source: str | bytes) -> bool: ...
    def client_attached(self, route: bytes, name: str) -> bytes | None: ...
    def client_messages(self, route: bytes, messages: Batch, now: int) -> None: ...
    def send_client(self, route: bytes, message: Any) -> None: ...
    def client_gone(self, route: bytes, unsent: Batch) -> None: ...


class FaultLog:
    """
    Counts connection faults, such as dropped messages, by error code, and logs them with rate limiting.

    Attributes:
        events: New lines for the log. The driver removes them.
    """

    def __init__(self) -> None:
        self.counters = Counter(sends_dropped=0)
        self.events: list[LogEvent] = []
        self._limiter = LogLimiter()

    def report(self, peer: str, code: str, text: str, now: int) -> None:
        """Count a fault, and log it unless the same fault was logged recently."""
        self.counters[code] += 1
        line = self._limiter.limit(f"{code} {peer}", text, now)
        if line is not None:
            self.events.append(LogEvent(logging.WARNING, f"wire.{code}", line, {"peer": peer}))
