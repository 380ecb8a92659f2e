"""The web server of `coordlib serve --http`, which serves the health probes, the metrics and the status page."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol

from coordlib.errors import ConfigError, StartError

__all__ = ["serving"]

STOP_SECONDS: Final = 1  # grace period for requests in progress
CONNECTIONS_MAX: Final = 64
BACKLOG: Final = 32
"""The listen backlog. asyncio accepts up to this many connections at once, before `CONNECTIONS_MAX` is enforced."""


class _LimitedProtocol(H11Protocol):
    """
    uvicorn's HTTP protocol, except that a new connection closes the oldest ones beyond `CONNECTIONS_MAX`.

    uvicorn neither limits nor times out connections that send nothing, and they use the member's file descriptors.
    """

    # This is uvicorn's signature, which is narrower than that of `asyncio.BaseProtocol`.
    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self.opened_at = time.monotonic()
        super().connection_made(transport)
        connections = [connection for connection in self.connections if isinstance(connection, _LimitedProtocol)]
        connections.sort(key=lambda connection: connection.opened_at)
        for excess in connections[:-CONNECTIONS_MAX]:  # all but the newest
            excess.transport.abort()


@contextmanager
def serving(application: ASGIApp, address: str) -> Iterator[str]:
    """
    Serve `application` on a background thread for the duration of the `with` block, and yield its URL.

    If `address` has no host, listen on all interfaces.

    Raises:
        ConfigError, StartError: The address is malformed, or cannot be used.
    """
    host, colon, port = address.rpartition(":")
    if not colon or not port.isdecimal() or int(port) > 65535:
        raise ConfigError(f"--http must look like :7480 or 127.0.0.1:7480; got {address!r}")
    is_dual = not host and socket.has_dualstack_ipv6()  # one socket then accepts both IPv4 and IPv6
    family = socket.AF_INET6 if is_dual or ":" in host else socket.AF_INET
    try:
        listener = socket.create_server((host.strip("[]"), int(port)), family=family, dualstack_ipv6=is_dual)
    except OSError as error:
        raise StartError(f"cannot listen at {address}: {error.strerror}. Give --http another address") from error
    config = uvicorn.Config(
        application,
        http=_LimitedProtocol,
        backlog=BACKLOG,
        ws="none",
        log_config=None,
        log_level="warning",
        timeout_graceful_shutdown=STOP_SECONDS,
    )
    server = uvicorn.Server(config)
    thread = threading.Thread(target=server.run, args=([listener],), name="coordlib-http", daemon=True)
    with listener:
        thread.start()
        try:
            bound_port = listener.getsockname()[1]  # the system has chosen one if `port` is 0
            yield f"http://{host or 'localhost'}:{bound_port}/"
        finally:
            server.should_exit = True
            thread.join(2 * STOP_SECONDS)
