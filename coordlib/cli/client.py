"""
The client used by commands that read or change replicated state, and helpers for formatting tables.

A command normally connects to members that are already running. The exception is the setting `local_dir`, which keeps a
cluster of one member in a directory, for development. The command then starts that member if no other process has.
"""

from __future__ import annotations

import argparse
import heapq
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, Self

from coordlib import system
from coordlib.api.base import ask_gen
from coordlib.api.cluster.cluster import Cluster
from coordlib.cli.settings import client_settings, local_member_arguments
from coordlib.escaping import printable
from coordlib.operations.request import Destination
from coordlib.wire.messages import RequestKind

__all__ = ["PAGE", "Client", "format_records", "format_table", "local_member"]

PAGE: Final = 500
"""The number of rows that each query of a paginated listing requests."""


def _first_field(row: Any) -> Any:
    """Return the key by which most listings are sorted, such as a name or a transaction id."""
    return row[0]


class Client:
    """A context manager that connects to the cluster specified by a command's arguments."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        member = local_member_arguments(arguments)
        if member is None:
            name = f"{arguments.command}-{system.host_name()}.{os.getpid()}"
            self.cluster = Cluster._from_client_settings(client_settings(arguments, name))
        else:
            # With `local_dir`, start the member as `connect` does, because no other process may be running it.
            self.cluster = Cluster(**member)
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
        key: Callable[[Any], Any] = _first_field,
        to: Destination = None,
    ) -> Iterator[Any]:
        """
        Yield all rows of a paginated listing, fetching pages as needed.

        Args:
            listing: Encodes the query for the page that begins after a given key. The reply must begin with the page's
                rows and a flag that says whether more rows follow.
            after: The key after which the first page begins, or None to begin with the first row.
            key: Returns the key of a row.
            to: The shard to ask.
        """
        while True:
            page, has_more, *_ = self.query(listing(after), to)
            yield from page
            if not has_more or not page:
                return
            after = key(page[-1])

    def rows_of_all_shards(self, listing: Any) -> Iterator[Any]:
        """Yield the rows of a state machine's query, such as `Maps.listing`, from all shards, in order of name."""
        rows_by_shard = [self.rows(lambda after: listing.encode(after, PAGE), to=shard) for shard in self.shards]
        yield from heapq.merge(*rows_by_shard, key=_first_field)


def local_member(arguments: argparse.Namespace) -> AbstractContextManager[object]:
    """Return a context manager that keeps the member of a `local_dir` running, for commands that only observe it."""
    member = local_member_arguments(arguments)
    return nullcontext() if member is None else Cluster(**member)


def format_table(rows: Sequence[Sequence[object]]) -> list[str]:
    """Format `rows` as lines of text with aligned columns. The first row is the header."""
    text_rows = [[printable(str(cell)) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*text_rows, strict=True)]
    lines = []
    for row in text_rows:
        padded = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append("  ".join(padded).rstrip())
    return lines


def format_records(records: Sequence[Mapping[str, object]]) -> list[str]:
    """Format one or more dicts with the same keys as a table, whose header consists of those keys."""
    header = list(records[0])
    rows = [list(record.values()) for record in records]
    return format_table([header, *rows])
