"""A client for the commands that read or change replicated state directly, and the printing of tables."""

from __future__ import annotations

import argparse
import heapq
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, Self

from coordlib.api.cluster.cluster import Cluster
from coordlib.api.core.base import Runner, ask_gen
from coordlib.api.transactions.decisions import all_shards
from coordlib.cli.settings import client_settings
from coordlib.wire.messages import RequestKind

__all__ = ["PAGE", "Client", "format_table"]

PAGE: Final = 500
"""Rows that one query of a list asks for."""


class Client:
    """Attaches to the cluster that the command's arguments name, while in a `with` block."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        settings = client_settings(arguments, f"{arguments.command}-{os.getpid()}")
        self.cluster = Cluster._client(settings)
        self._node = all_shards(self.cluster._node)

    def __enter__(self) -> Self:
        self.cluster.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.close()

    @property
    def shards(self) -> Sequence[Runner]:
        """A request without one of them goes to shard 0, or to all shards if it is about the outcomes of transactions."""
        return self.cluster._node.shards

    def query(self, body: bytes, shard: Runner | None = None) -> Any:
        """Send a query and return its decoded reply."""
        return (shard or self._node).run(ask_gen(self._node, RequestKind.QUERY, body))

    def command(self, body: bytes, shard: Runner | None = None) -> Any:
        """Send a command and return its decoded reply."""
        return (shard or self._node).run(ask_gen(self._node, RequestKind.COMMAND, body))

    def rows(
        self,
        listing: Callable[[Any], bytes],
        *,
        after: Any = None,
        key: Callable[[Any], Any] = lambda row: row[0],
        shard: Runner | None = None,
    ) -> Iterator[Any]:
        """
        Yield all rows of a paged list.

        Args:
            listing: Encodes the query for the page that begins after a key.
            key: Returns the key of a row.
        """
        while True:
            page, is_more, *_ = self.query(listing(after), shard)
            yield from page
            if not is_more or not page:
                return
            after = key(page[-1])

    def named(self, listing: Any) -> Iterator[Any]:
        """Yield the rows of a list of names, from all shards and in the order of the names."""
        lists = [self.rows(lambda after: listing.encode(after, PAGE), shard=shard) for shard in self.shards]
        yield from heapq.merge(*lists, key=lambda row: row[0])


def format_table(rows: Sequence[Sequence[object]]) -> list[str]:
    """Return a line for each row, with aligned columns. The first row is the header."""
    cells = [[str(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in cells]
