"""Free ports on loopback, for the servers of a test."""

from __future__ import annotations

import errno
import random
import socket
from collections.abc import Sequence
from typing import Final

__all__ = ["free_endpoints", "free_port"]

PORTS: Final = range(15_000, 30_000)
"""Outgoing connections use higher ones. They could take the port of a server that is down."""


def free_port(count: int = 1) -> int:
    """Return the first of so many free ports in a row. For a minute, no other call in any process returns one of them."""
    while True:
        first = random.SystemRandom().choice(PORTS)
        try:
            for port in range(first, first + count):
                _reserve(port)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
        else:
            return first


def _reserve(port: int) -> None:
    """
    Reserve a port for about a minute, by leaving a closed connection there in the TCP state TIME_WAIT.

    Meanwhile only sockets with SO_REUSEADDR can bind the port. Servers set that option; this function binds without it.
    """
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", port))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.listen()
        with socket.create_connection(("127.0.0.1", port)):
            listener.accept()[0].close()  # the side that closes first keeps its port


def free_endpoints(names: Sequence[str], shards: int = 1) -> dict[str, str]:
    """Return a free address on loopback for each name. The next ports are free, too: one for each shard."""
    return {name: f"tcp://127.0.0.1:{free_port(shards)}" for name in names}
