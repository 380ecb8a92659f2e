"""
Send bad input to the ZeroMQ transport over real sockets, from both unknown and authenticated peers.

Each input is dropped and counted, and a good peer is still served afterwards.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import zmq
from hypothesis import given, settings
from hypothesis import strategies as st

from coordlib.system import raise_limit
from coordlib.testing.ports import free_port
from coordlib.wire.transport import (
    ConnectionDown,
    ConnectionUp,
    HandshakeFailed,
    RouteEnded,
    TransportKeys,
    TransportSettings,
)
from coordlib_zmq import ZmqTransport
from coordlib_zmq.backlog import BACKLOG_BYTES_MAX
from coordlib_zmq.monitor import REPORTS_MAX
from tests.support.conformance.transport import Station, cluster_keys, pump
from tests.support.platforms import NEEDS_BYTE_COUNTERS

_FRAME_SIZE_BYTES_MAX = 65536
_KEYS = cluster_keys()


def _greeting(mechanism: bytes) -> bytes:
    return b"\xff" + bytes(7) + b"\x01\x7f\x03\x00" + mechanism.ljust(20, b"\0") + bytes(32)


MEMBER = """
import os, resource, sys, time
import coordlib
from coordlib.wire.keys import generate_secret

resource.setrlimit(resource.RLIMIT_NOFILE, (512, 512))
endpoint, secret = sys.argv[1], generate_secret(bytes)
cluster = coordlib.Cluster("shop", node="a", members={"a": endpoint}, secret=secret, data_dir=sys.argv[2])
with cluster:
    print("up", flush=True)
    sys.stdin.readline()
    values = cluster.map("m")
    for number in range(70):  # needs new files for the log, and snapshots
        values["k"] = "x" * 500_000
    with coordlib.connect(endpoint, cluster="shop", secret=secret) as client:
        print(len(client.map("m")), client.stats()["problems"], flush=True)
"""


@pytest.mark.slow
def test_a_flood_of_idle_connections_does_not_stop_a_member(tmp_path: Path) -> None:
    """
    An attacker holds more connections than the member's descriptor limit allows. The member must still be able to open
    log files and accept clients.
    """
    port = free_port()
    raise_limit()  # this process holds the other ends
    held: list[socket.socket] = []
    command = [sys.executable, "-c", MEMBER, f"tcp://127.0.0.1:{port}", str(tmp_path / "data")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as member:
        assert member.stdin is not None and member.stdout is not None
        assert member.stdout.readline() == "up\n"

        def connect_often() -> None:
            while member.poll() is None:
                with contextlib.suppress(OSError):
                    held.append(socket.create_connection(("127.0.0.1", port), 1.0))
                if len(held) > 900:
                    held.pop(0).close()
                time.sleep(1 / 400)

        stranger = threading.Thread(target=connect_often)
        stranger.start()
        try:
            while len(held) < 900:
                time.sleep(0.01)
            member.stdin.write("\n")
            member.stdin.flush()
            assert member.stdout.readline() == "1 []\n"
        finally:
            member.stdin.close()
            member.wait(30)
            stranger.join()
            for each in held:
                each.close()
    assert member.returncode == 0


def _open(**settings_: Any) -> Station:
    settings_ = {"reconnect_interval_ms": 20, **settings_}
    return Station(
        ZmqTransport(TransportSettings(keys=[_KEYS], frame_size_bytes_max=_FRAME_SIZE_BYTES_MAX, **settings_))
    )


class Service:
    """A listening transport, and a well-behaved peer that is connected to it."""

    def __init__(self, **settings_: Any) -> None:
        self.server = _open(**settings_)
        self.good = _open()
        self.bound = self.server.transport.bind("tcp://127.0.0.1:0")
        self.port = int(self.bound.rpartition(":")[2])
        self.connection = self.good.transport.connect(self.bound)
        pump(self.server, self.good, until=lambda: self.good.saw(ConnectionUp(self.connection)))

    def expect(self, counter: str, count: int = 1) -> None:
        pump(self.server, until=lambda: self.server.transport.counters()[counter] >= count)

    def expect_failure(self, reason: str) -> None:
        pump(self.server, until=lambda: reason in {each.reason for each in self.server.failures()})

    def check_the_good_peer(self) -> None:
        self.server.events.clear()
        assert self.good.transport.send(self.connection, b"are you there?")
        pump(self.server, self.good, until=lambda: self.server.frames)
        assert self.server.frames == [b"are you there?"]
        assert self.server.transport.reply(self.server.routes[0], b"yes")
        pump(self.server, self.good, until=lambda: b"yes" in self.good.frames)
        assert not any(isinstance(event, ConnectionDown) for event in self.good.events)

    def close(self) -> None:
        self.good.transport.close()
        self.server.transport.close()


@pytest.fixture
def service(request: pytest.FixtureRequest) -> Iterator[Service]:
    service = Service(**getattr(request, "param", {}))
    yield service
    service.close()


@contextlib.contextmanager
def _raw(service: Service, data: bytes = b"") -> Iterator[socket.socket]:
    with socket.create_connection(("127.0.0.1", service.port)) as raw:
        if data:
            raw.sendall(data)
        yield raw


@contextlib.contextmanager
def _libzmq(kind: int, keys: TransportKeys = _KEYS) -> Iterator[zmq.Socket[bytes]]:
    """Yield a plain libzmq socket that uses `keys`, as a CURVE server if `kind` is ROUTER and otherwise as a client."""
    context = zmq.Context()
    raw = context.socket(kind)
    raw.setsockopt(zmq.LINGER, 0)
    if kind == zmq.ROUTER:
        raw.setsockopt(zmq.CURVE_SERVER, 1)
        raw.setsockopt(zmq.CURVE_SECRETKEY, keys.server_secret)
    else:
        raw.setsockopt(zmq.CURVE_SERVERKEY, keys.server_public)
        raw.setsockopt(zmq.CURVE_PUBLICKEY, keys.client_public)
        raw.setsockopt(zmq.CURVE_SECRETKEY, keys.client_secret)
    try:
        yield raw
    finally:
        raw.close(0)
        context.term()


# -- unknown senders -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: node\r\n\r\n" + b"x" * 100,
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"\x55" * 200,
        b"\xff" * 300,
        _greeting(b"NULL"),
        _greeting(b"PLAIN"),
        _greeting(b"GSSAPI"),
        _greeting(b"CURVE") + b"\x04\xc8\x05HELLO" + bytes(194),
        _greeting(b"CURVE") + b"\x04\x06\x05READY",
        _greeting(b"CURVE") + b"\x06\xff\xff\xff\xff\xff\xff\xff\xff",
    ],
    ids=[
        "an HTTP request",
        "a TLS hello",
        "all ones",
        "mechanism NULL",
        "mechanism PLAIN",
        "mechanism GSSAPI",
        "CURVE with an empty hello",
        "CURVE with a command out of turn",
        "CURVE with an endless command",
    ],
)
def test_other_protocols_are_refused_and_counted(service: Service, data: bytes) -> None:
    with _raw(service, data) as raw:
        service.expect("handshake_failed")
        assert service.server.failures()[0].connection == 0
        raw.settimeout(10)
        with contextlib.suppress(ConnectionResetError):
            while raw.recv(1000):
                pass
    service.check_the_good_peer()


@pytest.mark.parametrize("data", [b"", b"\xff", _greeting(b"CURVE")], ids=["nothing", "one byte", "a greeting"])
@pytest.mark.parametrize("service", [{"handshake_timeout_ms": 150}], indirect=True, ids=["impatient"])
def test_a_silent_connection_is_dropped_after_the_handshake_timeout(service: Service, data: bytes) -> None:
    with _raw(service, data) as raw:
        host, port = raw.getsockname()
        report = HandshakeFailed(0, f"{host}:{port}", "no-handshake")
        pump(service.server, until=lambda: service.server.saw(report))
        # Do not expect a fixed number of failures, because a busy machine may time out a valid handshake too.
        reasons = [each.reason for each in service.server.failures()]
        assert service.server.transport.counters()["no_handshake"] == reasons.count("no-handshake")
    service.check_the_good_peer()


@pytest.mark.parametrize("data", [b"", _greeting(b"CURVE")], ids=["a TCP health check", "a process that exits"])
def test_a_peer_that_hangs_up_during_the_handshake_is_not_reported(service: Service, data: bytes) -> None:
    with _raw(service, data):
        pass
    service.expect("hung_up")
    assert service.server.failures() == []


def _knock(service: Service, count_max: int, timeout_seconds: float) -> int:
    """Open and close connections until one is not greeted in time, and return the number that were greeted."""
    for count in range(count_max):
        with _raw(service) as raw:
            raw.settimeout(timeout_seconds)
            try:
                raw.recv(1)
            except TimeoutError:
                return count
    return count_max


_PATIENT = pytest.mark.parametrize("service", [{"handshake_timeout_ms": 600_000}], indirect=True, ids=["patient"])


@_PATIENT
def test_a_flood_of_connections_is_held_back_and_handled_over_several_polls(service: Service) -> None:
    greeted = _knock(service, REPORTS_MAX, timeout_seconds=0.3)
    assert greeted < REPORTS_MAX
    service.server.transport.poll(0)
    assert service.server.transport.counters()["hung_up"] < REPORTS_MAX // 4
    service.expect("hung_up", greeted)
    connection = service.good.transport.connect(service.bound)
    pump(service.server, service.good, until=lambda: service.good.saw(ConnectionUp(connection)))


def test_a_transport_closes_while_it_holds_back_a_flood(service: Service) -> None:
    _knock(service, REPORTS_MAX, timeout_seconds=0.3)
    service.server.transport.close()
    pump(service.good, until=lambda: service.good.saw(ConnectionDown(service.connection)))


def test_a_flood_before_the_first_poll_does_not_block_another_bind() -> None:
    """A member binds its port, reads its log, and only then binds the socket for its own host."""
    with contextlib.closing(_open().transport) as transport:
        port = int(transport.bind("tcp://127.0.0.1:0").rpartition(":")[2])
        for _ in range(REPORTS_MAX):
            with socket.create_connection(("127.0.0.1", port), 30) as raw:
                raw.recv(1)
        assert transport.bind("tcp://127.0.0.1:0")


@_PATIENT
def test_a_frame_is_traced_to_its_connection_despite_a_backlog_of_strangers(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordlib_zmq.transport._ROUND_REPORTS_MAX", 1)  # so that the frame overtakes the reports
    server = service.server
    greeted = _knock(service, 150, timeout_seconds=30)

    def has_frame() -> bool:
        server.events += server.transport.poll(0)
        return bool(server.frames)

    connection = service.good.transport.connect(service.bound)
    pump(service.good, until=lambda: has_frame() or service.good.transport.send(connection, b"hello"))
    pump(service.good, until=has_frame)
    service.expect("hung_up", greeted)
    server.transport.drop_route(server.routes[0])
    pump(server, service.good, until=lambda: service.good.saw(ConnectionDown(connection)))


def test_an_unknown_client_key_is_refused_even_with_the_right_server_key(service: Service) -> None:
    stranger = cluster_keys("another")
    keys = TransportKeys(_KEYS.server_public, b"", stranger.client_public, stranger.client_secret)
    with _libzmq(zmq.DEALER, keys) as raw:
        raw.connect(service.bound)
        service.expect_failure("refused-key")
        assert service.server.transport.counters()["refused_key"] == 1
        assert service.server.failures()[0].address == "127.0.0.1"
    service.check_the_good_peer()


def test_the_client_learns_that_its_own_key_was_refused() -> None:
    stranger = cluster_keys("another")
    server = _open()
    bound = server.transport.bind("tcp://127.0.0.1:0")
    half_right = TransportKeys(_KEYS.server_public, bytes(32), stranger.client_public, stranger.client_secret)
    client = Station(ZmqTransport(TransportSettings(keys=[half_right], reconnect_interval_ms=20)))
    client.transport.connect(bound)
    # The transport keeps retrying, whereas libzmq would give up after the first refusal.
    pump(server, client, until=lambda: len(client.failures()) >= 3)
    assert {"refused-key"} == {each.reason for each in client.failures()}
    client.transport.close()
    server.transport.close()


def test_arbitrary_bytes_never_raise(service: Service) -> None:
    @settings(max_examples=25)
    @given(data=st.lists(st.binary(min_size=1, max_size=300), max_size=4), greets=st.booleans())
    def send(data: list[bytes], greets: bool) -> None:
        with _raw(service) as raw:
            with contextlib.suppress(OSError):
                for piece in [_greeting(b"CURVE"), *data] if greets else data:
                    raw.sendall(piece)
            service.server.transport.poll(0.002)

    send()
    service.check_the_good_peer()


# -- peers with the right keys ---------------------------------------------------------------------


@pytest.mark.parametrize(
    ("message", "counter"),
    [
        ([b""], "malformed_empty"),
        ([b"one", b"two"], "malformed_multipart"),
        ([b"", b""], "malformed_multipart"),
        ([b"x"] * 5000, "malformed_multipart"),
        ([b"x" * (_FRAME_SIZE_BYTES_MAX + 1)], "oversize"),
    ],
    ids=["an empty frame", "two frames", "two empty frames", "thousands of frames", "a frame a byte too long"],
)
def test_a_malformed_message_is_dropped_and_the_next_one_is_delivered(
    service: Service, message: list[bytes], counter: str
) -> None:
    with _libzmq(zmq.DEALER) as raw:
        raw.connect(service.bound)
        raw.send_multipart(message)
        raw.send(b"proper")
        pump(service.server, until=lambda: service.server.frames)
        assert service.server.frames == [b"proper"]
        assert service.server.transport.counters()[counter] == 1
    service.check_the_good_peer()


def test_a_stream_of_malformed_messages_does_not_block_the_caller(service: Service) -> None:
    """`poll` must return early once it has dropped many malformed messages, even if it has no events to report."""
    service.server.events += service.server.transport.poll(0)
    with _libzmq(zmq.DEALER) as raw:
        raw.setsockopt(zmq.SNDHWM, 10_000)
        raw.connect(service.bound)
        raw.send(b"first")
        pump(service.server, until=lambda: service.server.frames)
        for _ in range(3000):
            raw.send(b"")
        raw.send(b"last")
        longest = 0.0
        while service.server.frames[-1] != b"last":
            started = time.monotonic()
            service.server.events += service.server.transport.poll(5)
            longest = max(longest, time.monotonic() - started)
        assert longest < 4
        assert service.server.transport.counters()["malformed_empty"] == 3000
    service.check_the_good_peer()


def test_a_frame_far_above_the_limit_ends_the_connection(service: Service) -> None:
    """libzmq closes the connection before it allocates memory for the frame."""
    with _libzmq(zmq.DEALER) as raw:
        raw.setsockopt(zmq.RECONNECT_IVL, 10)
        raw.connect(service.bound)
        raw.send(b"x" * (4 * _FRAME_SIZE_BYTES_MAX))
        service.expect("disconnected")
        assert service.server.frames == []
    service.check_the_good_peer()


@pytest.mark.parametrize(
    ("message", "counter"),
    [
        ([b""], "malformed_empty"),
        ([b"one", b"two", b"three"], "malformed_multipart"),
        ([b"x" * (_FRAME_SIZE_BYTES_MAX + 1)], "oversize"),
    ],
    ids=["an empty frame", "three frames", "a frame a byte too long"],
)
def test_a_malformed_reply_is_dropped(message: list[bytes], counter: str) -> None:
    with _libzmq(zmq.ROUTER) as raw:
        client = _open()
        raw.bind("tcp://127.0.0.1:0")
        connection = client.transport.connect(str(raw.getsockopt_string(zmq.LAST_ENDPOINT)))
        pump(client, until=lambda: client.saw(ConnectionUp(connection)))
        assert client.transport.send(connection, b"hello")
        route, _ = raw.recv_multipart()
        raw.send_multipart([route, *message])
        raw.send_multipart([route, b"proper"])
        pump(client, until=lambda: client.frames)
        assert client.frames == [b"proper"]
        assert client.transport.counters()[counter] == 1
        client.transport.close()


def _forward(source: socket.socket, sink: socket.socket) -> None:
    left = 3_000_000
    with contextlib.suppress(OSError):
        while left > 0 and (data := source.recv(min(left, 65536))):
            sink.sendall(data)
            left -= len(data)


@contextlib.contextmanager
def _stalling_relay(endpoint: str, connect: Callable[[str], object]) -> Iterator[None]:
    """
    Simulate a sender that stalls in the middle of a message.

    Start a TCP relay to `endpoint`, and call `connect` with the relay's address. After 3 MB, the relay stops forwarding
    data but keeps the connection open.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        connect(f"tcp://127.0.0.1:{listener.getsockname()[1]}")
        near, _ = listener.accept()
    far = socket.create_connection(("127.0.0.1", int(endpoint.rpartition(":")[2])))
    with near, far, ThreadPoolExecutor(2) as pool:
        pool.map(_forward, (near, far), (far, near))
        try:
            yield
        finally:
            for end in (near, far):
                with contextlib.suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)


@NEEDS_BYTE_COUNTERS
def test_an_endless_message_ends_the_connection(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    """libzmq does not limit the number of frames in a message, so the transport itself must disconnect the sender."""
    monkeypatch.setattr("coordlib_zmq.backlog.BACKLOG_BYTES_MAX", 4_000_000)
    with _libzmq(zmq.DEALER) as raw, _stalling_relay(service.bound, raw.connect):
        raw.send_multipart([b"x" * 60_000] * 100)
        service.expect_failure("flood")
        assert service.server.transport.counters()["flood_cut"] == 1
        service.expect("disconnected")
        assert service.server.frames == []
        service.check_the_good_peer()


@NEEDS_BYTE_COUNTERS
@pytest.mark.parametrize("has_waited", [False, True])
def test_a_stranger_that_sends_more_than_a_handshake_is_disconnected(service: Service, has_waited: bool) -> None:
    """
    An unauthenticated peer must not be able to tie up memory.

    The peer sends part of a frame that is within the size limit. Left to itself, libzmq would buffer this data until
    the handshake timed out.
    """
    with socket.create_connection(("127.0.0.1", int(service.bound.rpartition(":")[2]))) as stranger:
        stranger.sendall(_greeting(b"CURVE") + b"\x06" + (60_000).to_bytes(8))
        if has_waited:
            service.server.events += service.server.transport.poll(0.3)
        stranger.sendall(bytes(5000))
        service.expect_failure("flood")
        service.check_the_good_peer()


def test_a_backlog_of_valid_frames_is_not_a_flood(service: Service) -> None:
    """Valid frames pile up while the receiver is busy. The transport must deliver them all and stay connected."""
    frames = [b"x" * 60_000] * 400
    for _ in range(4):  # together, the rounds exceed the limit
        service.server.events.clear()
        assert all(service.good.transport.send(service.connection, frame) for frame in frames)
        service.good.events += service.good.transport.poll(0.3)
        pump(service.server, until=lambda: len(service.server.frames) == len(frames))
    assert service.server.transport.counters()["flood_cut"] == 0
    service.check_the_good_peer()


@NEEDS_BYTE_COUNTERS
def test_a_trusted_peer_may_have_a_larger_backlog(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordlib_zmq.backlog.BACKLOG_BYTES_MAX", 4_000_000)
    service.check_the_good_peer()
    service.server.transport.trust_route(service.server.routes[0])
    assert all(service.good.transport.send(service.connection, bytes(60_000)) for _ in range(200))
    service.good.events += service.good.transport.poll(0.3)
    pump(service.server, until=lambda: len(service.server.frames) == 201)
    service.check_the_good_peer()


@NEEDS_BYTE_COUNTERS
@pytest.mark.parametrize("count", [1, 8])
def test_peers_that_flood_a_stalled_transport_are_disconnected(service: Service, count: int) -> None:
    with contextlib.closing(_open(control_queue_frames_max=4).transport) as transport:
        peer = Station(transport)
        connections = [transport.connect(service.bound) for _ in range(count)]
        pump(service.server, peer, until=lambda: all(peer.saw(ConnectionUp(each)) for each in connections))
        for connection in connections:
            assert transport.send(connection, b"hello")
        pump(service.server, until=lambda: len(service.server.frames) == count)
        sent_bytes = 0
        while not all(peer.saw(ConnectionDown(each)) for each in connections):  # the server does not poll
            sent_bytes += sum(60_000 * transport.send(each, bytes(60_000)) for each in connections)
            assert sent_bytes < 8 * BACKLOG_BYTES_MAX
            peer.events += transport.poll(0)
    service.expect("flood_cut", count)
    service.check_the_good_peer()


def test_a_new_peer_is_admitted_only_after_the_backlog_of_a_closed_connection_is_gone(service: Service) -> None:
    """Otherwise a peer could fill the memory by sending a little on each of many connections."""
    server = service.server
    count = 100_000
    with _libzmq(zmq.DEALER) as raw:
        raw.setsockopt(zmq.SNDHWM, 0)
        raw.connect(service.bound)
        raw.send(b"x")
        pump(server, until=lambda: server.frames)
        for _ in range(count - 1):
            raw.send(b"x")
        raw.close(linger=-1)
    pump(server, until=lambda: server.saw(RouteEnded(0, server.routes[0])))
    connection = service.good.transport.connect(service.bound)
    pump(server, service.good, until=lambda: service.good.saw(ConnectionUp(connection)))
    assert len(server.frames) + server.transport.counters()["stale_frame"] == count


def _reset_with_a_long_queue(is_listening: bool) -> None:
    """Reset a connection on which thousands of frames are unread, and wait while the transport pings."""
    node = _open(heartbeat_interval_ms=20, heartbeat_timeout_ms=60_000)
    with _libzmq(zmq.DEALER if is_listening else zmq.ROUTER) as peer, contextlib.closing(node.transport):
        peer.setsockopt(zmq.SNDHWM, 0)
        if is_listening:
            peer.connect(node.transport.bind("tcp://127.0.0.1:0"))
            peer.send(b"hello")
            pump(node, until=lambda: node.frames)
            node.transport.reply(node.routes[0], b"hello")
        else:
            peer.bind("tcp://127.0.0.1:0")
            connection = node.transport.connect(str(peer.getsockopt_string(zmq.LAST_ENDPOINT)))
            pump(node, until=lambda: node.transport.send(connection, b"hello"))
        *route, hello = peer.recv_multipart(copy=False)
        with socket.socket(fileno=os.dup(int(hello.get(zmq.SRCFD)))) as twin:
            twin.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        for _ in range(3000):
            peer.send_multipart([*route, b"unread"])
        time.sleep(0.5)
        peer.close()
        time.sleep(0.5)
        pump(node, until=lambda: any(type(event) in (ConnectionDown, RouteEnded) for event in node.events))


@pytest.mark.parametrize("is_listening", [True, False], ids=["a member", "a client"])
def test_a_reset_does_not_abort_a_process_that_has_many_unread_frames(is_listening: bool) -> None:
    code = f"from {__name__} import _reset_with_a_long_queue as run; run({is_listening})"
    subprocess.run([sys.executable, "-c", code], check=True)
