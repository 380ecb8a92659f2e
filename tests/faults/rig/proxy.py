"""
A network of TCP proxies for injecting faults. It uses the loopback interface, so it needs no privileges.

Each process connects to each member through a separate proxy. The rig therefore knows both ends of every connection,
and can apply faults to each direction separately. There is one exception: a client that learns addresses from a member
may connect through that member's proxies.

Database servers that listen on Unix sockets can be proxied too. Each process gets its own socket for each server.
"""

from __future__ import annotations

import asyncio
import functools
import os
import shutil
import socket
import struct
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from coordlib.testing.ports import free_endpoints, free_port
from tests.faults.rig.network import AffectedTraffic, Link

__all__ = ["DirectNetwork", "ProxyNetwork"]

_CHUNK_BYTES: Final = 1 << 16
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)


class _Direction:
    """The traffic from one process to another, which a fault can block or slow down."""

    def __init__(self) -> None:
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.rate_bytes_per_second = 0
        self.kept_bytes = 0  # bytes held back or slowed by the current fault
        self.free_at = 0.0


class _Connection:
    """A proxied connection between two processes. The proxy holds one socket for each process."""

    def __init__(self, opener: str, target: str, ends: Sequence[asyncio.StreamWriter]) -> None:
        self.opener = opener
        self.target = target
        self.ends = ends
        self.has_lost_data = False

    def reset(self) -> None:
        for end in self.ends:
            sock = end.get_extra_info("socket")
            if sock is not None and not end.transport.is_closing():
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            end.transport.abort()


class ProxyNetwork:
    """
    An implementation of `Network` that routes connections through proxies.

    Args:
        servers: The Unix socket of each server, by name.
    """

    def __init__(
        self, members: Sequence[str], clients: Sequence[str], servers: Mapping[str, str] | None = None
    ) -> None:
        self._members = list(members)
        self._servers = dict(servers or {})
        self._directory = ""
        names = [*members, *clients, *self._servers]
        self._directions = {(a, b): _Direction() for a in names for b in names if a != b}
        self._listeners: dict[Link, asyncio.Server] = {}
        self._ports: dict[Link, int] = {}
        self._own: dict[str, int] = {}
        self._connections: set[_Connection] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_cut = False
        self._unit = ""
        self._count = 0

    async def open(self) -> None:
        for opener, target in self._directions:
            if target in self._members:
                server = await asyncio.start_server(functools.partial(self._accept, (opener, target)), "127.0.0.1", 0)
                self._listeners[opener, target] = server
                self._ports[opener, target] = server.sockets[0].getsockname()[1]
            elif target in self._servers and opener not in self._servers:
                # The path must be short: a Unix socket's path has at most 107 bytes.
                self._directory = self._directory or tempfile.mkdtemp(prefix="coordlib-net-")
                path = self.socket(opener, target)
                os.mkdir(os.path.dirname(path))
                accept = functools.partial(self._accept, (opener, target))
                self._listeners[opener, target] = await asyncio.start_unix_server(accept, path)
        self._own |= {name: free_port() for name in self._members}

    async def close(self) -> None:
        for server in self._listeners.values():
            server.close()
        for connection in list(self._connections):
            connection.reset()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._directory:
            shutil.rmtree(self._directory, ignore_errors=True)

    def socket(self, seen_from: str, server: str) -> str:
        """
        Return the path of the proxy's Unix socket through which host `seen_from` connects to `server`.

        The path has the same file name as the server's real socket.
        """
        name = os.path.basename(self._servers[server])
        return os.path.join(self._directory, f"{seen_from}-{server}", name)

    def endpoints(self, seen_from: str) -> dict[str, str]:
        return {
            name: f"tcp://127.0.0.1:{self._own[name] if name == seen_from else self._ports[seen_from, name]}"
            for name in self._members
        }

    def prefix(self, name: str) -> Sequence[str]:
        return ()

    async def _accept(self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        opener, target = link
        try:
            if target in self._servers:
                ends = await asyncio.open_unix_connection(self._servers[target])
            else:
                ends = await asyncio.open_connection("127.0.0.1", self._own[target])
            back_reader, back_writer = ends
        except OSError:
            writer.transport.abort()
            return
        connection = _Connection(opener, target, (writer, back_writer))
        self._connections.add(connection)
        there, back = self._directions[link], self._directions[target, opener]
        forwarders = (
            asyncio.create_task(self._forward(reader, back_writer, there, connection)),
            asyncio.create_task(self._forward(back_reader, writer, back, connection)),
        )
        try:
            # When one direction ends, close both: ZeroMQ never closes only one.
            await asyncio.wait(forwarders, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for forwarder in forwarders:
                forwarder.cancel()
            await asyncio.gather(*forwarders, return_exceptions=True)
            for end in connection.ends:
                end.close()
            self._connections.discard(connection)

    async def _forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: _Direction, connection: _Connection
    ) -> None:
        loop = asyncio.get_running_loop()
        try:
            while data := await reader.read(_CHUNK_BYTES):
                if not direction.is_open.is_set():
                    direction.kept_bytes += len(data)
                    connection.has_lost_data = self._is_cut
                    await direction.is_open.wait()
                rate = direction.rate_bytes_per_second
                if rate:
                    direction.kept_bytes += len(data)
                    direction.free_at = max(direction.free_at, loop.time()) + len(data) / rate
                    await asyncio.sleep(direction.free_at - loop.time())
                writer.write(data)
                await writer.drain()
        except OSError:
            pass  # the connection was reset; the other end is closed with it

    def kept_bytes(self, source: str, target: str) -> int:
        """Return the number of bytes delayed by the current fault on the link from `source` to `target`."""
        return self._directions[source, target].kept_bytes

    async def cut(self, links: Iterable[Link]) -> None:
        self._unit = "bytes cut off"
        self._is_cut = True
        for link in links:
            self._directions[link].is_open.clear()

    async def reset(self, links: Iterable[Link]) -> None:
        self._unit = "connections reset"
        chosen = set(links)
        for connection in list(self._connections):
            if chosen & {(connection.opener, connection.target), (connection.target, connection.opener)}:
                connection.reset()
                self._count += 1

    async def hold(self, names: Iterable[str]) -> None:
        self._unit = "bytes held"
        chosen = set(names)
        for (source, _), direction in self._directions.items():
            if source in chosen:
                direction.is_open.clear()

    async def slow(self, names: Iterable[str], rate_bits_per_second: int) -> None:
        self._unit = "bytes slowed"
        chosen = set(names)
        for (source, _), direction in self._directions.items():
            if source in chosen:
                direction.rate_bytes_per_second = max(1, rate_bits_per_second // 8)

    async def heal(self) -> AffectedTraffic:
        count, self._count = self._count, 0
        if self._is_cut:
            # A connection that has lost data cannot continue.
            for connection in list(self._connections):
                if connection.has_lost_data:
                    connection.reset()
        self._is_cut = False
        for direction in self._directions.values():
            count += direction.kept_bytes
            direction.kept_bytes = 0
            direction.rate_bytes_per_second = 0
            direction.free_at = 0.0
            direction.is_open.set()
        return AffectedTraffic(count, self._unit)


class DirectNetwork(ProxyNetwork):
    """A network without proxies or faults. Sharded runs use it, because each shard listens on its own port."""

    def __init__(self, members: Sequence[str], shards: int) -> None:
        super().__init__([], [])
        self._endpoints = free_endpoints(members, shards)

    def endpoints(self, seen_from: str) -> dict[str, str]:
        return self._endpoints
