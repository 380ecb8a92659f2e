"""Finding the hosts of a service. Each is addressed by its session id."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Callable, Iterator
from typing import Any, Final

from coordlib.api.base import Node, ask_gen
from coordlib.machine.services import ServiceRow, Services
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["HostDirectory"]

HOSTS_MAX_AGE_MS: Final = 1000
"""How long a process reuses the list of a service's hosts, and therefore how long it may overlook a new host."""


class HostDirectory:
    """A cluster object's cache of the hosts of each service, which also spreads its calls over those hosts."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._counters: dict[str, Iterator[int]] = {}  # service -> a counter that selects the first host to try
        self._cache: dict[str, tuple[int, list[int]]] = {}  # service -> (expiry time, sessions of its hosts)

    def cached(self, service: str) -> list[int]:
        """Return the hosts' sessions in the order in which to try them, or an empty list if they must be fetched."""
        expires_ms, hosts = self._cache.get(service, (0, []))
        if not hosts or self._node.clock() >= expires_ms:
            return []
        return self._rotate(service, hosts)

    def fetch_gen(self, service: str) -> OpGen[list[int]]:
        """Ask the cluster for the sessions of the hosts, and return them in the order in which to try them."""
        expires_ms = self._node.clock() + HOSTS_MAX_AGE_MS
        rows, _has_more = yield from ask_gen(self._node, RequestKind.QUERY, Services.listing.encode(service))
        if not rows:
            return []
        hosts = [ServiceRow.from_fields(row).session for row in rows]
        # Start the counter at a hash of our session, so that the processes do not all begin with the same host.
        first_turn = zlib.crc32(b"%d" % self._node.driver.view.session_id)
        self._counters.setdefault(service, itertools.count(first_turn))
        self._cache[service] = expires_ms, hosts
        return self._rotate(service, hosts)

    def invalidate(self, service: str) -> None:
        self._cache.pop(service, None)

    def _rotate(self, service: str, hosts: list[int]) -> list[int]:
        """Return `hosts`, starting one position later than the last time."""
        first = next(self._counters[service]) % len(hosts)
        return hosts[first:] + hosts[:first]

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Do nothing. A cluster object calls this on everything that it has created through `Node.component`."""
