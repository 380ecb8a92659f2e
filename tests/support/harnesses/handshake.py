"""Subclasses of `Initiator` and `Responder` that can also exchange encrypted frames after the handshake."""

from __future__ import annotations

from typing import Any, NamedTuple

from coordlib.wire.channel import Channel, ChannelIdentity, Opened
from coordlib.wire.handshake_initiator import Initiator
from coordlib.wire.handshake_responder import Responder


class Received(NamedTuple):
    peer: ChannelIdentity
    plaintext: bytes


class Dialing(Initiator):
    """The connecting side of a handshake. It encrypts and decrypts frames with the most recently agreed keys."""

    channel: Channel | None = None

    def hello(self, *, is_rekey: bool = False) -> bytes:
        if not is_rekey:
            self.channel = None
        return super().hello(is_rekey=is_rekey)

    def seal(self, plaintext: bytes) -> bytes:
        assert self.channel is not None
        return self.channel.seal(plaintext)

    def receive(self, frame: bytes) -> Any:
        if self.channel is not None and frame.startswith(self.channel.prefix):
            return Received(self.channel.peer, self.channel.open(frame))
        result = super().receive(frame)
        if isinstance(result, Channel):
            self.channel = result
        return Received(result.channel.peer, result.plaintext) if isinstance(result, Opened) else result


class Accepting(Responder):
    """The listening side of a handshake. It encrypts and decrypts frames with separate keys for each connection."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.channels: dict[bytes, Channel] = {}

    def seal(self, route: bytes, plaintext: bytes) -> bytes:
        return self.channels[route].seal(plaintext)

    def receive(self, route: bytes, frame: bytes) -> Any:
        channel = self.channels.get(route)
        if channel is not None and frame.startswith(channel.prefix):
            return Received(channel.peer, channel.open(frame))
        result = super().receive(route, frame)
        if not isinstance(result, Opened):
            return result
        self.channels[route] = result.channel
        return Received(result.channel.peer, result.plaintext)
