"""
The messages that Raft nodes exchange, and the entries of the log. This module contains no behaviour or encoding.

The messages are NamedTuples, which are immutable, cheap to create, compared by value, and directly encodable as CBOR
arrays. A message does not include its sender, because the receiver gets that from the authenticated connection.

The order and meaning of the fields are part of the wire format. See docs/internals/formats.md.
"""

# `from __future__ import annotations` is omitted, because every process would compile each annotation at start-up.
from enum import IntEnum
from typing import NamedTuple, TypeAlias

__all__ = [
    "AppendEntries",
    "AppendReply",
    "Configuration",
    "Entry",
    "EntryKind",
    "HardState",
    "Heartbeat",
    "HeartbeatReply",
    "InstallSnapshot",
    "RaftMessage",
    "RequestVote",
    "SnapshotMeta",
    "SnapshotStatus",
    "TimeoutNow",
    "VoteReply",
]


class EntryKind(IntEnum):
    NOOP = 0  # opens a leader's term (Raft §8)
    COMMAND = 1
    CONFIGURATION = 2


class Entry(NamedTuple):
    """One entry of the replicated log."""

    term: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    kind: int
    data: bytes


class HardState(NamedTuple):
    """The term and vote, which must be durable before any message that depends on them is sent (Raft Fig. 2)."""

    term: int
    vote: str  # empty if the node has not voted


class Configuration(NamedTuple):
    """
    The membership of a Raft group, as sorted tuples of unique names.

    `outgoing` holds the old voters during joint consensus (Thesis §4.3), and is empty otherwise.
    """

    voters: tuple[str, ...]
    learners: tuple[str, ...] = ()
    outgoing: tuple[str, ...] = ()


class SnapshotMeta(NamedTuple):
    """The index and term of the last entry that a snapshot covers, and the configuration in force at that point."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    term: int
    configuration: Configuration


class RequestVote(NamedTuple):
    term: int  # for a pre-vote, the term in which the sender would campaign
    last_index: int
    last_term: int
    is_pre_vote: bool
    is_transfer: bool  # requested by the leader, so voters may vote despite recent heartbeats (Thesis §4.2.3)


class VoteReply(NamedTuple):
    term: int  # granted pre-vote: the requested term; otherwise the voter's term
    request_term: int  # the term of the request, used to recognise a late reply
    is_granted: bool
    is_pre_vote: bool


class AppendEntries(NamedTuple):
    term: int
    prev_index: int
    prev_term: int
    commit: int  # the leader's commit index
    round: int  # newest read-confirmation round at sending; echoed in the reply
    entries: tuple[Entry, ...]  # consecutive from prev_index + 1; may be empty (a probe)


class AppendReply(NamedTuple):
    term: int
    round: int
    is_success: bool
    prev_index: int  # copied from the request, to recognise a stale rejection
    match_index: int  # success: prev_index + len(entries), durable; rejection: hint, see `FollowerState`
    match_term: int  # success: term of match_index; rejection: the follower's term at the hint
    last_index: int  # the follower's last durable index
    # The follower wants commits reported immediately, because its clients are waiting.
    wants_commits: bool = False


class Heartbeat(NamedTuple):
    term: int
    commit: int  # min(leader's commit index, last entry that the follower has acknowledged)
    round: int  # read-confirmation round
    wants_answer: bool = True  # False if the message only reports the commit index


class HeartbeatReply(NamedTuple):
    term: int
    round: int  # 0 if it answers no heartbeat, and only reports a change of `wants_commits`
    wants_commits: bool = False  # see `AppendReply`


class InstallSnapshot(NamedTuple):
    """
    The message passed to a follower's `RawNode` once all chunks of a snapshot have arrived and are durable.

    The chunks themselves are transferred outside the Raft core, through the queue for bulk data.
    """

    term: int
    meta: SnapshotMeta


class SnapshotStatus(NamedTuple):
    """The outcome of a snapshot transfer to a follower, which the leader's own node reports to its `RawNode`."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    is_success: bool


class TimeoutNow(NamedTuple):
    """A message that asks a follower to campaign immediately, in order to transfer leadership (Thesis §3.10)."""

    term: int


RaftMessage: TypeAlias = (
    RequestVote | VoteReply | AppendEntries | AppendReply | Heartbeat | HeartbeatReply | InstallSnapshot | TimeoutNow
)
