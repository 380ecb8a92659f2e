"""The messages between nodes and clients, besides Raft's own. Data only.

Every message is a NamedTuple; `wire/schema.py` derives its decoder from the annotations. Messages do not name
their sender: the authenticated channel knows its node, role and incarnation.

Wire: the order and meaning of fields is part of the wire format; see docs/internals/formats.md.
"""

# No `from __future__ import annotations`: each process would compile the annotation of each field at its start.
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
    "NOTICE_ID",
    "TRANSACTION_COUNTS",
    "WAIT_MS",
    "Announce",
    "CallStatus",
    "ClientInfo",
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
"""The commits and the aborts of a client since its last keep-alive, and the interval of its keep-alives in ms."""


class RequestKind(IntEnum):
    COMMAND = 1  # body: a command; applied exactly once, through the log
    QUERY = 2  # body: a query; linearizable, without a log entry
    COPY_QUERY = (
        3  # body: a query of `Maps`; this process answers it from the maps that it has. It does not travel
    )
    # Body: `TRANSACTION_COUNTS`, or none. The answer comes after a quorum has confirmed the leader, later than the request
    # arrived, and has the log index that the leader has applied.
    KEEP_ALIVE = 4
    WAIT = 5  # body: a query that is answered when its condition holds (lock granted or released)
    CALL = 6  # body: a call of another application's service. It travels as ServiceCall, not as WireRequest
    LOCAL_QUERY = 7  # body: a query; one member answers from its own state. It travels as LocalQuery
    FLUSH = 8  # no body; waits until a write of eventual maps is safe. It does not travel
    TRANSFER = 16  # body: CBOR [term, member]; see `node.member.leadership.Leadership.transfer`
    BACKUP = 17  # body: CBOR [number of a piece, name of the backup]; see `node.member.backup.Backups.piece`


class Piece(IntEnum):
    """The first field of each piece of a backup. The pieces come in this order."""

    HEADER = 0  # cluster id, log index, date in ms
    STATE = 1  # bytes of a snapshot
    EVENTS = 2  # position of the first one, events
    EVENTUAL = 3  # [[map, key, state], ...]; a later state of a key replaces an earlier one
    SHARDS = 4  # their number. Only in a file of several shards: it is the first piece, and each shard has the others


class ReplyStatus(IntEnum):
    OK = 0  # body: the machine's reply
    NOT_LEADER = 1  # body: the leader's node id in UTF-8, empty if unknown; the request was not appended
    ERROR = 2  # body: CBOR [code, message, details]; a definite error
    UNKNOWN = 3  # the leader stepped down with the request in its log; send it again with the same sequence


class CallStatus(IntEnum):
    OK = 0  # body: the reply of the called application
    ERROR = 1  # body: CBOR [code, message, details]; definite: the application has not executed the call
    UNREACHABLE = 2  # the call was not delivered and will not be
    UNKNOWN = 3  # the connection broke before the reply: the call may have been delivered


class WireRequest(NamedTuple):
    """One request of a session. COMMANDs are identified by (session, sequence)."""

    request_id: int  # chosen by the sender to match the reply; never reused within an incarnation
    kind: int
    session: int  # 0: the request opens one
    sequence: int  # 0, except for a COMMAND
    acknowledged: int  # the session has received the replies to all lower sequences
    body: bytes


class Requests(NamedTuple):
    requests: tuple[WireRequest, ...]
    client: bytes = b""  # the route to the client for which a member passes them on; b"": the sender's own


BODY_SIZE_BYTES_MAX: Final = 4 * 1024 * 1024
"""Of one request, call, or answer to a call."""

NOTICE_ID: Final = 0
"""
Wire: no request has this id. A reply with it is a notice, which the leader sends unasked: [0, session, sequence, token,
demand] of an acquisition that holds its lock.
"""


class Reply(NamedTuple):
    request_id: int
    status: int
    body: bytes


class Replies(NamedTuple):
    replies: tuple[Reply, ...]
    client: bytes = b""  # as in the requests


class LeaderInfo(NamedTuple):
    """Tells clients the leader that the sender knows. Sent when a client attaches, and on every change."""

    term: int
    leader: str  # "": unknown
    endpoints: tuple[tuple[str, str], ...]  # (node id, endpoint) of every member
    cluster_uuid: bytes  # empty: the sender is not in a cluster yet
    has_few_clients: bool = False  # if the sender leads, the client may send its local queries there


class ClientInfo(NamedTuple):
    """A client's answer to a LeaderInfo. Also sent first if the client knows its cluster, and for each new session."""

    cluster_uuid: bytes
    session: int  # 0: it has none
    process: str  # that owns the session, as `system.identify_process` names it; "": unknown
    wants_log: bool  # the receiver is the member of this client's host


class SessionsEnded(NamedTuple):
    """From a member to the leader: it has proof that the processes of these sessions have ended."""

    sessions: tuple[int, ...]


class LogLine(NamedTuple):
    """A log record of a member's process, for the `logging` of one application on its host."""

    level: int
    text: str
    fields: bytes  # CBOR map: the attributes that `extra` gave the record


class Announce(NamedTuple):
    """First message on every connection between members. Sent again when its content changes."""

    cluster_uuid: bytes  # empty: the sender is not in a cluster yet
    disk_id: bytes
    members_digest: bytes  # of the founding members' names, which must be the same for a cluster to form
    wants_bootstrap: bool
    last_index: int  # highest position that the sender's log has reached, even if it was truncated since
    last_term: int
    known_disks: tuple[tuple[str, bytes], ...]  # (node id, disk id) as the sender knows them; b"": unknown
    remembered_term: (
        int  # highest position that the *receiver's* disk has acknowledged to the sender; 0, 0: none
    )
    remembered_index: int
    wants_answer: bool  # the sender has no announcement of the receiver yet
    backs: str  # the candidate that may form the cluster, for the sender; "": undecided, or already formed


class Profile(NamedTuple):
    """How well the sender can lead, and which commands it knows. Sent before each Announce, and when it changes."""

    priority: int
    is_fit: bool  # False: it keeps stalling, or is closing
    features: tuple[Feature, ...]


class Form(NamedTuple):
    """From the candidate that forms the cluster: join it, if your disk is empty and listed here."""

    cluster_uuid: bytes
    disks: tuple[tuple[str, bytes], ...]


class MemberList(NamedTuple):
    """
    The members as the sender knows them. It is also the only answer that a node without a member record gets.

    Members send it to each other only after a change of members, or if one of them lacks an endpoint.
    """

    cluster_uuid: bytes
    founders: tuple[tuple[str, bytes], ...]  # as in Form
    version: int
    records: tuple[MemberRecord, ...]
    endpoints: tuple[tuple[str, str], ...]  # (node id, where the sender looks for it)


class Refusal(NamedTuple):
    """The sender does not accept the receiver. The receiver stops and shows `message`."""

    code: str
    message: str


class MemberStatus(NamedTuple):
    """Sent by each member to the leader about once a second, for status, lag, the date and free space."""

    applied_index: int
    wall_ms: int
    late_ms: int  # longest delay of the node thread since the last report
    room_bytes: int  # for new events on its disk


class SnapshotChunk(NamedTuple):
    """A piece of a snapshot file, sent on the bulk lane in order. At most 256 KiB of data."""

    term: int
    meta: SnapshotMeta
    size: int  # of the whole file
    offset: int
    data: bytes


class SnapshotAck(NamedTuple):
    """The receiver's progress: the next offset that it needs; `size` when the snapshot is complete and durable."""

    term: int
    index: int  # type: ignore[assignment]  # of the snapshot; hides tuple.index()
    offset: int
    is_refused: bool  # stop sending: the receiver has a newer state, or the transfer failed
    lacks: int = 0  # it has all of the snapshot, and now needs the events from this position on; 0: none


class EventsChunk(NamedTuple):
    """Events of streams that a snapshot needs, sent on the bulk lane."""

    term: int
    index: int  # type: ignore[assignment]  # of the snapshot; hides tuple.index()
    position: int  # of the first event
    events: tuple[bytes, ...]


class EventsQuery(NamedTuple):
    """A member asks another one for events that are damaged on its own disk."""

    position: int


class EventsReply(NamedTuple):
    position: int
    events: tuple[bytes, ...]  # none: the sender has no intact event at this position


class StatusQuery(NamedTuple):
    request_id: int
    checks_events: bool = False  # the member first begins to check all its events, at full speed


class StatusReply(NamedTuple):
    request_id: int
    body: bytes  # CBOR map for people and tools. New keys may appear; ignore unknown ones


class Serving(NamedTuple):
    """An application accepts calls on this connection. Sent every few seconds to every connected member."""

    session: int  # the application's; 0: it no longer accepts calls


class RoutedCall(NamedTuple):
    """A call of one application to another. At most two members pass it on."""

    call_id: int  # chosen by the sender; rises on each connection
    target: int  # session of the called application
    caller: int  # session of the calling application; 0: it has none now
    budget_ms: int  # after this time the caller no longer waits
    body: bytes


class RoutedReply(NamedTuple):
    call_id: int
    status: int
    body: bytes


WAIT_MS: Final = 1000
"""A member answers every local query within this time."""


class LocalQuery(NamedTuple):
    """A query for the receiving member's own state, see `node.member.local_queries`."""

    number: int  # chosen by the sender; rises on each connection
    applied_index: int  # the receiver must have applied this entry before it answers
    body: bytes


class LocalReply(NamedTuple):
    number: int
    body: bytes  # the machine's reply; empty: the sender cannot tell now, ask another member


class GossipQuery(NamedTuple):
    """Which keys of eventual maps have changed? Answered as soon as there are some, or after a while without any."""

    number: int  # of this query, for its reply
    wait_ms: int  # answer after this time, even if there is nothing new
    run: int  # of the sender's process
    since: Place  # up to which the sender has the changes of the receiver; 0, 0: it has none
    maps: tuple[bytes, ...]  # only these; empty: all
    seen: tuple[Place, ...]  # up to which it has those of other members


class GossipReply(NamedTuple):
    """Some changes, and where the next query goes on. See `coordlib.node.gossip` for the times."""

    number: int  # of the query
    time_ms: int  # now
    horizon_ms: int
    synced_ms: int
    since: Place
    is_complete: bool  # there are no more changes
    changes: tuple[KeyChange, ...]
    is_flushing: bool  # to a member: a flush waits until the sender's changes are safe
    safe: Place  # of a member: up to which the receiver's changes are on a disk
    elsewhere: Usage  # of a member: its memory for the maps that the query has not named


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
