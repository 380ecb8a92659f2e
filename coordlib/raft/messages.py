"""
The messages that Raft nodes exchange, and the entries of the log. This module contains no behaviour or encoding.

The messages are NamedTuples, which are immutable, cheap to create, compared by value, and directly encodable as CBOR
arrays. A message does not include its sender, because the receiver gets that from the authenticated connection.

Most fields are those of the Raft paper's Figure 2. The fields for pre-votes and rounds come from the extensions in the
Thesis.

The leader's messages carry its newest round, and replies echo it. Once a quorum has echoed a round, the leader knows
that it still led when that round began, and can answer the reads that it received before then.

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
    kind: int  # an `EntryKind`
    data: bytes


class HardState(NamedTuple):
    """The term and vote, which must be durable before any message that depends on them is sent (Raft Fig. 2)."""

    term: int
    vote: str  # empty if the node has not voted


class Configuration(NamedTuple):
    """
    The membership of a Raft group, as sorted tuples of unique names.

    `learners` receive the log, but do not count towards a quorum. `outgoing` holds the old voters while the voters are
    being changed (joint consensus, Thesis §4.3), and is empty otherwise.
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
    """A request for a vote or a pre-vote, with the index and term of the last entry in the candidate's log."""

    term: int  # for a pre-vote, the term in which the sender would campaign
    last_index: int
    last_term: int
    is_pre_vote: bool
    is_transfer: bool  # requested by the leader, so voters may vote despite recent heartbeats (Thesis §4.2.3)


class VoteReply(NamedTuple):
    term: int  # the voter's term, except that a granted pre-vote carries the requested term
    request_term: int  # the term of the request, used to recognise a late reply
    is_granted: bool
    is_pre_vote: bool


class AppendEntries(NamedTuple):
    """Entries from the leader, which a follower accepts only if its log has `prev_term` at `prev_index`."""

    term: int
    prev_index: int
    prev_term: int
    commit: int  # the leader's commit index
    round: int  # the leader's newest round
    entries: tuple[Entry, ...]  # consecutive from prev_index + 1; may be empty, to test only whether the logs match


class AppendReply(NamedTuple):
    """
    A follower's reply to AppendEntries or InstallSnapshot.

    Attributes:
        prev_index: A copy from the request, by which the leader recognises an outdated rejection.
        match_index: On success, the index up to which the follower's durable log matches the leader's. In a rejection,
            the last index at which the two logs may still match, so that the leader knows where to try next.
        match_term: The term of the follower's entry at `match_index`.
        last_index: The follower's last durable index.
        wants_commits: True if the follower's clients are waiting for commits. The leader then reports each commit
            immediately, instead of with its next entries or heartbeat.
    """

    term: int
    round: int
    is_success: bool
    prev_index: int
    match_index: int
    match_term: int
    last_index: int
    wants_commits: bool = False


class Heartbeat(NamedTuple):
    term: int
    commit: int  # min(leader's commit index, last entry that the follower has acknowledged)
    round: int  # the leader's newest round
    wants_answer: bool = True  # False if the message only reports the commit index


class HeartbeatReply(NamedTuple):
    term: int
    round: int  # 0 if it answers no heartbeat, and only reports a change of `wants_commits`
    wants_commits: bool = False  # see `AppendReply`


class InstallSnapshot(NamedTuple):
    """
    The message passed to a follower's Raft core once all chunks of a snapshot have arrived and are durable.

    The chunks themselves are transferred outside the Raft core, through the queue for bulk data.
    """

    term: int
    meta: SnapshotMeta


class SnapshotStatus(NamedTuple):
    """The outcome of a snapshot transfer to a follower, which the leader's own node reports to its Raft core."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    is_success: bool


class TimeoutNow(NamedTuple):
    """A message that asks a follower to campaign immediately, in order to transfer leadership (Thesis §3.10)."""

    term: int


RaftMessage: TypeAlias = (
    RequestVote | VoteReply | AppendEntries | AppendReply | Heartbeat | HeartbeatReply | InstallSnapshot | TimeoutNow
)
