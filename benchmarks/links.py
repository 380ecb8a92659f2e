"""The network between the processes of a measurement. It can cut connections, and runs on its own thread."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from typing import Any, Self, TypeVar

from tests.faults.rig.network import Link, Seen, links_between
from tests.faults.rig.proxy import ProxyNetwork

__all__ = ["Links"]

T = TypeVar("T")


class Links:
    """
    See `tests.faults.rig.proxy.ProxyNetwork`. All methods block.

    Args:
        servers: The Unix socket of each server, by name.
    """

    def __init__(self, members: Sequence[str], others: Sequence[str], servers: Mapping[str, str]) -> None:
        self._network = ProxyNetwork(members, others, servers)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="links", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        try:
            self._do(self._network.open())
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._do(self._network.close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _do(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def endpoints(self, seen_from: str) -> dict[str, str]:
        """Return the endpoint of every member for this process. Its own is the address where it listens."""
        return self._network.endpoints(seen_from)

    def socket(self, seen_from: str, server: str) -> str:
        """Return the Unix socket through which this process reaches a server."""
        return self._network.socket(seen_from, server)

    def cut(self, links: Iterable[Link]) -> None:
        """Stop all data in these directions until `heal`."""
        self._do(self._network.cut(links))

    def isolate(self, name: str, others: Iterable[str]) -> None:
        """Cut both directions between one process and others."""
        self.cut(links_between([name], others))

    def kept_bytes(self, source: str, target: str) -> int:
        """Return the number of bytes that the current cut has stopped."""
        return self._network.kept_bytes(source, target)

    def heal(self) -> Seen:
        """End all cuts. Connections that lost data are reset. Return the stopped data."""
        return self._do(self._network.heal())
