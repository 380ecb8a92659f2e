"""
The side of the handshake that opens the connection. handshake.py describes the frames. This module performs no I/O.

`node.network` has an `Initiator` for each connection that it opens. Once the handshake has yielded a `Channel`, it
passes each frame that begins with `Channel.prefix` straight to that channel, and only other frames to the `Initiator`.

A channel has a *sealer* that encrypts outgoing frames, and an *opener* that decrypts incoming ones. Each has a kid,
which the frames carry to name their key.

A *rekey* is another handshake on the same connection, which replaces the channel. While the secret is rotated, a node
tries another epoch if one is refused.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from coordlib import cbor
from coordlib.errors import UsageError
from coordlib.wire.channel import FROM_INITIATOR, HEAD, Channel, ChannelIdentity, Opened, make_channel
from coordlib.wire.cose import KID_SIZE, make_mac0, open_mac0, peek_mac0, session_kid
from coordlib.wire.faults import (
    ExpiredKey,
    MalformedFrame,
    SealBroken,
    UnknownSession,
    UnsupportedVersion,
    WrongCluster,
    WrongPeer,
    WrongSecret,
)
from coordlib.wire.handshake import (
    EPHEMERAL_KEY_SIZE,
    HANDSHAKE_HEAD,
    HANDSHAKE_SIZE_MAX,
    HEAD_SIZE,
    HELLO,
    HELLO_AAD,
    HINT_VERSION,
    NONCE_SIZE,
    REHELLO,
    REJECT,
    REJECT_FIELD_TYPES,
    SEALED_HEAD,
    WELCOME,
    WELCOME_FIELD_TYPES,
    WIRE_VERSION_MAX,
    WIRE_VERSION_MIN,
    HelloPayload,
    RandomBytes,
    RejectPayload,
    WelcomePayload,
    check_field_lengths,
    check_identity,
    decode_fields,
    exchange_keys,
    frame_digest,
    read_wire_version,
    sender_of,
    welcome_aad,
)
from coordlib.wire.keys import EPOCH_ID_SIZE, ClusterKeys, EpochKeys
from coordlib.wire.primitives import public_key

__all__ = ["REKEY_AGE_SECONDS", "REKEY_MESSAGES", "Initiator", "RehelloWanted", "Rejected"]

# A session is due for a rekey after this number of messages in either direction, or at this age.
REKEY_MESSAGES: Final = 2**30
REKEY_AGE_SECONDS: Final = 3600.0

_EPOCHS_MAX: Final = 8  # the most epoch ids that a REJECT may list
_REHELLO_FIRST_BYTE: Final = 0x82  # CBOR for "an array of two items"; a REJECT is a longer array


class Rejected(NamedTuple):
    """
    The result of a handshake in which the peer refused our HELLO.

    A refusal is not authenticated, so only use it for logging and for deciding to try again. If the peer accepts
    another of our secrets, `retry_epoch_index` is set. In that case, call `use_epoch(retry_epoch_index)` and send a new
    `hello()`.
    """

    code: str  # "unsupported-version" | "wrong-cluster" | "wrong-secret" | "wrong-peer" | "expired-key"
    message: str  # a human-readable explanation
    versions: tuple[int, int]  # lowest and highest wire version of the other side
    retry_epoch_index: int | None


class RehelloWanted(NamedTuple):
    """
    A signal that the peer has lost our session.

    The caller should send a new `hello()`, at most about once a second.
    """


class _PendingHello(NamedTuple):
    """What the initiator remembers of a HELLO until it is answered."""

    frame: bytes
    private: bytes  # ephemeral X25519 key
    kid: bytes
    epoch: EpochKeys


class Initiator:
    """The side of the handshake that opens the connection. It sends HELLO and processes the replies."""

    def __init__(
        self, keys: ClusterKeys, identity: ChannelIdentity, *, expected_peer: str | None, random_bytes: RandomBytes
    ) -> None:
        """
        Create an initiator for one connection.

        Args:
            expected_peer: The name of the node that must answer, or None to accept any member.
            random_bytes: `os.urandom`, or a deterministic source in a simulation.
        """
        check_identity(identity)
        self._keys = keys
        self._identity = identity
        self._expected_peer = expected_peer
        self._random_bytes = random_bytes
        self._pending_hello: _PendingHello | None = None
        self._channel: Channel | None = None
        # After a rekey, the previous channel opens the messages that the peer sealed before it switched.
        self._previous_channel: Channel | None = None
        self.epoch_index = 0

    def use_epoch(self, index: int) -> None:
        """Select which of our secrets later `hello()` calls use, by its index in `ClusterKeys.epochs`."""
        if not 0 <= index < len(self._keys.epochs):
            raise UsageError(f"secret {index} does not exist; there are {len(self._keys.epochs)}")
        self.epoch_index = index

    def hello(self, *, is_rekey: bool = False) -> bytes:
        """
        Begin a handshake with a fresh ephemeral key, and return the frame to send.

        By default the old channel is dropped, as is needed after reconnecting. If `is_rekey` is true, the old channel
        stays in use until the new channel is established.
        """
        self._keys.check_not_wiped()
        if not is_rekey:
            self._channel = None
            self._previous_channel = None
        epoch = self._keys.epochs[self.epoch_index]
        private = self._random_bytes(EPHEMERAL_KEY_SIZE)
        kid = self._random_bytes(KID_SIZE)
        # `receive` and the caller tell the channels apart by their kids, so the new kid must differ from the old ones.
        while any(old is not None and old.opener.kid == kid for old in (self._channel, self._previous_channel)):
            kid = self._random_bytes(KID_SIZE)
        ours = self._identity
        hello = HelloPayload(
            kind=HELLO,
            version_min=WIRE_VERSION_MIN,
            version_max=WIRE_VERSION_MAX,
            cluster=ours.cluster,
            node=ours.node,
            incarnation=ours.incarnation,
            is_member=ours.is_member,
            disk_id=ours.disk_id,
            to=self._expected_peer or "",
            ephemeral=public_key(private),
            nonce=self._random_bytes(NONCE_SIZE),
            kid=kid,
        )
        frame = HEAD + make_mac0(epoch.handshake_mac, cbor.encode(hello), HELLO_AAD, kid=epoch.key_id)
        self._pending_hello = _PendingHello(frame, private, kid, epoch)
        return frame

    def needs_rekey(self, age_seconds: float = 0.0) -> bool:
        """Return True if the channel, now `age_seconds` old, is due for new keys through `hello(is_rekey=True)`."""
        channel = self._channel
        return channel is not None and (
            channel.sealer.counter >= REKEY_MESSAGES
            or channel.opener.highest >= REKEY_MESSAGES
            or age_seconds >= REKEY_AGE_SECONDS
        )

    def forget_previous_keys(self) -> None:
        """
        Discard the previous channel's keys if the peer has started using the new keys.

        Frames arrive in order, so no later frame can need the old keys.
        """
        # `highest` is -1 until the channel has opened its first message.
        if self._channel is not None and self._channel.opener.highest >= 0:
            self._previous_channel = None

    def receive(self, frame: bytes) -> Channel | Opened | Rejected | RehelloWanted:
        """
        Process a frame that does not belong to the current channel.

        If the result is a `Channel`, it replaces the current channel. The caller should send a message on it soon,
        because the peer cannot use the channel until then.

        Raises:
            RemoteProtocolError, AuthenticationError: The frame is invalid, and no state has changed. The caller should
                drop the frame and count the error's `code`.
        """
        if frame[:3] == SEALED_HEAD:
            # The caller opens the frames of the current channel itself, so this one can only be for the previous one.
            kid = session_kid(frame, HEAD_SIZE)
            if self._previous_channel is None or self._previous_channel.opener.kid != kid:
                raise UnknownSession("sealed for a session that has ended")
            return Opened(self._previous_channel, self._previous_channel.open(frame))
        version = read_wire_version(frame)
        if len(frame) > HANDSHAKE_SIZE_MAX:
            raise MalformedFrame(f"handshake of {len(frame)} bytes")
        if version == HINT_VERSION:
            return self._receive_hint(frame)
        return self._receive_welcome(frame)

    def wipe(self) -> None:
        """Discard all keys, on a best-effort basis, so that a forked child cannot impersonate its parent."""
        self._pending_hello = None
        self._channel = None
        self._previous_channel = None

    def _receive_welcome(self, frame: bytes) -> Channel:
        """Verify that `frame` is the peer's authentic answer to our latest HELLO, and switch to the new channel."""
        if frame[:3] != HANDSHAKE_HEAD:
            raise MalformedFrame("neither a sealed message nor a handshake")
        key_id, payload = peek_mac0(frame[HEAD_SIZE:])  # not authenticated yet
        welcome = WelcomePayload(*decode_fields(payload, WELCOME_FIELD_TYPES, "WELCOME"))
        if welcome.kind != WELCOME or welcome.version == HINT_VERSION:
            raise MalformedFrame("WELCOME: wrong kind or version")
        check_field_lengths("WELCOME", welcome)
        pending = self._pending_hello
        if pending is None or welcome.digest != frame_digest(pending.frame):
            raise UnknownSession("WELCOME to an older HELLO")
        if key_id != pending.epoch.key_id:
            raise SealBroken("WELCOME uses another key epoch than our HELLO")
        # This verifies the MAC, and raises `SealBroken` if it is wrong.
        open_mac0(pending.epoch.handshake_mac, frame[HEAD_SIZE:], welcome_aad(pending.frame))
        self._check_responder(welcome)
        shared = exchange_keys(pending.private, welcome.ephemeral)
        channel = make_channel(
            epoch=pending.epoch,
            shared=shared,
            hello_frame=pending.frame,
            welcome_frame=frame,
            version=welcome.version,
            ours=self._identity,
            theirs=sender_of(welcome),
            our_kid=pending.kid,
            their_kid=welcome.kid,
            sending=FROM_INITIATOR,
        )
        self._pending_hello = None
        self._previous_channel = self._channel
        self._channel = channel
        return channel

    def _check_responder(self, welcome: WelcomePayload) -> None:
        """Check that an authentic WELCOME has a version that we offered, and comes from the member that we expect."""
        node = welcome.node
        if not WIRE_VERSION_MIN <= welcome.version <= WIRE_VERSION_MAX:
            raise UnsupportedVersion(f"node {node!r} chose wire version {welcome.version}, which we did not offer")
        if welcome.cluster != self._identity.cluster:
            raise WrongCluster(
                f"node {node!r} belongs to cluster {welcome.cluster!r}, not to {self._identity.cluster!r}"
            )
        if self._expected_peer is not None and node != self._expected_peer:
            raise WrongPeer(
                f"node {node!r} answers instead of {self._expected_peer!r}: check the addresses in the member list"
            )
        if not welcome.is_member:
            raise WrongPeer(f"node {node!r} answers, but is not a member of the cluster")

    def _receive_hint(self, frame: bytes) -> Rejected | RehelloWanted:
        """Process a hint, an unauthenticated frame: REHELLO asks for a new HELLO, and REJECT refuses one."""
        if frame[HEAD_SIZE] == _REHELLO_FIRST_BYTE:
            kind, kid = decode_fields(frame[HEAD_SIZE:], [int, bytes], "REHELLO")
            if kind != REHELLO or len(kid) != KID_SIZE:
                raise MalformedFrame("REHELLO: wrong kind or length")
            # Ignore a late hint about an older session, which would otherwise restart the handshake repeatedly.
            if self._channel is None or kid != self._channel.sealer.kid:
                raise UnknownSession("REHELLO for a session that has ended")
            return RehelloWanted()
        reject = RejectPayload(*decode_fields(frame[HEAD_SIZE:], REJECT_FIELD_TYPES, "REJECT"))
        if reject.kind != REJECT or len(reject.epoch_ids) > _EPOCHS_MAX:
            raise MalformedFrame("REJECT: wrong kind, or too many epoch ids")
        if any(type(epoch_id) is not bytes or len(epoch_id) != EPOCH_ID_SIZE for epoch_id in reject.epoch_ids):
            raise MalformedFrame("REJECT: invalid epoch ids")
        pending = self._pending_hello
        if pending is None or reject.digest != frame_digest(pending.frame):
            raise UnknownSession("REJECT of an older HELLO")
        self._pending_hello = None
        return self._explain_reject(reject, pending.epoch)

    def _explain_reject(self, reject: RejectPayload, epoch: EpochKeys) -> Rejected:
        """Describe why the peer refused a HELLO that used `epoch`, and choose another epoch to try if there is one."""
        code = reject.code
        node = reject.node
        retry_epoch_index: int | None = None
        if code == WrongSecret.code:
            # Look for another of our secrets that the peer accepts.
            for index, ours in enumerate(self._keys.epochs):
                if ours.epoch_id in reject.epoch_ids and ours.epoch_id != epoch.epoch_id:
                    retry_epoch_index = index
                    break
            accepted = ", ".join(epoch_id.hex() for epoch_id in reject.epoch_ids) or "none"
            message = (
                f"node {node!r} refused our cluster secret: COORDLIB_SECRET differs "
                f"(our key epoch is {epoch.epoch_id.hex()}, it accepts {accepted})"
            )
        elif code == ExpiredKey.code and epoch.claims is not None:
            message = (
                f"node {node!r} refused the client key {epoch.claims.name!r}, which has expired: "
                "make a new one with `coordlib keys client`"
            )
        elif code == UnsupportedVersion.code:
            message = (
                f"node {node!r} speaks wire versions {reject.version_min}..{reject.version_max}, this node "
                f"{WIRE_VERSION_MIN}..{WIRE_VERSION_MAX}: upgrade coordlib on the older side"
            )
        elif code == WrongCluster.code:
            message = (
                f"node {node!r} belongs to cluster {reject.cluster!r}, this node to {self._identity.cluster!r}: "
                "check the address and the cluster's name"
            )
        elif code == WrongPeer.code:
            message = (
                f"node {node!r} answers instead of {self._expected_peer!r}: check the addresses in the member list"
            )
        else:
            message = f"node {node!r} refused us: {code!r}"
        return Rejected(code, message, (reject.version_min, reject.version_max), retry_epoch_index)
