"""
Telling the cluster's log that the branches of a transaction have finished, so that it can *forget* them.

Until then, the log lists a branch as pending. While a transaction has pending branches, its locks cannot be granted
to another holder, and its events are not delivered.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Final

from coordlib.api.base import Node
from coordlib.errors import (
    ClusterClosed,
    CoordError,
)
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import FOREVER_MS, OpGen, Request
from coordlib.txn.outcomes import ALL_HIGHEST
from coordlib.wire.messages import RequestKind

__all__ = ["ForgetQueue"]

FORGET_BATCH_MAX: Final = 512
"""The maximum number of branches in one command. A full batch is sent at once."""

FORGET_EVERY_MS: Final = 500
"""The shortest interval between batches that are not full."""


class ForgetQueue:
    """
    A queue of finished transaction branches whose records can be removed from the replicated state.

    The removals are sent in batches, because each command costs as much as a commit decision.

    If this process dies or cannot send a batch, other processes find those branches when they search for
    unfinished transactions (see `txn.recovery_sweep`).
    """

    def __init__(self, node: Node, count: Callable[[str], None]) -> None:
        self.branches: list[tuple[bytes, bytes]] = []  # the ids of each transaction (gtid) and its branch (bqual)
        self.is_sending = False
        self._node = node
        self._count = count  # increments the counter with the given name
        self._lock = threading.RLock()
        self._due_ms = 0  # from this time on, a batch is sent even if it is not full

    def add(self, branches: Sequence[tuple[bytes, bytes]]) -> bool:
        """Queue finished branches for removal. Return True if the caller should now call `flush`."""
        with self._lock:
            self.branches += branches
            return len(self.branches) >= FORGET_BATCH_MAX or self._node.clock() >= self._due_ms

    def flush(self) -> None:
        """Start sending the queued branches in the background."""
        with self._lock:
            if self.is_sending or not self.branches:
                return
            self._due_ms = self._node.clock() + FORGET_EVERY_MS
            try:
                self.is_sending = True  # inside the `try`, so that a KeyboardInterrupt cannot leave it set
                self._node.run_in_background(self.send_gen(FOREVER_MS))
            except BaseException as error:
                self.is_sending = False
                if not isinstance(error, ClusterClosed):  # `RecoveryAgent.close` sends what is left in the queue
                    raise

    def send_gen(self, deadline_ms: int) -> OpGen[None]:
        """Send one batch, and then further ones for as long as they are full."""
        has_more = True
        while has_more:
            with self._lock:
                batch = self.branches[:FORGET_BATCH_MAX]
                del self.branches[:FORGET_BATCH_MAX]
            try:
                if batch:
                    # `ALL_HIGHEST` means: send to all shards, and merge their replies by taking the highest values.
                    yield Request(RequestKind.COMMAND, Transactions.forget.encode(batch), deadline_ms, to=ALL_HIGHEST)
                    self._count("log_entries_lazy")  # the log entries that no caller waits for
                has_more = len(self.branches) >= FORGET_BATCH_MAX
            except CoordError:
                has_more = False  # the session or the node has ended
        self.is_sending = False
