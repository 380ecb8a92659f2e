"""
A network with a fixed round-trip time, made of a relay process that delays all traffic to and from each server.

Unlike `tc netem`, a relay needs neither root nor a kernel module. It does use some CPU time for each message.
"""

from __future__ import annotations

import asyncio
import selectors
import socket
import threading
from collections import deque
from pathlib import Path
from typing import Final, cast

from benchmarks.loads import Figures, time_calls
from coordlib.testing.ports import free_port

__all__ = ["ROUND_TRIP_SECONDS", "Echo", "Relay", "ping"]

ROUND_TRIP_SECONDS: Final = 0.001
HOST: Final = "127.0.0.1"


class Relay:
    """A TCP relay that holds all data for half a round trip in each direction. It runs until its process exits."""

    def __init__(self) -> None:
        self.delay_seconds = ROUND_TRIP_SECONDS / 2
        # The default selector would round every delay up to a whole millisecond.
        self._loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def expose(self, target: int | Path) -> int:
        """Return a new port that leads to `target`, which is a port or a Unix socket."""
        port = free_port()
        listening = self._loop.create_server(lambda: _ClientEnd(self, target), HOST, port)
        asyncio.run_coroutine_threadsafe(listening, self._loop).result()
        return port

    def calibrate(self, added_seconds: float) -> None:
        """Compensate for the relay's own overhead, given the time that it currently adds to a round trip."""
        self.delay_seconds -= (added_seconds - ROUND_TRIP_SECONDS) / 2


class _End(asyncio.Protocol):
    """One of the two sockets of a relayed connection."""

    transport: asyncio.Transport

    def __init__(self, relay: Relay, other: _End | None = None) -> None:
        self._relay = relay
        self._other = other
        self._in_transit: deque[bytes] = deque()  # an empty item marks the end of the stream

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._in_transit.append(data)
        if self._other is not None:
            self._deliver_later()

    def _deliver_later(self) -> None:
        asyncio.get_running_loop().call_later(self._relay.delay_seconds, self._deliver)

    def connection_lost(self, error: Exception | None) -> None:
        self.data_received(b"")

    def _deliver(self) -> None:
        assert self._other is not None
        if data := self._in_transit.popleft():
            self._other.transport.write(data)
        else:
            self._other.transport.close()


class _ClientEnd(_End):
    """The socket that the relay has accepted, which opens the other one."""

    def __init__(self, relay: Relay, target: int | Path) -> None:
        super().__init__(relay)
        self._target = target

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._connecting = asyncio.create_task(self._connect())

    async def _connect(self) -> None:
        loop = asyncio.get_running_loop()
        other = _End(self._relay, self)
        try:
            if isinstance(self._target, int):
                await loop.create_connection(lambda: other, HOST, self._target)
            else:
                await loop.create_unix_connection(lambda: other, str(self._target))
        except OSError:
            self.transport.close()  # the server has not started yet
        else:
            self._other = other
            for _ in self._in_transit:  # the data that has arrived in the meantime
                self._deliver_later()


class Echo:
    """A server that sends back what it receives, on one connection at a time."""

    def __init__(self) -> None:
        self._listener = socket.create_server((HOST, 0))
        threading.Thread(target=self._serve, daemon=True).start()

    def port(self) -> int:
        return int(self._listener.getsockname()[1])

    def _serve(self) -> None:
        while True:
            with self._listener.accept()[0] as connection:
                while data := connection.recv(4096):
                    connection.sendall(data)


def ping(port: int, seconds: float) -> Figures:
    """Return the percentiles of the round-trip time to the `Echo` server behind `port`."""

    def exchange(_: int) -> None:
        connection.sendall(b"?")
        if not connection.recv(1):
            raise ConnectionError("the echo server has closed the connection")

    with socket.create_connection((HOST, port), timeout=60) as connection:
        return time_calls(exchange, seconds)
