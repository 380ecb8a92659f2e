"""
The identity of this node's disk, and the highest position that its log has reached. This module performs no I/O.

The identity file says which member and cluster the disk belongs to.

Raft relies on a disk keeping what it has acknowledged, but a disk can lose data, for example when an old copy of
`data_dir` is put back. To detect this, the other members remember the highest log position that the disk has
acknowledged to them. A disk that reports a lower position after a restart must not vote until it has caught up.

However, the position can also fall without any loss, because a leader may truncate a follower's log to remove
uncommitted entries (Raft §5.3). Before such a truncation, the node writes a `LogCut` to its identity file. The cut has
two positions: `reached`, the highest so far, and `end`, where the truncated log will end. If the log still extends to
`end` at the next start, the disk reports `reached`, so that its peers see no loss. Otherwise the cut is ignored.

Invariant: if the disk loses an entry that its acknowledgement helped to commit, a peer detects the loss.

Proof: without a cut, the disk reports the real end of its log, which is below what it acknowledged. It remains to show
that a cut cannot hide the loss. The disk acknowledged the entry either before or after the cut's truncation:

* Before. Leaders never remove a committed entry, so the truncation kept the entry, and the cut's `end` is at or beyond
  it. A log that has lost the entry therefore stops short of `end`, and the cut is ignored.
* After. An acknowledgement helps to commit only if it covers an entry of the leader's own term (Raft §5.4.2). That term
  is higher than the terms of all the truncated entries, so the leader remembers a position above the cut's `reached`.
  Even if the disk reports `reached`, the leader therefore sees the loss.
"""

from __future__ import annotations

from typing import Any

from coordlib.node.actions import Actions
from coordlib.storage.base import DiskIdentity, LogCut

__all__ = ["OwnDisk"]


class OwnDisk:
    """
    The identity of this node's disk, and the highest position that its log has reached.

    The member's driver writes a changed identity before any log writes that are pending at the same time. A `LogCut` is
    therefore durable before the truncation that it describes.

    Attributes:
        identity: The contents of the identity file, including changes that have yet to be written.
        reached: The highest position that this disk's log has reached. `ReplicatedLog` raises it as the log grows.
    """

    __slots__ = ("_out", "identity", "reached")

    def __init__(self, identity: DiskIdentity, out: Actions) -> None:
        self.identity = identity
        self.reached = (0, 0)
        self._out = out

    def change(self, **fields: Any) -> None:
        """Update fields of the disk's identity, and ask the driver to write the result to the identity file."""
        self.identity = self.identity._replace(**fields)
        self._out.identity = self.identity

    def log_found(self, end: tuple[int, int]) -> None:
        """
        Initialise `reached` at start-up from `end`, the (term, index) of the last entry in the recovered log.

        If a leader had truncated the log, the higher position that was recorded before the truncation is used.
        """
        cut = self.identity.cut
        if cut is not None and end >= cut.end:
            self.reached = max(end, cut.reached)
        else:
            self.reached = end

    def log_truncated(self, end: tuple[int, int]) -> None:
        """
        Make sure that a `LogCut` explains why the log is about to end at the (term, index) `end`, below `reached`.

        Call this for a truncation, and for each later append that still ends below `reached`. Without the cut, the
        shorter log would be mistaken for data loss after a restart.
        """
        cut = self.identity.cut
        # A cut applies to any log that extends to `cut.end`, so the appends after a truncation need no new one.
        is_recorded = cut is not None and cut.reached == self.reached and end >= cut.end
        if not is_recorded:
            self.change(cut=LogCut(self.reached, end))
