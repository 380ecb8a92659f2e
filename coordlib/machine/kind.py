"""What a kind of replicated state consists of, and what the machine tells it.

A kind is one module with one subclass of `Kind`, and an entry in `machine.machine.KINDS`. It does not import other kinds: what
it may know of them is in its `Context`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, Final, NamedTuple, Protocol

from coordlib.machine.effects import Effect
from coordlib.machine.history import History
from coordlib.machine.ledger import Ledger
from coordlib.machine.limits import Limits, exceeded
from coordlib.machine.table import Reclaimer, Space, Table

__all__ = ["BEGINNING", "Contacts", "Context", "EventSource", "EventUnavailable", "Kind", "MachineProgress"]


Contacts = Callable[[], dict[str, tuple[str, bool]]]


class MachineProgress(NamedTuple):
    """How far a machine has come: its last log index, and the position of its newest event."""

    revision: int
    position: int


BEGINNING: Final = MachineProgress(0, 0)


class EventUnavailable(Exception):
    """This member is fetching an event from another one. The query has to be asked again."""


class EventSource(Protocol):
    """Where this member keeps the events of streams."""

    @property
    def first(self) -> int:
        """The oldest event that is there."""

    def read(self, position: int, count_max: int, size_bytes_max: int) -> list[bytes]:
        """
        Events from `position` on, which must be there. The first one comes whatever its size.

        Raises:
            EventUnavailable, EventDamaged: The first one is damaged.
            FatalError: They cannot be read: stop the node.
        """


class Context(Space):
    """
    What every kind may know beside its own state. All kinds of one machine share it.

    Attributes:
        kinds: Every kind, by its class.
        index: Log index of the command that is applied, or was applied last.
        now_ms: Its elapsed time, for durations. Never goes back, and never jumps.
        date_offset_ms: The date minus the elapsed time.
        session, sequence: The request that the command belongs to. 0: it was sent outside of sessions.
        effects: What the command has made true, for the node.
        pending_bytes: Size of the commands that are in the log and not applied yet. 0 while a command is applied.
        admit_events: Takes the size of new events, and raises if a disk has no room. None while a command is applied.
        leader_clock: What the leader would log as the elapsed time now. None on other members.
        news: What has changed since the node last looked: topic -> its keys that have changed, in any order. The topics are
            those of `Query.topics`. None: nobody waits for news.
        quiet: The present query has waited, and had no news up to here. So it misses nothing that was dropped before.
        events: Those that earlier commands have appended. For queries only.
        contacts: Member -> where this member looks for it, and whether it answers. For queries only.
        scan_items_max, scans_max: For queries that read page by page. Each node may have its own. See `Tuning`.
        is_readable: False while a client changes its copy of the maps, and after its end. Members never clear it.
        is_alive: Whether a session is alive. Set by the sessions, as are the next two.
        owner_of: The name that a session gave itself, empty if it has ended.
        withdraw: Makes sure that an earlier request of the present session is refused if it still arrives.
        check_guard: Raises `LockLost` unless the lock's holder has this token. Set by the locks, as are the next two.
        pin: Takes guards that hold, a gtid and its prepared branches. The locks do not pass on before `unpin` of each branch.
        unpin: Takes the gtid and the name of a branch that has finished.
    """

    is_alive: Callable[[int], bool]
    owner_of: Callable[[int], str]
    withdraw: Callable[[int], None]
    check_guard: Callable[[bytes, int], object]
    pin: Callable[[Sequence[tuple[bytes, int]], bytes, Sequence[tuple[str, str, bytes]]], None]
    unpin: Callable[[bytes, bytes], None]
    events: EventSource
    contacts: Contacts

    def __init__(self, limits: Limits, reclaimer: Reclaimer) -> None:
        super().__init__(reclaimer)
        self.limits = limits
        self.kinds: dict[type[Kind], Kind] = {}
        self.index = 0
        self.now_ms = 0
        self.date_offset_ms = 0
        self.session = 0
        self.sequence = 0
        self.effects: list[Effect] = []
        self.pending_bytes = 0
        self.admit_events: Callable[[int], None] | None = None
        self.leader_clock: Callable[[], int] | None = None
        self.news: dict[object, list[bytes]] | None = None
        self.quiet = BEGINNING
        self.scan_items_max = 4096
        self.scans_max = 64
        self.is_readable = True

    @property
    def date_ms(self) -> int:
        """The date of the command, in ms since 1970. It may be corrected, also backwards: never measure with it."""
        return self.now_ms + self.date_offset_ms

    def present_ms(self) -> int:
        """Return the elapsed time for a query. On the leader it advances even while nothing is logged."""
        return self.now_ms if self.leader_clock is None else self.leader_clock()

    def check_room(self, growth_bytes: int) -> None:
        """
        Refuse to make the state too large. What does not make it larger is never refused.

        Raises:
            QuotaExceeded: Of `state_size_bytes_max`.
        """
        wanted = self.size_bytes + self.pending_bytes + growth_bytes
        if growth_bytes > 0 and wanted > self.limits.state_size_bytes_max:
            raise exceeded("state_size_bytes_max", self.limits.state_size_bytes_max, wanted)


class Kind:
    """
    One kind of replicated state. The base class has none, and nothing to do.

    Its commands, queries, and what it accepts in transactions are functions that are declared with the decorators of
    `commands`. A function checks everything before it changes anything, and depends on nothing but the log.

    Disk: names of classes, `FIELDS` and `TABLES` are in snapshots.

    Attributes:
        FIELDS: Names of attributes that a snapshot holds as they are: numbers, or small lists or dicts of them.
        TABLES: Names of attributes that are tables or ledgers, which a snapshot holds record by record.
    """

    FIELDS: ClassVar[Sequence[str]] = ()
    TABLES: ClassVar[Sequence[str]] = ()

    def __init__(self, context: Context) -> None:
        self.context = context

    def end_sessions(self, sessions: list[int]) -> None:
        """Let go of everything that these sessions hold. They are no longer alive."""

    def growth(self, changes: Any) -> int:
        """
        By how many bytes these changes of a transaction would make the state larger.

        Raises:
            QuotaExceeded: A limit of this kind would be exceeded.
        """
        raise NotImplementedError

    def change(self, changes: Any) -> None:
        """Make the changes that the writes of a transaction have noted. They were checked by `growth`."""
        raise NotImplementedError

    def tables(self) -> Mapping[Any, Table[Any] | Ledger | History]:
        """All tables, ledgers and histories, by name, in the order in which a snapshot holds them."""
        return {name: getattr(self, name) for name in self.TABLES}

    def load(self, table: Any, key: bytes, record: bytes) -> None:
        """Take a record of a snapshot. `FIELDS` have been set before."""
        getattr(self, table).put(key, record)

    def close_cursors(self, unused_since_ms: int | None = None) -> None:
        """Give up iterations that were not continued since an elapsed time, or all. They are not replicated."""

    def counters(self) -> dict[str, int]:
        """What there is, for statistics. The names are stable."""
        return {}

    def usage(self) -> dict[str, int]:
        """The present use of each limit of this kind, by the limit's name in `quotas.REMEDIES`."""
        return {}

    def check_invariants(self) -> None:
        """For tests: everything that is derived agrees with its source."""
