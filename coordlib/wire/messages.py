"""
The messages that nodes and clients exchange, apart from Raft's own. This module contains only data definitions.

Every message is a NamedTuple, and `wire/schema.py` derives its decoder from the annotations. Messages do not name their
sender, because the authenticated channel already provides the sender's node, role and incarnation.

The order and meaning of the fields are part of the wire format; see docs/internals/formats.md.
"""

# `from __future__ import annotations` is omitted because every process would compile each annotation at start-up.
from enum import IntEnum
from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from coordlib.eventual.log import KeyChange, Place
from coordlib.eventual.replica import Usage
from coordlib.machine.features import Feature
from coordlib.machine.members import MemberRecord
from coordlib.raft.messages import SnapshotMeta

__all__ = [
    "BODY_SIZE_BYTES_MAX",
    "BUSY_MS",
    "NOTICE_ID",
    "TRANSACTION_COUNTS",
    "WAIT_MS",
    "Announce",
    "CallStatus",
    "ClientInfo",
    "DigestQuery",
    "DigestStage",
    "EventsChunk",
    "EventsQuery",
    "EventsReply",
    "Form",
    "GossipQuery",
    "GossipReply",
    "LeaderInfo",
    "LocalQuery",
    "LocalReply",
    "LogLine",
    "MemberList",
    "MemberStatus",
    "NodeMessage",
    "Piece",
    "Profile",
    "Refusal",
    "Replies",
    "Reply",
    "ReplyStatus",
    "RequestKind",
    "Requests",
    "RoutedCall",
    "RoutedReply",
    "Serving",
    "SessionsEnded",
    "SnapshotAck",
    "SnapshotChunk",
    "StatusQuery",
    "StatusReply",
    "WireRequest",
]


TRANSACTION_COUNTS: Final = Struct(">III")
"""The body of a keep-alive: the client's commit and abort counts since the last keep-alive, and its interval in ms."""


class RequestKind(IntEnum):
    """What a request asks for, which determines the meaning of its body."""

    COMMAND = 1  # body: a command; applied exactly once, through the log
    QUERY = 2  # body: a query; linearizable, without a log entry
    COPY_QUERY = 3  # body: a query of `Maps`, answered from this process's copies of the maps; never sent
    # Body: `TRANSACTION_COUNTS`, or empty. The leader replies once a quorum has confirmed its leadership after the
    # request arrived. The reply contains the leader's applied log index.
    KEEP_ALIVE = 4
    WAIT = 5  # body: a query that is answered when its condition holds (lock granted or released)
    CALL = 6  # body: a call to another application's service; sent as ServiceCall, not as WireRequest
    LOCAL_QUERY = 7  # body: a query that one member answers from its own state; sent as LocalQuery
    FLUSH = 8  # no body; waits until a write to eventual maps is safe; never sent
    RECEIPT = 9  # answers WANTS_RECEIPT; sequence: its number; body: its member; has no reply
    TRANSFER = 16  # body: CBOR [term, member]; see `node.member.leadership.Leadership.transfer`
    BACKUP = 17  # body: CBOR [number of a piece, name of the backup]; see `node.member.backup.Backups.piece`


class Piece(IntEnum):
    """The type tag that starts each piece of a backup. The pieces appear in this order."""

    HEADER = 0  # cluster id, log index, date in ms
    STATE = 1  # bytes of a snapshot
    EVENTS = 2  # the position of the first event, and the events
    EVENTUAL = 3  # [[map, key, state], ...]; a later state of a key replaces an earlier one
    # The number of shards. Only in a file with several shards, where it precedes each shard's other pieces.
    SHARDS = 4


class ReplyStatus(IntEnum):
    """The outcome of a request, which determines the meaning of the reply's body."""

    OK = 0  # body: the machine's reply
    NOT_LEADER = 1  # body: the leader's node id in UTF-8, empty if unknown; the request was not appended
    ERROR = 2  # body: CBOR [code, message, details]; a definite error
    UNKNOWN = 3  # the leader stepped down with the request in its log; send it again with the same sequence
    # The next two are notices, which are never batched with replies. See `node.network.scheduler`.
    BUSY = 4  # the member has queued this client's work
    WANTS_RECEIPT = 5  # body: CBOR [0, member, number]


BUSY_MS: Final = 250
"""The interval at which a member sends BUSY to a client whose work is waiting."""


class CallStatus(IntEnum):
    """The outcome of a `RoutedCall`."""

    OK = 0  # body: the reply of the called application
    ERROR = 1  # body: CBOR [code, message, details]; definite: the application has not executed the call
    UNREACHABLE = 2  # the call was not delivered and will not be
    UNKNOWN = 3  # the connection broke before the reply: the call may have been delivered


class WireRequest(NamedTuple):
    """A single request from a session to the cluster. A COMMAND is uniquely identified by (session, sequence)."""

    request_id: int  # chosen by the sender to match the reply; never reused within an incarnation
    kind: int  # a `RequestKind`
    session: int  # 0 if the request opens a session
    sequence: int  # 0, except for a COMMAND
    acknowledged: int  # the session has received the replies to all lower sequences
    body: bytes


class Requests(NamedTuple):
    requests: tuple[WireRequest, ...]
    client: bytes = b""  # the route to the client if a member is forwarding these requests, and otherwise b""


BODY_SIZE_BYTES_MAX: Final = 4 * 1024 * 1024
"""The maximum body size of a request, a call, or the reply to a call."""

NOTICE_ID: Final = 0
"""
The request id that marks a reply as an unsolicited notice from the leader.

The wire protocol reserves this id, so no request uses it. A notice concerns a lock that has been granted, and its body
is [0, session, sequence, token, demand].
"""


class Reply(NamedTuple):
    request_id: int
    status: int  # a `ReplyStatus`
    body: bytes


class Replies(NamedTuple):
    replies: tuple[Reply, ...]
    client: bytes = b""  # as in the requests


class LeaderInfo(NamedTuple):
    """
    A message that informs a client of the current leader.

    A member sends it when the client connects, and whenever the information changes.
    """

    term: int
    leader: str  # "" if unknown
    endpoints: tuple[tuple[str, str], ...]  # (node id, endpoint) of every member
    cluster_uuid: bytes  # empty if the sender is not in a cluster yet
    has_few_clients: bool = False  # if the sender leads, the client may send its local queries there


class ClientInfo(NamedTuple):
    """
    A message in which a client identifies its cluster, session and process to a member.

    A client sends it in response to `LeaderInfo`, for each new session, and as its first message if it already has a
    cluster id.
    """

    cluster_uuid: bytes
    session: int  # 0 if the client has no session
    process: str  # the session's process, as named by `system.identify_process`; "" if unknown
    wants_log: bool  # the receiver is the member of this client's host


class SessionsEnded(NamedTuple):
    """A member's report to the leader that the processes that own these sessions have definitely exited."""

    sessions: tuple[int, ...]


class LogLine(NamedTuple):
    """A log record that a member's process forwards to the `logging` module of one application on the same host."""

    level: int
    text: str
    fields: bytes  # CBOR map: the attributes that `extra` gave the record


class Announce(NamedTuple):
    """
    A message in which a member describes its cluster, disk and log to another member.

    It is the first message on every connection between members, and is sent again whenever its content changes.
    """

    cluster_uuid: bytes  # empty if the sender is not in a cluster yet
    disk_id: bytes
    members_digest: bytes  # of the founding members' names, which must be the same for a cluster to form
    wants_bootstrap: bool
    last_index: int  # highest position that the sender's log has reached, even if it was truncated since
    last_term: int
    known_disks: tuple[tuple[str, bytes], ...]  # (node id, disk id) as known to the sender; b"" if unknown
    # The last log entry that the *receiver* has acknowledged to the sender as durable. Both are 0 if there is none.
    remembered_term: int
    remembered_index: int
    wants_answer: bool  # the sender has not received the receiver's announcement yet
    # The candidate that the sender supports to form the cluster; "" if undecided or already formed.
    backs: str


class Profile(NamedTuple):
    """
    A message that describes a member's suitability as leader and the features that it supports.

    It is sent before each `Announce`, and whenever it changes.
    """

    priority: int
    is_fit: bool  # False if the sender keeps stalling, or is closing
    features: tuple[Feature, ...]


class Form(NamedTuple):
    """
    An invitation to join a new cluster, sent by the member that is forming it.

    The receiver joins if its disk is empty and is listed in `disks`.
    """

    cluster_uuid: bytes
    disks: tuple[tuple[str, bytes], ...]


class MemberList(NamedTuple):
    """
    A message containing the sender's view of the cluster's membership.

    Members exchange it only after a membership change, or when one of them lacks an endpoint or has moved. It is also
    the only reply that is sent to a node that has no member record.
    """

    cluster_uuid: bytes
    founders: tuple[tuple[str, bytes], ...]  # as in Form
    version: int
    records: tuple[MemberRecord, ...]
    endpoints: tuple[tuple[str, str], ...]  # (node id, the endpoint that the sender uses for it)


class Refusal(NamedTuple):
    """
    A message stating that the sender does not accept the receiver as a peer.

    The receiver shuts down, and reports `message` as the reason.
    """

    code: str
    message: str


class MemberStatus(NamedTuple):
    """
    A member's report of its progress, clock, delays and free disk space.

    Each member sends this to the leader about once a second, and to all members after a slow write to its log.
    """

    applied_index: int
    wall_ms: int
    late_ms: int  # longest delay of the node thread since the last report
    room_bytes: int  # the disk space available for new events


class SnapshotChunk(NamedTuple):
    """
    A message carrying up to 256 KiB of a snapshot file.

    Chunks are sent in order, through the queue for bulk data.
    """

    term: int
    meta: SnapshotMeta
    size: int  # of the whole file
    offset: int
    data: bytes


class SnapshotAck(NamedTuple):
    """
    An acknowledgement that reports the progress of a snapshot transfer.

    `offset` is the next byte that the receiver needs. It equals the snapshot's size once the snapshot is complete and
    durable.
    """

    term: int
    index: int  # type: ignore[assignment]  # of the snapshot; hides tuple.index()
    offset: int
    is_refused: bool  # stop sending: the receiver has a newer state, or the transfer failed
    # The snapshot is complete, but the events from this position on are missing; 0 if none are.
    lacks: int = 0


class EventsChunk(NamedTuple):
    """A message carrying stream events that a snapshot depends on. It is sent through the queue for bulk data."""

    term: int
    index: int  # type: ignore[assignment]  # of the snapshot; hides tuple.index()
    position: int  # of the first event
    events: tuple[bytes, ...]


class EventsQuery(NamedTuple):
    """A request to another member for intact copies of events that are damaged on the sender's disk."""

    position: int


class EventsReply(NamedTuple):
    position: int
    events: tuple[bytes, ...]  # empty if the sender has no intact event at this position


class StatusQuery(NamedTuple):
    request_id: int
    checks_events: bool = False  # if True, the member first starts verifying all its events at full speed


class DigestQuery(NamedTuple):
    """
    A request for the hash of a member's state at a log index. See `node.member.digests`.

    The answer is a `StatusReply`. Version 0.4 lacks this message, so send it only if the status has "has_digests".
    """

    request_id: int
    applied_index: int


class DigestStage(IntEnum):
    WAITING = 0  # the member has not reached the index yet
    HASHING = 1
    DONE = 2
    MISSED = 3  # the member had passed the index, or has skipped it by installing a snapshot
    BUSY = 4  # the member has too many unfinished digests; ask again


class StatusReply(NamedTuple):
    request_id: int
    body: bytes  # CBOR map for people and tools. New keys may appear; ignore unknown ones


class Serving(NamedTuple):
    """
    An announcement that an application accepts service calls on this connection.

    The application sends it to each connected member every few seconds.
    """

    session: int  # the application's session, or 0 if it no longer accepts calls


class RoutedCall(NamedTuple):
    """A call from one application to another, which is forwarded by at most two members."""

    call_id: int  # chosen by the sender; rises on each connection
    target: int  # session of the called application, or 0 in a stop notice or an early call
    caller: int  # session of the calling application, or 0 if it currently has none
    budget_ms: int  # after this time the caller no longer waits
    body: bytes


class RoutedReply(NamedTuple):
    call_id: int
    status: int  # a `CallStatus`
    body: bytes


WAIT_MS: Final = 1000
"""A member answers every local query within this time."""


class LocalQuery(NamedTuple):
    """A query that the receiving member answers from its own state. See `node.member.local_queries`."""

    number: int  # chosen by the sender; rises on each connection
    applied_index: int  # the receiver must have applied this entry before it answers
    body: bytes


class LocalReply(NamedTuple):
    number: int
    # The machine's reply; empty if the sender cannot answer now and another member should be asked.
    body: bytes


class GossipQuery(NamedTuple):
    """
    A request for the keys of eventual maps that have changed.

    The receiver replies as soon as there are changes, or after `wait_ms` if there are none.
    """

    number: int  # identifies this query in its reply
    wait_ms: int  # answer after this time, even if there is nothing new
    run: int  # of the sender's process
    since: Place  # how far the sender has received the receiver's changes; (0, 0) if it has none
    maps: tuple[bytes, ...]  # the maps to report on, or empty for all maps
    seen: tuple[Place, ...]  # how far the sender has received the changes of other members


class GossipReply(NamedTuple):
    """
    The reply to a `GossipQuery`, with a batch of changes and the position at which the next query should continue.

    The time fields are explained in `coordlib.node.gossip`.
    """

    number: int  # of the query
    time_ms: int  # now
    horizon_ms: int
    synced_ms: int
    since: Place
    is_complete: bool  # there are no more changes
    changes: tuple[KeyChange, ...]
    is_flushing: bool  # to a member: a flush waits until the sender's changes are safe
    safe: Place  # from a member: how far the receiver's changes are stored on disk
    elsewhere: Usage  # from a member: the memory used by the maps that the query did not name


NodeMessage: TypeAlias = (
    Announce
    | Profile
    | Form
    | MemberList
    | Refusal
    | MemberStatus
    | SnapshotChunk
    | SnapshotAck
    | EventsChunk
    | EventsQuery
    | EventsReply
    | Requests
    | Replies
    | LeaderInfo
    | StatusQuery
    | DigestQuery
    | StatusReply
    | Serving
    | RoutedCall
    | RoutedReply
    | LocalQuery
    | LocalReply
    | GossipQuery
    | GossipReply
    | ClientInfo
    | SessionsEnded
    | LogLine
)
