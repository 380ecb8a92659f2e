"""
The contract between a group and its consensus: an ordered, durable log with a leader.

`ConsensusGroup` knows nothing else of consensus: no votes, no disks, no followers. So the log may be kept in different ways.
`ReplicatedLog` keeps it by Raft on the members' own disks. Before there is a cluster, `Formation` stands in: a log without a
leader.

`EtcdLog` keeps it in etcd. To add another log, make it in `MemberKernel._enter_cluster`. The kernel needs a
`MemberLog`, of which `Formation` is the shortest example, and its `Consensus`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from coordlib.machine.snapshots import SnapshotSink, SnapshotSource
from coordlib.raft.messages import Entry

__all__ = ["Consensus", "MemberLog", "OrderedLog"]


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
        received_ms: When the newest command or snapshot arrived here, by the monotonic clock. Never earlier than that.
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

    received_ms: int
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


class MemberLog(OrderedLog, Protocol):
    """The log as the member's kernel drives it: with time, and with the messages of other members."""

    @property
    def deadline(self) -> int:
        """When `tick` must be called at the latest."""

    def tick(self, now: int) -> None: ...

    def remind(self) -> None:
        """Called once a second: repeat what may have been lost."""

    def advance(self, now: int) -> bool:
        """Turn the input so far into effects. Returns whether it has done anything."""

    def peer_up(self, name: str, *, is_same_run: bool) -> None: ...

    def peer_down(self, name: str) -> None: ...

    def receive(self, name: str, message: Any, now: int) -> bool:
        """Returns whether the message was for the log."""

    @property
    def counters(self) -> Mapping[str, int]: ...

    def status(self) -> dict[str, Any]: ...

    def problems(self) -> list[str]: ...


class Consensus(Protocol):
    """What `Leadership` needs to choose the next leader, and to hand over to it."""

    @property
    def node_id(self) -> str: ...
    @property
    def term(self) -> int: ...
    @property
    def commit_index(self) -> int: ...
    @property
    def is_transferring(self) -> bool: ...
    @property
    def voters(self) -> Sequence[str]:
        """Empty if the members do not elect their leader themselves."""

    def successors(self, index: int) -> dict[str, int]:
        """The members that have the log up to `index`, and could take over from this leader. Each with its last index."""

    def transfer_leadership(self, name: str, /) -> object: ...
