"""
Conformance tests for transports. Subclass `TransportSuite` and run it with pytest.

::

    class TestMine(TransportSuite):
        def make(self, settings: TransportSettings) -> FrameTransport:
            return MyTransport(settings)

        def endpoint(self) -> str:
            return "mine://localhost:0"

        def dead_endpoint(self) -> str:
            return "mine://localhost:1"

The suite uses real time only for timeouts. It never sends malformed bytes, so you should write such tests for your own
implementation.
"""

from __future__ import annotations

import hashlib
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from coordlib.errors import ClusterClosed, LocalProtocolError, StartError, UsageError
from coordlib.wire.transport import (
    ConnectionDown,
    ConnectionUp,
    FrameReceived,
    FrameTransport,
    HandshakeFailed,
    Lane,
    TransportEvent,
    TransportKeys,
    TransportSettings,
)
from tests.support.platforms import NEEDS_SHARED_PORTS

__all__ = ["Station", "TransportSuite", "cluster_keys", "pump"]

_SECONDS_MAX = 20.0
_SLICE_SECONDS = 0.01


def cluster_keys(secret: str = "shop") -> TransportKeys:
    """Derive a cluster's transport keys deterministically from `secret`."""

    def pair(purpose: str) -> tuple[bytes, bytes]:
        private = X25519PrivateKey.from_private_bytes(hashlib.sha256(f"{purpose} {secret}".encode()).digest())
        return private.public_key().public_bytes_raw(), private.private_bytes_raw()

    return TransportKeys(*pair("server"), *pair("client"))


class Station:
    """A transport under test, together with all the events that it has reported."""

    def __init__(self, transport: FrameTransport) -> None:
        self.transport = transport
        self.events: list[TransportEvent] = []

    @property
    def frames(self) -> list[bytes]:
        return [event.frame for event in self.events if isinstance(event, FrameReceived)]

    @property
    def routes(self) -> list[bytes]:
        """The ids of the incoming connections (routes) on which frames have arrived, in order of first use."""
        return list(dict.fromkeys(e.route for e in self.events if isinstance(e, FrameReceived) and e.route))

    def saw(self, event: TransportEvent) -> bool:
        return self.count(event) > 0

    def count(self, event: TransportEvent) -> int:
        # Events are tuples, so an Up event equals a Down event of the same connection. Compare their types, too.
        return sum(type(event) is type(each) and event == each for each in self.events)

    def failures(self) -> list[HandshakeFailed]:
        return [event for event in self.events if isinstance(event, HandshakeFailed)]


def pump(*endpoints: Station, until: Callable[[], object], seconds_max: float = _SECONDS_MAX) -> None:
    """Poll each transport until `until()` is true. On timeout, fail the test and show the most recent events."""
    deadline = time.monotonic() + seconds_max
    while not until():
        assert time.monotonic() < deadline, [endpoint.events[-20:] for endpoint in endpoints]
        for endpoint in endpoints:
            endpoint.events += endpoint.transport.poll(_SLICE_SECONDS)


class TransportSuite(ABC):
    """The tests that every transport must pass. Transports opened by a test are closed automatically afterwards."""

    @abstractmethod
    def make(self, settings: TransportSettings) -> FrameTransport:
        """Create an instance of the transport under test."""

    @abstractmethod
    def endpoint(self) -> str:
        """Return an address to listen on: either an unused one, or one that lets the transport choose a free port."""

    @abstractmethod
    def dead_endpoint(self) -> str:
        """Return a valid address on which no server ever listens."""

    def malformed_endpoint(self) -> str:
        return "no such scheme"

    can_drop_routes = True

    @pytest.fixture(autouse=True)
    def _close_transports(self) -> Iterator[None]:
        self._opened: list[FrameTransport] = []
        yield
        for transport in self._opened:
            transport.close()

    def open(self, *secrets: str, **settings: Any) -> Station:
        """Open a transport with the given secrets, newest first. By default, all transports share the same secret."""
        settings.setdefault("reconnect_interval_ms", 20)
        settings.setdefault("reconnect_interval_ms_max", 100)
        keys = tuple(cluster_keys(secret) for secret in secrets or ("shop",))
        transport = self.make(TransportSettings(keys=keys, **settings))
        self._opened.append(transport)
        return Station(transport)

    def open_pair(self, **settings: Any) -> tuple[Station, Station, int]:
        """Open a server and a client connected to it. Return both, along with the id of the connection."""
        server, client = self.open(**settings), self.open(**settings)
        connection = client.transport.connect(server.transport.bind(self.endpoint()))
        pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))
        return server, client, connection

    def open_route(self, **settings: Any) -> tuple[Station, Station, int, bytes]:
        """
        Connect a client to a server, and send one frame so that the server can reply.

        Return `(server, client, connection, route)`. `connection` is the client's id for the connection, and `route` is
        the server's id for it.
        """
        server, client, connection = self.open_pair(**settings)
        assert client.transport.send(connection, b"hello")
        pump(server, client, until=lambda: server.routes)
        return server, client, connection, server.routes[0]

    # -- frames ------------------------------------------------------------------------------------

    def test_the_transport_implements_the_frame_transport_protocol(self) -> None:
        assert isinstance(self.open().transport, FrameTransport)

    def test_frames_arrive_intact_and_in_order(self) -> None:
        server, client, connection = self.open_pair()
        frames = [bytes([index % 256]) * (index % 97 + 1) + b"%d" % index for index in range(500)]
        for frame in frames:
            assert client.transport.send(connection, frame)
        pump(server, client, until=lambda: len(server.frames) == len(frames))
        assert frames == server.frames
        assert len(server.routes) == 1
        assert {0} == {event.connection for event in server.events if isinstance(event, FrameReceived)}

    def test_a_reply_goes_to_the_connection_of_its_route(self) -> None:
        server, client, first = self.open_pair()
        second = client.transport.connect(server.transport.bind(self.endpoint()))
        pump(server, client, until=lambda: client.saw(ConnectionUp(second)))
        assert client.transport.send(first, b"to first")
        assert client.transport.send(second, b"to second")
        pump(server, client, until=lambda: len(server.frames) == 2)
        for event in server.events:
            if isinstance(event, FrameReceived):
                assert server.transport.reply(event.route, event.frame)
        pump(server, client, until=lambda: len(client.frames) == 2)
        received = {event for event in client.events if isinstance(event, FrameReceived)}
        assert {FrameReceived(first, b"", b"to first"), FrameReceived(second, b"", b"to second")} == received

    def test_a_frame_of_the_maximum_size_arrives_in_both_directions(self) -> None:
        server, client, connection, route = self.open_route(frame_size_bytes_max=1_000_000)
        frame = bytes(range(250)) * 4000
        assert client.transport.send(connection, frame)
        assert server.transport.reply(route, frame)
        pump(server, client, until=lambda: len(server.frames) == 2 and client.frames)
        assert [b"hello", frame] == server.frames
        assert [frame] == client.frames

    def test_an_empty_or_oversized_frame_raises_and_leaves_the_connection_up(self) -> None:
        server, client, connection, route = self.open_route(frame_size_bytes_max=1000)
        for frame in (b"", b"x" * 1001):
            with pytest.raises(LocalProtocolError):
                client.transport.send(connection, frame)
            with pytest.raises(LocalProtocolError):
                server.transport.reply(route, frame)
        assert client.transport.send(connection, b"after")
        pump(server, client, until=lambda: server.frames == [b"hello", b"after"])

    def test_a_poll_returns_a_bounded_number_of_events(self) -> None:
        """Events that do not fit in one poll must be returned by later polls, in order."""
        count = 3000
        server, client, connection = self.open_pair(control_queue_frames_max=count)
        for index in range(count):
            assert client.transport.send(connection, b"%d" % index)
        largest = 0
        deadline = time.monotonic() + _SECONDS_MAX
        while len(server.frames) < count and time.monotonic() < deadline:
            events = server.transport.poll(_SLICE_SECONDS)
            largest = max(largest, len(events))
            server.events += events
        assert [b"%d" % index for index in range(count)] == server.frames
        assert largest <= 2000

    # -- never blocking ----------------------------------------------------------------------------

    def test_send_is_refused_while_the_peer_is_not_listening(self) -> None:
        """A disconnected transport must not queue frames: `send` returns False immediately."""
        client = self.open()
        connection = client.transport.connect(self.dead_endpoint())
        client.events += client.transport.poll(_SLICE_SECONDS)
        assert not client.transport.send(connection, b"lost")
        assert not client.saw(ConnectionUp(connection))

    def test_send_is_refused_before_the_connection_is_reported_up(self) -> None:
        server, client = self.open(), self.open()
        connection = client.transport.connect(server.transport.bind(self.endpoint()))
        assert not client.transport.send(connection, b"too early")
        pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))
        assert client.transport.send(connection, b"in time")
        pump(server, client, until=lambda: server.frames)
        assert server.frames == [b"in time"]

    def test_send_returns_false_when_the_queue_is_full(self) -> None:
        """`send` must not block when the peer stops reading. Frames that it has accepted must still arrive."""
        server, client, connection = self.open_pair(control_queue_frames_max=10)
        accepted = self._fill(lambda frame: client.transport.send(connection, frame))
        assert client.transport.counters()["dropped_full"] >= 1
        pump(server, client, until=lambda: len(server.frames) >= accepted)
        assert [_numbered(index) for index in range(accepted)] == server.frames
        assert client.transport.send(connection, b"room again")
        pump(server, client, until=lambda: server.frames[-1] == b"room again")

    def test_reply_returns_false_when_the_queue_is_full(self) -> None:
        """`reply` must not block when the peer stops reading. Frames that it has accepted must still arrive."""
        server, client, _, route = self.open_route(control_queue_frames_max=10)
        accepted = self._fill(lambda frame: server.transport.reply(route, frame))
        assert server.transport.counters()["reply_dropped_full"] >= 1
        pump(server, client, until=lambda: len(client.frames) >= accepted)
        assert [_numbered(index) for index in range(accepted)] == client.frames
        assert server.transport.reply(route, b"room again")

    def test_a_full_bulk_lane_does_not_hold_up_the_control_lane(self) -> None:
        server, client, control = self.open_pair(bulk_queue_frames_max=4)
        bulk = client.transport.connect(server.transport.bind(self.endpoint()), Lane.BULK)
        pump(server, client, until=lambda: client.saw(ConnectionUp(bulk)))
        accepted = self._fill(lambda frame: client.transport.send(bulk, frame))
        assert client.transport.send(control, b"urgent")
        pump(server, client, until=lambda: len(server.frames) == accepted + 1)
        assert b"urgent" in server.frames

    @staticmethod
    def _fill(send: Callable[[bytes], bool]) -> int:
        """Send frames until one is refused, and return the number that were accepted."""
        accepted = 0
        while send(_numbered(accepted)):
            accepted += 1
            assert accepted < 20_000, "the queue has no limit"
        return accepted

    # -- poll and wake -----------------------------------------------------------------------------

    def test_poll_with_a_zero_timeout_does_not_wait(self) -> None:
        endpoint = self.open()
        endpoint.transport.poll(0)
        for _ in range(1000):  # if each call waited, the test would time out
            assert endpoint.transport.poll(0) == []

    def test_poll_waits_for_its_timeout(self) -> None:
        endpoint = self.open()
        started = time.monotonic()
        assert endpoint.transport.poll(0.05) == []
        assert time.monotonic() - started >= 0.04

    def test_wake_makes_the_next_poll_return_immediately(self) -> None:
        endpoint = self.open()
        for _ in range(1000):
            endpoint.transport.wake()
        assert endpoint.transport.poll(3600) == []
        assert endpoint.transport.poll(0) == []

    def test_wake_interrupts_a_poll_in_another_thread(self) -> None:
        # Repeat many times, because a wake-up could be lost in a rare race.
        endpoint = self.open()
        rounds = 200
        polled, waking = threading.Semaphore(0), threading.Semaphore(0)
        slowest = 0.0

        def wake_each_round() -> None:
            for _ in range(rounds):
                waking.acquire()
                endpoint.transport.wake()
                polled.release()

        thread = threading.Thread(target=wake_each_round, daemon=True)
        thread.start()
        for _ in range(rounds):
            waking.release()
            started = time.monotonic()
            endpoint.transport.poll(10)
            slowest = max(slowest, time.monotonic() - started)
            polled.acquire()
        thread.join()
        assert slowest < 5

    # -- disconnects and reconnects -----------------------------------------------------------------

    def test_a_connection_may_be_opened_before_its_peer_listens(self) -> None:
        server = self.open()
        bound = server.transport.bind(self.endpoint())
        server.transport.close()
        client = self.open()
        connection = client.transport.connect(bound)
        client.events += client.transport.poll(_SLICE_SECONDS)
        later = self.open()
        assert bound == later.transport.bind(bound)
        pump(later, client, until=lambda: client.saw(ConnectionUp(connection)))

    def test_a_peer_that_restarts_is_reported_down_and_up_again(self) -> None:
        """A connection keeps its id when the peer restarts. The restarted peer receives only newly sent frames."""
        server = self.open()
        bound = server.transport.bind(self.endpoint())
        client = self.open()
        connection = client.transport.connect(bound)
        pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))
        assert client.transport.send(connection, b"before")
        pump(server, client, until=lambda: server.frames)
        server.transport.close()
        pump(client, until=lambda: client.saw(ConnectionDown(connection)))
        assert not client.transport.send(connection, b"while it is away")
        restarted = self.open()
        restarted.transport.bind(bound)
        pump(restarted, client, until=lambda: client.count(ConnectionUp(connection)) == 2)
        assert client.transport.send(connection, b"after")
        pump(restarted, client, until=lambda: restarted.frames)
        assert restarted.frames == [b"after"]
        assert [ConnectionUp, ConnectionDown, ConnectionUp] == [type(event) for event in client.events]

    def test_no_frame_comes_from_a_connection_that_is_down(self) -> None:
        server, client, connection, route = self.open_route()
        for index in range(200):
            server.transport.reply(route, b"%d" % index)
        server.transport.close()
        pump(client, until=lambda: client.saw(ConnectionDown(connection)))
        kinds = [type(event) for event in client.events]
        assert ConnectionUp is kinds[0]
        assert kinds.index(ConnectionDown) == len(kinds) - 1
        assert [b"%d" % index for index in range(len(client.frames))] == client.frames

    def test_a_reply_to_a_closed_or_unknown_route_is_refused(self) -> None:
        server, client, connection, route = self.open_route()
        assert not server.transport.reply(b"never heard of", b"x")
        client.transport.disconnect(connection)
        pump(server, client, until=lambda: not server.transport.reply(route, b"are you there?"))
        assert server.transport.counters()["reply_dropped_gone"] >= 1
        server.transport.drop_route(route)

    def test_a_closed_connection_produces_no_events_and_its_id_is_not_reused(self) -> None:
        server, client, connection, route = self.open_route()
        server.transport.reply(route, b"late")
        client.transport.disconnect(connection)
        client.transport.disconnect(connection)
        client.transport.disconnect(12345)
        assert not client.transport.send(connection, b"x")
        event_count = len(client.events)
        again = client.transport.connect(server.transport.bind(self.endpoint()))
        assert connection != again
        pump(server, client, until=lambda: client.saw(ConnectionUp(again)))
        assert len(client.events[event_count:]) == 1

    def test_dropping_a_route_closes_the_peers_connection(self) -> None:
        """When a server drops an incoming connection, the client receives `ConnectionDown` and then reconnects."""
        if not self.can_drop_routes:
            pytest.skip("this transport cannot close a peer's connection")
        server, client, connection, route = self.open_route()
        server.transport.drop_route(route)
        pump(server, client, until=lambda: client.count(ConnectionUp(connection)) == 2)
        assert client.saw(ConnectionDown(connection))
        assert client.transport.send(connection, b"again")
        pump(server, client, until=lambda: server.frames[-1] == b"again")
        assert len(server.routes) == 2
        assert not server.transport.reply(route, b"x")
        assert server.transport.counters()["route_dropped"] == 1

    # -- keys --------------------------------------------------------------------------------------

    def test_a_peer_with_another_secret_is_refused_with_a_reason(self) -> None:
        """Both sides report a failed handshake, and the failure does not lock out peers that have the right secret."""
        server, stranger = self.open("ours"), self.open("theirs")
        bound = server.transport.bind(self.endpoint())
        connection = stranger.transport.connect(bound)
        pump(server, stranger, until=lambda: stranger.failures() and server.failures())
        failure = stranger.failures()[0]
        assert (connection, bound) == (failure.connection, failure.address)
        assert failure.reason in ("wrong-key", "refused-key")
        assert server.failures()[0].connection == 0
        assert server.failures()[0].reason in ("wrong-key", "refused-key")
        assert not stranger.saw(ConnectionUp(connection))
        assert not stranger.transport.send(connection, b"x")
        friend = self.open("ours")
        welcome = friend.transport.connect(bound)
        pump(server, stranger, friend, until=lambda: friend.saw(ConnectionUp(welcome)))
        assert friend.transport.send(welcome, b"hello")
        pump(server, stranger, friend, until=lambda: server.frames)
        assert server.frames == [b"hello"]

    def test_a_refused_connection_comes_up_once_the_secrets_agree(self) -> None:
        """A transport keeps retrying after a failed handshake, so only the side with the wrong secret needs fixing."""
        wrong = self.open("theirs")
        bound = wrong.transport.bind(self.endpoint())
        client = self.open("ours")
        connection = client.transport.connect(bound)
        pump(wrong, client, until=client.failures)
        wrong.transport.close()
        corrected = self.open("ours")
        corrected.transport.bind(bound)
        pump(corrected, client, until=lambda: client.saw(ConnectionUp(connection)))

    @pytest.mark.parametrize(
        ("acceptor", "dialler"),
        [
            (["old"], ["new", "old"]),
            pytest.param(["new", "old"], ["old"], marks=NEEDS_SHARED_PORTS),
            (["new", "old"], ["new", "old"]),
            (["new", "old"], ["new"]),
            (["new"], ["new", "old"]),
        ],
        ids="+".join,
    )
    def test_the_secret_can_be_rotated_one_node_at_a_time(self, acceptor: list[str], dialler: list[str]) -> None:
        """Nodes must be able to connect in both directions while only some of them have the new secret."""
        server, client = self.open(*acceptor), self.open(*dialler)
        bound = server.transport.bind(self.endpoint())
        connections = [client.transport.connect(bound) for _ in range(3)]
        pump(server, client, until=lambda: all(client.saw(ConnectionUp(each)) for each in connections))
        for each in connections:
            assert client.transport.send(each, b"%d" % each)
        pump(server, client, until=lambda: len(server.frames) == len(connections))

    # -- binding and closing -----------------------------------------------------------------------

    def test_an_address_that_is_taken_is_refused(self) -> None:
        """
        A failed `bind` must not disturb the transport that is already listening on the address.

        The test also attempts the `bind` with two secrets, as a node would during a secret rotation.
        """
        server = self.open()
        bound = server.transport.bind(self.endpoint())
        for secrets in (["shop"], ["new", "shop"]):
            with pytest.raises(StartError):
                self.open(*secrets).transport.bind(bound)
        client = self.open()
        connection = client.transport.connect(bound)
        pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))

    def test_malformed_addresses_are_refused(self) -> None:
        endpoint = self.open()
        with pytest.raises(StartError):
            endpoint.transport.bind(self.malformed_endpoint())
        with pytest.raises(UsageError):
            endpoint.transport.connect(self.malformed_endpoint())
        with pytest.raises(UsageError):
            endpoint.transport.connect(self.dead_endpoint(), "no such lane")

    def test_close_is_idempotent_and_final(self) -> None:
        """After `close`, nothing can be sent, `poll` raises an error, and `wake` is harmless."""
        server, client, connection, route = self.open_route()
        for endpoint in (server, client):
            endpoint.transport.close()
            endpoint.transport.close()
            endpoint.transport.wake()
            with pytest.raises(ClusterClosed):
                endpoint.transport.poll(0)
        assert not client.transport.send(connection, b"x")
        assert not server.transport.reply(route, b"x")
        client.transport.disconnect(connection)
        server.transport.drop_route(route)
        assert isinstance(server.transport.counters(), dict)

    def test_close_before_use_is_allowed(self) -> None:
        self.open().transport.close()

    def test_the_address_is_free_after_close(self) -> None:
        server, client, _ = self.open_pair()
        bound = server.transport.bind(self.endpoint())
        server.transport.close()
        assert bound == self.open().transport.bind(bound)
        client.transport.close()

    def test_counters_start_at_zero_and_are_returned_as_a_copy(self) -> None:
        transport = self.open().transport
        counters = transport.counters()
        assert {0} == set(counters.values())
        counters["dropped_full"] = 7
        assert transport.counters()["dropped_full"] == 0


def _numbered(index: int) -> bytes:
    # Large frames fill the operating system's socket buffers quickly.
    return b"%d " % index + b"x" * 60_000
