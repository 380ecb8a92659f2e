"""
Projection views that are stored in a SQL database.

Here, a projection's view is the application's own tables. The projection's `Checkpoint` is the position up to which it
has read, and is kept in the table `coordlib_projections`. The worker calls `DatabaseView.advance` for each batch of
events. That updates the view and the checkpoint in one database transaction, so each event is applied exactly once.

The checkpoint has one row for each shard's part of the position (see `feeds.positions`). A cluster without shards only
has shard 0.

For PostgreSQL, MySQL and MariaDB, this module borrows the adapter (a `Resource`) with which the database would take
part in a coordlib transaction. Each batch is a branch that the adapter manages, but it commits directly, without
two-phase commit. Thanks to the adapter, the server aborts the transaction at its timeout even if this process freezes,
and the transaction cannot commit after a statement has failed. SQLite has no such adapter here, and uses the
connection's own `commit` and `rollback`.

Invariant: only `DatabaseView._transaction` commits a batch. If a handler commits or rolls back, its batch fails.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from itertools import zip_longest
from typing import Any, Final, NamedTuple

from coordlib import databases
from coordlib.api.feeds.positions import parts_of, with_part
from coordlib.databases.sqlalchemy import detach
from coordlib.databases.view_batches import only_writing_through
from coordlib.errors import ConditionFailed, UsageError
from coordlib.system import fork
from coordlib.system.triggers import VIEW_BATCH
from coordlib.txn.gtid import TAG_SIZE, BranchName
from coordlib.txn.timeouts import TIMED_OUT, add_timeout_note, describe_times

__all__ = ["Checkpoint", "DatabaseView", "overtaken"]

ROWS_MAX: Final = 1000
"""The maximum number of events that are applied in one database transaction. It is large because commits are slow."""

_NO_COMMIT_MESSAGE: Final = (
    "a function of a projection must not commit or roll back. To ignore an error, run the statement in a savepoint"
)
_MARIADB_DRIVERS: Final = frozenset({"pymysql", "MySQLdb"})

# The error codes for a table that does not exist.
_POSTGRESQL_NO_TABLE: Final = "42P01"
_MARIADB_NO_TABLE: Final = 1146


class Checkpoint(NamedTuple):
    """
    The stored record of how far a projection has read.

    Attributes:
        position: The position up to which the events have been applied. If it is ever found to be beyond the cluster's
            newest event, the view must have come from another cluster. The position is then stored negated, so that
            the projection keeps refusing to run even after new events have reached that position.
        is_live: Whether the view has caught up with the events once, and the application's `on_live` has been called.
    """

    position: int = 0
    is_live: bool = False

    @property
    def is_from_another_cluster(self) -> bool:
        return self.position < 0

    @property
    def valid_position(self) -> int:
        """The position up to which the view has this cluster's events, which is 0 if it is from another cluster."""
        return max(0, self.position)


def overtaken(name: str) -> ConditionFailed:
    """Return the error for a checkpoint that another process has moved."""
    return ConditionFailed(f"another process has taken over the projection {name!r}; nothing was changed")


def _is_table_missing(error: Exception) -> bool:
    return (
        getattr(error, "sqlstate", "") == _POSTGRESQL_NO_TABLE
        or error.args[:1] == (_MARIADB_NO_TABLE,)
        or str(error).startswith("no such table")  # SQLite
    )


class DatabaseView:
    """
    A projection's view that is stored in database tables, together with its checkpoint.

    It implements `views.View`. `connect` is the application's function that opens a connection.

    The SQL statements use no parameters, because each driver has its own placeholder syntax. That is safe, because a
    projection's name may only contain letters, digits, "_", "." and "-".

    Raises:
        UsageError: The driver is not supported, or the connection is in autocommit mode.
    """

    batch_events = ROWS_MAX

    def __init__(self, name: str, connect: Callable[[], Any], timeout_seconds: float) -> None:
        self._name = name
        self._timeout_seconds = timeout_seconds
        self._connection = detach(connect())
        # The packages that define the connection's class and its bases, such as "psycopg". Unlike type(), __class__
        # sees through the proxy of a tracing library.
        self._drivers = {kind.__module__.partition(".")[0] for kind in self._connection.__class__.__mro__}
        try:
            self._resource = self._create_resource(lambda: detach(connect()))
        except BaseException:
            self.close()
            raise

    def _create_resource(self, connect: Callable[[], Any]) -> databases.Resource[Any] | None:
        """
        Create the transaction resource that matches the connection's database driver.

        Return None for SQLite, because the SQLite resource cannot use a connection that the application has opened.
        """
        connection = self._connection
        if "psycopg" in self._drivers:
            with fork.importing:  # the adapter is imported on first use, and a fork must not interrupt that
                return databases.PostgreSQL(self._name, connect=connect)
        if self._drivers & _MARIADB_DRIVERS:
            with fork.importing:
                from coordlib.databases.mariadb.resource import OnePhaseMariaDB

            mariadb = OnePhaseMariaDB(self._name, connect=connect, idle_max=0, has_markers=False)
            # A cluster's tag lets it recover its prepared branches after a crash. These branches are never prepared,
            # so a tag of zeros will do.
            mariadb.open(bytes(TAG_SIZE))
            return mariadb
        if "sqlite3" not in self._drivers:
            raise UsageError(
                f"the projection {self._name!r} needs a connection of psycopg 3, PyMySQL, mysqlclient or sqlite3; "
                f"got {connection!r:.80}"
            )
        if connection.isolation_level is None or connection.autocommit is True:
            raise UsageError(
                f"the projection {self._name!r} needs transactions, and its connection commits each statement: turn "
                "autocommit off"
            )
        return None

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Run the block in a database transaction, which is committed unless the block raises."""
        commit = self._connection.commit
        roll_back = self._connection.rollback
        began = time.monotonic()
        deadline = began + self._timeout_seconds
        if self._resource is not None:
            # A branch is named by a transaction id (gtid) and a qualifier (bqual). This one is never prepared, so no
            # recovery will read its name. A random id makes it unique, and the qualifier can be a dummy.
            bqual = BranchName(self._resource.tag, node_tag=b"\0\0", number=0).pack()
            gtid = os.urandom(16)

            def seconds_left() -> float:
                return max(0.0, deadline - time.monotonic())

            branch = self._resource.enlist(self._connection, gtid, bqual, seconds_left)
            commit = branch.commit_one_phase
            roll_back = branch.rollback
        try:
            yield
            commit()
        except BaseException as error:
            if time.monotonic() >= deadline:
                add_timeout_note(error, partial(self._describe_timeout, began))
            with suppress(Exception):  # a driver error closes the connection, which also rolls back
                roll_back()
            raise

    def _describe_timeout(self, began: float, error: BaseException) -> str:
        """Return the note to add to `error` if the transaction's timeout has caused it, and "" otherwise."""
        if self._resource is None or not self._resource.is_timeout(error):
            return ""
        return f"{TIMED_OUT} {describe_times(1000 * (time.monotonic() - began), 1000 * self._timeout_seconds)}"

    def _forbid_commit(self) -> AbstractContextManager[None]:
        """Return a context manager that prevents the code in its block from committing the database transaction."""
        if self._resource is None:  # only SQLite has no resource
            return self._forbid_commit_sqlite()
        if "psycopg" in self._drivers:
            return self._forbid_commit_postgresql(self._resource)
        return nullcontext()  # MySQL and MariaDB already reject COMMIT inside an XA transaction

    @contextmanager
    def _forbid_commit_postgresql(self, resource: databases.Resource[Any]) -> Iterator[None]:
        """Make any commit in the block fail, by keeping a special cursor open."""
        # A commit evaluates the query of a cursor declared WITH HOLD. This query fails, because it casts our message to
        # an integer, so a handler's commit raises an error that quotes the message. `random()` keeps the server from
        # evaluating the cast at once. Closing the cursor makes a commit possible again.
        self._execute(f"DECLARE coordlib_guard CURSOR WITH HOLD FOR SELECT ('{_NO_COMMIT_MESSAGE} ' || random())::int")
        yield
        try:
            self._execute("CLOSE coordlib_guard")
        except self._connection.Error as error:
            # Any other error means that the transaction has failed or ended, which the commit will report.
            if resource.is_timeout(error):
                raise

    @contextmanager
    def _forbid_commit_sqlite(self) -> Iterator[None]:
        """Make SQLite deny BEGIN, COMMIT and ROLLBACK in the block. Raise `UsageError` if the block attempts one."""
        refused = []

        def authorize(action: int, *_: object) -> int:
            if action != sqlite3.SQLITE_TRANSACTION:
                return sqlite3.SQLITE_OK
            refused.append(action)
            return sqlite3.SQLITE_DENY

        self._connection.set_authorizer(authorize)
        try:
            yield
        except sqlite3.DatabaseError as error:
            if not refused:
                raise
            raise UsageError(_NO_COMMIT_MESSAGE) from error
        finally:
            self._connection.set_authorizer(None)
        # The handler may have caught the denial, or an error after which SQLite has rolled back automatically.
        if refused or not self._connection.in_transaction:
            raise UsageError(_NO_COMMIT_MESSAGE)

    def _execute(self, sql: str) -> Any:
        cursor = self._connection.cursor()
        cursor.execute(sql)
        return cursor

    def _insert_row(self, name: str) -> None:
        """Add the checkpoint row `name`, at position 0 and not live."""
        self._execute(f"INSERT INTO coordlib_projections VALUES ('{name}', 0, 0)")

    def _lock_first_row(self) -> None:
        self._execute(f"UPDATE coordlib_projections SET is_live = is_live WHERE name = '{self._name}'")

    def _select_rows(self) -> dict[int, Checkpoint]:
        """
        Read the projection's checkpoint rows, and return them by shard index.

        The row for shard 0 is named after the projection. The other rows are named "<name>@<shard>".
        """
        checkpoints = {}
        for row in self._execute("SELECT name, position, is_live FROM coordlib_projections").fetchall():
            # The application may have configured its connection to return rows as dicts.
            key, position, is_live = row.values() if isinstance(row, Mapping) else row
            name, _, shard = key.partition("@")
            if name == self._name:
                checkpoints[int(shard or 0)] = Checkpoint(int(position), bool(is_live))
        return checkpoints

    def _read_rows(self) -> dict[int, Checkpoint] | None:
        """Read the projection's checkpoint rows in a new transaction. Return None if the table does not exist yet."""
        try:
            with self._transaction():
                return self._select_rows()
        except Exception as error:  # raised by the driver
            if _is_table_missing(error):
                return None
            raise

    def read(self) -> Checkpoint:
        """Return the stored checkpoint. Without a row for shard 0, the projection starts from the beginning."""
        rows = self._read_rows() or {}
        if 0 not in rows:
            return Checkpoint()
        # `with_part` shifts each shard's part into its own range of bits, so the sum is the whole position.
        position = sum(with_part(0, shard, row.position) for shard, row in rows.items())
        return Checkpoint(position, rows[0].is_live)

    def prepare(self) -> None:
        """Create the checkpoint table and the projection's row for shard 0 if they are missing, and lock that row."""
        rows = self._read_rows()
        if rows is None:
            self._create_table()
            rows = {}
        with self._transaction():
            if 0 in rows:
                self._lock_first_row()  # waits for a batch of the previous worker
                return
            self._insert_row(self._name)
            # An operator rebuilds a view by deleting its row for shard 0. The other shards must start again too.
            for shard in rows:
                self._execute(f"DELETE FROM coordlib_projections WHERE name = '{self._name}@{shard}'")

    def _create_table(self) -> None:
        # The default collations of MySQL and MariaDB ignore case.
        collation = " COLLATE utf8mb4_bin" if self._drivers & _MARIADB_DRIVERS else ""
        self._execute(
            f"CREATE TABLE IF NOT EXISTS coordlib_projections (name VARCHAR(255){collation} NOT NULL PRIMARY KEY, "
            "position BIGINT NOT NULL, is_live INTEGER NOT NULL)"
        )
        self._connection.commit()

    def advance(self, before: Checkpoint, after: Checkpoint, change: Callable[..., object], grant: object) -> None:
        """
        Call `change` with a cursor, and move the checkpoint from `before` to `after`, in one transaction.

        `grant`, the projection's lock, is not used, because the checkpoint row already keeps other processes out.

        Raises:
            ConditionFailed: The stored checkpoint was not `before`. Nothing was changed.
        """
        with self._transaction():
            # Update the checkpoint first. That locks its row and stops other processes from changing the view before
            # the commit.
            self._move_rows(before, after)
            with self._forbid_commit():
                change(self._connection.cursor())

    def _move_rows(self, before: Checkpoint, after: Checkpoint) -> None:
        """Move the checkpoint in the row of each shard. Only the row of shard 0 stores `is_live`."""
        parts = list(zip_longest(parts_of(before.position), parts_of(after.position), fillvalue=0))
        first_before, first_after = parts[0]
        old_first_row = Checkpoint(first_before, before.is_live)
        new_first_row = Checkpoint(first_after, after.is_live)
        if old_first_row == new_first_row:
            self._lock_first_row()  # `_move_row` would fail, because MariaDB reports that no row was updated
        else:
            self._move_row(self._name, old_first_row, new_first_row)
        for shard, (old_part, new_part) in enumerate(parts[1:], start=1):
            if old_part == new_part:
                continue
            row = f"{self._name}@{shard}"
            if old_part == 0 and shard not in self._select_rows():  # a shard gets its row with its first event
                self._insert_row(row)
            self._move_row(row, Checkpoint(old_part), Checkpoint(new_part))

    def _move_row(self, row: str, before: Checkpoint, after: Checkpoint) -> None:
        """Change one checkpoint row from `before` to `after`. Raise ConditionFailed if it has another value."""
        updated = self._execute(
            f"UPDATE coordlib_projections SET position = {after.position}, is_live = {after.is_live:d} "
            f"WHERE name = '{row}' AND position = {before.position} AND is_live = {before.is_live:d}"
        )
        if updated.rowcount != 1:
            raise overtaken(self._name)

    def around_handlers(self) -> AbstractContextManager[None]:
        """Return a context manager that refuses writes on other connections, because a retry would repeat them."""
        VIEW_BATCH.fire()  # lets `coordlib.integrations` install that check in Django, if it is in use
        return only_writing_through(self._connection, self._name)

    def close(self) -> None:
        with suppress(Exception):  # the driver may raise if the connection is already closed
            self._connection.close()
