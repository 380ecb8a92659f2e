"""
Two-phase commit on MariaDB 10.5 or later and MySQL 8.0.30 or later.

A branch runs between XA START and XA END. It then votes with XA PREPARE, or else rolls back. Once the outcome has been
decided, it is finished with XA COMMIT or XA ROLLBACK. Its name in these statements, the *XID*, consists of the gtid and
the bqual. A *session* is the server's side of one connection.

`MariaDB` stands for the database. It checks the server, begins branches, and finishes the prepared branches that a
failed process has left behind. `MariaDBBranch` runs one branch on its connection. `ServerKind` has the SQL and the
behaviour in which MariaDB and MySQL differ.

The server does not remember how a finished branch ended. So each branch inserts a row, its *marker*, before it
prepares. If the marker exists afterwards, the branch was committed (see `markers`).

A replica has copies of the primary's prepared branches, and MySQL finishes those on request even if it is read-only. A
connection can outlive a switchover, so a branch is listed or finished only while its server is writable. See
`MariaDB.on_primary`.

Older versions of MariaDB are refused, because they roll back a prepared branch when its connection closes. Tables
without transactions (MyISAM, Aria) keep their changes even after a rollback.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import math
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple, TypeAlias

from coordlib.credentials import hides_credentials
from coordlib.databases.base import AdapterBranch, Phase, check_configure, explain_repeatable_read
from coordlib.databases.mariadb import drivers, error_codes
from coordlib.databases.mariadb.drivers import session_of
from coordlib.databases.mariadb.killer import Killer
from coordlib.databases.mariadb.markers import MarkerTable, ensure_marker_table
from coordlib.databases.mariadb.servers import ServerKind, kind_of
from coordlib.databases.mariadb.session import ServerSession, code_of, message_of
from coordlib.databases.mariadb.statement_watch import StatementWatch
from coordlib.databases.pools import ANSWER_S, CONNECTIONS_MAX, PooledResource, ReadOnlyServer
from coordlib.databases.watchdog import watching
from coordlib.errors import ConfigError, UsageError, invariant
from coordlib.sql.lexer import Dialect
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import BranchFailed, Finish, PreparedBranch, ResourceBusy, Vote
from coordlib.txn.gtid import FORMAT_ID, BranchName, bqual_text, gtrid_of, parse_bqual, parse_gtrid
from coordlib.txn.orms import DatabaseName
from coordlib.txn.refusals import RefusedConfigError

__all__ = ["MariaDB", "MariaDBBranch", "MySQL", "OnePhaseMariaDB", "OrmMariaDB"]

log = logging.getLogger("coordlib")

Connection: TypeAlias = Any
"""A connection of PyMySQL or mysqlclient."""

_DEFAULT_DRIVER: Final = drivers.import_driver()

_WAIT_AFTER_CLOSE_S: Final = 0.5
"""
How long to wait after a branch's connection closes before finishing it on another.

This avoids the moment in which MariaDB would ignore XA COMMIT. That lasts only microseconds, so the margin is wide.
"""

_CLOSE_TIMES_MAX: Final = 10_000
"""The maximum size of `MariaDB._closed_since`. At this limit it is emptied, so that each branch's wait begins again."""

_FAIL_IF_READ_ONLY: Final = "transaction_isolation = IF(@@read_only, NULL, @@transaction_isolation)"
"""An assignment that changes nothing on a writable MySQL server, and is invalid on a read-only one."""


class _Timeouts(NamedTuple):
    """The timeout settings of a session."""

    row_lock_s: int
    table_lock_s: int
    statement: float  # in the server's unit; 0 means no timeout
    idle_s: int

    def limited_to(self, remaining_ms: int, kind: ServerKind) -> _Timeouts:
        """Return these timeouts, with each one that is longer than `remaining_ms` lowered to that."""
        remaining_s = math.ceil(remaining_ms / 1000)
        statement_limit = kind.statement_timeout(remaining_ms)
        return _Timeouts(
            row_lock_s=min(self.row_lock_s, remaining_s),
            table_lock_s=min(self.table_lock_s, remaining_s),
            statement=min(self.statement, statement_limit) if self.statement else statement_limit,
            idle_s=min(self.idle_s, remaining_s),
        )


class MariaDB(PooledResource[Connection, "MariaDBBranch"]):
    """
    A MariaDB database that can take part in transactions.

    The resource keeps its own pool of connections, which recovery also uses::

        stock = cluster.resource(MariaDB("stock", host="db", user="shop", database="shop"))
        with cluster.transaction() as tx, tx.enlist(stock).cursor() as cursor:
            cursor.execute("UPDATE stock SET pieces = pieces - 1")

    Args:
        name: The name of the resource, which must be the same in every process that uses this database.
        connect: A function that returns a new connection, as an alternative to `parameters`. It may use PyMySQL or
            mysqlclient, and runs on another thread.
        configure: Called with each new connection.
        connections_max: The maximum number of connections that the transactions of this process use at once. Beyond
            that, `enlist` waits, and raises `WaitTimeout` at the transaction's timeout. Recovery may use up to 8 more.
        idle_max: The maximum number of idle connections to keep.
        has_markers: Whether prepared branches leave a row in the table `coordlib_tx`, which is created on first use if
            the user has the privilege. Without the table, the outcome of a prepared branch that has vanished is unknown
            (HAZARD).
        is_durable: Pass False to accept server settings that could lose prepared branches in a power failure.
        parameters: The arguments for `pymysql.connect`, including `database`. If PyMySQL is not installed, they go to
            mysqlclient. `connect_timeout` is 5 s by default, and also applies to `connect`.
    """

    PREPARES: ClassVar[bool] = True
    """Whether branches may be asked to prepare, in which case the server's settings must make that safe."""

    @hides_credentials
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
        super().__init__(name, _DEFAULT_DRIVER.OperationalError, idle_max, connections_max)
        self._check_parameters(connect, parameters)
        check_configure(name, configure)
        if connect is None:
            drivers.check_patches(_DEFAULT_DRIVER.__name__)

        # The configuration
        self._parameters = parameters
        self._custom_connect = connect
        self._configure = configure
        self._has_markers = has_markers
        self._is_durable = is_durable

        # The results of `_check_server`, which runs on the first new connection
        self._is_checked = False
        self._kind: ServerKind  # MariaDB or MySQL
        self._markers: MarkerTable  # only if `_has_markers`

        # For each (gtid, bqual) that is waiting to be finished, the time when its connection was first found closed.
        self._closed_since: dict[tuple[bytes, bytes], float] = {}

    def open(self, cluster: bytes) -> None:
        super().open(cluster)
        self._idle.clear()  # new connections run the checks
        self._is_checked = False

    # -- checking the server

    def _check_server(self, session: ServerSession) -> None:
        """Raise `ConfigError` unless the server can prepare branches, and create the marker table if it is missing."""
        version, database, connection_id = session.row("SELECT VERSION(), DATABASE(), CONNECTION_ID()")
        if not (isinstance(version, str) and isinstance(connection_id, int)):
            raise ConfigError(
                f"the connections to {self.name!r} do not decode text and integers: remove use_unicode=False, "
                "and base any conv=... on the driver's own conversions"
            )
        self._kind = kind_of(self.name, version)
        self._require_primary(session)
        self._check_xa(session, connection_id)
        if self.PREPARES:
            problems = list(self._kind.problems(session, self._is_durable))
            if problems:
                raise ConfigError(f"{self.name!r} " + ". It also ".join(problems))
        if self._has_markers:
            table_name = ensure_marker_table(session, self.name, database)
            self._markers = MarkerTable(table_name, self._kind.SHARE)
        self._is_checked = True

    def _require_primary(self, session: ServerSession) -> None:
        """Raise `ReadOnlyServer` unless the server is writable at this moment."""
        (is_read_only,) = session.row("SELECT @@read_only")
        if is_read_only:
            raise _read_only_error(self.name)

    def _check_xa(self, session: ServerSession, connection_id: int) -> None:
        """Run an empty XA transaction, and raise `ConfigError` if the server refuses it."""
        try:
            for verb in ("START", "END", "ROLLBACK"):
                session.execute(f"XA {verb} 'coordlib {connection_id}'")
        except session.Error as exc:
            if not session.is_open:
                raise
            raise ConfigError(
                f"{self.name!r} has no XA transactions, so it cannot prepare ({message_of(exc)}). A server with Galera "
                "replication (wsrep_on = ON) never has them: use one without it, for example a primary with replicas"
            ) from exc

    def _checked_kind(self) -> ServerKind:
        """Return the kind of the server, and check the server first if no connection has done so yet."""
        if not self._is_checked:
            self._with_connection(lambda _: None)  # connecting runs the checks
        return self._kind

    # -- classifying errors

    def is_timeout(self, error: BaseException) -> bool:
        """Return True if `error` is one that a transaction's timeout can cause, such as a lost connection."""
        # The drivers raise InterfaceError when a closed connection is used, but each has its own class of that name.
        is_closed = type(error).__name__ == "InterfaceError"
        return drivers.is_from_driver(error) and (is_closed or code_of(error) in error_codes.TIMEOUTS)

    def is_conflict(self, error: BaseException) -> bool:
        """Return True if `error` is a deadlock or a lock wait timeout, after which a retry may succeed."""
        driver_error: BaseException | None = error
        while driver_error is not None and not drivers.is_from_driver(driver_error):
            driver_error = driver_error.__cause__
        if driver_error is None:
            return False
        code = code_of(driver_error)
        if code == error_codes.NO_SUCH_SAVEPOINT and driver_error.__context__ is not None:
            # A deadlock also removes the savepoints. If the code that handles it rolls back to a savepoint, that fails
            # too, and the deadlock is only the context of the second error.
            return self.is_conflict(driver_error.__context__)
        return code in error_codes.CONFLICTS

    # -- inspecting an ORM's connection before a branch takes it over

    def is_in_transaction(self, connection: Connection) -> bool:
        return self._checked_kind().is_in_transaction(session_of(connection))

    def may_have_snapshot(self, connection: Connection) -> bool:
        """Return True if the connection is in a transaction whose isolation level is not READ COMMITTED."""
        return self._isolation_of(connection) != "READ-COMMITTED" and self.is_in_transaction(connection)

    def has_read_locks(self, connection: Connection) -> bool:
        """Return True if the connection is in a transaction at SERIALIZABLE, where every read locks its rows."""
        return self._isolation_of(connection) == "SERIALIZABLE" and self.is_in_transaction(connection)

    def _isolation_of(self, connection: Connection) -> object:
        (isolation,) = session_of(connection).row(f"SELECT @@{self._checked_kind().ISOLATION}")
        return isolation

    # -- branches

    def check_isolation(self, level: str) -> None:
        """Accept every isolation level. A subclass raises `ConfigError` for a level at which no branch may begin."""

    def enlist(
        self, connection: Connection, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> MariaDBBranch:
        """
        Begin a branch on the application's connection, which is idle again when the branch has ended.

        Raises:
            UsageError: The connection is in a transaction.
            FlavourError: It is not a connection of PyMySQL or mysqlclient.
        """
        self.check_bqual(bqual)
        return MariaDBBranch(self, self._checked_kind(), connection, gtid, bqual, remaining_s)

    def _begin_on(
        self, connection: Connection, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> MariaDBBranch:
        return MariaDBBranch(self, self._kind, connection, gtid, bqual, remaining_s, self._idle.give)

    def _begin_on_new(
        self, connection: Connection, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> MariaDBBranch:
        return MariaDBBranch(self, self._kind, connection, gtid, bqual, remaining_s, self._idle.give, is_new=True)

    def xid(self, gtid: bytes, bqual: bytes) -> str:
        """Return the XID of a branch, formatted for use in XA statements."""
        gtrid = gtrid_of(self.cluster, gtid)  # XA's name for the transaction's part of an XID
        branch = bqual_text(bqual)
        return f"X'{gtrid.encode().hex()}',X'{branch.encode().hex()}',{FORMAT_ID}"

    def insert_marker(self, session: ServerSession, gtid: bytes, bqual: bytes) -> None:
        if self._has_markers:
            self._markers.insert(session, gtid, bqual)

    def kill(self, lock: str) -> None:
        """
        End the session that holds `lock`, which is a branch's connection lock. Do nothing if the lock is free.

        The session is found by its lock and not by a stored id, because after a restart or a failover that id could
        belong to another session.
        """

        def kill_holder(connection: Connection) -> None:
            session = session_of(connection)
            holder = _holder_of(session, lock)
            if holder is not None:
                session.execute(f"KILL {holder}")

        try:
            self._with_connection(kill_holder)
        except Exception as error:
            if code_of(error) != error_codes.NO_SUCH_SESSION:
                message = "a session in %r could not be ended, so it keeps its rows until its statement finishes: %s"
                log.warning(message, self.name, error, extra={"event": "transaction.cleanup-failed"})

    # -- recovery

    def prepared(self) -> list[PreparedBranch]:
        """Return the prepared branches on the server that belong to this resource and cluster."""
        cluster = self.cluster
        return self._with_connection(lambda connection: self._prune_and_list(cluster, session_of(connection)))

    def _prune_and_list(self, cluster: bytes, session: ServerSession) -> list[PreparedBranch]:
        """Return the result of `prepared`. Recovery calls that regularly, so it is the time to delete old markers."""
        self._require_primary(session)
        if self._has_markers:
            self._markers.prune(session)
        branches = []
        for xid in self._kind.recover(session):
            if xid.format_id != FORMAT_ID or len(xid.data) != xid.gtrid_size + xid.bqual_size:
                continue  # coordlib has not created this XID
            text = bytes(xid.data).decode("latin-1")
            gtrid_part = text[: xid.gtrid_size]
            bqual_part = text[xid.gtrid_size :]
            gtid = parse_gtrid(cluster, gtrid_part)
            bqual = parse_bqual(bqual_part)
            if gtid is not None and bqual is not None and self.is_mine(bqual):
                branches.append(PreparedBranch(gtid, bqual, f"{gtrid_part},{bqual_part},{xid.format_id}"))
        return sorted(branches)

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        """
        Commit or roll back a prepared branch on the primary.

        Raises:
            ResourceBusy: The branch's connection is still open, or has just closed.
            ConfigError: The server is read-only. Another attempt is safe, and will use a new connection.
            Exception: The driver's error if the database cannot be reached.
        """

        def finish_on_primary(connection: Connection) -> Finish:
            session = session_of(connection)
            with self.on_primary(session):
                return self._finish_from_elsewhere(session, branch.gtid, branch.bqual, commit)

        return self._with_connection(finish_on_primary)

    @contextlib.contextmanager
    def on_primary(self, session: ServerSession) -> Iterator[None]:
        """
        Raise `ReadOnlyServer` unless the server is writable both before and after a block that finishes a branch.

        The first check keeps the statement away from a replica, where it would break replication. But a whole
        switchover can happen while the statement is on its way. The branch would then still be prepared on the new
        primary, and if it counted as finished, recovery would take it for a duplicate request and roll it back. If the
        server is still writable afterwards, its replica receives the statement, because a switchover makes the primary
        read-only before it waits for the replica.
        """
        self._require_primary(session)
        yield
        self._require_primary(session)

    def _finish_from_elsewhere(self, session: ServerSession, gtid: bytes, bqual: bytes, commit: bool) -> Finish:
        """
        Finish a branch that was prepared on another connection.

        MariaDB ties the branch to that connection for as long as it is open. While it closes, there is a moment in
        which the server accepts XA COMMIT from another connection, answers OK, and does nothing. The branch then keeps
        its locks, unlisted, until the server restarts (seen with 10.11.19, in 1 of 300 commits right after a
        disconnection). So this waits until the connection has been closed for a while, and checks the result.
        """
        if self._kind.DETACHES:  # on MySQL, a prepared branch belongs to no connection, so no precautions are needed
            return self.finish_on(session, gtid, bqual, commit)
        if self._has_markers:
            # If the branch has already ended, its marker shows how. Otherwise the marker is locked, which raises
            # `ResourceBusy`, and the branch still has to be finished below.
            with contextlib.suppress(ResourceBusy):
                was_committed = self._markers.was_committed(session, gtid, bqual)
                return Finish.found(was_committed, commit)  # compares the outcome with the decision
        self._check_connection_closed(session, gtid, bqual)
        finish = self.finish_on(session, gtid, bqual, commit)
        if finish is Finish.DONE and self._has_markers:
            # MariaDB can answer OK without doing anything, so check that the marker agrees with the decision.
            has_marker = self._markers.has_marker(session, gtid, bqual)
            if has_marker != commit:
                finish = Finish.HAZARD
        self._closed_since.pop((gtid, bqual), None)
        return finish

    def _check_connection_closed(self, session: ServerSession, gtid: bytes, bqual: bytes) -> None:
        """Raise `ResourceBusy` unless the branch's connection was found closed at least `_WAIT_AFTER_CLOSE_S` ago."""
        key = (gtid, bqual)
        now = time.monotonic()
        if _holder_of(session, _connection_lock_name(gtid, bqual)) is not None:
            self._closed_since.pop(key, None)
            raise ResourceBusy("the branch's connection is still open")
        if len(self._closed_since) >= _CLOSE_TIMES_MAX:
            self._closed_since.clear()
        closed_since = self._closed_since.setdefault(key, now)
        if now - closed_since < _WAIT_AFTER_CLOSE_S:
            raise ResourceBusy("the branch's connection has just closed")

    def finish_on(self, session: ServerSession, gtid: bytes, bqual: bytes, commit: bool) -> Finish:
        """
        Commit or roll back a prepared branch in `session`.

        Unlike `finish`, this checks neither the server, nor that the connection which prepared the branch has closed.
        """
        verb = "COMMIT" if commit else "ROLLBACK"
        try:
            session.execute(f"XA {verb} {self.xid(gtid, bqual)}")
        except session.Error as exc:
            if code_of(exc) != error_codes.XAER_NOTA:
                raise
            # The XID is unknown, because the branch has already ended or still belongs to another connection.
            try:
                return Finish.found(self._outcome_of_unknown_xid(session, gtid, bqual), commit)
            finally:
                with contextlib.suppress(session.Error):
                    session.execute("ROLLBACK")  # without autocommit, reading the marker has begun a transaction
        return Finish.DONE

    def _outcome_of_unknown_xid(self, session: ServerSession, gtid: bytes, bqual: bytes) -> bool | None:
        """
        Return whether a branch whose XID is unknown to `session` was committed, or None if there is no proof.

        Raises:
            ResourceBusy: The branch is still open on another connection.
        """
        if not self._has_markers:
            # Without markers, the server's list can only show that the branch still exists on another connection.
            prepared = self._prune_and_list(self.cluster, session)
            if any(branch.gtid == gtid and branch.bqual == bqual for branch in prepared):
                raise ResourceBusy("the branch's connection is still open")
            return None
        return self._markers.was_committed(session, gtid, bqual)

    # -- connections

    def _connect(self) -> Connection:
        if self._custom_connect is None:
            connection = drivers.connect(_DEFAULT_DRIVER.__name__, _DEFAULT_DRIVER.connect, **self._parameters)
        else:
            connection = self._call_connect(self._custom_connect, self._parameters)
        session = session_of(connection)
        # The application's `connect` may use a driver other than `_DEFAULT_DRIVER`, so take the class from the
        # connection.
        self._lost_error_class = session.connection.OperationalError
        try:
            with watching(session.descriptor, ANSWER_S):
                # XA START fails inside a transaction, and without autocommit any SELECT begins one.
                connection.autocommit(True)
                if self._configure is not None:
                    self._configure(connection)
                if not self._is_checked:
                    self._check_server(session)
        except BaseException:
            self._close(connection)
            raise
        return connection

    def _close(self, connection: Connection) -> None:
        if connection.open:
            connection.close()

    def fileno(self, connection: Connection) -> int:
        return session_of(connection).descriptor


class MySQL(MariaDB):
    """
    A MySQL database, of version 8.0.30 or later, that can take part in transactions.

    For example::

        stock = cluster.resource(MySQL("stock", host="db", user="shop", database="shop"))
        with cluster.transaction() as tx, tx.enlist(stock).cursor() as cursor:
            cursor.execute("UPDATE stock SET pieces = pieces - 1")

    It takes the same arguments as `MariaDB`, and both classes detect which server they are connected to. The user needs
    the privilege `XA_RECOVER_ADMIN`. If that is missing or a setting is unsafe, the first use raises `ConfigError` with
    the statement that fixes it.
    """


class OnePhaseMariaDB(MariaDB):
    """
    A resource whose branches never prepare, so that it needs no special settings or privileges.

    Projections use it to apply each batch of events to their tables in one database transaction.
    """

    PREPARES = False


class OrmMariaDB(MariaDB):
    """
    The adapter behind an ORM's resource, which refuses to begin a branch at REPEATABLE READ.

    An application expects its ORM's commit or rollback to end the snapshot, but in a branch they only use savepoints.
    A get-or-create that has lost a race would therefore not find the winner's row. No other level keeps a snapshot: at
    SERIALIZABLE, every read locks the latest rows.

    Args:
        isolation_remedy: A sentence that says how to select READ COMMITTED in this ORM.
    """

    def __init__(self, name: str, isolation_remedy: str, **options: Any) -> None:
        super().__init__(name, **options)
        self._isolation_remedy = isolation_remedy

    def check_isolation(self, level: str) -> None:
        if level == "REPEATABLE-READ":
            raise RefusedConfigError(
                explain_repeatable_read(self.name, self._isolation_remedy), reason="isolation-level"
            )


class MariaDBBranch(AdapterBranch[MariaDB, Connection]):
    """
    A transaction branch that runs as an XA transaction on one connection.

    The commit protocol calls either `commit_one_phase`, or `prepare` followed by `commit`. It calls `rollback` to
    abort. Once the branch has ended, the base class calls `_release_connection`, which restores the connection.

    The branch holds a named lock (`GET_LOCK`), its *connection lock*. The server frees that when the connection closes,
    so other connections can tell from it whether the branch's session still exists, and which one it is.

    A process that hangs would keep its rows locked. So the branch makes the server end statements, lock waits and idle
    sessions at the transaction's timeout. If the server itself stops answering, the `watchdog` shuts the socket down.

    Args:
        give_back: Returns the connection to the resource's pool. None if the connection belongs to the application.
        is_new: Whether the resource has just opened the connection. On a read-only server, it may then still read.
    """

    OPTIONS = ("cursorclass",)  # the connection attributes that are restored before it returns to the pool

    def __init__(
        self,
        resource: MariaDB,
        kind: ServerKind,
        connection: Connection,
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
        give_back: Callable[[Connection], None] | None = None,
        *,
        is_new: bool = False,
    ) -> None:
        super().__init__(resource, connection, gtid, bqual, remaining_s)
        self._give_back = give_back
        self._xid = resource.xid(gtid, bqual)
        self._connection_lock = _connection_lock_name(gtid, bqual)
        self._kind = kind
        self._is_detached = False  # only on MySQL: whether `detach` has left the connection to the application
        self._is_restored = False  # whether the session has its own timeouts again, and has released the lock
        self._session = session_of(connection)
        self._session.check_driver()
        self._watch_socket(self._session.descriptor)
        try:
            self._start_xa(is_new=is_new)
        except BaseException:
            self._cancel_timer()  # undoes `_watch_socket`
            raise
        self._statements = StatementWatch(self._session, self.has_written)
        self._killer: Killer | None = None
        if not kind.LIMITS_WRITES:
            # MySQL's statement timeout does not apply to writes, so a timer kills the session at the deadline instead.
            self._killer = Killer(partial(resource.kill, self._connection_lock), remaining_s())

    def _start_xa(self, *, is_new: bool) -> None:
        """Check the session's settings, run XA START, limit the session's timeouts, and take the connection lock."""
        kind = self._kind
        session = self._session
        name = self.resource.name
        self._isolation, database, is_read_only, writes_before, can_prepare, *timeouts = session.row(
            f"SELECT @@{kind.ISOLATION}, DATABASE(), @@read_only, {kind.BASELINE}, {kind.CAN_PREPARE}, "
            f"@@innodb_lock_wait_timeout, @@lock_wait_timeout, @@{kind.STATEMENT_TIMEOUT}, @@wait_timeout"
        )
        self.database = DatabaseName(Dialect.MARIADB, database)
        if is_read_only and self._give_back is not None:
            if not is_new:  # the connection may have outlived a switchover
                raise _read_only_error(name)
            session.execute("SET TRANSACTION READ ONLY")  # an administrator could otherwise write to a replica
        if self.resource.PREPARES and not can_prepare:
            raise ConfigError(
                f"a connection to {name!r} has xa_detach_on_prepare = OFF. Run SET PERSIST xa_detach_on_prepare = ON "
                "as administrator, and reconnect"
            )
        self.resource.check_isolation(self._isolation)
        self._timeouts_before = _Timeouts(*timeouts)
        limited = self._timeouts_before.limited_to(self._remaining_ms(), kind)
        try:
            session.execute(f"XA START {self._xid}")
            self._set_timeouts_and_lock(limited, f"GET_LOCK('{self._connection_lock}', 0)")
            self._count_writes = kind.write_counter(session, writes_before)
        except BaseException as error:
            if code_of(error) in (error_codes.XAER_OUTSIDE, error_codes.XAER_RMFAIL):
                raise UsageError(
                    f"a connection to {name!r} is in a transaction of its own: commit or roll back before enlisting"
                ) from None
            self._session.disconnect()  # the connection must not be reused with the branch's settings
            raise

    # -- what an ORM needs

    @property
    def is_connected(self) -> bool:
        return self._session.is_open

    @property
    def is_serializable(self) -> bool:
        return bool(self._isolation == "SERIALIZABLE")

    def detach(self) -> bool:
        """
        Stop sharing the connection of this prepared branch, and return True if the application can still use it.

        An ORM calls this when it needs its connection back before the outcome is known. MariaDB ties a prepared branch
        to its connection for as long as that is open, so there the branch keeps the socket, and the result is False. On
        MySQL, the branch gives the connection up, and is later finished on one of the resource's connections.
        """
        invariant(self.phase is Phase.PREPARED, "cannot detach: branch is %s", self.phase)
        if self._kind.DETACHES:
            self._release_connection()
            self._is_detached = True
            return self.is_connected
        session = self._session
        session.take_socket()
        self.connection = session.connection
        self._give_back = lambda _: session.close()  # not pooled, because it has the application's settings
        return False

    def has_snapshot(self) -> bool:
        # The server does not report whether it has taken the snapshot. So any use of a table counts, because even an
        # INSERT takes the snapshot if one of its triggers reads.
        return self._isolation == "REPEATABLE-READ" and self._statements.has_used_tables

    def has_written(self) -> bool:
        # The server does not report whether a transaction has written, so compare the session's counters of writes.
        try:
            return self._count_writes() != 0
        except self._session.Error:
            return True  # the counters cannot be read, so assume a write

    def keep_advisory_locks(self) -> bool:
        """Return False, because the server cannot make a lock from `GET_LOCK` last until a transaction ends."""
        return False

    # -- the commit protocol

    def prepare(self) -> Vote:
        must_prepare = self._check_and_run_xa_end(is_two_phase=True)
        if not must_prepare:
            self._commit_unprepared(may_have_written=False)
            return Vote.READ_ONLY
        self.phase = Phase.PREPARING
        try:
            self._session.execute(f"XA PREPARE {self._xid}")
            if self._kind.DETACHES and _is_of_callee(self.bqual):
                # A demoted server accepts XA PREPARE too, but the new primary would never receive the branch.
                self._restore_session_on_primary()
        except self._session.Error as exc:
            if code_of(exc) not in error_codes.ROLLED_BACK:
                raise  # the branch may be prepared even so, if its session was killed just after the statement
            self._rollback_unprepared()
            raise BranchFailed(f"{self.resource.name!r} refused to prepare: {text_of_error(exc)}") from exc
        self.phase = Phase.PREPARED
        return Vote.YES

    def commit_one_phase(self) -> None:
        self._check_and_run_xa_end(is_two_phase=False)
        self._commit_unprepared(may_have_written=True)

    def commit(self) -> None:
        if self.phase is not Phase.ENDED:
            invariant(self.phase is Phase.PREPARED, "cannot commit: branch is %s", self.phase)
            self._finish_prepared(commit=True)

    def rollback(self) -> None:
        if self.phase is Phase.ACTIVE:
            self._rollback_unprepared()
        elif self.phase is not Phase.ENDED:
            self._finish_prepared(commit=False)

    def abandon(self) -> None:
        """Close the connection if it belongs to the application. This rolls the branch back unless it is prepared."""
        if self.phase is not Phase.ENDED and self._give_back is None and not self._is_detached:
            self._session.disconnect()

    # -- the vote

    def _check_and_run_xa_end(self, *, is_two_phase: bool) -> bool:
        """
        Check that the branch can commit, insert its marker if it must be prepared, and run XA END.

        Return True if it must be prepared, which is the case if the commit has two phases and the branch has written.

        Raises:
            BranchFailed: The branch cannot commit, for example after a failed statement, and has been rolled back.
        """
        invariant(self.phase is Phase.ACTIVE, "cannot vote: branch is %s", self.phase)
        session = self._session
        name = self.resource.name
        problem = self._statements.problem()  # why the application's statements rule out a commit, or None
        cause = self._statements.error
        self._statements.stop()
        if problem is None:
            try:
                must_prepare = is_two_phase and self.has_written()
                if must_prepare:
                    self.resource.insert_marker(session, self.gtid, self.bqual)
                session.execute(f"XA END {self._xid}")
                # If the killer has already fired, a KILL is on its way, and could interrupt the prepare or the commit.
                is_in_time = self._killer is None or self._killer.cancel()
                if is_in_time:
                    return must_prepare
                problem = "the transaction has timed out"
            except self._session.Error as exc:
                problem = text_of_error(exc)
                cause = exc
        self._rollback_unprepared()
        raise BranchFailed(f"the branch in {name!r} was rolled back: {problem}") from cause

    def _commit_unprepared(self, *, may_have_written: bool) -> None:
        """
        Commit in one phase.

        Raises:
            BranchUnknown: The branch may have written, and the server's error does not prove a rollback.
            BranchFailed: There was any other error, so nothing has been committed.
        """
        try:
            self._session.execute(f"XA COMMIT {self._xid} ONE PHASE")
        except self._session.Error as exc:
            self._rollback_unprepared()
            if may_have_written and code_of(exc) not in error_codes.ROLLED_BACK:
                raise self._unknown_commit_error(text_of_error(exc)) from exc
            raise BranchFailed(f"{self.resource.name!r} did not commit: {text_of_error(exc)}") from exc
        self._end()

    # -- after the vote

    def _finish_prepared(self, commit: bool) -> None:
        """Commit or roll back a branch that has been asked to prepare, even if the reply to that request was lost."""
        if self.phase is Phase.PREPARING:
            # It is unknown whether XA PREPARE took effect. If it did not, disconnecting rolls the branch back. If it
            # did, the branch is finished on another connection below.
            self._session.disconnect()
        if not self._is_detached and self.is_connected:
            finish = self._finish_here(commit)
        else:
            finish = self.resource.finish(PreparedBranch(self.gtid, self.bqual, self._xid), commit)
        self._end_and_check_outcome(finish, commit)

    def _finish_here(self, commit: bool) -> Finish:
        """
        Finish the branch on the connection that prepared it, unless the server has become read-only.

        Only a callee's branch needs both checks of `MariaDB.on_primary`. If the new primary still has any other,
        recovery completes it. MariaDB makes the first check itself. On MySQL, a prepared branch no longer needs the
        session's settings, so the statement that restores them comes first, and makes that check.
        """
        finish = partial(self.resource.finish_on, self._session, self.gtid, self.bqual, commit)
        try:
            if _is_of_callee(self.bqual):
                with self.resource.on_primary(self._session):
                    return finish()
            if self._kind.DETACHES:
                self._restore_session_on_primary()
            return finish()
        except (self._session.Error, ReadOnlyServer):
            self._session.disconnect()  # so that the next attempt uses one of the resource's own connections
            raise

    def _rollback_unprepared(self) -> None:
        """Roll back a branch that is not prepared. If that fails, close the connection, which has the same effect."""
        self._statements.stop()
        try:
            # This fails if the branch is no longer active, and XA ROLLBACK is the next step either way.
            with contextlib.suppress(self._session.Error):
                self._session.execute(f"XA END {self._xid}")
            self._session.execute(f"XA ROLLBACK {self._xid}")
        except self._session.Error:
            self._session.disconnect()
            if self._killer is not None:
                self._killer.fire()  # the server does not notice the disconnection while a statement is running
        is_being_killed = self._killer is not None and not self._killer.cancel()
        if is_being_killed:
            self._session.disconnect()  # the KILL must not hit the connection's next user
        self._end()

    def _set_timeouts_and_lock(self, timeouts: _Timeouts, lock_call: str, *others: str) -> None:
        """
        Set the session's timeouts, and evaluate `lock_call`, the SQL that takes or releases the connection lock.

        Its result is assigned to an unused variable, which lets one statement do both in a single round trip. `others`
        are further assignments for that statement.
        """
        assignments = [
            f"innodb_lock_wait_timeout = {timeouts.row_lock_s}",
            f"lock_wait_timeout = {timeouts.table_lock_s}",
            f"{self._kind.STATEMENT_TIMEOUT} = {timeouts.statement}",
            f"wait_timeout = {timeouts.idle_s}",
            f"@coordlib = {lock_call}",
            *others,
        ]
        self._session.execute(f"SET {', '.join(assignments)}")

    def _restore_session(self, *others: str) -> None:
        self._set_timeouts_and_lock(self._timeouts_before, f"RELEASE_LOCK('{self._connection_lock}')", *others)
        self._is_restored = True

    def _restore_session_on_primary(self) -> None:
        """Restore a session on MySQL, or raise `ReadOnlyServer`. One statement does both, to save a round trip."""
        try:
            self._restore_session(_FAIL_IF_READ_ONLY)
        except self._session.Error as error:
            if code_of(error) == error_codes.INVALID_VALUE:
                raise _read_only_error(self.resource.name) from None
            raise

    def _release_connection(self) -> None:
        """Restore the session's timeouts, release the connection lock, and give back a pooled connection."""
        if self._is_detached:
            return  # `detach` has already done this
        try:
            if not self._is_restored:
                self._restore_session()
        except self._session.Error:
            self._session.disconnect()
        finally:
            self._cancel_timer()
        if self._give_back is not None:
            self._restore_options()
            if self.is_connected:
                self._give_back(self.connection)


def _is_of_callee(bqual: bytes) -> bool:
    name = BranchName.unpack(bqual)
    return name is not None and bool(name.execution)  # only a callee numbers its executions


def _read_only_error(name: str) -> ReadOnlyServer:
    return ReadOnlyServer(f"{name!r} is read-only (read_only = ON), as a replica is: connect to the primary")


def _connection_lock_name(gtid: bytes, bqual: bytes) -> str:
    """Return the name for `GET_LOCK` of a branch's connection lock. See `MariaDBBranch`."""
    return "coordlib " + hashlib.sha256(gtid + bqual).hexdigest()[:40]  # MySQL allows only 64 characters


def _holder_of(session: ServerSession, lock: str) -> int | None:
    """Return the id of the connection that holds a named lock, or None if the lock is free."""
    holder: int | None = session.row(f"SELECT IS_USED_LOCK('{lock}')")[0]
    return holder
