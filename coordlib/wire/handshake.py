"""
The frames of the handshake between two nodes, and the checks that both sides apply to them.

Before two nodes exchange messages, each proves that it has a key of the cluster, and they agree on fresh keys for that
connection. The result is a `Channel`. The two sides are in handshake_initiator.py and handshake_responder.py::

    Initiator (opened the connection)              Responder (listens)
    ---------------------------------              -------------------
    hello()          -- HELLO -->                  checks MAC, key epoch, cluster and receiver
                     <-- WELCOME --                keeps a half-open channel
    returns the Channel
    channel.seal()   -- sealed -->                 opens the frame, and returns the Channel

Instead of a WELCOME, the responder may send a REJECT. It answers a sealed message that it has no keys for with REHELLO,
which asks for another HELLO. These two are *hints*: they are not authenticated, because the nodes may share no key.

Every frame begins with 0xC1 and the wire version. CBOR follows, mostly in the COSE formats of cose.py::

    version 1   HELLO      COSE_Mac0 of a `HelloPayload`, which also authenticates `HELLO_AAD`
                WELCOME    COSE_Mac0 of a `WelcomePayload`, which also authenticates `welcome_aad`
                sealed     COSE_Encrypt0 of a batch of messages (schema.py)
    version 0   REJECT     a `RejectPayload`
                REHELLO    [4, the kid of the session that is unknown]

A COSE_Mac0 uses the "handshake mac" key, and names it by `EpochKeys.key_id` (keys.py). The layout of the hints never
changes, so that nodes of any wire version can read them.

WELCOME and the hints are sent back on the connection on which the request arrived, even between members. A node
therefore learns why it was refused even if the other side cannot connect to it, and one handshake serves both members
and clients.

Source: SIGMA with a pre-shared key, as in TLS 1.3 psk_dhe_ke.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from coordlib import cbor
from coordlib.errors import UsageError
from coordlib.wire.channel import ChannelIdentity
from coordlib.wire.cose import KID_SIZE
from coordlib.wire.faults import MalformedFrame, SealBroken, UnsupportedVersion
from coordlib.wire.primitives import shared_secret

__all__ = [
    "EPHEMERAL_KEY_SIZE",
    "HANDSHAKE_HEAD",
    "HANDSHAKE_SIZE_MAX",
    "HEAD_SIZE",
    "HELLO",
    "HELLO_AAD",
    "HELLO_FIELD_TYPES",
    "HINT_HEAD",
    "HINT_VERSION",
    "NONCE_SIZE",
    "REHELLO",
    "REJECT",
    "REJECT_FIELD_TYPES",
    "SEALED_HEAD",
    "WELCOME",
    "WELCOME_FIELD_TYPES",
    "WIRE_VERSION_MAX",
    "WIRE_VERSION_MIN",
    "HelloPayload",
    "RandomBytes",
    "RejectPayload",
    "WelcomePayload",
    "check_field_lengths",
    "check_identity",
    "decode_fields",
    "exchange_keys",
    "frame_digest",
    "read_wire_version",
    "sender_of",
    "welcome_aad",
]

WIRE_VERSION_MIN: Final = 1
WIRE_VERSION_MAX: Final = 1
HINT_VERSION: Final = 0  # takes the place of the wire version in a REJECT or a REHELLO

NAME_CHARACTERS_MAX: Final = 255
DISK_ID_SIZE_MAX: Final = 64
HANDSHAKE_SIZE_MAX: Final = 4096
_INT_MAX: Final = 2**63 - 1
EPHEMERAL_KEY_SIZE: Final = 32
NONCE_SIZE: Final = 16

# The first bytes of frames. The third is the head of a CBOR array, whose length tells the kinds of frame apart.
_MAGIC: Final = 0xC1
HINT_HEAD: Final = b"\xc1\x00"
SEALED_HEAD: Final = b"\xc1\x01\x83"
HANDSHAKE_HEAD: Final = b"\xc1\x01\x84"
HEAD_SIZE: Final = 2

# The kinds of payload. The kind is the first field of each.
HELLO = 1
WELCOME = 2
REJECT = 3
REHELLO = 4

# The types of the fields of `HelloPayload`, `WelcomePayload` and `RejectPayload`, which `decode_fields` checks.
HELLO_FIELD_TYPES: list[type] = [int, int, int, str, str, int, bool, bytes, str, bytes, bytes, bytes]
WELCOME_FIELD_TYPES: list[type] = [int, int, bytes, str, str, int, bool, bytes, bytes, bytes, bytes]
REJECT_FIELD_TYPES: list[type] = [int, bytes, str, str, str, int, int, list]
HELLO_AAD: Final = cbor.encode(("coordlib", "hello"))

RandomBytes: TypeAlias = Callable[[int], bytes]


class HelloPayload(NamedTuple):
    """The payload of a HELLO. The fields from `cluster` to `disk_id` are the initiator's `ChannelIdentity`."""

    kind: int
    version_min: int
    version_max: int
    cluster: str
    node: str
    incarnation: int
    is_member: bool
    disk_id: bytes
    to: str  # the node that must answer, or "" for any member
    ephemeral: bytes  # a public X25519 key for this handshake only; 32 bytes
    nonce: bytes  # 16 random bytes
    kid: bytes  # the key id that the peer must put in the messages that it seals for the sender; 4 bytes


class WelcomePayload(NamedTuple):
    """The payload of a WELCOME. The fields from `cluster` on describe the responder, as in `HelloPayload`."""

    kind: int
    version: int  # the wire version that the responder has chosen
    digest: bytes  # the `frame_digest` of the HELLO
    cluster: str
    node: str
    incarnation: int
    is_member: bool
    disk_id: bytes
    ephemeral: bytes
    nonce: bytes
    kid: bytes


class RejectPayload(NamedTuple):
    """The payload of a REJECT. The fields from `node` on describe the responder."""

    kind: int
    digest: bytes  # the `frame_digest` of the refused frame
    code: str
    node: str
    cluster: str
    version_min: int
    version_max: int
    epoch_ids: Sequence[bytes]  # the public ids of the secrets that it accepts; 4 bytes each


def check_identity(identity: ChannelIdentity) -> None:
    if not (
        0 < len(identity.cluster) <= NAME_CHARACTERS_MAX
        and 0 < len(identity.node) <= NAME_CHARACTERS_MAX
        and 0 <= identity.incarnation <= _INT_MAX
        and len(identity.disk_id) <= DISK_ID_SIZE_MAX
    ):
        raise UsageError(
            f"names must have 1 to {NAME_CHARACTERS_MAX} characters, incarnations at most 63 bits: {identity!r}"
        )


def frame_digest(frame: bytes) -> bytes:
    """Return the short hash by which a reply names the frame that it answers."""
    return hashlib.sha256(frame).digest()[:8]


def welcome_aad(hello_frame: bytes) -> bytes:
    """Return the data that is authenticated with a WELCOME but is not sent. It binds the WELCOME to its HELLO."""
    return cbor.encode(("coordlib", "welcome", hashlib.sha256(hello_frame).digest()))


def decode_fields(data: bytes, field_types: list[type], name: str) -> list[Any]:
    """Decode the fields of a handshake payload and check their number, types and bounds."""
    try:
        fields = cbor.decode(data)
    except cbor.CBORError as exc:
        raise MalformedFrame(f"{name}: {exc.message}") from exc
    if type(fields) is not list or list(map(type, fields)) != field_types:
        raise MalformedFrame(f"{name}: fields of the wrong number or type")
    for field in fields:
        if type(field) is int and not 0 <= field <= _INT_MAX:
            raise MalformedFrame(f"{name}: integer out of range")
        if type(field) is str and len(field) > NAME_CHARACTERS_MAX:
            raise MalformedFrame(f"{name}: name of {len(field)} characters")
    return fields


def check_field_lengths(name: str, payload: HelloPayload | WelcomePayload) -> None:
    has_valid_lengths = (
        len(payload.disk_id) <= DISK_ID_SIZE_MAX
        and len(payload.ephemeral) == EPHEMERAL_KEY_SIZE
        and len(payload.nonce) == NONCE_SIZE
        and len(payload.kid) == KID_SIZE
    )
    if not has_valid_lengths:
        raise MalformedFrame(f"{name}: a field of the wrong length")


def sender_of(payload: HelloPayload | WelcomePayload) -> ChannelIdentity:
    return ChannelIdentity(payload.cluster, payload.node, payload.incarnation, payload.is_member, payload.disk_id)


def read_wire_version(frame: bytes) -> int:
    """Check that a frame starts with coordlib's magic byte and a supported wire version, and return that version."""
    if len(frame) < 3 or frame[0] != _MAGIC:
        raise MalformedFrame("not a coordlib frame" if frame else "empty frame")
    version = frame[1]
    if version > WIRE_VERSION_MAX:
        raise UnsupportedVersion(f"wire version {version}; this node speaks {WIRE_VERSION_MIN}..{WIRE_VERSION_MAX}")
    return version


def exchange_keys(private: bytes, public: bytes) -> bytes:
    """Return the secret that follows from our ephemeral private key and the peer's ephemeral public key."""
    try:
        return shared_secret(private, public)
    except ValueError as exc:
        raise SealBroken("handshake: invalid ephemeral key") from exc
