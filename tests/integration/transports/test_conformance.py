"""Check that both transports pass the conformance suite with every kind of address."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordlib.wire.transport import FrameTransport, RouteEnded, TransportSettings
from coordlib_memory import MemoryTransport
from coordlib_zmq import ZmqTransport
from tests.support.conformance.transport import TransportSuite, pump


class Suite(TransportSuite):
    """The conformance suite, plus optional behaviour that both bundled transports provide."""

    def test_the_end_of_a_route_is_reported_without_a_reply(self) -> None:
        server, client, connection, route = self.open_route()
        client.transport.disconnect(connection)
        pump(server, client, until=lambda: server.saw(RouteEnded(0, route)))


class TestMemory(Suite):
    def make(self, settings: TransportSettings) -> FrameTransport:
        return MemoryTransport(settings)

    def endpoint(self) -> str:
        return "memory://*"

    def dead_endpoint(self) -> str:
        return "memory://nobody"


class TestTcp(Suite):
    def make(self, settings: TransportSettings) -> FrameTransport:
        return ZmqTransport(settings)

    def endpoint(self) -> str:
        return "tcp://127.0.0.1:0"

    def dead_endpoint(self) -> str:
        return "tcp://127.0.0.1:1"


class TestTcpOverIPv6(TestTcp):
    """The ZeroMQ transport with literal IPv6 addresses."""

    def endpoint(self) -> str:
        return "tcp://[::1]:0"

    def dead_endpoint(self) -> str:
        return "tcp://[::1]:1"


class TestIpc(TestTcp):
    """The ZeroMQ transport over Unix sockets, as used between an application and its member's process."""

    @pytest.fixture(autouse=True)
    def _folder(self, tmp_path: Path) -> None:
        self._path = tmp_path
        self._count = 0

    def endpoint(self) -> str:
        self._count += 1
        return f"ipc://{self._path}/{self._count}.sock"

    def dead_endpoint(self) -> str:
        return f"ipc://{self._path}/nobody.sock"

    # This test does not apply, because an ipc path has one listener, which uses the first key. See coordlib_zmq.listen.
    test_the_secret_can_be_rotated_one_node_at_a_time = None  # type: ignore[assignment]
