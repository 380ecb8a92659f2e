"""
Unencrypted connections, which run the production channel code without the cost of its cipher.

Simulated processes use `PlainLinks` in place of `Links`, the class that manages a node's connections, unless the world
was created with `is_sealed=True`.

Handshakes, sessions, key ids, counters and replay windows all use the production code. Only the cipher is replaced: the
plaintext stays readable, and the authentication tag is a checksum of the message and its additional data (session,
sender, receiver, direction and message number). This detects corruption, replays, and frames from other sessions or
clusters. It does not protect against forgery, which is not simulated.

Each end of a connection has a sealer for outgoing frames and an opener for incoming ones. The classes here replace
the cipher of both, as soon as the handshake has created them.
"""

from __future__ import annotations

from typing import Any, Final
from zlib import crc32

from cryptography.exceptions import InvalidTag

from coordlib.node.network.links import Links
from coordlib.wire.channel import Channel, Opened
from coordlib.wire.cose import TAG_SIZE
from coordlib.wire.handshake_initiator import Initiator
from coordlib.wire.handshake_responder import HelloAccepted, RejectFrame, Responder

__all__ = ["CLUSTER", "PlainLinks"]

CLUSTER: Final = "simulated"  # the name of every simulated cluster


class _Checksum:
    """A stand-in for `AESGCM` that appends a checksum instead of encrypting."""

    def encrypt(self, nonce: bytes, data: bytes, aad: bytes) -> bytes:
        return data + crc32(data, crc32(aad)).to_bytes(TAG_SIZE)

    def decrypt(self, nonce: bytes, data: bytes, aad: bytes) -> bytes:
        plaintext = data[:-TAG_SIZE]
        if crc32(plaintext, crc32(aad)) != int.from_bytes(data[-TAG_SIZE:]):
            raise InvalidTag
        return plaintext


_CHECKSUM: Final[Any] = _Checksum()


class _PlainInitiator(Initiator):
    """The end that opens a connection. It gets its ciphers when the other end's welcome message arrives."""

    def _receive_welcome(self, frame: bytes) -> Channel:
        channel = super()._receive_welcome(frame)
        channel.sealer.cipher = _CHECKSUM
        channel.opener.cipher = _CHECKSUM
        return channel


class _PlainResponder(Responder):
    """The end that accepts a connection. It gets its ciphers when it accepts the other end's hello message."""

    def receive(self, route: bytes, frame: bytes) -> HelloAccepted | Opened | RejectFrame:
        result = super().receive(route, frame)
        if isinstance(result, HelloAccepted):
            result.half_open.sealer.cipher = _CHECKSUM
            result.half_open.opener.cipher = _CHECKSUM
        return result


class PlainLinks(Links):
    """A variant of `Links` whose connections use checksums instead of encryption."""

    initiator_type = _PlainInitiator
    responder_type = _PlainResponder
