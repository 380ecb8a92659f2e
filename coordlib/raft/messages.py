"""The messages between Raft nodes, and the entries of a log. Data only: no behaviour, no encoding.

They are NamedTuples: immutable, cheap to make, equal by value, and encoded as a CBOR array without a change. No
message carries its sender, because the receiver knows it from the authenticated connection.

Wire: the order and meaning of fields is part of the wire format; see docs/internals/formats.md.
"""

# No `from __future__ import annotations`: each process would compile the annotation of each field at its start.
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
    """What must be durable before any message that depends on it leaves (Raft Fig. 2, persistent state)."""

    term: int
    vote: str  # "" = none


class Configuration(NamedTuple):
    """The members. `outgoing`: only in joint consensus (Thesis §4.3). Names sorted, no duplicates."""

    voters: tuple[str, ...]
    learners: tuple[str, ...] = ()
    outgoing: tuple[str, ...] = ()


class SnapshotMeta(NamedTuple):
    """The log position a snapshot stands for, and the configuration in force there."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    term: int
    configuration: Configuration


class RequestVote(NamedTuple):
    term: int  # for a pre-vote: the term it would campaign in
    last_index: int
    last_term: int
    is_pre_vote: bool
    is_transfer: bool  # asked for by the leader, so voters need not keep silent (Thesis §4.2.3)


class VoteReply(NamedTuple):
    term: int  # granted pre-vote: the requested term; otherwise the voter's term
    request_term: int  # the term of the request, so that a late answer is recognized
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
    prev_index: int  # of the request: a stale rejection is recognized by it
    match_index: int  # success: prev_index + len(entries), durable; rejection: hint, see `FollowerState`
    match_term: int  # success: term of match_index; rejection: the follower's term at the hint
    last_index: int  # the follower's last durable index
    wants_commits: bool = False  # tell the follower at once what is committed: its clients wait for news


class Heartbeat(NamedTuple):
    term: int
    commit: int  # min(leader's commit index, last entry that the follower has acknowledged)
    round: int  # read-confirmation round
    wants_answer: bool = True  # False: it only tells what is committed


class HeartbeatReply(NamedTuple):
    term: int
    round: int  # 0 if it answers no heartbeat, and only reports a change of `wants_commits`
    wants_commits: bool = False  # see `AppendReply`


class InstallSnapshot(NamedTuple):
    """
    Given to the follower's core when all chunks of a snapshot have arrived and are durable.

    The chunks themselves travel outside of the core (bulk lane).
    """

    term: int
    meta: SnapshotMeta


class SnapshotStatus(NamedTuple):
    """Given to the leader's core by its own node: the transfer to `follower` ended."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    is_success: bool


class TimeoutNow(NamedTuple):
    """Leadership transfer (Thesis §3.10): campaign at once."""

    term: int


RaftMessage: TypeAlias = (
    RequestVote
    | VoteReply
    | AppendEntries
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | TimeoutNow
)
