"""
The replicated state machine, which applies the commands in the log identically on every member.

Applying a command produces a reply for the client, and consequences, such as "this lock was granted", for the node to
act on. `KINDS` lists the kinds into which the state is divided. `Machine` passes each command or query to the kind that
declares it. The kinds share a `Context`, which holds the limits and describes the command that is being applied.

The machine has no clock, uses no randomness and performs no I/O. Each log entry carries the leader's elapsed time,
which never goes backwards, so the result of an entry depends only on the entries before it.

A command is fully validated before it is appended (`check`), and again before it changes anything (`apply`). An invalid
command produces an error reply, which is the same on every member. It never raises an exception, because an entry that
did so would stop every member on every restart.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container
from typing import Any, Final, TypeVar

from coordlib.cbor import encode
from coordlib.errors import (
    CoordError,
    FatalError,
    InvariantViolation,
    Overloaded,
    RemoteProtocolError,
    UsageError,
    invariant,
)
from coordlib.machine.commands import (
    Command,
    Guard,
    Query,
    Topics,
    UnknownCommand,
    decode_command,
    decode_query,
    encode_error,
    unpack_entry,
)
from coordlib.machine.consequences import Applied
from coordlib.machine.counters import Counters
from coordlib.machine.ids import IdWindows
from coordlib.machine.kind import BEGINNING, Contacts, Context, EventSource, EventUnavailable, Kind, MachineProgress
from coordlib.machine.limits import Limits
from coordlib.machine.locks import Locks
from coordlib.machine.maps import Maps
from coordlib.machine.members import MemberRegistry
from coordlib.machine.outcome_ledger import Ledger
from coordlib.machine.services import Services
from coordlib.machine.sessions import Sessions
from coordlib.machine.snapshots import (
    Block,
    KindView,
    SnapshotSink,
    SnapshotSource,
    UnknownSnapshot,
    pack_all,
    pack_block,
)
from coordlib.machine.streams import Streams
from coordlib.machine.table import BytesTable, Reclaimer, Table
from coordlib.machine.transactions import Transactions
from coordlib.quotas import Quotas

__all__ = ["KINDS", "Machine", "begin_outline"]

K = TypeVar("K", bound=Kind)

KINDS: Final[tuple[type[Kind], ...]] = (
    Sessions,
    MemberRegistry,
    Locks,
    Maps,
    IdWindows,
    Transactions,
    Services,
    Counters,
    Streams,
)
"""All kinds of state, in the order in which they appear in snapshots and are notified that a session has ended."""

CURSOR_IDLE_MS_MAX: Final = 30_000
"""How long the cursor of a paginated scan stays open without being used."""

# The bounds of the cache of decoded commands. It is emptied when it is full, and larger commands are not cached.
_DECODED_MAX: Final = 4096
_DECODED_SIZE_BYTES_MAX: Final = 512

_SUCCESS: Final = 0  # the first item of every reply that is not an error


def _new_context(limits: Limits, reclaimer: Reclaimer) -> Context:
    context = Context(limits, reclaimer)
    context.kinds = {kind: kind(context) for kind in KINDS}
    return context


class Machine:
    """
    A deterministic state machine that applies log entries, answers queries, and produces and restores snapshots.

    This class is not thread-safe. Restoring a snapshot replaces `sessions`, `limits` and every kind, so do not keep
    references to them.

    Args:
        limits: The limits for a new cluster. A restored snapshot supplies its own.
        initial_members: The (node, endpoint, disk id) of each member of a new cluster, identical on every member. The
            disk id may be empty.
        scan_items_max: The maximum number of items in one page of a paginated query.
        scans_max: The maximum number of cursors, which keep a map as it was for a scan that is in progress.
        contacts: Returns the address of each member, and whether it responds. The default, `dict`, returns no members.
        events: The storage from which queries read the events reported by `EventsAppended`.
        admit_events: A function that takes the size of new stream events, and raises an error if there is no room to
            store them. Its answer does not come from the log, so only `check` uses it, and never `apply`.

    Attributes:
        applied_index: The index of the last applied entry.
        is_loading: True from `clear` until a snapshot has been restored. The state is empty in the meantime, so it must
            not be applied to, saved or queried.
        applied_commands: The types of command, by number, that this process has executed. It is not replicated.
        sessions: The current `Sessions`.
        lookup: Returns the stored reply to a request, if there is one. It is `sessions.lookup`.
    """

    def __init__(
        self,
        limits: Limits | None = None,
        *,
        initial_members: tuple[tuple[str, str, bytes], ...] = (),
        scan_items_max: int = 4096,
        scans_max: int = 64,
        events: EventSource | None = None,
        admit_events: Callable[[int], None] | None = None,
        contacts: Contacts = dict,
    ) -> None:
        self.applied_index = 0
        self.is_loading = False
        self.applied_commands: set[int] = set()
        self._admit_events = admit_events
        self._reclaimer = Reclaimer()  # frees discarded data gradually, see `free_slice`
        # A cache of recently checked commands, so that a leader decodes each distinct command only once. A decoded
        # command is `(declared, args, guard)`: the `Command` that a kind has declared, its arguments, and its guard.
        self._decoded_commands: dict[bytes, tuple[Command[...], list[Any], Guard]] = {}
        # Statistics for `counters`.
        self._duplicate_count = 0  # repeated requests that were answered with a stored reply
        self._error_count = 0  # commands that were answered with an error
        self._open_snapshot_count = 0
        # This member's own settings, which `_install` passes to each new state.
        self._scan_items_max = scan_items_max
        self._scans_max = scans_max
        self._events = events
        self._contacts = contacts
        self._install(_new_context(limits or Limits(), self._reclaimer))
        self.kind(MemberRegistry).set_founders(initial_members)

    def _install(self, context: Context) -> None:
        """Make a new or restored state the current one, and give it this member's own settings."""
        context.scan_items_max = self._scan_items_max
        context.scans_max = self._scans_max
        context.contacts = self._contacts
        context.recent_changes.reset(context.index)  # a snapshot does not say what changed recently
        if self._events is not None:
            context.events = self._events
        self._context = context
        self._decoded_commands.clear()  # those commands were validated against the limits of the previous state
        self.sessions = self.kind(Sessions)
        self.lookup = self.sessions.lookup

    def kind(self, kind: type[K]) -> K:
        """Return the current instance of the given `Kind` subclass."""
        instance = self._context.kinds[kind]
        assert isinstance(instance, kind)
        return instance

    @property
    def limits(self) -> Limits:
        return self._context.limits

    @property
    def size_bytes(self) -> int:
        """The approximate memory used by the data and its history."""
        return self._context.size_bytes + self.kind(Maps).histories.size_bytes

    @property
    def data_size_bytes(self) -> int:
        """The size of the state without the receipts of appends, which have their own bound and cannot be deleted."""
        streams = self.kind(Streams)
        return self._context.size_bytes - streams.receipts.size_bytes - streams.slots.size_bytes

    @property
    def elapsed_ms(self) -> int:
        """The elapsed time of the last applied command, in ms. See `Context.now_ms`."""
        return self._context.now_ms

    @property
    def date_offset_ms(self) -> int:
        """The wall-clock date minus the elapsed time."""
        return self._context.date_offset_ms

    @property
    def date_ms(self) -> int:
        """The wall-clock date of the last applied command, in ms since 1970."""
        return self._context.date_ms

    # --- before append ------------------------------------------------------------------------------------

    def check(
        self, session: int, sequence: int, acknowledged: int, command: bytes, pending: int = 0, pending_bytes: int = 0
    ) -> int:
        """
        Validate a request before it is appended to the log, without changing the state.

        Return the number of bytes that it would add to the applications' data, which is negative if it frees space.

        Passing the check does not guarantee success, because commands that are already in the log are applied first and
        may change the outcome.

        Args:
            pending: The number of this session's commands that are in the log but not yet applied.
            pending_bytes: The total size of all commands that are in the log but not yet applied.

        Raises:
            RemoteProtocolError: The command is malformed, comes from a newer version, or is wrongly sent with or
                without a session.
            UsageError: An argument is out of range, or the command is internal to the cluster.
            QuotaExceeded: A limit, which the error names, would be exceeded.
            Overloaded: The session has too many unanswered requests.
            SessionExpired, StaleRequest: The request would not be executed.
        """
        declared, args, _guard = self.decode(command)
        if declared.is_internal:
            raise UsageError("this command is the cluster's own; it cannot be sent")
        if declared.needs_session != bool(session):  # session 0 means that the command was sent without one
            raise RemoteProtocolError(f"command {declared.number} in session {session}")
        if session:
            self.sessions.check(session, sequence, acknowledged, pending)

        # Run the command's own `before_append` check, if it has one.
        if declared.check is None:
            return 0
        context = self._context
        context.session = session
        context.pending_bytes = pending_bytes
        context.admit_events = self._admit_events
        context.data_growth_bytes = 0
        declared.check(context.kinds[declared.kind], *args)
        return context.data_growth_bytes

    def decode(self, command: bytes) -> tuple[Command[...], list[Any], Guard]:
        """Decode a request's command like `decode_command`, and cache the result. An unknown one is not fatal here."""
        decoded = self._decoded_commands.get(command)
        if decoded is None:
            try:
                decoded = decode_command(command, self.limits)
            except UnknownCommand as error:
                raise RemoteProtocolError(error.message, **error.details) from error
            if len(self._decoded_commands) >= _DECODED_MAX:
                self._decoded_commands.clear()
            if len(command) <= _DECODED_SIZE_BYTES_MAX:
                self._decoded_commands[command] = decoded
        return decoded

    def is_out_of_range(self, command: bytes) -> bool:
        """
        Return True if `check` rejects `command` because of its arguments alone, whatever the state.

        No attempt to send such a command can have succeeded, so the leader can report that it definitely failed.
        """
        try:
            decode_command(command, self.limits)
        except CoordError as error:
            return isinstance(error, UsageError)
        return False

    # --- applying -----------------------------------------------------------------------------------------
    #
    # Each command has a sequence, and says that the replies to all of its session's sequences below `acknowledged` have
    # arrived. Until then a reply is stored, so that a retry is answered without being executed again. That makes error
    # messages part of the persistent state too.

    def apply(self, index: int, data: bytes) -> Applied:
        """
        Apply the log entry at `index`, which must be greater than any index applied before.

        Raises:
            UnknownCommand: The command comes from a newer version. Nothing was changed, and the node must stop.
            InvariantViolation: A bug was detected. The state can no longer be trusted, and the node must stop.
        """
        entry_ms, session, sequence, acknowledged, command = unpack_entry(data)
        if index <= self.applied_index:  # testing this outside `invariant` saves a call for every entry
            invariant(False, "entry %d applied after %d", index, self.applied_index)

        # Decode the command. If it is invalid, keep the error in `refusal` and raise it where the command would be
        # executed, because the session must store it like any other reply.
        decoded = self._decoded_commands.get(command)
        refusal: CoordError | None = None
        try:
            declared, args, guard = decoded or decode_command(command, self.limits, is_logged=True)
        except UnknownCommand:
            raise
        except CoordError as error:
            refusal = error

        # Advance to this entry. This must follow the decoding, so that an `UnknownCommand` leaves the state unchanged.
        context = self._context
        self.applied_index = index
        context.index = index
        if entry_ms > context.now_ms:
            context.now_ms = entry_ms
        context.session = session
        context.sequence = sequence
        # `check` has set these two from the leader's own state, which must not influence the result of an entry.
        context.pending_bytes = 0
        context.admit_events = None
        context.consequences = []

        # Ask the session whether to execute the command. A repeated request gets the reply that was stored for it.
        if session:
            try:
                reply = self.sessions.begin(session, sequence, acknowledged)
            except Overloaded as error:
                refusal = error  # it is stored as the reply, so that a retry is not executed either
            except CoordError as error:
                # The session has ended, or the sequence is invalid or already acknowledged, so no reply is stored.
                return Applied(session, sequence, encode_error(error), tuple(context.consequences))
            else:
                if reply is not None:
                    self._duplicate_count += 1
                    return Applied(session, sequence, reply, ())

        # Execute the command, and store its reply in the session.
        try:
            if refusal is not None:
                raise refusal
            self.applied_commands.add(declared.number)
            if declared.needs_session != bool(session):
                raise RemoteProtocolError(f"command {declared.number} in session {session}")
            if guard is not None:  # a lock and a fencing token: the command fails unless that grant is still held
                context.check_guard(*guard)
            reply = encode((_SUCCESS, *declared.function(context.kinds[declared.kind], *args)))
        except FatalError:
            raise
        except CoordError as error:
            self._error_count += 1
            reply = encode_error(error)
        except Exception as error:
            # Any other exception is fatal, because the command may have been partly applied.
            raise InvariantViolation(f"entry {index} could not be applied: {error!r}", index=index) from error
        if session:
            self.sessions.finish(session, sequence, reply)
        return Applied(session, sequence, reply, tuple(context.consequences))

    def skip(self, index: int) -> None:
        """Advance past a log entry that is not a command, such as a leader's no-op or a configuration change."""
        invariant(index > self.applied_index, "entry %d applied after %d", index, self.applied_index)
        self.applied_index = index
        self._context.index = index

    # --- queries ------------------------------------------------------------------------------------------
    #
    # `query` answers at once. Some queries can instead wait until there is something to report, such as a change to a
    # watched key, and are *pending* until then. The node runs those in three steps:
    #
    # 1. It calls `query_unless_pending`.
    # 2. If the query is pending, the node asks for its `topics`, which are the changes that can wake it.
    # 3. When `news` shows that one of those topics has changed, the node tests the query again with `is_pending`.

    def query(
        self, query: bytes, leader_clock: Callable[[], int] | None = None, quiet: MachineProgress = BEGINNING
    ) -> bytes:
        """
        Run a query and return its encoded reply, which may report an error. The replicated state is not changed.

        The result is b"" if the query needs a stream event that this member is still fetching from another member.

        Args:
            leader_clock: Returns the elapsed time that the leader would log now. It is None on other members.
            quiet: The machine's `progress` when the query was last known to have nothing to report. The query need
                only look at later changes, so it does not fail if earlier ones have been dropped.
        """
        self._context.leader_clock = leader_clock
        self._context.quiet = quiet
        try:
            declared, args = decode_query(query, self.limits)
        except CoordError as error:
            return encode_error(error)
        return self._answer(declared, args)

    def query_unless_pending(self, query: bytes, quiet: MachineProgress = BEGINNING) -> bytes | None:
        """Return the same reply as `query`, or None if the query is pending and the caller must keep waiting."""
        context = self._context
        context.leader_clock = None
        context.quiet = quiet
        try:
            declared, args = decode_query(query, self.limits)
        except CoordError as error:
            return encode_error(error)
        is_pending = declared.is_pending
        if is_pending is not None and is_pending(context.kinds[declared.kind], *args):
            return None
        return self._answer(declared, args)

    def is_pending(self, query: bytes, quiet: MachineProgress) -> bool:
        """Return True if `query_unless_pending` would return None, without building a reply otherwise."""
        context = self._context
        context.leader_clock = None
        context.quiet = quiet
        try:
            declared, args = decode_query(query, self.limits)
        except CoordError:
            return False
        return declared.is_pending is not None and declared.is_pending(context.kinds[declared.kind], *args)

    def _answer(self, declared: Query[...], args: list[Any]) -> bytes:
        """Run a decoded query, and return its encoded reply, or b"" if this member cannot answer it yet."""
        try:
            return encode((_SUCCESS, *declared.function(self._context.kinds[declared.kind], *args)))
        except EventUnavailable:
            return b""
        except FatalError:
            raise
        except CoordError as error:
            return encode_error(error)

    @property
    def progress(self) -> MachineProgress:
        """The index of the last applied entry, and the position of the newest stream event."""
        return MachineProgress(self.applied_index, self.kind(Streams).newest)

    def topics(self, query: bytes) -> Topics:
        """
        Return the changes that can wake a waiting query, such as writes to a range of keys (see `Topics`).

        Call this only after `query_unless_pending` has returned None for the query.
        """
        declared, args = decode_query(query, self.limits)
        if declared.topics is None:
            return {None: None}  # {topic: keys}, with None for "any": every log entry can wake the query
        return declared.topics(self._context.kinds[declared.kind], *args)

    @property
    def news(self) -> dict[object, list[bytes]] | None:
        """
        The topics that commands have changed, each with its changed keys, or None if changes are not being recorded.

        After reading this, the caller must set it to an empty dict, or to None if no query is waiting.
        """
        return self._context.news

    @news.setter
    def news(self, news: dict[object, list[bytes]] | None) -> None:
        self._context.news = news

    # --- members and statistics ---------------------------------------------------------------------------

    def members(self) -> list[tuple[str, str, bytes]]:
        """Return (node, endpoint, disk id) for every member, sorted by node."""
        return self.kind(MemberRegistry).all()

    @property
    def counters(self) -> dict[str, int]:
        """Statistics about the state machine, keyed by stable metric names. Some values differ between members."""
        counters = {
            "applied_index": self.applied_index,
            "state_bytes": self._context.size_bytes,
            "duplicates": self._duplicate_count,
            "errors": self._error_count,
            "snapshots_open": self._open_snapshot_count,
            "garbage_leaves": len(self._reclaimer),
        }
        for kind in self._context.kinds.values():
            counters.update(kind.counters())
        return counters

    def quotas(self) -> Quotas:
        """Return the current usage and the maximum of each cluster-wide limit."""
        usage = {"state_size_bytes_max": self._context.size_bytes}
        for kind in self._context.kinds.values():
            usage.update(kind.usage())
        return {limit: (used, getattr(self.limits, limit)) for limit, used in usage.items()}

    # --- housekeeping -------------------------------------------------------------------------------------

    def free_slice(self, leaves: int = 32) -> bool:
        """
        Free a batch of discarded table data, and close idle or oversized cursors. Return True if more remains.

        Call this between iterations of the node's loop. Freeing a large table at once would pause the node, whereas
        freeing 32 of its leaves takes a millisecond or two.
        """
        self.close_cursors(self.elapsed_ms - CURSOR_IDLE_MS_MAX)
        return self._reclaimer.free(leaves)

    def close_cursors(self, unused_since_ms: int | None = None) -> None:
        """
        Close the scan cursors that have not been used since the elapsed time `unused_since_ms`.

        If it is None, close all cursors, for example because this member has lost leadership.
        """
        for kind in self._context.kinds.values():
            kind.close_cursors(unused_since_ms)

    # --- snapshots ----------------------------------------------------------------------------------------

    def begin_snapshot(self) -> SnapshotSource:
        """
        Start a snapshot of the current state. Commands may still be applied while the snapshot is being read.

        This is fast regardless of the number of keys. Several snapshots may be open at once, and each must be closed.
        """
        header = pack_block(Block.HEADER, self.applied_index, self.elapsed_ms, self.date_offset_ms, list(self.limits))
        kinds: list[KindView] = []
        for kind in self._context.kinds.values():
            all_fields = {name: getattr(kind, name) for name in kind.FIELDS}
            # Omit the optional fields that are empty, so that versions that do not know them can read the snapshot.
            fields = {name: value for name, value in all_fields.items() if value or name not in kind.OPTIONAL_FIELDS}
            tables = [(name, table.view()) for name, table in kind.tables().items()]
            kinds.append((pack_block(Block.KIND, type(kind).__name__, fields), tables))
        self._open_snapshot_count += 1

        def close() -> None:
            self._open_snapshot_count -= 1
            for _, tables in kinds:
                for _, view in tables:
                    view.close()

        return SnapshotSource(pack_all(header, kinds), close)

    def begin_restore(self) -> SnapshotSink:
        """
        Start building a new state from a snapshot.

        The current state stays in use until the sink's `finish` is called.
        """
        restore = _Restore(self._reclaimer)

        def finish() -> None:
            if not restore.has_header:
                raise RemoteProtocolError("the snapshot has no header")
            self._replace_state(restore.context)
            self.is_loading = False

        return SnapshotSink(restore.load, finish, restore.event_range)

    def clear(self) -> None:
        """Discard the state, to make room for a snapshot. Call `free_slice` until it has been freed."""
        self._replace_state(_new_context(self.limits, self._reclaimer))
        self.is_loading = True

    def _replace_state(self, context: Context) -> None:
        self.close_cursors()
        replaced = self._context
        self._install(context)
        self.applied_index = context.index
        for kind in replaced.kinds.values():
            for table in kind.tables().values():
                if isinstance(table, Table):
                    table.clear()  # so that the reclaimer frees it incrementally
        # The kinds and their context form cycles, which could keep the rest of the data until a full collection.
        for kind in replaced.kinds.values():
            vars(kind).clear()

    # --- verification -------------------------------------------------------------------------------------

    def digest(self) -> bytes:
        """Return a hash of the entire state, for checking that two machines have identical states. This is slow."""
        source = self.begin_snapshot()
        digest = hashlib.sha256()
        try:
            while True:
                data = source.next(1 << 20)
                if data is None:
                    return digest.digest()
                digest.update(data)
        finally:
            source.close()

    def check_invariants(self) -> None:
        """
        Verify that all derived data is consistent with its source.

        This is slow, and is meant for tests and simulation.
        """
        size = 0
        for kind in self._context.kinds.values():
            kind.check_invariants()
            size += sum([table.size_bytes for table in kind.tables().values() if isinstance(table, BytesTable)])
        invariant(size == self._context.size_bytes, "size of the state")


def begin_outline() -> SnapshotSink:
    """Return a sink that checks a snapshot and finds out which events it needs, but keeps none of its records."""
    restore = _Restore(Reclaimer(), keeps_records=False)
    return SnapshotSink(restore.load, lambda: None, restore.event_range)


def _unknown_snapshot_error(name: str) -> UnknownSnapshot:
    return UnknownSnapshot(
        f"the snapshot has {name!r}, which this version does not know: upgrade coordlib on this node"
    )


class _Restore:
    """A new state that is being built from the blocks of a snapshot."""

    def __init__(self, reclaimer: Reclaimer, *, keeps_records: bool = True) -> None:
        self._reclaimer = reclaimer
        self._keeps_records = keeps_records
        self._kind: Kind | None = None  # the kind to which the next tables belong
        self._table_names: Container[object] = ()  # the tables that this kind always has
        self.context = Context(Limits(), reclaimer)  # a placeholder without kinds, until the header is loaded

    @property
    def has_header(self) -> bool:
        return bool(self.context.kinds)

    def event_range(self) -> tuple[int, int]:
        """Return the positions of the oldest event and of the next event in the state that has been loaded so far."""
        streams = self.context.kinds.get(Streams)
        if not isinstance(streams, Streams):
            return 1, 1  # nothing has been loaded yet, so return an empty range; positions start at 1
        return streams.first, streams.next

    def load(self, block: Block, fields: list[Any]) -> None:
        """Load one decoded snapshot block into the new state."""
        expects_header = not self.has_header
        if (block is Block.HEADER) != expects_header:
            raise RemoteProtocolError("a snapshot begins with its header, and has only one")
        if block is Block.HEADER:
            self._load_header_block(fields)
        elif block is Block.KIND:
            self._load_kind_block(fields)
        else:
            self._load_table_block(fields)

    def _load_header_block(self, fields: list[Any]) -> None:
        index, now_ms, date_offset_ms, limits = fields
        self.context = _new_context(Limits(*limits), self._reclaimer)
        self.context.index = index
        self.context.now_ms = now_ms
        self.context.date_offset_ms = date_offset_ms

    def _load_kind_block(self, fields: list[Any]) -> None:
        name, values = fields
        kinds_by_name = {kind.__name__: instance for kind, instance in self.context.kinds.items()}
        self._kind = kinds_by_name.get(name)
        if self._kind is None:
            raise _unknown_snapshot_error(name)
        self._table_names = self._kind.tables().keys()
        for field in values:
            if field not in self._kind.FIELDS:
                raise _unknown_snapshot_error(f"{name}.{field}")
            setattr(self._kind, field, values[field])

    def _load_table_block(self, fields: list[Any]) -> None:
        table, records = fields
        kind = self._kind
        if kind is None:
            raise RemoteProtocolError("a table of no kind in a snapshot")
        if type(table) is str and table not in self._table_names:  # a map's name is bytes, and may be any
            raise _unknown_snapshot_error(f"{type(kind).__name__}.{table}")
        if not self._keeps_records:
            return
        if type(records) is bytes:  # only a `Ledger`, which holds transaction outcomes, packs its records this way
            ledger = kind.tables()[table]
            assert isinstance(ledger, Ledger)
            ledger.load(records)
            return
        for key, record in zip(records[::2], records[1::2], strict=True):  # keys and records alternate
            if type(key) is not bytes:
                raise RemoteProtocolError(f"a key of type {type(key).__name__} in a snapshot")
            kind.load(table, key, record)
