"""
Check that a forked child closes the connections that it inherits.

Otherwise, peers would not notice the parent's death, and the parent's address would stay in use.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from coordlib.errors import ForkedError
from coordlib.wire.transport import ConnectionDown, ConnectionUp, TransportFactory, TransportSettings
from coordlib_memory import MemoryTransport
from coordlib_zmq import ZmqTransport
from tests.support.conformance.transport import Station, cluster_keys, pump
from tests.support.forking import in_child

# Heartbeats are rare here, so a peer can notice the parent's death only by closed connections.
_SETTINGS = TransportSettings(
    keys=[cluster_keys()], heartbeat_interval_ms=60_000, heartbeat_timeout_ms=60_000, reconnect_interval_ms=20
)

_PARENT = """
import os, sys
from coordlib.errors import ForkedError
from tests.support.conformance.transport import cluster_keys
from coordlib.wire.transport import ConnectionUp, TransportSettings
from coordlib_zmq import ZmqTransport

listen_at, connect_to = sys.argv[1:]
transport = ZmqTransport(TransportSettings(keys=[cluster_keys()], heartbeat_interval_ms=60_000))
print(transport.bind(listen_at), flush=True)
connection = transport.connect(connect_to)
while not any(type(event) is ConnectionUp for event in transport.poll(1)):
    pass
transport.send(connection, b"from the parent")
while not any(getattr(event, "frame", b"") == b"fork now" for event in transport.poll(1)):
    pass
child = os.fork()
if child == 0:
    error = "none"
    try:
        transport.poll(0)
    except ForkedError:
        error = "forked"
    assert not transport.send(connection, b"from the child")
    transport.wake()
    transport.close()
    print(os.getpid(), error, flush=True)
    sys.stdin.read()  # until the test ends
    os._exit(0)
while True:  # the parent continues
    for event in transport.poll(1):
        if getattr(event, "frame", b"") == b"still there?":
            transport.reply(event.route, b"yes")
"""


class ForkedServer:
    """
    A server subprocess that forks while it has open connections.

    The server has one connection to the test's transport and one from it. The forked child can outlive the server.
    """

    def __init__(self, listen_at: str, peer_at: str) -> None:
        self.peer = Station(ZmqTransport(_SETTINGS))
        peer_address = self.peer.transport.bind(peer_at)
        self.process = subprocess.Popen(
            [sys.executable, "-c", _PARENT, listen_at, peer_address],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        )
        assert self.process.stdout is not None
        self.bound = self.process.stdout.readline().strip()
        self.connection = self.peer.transport.connect(self.bound)
        pump(self.peer, until=lambda: self.peer.saw(ConnectionUp(self.connection)) and self.peer.routes)
        self.route = self.peer.routes[0]
        assert self.peer.transport.send(self.connection, b"fork now")
        self.peer.transport.poll(0)
        self.child, self.error = self.process.stdout.readline().split()

    def kill_parent(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        self.process.wait(20)

    def child_is_alive(self) -> bool:
        return psutil.pid_exists(int(self.child))

    def close(self) -> None:
        self.peer.transport.close()
        if self.process.poll() is None:
            self.process.kill()
        assert self.process.stdin is not None and self.process.stdout is not None
        self.process.stdin.close()
        self.process.stdout.close()
        self.process.wait(20)


@pytest.fixture(params=["tcp", "ipc"])
def forked(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[ForkedServer]:
    if request.param == "tcp":
        forked = ForkedServer("tcp://127.0.0.1:0", "tcp://127.0.0.1:0")
    else:
        forked = ForkedServer(f"ipc://{tmp_path}/parent.sock", f"ipc://{tmp_path}/peer.sock")
    yield forked
    forked.close()


def test_peers_notice_the_parents_death_while_a_child_lives(forked: ForkedServer) -> None:
    """The child must not keep the parent's incoming connections, outgoing connections or listening socket open."""
    assert forked.error == "forked"
    assert forked.peer.transport.send(forked.connection, b"still there?")
    pump(forked.peer, until=lambda: b"yes" in forked.peer.frames)
    forked.kill_parent()
    pump(forked.peer, until=lambda: forked.peer.saw(ConnectionDown(forked.connection)))
    pump(forked.peer, until=lambda: not forked.peer.transport.reply(forked.route, b"anybody?"))
    assert forked.child_is_alive()
    successor = Station(ZmqTransport(_SETTINGS))
    assert successor.transport.bind(forked.bound) == forked.bound
    pump(successor, forked.peer, until=lambda: forked.peer.count(ConnectionUp(forked.connection)) == 2)
    successor.transport.close()


@pytest.mark.parametrize("kind", [ZmqTransport, MemoryTransport])
def test_an_unused_transport_belongs_to_the_parent(kind: TransportFactory) -> None:
    transport = kind(_SETTINGS)

    def child() -> None:
        with pytest.raises(ForkedError):
            transport.poll(0)

    in_child(child)
    transport.poll(0)
    transport.close()


def test_memory_transports_of_a_child_do_not_reach_the_parent() -> None:
    parent = Station(MemoryTransport(_SETTINGS))
    bound = parent.transport.bind("memory://parent")
    connection = parent.transport.connect(bound)
    pump(parent, until=lambda: parent.saw(ConnectionUp(connection)))

    def child() -> None:
        with pytest.raises(ForkedError):
            parent.transport.poll(0)
        fresh = Station(MemoryTransport(_SETTINGS))
        other = fresh.transport.connect(fresh.transport.bind("memory://parent"))
        pump(fresh, until=lambda: fresh.saw(ConnectionUp(other)))

    in_child(child)
    assert parent.transport.send(connection, b"x")
    parent.transport.close()
