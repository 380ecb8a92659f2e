"""
The I/O that a kernel asks for, represented as data.

A kernel records each message to send and each write to make as an *action* in its `Actions` object. The driver then
carries them out. In tests, the simulator can take the driver's place.

A member is addressed by its name, and a client by its route.

Most of the classes below are a member's work on snapshots. The leader sends its snapshot in chunks to a peer that is
too far behind for the log. Those chunks use a separate connection for bulk data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from coordlib.operations.request import Request, SessionState, SessionView
from coordlib.raft.messages import SnapshotMeta

if TYPE_CHECKING:
    from coordlib.storage.base import DiskIdentity, Persist

__all__ = [
    "AbortSnapshot",
    "Actions",
    "Asker",
    "BeginSnapshot",
    "CompactLog",
    "DiskAction",
    "EndTransfer",
    "FinishSnapshot",
    "InboundCall",
    "LogEvent",
    "Redirect",
    "SaveStates",
    "SendChunk",
    "SendEvents",
    "Source",
    "WriteSnapshot",
]

Source: TypeAlias = str | bytes
"""The sender of a message: a member's name, or a client's route as bytes."""

Asker: TypeAlias = bytes | tuple[str, bytes]
"""
The recipient of a reply, which is a client's route.

If another member has forwarded the client's request, it is that member's name and that member's route to the client.
"""

# The origins of a snapshot: this member took it, or received it from the leader.
OWN = "own"
RECEIVED = "received"


class BeginSnapshot(NamedTuple):
    """An instruction to create a snapshot file, discarding any unfinished one of the same origin."""

    origin: str  # OWN or RECEIVED; both may be written at the same time
    meta: SnapshotMeta


class WriteSnapshot(NamedTuple):
    """An instruction to append `data` to an unfinished snapshot file."""

    origin: str
    data: bytes


class FinishSnapshot(NamedTuple):
    """An instruction to make a snapshot durable, and then call `ReplicatedLog.snapshot_stored`."""

    origin: str
    meta: SnapshotMeta


class AbortSnapshot(NamedTuple):
    """An instruction to discard an unfinished snapshot file."""

    origin: str


class SendChunk(NamedTuple):
    """
    An instruction to send a chunk of a snapshot to `peer` over the connection for bulk data.

    All chunks of a transfer come from the snapshot that was newest when the transfer began.
    """

    peer: str
    term: int
    offset: int
    size: int


class SendEvents(NamedTuple):
    """
    An instruction to send stream events, starting at `position`, to `peer` over the connection for bulk data.

    Events are stored in files of their own, to which a snapshot only refers by position. The peer therefore needs them
    before it can install the snapshot that it has received.
    """

    peer: str
    term: int
    index: int  # type: ignore[assignment]  # the snapshot's index; hides tuple.index()
    position: int
    size: int


class EndTransfer(NamedTuple):
    """An instruction to close the snapshot file that was being sent to `peer`, because no more chunks will be sent."""

    peer: str


class CompactLog(NamedTuple):
    """An instruction to discard the log entries up to and including `up_to`, which a snapshot now covers."""

    up_to: int


DiskAction: TypeAlias = (
    BeginSnapshot | WriteSnapshot | FinishSnapshot | AbortSnapshot | SendChunk | SendEvents | EndTransfer | CompactLog
)


class Redirect(NamedTuple):
    """An instruction to close the connections to a member and open new ones to `endpoint`."""

    endpoint: str  # "" to open no new connections
    is_new_member: bool  # forget the processes that had this name before, because the member is new or gone


class LogEvent(NamedTuple):
    """A structured log record, with a stable `name`, a human-readable `message` and machine-readable `fields`."""

    level: int  # as in `logging`
    name: str
    message: str
    fields: dict[str, Any]


class InboundCall(NamedTuple):
    """
    A call to a service that this process's application provides.

    The application must answer it once, and identifies it by `number` in the answer.

    `deadline_ms` is a time on this node's clock. After that time the caller is no longer waiting, and an answer is
    dropped.
    """

    number: int  # assigned by this process
    source: Source  # the forwarding member, or "" for a call from this process
    call_id: int  # assigned by the source
    caller: int  # the caller's session, or 0 if it had none at the time
    budget_ms: int  # how long the caller is prepared to wait
    deadline_ms: int
    body: bytes


class SaveStates(NamedTuple):
    """
    An instruction to store changes to eventual maps atomically in the background, and then call `gossip.saved()`.

    A *state* is the encoded form in which the members exchange the content of one key, and each member numbers the
    changes to its own copy of the maps 1, 2, 3 and so on.

    `notes` records how far this member has read the other members' changes. It must never be ahead of the stored
    states, or after a restart the member would not ask again for the changes that it had not stored.
    """

    states: list[tuple[bytes, bytes, int, bytes]]  # map, key, number of the change, state
    gone: list[tuple[bytes, bytes]]  # map and key of the deleted keys whose records are now to be removed too
    notes: bytes
    up_to: int  # the number of the last change included


class Actions:
    """
    The actions that a kernel wants its driver to perform next.

    The driver processes the fields in the following order, and leaves each of them empty:

    1. `links`, `sends`, `client_sends` and `events`, which do not depend on any pending write.
    2. `identity`: make it durable, then call `kernel.identity_stored()`.
    3. `persist`: make it durable, then call `kernel.log_written()`.
    4. `disk` and `save`.

    A client uses only `sends` and `events`, plus `changes`, `completed` and `calls` for its application.
    """

    __slots__ = (
        "calls",
        "changes",
        "client_sends",
        "completed",
        "disk",
        "events",
        "group",
        "identity",
        "links",
        "persist",
        "save",
        "sends",
    )

    def __init__(self, group: int) -> None:
        self.group = group  # number of the Raft group that all messages belong to
        self.links: dict[str, Redirect] = {}  # connections to replace, by member
        self.sends: dict[str, list[tuple[int, Any]]] = {}  # (group, message) pairs, by member
        self.client_sends: dict[bytes, list[tuple[int, Any]]] = {}  # the same, by a client's route
        self.identity: DiskIdentity | None = None  # new contents for the file that identifies this disk and its cluster
        self.persist: list[Persist] | None = None  # a write to the Raft log
        self.disk: list[DiskAction] = []  # work on snapshots, and compaction of the log
        self.save: SaveStates | None = None  # a write of eventual maps
        self.completed: list[Request] = []  # a client's requests that have finished
        self.changes: list[tuple[SessionView, SessionState]] = []  # a client's sessions that have changed state
        self.events: list[LogEvent] = []  # records for the Python logger
        self.calls: list[InboundCall] = []  # incoming service calls for this process's application

    def send(self, name: str, message: Any) -> None:
        """Queue a message for the member `name`."""
        self.sends.setdefault(name, []).append((self.group, message))

    def send_to(self, source: Source, message: Any) -> None:
        """Queue a message for `source`, which is either a member's name or a client's route."""
        if isinstance(source, bytes):
            self.send_client(source, message)
        else:
            self.send(source, message)

    def send_client(self, route: bytes, message: Any) -> None:
        self.client_sends.setdefault(route, []).append((self.group, message))

    def log(self, level: int, name: str, message: str, **fields: Any) -> None:
        """Queue a human-readable log message under the event name `name`."""
        self.events.append(LogEvent(level, name, message, fields))
