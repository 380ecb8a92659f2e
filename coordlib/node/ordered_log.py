"""
The interface between a member and its consensus algorithm: an ordered, durable log with a leader.

There are three implementations. `ReplicatedLog` uses Raft and the members' own disks, and `EtcdLog` uses etcd. Until
there is a cluster, `Formation` stands in as a log without a leader.

Three parts of a member use the log, each through its own protocol:

* The group (`ConsensusGroup`) proposes commands and applies the committed ones. It uses `OrderedLog`, and so knows
  nothing of votes, disks or followers.
* The kernel (`MemberKernel`) passes the time and the messages of other members to the log, through `MemberLog`.
* `Leadership` moves the leadership to the most suitable member, through `Consensus`.

Before the leader answers a query, it must *confirm* that it is still the leader, or it might answer from an outdated
state. It does so by hearing from a quorum, or by relying on its lease. A *read* is any object by which the group
identifies such a request for confirmation.

A log reports what has happened by appending to lists, which the group drains. It does not use callbacks, so that it
always finishes its step before the group reacts.

To add another log, write a subclass of `MemberKernel` that creates it. The kernel needs a `MemberLog`, of which
`Formation` is the shortest example, and a matching `Consensus`.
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
    A replicated log in which every member reads the same entries in the same order, and only the leader appends.

    An implementation must guarantee the following:

    * An entry in `committed` is durable. No crash that the cluster survives can lose it or change its position.
    * Terms only increase, and each term has at most one leader. Once a leader has read the entry that was `last_index`
      at its election, it has read everything that any earlier leader committed.
    * A read in `confirmed` arrived while this member was the leader, and the accompanying index covers everything that
      was committed by then.

    The log delivers its results in `committed`, `confirmed`, `failed` and `restored`, and the group removes them.

    Attributes:
        term: The number of the current leadership, or 0 if there has been no leader yet.
        leader: The name of the leader, or "" if it is unknown.
        is_handing_over: True while this member is transferring its leadership (see `hand_over`).
        last_index: The index of the newest local entry, whether committed or not.
        received_ms: The monotonic time at which the newest command or snapshot arrived here, or a later time. A new
            leader continues the cluster's clock from it, and a time that is too early would make things expire early.
        snapshot_index: The last index covered by the newest locally saved snapshot.
        snapshot_size_bytes: The size of that snapshot.
        is_saving_snapshot: True if the group must not call `save_snapshot` now, either because a snapshot is being
            saved, or because the log needs none from this member.
        wants_commits: Set by the group when its member needs committed entries immediately, because callers are waiting
            for changes.
        committed: The entries to apply, in order.
        is_backlog_full: True if no more entries are added to `committed` until it has been emptied.
        has_news: Set when `leader`, `confirmed`, `failed` or `restored` has changed, or the log has cleared the
            machine for a snapshot. The group clears it.
        confirmed: Confirmed reads, each with the index that must be applied before it is answered.
        failed: Reads that can no longer be confirmed, because this member has lost the leadership.
        restored: A complete snapshot that must replace the state before anything in `committed` is applied. The entries
            that it covers are no longer available.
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
    @property
    def is_backlog_full(self) -> bool: ...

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
        Append an entry to the leader's log. Entries proposed in one event loop iteration are replicated together.

        The entry may still be lost, in which case `committed` delivers an entry from another term at its index.

        Raises:
            NotLeader, Overloaded: Nothing was appended.
        """

    def confirm_read(self, read: object, *, by_quorum: bool = False) -> None:
        """
        Start confirming that this member is still the leader. `read` later appears in `confirmed` or `failed`.

        Args:
            by_quorum: If True, do not rely on a lease, whose safety depends on clocks.

        Raises:
            NotLeader, Overloaded: The check was not started, and `read` will not appear in either list.
        """

    def hand_over(self) -> bool:
        """
        Start transferring the leadership to another member.

        Return True while the transfer is in progress, or False if this member is not the leader or no other member can
        take over.
        """

    def save_snapshot(self, index: int, state: SnapshotSource) -> None:
        """
        Start saving a snapshot of `state`, which reflects the log up to `index`.

        The snapshot is written in chunks so that the member stays responsive. Afterwards, the log entries that it
        covers can be discarded.
        """


class MemberLog(OrderedLog, Protocol):
    """An `OrderedLog` with additional methods that a member's kernel calls to deliver clock ticks and peer messages."""

    @property
    def deadline(self) -> int:
        """The latest time at which `tick` must be called."""

    def tick(self, now: int) -> None: ...

    def remind(self) -> None:
        """Resend any messages that may have been lost. The kernel calls this once a second."""

    def advance(self, now: int) -> bool:
        """Process the input received so far, and queue the resulting I/O. Return True if there was anything to do."""

    def peer_up(self, name: str, *, is_same_run: bool) -> None:
        """
        Handle a new connection to the member `name`.

        `is_same_run` is False if that member's process may have restarted since its last message.
        """

    def peer_down(self, name: str) -> None: ...

    def receive(self, name: str, message: Any, now: int) -> bool:
        """Handle a message from the member `name`. Return False if the message is not meant for the log."""

    @property
    def counters(self) -> Mapping[str, int]: ...

    def status(self) -> dict[str, Any]: ...

    def problems(self) -> list[str]:
        """Return a message for operators about each current problem of the log."""


class Consensus(Protocol):
    """The interface that `Leadership` uses to choose the next leader and transfer the leadership to it."""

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
        """The names of the voters, or an empty sequence if the members do not elect their leader themselves."""

    def successors(self, index: int) -> dict[str, int]:
        """
        Return the members that could take over as leader, each mapped to its last log index.

        Only members whose logs have reached `index` are included.
        """

    def transfer_leadership(self, name: str, /) -> object: ...
