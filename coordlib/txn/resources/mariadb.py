"""MariaDB 10.5 or later, through PyMySQL, with XA statements.

Traps, and how this adapter avoids them:

* A prepared branch belongs to its connection while that is open. From another connection, XA COMMIT answers "unknown
  XID", as it does for an ended branch. So each branch that wrote also inserts a row into the table `coordlib_tx`. A locking
  read of this row tells the state: present is committed, absent is rolled back, locked is still held.
* While a connection closes, there is a moment in which the server accepts XA COMMIT for its branch from another
  connection, answers OK, and does nothing. The branch keeps its locks, unlisted, until the server restarts (seen with
  10.11.19, in 1 of 300 commits right after a disconnection). So a branch holds a named lock (`GET_LOCK`), which the server
  frees when the connection closes. Other connections touch the branch some time after that, and check the row after OK.
* After a failed statement the transaction goes on. In this library an ignored error means a vote of NO. So the adapter
  watches the connection's results. A rollback to an earlier savepoint clears the error.
* The server does not tell whether a transaction wrote. So the adapter compares the session's counters of written rows.
* Statements, waits for locks and idle sessions end at the transaction's timeout. Otherwise a process that hangs or is cut
  off from the cluster would keep its prepared branch locked, as nobody else can end it. These are session settings, and
  the application's connection gets its old ones back.
* Before 10.5 the server rolls back a prepared branch when its connection closes, so older servers are refused. Tables
  without transactions (MyISAM, Aria) keep their changes even after a rollback.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import math
import re
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

from coordlib.errors import ConfigError, FlavourError, UsageError, invariant
from coordlib.txn.branches import (
    BranchFailed,
    BranchHeuristic,
    BranchUnknown,
    Enlistable,
    Finish,
    PreparedBranch,
    Vote,
)
from coordlib.txn.gtid import (
    FORMAT_ID,
    bqual_text,
    gtrid_of,
    join_gtid,
    mint_ms_of,
    parse_bqual,
    parse_gtrid,
    text_of,
)
from coordlib.txn.resources.common import (
    ATTEMPT_PAUSE_S,
    CONNECT_S,
    HAS_ENDED,
    BranchBase,
    Failures,
    IdleConnections,
    PooledResource,
    ResourceBusy,
    attempts,
    check_configure,
    error_of,
    missing_driver,
)
from coordlib.txn.resources.watchdog import GRACE_SECONDS, watchdog

try:
    import pymysql
except ImportError as exc:  # pragma: no cover - the test environment has it
    raise missing_driver(__name__, "PyMySQL", "mariadb") from exc
from pymysql.constants import ER
from pymysql.cursors import Cursor

__all__ = ["MARKER_TABLE", "MariaDB", "MariaDBBranch"]

if TYPE_CHECKING:
    _Connection = pymysql.connections.Connection[Any]  # generic only in its stubs
else:
    _Connection = pymysql.connections.Connection

MARKER_TABLE: Final = "coordlib_tx"

_VERSION_MIN: Final = (10, 5)
_NOTA: Final = 1397  # XAER_NOTA: no such XID, or it belongs to another connection
_RMFAIL: Final = 1399  # XAER_RMFAIL: the statement is not allowed in this state
_RMFAIL_ADVICE: Final = (
    "leave BEGIN, COMMIT and ROLLBACK to the block that enlisted the connection, and run statements that commit implicitly, "
    "such as CREATE, outside of it"
)
_LOCK_WAIT: Final = ER.LOCK_WAIT_TIMEOUT
_DEADLOCK: Final = ER.LOCK_DEADLOCK
_ROLLED_BACK: Final = (1402, 1613, 1614)  # XA_RBROLLBACK, XA_RBTIMEOUT, XA_RBDEADLOCK
_DENIED: Final = (ER.TABLEACCESS_DENIED_ERROR, ER.DBACCESS_DENIED_ERROR)
_CONFLICTS: Final = (_DEADLOCK, _LOCK_WAIT, *_ROLLED_BACK)

_DETACHED_S: Final = 0.5
"""Time from the end of a branch's connection until other connections may end the branch. The server needs microseconds."""

_DETACHED_MAX: Final = 10_000
_MARKERS_KEPT_MS: Final = 7 * 24 * 3600 * 1000
"""Longer than the log keeps an outcome. Later questions get HAZARD."""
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
    "SELECT GET_LOCK(%s, 0), @@in_transaction, @@tx_isolation, "
    "@@innodb_lock_wait_timeout, @@lock_wait_timeout, @@max_statement_time, @@wait_timeout"
)


class _Timeouts(NamedTuple):
    """Settings of a session, in seconds."""

    row_lock_s: int
    table_lock_s: int
    statement_s: float  # 0: none
    idle_s: int


class MariaDB(PooledResource[_Connection, "MariaDBBranch"], Enlistable[_Connection, _Connection]):
    """
    A MariaDB database as a resource. It keeps idle connections of its own, also for recovery.

    Args:
        name: The same on every node that reaches this database.
        connect: Makes a connection. Use it instead of `parameters`.
        configure: Called with each new connection.
        idle_max: Most idle connections to keep.
        has_markers: Whether branches that wrote leave a row in the table `coordlib_tx`. `open` creates it, if it has the
            privilege. Without the table, a branch that vanished is a HAZARD, and the outcome of a one-phase commit whose
            connection broke is unknown.
        is_durable: False accepts settings that may lose prepared branches at a power failure.
        parameters: For `pymysql.connect`, `database` among them. `connect_timeout` is 5 s by default.
    """

    def __init__(
        self,
        name: str,
        *,
        connect: Callable[[], _Connection] | None = None,
        configure: Callable[[_Connection], object] | None = None,
        idle_max: int = 8,
        has_markers: bool = True,
        is_durable: bool = True,
        **parameters: Any,
    ) -> None:
        super().__init__(name, pymysql, MariaDBBranch)
        if "autocommit" in parameters:
            raise UsageError(f"{name!r} does not take 'autocommit': the resource begins transactions itself")
        self._check_options(connect, parameters)
        check_configure(name, configure)
        self._parameters = parameters
        self._new = connect or (lambda: _dial(parameters))
        self._configure = configure
        self._has_markers = has_markers
        self._is_durable = is_durable
        self._idle: IdleConnections[_Connection] = IdleConnections(idle_max, self._close)
        self._detached: dict[
            tuple[bytes, bytes], float
        ] = {}  # when a branch was first seen without its connection

    def open(self, cluster: bytes) -> None:
        """
        Check that the database can prepare, and take over the prepared branches of `cluster` (`gtid.cluster_tag`).

        Raises:
            ConfigError: A setting or a privilege is wrong; the message names it.
            pymysql.OperationalError: The database cannot be reached.
        """
        connection = self._connect()
        try:
            self._check(connection)
        except BaseException:
            self._close(connection)
            raise
        self._cluster = cluster
        self._give(connection)

    def _check(self, connection: _Connection) -> None:
        version, flushes, database, is_replica = _row(
            connection, "SELECT VERSION(), @@innodb_flush_log_at_trx_commit, DATABASE(), @@read_only"
        )
        numbers = re.match(r"(?:5\.5\.5-)?(\d+)\.(\d+)", version)
        if "MariaDB" not in version or numbers is None:
            raise ConfigError(
                f"{self.name!r} is {version}: only MariaDB 10.5 or later is supported, not MySQL"
            )
        if (int(numbers[1]), int(numbers[2])) < _VERSION_MIN:
            raise ConfigError(
                f"{self.name!r} is MariaDB {version}, which rolls back a prepared branch when its connection closes: "
                "10.5 or later is needed"
            )
        if is_replica:
            raise ConfigError(
                f"{self.name!r} is read-only (read_only = ON), as a replica is: connect to the primary"
            )
        try:
            for verb in ("START", "END", "ROLLBACK"):
                _execute(connection, f"XA {verb} 'coordlib {connection.thread_id()}'")  # type: ignore[no-untyped-call]
        except pymysql.MySQLError as exc:
            raise ConfigError(
                f"{self.name!r} has no XA transactions, so it cannot prepare ({_text(exc)}). A server with Galera replication "
                "(wsrep_on = ON) never has them: use one without it, for example a primary with replicas"
            ) from exc
        if flushes not in (1, 3) and self._is_durable:
            raise ConfigError(
                f"{self.name!r} has innodb_flush_log_at_trx_commit = {flushes} and may lose prepared branches at a power "
                "failure: set it to 1, or pass is_durable=False for a test server"
            )
        if not self._has_markers:
            return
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

    def close(self) -> None:
        """Close the idle connections. Live branches keep theirs."""
        self._idle.clear()

    def is_conflict(self, error: BaseException) -> bool:
        """Whether the same transaction may succeed the next time: after a deadlock, or a wait that was too long."""
        found = error_of(pymysql.MySQLError, error)
        if found is not None and _code(found) == ER.SP_DOES_NOT_EXIST and found.__context__ is not None:
            # A deadlock also ends the savepoints. So the rollback to one fails, and hides the deadlock.
            return self.is_conflict(found.__context__)
        return _code(found) in _CONFLICTS

    # -- branches

    def enlist(
        self, connection: _Connection, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> MariaDBBranch:
        """
        Begin a branch on the application's connection. It is idle again when the branch has ended.

        Raises:
            UsageError: The connection is in a transaction.
            FlavourError: It is not a PyMySQL connection.
        """
        if not isinstance(connection, pymysql.connections.Connection):
            raise FlavourError(f"enlist() takes a pymysql Connection, got {type(connection).__name__}")
        self.check_bqual(bqual)
        return MariaDBBranch(self, connection, gtid, bqual, remaining_s)

    # -- recovery

    def prepared(self) -> list[PreparedBranch]:
        """List the branches of this resource and cluster that are prepared on the server."""
        cluster = self.cluster
        rows = self._with_connection(lambda connection: _listing(connection, self._has_markers))
        found = []
        for format_id, gtrid_size, bqual_size, data in rows:
            if format_id != FORMAT_ID or len(data) != gtrid_size + bqual_size:
                continue
            text = bytes(data).decode("latin-1")
            gtid, bqual = parse_gtrid(cluster, text[:gtrid_size]), parse_bqual(text[gtrid_size:])
            if gtid is not None and bqual is not None and self.is_mine(bqual):
                found.append(
                    PreparedBranch(gtid, bqual, f"{text[:gtrid_size]},{text[gtrid_size:]},{format_id}")
                )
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

    def _finish_from_elsewhere(
        self, connection: _Connection, gtid: bytes, bqual: bytes, commit: bool
    ) -> Finish:
        """Finish a branch that was prepared on another connection."""
        if self._has_markers:
            with contextlib.suppress(ResourceBusy):  # the row is locked: the branch is still prepared
                return self._how_it_ended(connection, gtid, bqual, commit)
        key, now = (gtid, bqual), time.monotonic()
        if _row(connection, "SELECT IS_USED_LOCK(%s)", (_lock_name(gtid, bqual),))[0] is not None:
            self._detached.pop(key, None)
            raise ResourceBusy("the branch's connection is still open")
        if len(self._detached) >= _DETACHED_MAX:
            self._detached.clear()
        if now - self._detached.setdefault(key, now) < _DETACHED_S:
            raise ResourceBusy("the branch's connection has just closed")
        finish = self._finish_on(connection, gtid, bqual, commit)
        if finish is Finish.DONE and self._has_markers and _is_marked(connection, gtid, bqual) is not commit:
            finish = Finish.HAZARD
        self._detached.pop(key, None)
        return finish

    def _finish_on(self, connection: _Connection, gtid: bytes, bqual: bytes, commit: bool) -> Finish:
        verb = "COMMIT" if commit else "ROLLBACK"
        try:
            _execute(connection, f"XA {verb} {self._xid(gtid, bqual)}")
        except pymysql.MySQLError as exc:
            if _code(exc) != _NOTA:
                raise
            return self._how_it_ended(connection, gtid, bqual, commit)
        return Finish.DONE

    def _how_it_ended(self, connection: _Connection, gtid: bytes, bqual: bytes, commit: bool) -> Finish:
        """
        Tell how a branch ended that this connection cannot see.

        Raises:
            ResourceBusy: It is still prepared, on another connection.
        """
        if not self._has_markers:
            if any((gtid, bqual) == (found.gtid, found.bqual) for found in self.prepared()):
                raise ResourceBusy("the branch's connection is still open")
            return Finish.HAZARD
        was_committed = _is_marked(connection, gtid, bqual)
        if not was_committed:
            horizon = _row(connection, f"SELECT MAX(bqual) FROM {MARKER_TABLE} WHERE gtid = ''")[0]
            if horizon is not None and gtid < horizon:
                return Finish.HAZARD  # its marker may have been pruned
        if was_committed:
            return Finish.ALREADY if commit else Finish.HEURISTIC_COMMIT
        return Finish.HEURISTIC_ROLLBACK if commit else Finish.ALREADY

    # -- connections

    def _xid(self, gtid: bytes, bqual: bytes) -> str:
        gtrid, branch = gtrid_of(self.cluster, gtid), bqual_text(bqual)
        return f"X'{gtrid.encode().hex()}',X'{branch.encode().hex()}',{FORMAT_ID}"

    def _connect(self) -> _Connection:
        connection = self._new()
        try:
            # XA START fails in a transaction, and without autocommit any SELECT begins one.
            connection.autocommit(True)
            if self._configure is not None:
                self._configure(connection)
        except BaseException:
            self._close(connection)
            raise
        return connection

    def _give(self, connection: _Connection) -> None:
        self._idle.give(connection)

    def _take(self) -> _Connection | None:
        return self._idle.take()

    def _close(self, connection: _Connection) -> None:
        if connection.open:
            connection.close()

    def _file(self, connection: _Connection) -> int:
        """
        Raises:
            pymysql.OperationalError: The connection is closed.
        """
        found = connection.__dict__.get("_sock")
        if found is None:
            raise pymysql.OperationalError(2006, "the connection is closed")
        file: int = found.fileno()
        return file


class MariaDBBranch(BranchBase[MariaDB, _Connection]):
    """A branch on one connection."""

    OPTIONS = ("cursorclass",)

    def __init__(
        self,
        resource: MariaDB,
        connection: _Connection,
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
        *,
        owns_connection: bool = False,
    ) -> None:
        # States: active; idle (after XA END), preparing, prepared, ended.
        super().__init__(resource, connection, gtid, bqual, remaining_s)
        self._owns_connection = owns_connection  # give it back to the resource at the end
        self._xid = resource._xid(gtid, bqual)
        self._lock = _lock_name(gtid, bqual)
        self._watched = watchdog.get().watch(resource._file(connection), remaining_s() + GRACE_SECONDS)
        try:
            self._begin()
        except BaseException:
            watchdog.get().unwatch(self._watched)
            raise

    def _begin(self) -> None:
        resource, connection, remaining_s = self.resource, self.connection, self._remaining_s
        is_locked, is_in_transaction, self._isolation, *timeouts = _row(connection, _SESSION, (self._lock,))
        if not is_locked:
            raise ResourceBusy(f"another connection to {resource.name!r} has a branch with this name")
        if is_in_transaction:
            _execute(connection, "DO RELEASE_LOCK(%s)", (self._lock,))
            raise UsageError(
                f"a connection to {resource.name!r} is in a transaction of its own: commit or roll back before enlisting"
            )
        self._timeouts_before = before = _Timeouts(*timeouts)
        left_s = max(1, math.ceil(remaining_s()))
        self._set_timeouts(
            _Timeouts(
                min(before.row_lock_s, left_s),
                min(before.table_lock_s, left_s),
                min(float(before.statement_s) or left_s, max(remaining_s(), 0.001)),
                min(before.idle_s, left_s),
            )
        )
        self._writes_before = _row(connection, _WRITES)[0]
        _execute(connection, f"XA START {self._xid}")
        self._watch = _StatementWatch(connection)

    @property
    def is_connected(self) -> bool:
        return self.connection.open

    def has_snapshot(self) -> bool:
        # The server does not tell it. Even an INSERT takes the snapshot, if a trigger reads.
        return self._isolation == "REPEATABLE-READ" and self._watch.has_used_tables

    def prepare(self) -> Vote:
        if not self._end_statements():
            self._commit_unprepared()
            return Vote.READ_ONLY
        self._state = "preparing"
        try:
            _execute(self.connection, f"XA PREPARE {self._xid}")
        except pymysql.MySQLError as exc:
            if not self.connection.open:
                raise  # it may be prepared
            self._state = "idle"
            self._rollback_unprepared()
            raise BranchFailed(f"{self.resource.name!r} refused to prepare: {_text(exc)}") from exc
        self._state = "prepared"
        return Vote.YES

    def commit_one_phase(self) -> None:
        has_written = self._end_statements()
        try:
            self._commit_unprepared()
        except pymysql.MySQLError as exc:
            if self.connection.open:
                self._rollback_unprepared()
                raise BranchFailed(f"{self.resource.name!r} did not commit: {_text(exc)}") from exc
            self._end()
            self._find_outcome(exc, has_written)

    def commit(self) -> None:
        if self._state == "ended":
            return
        invariant(self._state == "prepared", "cannot commit: branch is %s", self._state)
        self._finish(True)

    def rollback(self) -> None:
        if self._state in ("active", "idle"):
            self._rollback_unprepared()
        elif self._state != "ended":
            self._finish(False)

    def abandon(self) -> None:
        """See `Branch`. Closing rolls back, unless the branch is prepared."""
        if self._state != "ended" and not self._owns_connection:
            # Justification: after the public `close`, that of the application would raise.
            self.connection._force_close()  # type: ignore[attr-defined]

    # -- the vote

    def _end_statements(self) -> bool:
        """
        End the application's part of the branch, and insert the marker if it wrote. Return whether it wrote.

        Raises:
            BranchFailed: A statement had failed. The branch has rolled back.
        """
        invariant(self._state == "active", "cannot vote: branch is %s", self._state)
        connection, name = self.connection, self.resource.name
        problem, cause = self._watch.problem(), self._watch.error
        self._watch.end()
        try:
            if problem is None:
                has_written: bool = _row(connection, _WRITES)[0] != self._writes_before
                if has_written and self.resource._has_markers:
                    _execute(
                        connection, f"INSERT INTO {MARKER_TABLE} VALUES (%s, %s)", (self._gtid, self.bqual)
                    )
                _execute(connection, f"XA END {self._xid}")
                self._state = "idle"
                return has_written
        except pymysql.MySQLError as exc:
            problem, cause = _text(exc), exc
        self._rollback_unprepared()
        raise BranchFailed(f"the branch in {name!r} was rolled back: {problem}") from cause

    def _commit_unprepared(self) -> None:
        _execute(self.connection, f"XA COMMIT {self._xid} ONE PHASE")
        self._end()

    def _find_outcome(self, lost: pymysql.MySQLError, has_written: bool) -> None:
        """
        Find out whether a one-phase commit happened whose connection was lost. Return if it did.

        Raises:
            BranchFailed: It did not.
            BranchUnknown: The server cannot tell.
        """
        resource = self.resource
        if not has_written:
            raise BranchFailed(
                f"the connection to {resource.name!r} was lost; the branch had written nothing"
            ) from lost
        for _ in attempts(self._remaining_s()) if resource._has_markers else ():
            try:
                connection = resource._connect()
            except pymysql.MySQLError:
                time.sleep(ATTEMPT_PAUSE_S)
                continue
            try:
                was_committed = resource._watched(
                    connection, lambda connection: _is_marked(connection, self._gtid, self.bqual)
                )
            except (ResourceBusy, pymysql.MySQLError):
                time.sleep(ATTEMPT_PAUSE_S)
                continue
            finally:
                resource._close(connection)
            if was_committed:
                return
            raise BranchFailed(
                f"the connection to {resource.name!r} was lost; nothing was committed"
            ) from lost
        raise BranchUnknown(
            f"the connection to {resource.name!r} was lost during XA COMMIT, and the server does not tell whether it "
            f"committed; if it did, the table {MARKER_TABLE} has a row with gtid {text_of(self._gtid)}"
        ) from lost

    # -- the end

    def _finish(self, commit: bool) -> None:
        """End a branch that is prepared, or may be."""
        resource, connection = self.resource, self.connection
        if self._state == "preparing":
            resource._close(connection)  # rolls back, unless it is prepared already
        if connection.open:
            finish = resource._finish_on(connection, self._gtid, self.bqual, commit)
        else:
            finish = resource.finish(PreparedBranch(self._gtid, self.bqual, self._xid), commit)
        self._end()
        if finish not in (Finish.DONE, Finish.ALREADY):
            outcome = "commit" if commit else "rollback"
            raise BranchHeuristic(
                finish, f"{self._xid} in {resource.name!r}: the decision is {outcome}, found {finish.value}"
            )

    def _rollback_unprepared(self) -> None:
        """Roll back. If that fails, close the connection, which has the same effect."""
        self._watch.end()
        connection = self.connection
        if connection.open:
            try:
                if self._state == "active":
                    try:
                        _execute(connection, f"XA END {self._xid}")
                    except pymysql.MySQLError as exc:
                        if _code(exc) not in (*_ROLLED_BACK, _RMFAIL):  # these say: XA ROLLBACK is next
                            raise
                _execute(connection, f"XA ROLLBACK {self._xid}")
            except pymysql.MySQLError:
                self.resource._close(connection)
        self._end()

    def _set_timeouts(self, timeouts: _Timeouts, more: str = "", *parameters: str) -> None:
        _execute(
            self.connection,
            "SET innodb_lock_wait_timeout = %s, lock_wait_timeout = %s, max_statement_time = %s, wait_timeout = %s"
            + more,
            (*timeouts, *parameters),
        )

    def _end(self) -> None:
        self._state = "ended"
        self._watch.end()
        watchdog.get().unwatch(self._watched)
        if self.connection.open:
            try:
                self._set_timeouts(self._timeouts_before, ", @coordlib = RELEASE_LOCK(%s)", self._lock)
            except pymysql.MySQLError:
                self.resource._close(self.connection)
        if self._owns_connection:
            self._owns_connection = False
            if self.connection.open:
                self._restore_options()
                self.resource._give(_take_back(self.connection))
            self.connection.query = _refuse  # type: ignore[method-assign]


_WITHOUT_TABLES: Final = re.compile(r"\s*(?:SAVEPOINT|SET)\b[^(;]*$", re.IGNORECASE)


def _take_back(lent: _Connection) -> _Connection:
    """Move the socket to a new object, for the pool. The application may have kept the old one, or its cursors."""
    connection = copy.copy(lent)
    vars(lent).update(_sock=None, _rfile=None)
    return connection


def _refuse(sql: str | bytes, unbuffered: bool = False) -> NoReturn:
    raise pymysql.ProgrammingError(HAS_ENDED)


def _refuse_to_reconnect(sock: object = None) -> NoReturn:
    """For `ping(reconnect=True)`. On a new connection, each statement would commit at once."""
    raise pymysql.OperationalError(
        2006, "the connection is lost with its transaction, so it cannot reconnect"
    )


class _StatementWatch:
    """
    Sees each statement of a connection and its result.

    Attributes:
        has_used_tables: Whether a statement may have read or written a table.
    """

    def __init__(self, connection: _Connection) -> None:
        self.has_used_tables = False
        self._connection = connection
        self._query = connection.query
        self._next_result = connection.next_result
        self._failures = Failures()
        connection.query = self._watched_query  # type: ignore[method-assign]
        connection.next_result = self._watched_next_result  # type: ignore[method-assign]
        connection.connect = _refuse_to_reconnect  # type: ignore[method-assign]

    def end(self) -> None:
        """Restore the connection's own methods."""
        for name in ("query", "next_result", "connect"):
            self._connection.__dict__.pop(name, None)

    @property
    def error(self) -> Exception | None:
        return self._failures.error

    def problem(self) -> str | None:
        return self._failures.problem() if self._connection.open else "its connection is lost"

    def _watched_query(self, sql: str | bytes, unbuffered: bool = False) -> int:
        text = sql.decode("latin-1") if isinstance(sql, bytes | bytearray) else sql
        self.has_used_tables = self.has_used_tables or not _WITHOUT_TABLES.match(text)
        try:
            result = _exchange(self._connection, self._query, sql, unbuffered)
        except pymysql.MySQLError as exc:
            if _code(exc) == _RMFAIL:
                exc.args = (_RMFAIL, f"{_text(exc)}: {_RMFAIL_ADVICE}")
            self._failures.note(exc)
            raise
        self._failures.statement(text)
        return result

    def _watched_next_result(self, unbuffered: bool = False) -> int:
        try:
            return _exchange(self._connection, self._next_result, unbuffered)
        except pymysql.MySQLError as exc:
            self._failures.note(exc)
            raise


def _dial(parameters: dict[str, Any]) -> _Connection:
    # PyMySQL's connect_timeout does not cover the server's greeting. Its read_timeout does, but must not limit statements.
    timeout_s = parameters.get("connect_timeout", CONNECT_S)
    timeouts = {"connect_timeout": timeout_s, "read_timeout": timeout_s}
    connection = pymysql.connect(**{**timeouts, **parameters})
    if "read_timeout" not in parameters:
        connection.__dict__["_read_timeout"] = None
    return connection


def _lock_name(gtid: bytes, bqual: bytes) -> str:
    return "coordlib " + hashlib.sha256(gtid + bqual).hexdigest()[:40]


def _execute(connection: _Connection, sql: str, parameters: Any = None) -> Cursor:
    """Run a statement with a plain cursor, even if the application has set another class."""
    cursor = connection.cursor(Cursor)
    _exchange(connection, cursor.execute, sql, parameters)
    return cursor


def _exchange(connection: _Connection, send: Callable[..., int], *arguments: Any) -> int:
    """Send a statement, and read its answer. An interrupt closes the connection: the next statement would get this answer."""
    try:
        return send(*arguments)
    except pymysql.MySQLError:
        raise
    except BaseException:
        if connection.open:
            connection.close()
        raise


def _row(connection: _Connection, sql: str, parameters: Any = None) -> Any:
    return _execute(connection, sql, parameters).fetchone()


def _is_marked(connection: _Connection, gtid: bytes, bqual: bytes) -> bool:
    """
    Return whether a branch has left its marker, that is, has committed.

    Raises:
        ResourceBusy: The row is locked: the branch has not ended.
    """
    sql = f"SELECT 1 FROM {MARKER_TABLE} WHERE gtid = %s AND bqual = %s LOCK IN SHARE MODE NOWAIT"
    try:
        return _row(connection, sql, (gtid, bqual)) is not None
    except pymysql.MySQLError as exc:
        if _code(exc) not in (_LOCK_WAIT, _DEADLOCK):
            raise
        raise ResourceBusy("the branch's connection is still open") from exc


def _listing(connection: _Connection, has_markers: bool) -> list[tuple[int, int, int, bytes]]:
    if has_markers:
        _prune(connection)
    rows = _execute(connection, "XA RECOVER").fetchall()
    return [
        (format_id, gtrid, bqual, data if isinstance(data, bytes) else data.encode("latin-1"))
        for format_id, gtrid, bqual, data in rows
    ]


def _prune(connection: _Connection) -> None:
    """Remove old markers, and store the horizon: for older branches a missing marker proves nothing."""
    oldest, newest = _row(connection, f"SELECT MIN(gtid), MAX(gtid) FROM {MARKER_TABLE} WHERE gtid > ''")
    if newest is None:
        return
    horizon = join_gtid(max(0, mint_ms_of(newest) - _MARKERS_KEPT_MS), 0, 0)
    if oldest >= horizon:
        return
    _execute(connection, f"INSERT IGNORE INTO {MARKER_TABLE} VALUES ('', %s)", (horizon,))
    _execute(connection, f"DELETE FROM {MARKER_TABLE} WHERE gtid = '' AND bqual < %s", (horizon,))
    _execute(
        connection,
        f"DELETE FROM {MARKER_TABLE} WHERE gtid > '' AND gtid < %s ORDER BY gtid LIMIT {_PRUNED_MAX}",
        (horizon,),
    )


def _code(error: BaseException | None) -> int:
    code = error.args[0] if error is not None and error.args else 0
    return code if isinstance(code, int) else 0


def _text(error: BaseException | None) -> str:
    return "" if error is None else str(error.args[1] if len(error.args) > 1 else error)
