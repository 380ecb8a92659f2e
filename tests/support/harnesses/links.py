"""Helpers for testing a node's `Links` in isolation: encryption keys, a fake transport and a fake node kernel."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coordlib.config.model import Tuning
from coordlib.node.network.scheduler import WorkScheduler
from coordlib.node.timers import TimerScheduler
from coordlib.wire.channel import ChannelIdentity
from coordlib.wire.keys import ClusterKeys, generate_secret
from coordlib.wire.transport import Lane

KEYS = ClusterKeys.from_secrets((generate_secret(bytes),), "shop")
OTHER_KEYS = ClusterKeys.from_secrets((generate_secret(lambda size: b"x" * size),), "shop")


def identity(node: str, incarnation: int = 1, *, is_member: bool = True) -> ChannelIdentity:
    return ChannelIdentity("shop", node, incarnation, is_member, b"d" * 16 if is_member else b"")


class RecordingTransport:
    """A transport that records outgoing frames instead of sending them."""

    def __init__(self) -> None:
        self.sent: list[tuple[int, bytes]] = []
        self.replied: list[tuple[bytes, bytes]] = []
        self.is_full = False
        self.connection = 1
        self.clients_max = 2
        self.dropped: list[bytes] = []

    def connect(self, endpoint: str, lane: str = Lane.CONTROL) -> int:
        return self.connection

    def send(self, connection: int, frame: bytes) -> bool:
        self.sent.append((connection, frame))
        return not self.is_full

    def reply(self, route: bytes, frame: bytes) -> bool:
        self.replied.append((route, frame))
        return not self.is_full

    def has_room(self) -> bool:
        return len({route for route, _ in self.replied}) <= self.clients_max

    def drop_route(self, route: bytes) -> None:
        self.dropped.append(route)


class RecordingKernel:
    """A kernel that records the messages and callbacks that it receives."""

    def __init__(self) -> None:
        self.scheduler = WorkScheduler("n1", Tuning(), lambda: 0)
        self.received: list[tuple[Any, Any]] = []
        self.calls: list[tuple[str, Any]] = []
        self.unsent: list[tuple[int, Any]] = []
        self.timers = TimerScheduler()
        self.routes: set[bytes] = set()
        self.members = {"n1", "n2", "n3"}

    def peer_messages(self, name: str, messages: Any, now: int) -> None:
        self.received += [(name, message) for _, message in messages]

    def client_messages(self, route: bytes, messages: Any, now: int) -> None:
        self.received += [(route, message) for _, message in messages]

    def peer_up(self, name: str, incarnation: int, now: int) -> None:
        self.calls.append(("up", name))

    def peer_down(self, name: str) -> None:
        self.calls.append(("down", name))

    def admits(self, name: str, disk_id: bytes) -> bool:
        return name in self.members

    def watch_membership(self, on_change: Callable[[], None]) -> None:
        self.on_change = on_change

    def stranger_messages(self, name: str, route: bytes, messages: Any) -> None:
        self.calls.append(("stranger", name))

    def peer_incarnation(self, name: str, incarnation: int) -> None:
        self.calls.append(("incarnation", incarnation))

    def can_reach(self, route: bytes) -> bool:
        return route in self.routes

    def client_attached(self, route: bytes, name: str) -> bytes | None:
        self.calls.append(("attached", name))
        self.routes.add(route)
        return None

    def client_gone(self, route: bytes, unsent: Any) -> None:
        self.unsent += unsent
        self.routes.discard(route)
        self.calls.append(("gone", route))
