"""
This node's own disk: its identity, and the highest position that its log has reached. Sans-I/O.

A position is the (term, index) of a log's last entry. Peers remember the position that this disk has acknowledged to
them. A disk that comes back with a lower one has lost something, for example because an old copy of `data_dir` was put
back. It must not vote until it has caught up.

But a leader may truncate a follower's log (Raft §5.3). This is no loss, although the log ends lower than before. So the
disk first writes a `LogCut` into its identity file: the highest position so far, and the position that the truncation
leaves. At the next start it counts as having reached the former, if its log still has the latter.

Invariant: if the disk loses a committed entry that it had acknowledged, a peer notices.
Why: every later leader has the entry, so no truncation removes it. If the disk acknowledged it before the truncation, the
log now ends lower than the `LogCut` says, and only that end counts. If it acknowledged it later, the position that peers
remember has a higher term than everything that was truncated. Either way the peers remember more.
"""

from __future__ import annotations

from typing import Any

from coordlib.node.common.effects import Effects
from coordlib.storage.base import DiskIdentity, LogCut

__all__ = ["OwnDisk"]


class OwnDisk:
    """
    The identity is written by an effect, before anything else that the same round writes.

    Attributes:
        reached: The highest position that this disk's log has reached.
    """

    __slots__ = ("_out", "identity", "reached")

    def __init__(self, identity: DiskIdentity, out: Effects) -> None:
        self.identity = identity
        self.reached = (0, 0)
        self._out = out

    def change(self, **fields: Any) -> None:
        """Change the identity. It is durable when `Effects.identity` has been carried out."""
        self._out.identity = self.identity = self.identity._replace(**fields)

    def log_found(self, end: tuple[int, int]) -> None:
        """Note where the log ends at the start."""
        cut = self.identity.cut
        self.reached = max(end, cut.reached) if cut is not None and end >= cut.end else end

    def log_truncated(self, end: tuple[int, int]) -> None:
        """Note that the log ends lower than `reached` from the next write on."""
        cut = self.identity.cut
        if cut is None or cut.reached != self.reached or end < cut.end:
            self.change(cut=LogCut(self.reached, end))
