"""
The identity of this node's disk, and the highest position that its log has reached. This module performs no I/O.

A *position* is the (term, index) of a log's last entry. Peers remember the position that this disk has acknowledged to
them. A disk that comes back with a lower position has lost data, for example because an old copy of `data_dir` was
restored, and it must not vote until it has caught up.

However, a leader may truncate a follower's log (Raft §5.3), which lowers the position without losing data. Before a
truncation, the node therefore writes a `LogCut` to its identity file. It has two positions: `reached`, the highest so
far, and `end`, where the truncated log will end. If the log still extends to `end` at the next start, nothing has been
lost, and the disk counts as having got to `reached`.

Invariant: if the disk loses a committed entry that it had acknowledged, a peer detects the loss.

Proof: every later leader has the entry, so no truncation removes it. There are two cases, and in both the peers
remember a higher position than the disk reports:

* The disk acknowledged the entry before the truncation. The log now stops short of the cut's `end`, so the cut is
  ignored, and the disk reports the real end of its log.
* The disk acknowledged the entry afterwards. The position that peers remember then has a higher term than everything
  that was truncated.
"""

from __future__ import annotations

from typing import Any

from coordlib.node.actions import Actions
from coordlib.storage.base import DiskIdentity, LogCut

__all__ = ["OwnDisk"]


class OwnDisk:
    """
    The identity of this node's disk, and the highest position that its log has reached.

    The driver writes changes to the identity before any log writes that are pending at the same time.

    Attributes:
        reached: The highest (term, index) that this disk's log has reached.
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
        Record in the identity file that the log is about to be truncated to the (term, index) `end`.

        Without this record, the shorter log would be mistaken for data loss after a restart.
        """
        cut = self.identity.cut
        is_recorded = cut is not None and cut.reached == self.reached and end >= cut.end
        if not is_recorded:
            self.change(cut=LogCut(self.reached, end))
