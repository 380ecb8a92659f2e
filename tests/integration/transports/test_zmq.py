"""Tests that are specific to the ZeroMQ transport: addresses, settings, file descriptors and polling."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest
import zmq

from coordlib.errors import ConfigError, StartError
from coordlib.system import Waker
from coordlib.wire.transport import ConnectionDown, ConnectionUp, HandshakeFailed, TransportKeys, TransportSettings
from coordlib_zmq import ZmqTransport, options
from coordlib_zmq.incoming import RouterListeners
from coordlib_zmq.listen import Endpoint, parse_endpoint
from coordlib_zmq.names import Names
from coordlib_zmq.raw import identify
from tests.support.conformance.transport import Station, cluster_keys, pump
from tests.support.platforms import NEEDS_BYTE_COUNTERS, NEEDS_SHARED_PORTS, needs_linux
from tests.support.programs import no_free_descriptors, open_descriptors


def _settings(**settings: Any) -> TransportSettings:
    return TransportSettings(**{"keys": [cluster_keys()], "reconnect_interval_ms": 20, **settings})


@pytest.fixture
def server() -> Iterator[Station]:
    endpoint = Station(ZmqTransport(_settings()))
    yield endpoint
    endpoint.transport.close()


@pytest.fixture
def client() -> Iterator[Station]:
    endpoint = Station(ZmqTransport(_settings()))
    yield endpoint
    endpoint.transport.close()


# -- addresses -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("endpoint", "address"),
    [
        ("tcp://10.0.0.1:7400", Endpoint("tcp", "10.0.0.1", 7400, "")),
        ("tcp://*:0", Endpoint("tcp", "*", 0, "")),
        ("tcp://node.example:7400", Endpoint("tcp", "node.example", 7400, "")),
        ("tcp://[fd00::1]:7400", Endpoint("tcp", "fd00::1", 7400, "")),
        ("ipc:///run/app/node.sock", Endpoint("ipc", "", 0, "/run/app/node.sock")),
    ],
)
def test_endpoints_are_parsed(endpoint: str, address: Endpoint) -> None:
    assert parse_endpoint(endpoint) == address


@pytest.mark.parametrize(
    "endpoint",
    [
        "",
        "tcp",
        "tcp://",
        "tcp://host",
        "tcp://:1",
        "tcp://h:-1",
        "tcp://h:65536",
        "tcp://h:٣",
        "tcp://fd00::1:7400",
        "ipc://",
        "udp://h:1",
        "inproc://x",
        "h:7400",
        "tcp:/h:1",
    ],
)
def test_other_endpoints_are_refused_with_an_example(endpoint: str) -> None:
    with pytest.raises(ConfigError, match=r"tcp://10\.0\.0\.1:7400"):
        parse_endpoint(endpoint)


def test_the_bound_endpoint_has_the_real_port(server: Station) -> None:
    several = ZmqTransport(_settings(keys=[cluster_keys("new"), cluster_keys("old")]))
    for transport in (server.transport, several):
        bound = transport.bind("tcp://127.0.0.1:0")
        assert bound.startswith("tcp://127.0.0.1:")
        assert int(bound.rpartition(":")[2]) > 0
    several.close()


class NameServer:
    """A fake `socket.getaddrinfo` that finds hosts in `addresses`. Clear the `answers` event to make lookups hang."""

    def __init__(self) -> None:
        self.addresses: dict[str, list[str]] = {}
        self.answers = threading.Event()
        self.answers.set()
        self.asked = 0

    def __call__(self, host: bytes, port: object, *_: object, **__: object) -> list[tuple[Any, ...]]:
        self.asked += 1
        self.answers.wait()
        addresses = self.addresses.get(host.decode())
        if addresses is None:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(0, 0, 0, "", (address, port)) for address in addresses]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server)
    yield server
    server.answers.set()


def test_a_lookup_imports_nothing() -> None:
    """Lookups run on a thread, and a fork in the middle of an import would leave the child unable to use the module."""
    code = (
        "import sys; from coordlib_zmq.names import find_addresses; before = set(sys.modules); "
        "find_addresses('localhost'); assert set(sys.modules) == before"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_connecting_to_a_host_name_works(server: Station, client: Station) -> None:
    port = server.transport.bind("tcp://127.0.0.1:0").rpartition(":")[2]
    connection = client.transport.connect(f"tcp://localhost:{port}")
    pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))


@pytest.mark.parametrize(
    "secrets", [["shop"], pytest.param(["new", "shop"], marks=NEEDS_SHARED_PORTS)], ids=["one key", "two keys"]
)
def test_a_host_name_may_have_only_an_ipv6_address(client: Station, names: NameServer, secrets: list[str]) -> None:
    """Both binding and connecting must work, and binding to `*` must accept IPv6 connections too."""
    names.addresses["six.example"] = ["::1"]
    for host in ("six.example", "*"):
        server = Station(ZmqTransport(_settings(keys=[cluster_keys(secret) for secret in secrets])))
        port = server.transport.bind(f"tcp://{host}:0").rpartition(":")[2]
        connection = client.transport.connect(f"tcp://six.example:{port}")
        pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))  # noqa: B023
        server.transport.close()


def test_all_addresses_of_a_host_name_are_tried(server: Station, client: Station, names: NameServer) -> None:
    """A client tries the next address if one refuses the connection. A server binds every local address."""
    port = server.transport.bind("tcp://127.0.0.1:0").rpartition(":")[2]
    names.addresses["two.example"] = ["::1", "127.0.0.1"]
    connection = client.transport.connect(f"tcp://two.example:{port}")
    pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))

    names.addresses["own.example"] = ["192.0.2.1", "127.0.0.1", "::1"]
    port = server.transport.bind("tcp://own.example:0").rpartition(":")[2]
    for address in ("127.0.0.1", "[::1]"):
        connection = client.transport.connect(f"tcp://{address}:{port}")
        pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))  # noqa: B023


def test_a_hung_name_server_does_not_block_other_connections(client: Station, names: NameServer) -> None:
    """While DNS lookups hang, the client must still be able to reconnect to a host at its last known address."""
    names.addresses["known.example"] = ["127.0.0.1"]
    server = Station(ZmqTransport(_settings()))
    bound = server.transport.bind("tcp://127.0.0.1:0")
    connection = client.transport.connect(f"tcp://known.example:{bound.rpartition(':')[2]}")
    pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))
    names.answers.clear()
    unknown = client.transport.connect("tcp://unknown.example:1")
    server.transport.close()
    pump(client, until=lambda: client.saw(ConnectionDown(connection)))
    client.events.clear()
    server = Station(ZmqTransport(_settings()))
    server.transport.bind(bound)
    pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))
    assert client.transport.send(connection, b"frame")
    pump(server, client, until=lambda: server.frames)
    assert names.asked == 3  # each host has at most one lookup in progress
    assert client.failures() == []
    server.transport.close()

    names.answers.set()
    pump(client, until=client.failures)
    assert client.failures()[0] == HandshakeFailed(unknown, "tcp://unknown.example:1", "no-address")


def test_a_host_that_has_moved_is_found(client: Station, names: NameServer) -> None:
    """Every connection attempt resolves the name again, even if the previous lookup failed."""
    server = Station(ZmqTransport(_settings()))
    port = server.transport.bind("tcp://127.0.0.1:0").rpartition(":")[2]
    connection = client.transport.connect(f"tcp://moves.example:{port}")
    pump(client, until=client.failures)
    names.addresses["moves.example"] = ["::1"]
    asked = names.asked
    pump(client, until=lambda: names.asked > asked + 2)
    names.addresses["moves.example"] = ["127.0.0.1"]
    pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))
    server.transport.close()


_WITHOUT_ADDRESS_FAMILY = """
import ctypes, errno, platform, socket, struct, sys
from coordlib.wire.transport import ConnectionUp, TransportSettings
from coordlib_zmq import ZmqTransport
from tests.support.conformance.transport import Station, cluster_keys, pump

# The seccomp filter behind systemd's RestrictAddressFamilies: socket(2) fails if its first argument is this family.
family, socket_call = getattr(socket, sys.argv[1]), {"x86_64": 41, "aarch64": 198}[platform.machine()]
rules = [(0x20, 0, 0, 0), (0x15, 0, 3, socket_call), (0x20, 0, 0, 16), (0x15, 0, 1, family)]
rules += [(0x06, 0, 0, 0x50000 | errno.EAFNOSUPPORT), (0x06, 0, 0, 0x7FFF0000)]
program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
prctl = ctypes.CDLL(None).prctl
assert prctl(38, *map(ctypes.c_ulong, (1, 0, 0, 0))) == 0
assert prctl(22, ctypes.c_ulong(2), struct.pack("HP", len(rules), ctypes.addressof(program))) == 0

for secrets in (["shop"], ["new", "shop"]):
    for host in sys.argv[2:]:
        node = Station(ZmqTransport(TransportSettings(keys=[cluster_keys(secret) for secret in secrets])))
        port = node.transport.bind(f"tcp://{host}:0").rpartition(":")[2]
        connection = node.transport.connect(f"tcp://{'[::1]' if '::1' in host else 'localhost'}:{port}")
        pump(node, until=lambda: node.saw(ConnectionUp(connection)))
        node.transport.close()
"""


@needs_linux("seccomp")
@pytest.mark.parametrize(
    ("family", "ipv6_hosts"), [("AF_NETLINK", ["[::1]", "[::]", "[::1%lo]"]), ("AF_INET6", [])], ids=["netlink", "IPv6"]
)
def test_listening_and_connecting_work_where_an_address_family_is_forbidden(family: str, ipv6_hosts: list[str]) -> None:
    hosts = ["127.0.0.1", "0.0.0.0", "*", "localhost", "lo", *ipv6_hosts]
    subprocess.run([sys.executable, "-c", _WITHOUT_ADDRESS_FAMILY, family, *hosts], check=True)


@pytest.mark.parametrize(
    ("endpoint", "word"),
    [
        ("tcp://192.0.2.1:0", "does not belong to this machine"),
        ("tcp://no-such-host.invalid:0", "cannot be looked up"),
        (f"tcp://{'x' * 70}:0", "cannot be looked up"),
        ("ipc:///no/such/folder/node.sock", "folder"),
        (f"ipc:///tmp/{'x' * 200}.sock", "longer"),
    ],
)
@pytest.mark.parametrize("secrets", [["shop"], ["new", "shop"]], ids=["one key", "two keys"])
def test_the_error_explains_why_an_address_cannot_be_used(endpoint: str, word: str, secrets: list[str]) -> None:
    transport = ZmqTransport(_settings(keys=[cluster_keys(secret) for secret in secrets]))
    with pytest.raises(StartError, match=word):
        transport.bind(endpoint)
    transport.close()


def test_binding_a_long_path_returns_that_path_and_not_its_temporary_alias(server: Station, tmp_path: Path) -> None:
    folder = tmp_path / ("long" * 30)
    folder.mkdir()
    assert server.transport.bind(f"ipc://{folder}/socket") == f"ipc://{folder}/socket"


def test_the_socket_file_of_a_dead_process_is_replaced(server: Station, client: Station, short_tmp_path: Path) -> None:
    """A crash leaves the socket file behind, and the next start must not need manual cleanup."""
    path = short_tmp_path / "node.sock"
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(path))
    assert server.transport.bind(f"ipc://{path}") == f"ipc://{path}"
    connection = client.transport.connect(f"ipc://{path}")
    pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))
    server.transport.close()
    assert not path.exists()


def test_a_file_that_is_not_a_socket_is_kept(server: Station, tmp_path: Path) -> None:
    path = tmp_path / "notes.txt"
    path.write_text("keep me")
    with pytest.raises(StartError, match="not a socket"):
        server.transport.bind(f"ipc://{path}")
    assert path.read_text() == "keep me"


@pytest.mark.parametrize(
    ("code", "advice"),
    [(errno.EACCES, "use a port above 1023"), (errno.EMFILE, "ulimit -n"), (errno.EINVAL, "write tcp://")],
)
def test_a_failed_bind_says_what_to_do_and_can_be_repeated(server: Station, code: int, advice: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RouterListeners, "bind", Mock(side_effect=zmq.ZMQError(code)))
        with pytest.raises(StartError, match=advice):
            server.transport.bind("tcp://127.0.0.1:0")
    assert server.transport.bind("tcp://127.0.0.1:0").startswith("tcp://127.0.0.1:")


def test_binding_fails_if_libzmq_cannot_monitor_the_socket(server: Station, monkeypatch: pytest.MonkeyPatch) -> None:
    monitor = Mock(side_effect=zmq.ZMQError(errno.EMFILE))
    monkeypatch.setattr("coordlib_zmq.transport.Monitor", monitor)
    with pytest.raises(StartError, match="ulimit -n"):
        server.transport.bind("tcp://127.0.0.1:0")
    _, listener, *_ = monitor.call_args.args
    assert listener.closed


def test_binding_without_free_descriptors_says_to_raise_the_limit(client: Station) -> None:
    with pytest.raises(StartError, match="ulimit -n"), no_free_descriptors():
        client.transport.bind("tcp://127.0.0.1:0")
    assert client.transport.bind("tcp://127.0.0.1:0").startswith("tcp://127.0.0.1:")


def test_a_long_socket_path_in_a_missing_directory_is_refused(server: Station, tmp_path: Path) -> None:
    with pytest.raises(StartError, match=r"node\.sock: No such file"):
        server.transport.bind(f"ipc://{tmp_path}/{'x' * 120}/node.sock")


def test_a_lookup_ends_without_an_answer_if_no_thread_can_be_started() -> None:
    names = Names()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
        names.look_up("localhost")
    assert (names.is_resolving("localhost"), names.known) == (False, {})


# -- settings --------------------------------------------------------------------------------------


@NEEDS_SHARED_PORTS
def test_reaching_the_listener_for_the_wrong_key_is_retried_immediately() -> None:
    """
    A server with two keys runs one listener per key, both on the same port.

    Half of all connection attempts therefore reach the wrong listener. The test requires 35 of 40 connections to
    succeed. It will fail by chance about once in 100 million runs.
    """
    keys = [cluster_keys("new"), cluster_keys()]
    server = Station(ZmqTransport(_settings(keys=keys)))
    client = Station(ZmqTransport(_settings(reconnect_interval_ms=600_000, reconnect_interval_ms_max=600_000)))
    with closing(server.transport), closing(client.transport):
        bound = server.transport.bind("tcp://127.0.0.1:0")
        for _ in range(40):
            client.transport.connect(bound)
        pump(server, client, until=lambda: sum(type(event) is ConnectionUp for event in client.events) >= 35)


def test_keys_are_required() -> None:
    with pytest.raises(ConfigError, match="secret"):
        ZmqTransport(TransportSettings())


def test_invalid_keys_and_limits_are_refused() -> None:
    with pytest.raises(ConfigError, match="32 bytes"):
        ZmqTransport(TransportSettings(keys=[TransportKeys(b"x" * 32, b"x" * 31, b"x" * 32, b"x" * 32)]))
    with pytest.raises(ConfigError, match="bulk_queue_frames_max"):
        ZmqTransport(_settings(bulk_queue_frames_max=0))


def test_the_constructor_opens_no_descriptor_and_starts_no_thread() -> None:
    """Applications may create a transport at import time."""
    descriptors, threads = open_descriptors(), set(threading.enumerate())
    transport = ZmqTransport(_settings())
    # Compare as subsets, because descriptors and threads left by earlier tests may disappear at any time.
    assert open_descriptors() <= descriptors
    assert set(threading.enumerate()) <= threads
    transport.close()


@pytest.mark.slow
def test_close_leaks_no_descriptors_after_failed_connections_and_early_wake_ups(
    server: Station, client: Station
) -> None:
    bound = server.transport.bind("tcp://127.0.0.1:0")
    descriptors = psutil.Process().num_fds()
    for _ in range(3):
        stranger = Station(ZmqTransport(_settings(keys=[cluster_keys("another")], reconnect_interval_ms=1)))
        stranger.transport.wake()
        for _ in range(3):
            stranger.transport.connect(bound)
        pump(server, stranger, until=lambda: len(stranger.failures()) >= 6)  # noqa: B023
        stranger.transport.close()
    deadline = time.monotonic() + 10
    while psutil.Process().num_fds() > descriptors and time.monotonic() < deadline:
        server.transport.poll(0.01)
    assert psutil.Process().num_fds() <= descriptors


def test_connections_can_be_opened_and_closed_quickly(server: Station, client: Station) -> None:
    """libzmq releases a closed socket asynchronously, which must not disturb the next socket."""
    bound = server.transport.bind("tcp://127.0.0.1:0")
    for _ in range(300):
        client.transport.disconnect(client.transport.connect(bound))
    connection = client.transport.connect(bound)
    pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))
    assert client.transport.counters()["dial_failed"] == 0


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_without_free_descriptors_a_connection_is_retried(server: Station, client: Station, host: str) -> None:
    bound = server.transport.bind("tcp://127.0.0.1:0")
    client.transport.poll(0)
    first = client.transport.connect(bound)
    pump(server, client, until=lambda: client.saw(ConnectionUp(first)))
    with no_free_descriptors():
        second = client.transport.connect(bound.replace("127.0.0.1", host))
        client.transport.poll(0.05)
    assert client.transport.counters()["dial_failed"] >= 1
    pump(server, client, until=lambda: client.saw(ConnectionUp(second)))


def test_a_libzmq_without_encryption_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmq, "has", lambda capability: capability != "curve")
    with pytest.raises(ConfigError, match="does not support CURVE; install pyzmq"):
        ZmqTransport(_settings())


# -- waiting ---------------------------------------------------------------------------------------


def test_a_router_pings_less_often_and_neither_end_expects_the_pings_of_the_other() -> None:
    """
    A ROUTER socket may have thousands of peers, so pinging them all frequently would be expensive.

    The two ends can use different intervals, because each relies only on its own pings to detect a dead connection.
    """
    settings = _settings(heartbeat_interval_ms=4000)
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer, context.socket(zmq.ROUTER) as router:
        options.set_dealer_options(dealer, settings, settings.keys[0], queue_frames_max=1, is_ipv6=False)
        options.set_router_options(router, settings)
        assert (dealer.heartbeat_ivl, dealer.heartbeat_ttl) == (4000, 0)
        assert (router.heartbeat_ivl, router.heartbeat_ttl) == (20_000, 0)


def test_an_idle_loop_sleeps(server: Station, client: Station) -> None:
    """Polling an idle transport must use almost no CPU time, even if one peer keeps refusing connections."""
    connection = client.transport.connect(server.transport.bind("tcp://127.0.0.1:0"))
    client.transport.connect("tcp://127.0.0.1:1")
    pump(server, client, until=lambda: client.saw(ConnectionUp(connection)))
    before = time.thread_time()
    client.transport.poll(0.3)
    server.transport.poll(0.3)
    assert time.thread_time() - before < 0.05


def test_many_wake_ups_take_one_system_call() -> None:
    waker = Waker()
    for _ in range(3):
        for _ in range(100):
            waker.wake()
        assert os.read(waker.fileno, 8) in (b"\1\0\0\0\0\0\0\0", b"\1")
        waker.clear()
        with pytest.raises(BlockingIOError):
            os.read(waker.fileno, 8)


def test_wake_ups_during_close_do_not_fail(server: Station) -> None:
    """Another thread may queue work while the node closes, so `wake()` can race with `close()`."""
    server.transport.poll(0)
    running = threading.Event()
    ended = threading.Event()
    errors: list[BaseException] = []

    def wake_until_ended() -> None:
        try:
            while not ended.is_set():
                server.transport.wake()
                running.set()
        except BaseException as exc:
            errors.append(exc)

    thread = threading.Thread(target=wake_until_ended)
    thread.start()
    running.wait()
    server.transport.poll(1)
    server.transport.close()
    ended.set()
    thread.join()
    assert errors == []


# -- descriptors -----------------------------------------------------------------------------------


def test_a_reused_descriptor_is_left_alone() -> None:
    """A new connection may reuse the file descriptor of a closed one. `cut()` must not shut down the wrong socket."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        near = socket.create_connection(listener.getsockname())
        raw = identify(near.fileno(), lambda twin: True, 0.0)
        assert raw is not None
        with near, socket.create_connection(listener.getsockname()) as other:
            os.dup2(other.fileno(), near.fileno())  # closes the first connection, and reuses its number
            assert not raw.cut()
            other.sendall(b"still open")


def test_files_closed_descriptors_and_foreign_sockets_are_not_identified_as_connections(tmp_path: Path) -> None:
    with (tmp_path / "file").open("w") as file:
        assert identify(file.fileno(), lambda twin: True, 0.0) is None
        closed = file.fileno()
    assert identify(closed, lambda twin: True, 0.0) is None
    with socket.socket() as other:
        assert identify(other.fileno(), lambda twin: False, 0.0) is None


@NEEDS_BYTE_COUNTERS
def test_the_backlog_is_what_has_arrived_but_was_neither_delivered_nor_a_heartbeat() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as sender:
        receiver, _ = listener.accept()
        with receiver:
            raw = identify(receiver.fileno(), lambda twin: True, 0.0)
            assert raw is not None

            def receive(size: int) -> None:
                sender.sendall(b"x" * size)
                receiver.recv(size, socket.MSG_WAITALL)

            receive(100)
            assert raw.measure_backlog(1e6) == 0  # and a long idle time does not excuse later bytes
            receive(50_042 + 36)
            assert raw.measure_backlog(1e6) == 50_042 + 36
            raw.count_delivered(1)
        assert raw.measure_backlog(1e6) == 50_042  # libzmq keeps the frames of a closed connection
        raw.count_delivered(50_000)
        assert raw.measure_backlog(1e6) == 0


@pytest.mark.slow
def test_a_peer_cannot_predict_the_routes_of_a_new_process() -> None:
    """
    A peer that could predict routing ids could crash the process by claiming the next id for itself.

    libzmq aborts when it generates a routing id that is already in use.
    """
    code = """
from tests.support.conformance.transport import cluster_keys
from coordlib.wire.transport import ConnectionUp, FrameReceived, TransportSettings
from coordlib_zmq import ZmqTransport

transport = ZmqTransport(TransportSettings(keys=[cluster_keys()]))
connection = transport.connect(transport.bind("tcp://127.0.0.1:0"))
while not any(type(event) is ConnectionUp for event in transport.poll(1)):
    pass
transport.send(connection, b"hello")
while not (routes := [event.route for event in transport.poll(1) if type(event) is FrameReceived]):
    pass
print(routes)
transport.close()
"""
    first, second = (subprocess.check_output([sys.executable, "-c", code]) for _ in range(2))
    assert first != second
