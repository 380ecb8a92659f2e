"""
Access to this process's copy of an eventual map, including the wait for its keys on first use.

An *eventual map* is read and written locally, and exchanges its changes with a member in the background. A process has
one `Replica`, which holds the `Contents` of each such map. A fork or a restart replaces the replica.

Invariant: the application never reads a map before a member has sent all of its keys, because a missing key would look
like one that does not exist. A write needs no keys, and only waits briefly, so that it can replace the current values.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

from coordlib.api.base import Node
from coordlib.api.context.lookup import current_buffer, unsupported_in_transaction
from coordlib.errors import CommitTimeout, NoQuorum
from coordlib.eventual.contents import Contents
from coordlib.eventual.replica import Replica
from coordlib.operations.aio import running_loop
from coordlib.operations.request import OpGen, Request, run
from coordlib.wire.messages import RequestKind

__all__ = ["ContentsLoader", "replica_of"]

log = logging.getLogger("coordlib")

FIRST_USE_MS: Final = 1000
"""How long a member may be silent before the first write to a map continues without the map's keys."""

DOWNLOAD_MS_MAX: Final = 60_000
"""How long a read waits for a map whose keys keep arriving, unless the request timeout is longer."""


def replica_of(node: Node) -> Replica:
    """
    Return the node's local replica of the eventual maps.

    Raise an error if the node is closed or has failed, because the replica is then no longer synchronised.
    """
    driver = node.driver
    if driver.fatal is not None:
        raise driver.fatal.with_traceback(None)
    return driver.replica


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
        self._opened: tuple[Replica, Contents] | None = None  # cached once the map is loaded

    def open(self, *, wait: bool = True) -> tuple[Replica, Contents]:
        """
        Return this process's replica and the contents of this map.

        Wait until a member has sent the contents, unless `wait` is false.

        Raises:
            NoQuorum: The contents have not arrived in time.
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
        if wait and not contents.is_loaded:
            self._wait_to_read(contents)
        if contents.is_loaded:
            self._opened = replica, contents
        replica.check_strategy(contents)
        return replica, contents

    def open_for_write(self) -> tuple[Replica, Contents]:
        """Return the same as `open`, but wait only briefly, and continue if the contents have not arrived."""
        replica, contents = self.open(wait=False)
        if not contents.was_awaited:
            self.wait_on_first_use(contents)
            replica.check_strategy(contents)
        return replica, contents

    def wait_on_first_use(self, contents: Contents) -> bool:
        """Wait briefly for the contents if this is the process's first use of the map. Return True if it has them."""
        run(self.node.driver, self.first_use_gen(contents))
        return contents.is_loaded

    def first_use_gen(self, contents: Contents) -> OpGen[None]:
        if contents.was_awaited:
            return
        yield from self._download_gen(contents, idle_ms=FIRST_USE_MS, total_ms=self.node.request_timeout_ms)
        contents.was_awaited = True
        if not contents.is_loaded:
            log.warning(
                "the keys of the eventual map %r have not arrived yet; until they do, it can be written but not read",
                self.name,
                extra={"event": "eventual.incomplete", "map": self.name},
            )

    def _wait_to_read(self, contents: Contents) -> None:
        node = self.node
        timeout_ms = node.request_timeout_ms
        # A thread's read gets the whole timeout. An event loop is only blocked once, however many of its tasks read.
        least_ms = timeout_ms if running_loop() is None else 0
        total_ms = max(timeout_ms, DOWNLOAD_MS_MAX)
        run(node.driver, self._download_gen(contents, idle_ms=timeout_ms, total_ms=total_ms, least_ms=least_ms))
        if not contents.is_loaded:
            raise NoQuorum(
                f"the eventual map {self.name!r} cannot be read yet, because no member has sent all of its keys to "
                "this process. Nothing was changed. Try again, or check `coordlib status`"
            )

    def _download_gen(self, contents: Contents, *, idle_ms: int, total_ms: int, least_ms: int = 0) -> OpGen[None]:
        """
        Wait until the map is loaded, for at most `total_ms`.

        A large map arrives in several replies. After `least_ms`, give up as soon as there has been none for `idle_ms`.
        That includes the time since earlier waits, so that the waits for several maps do not add up.
        """
        node = self.node
        replica = replica_of(node)
        began_ms = node.clock()
        while (idle_since_ms := replica.download_idle_since_ms(contents, node.clock())) is not None:
            deadline_ms = min(max(idle_since_ms + idle_ms, began_ms + least_ms), began_ms + total_ms)
            if node.clock() >= deadline_ms:
                return
            with suppress(CommitTimeout):  # wake up regularly, to notice when the replies have stopped
                yield Request(RequestKind.FLUSH, contents.id, min(deadline_ms, node.clock() + FIRST_USE_MS))
