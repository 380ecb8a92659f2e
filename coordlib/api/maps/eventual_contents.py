"""
Access to this process's copy of an eventual map, including the wait for its keys on first use.

An *eventual map* is read and written locally, and exchanges its changes with a member in the background. A process has
one `Replica`, which holds the `Contents` of each such map. A fork or a restart replaces the replica.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

from coordlib.api.base import Node
from coordlib.api.context.lookup import current_buffer, unsupported_in_transaction
from coordlib.errors import CommitTimeout
from coordlib.eventual.contents import Contents
from coordlib.eventual.replica import Replica
from coordlib.operations.request import OpGen, Request, run
from coordlib.wire.messages import RequestKind

__all__ = ["ContentsLoader", "replica_of", "wait_until_synced_gen"]

log = logging.getLogger("coordlib")

FIRST_READ_MS: Final = 1000
"""How long the first use of a map waits for a member's next reply before it continues with incomplete contents."""


def replica_of(node: Node) -> Replica:
    """
    Return the node's local replica of the eventual maps.

    Raise an error if the node is closed or has failed, because the replica is then no longer synchronised.
    """
    driver = node.driver
    if driver.fatal is not None:
        raise driver.fatal.with_traceback(None)
    return driver.replica


def wait_until_synced_gen(contents: Contents, written: int, deadline_ms: int) -> OpGen[None]:
    """Wait until `contents` is loaded, and the first `written` writes of this process are durable."""
    yield Request(RequestKind.FLUSH, contents.id, deadline_ms, sequence=written)


class ContentsLoader:
    """
    Finds the contents of one eventual map in the current replica, for the map object and its watches.

    Args:
        resolve: The name of the map's *strategy*, which is the rule for merging concurrent writes.
    """

    def __init__(self, node: Node, name: str, resolve: str) -> None:
        self.node = node
        self.name = name
        self.resolve = resolve
        self._opened: tuple[Replica, Contents] | None = None  # the cached result of `open`

    def open(self, *, wait: bool = True) -> tuple[Replica, Contents]:
        """
        Return this process's replica and the contents of this map.

        On first use, wait for a member to send the contents, unless `wait` is false.

        Raises:
            UsageError: A transaction is active, or the map already exists with a different strategy.
            ForkedError, ClusterClosed, FatalError: The node can no longer be used.
        """
        if current_buffer(self.node) is not None:
            raise unsupported_in_transaction(
                f"the eventual map {self.name!r} cannot be used in a transaction, because its operations "
                "cannot be undone or repeated: use it before or after the transaction, or use a map "
                "without consistency='eventual'"
            )
        replica = replica_of(self.node)
        opened = self._opened
        if opened is not None:
            opened_replica, contents = opened
            if opened_replica is replica:  # a fork or a restart replaces the replica
                replica.check_strategy(contents)
                return opened
        contents = replica.open(self.name, self.resolve)
        if wait:
            self.wait_on_first_use(contents)
            self._opened = replica, contents
        replica.check_strategy(contents)
        return replica, contents

    def wait_on_first_use(self, contents: Contents) -> bool:
        """Wait for the contents if this is the process's first use of the map. Return False if that wait times out."""
        if contents.was_awaited:
            return True
        is_downloaded = run(self.node.driver, self._wait_for_download_gen(contents))
        contents.was_awaited = True
        return is_downloaded

    def _wait_for_download_gen(self, contents: Contents) -> OpGen[bool]:
        """
        Wait for the map's initial contents, and return True if they have arrived completely.

        A large map arrives in several replies. Give up if no reply arrives during one wait of `FIRST_READ_MS`, or after
        roughly the request timeout.
        """
        node = self.node
        replica = replica_of(node)
        deadline_ms = node.clock() + node.request_timeout_ms
        while node.clock() < deadline_ms:
            replies_before = replica.download_replies
            with suppress(CommitTimeout):
                # With `written=0`, this waits only for the download.
                yield from wait_until_synced_gen(contents, written=0, deadline_ms=node.clock() + FIRST_READ_MS)
                return True
            if replica.download_replies == replies_before:
                break  # the download has stalled
        log.warning(
            "the eventual map %r is being used before all of its keys have arrived; the remaining keys "
            "will appear later",
            self.name,
            extra={"event": "eventual.incomplete", "map": self.name},
        )
        return False
