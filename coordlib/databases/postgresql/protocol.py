"""
Two-phase commit on PostgreSQL 13 or later, for any driver.

A branch is an ordinary PostgreSQL transaction until it votes with PREPARE TRANSACTION, or else rolls back. Once the
outcome has been decided, it is finished with COMMIT PREPARED or ROLLBACK PREPARED, on any connection. Its name in these
statements, the *gid*, consists of the gtid and the bqual.

A prepared branch may no longer exist by the time that it is finished. So before it prepares, it adds evidence to its
bqual, from which any process can usually tell how it ended (see the module `evidence`). The evidence consists of the
transaction number (`xid`), which the server assigns when a transaction first writes or locks a row, and the server's
system identifier and timeline (see `identity`).

The *WAL* is the server's write-ahead log, and an *LSN* is a position in it. A method whose name ends in `_gen` returns
a `Flow`: a generator that yields each call to the driver, so that it works with blocking and asynchronous drivers.

`PostgreSQLBase` stands for the database. It checks the server, begins branches, and finishes the prepared branches that
a failed process has left behind. The module `branch` runs one branch on its connection.

With psycopg, a branch that prepares adds four round trips to the application's statements: BEGIN, the query for the
evidence, PREPARE and COMMIT PREPARED. psycopg2 and asyncpg need six, because they send BEGIN separately and need a
ROLLBACK after PREPARE. A direct commit takes three with psycopg. These cases cost more:

* A branch without a transaction number needs one more round trip to look for writes to foreign tables, unless an ORM
  has seen only plain reads.
* A session's commit adds one, but only if the branch commits directly, if it only reads, or if the server hides its
  system identifier.
* A session's statement that changes a setting adds up to two.

BEGIN is not sent with the first statement, because a pooled connection that has died would then fail the application's
statement instead of being replaced. Sending the query for the evidence with the first write would work only with
psycopg 3, and only by replacing private methods that every statement depends on.
"""

from __future__ import annotations

import re
from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final, Self, TypeVar
from weakref import WeakKeyDictionary

from coordlib.databases.base import error_of, sqlstate_of
from coordlib.databases.flows import Flow, Rows
from coordlib.databases.instances import POSTGRESQL_SHARD
from coordlib.databases.pools import ANSWER_S, CONNECTIONS_MAX, ReadOnlyServer
from coordlib.databases.postgresql.branch import (
    NOT_IN_PREREQUISITE_STATE,
    PostgreSQLBranch,
    PostgreSQLBranchOwner,
    ServerSettings,
)
from coordlib.databases.postgresql.connection import DriverConnection, TransactionStatus
from coordlib.databases.postgresql.evidence import Evidence, classify_vanished_gen, is_unrelated
from coordlib.databases.postgresql.identity import (
    UNKNOWN,
    IdentifiedRow,
    is_stand_in,
    select_with_identity_gen,
)
from coordlib.databases.postgresql.lock_handover import ADVISORY_ACCESS_COLUMN, AdvisoryAccess
from coordlib.databases.postgresql.second_route import SecondRoute, locate_gen
from coordlib.databases.watchdog import watching
from coordlib.errors import ConfigError, UsageError
from coordlib.sql.statements import Dialect
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import Finish, PreparedBranch, ResourceBusy
from coordlib.txn.gtid import FORMAT_ID, parse_postgresql_gid, postgresql_gid
from coordlib.txn.orms import DatabaseName

__all__ = ["PostgreSQLBase"]

T = TypeVar("T")

_VERSION_MIN: Final = 130000  # in the format of server_version_num, which is 10,000 times the major version
_WAL_POSITIONS_MAX: Final = 10_000
"""
The number of recent branches whose WAL positions a resource remembers.

If an older branch vanishes in a failover, its commit cannot be proved, so it is reported as UNVERIFIED.
"""

# SQLSTATE codes
_READ_ONLY_TRANSACTION: Final = "25006"
_INSUFFICIENT_PRIVILEGE: Final = "42501"
_UNDEFINED_OBJECT: Final = "42704"
_TRANSACTION_ROLLBACK_CLASS: Final = "40"
_TIMEOUTS: Final = ("57014", "25P03", "25P04", "08003", "08006", "08P01")
"""The SQLSTATEs of the three timeouts that a branch sets, and of a connection that a driver or a pooler has lost."""

_LOST_CONNECTION: Final = re.compile(
    r"closed the connection|connection[a-z ]* (closed|lost)|no connection|due to .*timeout|SSL (SYSCALL )?error"
    r"|could not (send|receive) data|consuming input failed"
)
"""
The drivers' messages for a lost connection, such as "server closed the connection unexpectedly".

Such an error has no SQLSTATE and no exception class of its own.
"""

_SELECT_SERVER_SETTINGS: Final = (
    "SELECT current_setting('server_version_num'), current_setting('fsync'), pg_is_in_recovery()::text, "
    f"current_database()::text, {POSTGRESQL_SHARD}, pg_backend_pid()::text, "
    "(extract(epoch FROM current_setting('statement_timeout')::interval) * 1000)::int::text, "
    f"{ADVISORY_ACCESS_COLUMN}"
)
# Three columns: a statement that switches to the role that owns the prepared transaction with the gid %s, a statement
# that switches back, and the id of the server's process.
_SELECT_ROLE_SWITCHES: Final = (
    "SELECT (SELECT 'SET ROLE ' || quote_literal(owner) FROM pg_prepared_xacts WHERE gid = '%s'), "
    "'SET ROLE ' || quote_literal(current_setting('role')), pg_backend_pid()::text"
)
# Each row says whether the server is a standby, because a pooler may have moved the connection since it was checked.
# Without any branch, there is still one row, whose other columns are NULL.
_LIST_PREPARED: Final = (
    "SELECT is_standby::text, gid, transaction::text, owner::text, prepared::text "
    "FROM pg_is_in_recovery() AS is_standby LEFT JOIN pg_prepared_xacts "
    f"ON database = current_database() AND starts_with(gid, '{FORMAT_ID}_') ORDER BY gid"
)


class PostgreSQLBase(PostgreSQLBranchOwner):
    """
    The base class of the PostgreSQL adapters. A subclass opens and wraps the connections of one driver.

    Args:
        dbapi: The driver's DB-API module.
    """

    def __init__(
        self,
        name: str,
        dbapi: Any,
        *,
        connections_max: int = CONNECTIONS_MAX,
        idle_max: int = 8,
        is_durable: bool = True,
    ) -> None:
        super().__init__(name, dbapi.OperationalError, idle_max, connections_max)
        self._error_class: type[Exception] = dbapi.Error
        self._is_durable = is_durable
        # The keys are the driver's connections, and not their wrappers.
        self._settings_by_connection: WeakKeyDictionary[object, ServerSettings] = WeakKeyDictionary()
        self._wal_positions: deque[tuple[bytes, int]] = deque(maxlen=_WAL_POSITIONS_MAX)  # (bqual, LSN)
        self.second_route = None
        self.awaited_locks = set()

    def finish_via(self, second: Self) -> None:
        self.second_route = SecondRoute(self, second)

    def reaches_database_of(self, connection: Any) -> bool:
        """Return True if the resource's own connections arrive in the same database as a driver's `connection`."""
        own = self.run_outside_branch(locate_gen)
        other = self.run(locate_gen(self.wrap(connection)))
        return (own.server, own.database) == (other.server, other.database)

    def close(self) -> None:
        super().close()
        if self.second_route is not None:
            self.second_route.close()

    @abstractmethod
    def _dial(self) -> DriverConnection:
        """Open a new connection."""

    @abstractmethod
    def wrap(self, connection: Any, *, is_guarded: bool = False) -> DriverConnection:
        """
        Wrap a DB-API connection.

        With `is_guarded`, psycopg and psycopg2 refuse the application's `commit()` and `rollback()` during a branch.
        """

    def _set_up(self, connection: DriverConnection) -> None:
        """Apply the application's configuration to a new connection."""

    @property
    def _keeps_prepared_statements(self) -> bool:
        """Whether the application has asked for prepared statements, even behind a pooler."""
        return False

    def is_timeout(self, error: BaseException) -> bool:
        """Return True if `error` is one that a transaction's timeout can cause, such as a lost connection."""
        if not isinstance(error, self._error_class):
            return False
        if sqlstate := sqlstate_of(error):
            return sqlstate in _TIMEOUTS
        return _LOST_CONNECTION.search(str(error)) is not None

    def is_conflict(self, error: BaseException) -> bool:
        """Return True for a serialization failure or a deadlock, after which retrying the transaction may succeed."""
        driver_error = error_of(self._error_class, error)
        return driver_error is not None and sqlstate_of(driver_error).startswith(_TRANSACTION_ROLLBACK_CLASS)

    def run(self, flow: Flow[T]) -> T:
        """Run a `Flow` of database operations to completion on a blocking connection, and return its result."""
        # A blocking driver has already produced each result when the flow yields it, so it is simply sent back.
        value = None
        while True:
            try:
                value = flow.send(value)
            except StopIteration as stop:
                result: T = stop.value
                return result

    # -- branches

    def enlist(self, connection: Any, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> PostgreSQLBranch:
        """Begin a branch on an idle connection, which refuses `commit()` and `rollback()` until the branch ends."""
        return self._begin_branch(self.wrap(connection, is_guarded=True), gtid, bqual, remaining_s)

    def enlist_managed(
        self, connection: Any, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float], first_sql: str
    ) -> tuple[PostgreSQLBranch, Rows]:
        """
        Begin a branch on a connection that a library such as SQLAlchemy manages.

        `first_sql`, which may be empty, is sent in the same message. Return the branch and the rows that it selects.

        If the connection is already in a transaction, the branch continues it. In that case, the driver cannot be made
        to refuse `commit()` and `rollback()`.
        """
        is_idle = self.wrap(connection).status == TransactionStatus.IDLE
        wrapped = self.wrap(connection, is_guarded=is_idle)
        branch = PostgreSQLBranch(self, wrapped, gtid, self.check_bqual(bqual), remaining_s)
        rows = self.run(branch.begin_gen(first_sql, may_continue=True))
        return branch, rows

    def _begin_branch(
        self,
        connection: DriverConnection,
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
        give_back: Callable[[], None] | None = None,
    ) -> PostgreSQLBranch:
        branch = PostgreSQLBranch(self, connection, gtid, self.check_bqual(bqual), remaining_s, give_back)
        self.run(branch.begin_gen())
        return branch

    def server_settings_gen(self, connection: DriverConnection) -> Flow[ServerSettings]:
        """
        Return the settings of the server behind `connection`. They are read once per connection and cached.

        Raise `ConfigError` if the server's version or configuration is not supported.
        """
        if (known := self._settings_by_connection.get(connection.driver)) is not None:
            return known
        identified = yield from select_with_identity_gen(connection, _SELECT_SERVER_SETTINGS)
        version, fsync, is_standby, database, shard, backend_pid, statement_timeout_ms, access = identified.row
        if int(version) < _VERSION_MIN:
            raise ConfigError(f"{self.name!r} is PostgreSQL {int(version) // 10000}: 13 or later is needed")
        if is_standby == "true":
            raise self._standby_error()
        # This check protects prepared branches. A resource without a cluster, as in a projection, never has any.
        if self._cluster is not None and fsync != "on" and self._is_durable:
            raise ConfigError(
                f"{self.name!r} runs with fsync = {fsync} and may lose prepared branches in a power failure: set it to "
                "on, or pass is_durable=False for a test server"
            )
        # A pooler gives the driver a process id of its own, which differs from the one that a query returns. Behind a
        # pooler such as PgBouncer, each transaction may use a different server connection, which would lack the
        # statements that psycopg prepares automatically.
        is_behind_pooler = connection.backend_pid != int(backend_pid)
        server = ServerSettings(
            version=int(version),
            database=DatabaseName(Dialect.POSTGRESQL, database, shard),
            statement_timeout_ms=int(statement_timeout_ms),
            system=identified.system,
            reveals_timeline=not is_stand_in(identified.timeline),
            is_behind_pooler=is_behind_pooler,
            allows_prepared_statements=not is_behind_pooler or self._keeps_prepared_statements,
            advisory_access=AdvisoryAccess[access],
        )
        self._settings_by_connection[connection.driver] = server
        return server

    def _standby_error(self) -> ReadOnlyServer:
        return ReadOnlyServer(f"{self.name!r} is a standby: connect to the primary (target_session_attrs=read-write)")

    def forget_server_settings(self, connection: DriverConnection) -> None:
        """Make the next branch on `connection` check again whether the server allows the functions in `WAL_COLUMNS`."""
        self._settings_by_connection.pop(connection.driver, None)

    # -- recovery

    def prepared(self) -> list[PreparedBranch]:
        """Return the prepared branches in this database that belong to this resource and cluster."""
        flow = partial(self._list_prepared_gen, self.cluster)
        branches = self.second_route.search(flow) if self.second_route else None
        return branches or self.run_outside_branch(flow)

    def _list_prepared_gen(self, cluster: bytes, connection: DriverConnection) -> Flow[list[PreparedBranch]]:
        rows = yield from connection.execute(_LIST_PREPARED)
        branches = []
        for is_standby, gid, xid, owner, since in rows:
            if is_standby == "true":
                raise self._standby_error()
            ids = parse_postgresql_gid(cluster, gid)
            if ids is None:
                continue
            gtid, bqual = ids
            if self.is_mine(bqual):
                branches.append(PreparedBranch(gtid, bqual, f"{gid} (transaction {xid} of {owner}, since {since})"))
        return branches

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        """
        Commit or roll back a branch that is known to have been prepared.

        Raises:
            ResourceBusy: Another session is finishing it.
            ConfigError: The server is a standby, or is unrelated to the one on which the branch was prepared.
            Exception: The driver's error if the database cannot be reached, or if this role may not finish the branch.
        """
        gid = postgresql_gid(self.cluster, branch.gtid, branch.bqual)
        flow = partial(self.finish_on_gen, gid=gid, bqual=branch.bqual, commit=commit)
        finish = self.second_route.finish(flow, commit) if self.second_route else None
        return self.run_outside_branch(flow) if finish is None else finish

    def finish_on_gen(self, connection: DriverConnection, gid: str, bqual: bytes, commit: bool) -> Flow[Finish]:
        """Commit or roll back the prepared transaction `gid` on an idle connection."""
        verb = "COMMIT" if commit else "ROLLBACK"
        try:
            yield from _execute_as_owner_gen(connection, gid, f"{verb} PREPARED '{gid}'")
        except connection.error_class as exc:
            if sqlstate_of(exc) == NOT_IN_PREREQUISITE_STATE:
                raise ResourceBusy(f"{gid}: {text_of_error(exc)}") from exc
            if sqlstate_of(exc) == _READ_ONLY_TRANSACTION:  # a pooler has moved the connection to a standby
                connection.close()
                raise self._standby_error() from exc
            if sqlstate_of(exc) != _UNDEFINED_OBJECT:
                raise
            # The transaction is no longer prepared, so find out how it ended.
            wal_positions = dict(self._wal_positions.copy())  # other threads may be appending
            written_lsn = wal_positions.get(bqual, UNKNOWN)  # known only if this process has prepared it recently
            return (yield from classify_vanished_gen(connection, bqual, written_lsn, commit))
        return Finish.DONE

    def note_prepared(self, bqual: bytes, written_lsn: int) -> None:
        """Remember a position in the WAL that lies between a branch's writes and its PREPARE. It may be `UNKNOWN`."""
        self._wal_positions.append((bqual, written_lsn))

    def predates_failover(self, bqual: bytes) -> bool:
        """Return True if the server has left the timeline on which a branch was prepared."""
        evidence = Evidence.of(bqual)
        server = self.second_route.search(partial(self._identify_holder_gen, bqual)) if self.second_route else None
        if server is None:
            server = self.run_outside_branch(lambda connection: select_with_identity_gen(connection, "SELECT NULL"))
        return evidence is not None and evidence.predates(server.timeline)

    def _identify_holder_gen(self, bqual: bytes, connection: DriverConnection) -> Flow[IdentifiedRow | None]:
        """Return the server's identity if the branch `bqual` is prepared there, and None otherwise."""
        branches = yield from self._list_prepared_gen(self.cluster, connection)
        if all(branch.bqual != bqual for branch in branches):
            return None
        return (yield from select_with_identity_gen(connection, "SELECT NULL"))

    def is_any_unrelated(self, bquals: Collection[bytes]) -> bool:
        """Return True if any of these branches is known to be from an unrelated server."""

        def compare_gen(connection: DriverConnection) -> Flow[bool]:
            known = yield from self.server_settings_gen(connection)
            if not any(is_unrelated(bqual, known.system) for bqual in bquals):
                return False
            # A pooler may have moved the connection since its settings were read.
            server = yield from select_with_identity_gen(connection, "SELECT NULL")
            return any(is_unrelated(bqual, server.system) for bqual in bquals)

        return self.run_outside_branch(compare_gen)

    # -- connections

    def run_outside_branch(self, flow: Callable[[DriverConnection], Flow[T]]) -> T:
        """Run `flow` on one of the resource's own connections, outside any branch, and return its result."""

        def work(connection: DriverConnection) -> T:
            if connection.status in (TransactionStatus.INTRANS, TransactionStatus.INERROR):
                raise UsageError(f"a connection to {self.name!r} was used after its transaction had ended")
            self.run(self.server_settings_gen(connection))
            return self.run(flow(connection))

        return self._with_connection(work)

    def _connect(self) -> DriverConnection:
        connection = self._dial()
        try:
            with watching(connection.fileno(), ANSWER_S):
                self._set_up(connection)
                if connection.status != TransactionStatus.IDLE:
                    self.run(connection.commit())  # the application's set-up code has begun a transaction
        except BaseException:
            connection.close()
            raise
        return connection

    def _close(self, connection: DriverConnection) -> None:
        connection.close()

    def fileno(self, connection: DriverConnection) -> int:
        return connection.fileno()


def _execute_as_owner_gen(connection: DriverConnection, gid: str, sql: str) -> Flow[None]:
    """
    Run `sql`, which commits or rolls back the prepared transaction `gid`.

    If the current role lacks permission, retry as the role that owns the transaction, such as a tenant's role.
    """
    try:
        yield from connection.execute(sql)
    except connection.error_class as exc:
        if sqlstate_of(exc) != _INSUFFICIENT_PRIVILEGE:
            raise
        ((switch_to_owner, switch_back, backend_pid),) = yield from connection.execute(_SELECT_ROLE_SWITCHES % gid)
        # Behind a pooler, each statement could reach another server connection, so switching roles would be unsafe.
        if connection.backend_pid != int(backend_pid):
            raise
        # If the transaction has just ended, it has no owner. The role then stays the same, and `sql` reports the error.
        yield from connection.execute(switch_to_owner or switch_back)
        try:
            yield from connection.execute(sql)
        finally:
            if connection.status == TransactionStatus.IDLE:
                yield from connection.execute(switch_back)
