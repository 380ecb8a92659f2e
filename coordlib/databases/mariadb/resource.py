"""
MariaDB 10.5 or later, through PyMySQL, with XA statements.

The pitfalls, and how this adapter avoids them:

* A prepared branch belongs to its connection for as long as that is open. On another connection, XA COMMIT answers
  "unknown XID", just as it does for a branch that has ended. So each branch inserts a *marker* into the table
  `coordlib_tx` before it prepares. A locking read of that row proves the state: committed if it exists, rolled back if
  not, and open if it is locked.
* While a connection closes, there is a moment in which the server accepts XA COMMIT for its branch from another
  connection, answers OK, and does nothing. The branch then keeps its locks, unlisted, until the server restarts (seen
  with 10.11.19, in 1 of 300 commits right after a disconnection). So a branch holds a named lock (`GET_LOCK`), which
  the server frees when the connection closes. Other connections wait for some time after that, and check the marker
  after the OK.
* An error in reply to XA PREPARE or XA COMMIT does not prove that the statement had no effect, because the session may
  have been killed just after it. Only errors that report a rollback are taken as one.
* A transaction continues after a failed statement, whereas we treat an ignored error as a vote of NO. So the adapter
  watches the connection's results. A rollback to an earlier savepoint clears the error.
* The server does not report whether a transaction has written, so the adapter compares the session's counters of
  written rows.
* The server ends statements, lock waits and idle sessions at the transaction's timeout. Otherwise a process that hangs
  would keep its prepared branch locked, since no other connection can finish it. These are session settings, which are
  restored afterwards. The `watchdog` handles a server that has stopped answering.
* Before 10.5, the server rolls back a prepared branch when its connection closes, so older servers are refused. Tables
  without transactions (MyISAM, Aria) keep their changes even after a rollback.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import re
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from coordlib.databases.base import (
    ANSWER_S,
    CONNECTIONS_MAX,
    AdapterBranch,
    Failures,
    Phase,
    PooledResource,
    check_configure,
    error_of,
    missing_driver,
    unwrap,
)
from coordlib.databases.watchdog import watching
from coordlib.errors import ConfigError, FlavourError, UsageError, invariant
from coordlib.sql.statements import Dialect, Effect, describe, may_use_tables, releases_advisory_lock
from coordlib.txn.advisory import RELEASED_EARLY
from coordlib.txn.branches import BranchFailed, Finish, PreparedBranch, ResourceBusy, Vote
from coordlib.txn.gtid import FORMAT_ID, bqual_text, gtrid_of, join_gtid, mint_ms_of, parse_bqual, parse_gtrid

try:
    import pymysql
except ImportError as exc:  # pragma: no cover - the test environment has it
    raise missing_driver(__name__, "PyMySQL", "mariadb") from exc
from pymysql.constants import CR, ER
from pymysql.cursors import Cursor

from coordlib.databases.mariadb import pymysql_internals
from coordlib.databases.mariadb.pymysql_internals import Connection

__all__ = ["MARKER_TABLE", "MariaDB", "MariaDBBranch"]

MARKER_TABLE: Final = "coordlib_tx"

_VERSION_MIN: Final = (10, 5)
_NOTA: Final = 1397  # XAER_NOTA: no such XID, or it belongs to another connection
_RMFAIL: Final = 1399  # XAER_RMFAIL: the statement is not allowed in this state
_RMFAIL_ADVICE: Final = (
    "leave BEGIN, COMMIT and ROLLBACK to the block that enlisted the connection, and run statements that commit "
    "implicitly, such as CREATE, outside of it"
)
_LOCK_WAIT: Final = ER.LOCK_WAIT_TIMEOUT
_DEADLOCK: Final = ER.LOCK_DEADLOCK
_ROLLED_BACK: Final = (_DEADLOCK, 1402, 1613, 1614)  # with XA_RBROLLBACK, XA_RBTIMEOUT and XA_RBDEADLOCK
_DENIED: Final = (ER.TABLEACCESS_DENIED_ERROR, ER.DBACCESS_DENIED_ERROR)
_CONFLICTS: Final = (_LOCK_WAIT, *_ROLLED_BACK)
_STATEMENT_TIMEOUT: Final = 1969
_TIMEOUTS: Final = (_LOCK_WAIT, _STATEMENT_TIMEOUT, CR.CR_SERVER_GONE_ERROR, CR.CR_SERVER_LOST)

_DETACHED_S: Final = 0.5
"""
How long to wait after a branch's connection closes before finishing it on another.

The server needs only microseconds.
"""

_DETACHED_MAX: Final = 10_000
_MARKERS_KEPT_MS: Final = 7 * 24 * 3600 * 1000
"""
How long marker rows are kept, which is longer than the log keeps outcomes.

An older branch that has vanished is a HAZARD.
"""
_PRUNED_MAX: Final = 10_000

_CREATE: Final = (
    "CREATE TABLE IF NOT EXISTS {} (gtid VARBINARY(16) NOT NULL, bqual VARBINARY(64) NOT NULL, "
    "PRIMARY KEY (gtid, bqual)) ENGINE=InnoDB"
)
_WRITES: Final = (
    "SELECT SUM(variable_value) FROM information_schema.session_status "
    "WHERE variable_name IN ('HANDLER_WRITE', 'HANDLER_UPDATE', 'HANDLER_DELETE')"
)
_SESSION: Final = (
    f"SELECT @@in_transaction, @@tx_isolation, ({_WRITES}), "
    "@@innodb_lock_wait_timeout, @@lock_wait_timeout, @@max_statement_time, @@wait_timeout"
)


class _Timeouts(NamedTuple):
    """The timeout settings of a MariaDB session, in seconds."""

    row_lock_s: int
    table_lock_s: int
    statement_s: float  # 0 means no timeout
    idle_s: int


class MariaDB(PooledResource[Connection, "MariaDBBranch"]):
    """
    A MariaDB database that can take part in transactions.

    The resource keeps its own pool of connections, which recovery also uses::

        stock = cluster.resource(MariaDB("stock", host="db", user="shop", database="shop"))
        with cluster.transaction() as tx, tx.enlist(stock).cursor() as cursor:
            cursor.execute("UPDATE stock SET pieces = pieces - 1")

    Args:
        name: The name of the resource, which must be the same in every process that uses this database.
        connect: A function that returns a new connection, as an alternative to `parameters`. It runs on another thread.
        configure: Called with each new connection.
        connections_max: The maximum number of connections that the transactions of this process use at once. Beyond
            that, `enlist` waits, and raises `WaitTimeout` at the transaction's timeout. Recovery may use up to 8 more.
        idle_max: The maximum number of idle connections to keep.
        has_markers: Whether prepared branches leave a row in the table `coordlib_tx`, which is created on first use if
            the user has the privilege. Without the table, the outcome of a prepared branch that has vanished is unknown
            (HAZARD).
        is_durable: Pass False to accept server settings that could lose prepared branches in a power failure.
        parameters: The arguments for `pymysql.connect`, including `database`. `connect_timeout` is 5 s by default, and
            also applies to `connect`.
    """

    def __init__(
        self,
        name: str,
        *,
        connect: Callable[[], Connection] | None = None,
        configure: Callable[[Connection], object] | None = None,
        connections_max: int = CONNECTIONS_MAX,
        idle_max: int = 8,
        has_markers: bool = True,
        is_durable: bool = True,
        **parameters: Any,
    ) -> None:
        super().__init__(name, pymysql.OperationalError, idle_max, connections_max)
        self._check_parameters(connect, parameters)
        check_configure(name, configure)
        self._parameters = parameters
        self._custom_connect = connect
        self._configure = configure
        self._has_markers = has_markers
        self._is_durable = is_durable
        self._is_checked = False
        self._markers = ""  # the qualified name of the marker table, if there is one
        # When each (gtid, bqual) was first seen without its connection.
        self._detached: dict[tuple[bytes, bytes], float] = {}

    def open(self, cluster: bytes) -> None:
        super().open(cluster)
        self._idle.clear()  # new connections run the checks
        self._is_checked = False

    def _check(self, connection: Connection) -> None:
        """Raise `ConfigError` unless the server can prepare branches, and create the marker table if it is missing."""
        version, flushes, database, is_replica = _row(
            connection, "SELECT VERSION(), @@innodb_flush_log_at_trx_commit, DATABASE(), @@read_only"
        )
        numbers = re.match(r"(?:5\.5\.5-)?(\d+)\.(\d+)", version)
        if "MariaDB" not in version or numbers is None:
            raise ConfigError(f"{self.name!r} is {version}: only MariaDB 10.5 or later is supported, not MySQL")
        if (int(numbers[1]), int(numbers[2])) < _VERSION_MIN:
            raise ConfigError(
                f"{self.name!r} is MariaDB {version}, which rolls back a prepared branch when its connection closes: "
                "10.5 or later is needed"
            )
        if is_replica:
            raise ConfigError(f"{self.name!r} is read-only (read_only = ON), as a replica is: connect to the primary")
        try:
            for verb in ("START", "END", "ROLLBACK"):
                _execute(connection, f"XA {verb} 'coordlib {connection.thread_id()}'")  # type: ignore[no-untyped-call]
        except pymysql.MySQLError as exc:
            raise ConfigError(
                f"{self.name!r} has no XA transactions, so it cannot prepare ({_text(exc)}). A server with Galera "
                "replication (wsrep_on = ON) never has them: use one without it, for example a primary with replicas"
            ) from exc
        if flushes not in (1, 3) and self._is_durable:
            raise ConfigError(
                f"{self.name!r} has innodb_flush_log_at_trx_commit = {flushes} and may lose prepared branches in a "
                "power failure: set it to 1, or pass is_durable=False for a test server"
            )
        if self._has_markers:
            self._markers = self._ensure_marker_table(connection, database)
        self._is_checked = True

    def _ensure_marker_table(self, connection: Connection, database: str | None) -> str:
        if database is None:
            raise ConfigError(
                f"{self.name!r} has no database selected, and needs one for the table {MARKER_TABLE}: "
                "pass database=..., or has_markers=False"
            )
        try:
            _row(connection, f"SELECT 1 FROM {MARKER_TABLE} LIMIT 1")
        except pymysql.MySQLError as exc:
            if _code(exc) != ER.NO_SUCH_TABLE and _code(exc) not in _DENIED:
                raise
            try:
                _execute(connection, _CREATE.format(MARKER_TABLE))
                _row(connection, f"SELECT 1 FROM {MARKER_TABLE} LIMIT 1")
            except pymysql.MySQLError as denied:
                raise ConfigError(
                    f"{self.name!r} needs the table {MARKER_TABLE} to tell how a branch ended, and cannot create it "
                    f"({_text(denied)}). Run as administrator: {_CREATE.format(f'{database}.{MARKER_TABLE}')}; "
                    f"GRANT SELECT, INSERT, DELETE ON {database}.{MARKER_TABLE} TO {self._parameters.get('user')!r}. "
                    "Or pass has_markers=False, and check every branch in doubt by hand"
                ) from denied
        # A branch's connection may have selected another database, but recovery looks for the marker in this one.
        return f"`{database.replace('`', '``')}`.{MARKER_TABLE}"

    def is_timeout(self, error: BaseException) -> bool:
        """Return True if `error` is one that a transaction's timeout can cause, such as a lost connection."""
        is_closed = isinstance(error, pymysql.InterfaceError)
        return is_closed or (isinstance(error, pymysql.MySQLError) and _code(error) in _TIMEOUTS)

    def is_conflict(self, error: BaseException) -> bool:
        """Return True if `error` is a deadlock or a lock wait timeout, after which a retry may succeed."""
        found = error_of(pymysql.MySQLError, error)
        if found is not None and _code(found) == ER.SP_DOES_NOT_EXIST and found.__context__ is not None:
            # A deadlock also ends the savepoints. So the rollback to one fails, and hides the deadlock.
            return self.is_conflict(found.__context__)
        return _code(found) in _CONFLICTS

    # -- branches

    def enlist(
        self, connection: Connection, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> MariaDBBranch:
        """
        Begin a branch on the application's connection, which is idle again when the branch has ended.

        Raises:
            UsageError: The connection is in a transaction.
            FlavourError: It is not a PyMySQL connection.
        """
        if not isinstance(connection, pymysql.connections.Connection):
            raise FlavourError(f"enlist() takes a pymysql Connection, got {type(connection).__name__}")
        self.check_bqual(bqual)
        if not self._is_checked:
            self._with_connection(lambda _: None)  # connecting runs the checks
        return MariaDBBranch(self, connection, gtid, bqual, remaining_s)

    def _begin_on(
        self, connection: Connection, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> MariaDBBranch:
        return MariaDBBranch(self, connection, gtid, bqual, remaining_s, self._idle.give)

    def xid(self, gtid: bytes, bqual: bytes) -> str:
        """Return the XID of a branch, formatted for use in XA statements."""
        gtrid, branch = gtrid_of(self.cluster, gtid), bqual_text(bqual)
        return f"X'{gtrid.encode().hex()}',X'{branch.encode().hex()}',{FORMAT_ID}"

    def insert_marker(self, connection: Connection, gtid: bytes, bqual: bytes) -> None:
        if self._has_markers:
            _execute(connection, f"INSERT INTO {self._markers} VALUES (X'{gtid.hex()}', X'{bqual.hex()}')")

    # -- recovery

    def prepared(self) -> list[PreparedBranch]:
        """Return the prepared branches on the server that belong to this resource and cluster."""
        return self._with_connection(partial(self._prepared_on, self.cluster))

    def _prepared_on(self, cluster: bytes, connection: Connection) -> list[PreparedBranch]:
        rows = _listing(connection, self._has_markers)
        found = []
        for format_id, gtrid_size, bqual_size, data in rows:
            if format_id != FORMAT_ID or len(data) != gtrid_size + bqual_size:
                continue
            text = bytes(data).decode("latin-1")
            gtid, bqual = parse_gtrid(cluster, text[:gtrid_size]), parse_bqual(text[gtrid_size:])
            if gtid is not None and bqual is not None and self.is_mine(bqual):
                found.append(PreparedBranch(gtid, bqual, f"{text[:gtrid_size]},{text[gtrid_size:]},{format_id}"))
        return sorted(found)

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        """
        Commit or roll back a prepared branch.

        Raises:
            ResourceBusy: The branch's connection is still open, or has just closed.
            pymysql.MySQLError: The database cannot be reached.
        """
        return self._with_connection(
            lambda connection: self._finish_from_elsewhere(connection, branch.gtid, branch.bqual, commit)
        )

    def _finish_from_elsewhere(self, connection: Connection, gtid: bytes, bqual: bytes, commit: bool) -> Finish:
        """Finish a branch that was prepared on another connection."""
        if self._has_markers:
            with contextlib.suppress(ResourceBusy):  # the marker is locked, so the branch is still open
                return Finish.found(self._was_committed(connection, gtid, bqual), commit)
        key, now = (gtid, bqual), time.monotonic()
        if _row(connection, "SELECT IS_USED_LOCK(%s)", (_lock_name(gtid, bqual),))[0] is not None:
            self._detached.pop(key, None)
            raise ResourceBusy("the branch's connection is still open")
        if len(self._detached) >= _DETACHED_MAX:
            self._detached.clear()
        if now - self._detached.setdefault(key, now) < _DETACHED_S:
            raise ResourceBusy("the branch's connection has just closed")
        finish = self.finish_on(connection, gtid, bqual, commit)
        if finish is Finish.DONE and self._has_markers and self._is_marked(connection, gtid, bqual) != commit:
            finish = Finish.HAZARD
        self._detached.pop(key, None)
        return finish

    def finish_on(self, connection: Connection, gtid: bytes, bqual: bytes, commit: bool) -> Finish:
        """
        Commit or roll back a prepared branch on `connection`.

        Unlike `finish`, this does not check that the connection which prepared the branch has closed.
        """
        try:
            _execute(connection, f"XA {'COMMIT' if commit else 'ROLLBACK'} {self.xid(gtid, bqual)}")
        except pymysql.MySQLError as exc:
            if _code(exc) != _NOTA:
                raise
            return Finish.found(self._was_committed(connection, gtid, bqual), commit)
        return Finish.DONE

    def _was_committed(self, connection: Connection, gtid: bytes, bqual: bytes) -> bool | None:
        """
        Use the marker table to determine whether a branch that the server does not recognise was committed.

        Return None if there is no proof either way.

        Raises:
            ResourceBusy: The branch is still open on another connection.
        """
        if not self._has_markers:
            if any((gtid, bqual) == (found.gtid, found.bqual) for found in self._prepared_on(self.cluster, connection)):
                raise ResourceBusy("the branch's connection is still open")
            return None
        if self._is_marked(connection, gtid, bqual):
            return True
        horizon, is_replica = _row(connection, f"SELECT MAX(bqual), @@read_only FROM {self._markers} WHERE gtid = ''")
        if is_replica:
            raise pymysql.OperationalError(
                ER.OPTION_PREVENTS_STATEMENT, "the server is read-only, so it may be a replica that lacks the branch"
            )
        # Before the horizon, the marker may have been pruned.
        return None if horizon is not None and gtid < horizon else False

    def _is_marked(self, connection: Connection, gtid: bytes, bqual: bytes) -> bool:
        """
        Return True if the marker table has a committed row for the branch.

        Raise `ResourceBusy` if the row is locked.
        """
        key = f"gtid = X'{gtid.hex()}' AND bqual = X'{bqual.hex()}'"
        try:
            row = _row(connection, f"SELECT 1 FROM {self._markers} WHERE {key} LOCK IN SHARE MODE NOWAIT")
        except pymysql.MySQLError as exc:
            if _code(exc) not in (_LOCK_WAIT, _DEADLOCK):
                raise
            raise ResourceBusy("the branch's connection is still open") from exc
        return row is not None

    # -- connections

    def _connect(self) -> Connection:
        if self._custom_connect is None:
            connection = pymysql_internals.connect(pymysql.connect, **self._parameters)
        else:
            connection = self._call_connect(self._custom_connect, self._parameters)
        try:
            with watching(self.fileno(connection), ANSWER_S):
                # XA START fails inside a transaction, and without autocommit any SELECT begins one.
                connection.autocommit(True)
                if self._configure is not None:
                    self._configure(connection)
                if not self._is_checked:
                    self._check(connection)
        except BaseException:
            self._close(connection)
            raise
        return connection

    def _close(self, connection: Connection) -> None:
        if connection.open:
            connection.close()

    def fileno(self, connection: Connection) -> int:
        return pymysql_internals.fileno(connection)


class MariaDBBranch(AdapterBranch[MariaDB, Connection]):
    """
    A transaction branch that runs as an XA transaction on one MariaDB connection.

    Args:
        give_back: Returns the connection to the resource's pool. None if the connection belongs to the application.
    """

    OPTIONS = ("cursorclass",)

    def __init__(
        self,
        resource: MariaDB,
        connection: Connection,
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
        give_back: Callable[[Connection], None] | None = None,
    ) -> None:
        super().__init__(resource, connection, gtid, bqual, remaining_s)
        self._give_back = give_back
        self._xid = resource.xid(gtid, bqual)
        self._lock = _lock_name(gtid, bqual)
        pymysql_internals.check_patches(connection)
        self._watch_socket(pymysql_internals.fileno(connection))
        try:
            self._begin()
        except BaseException:
            self._unwatch()
            raise
        self._statements = _StatementWatch(connection, self.has_written)

    def _begin(self) -> None:
        is_in_transaction, self._isolation, self._writes_before, *timeouts = _row(self.connection, _SESSION)
        if is_in_transaction:
            raise UsageError(
                f"a connection to {self.resource.name!r} is in a transaction of its own: "
                "commit or roll back before enlisting"
            )
        self._timeouts_before = before = _Timeouts(*timeouts)
        remaining_s = self._remaining_ms() / 1000
        whole_s = math.ceil(remaining_s)
        limited = _Timeouts(
            min(before.row_lock_s, whole_s),
            min(before.table_lock_s, whole_s),
            min(float(before.statement_s) or remaining_s, remaining_s),
            min(before.idle_s, whole_s),
        )
        try:
            self._set_session(limited, f"GET_LOCK('{self._lock}', 0)")
            _execute(self.connection, f"XA START {self._xid}")
        except BaseException:
            self._disconnect()  # the connection must not be reused with the branch's settings
            raise

    @property
    def is_connected(self) -> bool:
        return self.connection.open

    def detach(self) -> bool:
        """
        Take the socket away from the application's connection object, and keep it for this prepared branch.

        MariaDB ties a prepared branch to its connection for as long as that connection is open. Always return False, to
        indicate that the application's connection is no longer usable.
        """
        invariant(self.phase is Phase.PREPARED, "cannot detach: branch is %s", self.phase)
        self.connection = pymysql_internals.take_socket(self.connection)
        self._give_back = Connection.close  # not pooled, because it has the application's settings
        return False

    def has_snapshot(self) -> bool:
        # The server does not report this. Even an INSERT takes the snapshot if one of its triggers reads.
        return self._isolation == "REPEATABLE-READ" and self._statements.has_used_tables

    def count_writes(self) -> int:
        """Return the number of rows that the branch has tried to write, including those that it has rolled back."""
        return int(_row(self.connection, _WRITES)[0] - self._writes_before)

    def has_written(self) -> bool:
        try:
            return self.count_writes() != 0
        except pymysql.MySQLError:
            return True

    def keep_advisory_locks(self) -> bool:
        """Return False, because MariaDB has no advisory locks that belong to a transaction."""
        return False

    def prepare(self) -> Vote:
        if not self._end_statements(will_prepare=True):
            self._commit_unprepared(may_have_written=False)
            return Vote.READ_ONLY
        self.phase = Phase.PREPARING
        try:
            _execute(self.connection, f"XA PREPARE {self._xid}")
        except pymysql.MySQLError as exc:
            if _code(exc) not in _ROLLED_BACK:
                raise  # the branch may have been prepared
            self._rollback_unprepared()
            raise BranchFailed(f"{self.resource.name!r} refused to prepare: {_text(exc)}") from exc
        self.phase = Phase.PREPARED
        return Vote.YES

    def commit_one_phase(self) -> None:
        self._end_statements(will_prepare=False)
        self._commit_unprepared(may_have_written=True)

    def commit(self) -> None:
        if self.phase is not Phase.ENDED:
            invariant(self.phase is Phase.PREPARED, "cannot commit: branch is %s", self.phase)
            self._finish(True)

    def rollback(self) -> None:
        if self.phase is Phase.ACTIVE:
            self._rollback_unprepared()
        elif self.phase is not Phase.ENDED:
            self._finish(False)

    def abandon(self) -> None:
        """Close the connection if it belongs to the application. This rolls the branch back unless it is prepared."""
        if self.phase is not Phase.ENDED and self._give_back is None:
            self._disconnect()

    # -- the vote

    def _end_statements(self, *, will_prepare: bool) -> bool:
        """
        Run XA END. Return True if the branch must be prepared, in which case its marker row has been inserted.

        Raises:
            BranchFailed: A statement has failed, and the branch has been rolled back.
        """
        invariant(self.phase is Phase.ACTIVE, "cannot vote: branch is %s", self.phase)
        connection, name = self.connection, self.resource.name
        problem, cause = self._statements.problem(), self._statements.error
        self._statements.end()
        try:
            if problem is None:
                must_prepare = will_prepare and self.has_written()
                if must_prepare:
                    self.resource.insert_marker(connection, self.gtid, self.bqual)
                _execute(connection, f"XA END {self._xid}")
                return must_prepare
        except pymysql.MySQLError as exc:
            problem, cause = _text(exc), exc
        self._rollback_unprepared()
        raise BranchFailed(f"the branch in {name!r} was rolled back: {problem}") from cause

    def _commit_unprepared(self, *, may_have_written: bool) -> None:
        try:
            _execute(self.connection, f"XA COMMIT {self._xid} ONE PHASE")
        except pymysql.MySQLError as exc:
            self._rollback_unprepared()
            if may_have_written and _code(exc) not in _ROLLED_BACK:
                raise self._unknown(_text(exc)) from exc
            raise BranchFailed(f"{self.resource.name!r} did not commit: {_text(exc)}") from exc
        self._end()

    # -- the end

    def _finish(self, commit: bool) -> None:
        """Commit or roll back a branch that has been asked to prepare, even if the reply to that request was lost."""
        if self.phase is Phase.PREPARING:
            self._disconnect()  # this rolls the branch back unless it is prepared
        if self.connection.open:
            finish = self.resource.finish_on(self.connection, self.gtid, self.bqual, commit)
        else:
            finish = self.resource.finish(PreparedBranch(self.gtid, self.bqual, self._xid), commit)
        self._end_as(finish, commit)

    def _rollback_unprepared(self) -> None:
        """Roll back a branch that is not prepared. If that fails, close the connection, which has the same effect."""
        self._statements.end()
        try:
            # This fails if the branch is no longer active, and XA ROLLBACK is the next step either way.
            with contextlib.suppress(pymysql.MySQLError):
                _execute(self.connection, f"XA END {self._xid}")
            _execute(self.connection, f"XA ROLLBACK {self._xid}")
        except pymysql.MySQLError:
            self._disconnect()
        self._end()

    def _set_session(self, timeouts: _Timeouts, lock_call: str) -> None:
        _execute(
            self.connection,
            "SET innodb_lock_wait_timeout = %s, lock_wait_timeout = %s, max_statement_time = %s, wait_timeout = %s, "
            f"@coordlib = {lock_call}",
            tuple(timeouts),
        )

    def _disconnect(self) -> None:
        pymysql_internals.disconnect(self.connection)

    def _release(self) -> None:
        try:
            self._set_session(self._timeouts_before, f"RELEASE_LOCK('{self._lock}')")
        except pymysql.MySQLError:
            self._disconnect()
        finally:
            self._unwatch()
        if self._give_back is not None:
            self._restore_options()
            if self.connection.open:
                self._give_back(self.connection)


class _StatementWatch:
    """
    A monitor that intercepts the statements on a connection, in order to detect failures, table access and unlocks.

    Attributes:
        has_used_tables: Whether a statement may have read or written a table.
    """

    def __init__(self, connection: Connection, has_written: Callable[[], bool]) -> None:
        self.has_used_tables = False
        self._has_written = has_written
        self._has_lost_lock = False
        self._connection = connection
        self._query = connection.query
        self._failures = Failures(Dialect.MARIADB)
        pymysql_internals.intercept(connection, self._watched_query, self._watched_read)

    def end(self) -> None:
        pymysql_internals.stop_intercepting(self._connection)

    @property
    def error(self) -> Exception | None:
        return self._failures.error

    def problem(self) -> str | None:
        if not self._connection.open:
            return "its connection is lost"
        return self._failures.problem() or (RELEASED_EARLY if self._has_lost_lock else None)

    def _watched_query(self, sql: str | bytes, unbuffered: bool = False) -> int:
        text = sql.decode("latin-1") if isinstance(sql, bytes | bytearray) else sql
        self.has_used_tables = self.has_used_tables or may_use_tables(text, Dialect.MARIADB)
        if releases_advisory_lock(text, Dialect.MARIADB):
            self._has_lost_lock |= bool(describe(text, Dialect.MARIADB).effects & Effect.CHANGES) or self._has_written()
        try:
            result = _exchange(self._connection, self._query, sql, unbuffered)
        except pymysql.MySQLError as exc:
            if _code(exc) == _RMFAIL and _code(self.error) in _ROLLED_BACK:
                exc.args = (_code(self.error), f"an earlier error rolled back the transaction: {self.error}")
            elif _code(exc) == _RMFAIL:
                exc.args = (_RMFAIL, f"{_text(exc)}: {_RMFAIL_ADVICE}")
            self._failures.note(exc)
            raise
        self._failures.statement(text)
        return result

    def _watched_read(self, read: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        try:
            return _exchange(self._connection, read, *arguments, **options)
        except pymysql.MySQLError as exc:
            self._failures.note(exc)
            raise


def _lock_name(gtid: bytes, bqual: bytes) -> str:
    return "coordlib " + hashlib.sha256(gtid + bqual).hexdigest()[:40]


def _execute(connection: Connection, sql: str, parameters: Any = None) -> Cursor:
    """Run a statement with a plain cursor, even if the application has configured a different cursor class."""
    cursor = unwrap(connection).cursor(Cursor)
    _exchange(connection, cursor.execute, sql, parameters)
    return cursor


def _exchange(connection: Connection, send: Callable[..., int], *arguments: Any, **options: Any) -> int:
    """
    Call `send` to exchange a message with the server, and close the connection if the call is interrupted.

    Otherwise the next statement could read the reply to the interrupted one.
    """
    try:
        return send(*arguments, **options)
    except pymysql.MySQLError:
        raise
    except BaseException:
        if connection.open:
            connection.close()
        raise


def _row(connection: Connection, sql: str, parameters: Any = None) -> Any:
    return _execute(connection, sql, parameters).fetchone()


def _listing(connection: Connection, has_markers: bool) -> list[tuple[int, int, int, bytes]]:
    if has_markers:
        _prune(connection)
    rows = _execute(connection, "XA RECOVER").fetchall()
    return [
        (format_id, gtrid, bqual, data if isinstance(data, bytes) else data.encode("latin-1"))
        for format_id, gtrid, bqual, data in rows
    ]


def _prune(connection: Connection) -> None:
    """
    Delete old rows from the marker table.

    The cut-off time is stored in the table too, because a missing marker proves a rollback only for newer transactions.
    """
    oldest, newest = _row(connection, f"SELECT MIN(gtid), MAX(gtid) FROM {MARKER_TABLE} WHERE gtid > ''")
    if newest is None:
        return
    horizon = join_gtid(max(0, mint_ms_of(newest) - _MARKERS_KEPT_MS), 0, 0)
    if oldest >= horizon:
        return
    _execute(connection, f"INSERT IGNORE INTO {MARKER_TABLE} VALUES ('', %s)", (horizon,))
    _execute(connection, f"DELETE FROM {MARKER_TABLE} WHERE gtid = '' AND bqual < %s", (horizon,))
    # Without an exact limit, InnoDB would also lock the next row, which may belong to a prepared branch.
    old_rows = f"FROM {MARKER_TABLE} WHERE gtid > '' AND gtid < %s ORDER BY gtid LIMIT %s"
    count = _execute(connection, f"SELECT 1 {old_rows}", (horizon, _PRUNED_MAX)).rowcount
    _execute(connection, f"DELETE {old_rows}", (horizon, count))


def _code(error: BaseException | None) -> int:
    code = error.args[0] if error is not None and error.args else 0
    return code if isinstance(code, int) else 0


def _text(error: BaseException | None) -> str:
    return "" if error is None else str(error.args[1] if len(error.args) > 1 else error)
