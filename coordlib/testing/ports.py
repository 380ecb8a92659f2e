"""Allocation of free loopback ports for test servers."""

from __future__ import annotations

import errno
import random
import socket
from collections.abc import Sequence
from typing import Final

__all__ = ["free_endpoints", "free_port"]

PORTS: Final = range(15_000, 30_000)
"""
The ports to choose from.

They lie below the ephemeral range, so an outgoing connection cannot take the port of a stopped server.
"""


def free_port(count: int = 1) -> int:
    """
    Reserve `count` consecutive free ports, and return the first.

    For about a minute (half that on macOS), no other call returns these ports, even in another process.
    """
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
    Reserve a port for about a minute by leaving a closed connection on it in the TCP state TIME_WAIT.

    During that time, only sockets with SO_REUSEADDR can bind to the port. Servers set that option, whereas this
    function binds without it.
    """
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", port))
        # Linux lets a server reuse the port only if the closed connection had this option too. We set it after `bind`,
        # which must still fail if the port is already reserved.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.listen()
        with socket.create_connection(("127.0.0.1", port)):
            listener.accept()[0].close()  # only the side that closes first enters TIME_WAIT


def free_endpoints(names: Sequence[str], shards: int = 1) -> dict[str, str]:
    """Return a free loopback address for each name, reserving one consecutive port per shard."""
    return {name: f"tcp://127.0.0.1:{free_port(shards)}" for name in names}
