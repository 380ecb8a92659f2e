"""
The marker table, which proves how a prepared branch has ended on MariaDB and MySQL.

The server's answer "unknown XID" does not say whether a branch has committed or rolled back. On MariaDB, it may also
mean that the branch still belongs to another connection. So each branch inserts a row, its *marker*, before it
prepares. The marker shares the fate of the branch, and a locking read of it shows the state: committed if it exists,
rolled back if not, and still open if it is locked.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from typing import Final

from coordlib.databases.mariadb import error_codes
from coordlib.databases.mariadb.evidence import DATABASE_ID_SIZE, NO_DATABASE_ID, is_unrelated
from coordlib.databases.mariadb.servers import account_of
from coordlib.databases.mariadb.session import ServerSession, code_of, message_of
from coordlib.databases.pools import UnrelatedServer
from coordlib.errors import ConfigError
from coordlib.txn.branches import Finish, ResourceBusy
from coordlib.txn.gtid import join_gtid, mint_ms_of

__all__ = ["MARKER_TABLE", "MarkerTable", "ensure_marker_table"]

MARKER_TABLE: Final = "coordlib_tx"

_MARKERS_KEPT_MS: Final = 7 * 24 * 3600 * 1000
"""
How long marker rows are kept, which is longer than the cluster's log keeps the outcomes of transactions.

If an older branch has vanished from the server, nothing proves whether it has committed or rolled back.
"""

_PRUNED_MAX: Final = 10_000
"""The maximum number of old markers that are deleted at a time."""

_ID_GTID: Final = "X'FF'"
"""In place of a gtid, this marks a row with the id of the database. It sorts after all real gtids."""

_CREATE_MARKER_TABLE: Final = (
    "CREATE TABLE IF NOT EXISTS {} (gtid VARBINARY(16) NOT NULL, bqual VARBINARY(64) NOT NULL, "
    "PRIMARY KEY (gtid, bqual)) ENGINE=InnoDB"
)


class MarkerTable:
    """
    The markers in one database. Each is a row with the ids of the transaction (`gtid`) and of the branch (`bqual`).

    Old markers are deleted. Gtids sort by time, so the cut-off is a gtid too, called the *horizon*. A missing marker
    proves nothing about a transaction before the horizon. The horizon is therefore stored in the table itself, as the
    `bqual` of a row whose `gtid` is empty.

    A missing marker also proves nothing in an unrelated database. So the table has a row with a random id, which
    replicas inherit, and which each branch carries in its `XaEvidence`. Processes that start together may each add one.

    Attributes:
        database_id: The id for new branches, as of the last call of `read_database_id`.

    Args:
        qualified_name: The result of `ensure_marker_table`.
        share_clause: The server's clause for a locking read.
    """

    def __init__(self, qualified_name: str, share_clause: str) -> None:
        self._qualified_name = qualified_name
        self._share_clause = share_clause
        self.database_id = NO_DATABASE_ID

    def read_database_id(self, session: ServerSession) -> None:
        """Update `database_id`, and give the database an id if it has none."""
        if ids := self._database_ids(session):
            self.database_id = min(ids)
            return
        # If the table has been emptied, running branches already have the former id.
        new_id = secrets.token_bytes(DATABASE_ID_SIZE) if self.database_id == NO_DATABASE_ID else self.database_id
        try:
            session.execute(f"INSERT INTO {self._qualified_name} VALUES ({_ID_GTID}, X'{new_id.hex()}')")
        except session.Error as exc:
            if code_of(exc) != error_codes.READ_ONLY_SESSION:  # such a session prepares no branches
                raise
        else:
            self.database_id = new_id

    def is_any_unrelated(self, session: ServerSession, bquals: Iterable[bytes]) -> bool:
        """Return True if any of these branches is known to be from another database."""
        ids = self._database_ids(session)
        return any(is_unrelated(bqual, ids) for bqual in bquals)

    def _database_ids(self, session: ServerSession) -> set[bytes]:
        rows = session.execute(f"SELECT bqual FROM {self._qualified_name} WHERE gtid = {_ID_GTID}")
        return {bytes(database_id) for (database_id,) in rows}

    def insert(self, session: ServerSession, gtid: bytes, bqual: bytes) -> None:
        session.execute(f"INSERT INTO {self._qualified_name} VALUES (X'{gtid.hex()}', X'{bqual.hex()}')")

    def has_marker(self, session: ServerSession, gtid: bytes, bqual: bytes) -> bool:
        """Return True if the table has a committed row for the branch. Raise `ResourceBusy` if the row is locked."""
        key = f"gtid = X'{gtid.hex()}' AND bqual = X'{bqual.hex()}'"
        try:
            row = session.row(f"SELECT 1 FROM {self._qualified_name} WHERE {key} {self._share_clause} NOWAIT")
        except session.Error as exc:
            if code_of(exc) not in (error_codes.LOCK_WAIT, error_codes.NOWAIT, error_codes.DEADLOCK):
                raise
            raise ResourceBusy("the branch's connection is still open") from exc
        return row is not None

    def classify(self, session: ServerSession, gtid: bytes, bqual: bytes, commit: bool) -> Finish:
        """
        Determine whether a branch that was prepared has ended as decided.

        Raises:
            ResourceBusy: The branch is still open on another connection.
            UnrelatedServer: The branch should commit, and was prepared in an unrelated database.
        """
        if self.has_marker(session, gtid, bqual):
            return Finish.found(was_committed=True, commit=commit)
        if commit and self.is_any_unrelated(session, [bqual]):
            raise UnrelatedServer
        # On the primary, a missing marker means a rollback, unless the marker has been pruned.
        (horizon,) = session.row(f"SELECT MAX(bqual) FROM {self._qualified_name} WHERE gtid = ''")
        may_have_been_pruned = horizon is not None and gtid < horizon
        return Finish.HAZARD if may_have_been_pruned else Finish.found(was_committed=False, commit=commit)

    def prune(self, session: ServerSession) -> None:
        """Store a new horizon, `_MARKERS_KEPT_MS` before the newest marker, and then delete markers that precede it."""
        markers = f"{MARKER_TABLE} WHERE gtid > '' AND gtid < {_ID_GTID}"
        oldest, newest = session.row(f"SELECT MIN(gtid), MAX(gtid) FROM {markers}")
        if newest is None:
            return
        horizon_ms = max(0, mint_ms_of(newest) - _MARKERS_KEPT_MS)
        horizon = join_gtid(horizon_ms, session=0, counter=0)
        if oldest >= horizon:
            return
        horizon_sql = f"X'{horizon.hex()}'"
        session.execute(f"INSERT IGNORE INTO {MARKER_TABLE} VALUES ('', {horizon_sql})")
        session.execute(f"DELETE FROM {MARKER_TABLE} WHERE gtid = '' AND bqual < {horizon_sql}")  # earlier horizons
        # Count the rows first, so that the DELETE can stop at the last one. Otherwise InnoDB would also lock the row
        # after the range, and would have to wait if that row belongs to a prepared branch.
        old_rows = f"FROM {MARKER_TABLE} WHERE gtid > '' AND gtid < {horizon_sql} ORDER BY gtid"
        count = len(session.execute(f"SELECT 1 {old_rows} LIMIT {_PRUNED_MAX}"))
        session.execute(f"DELETE {old_rows} LIMIT {count}")


def ensure_marker_table(session: ServerSession, resource_name: str, database: str | None) -> str:
    """Create the marker table if it is missing, check the user's privileges, and return its qualified name."""
    if database is None:
        raise ConfigError(
            f"{resource_name!r} has no database selected, and needs one for the table {MARKER_TABLE}: "
            "pass database=..., or has_markers=False"
        )
    # A branch's connection may have selected another database, but recovery looks for the marker in this one.
    table = f"`{database.replace('`', '``')}`.{MARKER_TABLE}"
    try:
        session.row(f"SELECT 1 FROM {MARKER_TABLE} LIMIT 1")
    except session.Error as exc:
        # A user without privileges on the table is denied access whether or not it exists.
        may_be_missing = code_of(exc) == error_codes.NO_SUCH_TABLE or code_of(exc) in error_codes.DENIED
        if not may_be_missing:
            raise
        _create_table(session, resource_name, database, table)
    _check_privileges(session, resource_name, table)
    return table


def _create_table(session: ServerSession, resource_name: str, database: str, table: str) -> None:
    try:
        session.execute(_CREATE_MARKER_TABLE.format(MARKER_TABLE))
        session.row(f"SELECT 1 FROM {MARKER_TABLE} LIMIT 1")
    except session.Error as denied:
        create = _CREATE_MARKER_TABLE.format(f"{database}.{MARKER_TABLE}")
        raise ConfigError(
            f"{resource_name!r} needs the table {MARKER_TABLE} to tell how a branch ended, and cannot create it "
            f"({message_of(denied)}). Run as administrator: {create}; {_marker_grant(session, table)}. "
            "Or pass has_markers=False, and check every branch in doubt by hand"
        ) from denied


def _check_privileges(session: ServerSession, resource_name: str, table: str) -> None:
    """Raise `ConfigError` if the user may not insert and delete markers. EXPLAIN tests that without writing."""
    try:
        session.execute(f"EXPLAIN INSERT INTO {table} VALUES ('', '')")
        session.execute(f"EXPLAIN DELETE FROM {table} WHERE FALSE")
    except session.Error as exc:
        if code_of(exc) in error_codes.DENIED:
            raise ConfigError(
                f"{resource_name!r} cannot record how its branches end ({message_of(exc)}). If it only reads, pass "
                f"has_markers=False. Otherwise, run as administrator: {_marker_grant(session, table)}"
            ) from exc
        # A read-only session writes nothing, so it inserts no markers.
        if code_of(exc) != error_codes.READ_ONLY_SESSION:
            raise


def _marker_grant(session: ServerSession, table: str) -> str:
    return f"GRANT SELECT, INSERT, DELETE ON {table} TO {account_of(session)}"
