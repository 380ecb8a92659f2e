"""
The client used by commands that read or change replicated state.

A command normally connects to members that are already running. The exception is the setting `local_dir`, which keeps a
cluster of one member in a directory, for development. The command then starts that member if no other process has.

The client has no `Cluster`, because that class imports every feature, which takes far longer than most commands run. A
command imports the classes that it needs, such as `Map`, and passes them the client's `node`.
"""

from __future__ import annotations

import argparse
import heapq
import os
from collections.abc import Callable, Iterator
from typing import Any, Final, Self

from coordlib import system
from coordlib.api.base import ask_gen
from coordlib.api.cluster.node_factories import client_node
from coordlib.cli.settings import client_settings, local_member
from coordlib.operations.request import Destination
from coordlib.wire.messages import RequestKind

__all__ = ["PAGE", "Client"]

PAGE: Final = 500
"""The number of rows that each query of a paginated listing requests."""


def _first_field(row: Any) -> Any:
    """Return the key by which most listings are sorted, such as a name or a transaction id."""
    return row[0]


class Client:
    """A context manager that connects to the cluster specified by a command's arguments."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        member = local_member(arguments)
        if member is None:
            name = f"{arguments.command}-{system.host_name()}.{os.getpid()}"
            self.node = client_node(client_settings(arguments, name))
        else:
            # With `local_dir`, start the member as `connect` does, because no other process may be running it.
            self.node = member._node

    def __enter__(self) -> Self:
        self.node.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.node.close()

    @property
    def shards(self) -> range:
        """The indexes of all shards. A request without a destination goes to shard 0."""
        return range(len(self.node.shards))

    def query(self, body: bytes, to: Destination = None) -> Any:
        """Send a query and return its decoded reply."""
        return self.node.run(ask_gen(self.node, RequestKind.QUERY, body, to=to))

    def command(self, body: bytes, to: Destination = None) -> Any:
        """Send a command and return its decoded reply."""
        return self.node.run(ask_gen(self.node, RequestKind.COMMAND, body, to=to))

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
