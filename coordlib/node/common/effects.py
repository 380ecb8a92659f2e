"""What a kernel wants done, as data. The kernel decides; the driver, or the simulator, does it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from coordlib.ops.request import Request, SessionState, SessionView
from coordlib.raft.messages import SnapshotMeta

if TYPE_CHECKING:
    from coordlib.storage.base import DiskIdentity, Persist

__all__ = [
    "AbortSnapshot",
    "Asker",
    "BeginSnapshot",
    "CompactLog",
    "DiskEffect",
    "Effects",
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
"""Who gets the reply to a request: a client's route. Or the member that has passed it on, and its route to the client."""

OWN = "own"
RECEIVED = "received"


class BeginSnapshot(NamedTuple):
    origin: str  # OWN or RECEIVED: two may be written at once
    meta: SnapshotMeta


class WriteSnapshot(NamedTuple):
    origin: str
    data: bytes


class FinishSnapshot(NamedTuple):
    """Make it durable, then tell the kernel by `snapshot_stored(origin, meta)`."""

    origin: str
    meta: SnapshotMeta


class AbortSnapshot(NamedTuple):
    origin: str


class SendChunk(NamedTuple):
    """Read a piece of the newest snapshot (or of the one this transfer began with) and send it on the bulk lane."""

    peer: str
    term: int
    offset: int
    size: int


class SendEvents(NamedTuple):
    """Read events from a position on, and send them on the bulk lane to a peer that needs them for a snapshot."""

    peer: str
    term: int
    index: int  # type: ignore[assignment]  # of the snapshot; hides tuple.index()
    position: int
    size: int


class EndTransfer(NamedTuple):
    """No more pieces of a snapshot go to this peer: close the file."""

    peer: str


class CompactLog(NamedTuple):
    """A snapshot covers everything up to and including `up_to`."""

    up_to: int


DiskEffect: TypeAlias = (
    BeginSnapshot
    | WriteSnapshot
    | FinishSnapshot
    | AbortSnapshot
    | SendChunk
    | SendEvents
    | EndTransfer
    | CompactLog
)


class Redirect(NamedTuple):
    """Close the connections to a member, and open new ones."""

    endpoint: str  # "": none
    is_new_member: bool  # forget the processes that had this name before


class LogEvent(NamedTuple):
    """A structured log line: `name` is stable, `message` is for people, `fields` for machines."""

    level: int  # as in `logging`
    name: str
    message: str
    fields: dict[str, Any]


class InboundCall(NamedTuple):
    """
    A call for this process's application, to be answered once by its `number`.

    `deadline_ms` is on this node's clock: after it nobody waits for the answer, and it is dropped.
    """

    number: int  # of this process
    source: Source  # the member that has passed it on, or "" for this very process
    call_id: int  # of that source
    caller: int  # session of the calling application; 0: it had none when it called
    budget_ms: int
    deadline_ms: int
    body: bytes


class SaveStates(NamedTuple):
    """
    States of eventual maps for the disk: store all of them or none, in the background, then call `gossip.saved()`.

    Invariant: what the notes say of other members is not newer than the states.
    """

    states: list[tuple[bytes, bytes, int, bytes]]  # map, key, number, state
    gone: list[tuple[bytes, bytes]]  # map and key of forgotten deletions
    notes: bytes
    up_to: int  # number of the last change that is stored then


class Effects:
    """
    What a kernel wants done next. The driver takes each field in this order and leaves an empty one:

    1. `links`, `sends`, `client_sends` and `events`. They depend on nothing that is still to be written.
    2. `identity`: make it durable, then call `kernel.identity_stored()`.
    3. `persist`: make it durable, then call `kernel.raft_log.persisted()`.
    4. `disk` and `save`.

    A client has only `sends` and `events`, and for its application `changes`, `completed` and `calls`.
    """

    __slots__ = (
        *("calls", "changes", "client_sends", "completed", "disk", "events", "group"),
        *("identity", "links", "persist", "save", "sends"),
    )

    def __init__(self, group: int) -> None:
        self.group = group  # number of the Raft group that all messages belong to
        self.links: dict[str, Redirect] = {}  # by member
        self.sends: dict[str, list[tuple[int, Any]]] = {}
        self.client_sends: dict[bytes, list[tuple[int, Any]]] = {}
        self.identity: DiskIdentity | None = None
        self.persist: list[Persist] | None = None
        self.disk: list[DiskEffect] = []
        self.save: SaveStates | None = None
        self.completed: list[Request] = []
        self.changes: list[tuple[SessionView, SessionState]] = []
        self.events: list[LogEvent] = []
        self.calls: list[InboundCall] = []  # for this process's application

    def send(self, name: str, message: Any) -> None:
        """Send to a peer."""
        self.sends.setdefault(name, []).append((self.group, message))

    def send_to(self, source: Source, message: Any) -> None:
        """Send to a member or a client."""
        if isinstance(source, bytes):
            self.send_client(source, message)
        else:
            self.send(source, message)

    def send_client(self, route: bytes, message: Any) -> None:
        self.client_sends.setdefault(route, []).append((self.group, message))

    def say(self, level: int, name: str, message: str, **fields: Any) -> None:
        """Write a line to the log for people."""
        self.events.append(LogEvent(level, name, message, fields))
