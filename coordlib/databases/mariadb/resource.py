"""
Two-phase commit on MariaDB 10.5 or later and MySQL 8.0.30 or later.

A branch runs between XA START and XA END. It then votes with XA PREPARE, or else rolls back. Once the outcome has been
decided, it is finished with XA COMMIT or XA ROLLBACK. Its name in these statements, the *XID*, consists of the gtid and
the bqual. A *session* is the server's side of one connection.

`MariaDB` stands for the database. It checks the server, begins branches, and finishes the prepared branches that a
failed process has left behind. The module `branch` runs one branch on its connection. `ServerKind` has the SQL and
the behaviour in which MariaDB and MySQL differ.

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
import logging
import time
from collections.abc import Callable, Collection, Iterator
from typing import Any, Final

from coordlib.credentials import hides_credentials
from coordlib.databases.base import check_configure, explain_repeatable_read
from coordlib.databases.instances import MYSQL_IS_READ_ONLY
from coordlib.databases.mariadb import drivers, error_codes
from coordlib.databases.mariadb.branch import (
    Connection,
    MariaDBBranch,
    MariaDBBranchOwner,
    connection_lock_name,
    read_only_error,
)
from coordlib.databases.mariadb.drivers import session_of
from coordlib.databases.mariadb.evidence import NO_DATABASE_ID, XaEvidence
from coordlib.databases.mariadb.markers import MarkerTable, ensure_marker_table
from coordlib.databases.mariadb.servers import ServerKind, kind_of
from coordlib.databases.mariadb.session import ServerSession, code_of, message_of
from coordlib.databases.pools import ANSWER_S, CONNECTIONS_MAX
from coordlib.databases.watchdog import watching
from coordlib.errors import ConfigError
from coordlib.txn.branches import Finish, PreparedBranch, ResourceBusy
from coordlib.txn.gtid import FORMAT_ID, bqual_text, gtrid_of, parse_bqual, parse_gtrid
from coordlib.txn.refusals import RefusedConfigError

__all__ = ["MariaDB", "MySQL", "OnePhaseMariaDB", "OrmMariaDB"]

log = logging.getLogger("coordlib")

_DEFAULT_DRIVER: Final = drivers.import_driver()

_WAIT_AFTER_CLOSE_S: Final = 0.5
"""
How long to wait after a branch's connection closes before finishing it on another.

This avoids the moment in which MariaDB would ignore XA COMMIT. That lasts only microseconds, so the margin is wide.
"""

_CLOSE_TIMES_MAX: Final = 10_000
"""The maximum size of `MariaDB._closed_since`. At this limit it is emptied, so that each branch's wait begins again."""


class MariaDB(MariaDBBranchOwner):
    """
    A MariaDB database that can take part in transactions.

    The resource keeps its own pool of connections, which recovery also uses::

        stock = cluster.resource(MariaDB("stock", host="db", user="shop", database="shop"))
        with cluster.transaction() as tx, tx.enlist(stock).cursor() as cursor:
            cursor.execute("UPDATE stock SET pieces = pieces - 1")

    MariaDB needs `innodb_flush_log_at_trx_commit` to be 1 or 3. The rest of this description also applies to an ORM,
    and to `MySQL`.

    A driver's connection can join at any isolation level, but an ORM cannot join at REPEATABLE READ. To keep that level
    for other requests, bind only the sessions that join to
    `engine.execution_options(isolation_level="READ COMMITTED")`. Do not send `SET TRANSACTION` without `SESSION` just
    before a transaction begins, because the server does not report a level that was chosen in that way.

    The locks of a rejected `INSERT` can outlast an ORM's `rollback()` and cause deadlocks, so look a row up before you
    insert it. Calling `RELEASE_LOCK` after a write aborts the transaction. mysqlclient does not work under gevent.

    On MariaDB, a prepared branch has to keep its connection. When a callee votes, its connection is therefore taken out
    of its pool or thread. The rest of the request gets a new connection, which has none of the old one's session state.
    No other process can finish the branch until the old connection closes. If the callee's process hangs, that takes
    about as long as the transaction's timeout.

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
            (HAZARD). The rows are removed after a week. Do not delete the rows whose `gtid` is `X'FF'`, because they
            distinguish this database and its replicas from unrelated databases.
        is_durable: Pass False to accept server settings that could lose prepared branches in a power failure.
        parameters: The arguments for `pymysql.connect`, including `database`. If PyMySQL is not installed, they go to
            mysqlclient. `connect_timeout` is 5 s by default, and also applies to `connect`.
    """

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
            markers = MarkerTable(table_name, self._kind.SHARE)
            markers.read_database_id(session)
            self._markers = markers
        self._is_checked = True

    def _require_primary(self, session: ServerSession) -> None:
        """Raise `ReadOnlyServer` unless the server is writable at this moment."""
        (is_read_only,) = session.row(f"SELECT {MYSQL_IS_READ_ONLY}")
        if is_read_only:
            raise read_only_error(self.name)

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

    @property
    def database_id(self) -> bytes:
        return self._markers.database_id if self._has_markers else NO_DATABASE_ID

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
            self._markers.read_database_id(session)  # the table may have been emptied, or the address moved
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
            ConfigError: The server is read-only, or is unrelated to the one on which the branch was prepared. Another
                attempt is safe, and will use a new connection.
            Exception: The driver's error if the database cannot be reached.
        """

        def finish_on_primary(connection: Connection) -> Finish:
            session = session_of(connection)
            with self.on_primary(session):
                return self._finish_from_elsewhere(session, branch.gtid, branch.bqual, commit)

        return self._with_connection(finish_on_primary)

    def predates_failover(self, bqual: bytes) -> bool:
        """Return True if the primary has another `server_id` than the one on which a branch was prepared."""
        evidence = XaEvidence.of(bqual)
        (server_id,) = self._with_connection(lambda connection: session_of(connection).row("SELECT @@server_id"))
        return evidence is not None and evidence.server_id != server_id

    def is_any_unrelated(self, bquals: Collection[bytes]) -> bool:
        """Return True if any of these branches is known to be from an unrelated database."""
        if not self._has_markers:
            return False
        return self._with_connection(lambda connection: self._markers.is_any_unrelated(session_of(connection), bquals))

    @contextlib.contextmanager
    def on_primary(self, session: ServerSession) -> Iterator[None]:
        """
        Raise `ReadOnlyServer` unless the server is writable both before and after a block that finishes a branch.

        The first check keeps the statement away from a replica, where it would break replication. But a whole
        switchover can happen while the statement is on its way. The branch would then still be prepared on the new
        primary, and if it counted as finished, only an operator could tell it from a duplicate request. If the server
        is still writable afterwards, its replica receives the statement, because a switchover makes the primary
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
                return self._markers.classify(session, gtid, bqual, commit)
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
        if _holder_of(session, connection_lock_name(gtid, bqual)) is not None:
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
                return self._classify_unknown_xid(session, gtid, bqual, commit)
            finally:
                with contextlib.suppress(session.Error):
                    session.execute("ROLLBACK")  # without autocommit, reading the marker has begun a transaction
        return Finish.DONE

    def _classify_unknown_xid(self, session: ServerSession, gtid: bytes, bqual: bytes, commit: bool) -> Finish:
        """
        Determine whether a branch whose XID is unknown to `session` has ended as decided.

        Raises:
            ResourceBusy: The branch is still open on another connection.
        """
        if not self._has_markers:
            # Without markers, the server's list can only show that the branch still exists on another connection.
            prepared = self._prune_and_list(self.cluster, session)
            if any(branch.gtid == gtid and branch.bqual == bqual for branch in prepared):
                raise ResourceBusy("the branch's connection is still open")
            return Finish.HAZARD
        return self._markers.classify(session, gtid, bqual, commit)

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
    the statement that fixes it. Projections need neither the privilege nor those settings.

    The server refuses temporary tables in a transaction or a projection, with error 4091.

    MySQL can limit the running time of `SELECT` statements only, so coordlib kills the session when the transaction
    times out. That does not work if your process has died, has called `RELEASE_ALL_LOCKS()`, or has enlisted another
    user's connection. In those cases, a slow write keeps its rows locked until it finishes.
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


def _holder_of(session: ServerSession, lock: str) -> int | None:
    """Return the id of the connection that holds a named lock, or None if the lock is free."""
    holder: int | None = session.row(f"SELECT IS_USED_LOCK('{lock}')")[0]
    return holder
