"""
The network of a scenario: a `FrameTransport` that delivers a message only when the scenario says so.

Each frame carries one message, so that a scenario can select individual messages. Frames may be reordered, duplicated
or lost, as in Raft's network model.

Connections are unencrypted by default. A scenario can turn on encryption with the `sealed` flag. Replayed frames are
then rejected, as they are in production.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from coordlib.node.network.links import Links
from coordlib.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from coordlib.testing.simulation.transport import SimulatedTransport
from coordlib.testing.simulation.wires import NetworkHost
from coordlib.testing.simulation.world import World
from coordlib.wire.channel import Channel, ChannelIdentity, Opened
from coordlib.wire.faults import UnknownSession
from coordlib.wire.handshake_initiator import Initiator, RehelloWanted, Rejected
from coordlib.wire.handshake_responder import HelloAccepted, RejectFrame, Responder
from coordlib.wire.messages import (
    Announce,
    EventsChunk,
    Form,
    LeaderInfo,
    MemberStatus,
    Profile,
    Refusal,
    Replies,
    Requests,
    SnapshotAck,
    SnapshotChunk,
)
from coordlib.wire.transport import ConnectionDown, ConnectionUp, FrameReceived, Lane

__all__ = [
    "AUTOMATIC",
    "KINDS",
    "Envelope",
    "PlainLinks",
    "ScriptedLinks",
    "ScriptedNetwork",
    "ScriptedTransport",
    "describe",
    "kind_of",
]

_NAMES: dict[type, str] = {
    Heartbeat: "heartbeat",
    HeartbeatReply: "heartbeat-reply",
    TimeoutNow: "timeout-now",
    Announce: "announce",
    Profile: "announce",  # a Profile accompanies every Announce
    Form: "form",
    Refusal: "refusal",
    MemberStatus: "status",
    SnapshotChunk: "chunk",
    SnapshotAck: "chunk-ack",
    EventsChunk: "events",
    Requests: "request",
    Replies: "reply",
    LeaderInfo: "leader-info",
}
KINDS = frozenset(
    {
        *_NAMES.values(),
        *("append", "ack", "nack", "vote", "vote-reply", "prevote", "prevote-reply", "handshake", "greeting"),
    }
)
AUTOMATIC = frozenset(("handshake", "greeting", "announce", "form", "status", "leader-info"))
"""Kinds that are delivered automatically, unless the scenario says `manual`: connections and cluster formation."""


def kind_of(message: Any) -> str:
    """Return the kind of a message, as scenarios name it."""
    if isinstance(message, AppendEntries):
        return "append"
    if isinstance(message, AppendReply):
        return "ack" if message.is_success else "nack"
    if isinstance(message, RequestVote):
        return "prevote" if message.is_pre_vote else "vote"
    if isinstance(message, VoteReply):
        return "prevote-reply" if message.is_pre_vote else "vote-reply"
    return _NAMES.get(type(message), "handshake")


def describe(message: Any) -> str:
    """Return a message as a short line of text."""
    kind = kind_of(message)
    if isinstance(message, RequestVote):
        text = f"term={message.term} last={message.last_index}@{message.last_term}"
        return f"{kind} {text}" + (" transfer" if message.is_transfer else "")
    if isinstance(message, VoteReply):
        return f"{kind} term={message.term} {'granted' if message.is_granted else 'refused'}"
    if isinstance(message, AppendEntries):
        entries = " ".join(f"{entry.index}@{entry.term}" for entry in message.entries)
        head = f"{kind} term={message.term} prev={message.prev_index}@{message.prev_term}"
        return f"{head} commit={message.commit} [{entries}]"
    if isinstance(message, AppendReply):
        field = "match" if message.is_success else f"prev={message.prev_index} hint"
        return f"{kind} term={message.term} {field}={message.match_index}@{message.match_term}"
    if isinstance(message, Heartbeat):
        return f"{kind} term={message.term} commit={message.commit} round={message.round}"
    if isinstance(message, Requests):
        wanted = " ".join(f"{r.kind}:{r.session}/{r.sequence}" for r in message.requests)
        return f"{kind} {wanted}"
    if isinstance(message, SnapshotChunk):
        return f"{kind} term={message.term} {message.meta.index}@{message.meta.term} offset={message.offset}"
    term = getattr(message, "term", None)
    return kind if term is None else f"{kind} term={term}"


class Envelope:
    """A frame in transit, with its sender, receiver and message."""

    def __init__(self, sender: str, to: ScriptedTransport, kind: str, message: Any, event: FrameReceived) -> None:
        self.sender = sender
        self.receiver = to.process.name
        self.to = to  # the transport of one run of a process, so a restarted process never receives this frame
        self.kind = kind
        self.message = message
        self.event = event

    def __str__(self) -> str:
        text = self.kind if self.message is None else describe(self.message)
        return f"{self.sender} -> {self.receiver}  {text}"


class _Wire:
    """An outgoing connection, which its transport re-establishes whenever it is lost."""

    def __init__(self, dialer: ScriptedTransport, id: int, endpoint: str) -> None:
        self.dialer = dialer
        self.id = id
        self.endpoint = endpoint
        self.listener: ScriptedTransport | None = None  # None while disconnected
        self.route = b""

    @property
    def is_local(self) -> bool:
        """Whether this connection is between a member and its local client."""
        return self.listener is not None and self.listener.process.name == self.dialer.process.name


class ScriptedNetwork(World):
    """A simulated network that keeps messages in transit until a scenario delivers them."""

    def __init__(self, members: int, **settings: Any) -> None:
        super().__init__(1, members=members, **settings)
        self.cut_pairs: set[tuple[str, str]] = set()  # (sender, receiver)
        self.in_transit: list[Envelope] = []

    def is_cut_off(self, one: str, other: str) -> bool:
        """Return True if two processes cannot connect because traffic is blocked in at least one direction."""
        return (one, other) in self.cut_pairs or (other, one) in self.cut_pairs

    def can_pass(self, envelope: Envelope) -> bool:
        process = envelope.to.process
        is_open = (envelope.sender, envelope.receiver) not in self.cut_pairs
        return is_open and process.is_up and not process.is_paused

    def drop_messages_to(self, transport: ScriptedTransport) -> None:
        self.in_transit = [envelope for envelope in self.in_transit if envelope.to is not transport]


class ScriptedTransport(SimulatedTransport):
    """A `FrameTransport` that adds its frames to the scenario's list of messages in transit."""

    def __init__(self, scripted_network: ScriptedNetwork, process: NetworkHost) -> None:
        super().__init__(scripted_network, process)
        self.scripted_network = scripted_network
        self.wires: dict[int, _Wire] = {}
        self.accepted: dict[bytes, _Wire] = {}
        self.next_message: Any = None  # for the envelope of the next frame
        self.next_kind = "handshake"

    def connect(self, endpoint: str, lane: str = Lane.CONTROL) -> int:
        id = self.scripted_network.next_serial()
        self.wires[id] = _Wire(self, id, endpoint)
        return id

    def dial(self) -> bool:
        """Establish every connection that is currently possible. Return True if any was established."""
        scripted_network = self.scripted_network
        has_connected = False
        for wire in self.wires.values():
            if wire.listener is not None:
                continue
            listener = scripted_network.listeners.get(wire.endpoint)
            if not isinstance(listener, ScriptedTransport) or not listener.process.is_up:
                continue
            if scripted_network.is_cut_off(self.process.name, listener.process.name):
                continue
            wire.listener = listener
            wire.route = b"route-%d" % scripted_network.next_serial()
            listener.accepted[wire.route] = wire
            self.inbox.append(ConnectionUp(wire.id))
            has_connected = True
        return has_connected

    def lose(self, wire: _Wire) -> None:
        """Close a connection. Messages in transit may still arrive."""
        if wire.listener is not None:
            wire.listener.accepted.pop(wire.route, None)
            wire.listener = None
            if self.process.is_up:
                self.inbox.append(ConnectionDown(wire.id))

    def disconnect(self, connection: int) -> None:
        wire = self.wires.pop(connection, None)
        if wire is not None:
            self.lose(wire)

    def send(self, connection: int, frame: bytes) -> bool:
        wire = self.wires.get(connection)
        if wire is None or not wire.is_local:
            self.process.count_send()
        if wire is None or wire.listener is None:
            return False
        self._post(wire.listener, FrameReceived(0, wire.route, frame))
        return True

    def reply(self, route: bytes, frame: bytes) -> bool:
        wire = self.accepted.get(route)
        if wire is None or not wire.is_local:
            self.process.count_send()
        if wire is None:
            return False
        self._post(wire.dialer, FrameReceived(wire.id, b"", frame))
        return True

    def _post(self, to: ScriptedTransport, event: FrameReceived) -> None:
        if to.process.name == self.process.name:
            to.inbox.append(event)
        else:
            envelope = Envelope(self.process.name, to, self.next_kind, self.next_message, event)
            self.scripted_network.in_transit.append(envelope)

    def drop_route(self, route: bytes) -> None:
        wire = self.accepted.get(route)
        if wire is not None:
            wire.dialer.lose(wire)

    def close(self, *, is_silent: bool = False) -> None:
        listeners = self.scripted_network.listeners
        for endpoint in [endpoint for endpoint, transport in listeners.items() if transport is self]:
            del listeners[endpoint]
        for wire in list(self.accepted.values()):
            wire.dialer.lose(wire)
        for wire in self.wires.values():
            self.lose(wire)
        self.scripted_network.drop_messages_to(self)


class ScriptedLinks(Links):
    """
    The production `Links`, adapted so that a script can select individual messages.

    Each message is sent in a frame of its own, and the transport is told which message the frame contains.
    """

    _transport: ScriptedTransport

    def send(self, name: str, messages: Sequence[tuple[int, Any]], *, is_bulk: bool = False) -> bool:
        transport = self._transport
        is_sent = True
        for item in messages:
            transport.next_message, transport.next_kind = item[1], kind_of(item[1])
            try:
                is_sent = super().send(name, [item], is_bulk=is_bulk) and is_sent
            finally:
                transport.next_message, transport.next_kind = None, "handshake"
        return is_sent

    def reply(self, route: bytes, messages: Sequence[tuple[int, Any]]) -> bool:
        transport = self._transport
        is_sent = True
        for item in messages:
            transport.next_message, transport.next_kind = item[1], kind_of(item[1])
            try:
                is_sent = super().reply(route, [item]) and is_sent
            finally:
                transport.next_message, transport.next_kind = None, "handshake"
        return is_sent

    def _register_with_member(self, connection: Any) -> None:
        self._transport.next_kind = "greeting"
        try:
            super()._register_with_member(connection)
        finally:
            self._transport.next_kind = "handshake"


def _pack(identity: ChannelIdentity) -> bytes:
    numbers = identity.incarnation.to_bytes(8, "big") + bytes([identity.is_member])
    return numbers + identity.disk_id.ljust(16, b"\0") + identity.node.encode()


def _unpack(frame: bytes, cluster: str) -> ChannelIdentity:
    incarnation = int.from_bytes(frame[9:17], "big")
    disk_id = b"" if not any(frame[18:34]) else frame[18:34]
    return ChannelIdentity(cluster, frame[34:].decode(), incarnation, bool(frame[17]), disk_id)


class _PlainChannel(Channel):
    """
    An unencrypted channel.

    Each frame consists of a prefix and the plaintext. The prefix identifies the handshake that opened the channel.
    """

    def __init__(self, peer: ChannelIdentity, token: bytes, hello_number: int = 0) -> None:
        self.peer, self.hello_number, self.epoch_id, self.claims = peer, hello_number, b"", None
        self.prefix = prefix = b"D" + token
        self.seal = lambda plaintext: prefix + plaintext
        self.open = lambda frame: frame.removeprefix(prefix)


class _PlainInitiator(Initiator):
    def hello(self, *, is_rekey: bool = False) -> bytes:
        self._token = self._random_bytes(8)
        return b"H" + self._token + _pack(self._identity)

    def receive(self, frame: bytes) -> Channel | Opened | Rejected | RehelloWanted:
        if frame[:9] == b"W" + self._token:
            return _PlainChannel(_unpack(frame, self._identity.cluster), self._token)
        if frame[:9] == b"R" + self._token:
            return RehelloWanted()
        raise UnknownSession("the connection has ended, or has not been established yet")


class _PlainResponder(Responder):
    def receive(self, route: bytes, frame: bytes) -> HelloAccepted | Opened | RejectFrame:
        token = frame[1:9]
        if frame[:1] == b"H":
            self._hello_count += 1
            peer = _unpack(frame, self._identity.cluster)
            self._half_open[route] = _PlainChannel(peer, token, self._hello_count)
            return HelloAccepted(b"W" + token + _pack(self._identity), self._half_open[route])
        channel = self._half_open.get(route)
        if channel is None or not frame.startswith(channel.prefix):
            return RejectFrame(b"R" + token, "unknown-session", "this node does not have the session")
        return Opened(self._half_open.pop(route), channel.open(frame))


class PlainLinks(ScriptedLinks):
    """Links without encryption. They accept reordered and duplicated frames."""

    initiator_type = _PlainInitiator
    responder_type = _PlainResponder
