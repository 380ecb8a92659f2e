"""
SQL that tells whether a PostgreSQL transaction has written.

The server assigns a *transaction number* at the first write or row lock. Writing to a foreign table assigns none,
although the write commits and rolls back with the transaction. Only the lock on that table reveals it.

`pg_locks` lists the locks of all sessions, so it is read only if the branch has no number and the database has a
foreign table. NOTIFY assigns no number either, so the branch looks for it in the text of its statements. If the branch
finds either kind of write, it obtains a transaction number and tries to prepare, which the server refuses.
"""

from __future__ import annotations

from typing import Final

__all__ = ["HAS_FOREIGN_WRITES", "TRANSACTION_NUMBER"]

# Reading pg_locks copies the locks of all sessions, so a database without foreign tables skips it. A subquery in ARRAY
# is planned faster than a join. The stronger lock is that of TRUNCATE.
HAS_FOREIGN_WRITES: Final = (
    "(EXISTS (SELECT FROM pg_foreign_table) AND EXISTS (SELECT FROM pg_foreign_table WHERE ftrelid = ANY (ARRAY("
    "SELECT relation FROM pg_locks WHERE pid = pg_backend_pid() AND mode IN ('RowExclusiveLock', 'AccessExclusiveLock')"
    "))))"
)
"""A condition that is true if the transaction has run a statement that writes to a foreign table."""

TRANSACTION_NUMBER: Final = (
    f"COALESCE(pg_current_xact_id_if_assigned(), CASE WHEN {HAS_FOREIGN_WRITES} THEN pg_current_xact_id() END)::text"
)
"""
An expression for the transaction number, which is NULL if the transaction has neither written nor locked a row.

After a write to a foreign table, it assigns a number. The branch then tries to prepare, which postgres_fdw refuses.
"""
