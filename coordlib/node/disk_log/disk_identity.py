"""
The identity of this node's disk, and the highest position that its log has reached. This module performs no I/O.

A position is the (term, index) of a log's last entry. Peers remember the position that this disk has acknowledged to
them. A disk that comes back with a lower position has lost data, for example because an old copy of `data_dir` was
restored, and it must not vote until it has caught up.

However, a leader may truncate a follower's log (Raft §5.3), which lowers the position without losing data. The disk
therefore first writes a `LogCut` to its identity file, containing the highest position so far and the position left by
the truncation. At the next start, the disk counts as having reached the former if its log still contains the latter.

Invariant: if the disk loses a committed entry that it had acknowledged, a peer detects the loss.

Proof: every later leader has the entry, so no truncation removes it. If the disk acknowledged the entry before the
truncation, the log now ends below the position in the `LogCut`, and only that end counts. If it acknowledged the entry
later, the position that peers remember has a higher term than everything that was truncated. In both cases the peers
remember a higher position.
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
        self._out.identity = self.identity = self.identity._replace(**fields)

    def log_found(self, end: tuple[int, int]) -> None:
        """
        Initialise `reached` at start-up from `end`, the (term, index) of the last entry in the recovered log.

        If a leader had truncated the log, the higher position that was recorded before the truncation is used.
        """
        cut = self.identity.cut
        self.reached = max(end, cut.reached) if cut is not None and end >= cut.end else end

    def log_truncated(self, end: tuple[int, int]) -> None:
        """
        Record in the identity file that the log is about to be truncated to the (term, index) `end`.

        Without this record, the shorter log would be mistaken for data loss after a restart.
        """
        cut = self.identity.cut
        if cut is None or cut.reached != self.reached or end < cut.end:
            self.change(cut=LogCut(self.reached, end))
