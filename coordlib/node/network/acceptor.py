"""
Handshakes and admission for the connections that other nodes open to a member. This module performs no I/O.

`Links` passes a frame to `Acceptor.handshake` if it belongs to no established connection.

Each established connection has a *handler*, which receives its batches. The first handler is `Acceptor._admit`. That
method decides whether the peer is a member or a client, and installs the kernel's handler for that role, so later
batches reach the kernel without further checks. Any event that could change the decision *resets* the handler to
`_admit`, so that the next batch is checked again.

A client may authenticate with a restricted client key instead of the cluster's secret. Its connection then has
*claims*, which are the key's name, role and expiry time, and every batch passes through `permissions.screen` first.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from coordlib.errors import ProtocolError
from coordlib.machine.commands import KeyRole
from coordlib.node.network.connection import Batch, FaultLog, MemberListener, PeerConnection
from coordlib.node.network.permissions import screen
from coordlib.node.network.scheduler import WorkKind
from coordlib.node.timers import NEVER
from coordlib.wire.channel import Channel, Opened
from coordlib.wire.faults import ExpiredKey, SealBroken
from coordlib.wire.handshake_responder import RejectFrame, Responder
from coordlib.wire.keys import Claims
from coordlib.wire.quarantine import Quarantine
from coordlib.wire.schema import decode_messages
from coordlib.wire.transport import FrameTransport

__all__ = ["Acceptor"]

CONNECTIONS_MAX: Final = 32_768
"""
The maximum number of accepted connections, which is higher than `Tuning.clients_max`.

At the limit, a new connection replaces an idle one, whose peer then has to repeat the handshake.
"""


class Acceptor:
    """
    Completes the handshakes of incoming connections, and admits each peer as a member or a client.

    Args:
        name: The name of this member.
        on_restart: Called with the name of a member that connects from a new process.
        wall_clock: Returns the current time in milliseconds since 1970.

    Attributes:
        connections: The connections that have completed a handshake, by route.
    """

    def __init__(
        self,
        name: str,
        transport: FrameTransport,
        responder: Responder,
        kernel: MemberListener,
        faults: FaultLog,
        on_restart: Callable[[str], None],
        wall_clock: Callable[[], int],
    ) -> None:
        self.connections: dict[bytes, PeerConnection[bytes]] = {}
        self._name = name
        self._transport = transport
        self._responder = responder
        self._kernel = kernel
        self._faults = faults
        self._on_restart = on_restart
        self._wall_clock = wall_clock
        self._next_expiry_ms = NEVER  # no key of an admitted client expires before this date
        self._quarantine = Quarantine()  # the routes that keep failing authentication, and are ignored for a while
        # By member: (incarnation, HELLO number) of its newest process. HELLO is the first frame of a handshake, and the
        # responder numbers them in the order of arrival.
        self._incarnations: dict[str, tuple[int, int]] = {}

    # -- handshakes ----------------------------------------------------------------------------------------

    def handshake(self, route: bytes, frame: bytes, now: int) -> None:
        """Process a frame from a peer without an established connection as the next step of its handshake."""
        if self._quarantine.is_quarantined(route.hex(), now):
            self._faults.counters["quarantined"] += 1
            return
        try:
            result = self._responder.receive(route, frame)
            if not isinstance(result, Opened):  # the handshake continues, or has been rejected
                self._transport.reply(route, result.reply_frame)
                if isinstance(result, RejectFrame):
                    self._faults.report("", result.code, f"refused a peer: {result.message}", now)
                return
            # The frame that completes a handshake also carries the peer's first batch.
            self._add(route, result.channel)
            # A client that is already registered has only repeated the handshake to renew its encryption keys. Its
            # earlier batches may still be waiting in the scheduler, and this batch must not overtake them.
            if self._is_registered_client(route) and self.defers(route, result.plaintext):
                return
            messages = decode_messages(result.plaintext, is_from_client=not result.channel.peer.is_member)
        except ProtocolError as error:
            self.report_bad_frame(route, error, now)
            return
        self._admit(route, messages, now)

    def report_bad_frame(self, route: bytes, error: ProtocolError, now: int) -> None:
        """Report a dropped frame, and disconnect a peer that keeps failing authentication."""
        if isinstance(error, SealBroken) and self._quarantine.record(route.hex(), now):
            self._transport.drop_route(route)
            self.drop(route)
        self._faults.report("", error.code, f"dropped a bad message: {error}", now)

    def _add(self, route: bytes, channel: Channel) -> None:
        """Register a connection whose handshake is done, and drop an idle one if there are too many."""
        connections = self.connections
        previous = connections.pop(route, None)
        if previous is not None and previous.channel.claims != channel.claims:
            self.drop(route)  # a peer with another client key must not inherit the kernel's state for the route
        # Make room. The dict serves as a queue: a connection that has been used since it was last at the front moves to
        # the back, and the first one that has not been used is dropped.
        while len(connections) >= CONNECTIONS_MAX:
            oldest = next(iter(connections.values()))
            if oldest.was_used:
                oldest.was_used = False
                connections[oldest.address] = connections.pop(oldest.address)
            else:
                self.drop(oldest.address)
        connections[route] = PeerConnection(route, channel, handler=self._admit, source=route)
        may_write = channel.claims is None or channel.claims.role != KeyRole.READ_ONLY
        if may_write and hasattr(self._transport, "trust_route"):
            self._transport.trust_route(route)

    def drop(self, route: bytes, unsent: Batch = ()) -> None:
        """
        Discard the state of the incoming connection at `route`.

        If the peer is a client, notify the kernel and pass it the `unsent` messages.
        """
        self.connections.pop(route, None)
        self._responder.drop(route)
        self._kernel.scheduler.forget(route)
        if unsent or self._is_registered_client(route):
            self._kernel.client_gone(route, unsent)

    def route_ended(self, route: bytes) -> None:
        """
        Handle the loss of an incoming connection by discarding its state if the peer is a client.

        The encryption keys of a member's connection are kept, because its last frames may still arrive.
        """
        if self._is_registered_client(route):
            self._kernel.scheduler.finish_frames(route)  # its last batches may contain answers to calls
            self.drop(route)

    def wipe(self) -> None:
        """Erase the keys of all accepted connections."""
        self.connections.clear()
        self._responder.wipe()

    # -- admission -----------------------------------------------------------------------------------------

    def _is_registered_client(self, route: bytes) -> bool:
        """Return True if the peer at `route` is a client, and `_admit_client` has registered it with the kernel."""
        return self._kernel.can_reach(route)

    def _admit(self, route: bytes, messages: Batch, now: int) -> None:
        connection = self.connections[route]
        if connection.channel.peer.is_member:
            self._admit_member(connection, messages, now)
        else:
            self._admit_client(connection, messages, now)

    def _admit_client(self, connection: PeerConnection[bytes], messages: Batch, now: int) -> None:
        """Register a client with the kernel if it is new, install its handler, and pass `messages` to that handler."""
        kernel = self._kernel
        route = connection.address
        if not self._is_registered_client(route):
            if not self._transport.has_room():
                text = "refused a client: there are too many for this process's limit of open files (ulimit -Hn)"
                self._faults.report("", "no-room", text, now)
                self._transport.drop_route(route)
                self.drop(route)
                return
            # At its limit on clients, the kernel evicts the oldest. That client's connection stays open, so reset it to
            # register the client again with its next batch.
            evicted = kernel.client_attached(route, connection.channel.peer.node)
            if evicted in self.connections:
                self._reset(self.connections[evicted])
        claims = connection.channel.claims
        connection.handler = kernel.client_messages if claims is None else partial(self._screen, claims)
        if claims is not None and claims.expires_ms:
            self._next_expiry_ms = min(self._next_expiry_ms, claims.expires_ms)
            self.drop_expired(now)  # the key may have expired since the handshake checked it
        if route in self.connections:  # unless it has just been dropped
            connection.handler(route, messages, now)

    def defers(self, route: bytes, plaintext: bytes) -> bool:
        """
        Queue a client's batch in the scheduler if the member is too busy to decode it now.

        Return True if the batch has been queued, and False if the caller must handle it.
        """
        scheduler = self._kernel.scheduler
        if scheduler.admits(WorkKind.FRAME, route, len(plaintext)):
            return False
        scheduler.defer_frame(route, len(plaintext), partial(self._deliver, route, plaintext))
        return True

    def _deliver(self, route: bytes, plaintext: bytes, now: int) -> None:
        """Decode a client's batch that `defers` has postponed, and pass it to the connection's handler."""
        try:
            messages = decode_messages(plaintext, is_from_client=True)
        except ProtocolError as error:
            self.report_bad_frame(route, error, now)
            return
        connection = self.connections[route]
        connection.was_used = True
        connection.handler(connection.source, messages, now)

    def _screen(self, claims: Claims, route: bytes, messages: Batch, now: int) -> None:
        """
        Check a client's messages against its key's permissions, and pass only the permitted ones to the kernel.

        The client receives an error for each of the others.
        """
        allowed, denials = screen(claims, messages)
        for error, answer in denials:
            self._faults.report(claims.name, error.code, f"refused a client: {error.message}", now)
            self._kernel.send_client(route, answer)
        self._kernel.client_messages(route, allowed, now)

    def drop_expired(self, now: int) -> None:
        """Disconnect the clients whose keys have expired."""
        if self._next_expiry_ms == NEVER:
            return
        wall_ms = self._wall_clock()
        if wall_ms < self._next_expiry_ms:
            return
        self._next_expiry_ms = NEVER
        for route, connection in list(self.connections.items()):
            claims = connection.channel.claims
            if claims is None:
                continue
            if claims.has_expired(wall_ms):
                text = f"disconnected {connection.channel.peer.node!r}, because its key {claims.name!r} has expired"
                self._faults.report(claims.name, ExpiredKey.code, text, now)
                self._transport.drop_route(route)
                self.drop(route)
            elif claims.expires_ms:
                self._next_expiry_ms = min(self._next_expiry_ms, claims.expires_ms)

    def _admit_member(self, connection: PeerConnection[bytes], messages: Batch, now: int) -> None:
        """Pass a peer's batches to the kernel from now on, if the peer is the newest process of a listed member."""
        kernel = self._kernel
        channel = connection.channel
        name = channel.peer.node
        incarnation = channel.peer.incarnation
        if name == self._name:
            text = f"another member has this node's own name {name!r}: give every member a unique name"
            self._faults.report("", "not-a-member", text, now)
            return
        if not kernel.admits(name, channel.peer.disk_id):
            # The peer is not in the member list. It may yet join, so keep `_admit` as its handler.
            self._faults.counters["strangers"] += 1
            kernel.stranger_messages(name, connection.address, messages)
            return
        # Frames from a member's previous process can still arrive after it has restarted. Incarnations are random, so
        # they do not show which process is newer, but the order of their handshakes does.
        known_incarnation, known_hello_number = self._incarnations.get(name, (incarnation, 0))
        is_other_process = incarnation != known_incarnation  # False for a member's first connection
        is_older_process = is_other_process and channel.hello_number < known_hello_number
        if is_older_process:
            self._faults.counters["stale-incarnation"] += 1
            self.drop(connection.address)
            return
        self._incarnations[name] = incarnation, max(known_hello_number, channel.hello_number)
        kernel.peer_incarnation(name, incarnation)
        if is_other_process:  # the member has restarted
            self.recheck_members()  # the previous process's connection is then dropped if it delivers another batch
            self._on_restart(name)
        connection.handler = kernel.peer_messages
        connection.source = name  # the kernel identifies a member by its name instead of its route
        kernel.peer_messages(name, messages, now)

    def recheck_members(self) -> None:
        """Check again whether each connected member still belongs to the cluster, when its next frame arrives."""
        for connection in self.connections.values():
            if connection.channel.peer.is_member:
                self._reset(connection)

    def forget_member(self, name: str) -> None:
        """Forget the earlier processes that used `name`, because the name now belongs to a new member."""
        self._incarnations.pop(name, None)
        self.recheck_members()

    def _reset(self, connection: PeerConnection[bytes]) -> None:
        """Make the connection's next batch go through admission again."""
        connection.handler = self._admit
        connection.source = connection.address
