"""
The rule that keeps a transaction from committing half of a piece of work after a partial rollback.

An application may roll back some of its SQL, handle the error, and let the transaction commit. The other participants
know nothing of that, so a charge could commit without its order. `Effects` therefore lists everything that one scope of
a transaction has done, in order. An *effect* is a write to a database, a call that may have written, or *buffered*
work, which is a write to the replicated state, a hook or a deferred message.

Invariant: the transaction commits only if all of these hold.

1. Everything in a savepoint that was rolled back has been undone. A savepoint undoes its buffered work (see
   `savepoints`), and the SQL of its own connection.
2. Nothing is left of what others did between a session's first write and its rollback. If the session's last statement
   has failed, what follows that statement is the handling of the error, and may stay. A session undoes no buffered
   work, because the application has not marked where the work begins, and may go on to repeat only its SQL.
3. If all writes to a database were rolled back, nothing is left from before the last of them. The exception is a single
   duplicate key that is followed by a read, which is how get-or-create loses a race. Further writes may precede the
   duplicate, as for an inherited model, if they flush a single object or if Django repeats its query around them.

The rules are checked at the end, because nested savepoints roll back one after another. They cannot tell a failed
order from an optional step or a retried insert if its database keeps another row, so an earlier charge then commits.

This module does no I/O.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from enum import Enum, auto
from operator import attrgetter
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from coordlib.sql.statements import PLAIN_READ, Impact, Statement

__all__ = ["Effect", "Effects", "Leftover"]

_BUFFERED: Final = "a map, a counter, a stream, a task or a hook"

_IN_SAVEPOINT: Final = (
    "a savepoint was rolled back, but could not undo the work of {source} in it. Let the error leave the transaction, "
    "or do that work after the block. Only `with atomic():` and `with session.begin_nested():` undo an ORM's SQL"
)
_IN_SESSION: Final = (
    "a session rolled back its writes to {database}, but not the work of {source} that followed them. Let the error "
    "leave the transaction, put only the SQL that may fail in `with session.begin_nested():`, or put each attempt "
    "with its events and hooks in `with tx.savepoint():`"
)
_ON_DRIVER: Final = (
    "a rollback could not undo what may have run on the driver's connection to {source}. Let the error leave the "
    "transaction, call enlist() after the work that may fail, or use only the driver's own savepoints, as in "
    "`with connection.transaction():`"
)
_BEFORE_LOSS: Final = (
    "all writes to {database} were rolled back, so the earlier work of {source} cannot commit. Let the error leave "
    "the transaction, or do that work after those writes or in `with coordlib.independent():`. To skip a row that "
    "exists, use get_or_create(), or commit an INSERT ... ON CONFLICT DO NOTHING"
)


class _Kind(Enum):
    BUFFERED = auto()
    CALL = auto()
    DRIVER = auto()  # the application has obtained a driver's connection, whose statements coordlib does not see
    WRITE = auto()  # a statement that has written, or has tried to
    FUNCTION = auto()  # a statement that may have written, but often only selects a tenant
    UNOBSERVED = auto()  # a use of the driver's connection underneath an ORM, such as a COPY


@dataclass(slots=True, eq=False)
class Effect:
    """
    One statement or call, or a run of buffered work.

    Attributes:
        source: The label of its participant.
        position: Its place in the order of effects.
        start: Like `position`, but for a flush it is the place of the first change that the flush has sent.
    """

    kind: _Kind
    source: str
    position: int
    start: int
    is_undone: bool = False
    is_duplicate: bool = False  # it has failed because its row exists


class Leftover(NamedTuple):
    """Work of the participant `source` that must not commit, for the reason `why`."""

    source: str
    why: str


class _Rollback(NamedTuple):
    positions: range
    databases: Collection[str]  # those of a session, or none for a savepoint


class _Duplicate(NamedTuple):
    """Writes that were rolled back after a duplicate key. The next read shows whether that was a get-or-create."""

    writes: list[Effect]
    start: int  # the position at which the rollback began
    is_one_row: bool  # also true for an object that has a row in each of its parents' tables


@dataclass(slots=True)
class _Connection:
    """What an ORM's connection has done since its last commit or rollback."""

    effects: list[Effect] = field(default_factory=list)
    failed_at: int | None = None  # the position after its latest statement, if that has failed


@dataclass(slots=True)
class _Changes:
    """The changes that a session has in memory."""

    positions: list[int] = field(default_factory=list)
    flush_start: int | None = None  # the position at which their flush has begun


class Effects:
    """
    The effects and rollbacks of one scope of a transaction. Any thread may use this object.

    In its methods, a `database` or `source` is the label of a participant. A `connection` is any object that stands for
    a series of statements that commit or roll back together.

    Args:
        before_write: Called on the thread that is about to write. It may raise to refuse the write.
    """

    def __init__(self, before_write: Callable[[], None]) -> None:
        self.before_write = before_write
        self._lock = threading.RLock()
        # A session's change has None here, until `after_flush` moves the write that has sent it to its place.
        self._effects: list[Effect | None] = []
        self._last_mark = 0
        self._rollbacks: list[_Rollback] = []
        self._connections: defaultdict[object, _Connection] = defaultdict(_Connection)
        self._unflushed: WeakKeyDictionary[object, _Changes] = WeakKeyDictionary()  # by session
        self._losses: set[Effect] = set()  # the writes that were rolled back, apart from those of a get-or-create
        self._duplicates: dict[str, _Duplicate] = {}  # by database
        self._queries: dict[int, int] = {}  # the latest position of each query, by the hash of its text

    def mark(self) -> int:
        """Return the position of the next effect."""
        with self._lock:
            self._last_mark = len(self._effects)
            return self._last_mark

    def _add(self, kind: _Kind, source: str) -> Effect:
        position = len(self._effects)
        effect = Effect(kind, source, position, start=position)
        self._effects.append(effect)
        return effect

    def _is_latest(self, position: int) -> bool:
        """Return True if neither an effect nor a mark has followed `position`, so that more work can share it."""
        return self._last_mark <= position == len(self._effects) - 1

    # -- participants other than ORMs

    def note_buffered(self) -> Effect:
        with self._lock:
            latest = self._effects[-1] if self._effects else None
            if latest is not None and latest.kind is _Kind.BUFFERED and self._is_latest(latest.position):
                return latest
            return self._add(_Kind.BUFFERED, _BUFFERED)

    def note_call(self, source: str) -> None:
        self.before_write()
        with self._lock:
            self._add(_Kind.CALL, source)

    def note_driver(self, source: str) -> None:
        """Record that the application has a driver's connection, and so may write to it at any time from now on."""
        self.before_write()
        with self._lock:
            self._add(_Kind.DRIVER, source)

    # -- an ORM's statements

    def note_statement(self, connection: object, database: str, statement: Statement, sql: str) -> Effect | None:
        """Record a statement that is about to run, and return its effect unless it only reads. `sql` may be ""."""
        kind = _kind_of(statement)
        if kind is not None:
            self.before_write()
        with self._lock:
            record = self._connections[connection]
            record.failed_at = None
            if kind is not None:
                effect = self._add(kind, database)
                record.effects.append(effect)
                return effect
            if statement.savepoint is None and not statement.settings:
                self._note_read(database, sql)
            return None

    def _note_read(self, database: str, sql: str) -> None:
        duplicate = self._duplicates.pop(database, None)
        if duplicate is not None and (duplicate.is_one_row or self._queries.get(hash(sql)) == duplicate.start):
            self._losses.difference_update(duplicate.writes)
        if sql:
            self._queries[hash(sql)] = len(self._effects)

    def note_failure(self, connection: object, effect: Effect | None, *, is_duplicate: bool) -> None:
        """Record that a statement has failed. `effect` is what `note_statement` has returned for it."""
        with self._lock:
            self._connections[connection].failed_at = self.mark()
            if effect is not None:
                effect.kind = _Kind.WRITE  # a function that only selects a tenant does not fail
                effect.is_duplicate = is_duplicate

    def note_failed_commit(self, connection: object, *, is_duplicate: bool) -> None:
        """Record that a deferred constraint has failed, which counts as a failure of the last write."""
        with self._lock:
            record = self._connections[connection]
            if record.effects and record.failed_at is None:
                record.effects[-1].is_duplicate = is_duplicate

    def has_only_uncertain_writes(self, connection: object) -> bool:
        """Return True if the database has to be asked whether a rollback of `connection` would leave half."""
        with self._lock:
            own = self._connections[connection].effects
            return 0 < len(own) < len(self._effects) and all(effect.kind is not _Kind.WRITE for effect in own)

    def confirm_writes(self, connection: object) -> None:
        with self._lock:
            for effect in self._connections[connection].effects:
                effect.kind = _Kind.WRITE

    def commit(self, connection: object) -> None:
        with self._lock:
            self._connections.pop(connection, None)

    def roll_back(self, connection: object) -> None:
        """Record the rollback of everything that `connection` has not committed."""
        with self._lock:
            record = self._connections.pop(connection, None)
            if record is None:
                return
            start = min((effect.start for effect in record.effects if effect.kind is _Kind.WRITE), default=0)
            if writes := self._undo(record.effects, start):
                stop = self.mark() if record.failed_at is None else record.failed_at
                self._rollbacks.append(_Rollback(range(start, stop), [writes[0].source]))

    def roll_back_to(self, start: int, connection: object) -> None:
        """Record the rollback of a savepoint from the mark `start`, which has undone any SQL of `connection`."""
        with self._lock:
            self._rollbacks.append(_Rollback(range(start, self.mark()), databases=()))
            for effect in self._effects[start:]:
                if effect is not None and effect.kind is _Kind.BUFFERED:
                    effect.is_undone = True
            own = self._connections[connection].effects
            kept_count = bisect_left(own, start, key=attrgetter("position"))
            self._undo(own[kept_count:], start)
            del own[kept_count:]

    def _undo(self, effects: list[Effect], start: int) -> list[Effect]:
        """Record that a rollback to the position `start` has undone `effects`, and return the writes among them."""
        for effect in effects:
            effect.is_undone = True
        writes = [effect for effect in effects if effect.kind is _Kind.WRITE]
        self._losses.update(writes)
        if writes and writes[-1].is_duplicate:
            self._duplicates[writes[-1].source] = _Duplicate(writes, start, is_one_row=len(writes) == 1)
        return writes

    # -- the changes that a session has in memory

    def note_change(self, session: object) -> None:
        with self._lock:
            positions = self._unflushed.setdefault(session, _Changes()).positions
            if not (positions and self._is_latest(positions[-1])):
                positions.append(len(self._effects))
                self._effects.append(None)

    def has_changes(self, session: object) -> bool:
        return session in self._unflushed

    def before_flush(self, session: object) -> None:
        with self._lock:
            if (changes := self._unflushed.get(session)) is not None:
                changes.flush_start = self.mark()

    def after_flush(self, session: object, databases: Collection[str]) -> None:
        """Count a flush to one of `databases` as having happened at the changes, because any query may cause it."""
        with self._lock:
            changes = self._unflushed.pop(session, None)
            if changes is None:
                return
            writes = self._writes_of_flush(changes, databases)
            if not writes:
                return
            last = writes[-1]  # it stands for the others in its database, which share its fate
            for write in writes:
                if write.source == last.source:
                    self._effects[write.position] = None
            last.start = changes.positions[0]
            for position in changes.positions:
                self._effects[position] = last

    def discard_changes(self, session: object, databases: Collection[str], *, is_one_object: bool = False) -> None:
        """Record that the session's changes to `databases` are rolled back without a successful flush."""
        with self._lock:
            changes = self._unflushed.pop(session, None)
            if changes is None or not databases:
                return
            for database in databases:
                writes = self._writes_of_flush(changes, [database])
                duplicate = self._duplicates.get(database)
                if not writes:
                    self._undo([self._add(_Kind.WRITE, database)], changes.positions[0])
                elif is_one_object and duplicate is not None and duplicate.writes == writes:
                    self._duplicates[database] = duplicate._replace(is_one_row=True)
            self._rollbacks.append(_Rollback(range(changes.positions[0], self.mark()), databases))

    def _writes_of_flush(self, changes: _Changes, databases: Collection[str]) -> list[Effect]:
        if changes.flush_start is None:
            return []
        effects = filter(None, self._effects[changes.flush_start :])
        return [effect for effect in effects if effect.kind is _Kind.WRITE and effect.source in databases]

    # -- the rules

    def has_only_undone_writes(self, database: str) -> bool:
        with self._lock:
            own = [effect for effect in self._effects if effect is not None and effect.source == database]
            return bool(own) and all(effect.is_undone for effect in own)

    def find_leftovers(self) -> list[Leftover]:
        """Return the work that the rollbacks have left behind, which is half of something."""
        with self._lock:
            if not self._rollbacks:
                return []
            return list(dict.fromkeys([*self._left_in_rollbacks(), *self._left_before_losses()]))

    def _left_in_rollbacks(self) -> Iterator[Leftover]:
        drivers = [effect for effect in self._surviving() if effect.kind is _Kind.DRIVER]
        for positions, databases in self._rollbacks:
            effects = list(dict.fromkeys(filter(None, self._effects[positions.start : positions.stop])))
            if not _is_lone_duplicate(effects):
                for driver in drivers:
                    if driver.position < positions.stop:
                        yield Leftover(driver.source, _ON_DRIVER.format(source=driver.source))
            message = _IN_SESSION if databases else _IN_SAVEPOINT
            for effect in effects:
                if not effect.is_undone and effect.source not in databases:
                    why = message.format(source=effect.source, database=" and ".join(sorted(databases)))
                    yield Leftover(effect.source, why)

    def _left_before_losses(self) -> Iterator[Leftover]:
        survivors = self._surviving()
        last_losses = {loss.source: loss.position for loss in sorted(self._losses, key=attrgetter("position"))}
        for database, position in last_losses.items():
            own = [effect for effect in survivors if effect.source == database]
            # A stored function that follows the loss may have repeated the write.
            if any(effect.kind is not _Kind.FUNCTION or effect.position > position for effect in own):
                continue
            for effect in survivors:
                if effect.start < position and effect.source != database:
                    yield Leftover(effect.source, _BEFORE_LOSS.format(source=effect.source, database=database))

    def _surviving(self) -> list[Effect]:
        return [effect for effect in self._effects if effect is not None and not effect.is_undone]


def _kind_of(statement: Statement) -> _Kind | None:
    if statement is PLAIN_READ:
        return None
    if Impact.WRITES in statement.impact:
        return _Kind.WRITE
    if Impact.UNOBSERVED in statement.impact:
        return _Kind.UNOBSERVED
    if Impact.MAY_WRITE in statement.impact and not statement.is_table_query:
        return _Kind.FUNCTION
    return None


def _is_lone_duplicate(effects: list[Effect]) -> bool:
    return len(effects) == 1 and effects[0].is_duplicate
