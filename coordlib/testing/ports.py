"""Free addresses on loopback, for the members of a real cluster in a test."""

from __future__ import annotations

import errno
import random
import socket
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Final

__all__ = ["free_endpoints"]

SHARD_PORTS: Final = range(15_000, 30_000)
"""Outgoing connections use higher ones. They could take a port of a row while its member is down."""


def free_endpoints(names: Sequence[str], shards: int = 1) -> dict[str, str]:
    """Return a free address on loopback for each name. The next ports are free, too: one for each shard."""
    endpoints: dict[str, str] = {}
    with ExitStack() as sockets:
        for name in names:
            while name not in endpoints:
                first = sockets.enter_context(socket.socket())
                try:
                    first.bind(("127.0.0.1", 0 if shards == 1 else random.SystemRandom().choice(SHARD_PORTS)))
                    port = first.getsockname()[1]
                    for index in range(1, shards):
                        sockets.enter_context(socket.socket()).bind(("127.0.0.1", port + index))
                    endpoints[name] = f"tcp://127.0.0.1:{port}"
                except OSError as error:
                    if error.errno != errno.EADDRINUSE:
                        raise
    return endpoints
