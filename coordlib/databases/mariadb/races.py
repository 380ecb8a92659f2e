"""
Detection of a get-or-create that has lost its race, and cannot see the winner's row.

After a duplicate key, a handler rolls back or commits, and then looks the row up. That would normally begin a new
snapshot. In a branch at REPEATABLE READ, only a rollback to the very start does, so the lookup may find nothing.

The error does not say whether the row is newer than the snapshot, and an old row must not cause a conflict, because
every retry would meet it again. Nor can we look the row up, because the server reports its key only as truncated,
ambiguous text. So the handler's own lookup is first compared with its locking form, which sees the latest rows. The
application never gets those rows, because they would not match the rest of its snapshot.

Those locks are held until the branch ends, so they would deadlock handlers that expect duplicates and then update the
row. We therefore compare only two kinds of query: one that searches for inserted values and does not find them all, and
one that ran before the error and is repeated straight after it.
"""

from __future__ import annotations

import re
import zlib
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from coordlib.databases.mariadb.session import ServerSession
from coordlib.sql.lookups import Lookup, ignores_duplicates, inserted_table, is_upsert, read_lookup
from coordlib.sql.statements import Dialect, may_use_tables, read_savepoint

__all__ = ["InsertRaces"]

_RECENT_MAX: Final = 100  # an older query is not recognised when it is repeated
_FINGERPRINTS_MAX: Final = 1 << 16  # a collision only causes a needless comparison


class InsertRaces:
    """The tables in which one branch's INSERTs may have met a row that its snapshot lacks."""

    def __init__(self) -> None:
        self._may_have_snapshot = False
        self._first_savepoint = ""  # a savepoint that precedes the snapshot, so that a rollback to it ends that too
        self._tables: dict[str, bool] = {}  # True if the server has reported a duplicate
        self._values: set[int] = set()  # the fingerprints of those INSERTs
        self._recent: deque[int] = deque(maxlen=_RECENT_MAX)  # hashes, because statements can be large
        self._before_duplicate: set[int] = set()

    def note_duplicate(self, sql: str) -> None:
        """Record that the statement `sql` has failed with a duplicate key."""
        if self._may_have_snapshot and (table := inserted_table(sql)):
            self._suspect(table, sql, is_reported=True)
            self._before_duplicate = set(self._recent)
        self._may_have_snapshot = True

    def note_success(self, sql: str, session: ServerSession) -> None:
        self._recent.append(hash(sql))
        match read_savepoint(sql, Dialect.MARIADB):
            case ("savepoint", name) if not self._may_have_snapshot:
                self._first_savepoint = self._first_savepoint or name
            case ("savepoint", self._first_savepoint):
                self._first_savepoint = ""  # it has been moved
            case ("rollback", self._first_savepoint):
                self._may_have_snapshot = False
                self._tables.clear()
            case None if not self._may_have_snapshot:
                self._may_have_snapshot = may_use_tables(sql, Dialect.MARIADB)
            case None if table := inserted_table(sql):
                if is_upsert(sql):  # it can report the existing row through LAST_INSERT_ID(id)
                    self._suspect(table, f"{sql} {session.connection.insert_id()}", is_reported=False)
                elif ignores_duplicates(sql) and (session.has_warnings or "returning" in sql.lower()):
                    self._suspect(table, sql, is_reported=session.has_warnings)  # with RETURNING, they may come later

    def _suspect(self, table: str, insert: str, *, is_reported: bool) -> None:
        self._tables[table] = is_reported or self._tables.get(table, False)
        self._values |= _fingerprints(insert)

    def _searches_for_inserted_row(self, lookup: Lookup) -> bool:
        values = _fingerprints(lookup.literals)
        if lookup.key_count > 1 or any(map(self._tables.get, lookup.words)):
            return not values or not values.isdisjoint(self._values)
        # Upserts rarely lose a race, so require every value to match. Ignore flags such as `deleted = 0`.
        return values <= self._values | _fingerprints("0 1")

    def would_miss_rows(self, sql: str, fetch: Callable[[str], Sequence[Sequence[object]]]) -> bool:
        """Return True if `sql` is a lookup in such a table, and is stale. `fetch` runs a query in the branch."""
        if not self._tables or (lookup := read_lookup(sql)) is None or lookup.words.isdisjoint(self._tables):
            return False
        is_repeated, self._before_duplicate = hash(sql) in self._before_duplicate, set()
        if not is_repeated and not self._searches_for_inserted_row(lookup):
            return False
        seen = fetch(lookup.plain)
        found_count = sum(map(any, seen)) if lookup.may_compute_absence else len(seen)
        if found_count >= lookup.key_count and not is_repeated:
            return False
        latest = fetch(lookup.locking)
        if _are_same(seen, latest):
            return False
        # Values that depend on chance or on the time would differ in every retry too.
        is_deterministic = "rand" not in lookup.words and _are_same(seen, fetch(lookup.plain))
        return is_deterministic or len(latest) > len(seen)


def _fingerprints(sql: str) -> set[int]:
    """Return a small number for each word and number in `sql`."""
    return {zlib.crc32(word.encode()) % _FINGERPRINTS_MAX for word in set(re.findall(r"\d+|\w+", sql.lower()))}


def _are_same(rows: Sequence[object], others: Sequence[object]) -> bool:
    return sorted(map(repr, rows)) == sorted(map(repr, others))
