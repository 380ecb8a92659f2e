"""
The side of the handshake that listens. handshake.py describes the frames. This module performs no I/O.

`node.network` has one `Responder` for all the connections that it accepts. It passes each frame that begins with the
`Channel.prefix` of a connection's current channel straight to that channel, and only other frames to the `Responder`.

A new channel is *half-open* until its first sealed message has opened, and must not be used before that. An attacker
who replays a recorded HELLO cannot seal that message, and so cannot displace the channel of a real peer. It follows
that the initiator must send first.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from coordlib import cbor
from coordlib.errors import ProtocolError
from coordlib.wire.channel import HEAD, TO_INITIATOR, Channel, ChannelIdentity, Opened, make_channel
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
    HELLO_FIELD_TYPES,
    HINT_HEAD,
    HINT_VERSION,
    NONCE_SIZE,
    REHELLO,
    REJECT,
    SEALED_HEAD,
    WELCOME,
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
from coordlib.wire.keys import EPOCH_ID_SIZE, Claims, ClusterKeys, EpochKeys
from coordlib.wire.primitives import public_key

__all__ = ["HelloAccepted", "RejectFrame", "Responder"]

# The limit on unfinished handshakes is high because all clients send HELLO at once to a member that has restarted.
HALF_OPEN_MAX: Final = 4096

_REFUSALS_PER_REPLY: Final = 64  # a peer that keeps sending refused frames gets one reply for this number of them


class HelloAccepted(NamedTuple):
    """
    The result of accepting a HELLO. The caller must send `reply_frame` back to the peer.

    The HELLO is authentic but could be a replay, so the channel must not be used yet.
    """

    reply_frame: bytes
    half_open: Channel


class RejectFrame(NamedTuple):
    """
    The result of refusing a frame. The caller should send `reply_frame` to the peer, count `code` and log `message`.

    To limit the rate of replies, this is returned only for a connection's 1st, 2nd, 4th, 8th, ... refused frame since
    its last accepted HELLO, and for every 64th. Other refusals are raised as exceptions instead.
    """

    reply_frame: bytes
    code: str
    message: str


class Responder:
    """
    The listening side of the handshake, shared by all incoming connections.

    Each connection is identified by an opaque route. The responder keeps at most `routes_max` unfinished handshakes
    and `routes_max` counters of refused frames. At the limit, the oldest is evicted.

    Args:
        wall_clock: Returns the current time in milliseconds since 1970, for checking whether a client key has expired.
    """

    def __init__(
        self,
        keys: ClusterKeys,
        identity: ChannelIdentity,
        *,
        random_bytes: RandomBytes,
        wall_clock: Callable[[], int] = lambda: 0,
        routes_max: int = HALF_OPEN_MAX,
    ) -> None:
        check_identity(identity)
        self._keys = keys
        self._identity = identity
        self._random_bytes = random_bytes
        self._wall_clock = wall_clock
        self._routes_max = routes_max
        self._half_open: dict[bytes, Channel] = {}  # by route, oldest first
        self._refusal_counts: dict[bytes, int] = {}  # for each route, the frames refused since its last accepted HELLO
        self._hello_count = 0  # accepted HELLOs
        # Our kids are consecutive numbers, so that two channels of one route never share one. They start at a random
        # number, so that this process is unlikely to reuse a kid that it gave out before a restart.
        self._first_kid = int.from_bytes(random_bytes(KID_SIZE))

    def drop(self, route: bytes) -> None:
        """Discard any unfinished handshake on the connection `route`, and reset its count of refused frames."""
        self._half_open.pop(route, None)
        self._refusal_counts.pop(route, None)

    def wipe(self) -> None:
        """Discard all keys, on a best-effort basis, so that a forked child cannot impersonate its parent."""
        self._half_open.clear()

    def receive(self, route: bytes, frame: bytes) -> HelloAccepted | Opened | RejectFrame:
        """
        Process a frame that does not belong to the current channel of `route`.

        If the result is `Opened`, its channel replaces the route's current channel.

        Raises:
            RemoteProtocolError, AuthenticationError: The frame is invalid, and no channel has changed. The caller
                should drop the frame and count the error's `code`.
        """
        if frame[:3] == SEALED_HEAD:
            return self._receive_sealed(route, frame)
        try:
            version = read_wire_version(frame)
        except UnsupportedVersion as exc:
            return self._reject(route, frame, exc)
        if version == HINT_VERSION:
            raise MalformedFrame("REJECT or REHELLO from the connecting side")
        if frame[:3] != HANDSHAKE_HEAD or len(frame) > HANDSHAKE_SIZE_MAX:
            raise MalformedFrame("neither a sealed message nor a handshake")
        return self._receive_hello(route, frame)

    def _receive_sealed(self, route: bytes, frame: bytes) -> Opened | RejectFrame:
        """Open the first message of the route's half-open channel. Answer any other sealed message with REHELLO."""
        kid = session_kid(frame, HEAD_SIZE)
        channel = self._half_open.get(route)
        if channel is None or channel.opener.kid != kid:
            unknown = UnknownSession("sealed for an unknown session")
            return self._reply_or_raise(route, HINT_HEAD + cbor.encode((REHELLO, kid)), unknown)
        plaintext = channel.open(frame)
        del self._half_open[route]
        return Opened(channel, plaintext)

    def _receive_hello(self, route: bytes, frame: bytes) -> HelloAccepted | RejectFrame:
        """Check a HELLO, and answer it with a WELCOME or a REJECT."""
        key_id, payload = peek_mac0(frame[HEAD_SIZE:])
        hello = HelloPayload(*decode_fields(payload, HELLO_FIELD_TYPES, "HELLO"))
        node = hello.node
        if hello.kind != HELLO or not node or key_id is None:
            raise MalformedFrame("HELLO: wrong kind, or without a name or key id")
        check_field_lengths("HELLO", hello)

        # Nothing is authenticated yet, so any process that can reach this port can trigger a REJECT. A REJECT contains
        # no secrets, and it explains the most common mistakes, which are a wrong address and a wrong secret.
        version = min(hello.version_max, WIRE_VERSION_MAX)
        if version < max(hello.version_min, WIRE_VERSION_MIN):
            problem = f"{node!r} speaks wire versions {hello.version_min}..{hello.version_max}"
            return self._reject(route, frame, UnsupportedVersion(problem))
        ours = self._identity
        if hello.cluster != ours.cluster:
            problem = f"{node!r} belongs to cluster {hello.cluster!r}, this node to {ours.cluster!r}"
            return self._reject(route, frame, WrongCluster(problem))
        epoch_id = key_id[:EPOCH_ID_SIZE]
        packed_claims = key_id[EPOCH_ID_SIZE:]
        index = self._keys.index_of(epoch_id)
        if index is None:
            problem = f"{node!r} uses another cluster secret (its key epoch is {epoch_id.hex()})"
            return self._reject(route, frame, WrongSecret(problem))
        epoch = self._keys.epochs[index]
        if packed_claims:  # the peer has a client key instead of the secret
            if hello.is_member:
                raise SealBroken("HELLO: the holder of a client key claims to be a member")
            epoch = epoch.of_client(Claims.unpack(packed_claims))
        open_mac0(epoch.handshake_mac, frame[HEAD_SIZE:], HELLO_AAD)

        # From here on, the HELLO is known to be authentic.
        if epoch.claims is not None and epoch.claims.has_expired(self._wall_clock()):
            problem = f"{node!r} uses the client key {epoch.claims.name!r}, which has expired"
            return self._reject(route, frame, ExpiredKey(problem))
        if hello.to not in ("", ours.node):
            problem = f"{node!r} expects {hello.to!r} at this address: its member list or ours has a wrong address"
            return self._reject(route, frame, WrongPeer(problem))
        return self._accept_hello(route, frame, hello, epoch, version)

    def _accept_hello(
        self, route: bytes, frame: bytes, hello: HelloPayload, epoch: EpochKeys, version: int
    ) -> HelloAccepted:
        """Answer an authentic HELLO with a WELCOME, and keep the half-open channel until its first message."""
        ours = self._identity
        private = self._random_bytes(EPHEMERAL_KEY_SIZE)
        shared = exchange_keys(private, hello.ephemeral)
        self._hello_count += 1
        our_kid = ((self._first_kid + self._hello_count) % 2**32).to_bytes(KID_SIZE)
        welcome = WelcomePayload(
            kind=WELCOME,
            version=version,
            digest=frame_digest(frame),
            cluster=ours.cluster,
            node=ours.node,
            incarnation=ours.incarnation,
            is_member=ours.is_member,
            disk_id=ours.disk_id,
            ephemeral=public_key(private),
            nonce=self._random_bytes(NONCE_SIZE),
            kid=our_kid,
        )
        reply = HEAD + make_mac0(epoch.handshake_mac, cbor.encode(welcome), welcome_aad(frame), kid=epoch.key_id)
        channel = make_channel(
            epoch=epoch,
            shared=shared,
            hello_frame=frame,
            welcome_frame=reply,
            version=version,
            ours=ours,
            theirs=sender_of(hello),
            our_kid=our_kid,
            their_kid=hello.kid,
            sending=TO_INITIATOR,
        )
        channel.hello_number = self._hello_count
        self.drop(route)  # this HELLO supersedes any earlier one on the connection
        if len(self._half_open) >= self._routes_max:
            del self._half_open[next(iter(self._half_open))]
        self._half_open[route] = channel
        return HelloAccepted(reply, channel)

    def _reject(self, route: bytes, frame: bytes, problem: ProtocolError) -> RejectFrame:
        reject = RejectPayload(
            kind=REJECT,
            digest=frame_digest(frame),
            code=problem.code,
            node=self._identity.node,
            cluster=self._identity.cluster,
            version_min=WIRE_VERSION_MIN,
            version_max=WIRE_VERSION_MAX,
            epoch_ids=self._keys.epoch_ids,
        )
        return self._reply_or_raise(route, HINT_HEAD + cbor.encode(reject), problem)

    def _reply_or_raise(self, route: bytes, reply: bytes, problem: ProtocolError) -> RejectFrame:
        """
        Count a refused frame on the connection `route`, and either return a reply for the peer or raise `problem`.

        Replies are rate-limited as described in `RejectFrame`. A single reply would not be enough, because a full queue
        may drop it. The first few frames are answered more often because a peer may send very little on a connection,
        and would be slow to reach 64 frames. A stalled snapshot transfer sends four chunks every three seconds.
        """
        # Removing and reinserting the route keeps `_refusal_counts` ordered by the latest refusal, oldest first.
        count = self._refusal_counts.pop(route, 0) + 1
        if count == 1 and len(self._refusal_counts) >= self._routes_max:
            del self._refusal_counts[next(iter(self._refusal_counts))]
        self._refusal_counts[route] = count
        is_power_of_two = count & (count - 1) == 0
        if not is_power_of_two and count % _REFUSALS_PER_REPLY != 0:
            raise problem
        return RejectFrame(reply, problem.code, problem.message)
