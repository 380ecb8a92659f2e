"""
Detection of a get-or-create that has lost its race, and cannot see the winner's row.

After a duplicate key, a handler rolls back or commits, and then looks the row up. That would normally begin a new
snapshot. In a branch at REPEATABLE READ, only a rollback to the very start does, so the lookup may find nothing.

The error does not say whether the row is newer than the snapshot, and an old row must not cause a conflict, because
every retry would meet it again. So a later query of that table is first compared with its locking form, which sees the
latest rows. The application never gets those rows, because they would not match the rest of its snapshot.

The row itself cannot be looked up, because the server reports its key only as truncated, ambiguous text. Comparing the
whole table would lock all of it, and would never succeed on a busy one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from coordlib.sql.lookups import ignores_duplicates, inserted_table, is_upsert, read_lookup
from coordlib.sql.statements import Dialect, may_use_tables, read_savepoint

__all__ = ["InsertRaces"]


class InsertRaces:
    """The tables in which one branch's INSERTs may have met a row that its snapshot lacks."""

    def __init__(self) -> None:
        self._may_have_snapshot = False
        self._first_savepoint = ""  # a savepoint that precedes the snapshot, so that a rollback to it ends that too
        self._rejected: set[str] = set()  # an INSERT has reported a duplicate key, as an error or a warning
        self._unknown: set[str] = set()  # an INSERT may have met a duplicate key without reporting it

    def note_duplicate(self, sql: str) -> None:
        """Record that the statement `sql` has failed with a duplicate key."""
        if self._may_have_snapshot and (table := inserted_table(sql)):
            self._rejected.add(table)
        self._may_have_snapshot = True

    def note_success(self, sql: str, *, has_warnings: bool) -> None:
        match read_savepoint(sql, Dialect.MARIADB):
            case ("savepoint", name) if not self._may_have_snapshot:
                self._first_savepoint = self._first_savepoint or name
            case ("savepoint", self._first_savepoint):
                self._first_savepoint = ""  # it has been moved
            case ("rollback", self._first_savepoint):
                self._may_have_snapshot = False
                self._rejected.clear()
                self._unknown.clear()
            case None if not self._may_have_snapshot:
                self._may_have_snapshot = may_use_tables(sql, Dialect.MARIADB)
            case None if table := inserted_table(sql):
                if has_warnings and ignores_duplicates(sql):
                    self._rejected.add(table)
                elif ignores_duplicates(sql) or is_upsert(sql):  # with RETURNING, warnings may arrive later
                    self._unknown.add(table)

    def would_miss_rows(self, sql: str, fetch: Callable[[str], Sequence[Sequence[object]]]) -> bool:
        """Return True if `sql` queries such a table, and its result is stale. `fetch` runs a query in the branch."""
        tables = self._rejected | self._unknown
        if not tables or (lookup := read_lookup(sql)) is None or lookup.words.isdisjoint(tables):
            return False
        seen = fetch(lookup.plain)
        has_met_duplicate = not lookup.words.isdisjoint(self._rejected)
        has_found_rows = any(map(any, seen))  # an aggregate or a subquery finds nothing as 0 or NULL
        if has_found_rows and not has_met_duplicate:
            # Most upserts have lost no race, so only a lookup of several keys is worth locking its rows.
            if "in" not in lookup.words:
                return False
            if "count" not in lookup.words:
                return len(fetch(lookup.locking)) > len(seen)
        latest = fetch(lookup.locking)
        if _are_same(seen, latest):
            return False
        # Values that depend on chance or on the time would differ in every retry too.
        is_repeatable = "rand" not in lookup.words and _are_same(seen, fetch(lookup.plain))
        return is_repeatable or len(latest) > len(seen)


def _are_same(rows: Sequence[object], others: Sequence[object]) -> bool:
    return sorted(map(repr, rows)) == sorted(map(repr, others))
