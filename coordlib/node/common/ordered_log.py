"""
The contract between a group and its consensus: an ordered, durable log with a leader.

`ConsensusGroup` knows nothing else of consensus: no votes, no disks, no followers. So the log may be kept in different ways.
`ReplicatedLog` keeps it by Raft on the members' own disks. Before there is a cluster, `Formation` stands in: a log without a
leader.

`EtcdLog` keeps it in etcd. To add another log, make it in `MemberKernel._enter_cluster`. The kernel also gives it
time, and the messages of other members. `Formation` is the shortest example of all these methods.
"""

from __future__ import annotations

from collections import deque
from typing import Protocol

from coordlib.machine.snapshots import SnapshotSink, SnapshotSource
from coordlib.raft.messages import Entry

__all__ = ["OrderedLog"]


class OrderedLog(Protocol):
    """
    Every member reads the same entries in the same order. One member leads, and only it appends.

    What a log must promise:

    * An entry in `committed` is durable: no crash that the cluster survives loses it or changes its place.
    * Terms only grow, and each has at most one leader. When a leader has read the entry `last_index` that it saw at its
      election, it has read everything that any earlier leader has committed.
    * A read in `confirmed` came in while this member led. What was committed by then has at most the index given with
      it.

    The group takes what it finds in `committed`, `confirmed`, `failed` and `restored`, and removes it there.

    Attributes:
        term: Number of the present leadership. 0: there has been no leader yet.
        leader: Name of the leading member; "" if it is not known.
        last_index: Of the newest entry here, committed or not.
        snapshot_index: The newest snapshot that was saved here stands for all entries up to this one.
        snapshot_size_bytes: Of that snapshot.
        is_saving_snapshot: `save_snapshot` is still at work, or the log wants no snapshot of this member now.
        wants_commits: Set by the group: its member wants committed entries at once, for callers who wait for news.
        committed: Entries to apply, in order.
        has_news: Set when any of the following, or the leader, has changed. The group clears it.
        confirmed: Reads, each with the index that must be applied before it is answered.
        failed: Reads that can no longer be confirmed: this member has lost its leadership.
        restored: A complete snapshot, to replace the state before anything in `committed` is applied. The entries in
            between are gone.
    """

    @property
    def term(self) -> int: ...
    @property
    def leader(self) -> str: ...
    @property
    def is_leader(self) -> bool: ...
    @property
    def is_handing_over(self) -> bool: ...
    @property
    def last_index(self) -> int: ...
    @property
    def is_saving_snapshot(self) -> bool: ...

    snapshot_index: int
    snapshot_size_bytes: int
    wants_commits: bool
    committed: deque[Entry]
    has_news: bool
    confirmed: list[tuple[object, int]]
    failed: list[object]
    restored: SnapshotSink | None

    def propose(self, data: bytes) -> Entry:
        """
        Append an entry, if this member leads. What is proposed in one turn travels together.

        It may still be lost: then `committed` brings an entry of another term at its index.

        Raises:
            NotLeader, Overloaded: Nothing was appended.
        """

    def confirm_read(self, read: object, *, by_quorum: bool = False) -> None:
        """
        Find out whether this member still leads. `read` comes back in `confirmed` or `failed`.

        Args:
            by_quorum: Do not rely on a lease, whose safety depends on clocks.

        Raises:
            NotLeader, Overloaded: Nothing was asked, and nothing comes back.
        """

    def hand_over(self) -> bool:
        """Let another member lead. True while that is under way; False if this one does not lead, or no other can."""

    def save_snapshot(self, index: int, state: SnapshotSource) -> None:
        """Save the state as of `index`, a piece in each turn, and then drop the entries that it stands for."""
