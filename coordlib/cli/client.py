"""The client used by commands that read or change replicated state, and a helper for formatting tables."""

from __future__ import annotations

import argparse
import heapq
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, Self

from coordlib import system
from coordlib.api.base import ask_gen
from coordlib.api.cluster.cluster import Cluster
from coordlib.cli.settings import client_settings, local_member_arguments
from coordlib.escaping import printable
from coordlib.operations.request import Destination
from coordlib.wire.messages import RequestKind

__all__ = ["PAGE", "Client", "format_table", "local_member"]

PAGE: Final = 500
"""The number of rows that each query of a paginated listing requests."""


class Client:
    """A context manager that connects to the cluster specified by a command's arguments."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        if (member := local_member_arguments(arguments)) is not None:
            # Start a member, as `connect` does, because it may not be running in any other process.
            self.cluster = Cluster(**member)
        else:
            self.cluster = Cluster._client(
                client_settings(arguments, f"{arguments.command}-{system.host_name()}.{os.getpid()}")
            )
        self._node = self.cluster._node

    def __enter__(self) -> Self:
        self.cluster.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.close()

    @property
    def shards(self) -> range:
        """The indexes of all shards. A request without a destination goes to shard 0."""
        return range(len(self._node.shards))

    def query(self, body: bytes, to: Destination = None) -> Any:
        """Send a query and return its decoded reply."""
        return self._node.run(ask_gen(self._node, RequestKind.QUERY, body, to=to))

    def command(self, body: bytes, to: Destination = None) -> Any:
        """Send a command and return its decoded reply."""
        return self._node.run(ask_gen(self._node, RequestKind.COMMAND, body, to=to))

    def rows(
        self,
        listing: Callable[[Any], bytes],
        *,
        after: Any = None,
        key: Callable[[Any], Any] = lambda row: row[0],
        to: Destination = None,
    ) -> Iterator[Any]:
        """
        Yield all rows of a paginated listing, fetching pages as needed.

        Args:
            listing: Encodes the query for the page that begins after a given key.
            key: Returns the key of a row.
        """
        while True:
            page, is_more, *_ = self.query(listing(after), to)
            yield from page
            if not is_more or not page:
                return
            after = key(page[-1])

    def named(self, listing: Any) -> Iterator[Any]:
        """Yield the rows of a listing from all shards, merged in order of name."""
        lists = [self.rows(lambda after: listing.encode(after, PAGE), to=shard) for shard in self.shards]
        yield from heapq.merge(*lists, key=lambda row: row[0])


def local_member(arguments: argparse.Namespace) -> AbstractContextManager[object]:
    """Return a context manager that keeps the member of a `local_dir` running, for commands that only observe it."""
    member = local_member_arguments(arguments)
    return nullcontext() if member is None else Cluster(**member)


def format_table(rows: Sequence[Sequence[object]]) -> list[str]:
    """Format `rows` as lines of text with aligned columns. The first row is the header."""
    cells = [[printable(str(cell)) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in cells]
