"""
The connections between this node and its peers. This module performs no I/O.

The transport below owns the sockets and moves frames, and the kernel above handles messages. `Links.receive` and
`Links.send` are the whole path between them: they find the `PeerConnection`, decrypt (open) or encrypt (seal), and
decode or encode.

There are two kinds of connection:

* An outgoing connection is one that this node has opened. The transport identifies it by a positive id, and reconnects
  it automatically. Its state is kept in a `_Dialer`. Most of this module opens such connections and keeps them alive.
* An incoming connection is one that this node, a member, has accepted. The transport reports it with the id `_INCOMING`
  and a route. `acceptor` handles its handshake.

A member opens two connections to every other member, one in each *lane*: control, and bulk data (snapshots). A client
opens one to every known member. Malformed input cannot stop the node; it is dropped, counted, and logged once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, cast

from coordlib.errors import LocalProtocolError, ProtocolError
from coordlib.node.actions import Redirect
from coordlib.node.network.acceptor import Acceptor
from coordlib.node.network.connection import Batch, FaultLog, MemberListener, PeerConnection, PeerListener
from coordlib.node.network.handshake_failures import explain_incoming_failure, explain_outgoing_failure
from coordlib.node.timers import Timer
from coordlib.operations.backoff import backoff
from coordlib.wire.channel import Channel, ChannelIdentity, Opened
from coordlib.wire.handshake_initiator import Initiator, RehelloWanted, Rejected
from coordlib.wire.handshake_responder import Responder
from coordlib.wire.keys import ClusterKeys
from coordlib.wire.schema import decode_messages, encode_messages
from coordlib.wire.transport import (
    ConnectionUp,
    FrameReceived,
    FrameTransport,
    HandshakeFailed,
    Lane,
    RouteEnded,
    TransportEvent,
)

__all__ = ["Links"]

HELLO_AGAIN_MS: Final = 1000
"""The interval after which an unanswered handshake is repeated."""

HELLO_AGAIN_MS_MAX: Final = 8000
"""
The limit up to which a client doubles its interval between handshakes.

Starting a handshake abandons the previous one, so with a fixed interval a busy member might always answer too late.
"""

CLIENTS_NAMED_MAX: Final = 20
"""The maximum number of clients that `Links.keys_status` lists."""

_INCOMING: Final = 0  # the id with which the transport reports every incoming connection
_NEWEST_SECRET: Final = 0  # its index in `ClusterKeys.epochs`


class _Dialer:
    """
    The state of an outgoing connection to one endpoint, which persists across reconnects and handshakes.

    Once the transport has connected, this node sends a HELLO. The peer's WELCOME completes the *handshake*, which
    yields a `Channel` with fresh keys. The handshake is repeated from time to time to renew those keys (a *rekey*).
    """

    def __init__(self, id: int, endpoint: str, lane: str, name: str, initiator: Initiator) -> None:
        self.id = id
        self.endpoint = endpoint
        self.lane = lane
        self.name = name  # the peer's name, or "" until a handshake has revealed it
        self.is_name_fixed = bool(name)  # the name was given in advance, so no other member may answer
        self.initiator = initiator  # our side of the handshake
        self.is_transport_up = False
        self.is_established = False  # the handshake is done
        self.hello_sent_ms = 0
        self.hello_pauses = 0  # how often the wait for the WELCOME has been doubled
        self.established_ms = 0  # when the last handshake was completed

    @property
    def label(self) -> str:
        """How the peer is identified in `Links.problems` and in the log."""
        return self.name or self.endpoint


class Links:
    """
    Maintains a node's authenticated connections, and passes messages between the transport and the kernel.

    Args:
        kernel: Receives all messages. It must be a `MemberListener` if this node is a member.
        wall_clock: Returns the current time in milliseconds since 1970, which determines when client keys expire.

    Attributes:
        faults: Counts and logs every dropped message and failed handshake.
        names: For each endpoint, the name of the peer that last answered there.
        problems: Why each peer (or endpoint) cannot be reached at present, for error messages and the node's status.
        refusals: Like `problems`, but only for the peers that have rejected our handshake, for example because of a
            wrong secret. A successful handshake with any peer clears all of them.
        on_send: A hook that lets the simulator observe the messages sent to each peer.
    """

    # Simulations replace these.
    initiator_type = Initiator
    responder_type = Responder

    def __init__(
        self,
        transport: FrameTransport,
        keys: ClusterKeys,
        identity: ChannelIdentity,
        kernel: PeerListener,
        *,
        random_bytes: Callable[[int], bytes],
        wall_clock: Callable[[], int] = lambda: 0,
    ) -> None:
        self.faults = FaultLog()
        self.names: dict[str, str] = {}
        self.problems: dict[str, str] = {}
        self.refusals: dict[str, str] = {}
        self.on_send: Callable[[str, Batch], None] | None = None
        self._transport = transport
        self._keys = keys
        self._identity = identity
        self._kernel = kernel
        self._random_bytes = random_bytes
        self._frames_received = 0
        self._frames_sent = 0

        # The outgoing connections, by the transport's id.
        self._dialers: dict[int, _Dialer] = {}  # all of them, connected or not
        self._outgoing: dict[int, PeerConnection[int]] = {}  # those that have a `Channel` to decrypt frames with
        # For each lane, the connection on which messages are sent to a member, by the member's name.
        self._control_lane: dict[str, PeerConnection[int]] = {}
        self._bulk_lane: dict[str, PeerConnection[int]] = {}
        self._timer = Timer(0)  # the first `tick` is due at once
        kernel.timers.add({self._timer: self.tick})

        # The incoming connections.
        member = cast(MemberListener, kernel)  # a client does not listen, so its acceptor never gets a frame
        responder = self.responder_type(keys, identity, random_bytes=random_bytes, wall_clock=wall_clock)
        self._acceptor = Acceptor(
            identity.node, transport, responder, member, self.faults, self._redial_restarted_member, wall_clock
        )
        self._incoming = self._acceptor.connections
        if identity.is_member:
            member.watch_membership(self._acceptor.recheck_members)

    # -- the path of a message -----------------------------------------------------------------------------

    def receive(self, events: Sequence[TransportEvent], now: int) -> None:
        """
        Handle the events of one poll, and pass their messages to the kernel.

        Raises:
            FatalError, StartError: The kernel has found that this node must stop.
        """
        ended_routes = []
        for event in events:
            if type(event) is FrameReceived:
                self._receive_frame(event.connection, event.route, event.frame, now)
            elif type(event) is RouteEnded:
                ended_routes.append(event.route)
            elif type(event) is HandshakeFailed:
                self._transport_handshake_failed(event, now)
            elif event.connection in self._dialers:  # an outgoing connection has come up or gone down
                is_up = type(event) is ConnectionUp
                self._transport_changed(self._dialers[event.connection], is_up, now)
        for route in ended_routes:  # last, because frames of a route may follow the report of its end
            self._acceptor.route_ended(route)

    def _receive_frame(self, id: int, route: bytes, frame: bytes, now: int) -> None:
        """Handle a frame from the outgoing connection `id`, or from the incoming one at `route`."""
        self._frames_received += 1
        is_incoming = id == _INCOMING
        connection = self._incoming.get(route) if is_incoming else self._outgoing.get(id)
        # A frame that was sealed with the connection's current keys starts with the channel's prefix. Any other frame
        # goes to the code for handshakes.
        if connection is not None and frame.startswith(connection.channel.prefix):
            try:
                plaintext = connection.channel.open(frame)
                is_from_client = is_incoming and not connection.channel.peer.is_member
                if is_from_client and self._acceptor.defers(route, plaintext):
                    return  # the member is busy, and has queued the batch to be decoded later
                messages = decode_messages(plaintext, is_from_client=is_from_client)
            except ProtocolError as error:
                if is_incoming:
                    self._acceptor.report_bad_frame(route, error, now)
                else:
                    self._report_bad_frame(self._dialers[id], error, now)
                return
            connection.was_used = True
            connection.handler(connection.source, messages, now)
        elif is_incoming:
            self._acceptor.handshake(route, frame, now)
        elif id in self._dialers:
            self._take_handshake_frame(self._dialers[id], frame, now)

    def send(self, name: str, messages: Batch, *, is_bulk: bool = False) -> bool:
        """
        Send a batch of messages to the member `name`.

        Return False if there is no connection or its queue is full. Callers are responsible for resending important
        messages.
        """
        if self.on_send is not None:
            self.on_send(name, messages)
        connections = self._bulk_lane if is_bulk else self._control_lane
        connection = connections.get(name)
        if connection is not None:
            try:
                plaintext = encode_messages(messages)
            except LocalProtocolError:  # the batch is too large for one frame
                return self._send_in_halves(partial(self.send, name, is_bulk=is_bulk), messages)
            if self._transport.send(connection.address, connection.channel.seal(plaintext)):
                self._frames_sent += 1
                return True
        self.faults.counters["sends_dropped"] += 1
        return False

    def reply(self, route: bytes, messages: Batch) -> bool:
        """
        Send a batch of messages to the client at `route`.

        If the client has disconnected or is not reading, drop its connection state and return False. The client then
        has to repeat the handshake.
        """
        connection = self._incoming.get(route)
        if connection is not None:
            try:
                plaintext = encode_messages(messages)
            except LocalProtocolError:  # the batch is too large for one frame
                return self._send_in_halves(partial(self.reply, route), messages)
            try:
                if self._transport.reply(route, connection.channel.seal(plaintext)):
                    self._frames_sent += 1
                    return True
            except LocalProtocolError:
                pass  # the keys may seal no more frames, and the client has not renewed them in time
        self.faults.counters["clients_dropped"] += 1
        self._acceptor.drop(route, messages)
        return False

    def _send_in_halves(self, send: Callable[[Batch], bool], messages: Batch) -> bool:
        """Split a batch that is too large for a frame and send both halves. A single oversized message is dropped."""
        if len(messages) <= 1:
            self.faults.counters["unsendable"] += 1
            return False
        middle = len(messages) // 2
        is_first_sent = send(messages[:middle])
        is_second_sent = send(messages[middle:])
        return is_first_sent and is_second_sent

    # -- opening and closing connections -------------------------------------------------------------------

    def connect(self, endpoint: str, name: str = "", lanes: Sequence[str] = (Lane.CONTROL,)) -> None:
        """Open a connection to `endpoint` and keep it open. If `name` is empty, any member may answer there."""
        for lane in lanes:
            initiator = self.initiator_type(
                self._keys, self._identity, expected_peer=name or None, random_bytes=self._random_bytes
            )
            id = self._transport.connect(endpoint, lane)
            self._dialers[id] = _Dialer(id, endpoint, lane, name, initiator)

    def redirect(self, name: str, redirect: Redirect) -> None:
        """Close this member's connections to the member `name`, and open new ones if `redirect` has an endpoint."""
        dialers = [dialer for dialer in self._dialers.values() if dialer.name == name]
        for dialer in dialers:
            self._disconnect(dialer)
        if redirect.is_new_member:
            self._acceptor.forget_member(name)
        if redirect.endpoint:
            self.connect(redirect.endpoint, name, (Lane.CONTROL, Lane.BULK))

    def _redial_restarted_member(self, name: str) -> None:
        """Reconnect immediately to a member that has restarted, instead of waiting for the transport's next retry."""
        disconnected = [
            dialer for dialer in self._dialers.values() if dialer.name == name and not dialer.is_transport_up
        ]
        for dialer in disconnected:
            self._disconnect(dialer)
            self.connect(dialer.endpoint, name, (dialer.lane,))

    def connect_now(self, endpoint: str) -> None:
        """Connect this client to a member that has just started listening, ahead of the transport's next retry."""
        dialers = [dialer for dialer in self._dialers.values() if dialer.endpoint == endpoint]
        if not any(dialer.is_transport_up for dialer in dialers):
            for dialer in dialers:
                self._disconnect(dialer)
            self.connect(endpoint)

    def connect_missing(self, endpoints: dict[str, str]) -> None:
        """Connect this client to each member in `endpoints` (name -> endpoint) to which it has no connection yet."""
        dialed_endpoints = {dialer.endpoint for dialer in self._dialers.values()}
        connected_names = set(self._control_lane)
        covered = dialed_endpoints | connected_names
        for name, endpoint in endpoints.items():
            if endpoint and name not in covered and endpoint not in covered:
                self.connect(endpoint, name)

    def disconnect_former(self, endpoints: dict[str, str]) -> None:
        """
        Disconnect this client from members that are not in `endpoints` (name -> endpoint) or have moved.

        A member counts as moved only if the connection to its old endpoint is not working. The connections that were
        opened without a name, which are those to the endpoints in the client's settings, are always kept.
        """
        for dialer in list(self._dialers.values()):
            if not dialer.is_name_fixed:
                continue
            has_left = dialer.name not in endpoints
            has_moved = not dialer.is_established and endpoints.get(dialer.name) != dialer.endpoint
            if has_left or has_moved:
                self._disconnect(dialer)

    def _disconnect(self, dialer: _Dialer) -> None:
        del self._dialers[dialer.id]
        self._outgoing.pop(dialer.id, None)
        self._transport.disconnect(dialer.id)
        self.names.pop(dialer.endpoint, None)
        self.problems.pop(dialer.name, None)
        self._stop_sending(dialer)

    def _transport_changed(self, dialer: _Dialer, is_up: bool, now: int) -> None:
        dialer.is_transport_up = is_up
        if is_up:
            # Offer our newest secret first. Even if the peer lacked it before, it may have restarted with it since.
            dialer.initiator.use_epoch(_NEWEST_SECRET)
            self._restart_handshake(dialer, now)
            return
        was_just_established = dialer.is_established and now - dialer.established_ms < HELLO_AGAIN_MS
        if was_just_established and not self._identity.is_member:
            self.problems[dialer.label] = (
                f"member {dialer.name!r} closed the connection right after the handshake. It may have stopped, or have "
                "too many clients for its limit of open files (ulimit -Hn): see its log"
            )
        self._stop_sending(dialer)

    def _stop_sending(self, dialer: _Dialer) -> None:
        """Stop sending on a lost connection. Frames that are already queued in the transport can still be received."""
        dialer.is_established = False
        lane = self._bulk_lane if dialer.lane == Lane.BULK else self._control_lane
        if dialer.name not in lane or lane[dialer.name].address != dialer.id:
            return  # messages were not being sent on this connection
        del lane[dialer.name]
        if dialer.lane == Lane.CONTROL:
            self._kernel.peer_down(dialer.name)
            self._fail_over(dialer.name)

    def _fail_over(self, name: str) -> None:
        """
        Let a spare connection to the member `name` replace the control connection that has been lost.

        A client has a spare if it reaches the member at two addresses. A connection is only put to use at the end of a
        handshake, so mark the spare as needing a new handshake, which `tick` will start.
        """
        for dialer in self._dialers.values():
            if dialer.name == name and dialer.lane == Lane.CONTROL:
                dialer.is_established = False

    def wipe(self) -> None:
        """Erase the keys of all connections. This is called in a forked child."""
        for dialer in self._dialers.values():
            dialer.initiator.wipe()
        for table in (self._outgoing, self._control_lane, self._bulk_lane):
            table.clear()
        self._acceptor.wipe()

    # -- handshakes of the connections that this node opens ------------------------------------------------

    def tick(self, now: int) -> None:
        """Repeat unanswered handshakes, renew old keys, and disconnect clients whose keys have expired."""
        self._timer.set(now + HELLO_AGAIN_MS)
        self._acceptor.drop_expired(now)
        for dialer in self._dialers.values():
            if not dialer.is_transport_up:
                continue  # the transport is still trying to connect
            if dialer.is_established:
                dialer.initiator.forget_previous_keys()  # does nothing until the peer uses the new keys
                needs_rekey = dialer.initiator.needs_rekey((now - dialer.established_ms) / 1000)
                if needs_rekey and now - dialer.hello_sent_ms >= HELLO_AGAIN_MS:
                    self._send_hello(dialer, now, is_rekey=True)
            elif now - dialer.hello_sent_ms >= backoff(dialer.hello_pauses, HELLO_AGAIN_MS, HELLO_AGAIN_MS_MAX):
                if not self._identity.is_member:
                    dialer.hello_pauses += 1
                self._send_hello(dialer, now)

    def _restart_handshake(self, dialer: _Dialer, now: int) -> None:
        """
        Start a new handshake.

        Because this discards the old keys, the peer is first reported to the kernel as down.
        """
        self._stop_sending(dialer)
        dialer.hello_pauses = 0
        self._send_hello(dialer, now)

    def _send_hello(self, dialer: _Dialer, now: int, *, is_rekey: bool = False) -> None:
        dialer.hello_sent_ms = now
        if not is_rekey:  # during a rekey, the old keys stay in use until the new ones are ready
            self._outgoing.pop(dialer.id, None)
        self._transport.send(dialer.id, dialer.initiator.hello(is_rekey=is_rekey))

    def _take_handshake_frame(self, dialer: _Dialer, frame: bytes, now: int) -> None:
        """Process a frame that the outgoing connection's current keys do not cover, usually a handshake reply."""
        try:
            result = dialer.initiator.receive(frame)
            messages = decode_messages(result.plaintext) if isinstance(result, Opened) else ()
        except ProtocolError as error:
            self._report_bad_frame(dialer, error, now)
            return
        if isinstance(result, Opened):  # a late batch, sealed with the keys from before a rekey
            self._kernel.peer_messages(dialer.name, messages, now)
        elif isinstance(result, Channel):  # a WELCOME
            self._finish_handshake(dialer, result, now)
        elif isinstance(result, RehelloWanted):  # the peer no longer has our connection's keys
            self._restart_handshake(dialer, now)
        else:
            self._handle_rejection(dialer, result, now)

    def _handle_rejection(self, dialer: _Dialer, rejection: Rejected, now: int) -> None:
        """Try another of our secrets if the peer accepts it, and otherwise report why the peer rejected our HELLO."""
        if rejection.retry_epoch_index is not None:
            dialer.initiator.use_epoch(rejection.retry_epoch_index)
            self._restart_handshake(dialer, now)
        else:
            self.problems[dialer.label] = rejection.message
            self.refusals[dialer.label] = rejection.message
            self.faults.report(dialer.label, rejection.code, rejection.message, now)

    def _finish_handshake(self, dialer: _Dialer, channel: Channel, now: int) -> None:
        """Start to use the `channel` that a handshake has produced, and report a new peer to the kernel."""
        if not dialer.is_transport_up:
            self.faults.counters["late-welcome"] += 1  # the connection was lost after the peer had answered
            return
        name = channel.peer.node
        is_rekey = dialer.is_established
        dialer.name = name
        self.names[dialer.endpoint] = name
        dialer.is_established = True
        dialer.established_ms = now
        self.problems.pop(name, None)
        self.problems.pop(dialer.endpoint, None)
        self.refusals.clear()
        connection = PeerConnection(dialer.id, channel, self._kernel.peer_messages, name)
        self._outgoing[dialer.id] = connection
        if dialer.lane == Lane.BULK:
            self._bulk_lane[name] = connection
            return
        if name in self._control_lane and self._control_lane[name].address != dialer.id:
            return  # a client may reach one member at two addresses, and then keeps using the first connection
        self._control_lane[name] = connection
        if not is_rekey:
            self._kernel.peer_up(name, channel.peer.incarnation, now)
            if not self._identity.is_member:
                self._register_with_member(connection)

    def _register_with_member(self, connection: PeerConnection[int]) -> None:
        """Send an empty batch, which makes the member register this client and reply with the leader's name."""
        self._transport.send(connection.address, connection.channel.seal(encode_messages([])))

    # -- reporting failures --------------------------------------------------------------------------------

    def _report_bad_frame(self, dialer: _Dialer, error: ProtocolError, now: int) -> None:
        if error.code == "wrong-peer":
            self.problems[dialer.label] = str(error)
        self.faults.report(dialer.label, error.code, f"dropped a bad message from {dialer.label}: {error}", now)

    def _transport_handshake_failed(self, event: HandshakeFailed, now: int) -> None:
        """Explain the failure of the handshake that a transport may perform itself, before any HELLO is sent."""
        if event.connection == _INCOMING:
            self.faults.report("", f"refused-{event.reason}", explain_incoming_failure(event), now)
        elif event.connection in self._dialers:
            self._report_outgoing_failure(self._dialers[event.connection], event.reason, now)

    def _report_outgoing_failure(self, dialer: _Dialer, reason: str, now: int) -> None:
        text = explain_outgoing_failure(dialer.name, dialer.endpoint, reason)
        is_first = dialer.label not in self.problems
        self.problems[dialer.label] = text
        if reason == "wrong-key" and is_first:
            # A member that exits in the middle of the handshake causes this failure too, but only once. Wait for a
            # second failure before blaming the secret.
            return
        self.faults.report(dialer.label, f"handshake-{reason}", text, now)
        if reason in ("wrong-key", "refused-key", "protocol"):
            self.refusals[dialer.label] = text

    # -- status --------------------------------------------------------------------------------------------

    def is_connected(self, name: str) -> bool:
        return name in self._control_lane

    @property
    def has_connection(self) -> bool:
        """True if the transport has connected to any endpoint, whether or not the handshake is done."""
        return any(dialer.is_transport_up for dialer in self._dialers.values())

    @property
    def counters(self) -> Counter[str]:
        frames = {"frames_received": self._frames_received, "frames_sent": self._frames_sent}
        return Counter({**self.faults.counters, **frames})

    def keys_status(self) -> dict[str, list[str]]:
        """Return the progress of a secret rotation: this node's secret ids, and some clients with an older secret."""
        ids = self._keys.epoch_ids
        older_ids = ids[1:]  # the newest secret comes first
        older = [connection for connection in self._incoming.values() if connection.channel.epoch_id in older_ids]
        old_clients: list[str] = []
        for connection in older:
            if len(old_clients) >= CLIENTS_NAMED_MAX:
                break
            peer = connection.channel.peer
            # A member may not notice that a client has gone until it sends something. Test each with an empty batch.
            if not peer.is_member and self.reply(connection.address, []):
                old_clients.append(peer.node)
        return {"ids": [id.hex() for id in ids], "old_clients": old_clients}
