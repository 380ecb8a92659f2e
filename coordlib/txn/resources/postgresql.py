"""PostgreSQL 13 or later, through psycopg 3, blocking and asynchronous.

Traps, and how this adapter avoids them:

* PREPARE TRANSACTION in a failed transaction is no error: it rolls back, and only the command tag says so. So the
  adapter checks the transaction's state before, and the tag after.
* COMMIT PREPARED fails if somebody has ended the transaction, without telling how. So a branch that votes YES stores
  evidence in its bqual: its transaction number, and the server's system identifier and timeline, as numbers are reused
  after a restore. With these, `pg_xact_status` tells the outcome.
* If the application ends the transaction itself in SQL, its next statement begins another one. A setting that is local
  to the transaction tells them apart.
* A transaction without a number wrote nothing: it commits at once and votes READ_ONLY. It may have sent a NOTIFY, which
  goes out with the vote. The server refuses to prepare a transaction that has written and sent a NOTIFY.
* Behind a pooler in transaction mode, such as PgBouncer, each transaction may be on another connection of the server. There
  the statements that psycopg prepares by itself are missing, or exist already. So it prepares none behind a pooler.
* Statements, waits for locks and idle sessions end at the transaction's timeout. The `watchdog` handles a server that
  stops answering.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import struct
import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple, NoReturn, TypeVar
from weakref import WeakKeyDictionary

from coordlib.errors import ConfigError, FlavourError, HeuristicOutcome, UsageError, invariant
from coordlib.ops.parallel import Stages
from coordlib.txn.branches import (
    BranchFailed,
    BranchHeuristic,
    BranchUnknown,
    Enlistable,
    Finish,
    PreparedBranch,
    Vote,
)
from coordlib.txn.gtid import FORMAT_ID, BranchName, parse_postgresql_gid, postgresql_gid, text_of
from coordlib.txn.resources.common import (
    ATTEMPT_PAUSE_S,
    CONNECT_S,
    HAS_ENDED,
    BranchBase,
    Flow,
    IdleConnections,
    LoopBranch,
    PooledResource,
    ResourceBusy,
    arun,
    attempts,
    check_configure,
    error_of,
    missing_driver,
    run,
    stages_of,
)

try:
    import psycopg
except ImportError as exc:  # pragma: no cover - the test environment has it
    raise missing_driver(__name__, "psycopg 3", "postgresql") from exc
import psycopg.conninfo
from psycopg import errors as pg
from psycopg.pq import PGconn, TransactionStatus
from psycopg.rows import tuple_row

from coordlib.txn.resources import statements
from coordlib.txn.resources.watchdog import GRACE_SECONDS, watchdog

__all__ = ["AsyncPostgreSQLBranch", "PostgreSQL", "PostgreSQLBranch"]

_AnyConnection = psycopg.Connection[Any] | psycopg.AsyncConnection[Any]
C = TypeVar("C", bound=_AnyConnection)

_VERSION_MIN: Final = 130000
_TRANSACTION_TIMEOUT_VERSION: Final = 170000
_SNAPSHOT_LEVELS: Final = (psycopg.IsolationLevel.REPEATABLE_READ, psycopg.IsolationLevel.SERIALIZABLE)
_BRANCH_SETTING: Final = "coordlib.branch"
_EVIDENCE: Final = struct.Struct(">QII")  # transaction number, system, timeline

# The name of the current WAL file begins with the current timeline. pg_control_checkpoint() lags behind a promotion.
_TIMELINE: Final = "substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)"
_SYSTEM: Final = "(SELECT system_identifier::text FROM pg_control_system())"
_STATE_OF_BRANCH: Final = (
    f"SELECT current_setting('{_BRANCH_SETTING}', true), pg_current_xact_id_if_assigned()::text, {_TIMELINE}, "
    "set_config('statement_timeout', '%d', true)"
)
_STATE_OF_SERVER: Final = (
    "SELECT current_setting('max_prepared_transactions')::int, current_setting('fsync'), pg_backend_pid()"
)
_STATE_OF_CONNECTION: Final = (
    f"SELECT (SELECT setting::int FROM pg_settings WHERE name = 'statement_timeout'), {_SYSTEM}"
)


class _ConnectionInfo(NamedTuple):
    """Facts about a connection that do not change."""

    statement_timeout_ms: int  # 0: none
    system: int  # as in evidence
    has_transaction_timeout: bool


def _system_tag(identifier: str) -> int:
    return int.from_bytes(hashlib.sha256(identifier.encode()).digest()[:4], "big")


class _Evidence(NamedTuple):
    xid: int
    system: int
    timeline: int

    @classmethod
    def read(cls, bqual: bytes) -> _Evidence | None:
        name = BranchName.unpack(bqual)
        if name is None or len(name.evidence) != _EVIDENCE.size:
            return None
        return cls(*_EVIDENCE.unpack(name.evidence))

    def pack(self) -> bytes:
        return _EVIDENCE.pack(*self)


class PostgreSQL(
    PooledResource[psycopg.Connection[Any], "PostgreSQLBranch"],
    Enlistable[psycopg.Connection[Any], psycopg.AsyncConnection[Any]],
):
    """
    A PostgreSQL database as a resource. It keeps idle connections of its own, also for recovery.

    Args:
        name: The same on every node that reaches this database.
        conninfo: For `psycopg.connect`. It never appears in our errors or logs. Use the same user on every node: only
            the owner of a prepared transaction, or a superuser, can end it. `connect_timeout` is 5 s by default.
        connect: Makes a connection that is not in autocommit mode. Use it instead of `conninfo` and `parameters`.
        configure: Called with each new blocking connection, in a transaction of its own. Tasks cannot use it.
        idle_max: Most idle connections to keep.
        is_durable: False accepts a server with `fsync` off. It may lose prepared branches at a power failure.
        parameters: For `psycopg.connect`.
    """

    def __init__(
        self,
        name: str,
        conninfo: str = "",
        *,
        connect: Callable[[], psycopg.Connection[Any]] | None = None,
        configure: Callable[[psycopg.Connection[Any]], object] | None = None,
        idle_max: int = 8,
        is_durable: bool = True,
        **parameters: Any,
    ) -> None:
        super().__init__(name, psycopg, _begin_branch)
        if "autocommit" in parameters:
            raise UsageError(f"{name!r} does not take 'autocommit': the resource begins transactions itself")
        try:
            psycopg.conninfo.conninfo_to_dict(conninfo)
        except psycopg.ProgrammingError:
            # The driver's error quotes the conninfo, which may hold a password.
            raise ConfigError(f"the conninfo of {name!r} is malformed") from None
        self._check_options(connect, [*parameters, *["conninfo"] * bool(conninfo)])
        check_configure(name, configure)
        self._is_blocking_only = connect is not None or configure is not None
        if connect is None and "connect_timeout" not in conninfo and not os.environ.get("PGCONNECT_TIMEOUT"):
            parameters.setdefault("connect_timeout", CONNECT_S)
        self._conninfo = conninfo
        self._parameters = parameters
        self._new = connect or (lambda: psycopg.connect(conninfo, **parameters))
        self._configure = configure
        self._is_durable = is_durable
        self._has_pooler = False  # between us and the server
        self._idle: IdleConnections[psycopg.Connection[Any]] = IdleConnections(idle_max, self._close)
        self._async_idle: IdleConnections[psycopg.AsyncConnection[Any]] = IdleConnections(
            idle_max, _close_at_once
        )
        self._infos: WeakKeyDictionary[_AnyConnection, _ConnectionInfo] = WeakKeyDictionary()

    def open(self, cluster: bytes) -> None:
        """
        Check that the database can prepare, and take over the prepared branches of `cluster` (`gtid.cluster_tag`).

        Raises:
            ConfigError: A setting is wrong; the message names it.
            psycopg.OperationalError: The database cannot be reached.
        """
        connection = self._connect()
        try:
            if connection.info.server_version < _VERSION_MIN:
                raise ConfigError(
                    f"{self.name!r} is PostgreSQL {connection.info.server_version // 10000}: 13 or later is needed"
                )
            if run(statements.query_gen(connection, "SELECT pg_is_in_recovery()"))[0]:
                raise ConfigError(
                    f"{self.name!r} is a standby: connect to the primary (target_session_attrs=read-write)"
                )
            prepared_max, fsync, server_pid = run(statements.query_gen(connection, _STATE_OF_SERVER))
            if prepared_max == 0:
                raise ConfigError(
                    f"{self.name!r} has max_prepared_transactions = 0, the default, and cannot prepare: set it in "
                    "postgresql.conf to at least the number of connections, and restart the server"
                )
            if fsync != "on" and self._is_durable:
                raise ConfigError(
                    f"{self.name!r} runs with fsync = {fsync} and may lose prepared branches at a power failure: set it to "
                    "on, or pass is_durable=False for a test server"
                )
            connection.rollback()
        except BaseException:
            connection.close()
            raise
        # A pooler answers for the server, with a number of its own.
        self._has_pooler = connection.info.backend_pid != server_pid
        self._adapt(connection)
        self._cluster = cluster
        self._give(connection)

    def close(self) -> None:
        """Close the idle connections. Live branches keep theirs."""
        self._idle.clear()
        self._async_idle.clear()

    def is_conflict(self, error: BaseException) -> bool:
        """Whether the same transaction may succeed the next time: after a serialization failure or a deadlock."""
        found = error_of(psycopg.Error, error)
        return found is not None and (found.sqlstate or "").startswith("40")

    # -- branches

    async def abegin(
        self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> AsyncPostgreSQLBranch:
        """See `begin`. Uses an asynchronous connection of the running event loop."""
        self.check_bqual(bqual)
        if self._is_blocking_only:
            raise UsageError(
                f"{self.name!r} makes blocking connections (connect=... or configure=...): for tasks, create the resource with "
                "a conninfo and parameters, such as options='-c search_path=shop', or enlist your own connection with using=..."
            )
        while (idle := self._async_idle.take(asyncio.get_running_loop())) is not None:
            idle.lock = asyncio.Lock()  # the old one may belong to a loop that was closed since
            try:
                return await _abegin_branch(self, idle, gtid, bqual, remaining_s, owns_connection=True)
            except psycopg.OperationalError:
                await idle.close()
            except BaseException:
                _close_at_once(idle)  # a cancelled task must not wait
                raise
        fresh = await psycopg.AsyncConnection.connect(self._conninfo, **self._parameters)
        self._adapt(fresh)
        try:
            return await _abegin_branch(self, fresh, gtid, bqual, remaining_s, owns_connection=True)
        except BaseException:
            await fresh.close()
            raise

    def enlist(
        self,
        connection: psycopg.Connection[Any],
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
    ) -> PostgreSQLBranch:
        """
        Begin a branch on the application's connection. It is idle again when the branch has ended.

        Raises:
            UsageError: The connection is in autocommit mode or in a transaction.
            FlavourError: It is not a blocking psycopg connection.
        """
        if not isinstance(connection, psycopg.Connection):
            raise FlavourError(f"enlist() takes a psycopg.Connection, got {type(connection).__name__}")
        self.check_bqual(bqual)
        return _begin_branch(self, connection, gtid, bqual, remaining_s)

    async def aenlist(
        self,
        connection: psycopg.AsyncConnection[Any],
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
    ) -> AsyncPostgreSQLBranch:
        """See `enlist`."""
        if not isinstance(connection, psycopg.AsyncConnection):
            raise FlavourError(f"aenlist() takes a psycopg.AsyncConnection, got {type(connection).__name__}")
        self.check_bqual(bqual)
        return await _abegin_branch(self, connection, gtid, bqual, remaining_s)

    def enlist_managed(
        self,
        connection: psycopg.Connection[Any],
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
    ) -> PostgreSQLBranch:
        """
        See `enlist`. For a library such as SQLAlchemy that begins and ends transactions with the driver's own methods.

        The library must not let the application end this transaction.
        """
        self.check_bqual(bqual)
        return _begin_branch(self, connection, gtid, bqual, remaining_s, is_managed=True)

    # -- recovery

    def prepared(self) -> list[PreparedBranch]:
        """List the branches of this resource and cluster that are prepared in this database."""
        cluster = self.cluster

        def listing(connection: psycopg.Connection[Any]) -> list[tuple[Any, ...]]:
            with connection.cursor(row_factory=tuple_row) as cursor:
                cursor.execute(
                    "SELECT gid, transaction::text, owner, prepared::text FROM pg_prepared_xacts "
                    "WHERE database = current_database() AND starts_with(gid, %s) ORDER BY gid",
                    (f"{FORMAT_ID}_",),
                )
                return cursor.fetchall()

        found = []
        for gid, xid, owner, since in self._with_connection(listing):
            names = parse_postgresql_gid(cluster, gid)
            if names is not None and self.is_mine(names[1]):
                found.append(PreparedBranch(*names, f"{gid} (transaction {xid} of {owner}, since {since})"))
        return found

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        """
        Commit or roll back a prepared branch.

        Raises:
            ResourceBusy: Another session is ending it, or the server is still preparing it.
            psycopg.Error: The database cannot be reached, or this user may not end the branch.
        """
        gid = postgresql_gid(self.cluster, branch.gtid, branch.bqual)
        return self._with_connection(
            lambda connection: run(_finish_gen(connection, gid, branch.bqual, commit))
        )

    # -- connections

    def _adapt(self, connection: _AnyConnection) -> None:
        """Let psycopg prepare no statements behind a pooler, unless the application has chosen otherwise."""
        if self._has_pooler and "prepare_threshold" not in self._parameters:
            connection.prepare_threshold = None

    def _connect(self) -> psycopg.Connection[Any]:
        connection = self._new()
        self._adapt(connection)
        if self._configure is not None:
            try:
                self._configure(connection)
                connection.commit()
            except BaseException:
                connection.close()
                raise
        return connection

    def _take(self) -> psycopg.Connection[Any] | None:
        return self._idle.take()

    def _take_back(self, lent: C) -> C:
        """
        Move the session of a connection to a new object, for the pool.

        The application may have kept the old one, or its cursors. They must not work in the next transaction.
        """
        connection = type(lent)(lent.pgconn)
        vars(connection).update(vars(lent))
        vars(lent).update(pgconn=_CLOSED, cursor=_refuse, wait=_refuse)  # each cursor sends by `wait`
        self._infos[connection] = self._infos.pop(lent)
        return connection

    def _give(self, connection: psycopg.Connection[Any]) -> None:
        if _is_usable(connection):
            if connection.pgconn.transaction_status == TransactionStatus.INTRANS:
                connection.rollback()
            self._idle.give(connection)
        else:
            connection.close()

    def _agive(self, connection: psycopg.AsyncConnection[Any], loop: asyncio.AbstractEventLoop) -> None:
        if _is_usable(connection) and connection.info.transaction_status is TransactionStatus.IDLE:
            self._async_idle.give(connection, loop)
        else:
            _close_at_once(connection)

    def _close(self, connection: psycopg.Connection[Any]) -> None:
        connection.close()

    def _file(self, connection: psycopg.Connection[Any]) -> int:
        return connection.fileno()

    def _pause(self, seconds: float) -> None:
        time.sleep(seconds)


_ENDED_IN_SQL: Final = (
    "the application ended the transaction itself; what it committed stays committed. Leave COMMIT and ROLLBACK to the block "
    "that enlisted the connection"
)
_PROBLEMS: Final[dict[int, str]] = {
    TransactionStatus.INERROR: "a statement failed in it, and the application went on. To ignore an error, run the "
    "statement in a savepoint (`with connection.transaction():`)",
    TransactionStatus.IDLE: _ENDED_IN_SQL,
    TransactionStatus.ACTIVE: "a statement is still running on its connection",
    TransactionStatus.UNKNOWN: "its connection is lost",
}
"""Why a branch cannot prepare in this state."""


class _Branch(BranchBase[PostgreSQL, Any]):
    """Both flavours of a branch, written as flows."""

    OPTIONS = ("row_factory", "cursor_factory", "server_cursor_factory", "prepare_threshold")

    def __init__(
        self,
        resource: PostgreSQL,
        connection: Any,
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
        *,
        owns_connection: bool = False,
        is_managed: bool = False,
    ) -> None:
        super().__init__(resource, connection, gtid, bqual, remaining_s)  # states: preparing, prepared, ended
        self._owns_connection = owns_connection  # give it back to the resource at the end
        self._is_managed = is_managed  # see `enlist_managed`
        self._cached_gid: str | None = None
        self._setting = f"{text_of(gtid)}/{bqual.hex()}"
        self._watched = 0
        self._evidence: _Evidence | None = None
        self._system = 0

    @property
    def is_connected(self) -> bool:
        return not self.connection.closed

    # The two flavours differ in these.

    def _pause(self, seconds: float) -> Any:
        raise NotImplementedError

    def _reconnect(self) -> Any:
        raise NotImplementedError

    def _release(self) -> None:
        raise NotImplementedError

    @property
    def _gid(self) -> str:
        if self._cached_gid is None:
            self._cached_gid = postgresql_gid(self.resource.cluster, self._gtid, self.bqual)
        return self._cached_gid

    def _timeout_ms(self) -> int:
        # 0 would mean no limit.
        return max(1, min(int(self._remaining_s() * 1000), 2**31 - 1))

    def abandon(self) -> None:
        """See `Branch`. Closing rolls back, unless the branch is prepared."""
        if self._watched and not self._owns_connection:
            _close_at_once(self.connection)

    def _begin_gen(self) -> Flow[None]:
        connection = self.connection
        if connection.autocommit:
            raise UsageError(
                f"a connection to {self.resource.name!r} is in autocommit mode: set autocommit = False before enlisting"
            )
        status = connection.pgconn.transaction_status
        if status != TransactionStatus.IDLE and not connection.closed:
            raise UsageError(
                f"a connection to {self.resource.name!r} is {TransactionStatus(status).name}, in a transaction of its own: "
                "commit or roll back before enlisting"
            )
        self._watched = watchdog.get().watch(connection.fileno(), self._remaining_s() + GRACE_SECONDS)
        info = self.resource._infos.get(connection)
        if info is None:
            self.resource._adapt(connection)
            statement_timeout_ms, system = yield from statements.query_gen(connection, _STATE_OF_CONNECTION)
            yield connection.rollback()
            has_transaction_timeout = connection.info.server_version >= _TRANSACTION_TIMEOUT_VERSION
            info = _ConnectionInfo(statement_timeout_ms, _system_tag(system), has_transaction_timeout)
            self.resource._infos[connection] = info
        self._system = info.system
        timeout_ms = self._timeout_ms()
        # Not SELECT set_config(): after a query the application could not choose the isolation level any more. A statement's
        # timeout includes its waits for locks.
        settings = (
            f"SET LOCAL {_BRANCH_SETTING} = '{self._setting}'; "
            f"SET LOCAL statement_timeout = {min(info.statement_timeout_ms or timeout_ms, timeout_ms)}; "
            f"SET LOCAL idle_in_transaction_session_timeout = {timeout_ms}"
        )
        if info.has_transaction_timeout:
            settings += f"; SET LOCAL transaction_timeout = {timeout_ms}"
        xid = None if self._is_managed else connection.xid(FORMAT_ID, text_of(self._gtid), "")
        yield from statements.begin_gen(connection, xid, settings)

    def _check_gen(self) -> Flow[_Evidence | None]:
        """
        Check that the transaction is still the branch's own, without a failed statement. Return None if it wrote nothing.

        Raises:
            BranchFailed: It is not. The branch has rolled back.
        """
        connection, name = self.connection, self.resource.name
        invariant(self._state == "active", "cannot vote: branch is %s", self._state)
        problem = _PROBLEMS.get(connection.pgconn.transaction_status)
        if problem is None:
            try:
                answer = yield from statements.execute_gen(connection, _STATE_OF_BRANCH % self._timeout_ms())
            except psycopg.Error as exc:
                yield from self._rollback_unprepared_gen()
                raise BranchFailed(f"the branch in {name!r} failed: {_text(exc)}") from exc
            setting, xid, timeline, _ = answer.row
            if setting == self._setting:
                assert timeline is not None
                return None if xid is None else _Evidence(int(xid), self._system, int(timeline, 16))
            problem = _ENDED_IN_SQL  # and began another one
        yield from self._rollback_unprepared_gen()
        failed = BranchFailed(f"the branch in {name!r} was rolled back: {problem}")
        if problem is _ENDED_IN_SQL:  # TransactionAborted would say that nothing has happened
            failed.for_caller = HeuristicOutcome(
                f"the transaction is aborted, but in {name!r} {problem}",
                gtid=self._gtid,
                branches=[self.bqual.hex()],
            )
        raise failed

    def _has_snapshot_gen(self) -> Flow[bool]:
        connection = self.connection
        if connection.pgconn.transaction_status != TransactionStatus.INTRANS:
            return connection.isolation_level in _SNAPSHOT_LEVELS  # the server cannot be asked now
        answer = yield from statements.execute_gen(connection, "SHOW transaction_isolation")
        if answer.row[0] not in ("repeatable read", "serializable"):
            return False
        # No query tells it, because a query takes the snapshot. This changes nothing, and is refused after the first query.
        mode = "DEFERRABLE" if connection.deferrable else "NOT DEFERRABLE"
        try:
            yield from statements.execute_gen(connection, f"SET TRANSACTION {mode}")
        except pg.ActiveSqlTransaction:
            return True
        return False

    def _prepare_gen(self) -> Flow[Vote]:
        connection = self.connection
        evidence = yield from self._check_gen()
        if evidence is None:
            # Commit, not rollback: only a commit validates the reads of a serializable transaction.
            yield from self._commit_unprepared_gen()
            return Vote.READ_ONLY
        self._add_evidence(evidence)
        self._state = "preparing"
        try:
            answer = yield from statements.execute_gen(connection, f"PREPARE TRANSACTION '{self._gid}'")
        except psycopg.Error as exc:
            if connection.closed:
                raise  # it may be prepared
            yield from self._rollback_unprepared_gen()
            raise BranchFailed(f"{self.resource.name!r} refused to prepare: {_text(exc)}") from exc
        if answer.tag != "PREPARE TRANSACTION":
            yield from self._rollback_unprepared_gen()
            raise BranchFailed(f"{self.resource.name!r} answered {answer.tag!r} instead of preparing")
        self._state = "prepared"
        if not self._is_managed:
            yield from statements.prepared_gen(connection)
        return Vote.YES

    def _commit_one_phase_gen(self) -> Flow[None]:
        evidence = yield from self._check_gen()
        if evidence is not None:
            self._add_evidence(evidence)
        yield from self._commit_unprepared_gen()

    def _add_evidence(self, evidence: _Evidence) -> None:
        self._evidence = evidence
        name = BranchName.unpack(self.bqual)
        invariant(name is not None, "not a bqual: %s", self.bqual.hex())
        assert name is not None
        self.bqual = name._replace(evidence=evidence.pack()).pack()
        self._cached_gid = None

    def _commit_unprepared_gen(self) -> Flow[None]:
        connection = self.connection
        try:
            yield from statements.commit_gen(connection, is_two_phase=not self._is_managed)
        except psycopg.Error as exc:
            if not connection.closed:
                if connection.pgconn.transaction_status == TransactionStatus.IDLE:
                    self._end()  # the server has rolled back, and the driver would refuse to do it again
                else:
                    yield from self._rollback_unprepared_gen()
                raise BranchFailed(f"{self.resource.name!r} did not commit: {_text(exc)}") from exc
            self._end()
            yield from self._find_outcome_gen(exc)
        else:
            self._end()

    def _find_outcome_gen(self, lost: psycopg.Error) -> Flow[None]:
        """
        Raise the error for a COMMIT whose connection was lost.

        The status "committed" proves nothing: after a crash, the server may have given the number to another transaction.

        Raises:
            BranchFailed: It did not commit.
            BranchUnknown: It may have committed.
        """
        name = self.resource.name
        if self._evidence is None:
            raise BranchFailed(
                f"the connection to {name!r} was lost; the branch had written nothing"
            ) from lost
        for _ in attempts(self._remaining_s()):
            try:
                connection = yield self._reconnect()
            except psycopg.OperationalError:
                yield self._pause(ATTEMPT_PAUSE_S)
                continue
            watched = watchdog.get().watch(connection.fileno(), GRACE_SECONDS)
            try:
                finish = yield from _how_it_ended_gen(connection, self._evidence, True)
            except (ResourceBusy, psycopg.OperationalError):
                yield self._pause(ATTEMPT_PAUSE_S)  # the server still works on it, or is gone again
                continue
            finally:
                watchdog.get().unwatch(watched)
                yield connection.close()
            if finish is Finish.HEURISTIC_ROLLBACK:
                raise BranchFailed(f"the connection to {name!r} was lost; nothing was committed") from lost
            break
        raise BranchUnknown(
            f"the connection to {name!r} was lost during COMMIT, which may or may not have taken effect"
        ) from lost

    def _finish_gen(self, commit: bool) -> Flow[None]:
        """End a branch that is prepared, or may be."""
        connection = self.connection
        reconnected = None
        if self._state == "preparing" or connection.pgconn.transaction_status == TransactionStatus.ACTIVE:
            # An answer was not read. This rolls back, unless the branch is prepared already.
            yield connection.close()
        if connection.closed:
            reconnected = connection = yield self._reconnect()
            self._unwatch()
            self._watched = watchdog.get().watch(connection.fileno(), GRACE_SECONDS)
        try:
            finish = yield from _finish_gen(connection, self._gid, self.bqual, commit)
        finally:
            if reconnected is not None:
                self._unwatch()
                yield reconnected.close()
        self._end_as(finish, commit)

    def _end_as(self, finish: Finish, commit: bool) -> None:
        self._end()
        if finish not in (Finish.DONE, Finish.ALREADY):
            outcome = "commit" if commit else "rollback"
            raise BranchHeuristic(
                finish,
                f"{self._gid} in {self.resource.name!r}: the decision is {outcome}, found {finish.value}",
            )

    def _commit_gen(self) -> Flow[None]:
        if self._state == "ended":
            return
        invariant(self._state == "prepared", "cannot commit: branch is %s", self._state)
        yield from self._finish_gen(True)

    def _rollback_gen(self) -> Flow[None]:
        if self._state == "active":
            yield from self._rollback_unprepared_gen()
        elif self._state != "ended":
            yield from self._finish_gen(False)

    def _rollback_unprepared_gen(self) -> Flow[None]:
        """Roll back. If that fails, close the connection, which has the same effect."""
        connection = self.connection
        try:
            if connection.info.transaction_status is TransactionStatus.ACTIVE:
                yield connection.close()
            elif self._is_managed:
                yield connection.rollback()
            elif not connection.closed:
                yield connection.tpc_rollback()
        except psycopg.Error:
            yield connection.close()
        self._end()

    def _unwatch(self) -> None:
        watched, self._watched = self._watched, 0
        watchdog.get().unwatch(watched)

    def _end(self) -> None:
        self._state = "ended"
        self._unwatch()
        if self._owns_connection:
            self._owns_connection = False
            self._restore_options()
            self._release()


class PostgreSQLBranch(_Branch):
    """A branch on a blocking connection."""

    connection: psycopg.Connection[Any]
    _finish_elsewhere: Callable[[PreparedBranch, bool], Finish] | None = None

    def detach(self, finish: Callable[[PreparedBranch, bool], Finish]) -> None:
        """Leave the connection of a prepared branch to its owner. The branch will end by `finish`: see `PostgreSQL.finish`."""
        invariant(self._state == "prepared", "cannot detach: branch is %s", self._state)
        self._unwatch()
        self._finish_elsewhere = finish

    def _finish_gen(self, commit: bool) -> Flow[None]:
        if self._finish_elsewhere is None:
            yield from super()._finish_gen(commit)
        else:
            prepared = PreparedBranch(self._gtid, self.bqual, self._gid)
            self._end_as(self._finish_elsewhere(prepared, commit), commit)

    def has_snapshot(self) -> bool:
        return run(self._has_snapshot_gen())

    def prepare(self) -> Vote:
        return run(self._prepare_gen())

    def commit_one_phase(self) -> None:
        run(self._commit_one_phase_gen())

    def commit(self) -> None:
        run(self._commit_gen())

    def rollback(self) -> None:
        run(self._rollback_gen())

    def in_stages(self, method: str) -> Stages | None:
        """See `Branch`. Connecting blocks, so a branch that would have to connect has no stages."""
        if self._finish_elsewhere is not None or not statements.is_exchangeable(self.connection):
            return None
        status = self.connection.pgconn.transaction_status
        if method == "prepare":
            return stages_of(self._prepare_gen())
        if method == "commit" and status == TransactionStatus.IDLE:
            return stages_of(self._commit_gen())
        return None

    def _pause(self, seconds: float) -> None:
        self.resource._pause(seconds)

    def _reconnect(self) -> psycopg.Connection[Any]:
        return self.resource._connect()

    def _release(self) -> None:
        self.resource._give(self.resource._take_back(self.connection))


class AsyncPostgreSQLBranch(_Branch, LoopBranch):
    """A branch on an asynchronous connection."""

    connection: psycopg.AsyncConnection[Any]

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._loop = asyncio.get_running_loop()

    async def ahas_snapshot(self) -> bool:
        return await arun(self._has_snapshot_gen())

    async def aprepare(self) -> Vote:
        return await arun(self._prepare_gen())

    async def acommit_one_phase(self) -> None:
        await arun(self._commit_one_phase_gen())

    async def acommit(self) -> None:
        await arun(self._commit_gen())

    async def arollback(self) -> None:
        await arun(self._rollback_gen())

    async def _pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def _reconnect(self) -> psycopg.AsyncConnection[Any]:
        return await psycopg.AsyncConnection.connect(self.resource._conninfo, **self.resource._parameters)

    def _release(self) -> None:
        self.resource._agive(self.resource._take_back(self.connection), asyncio.get_running_loop())


def _begin_branch(*arguments: Any, **options: Any) -> PostgreSQLBranch:
    branch = PostgreSQLBranch(*arguments, **options)
    try:
        run(branch._begin_gen())
    except BaseException:
        if not branch._is_managed:  # a library cleans up its own connection
            branch.abandon()
        branch._unwatch()
        raise
    return branch


async def _abegin_branch(*arguments: Any, **options: Any) -> AsyncPostgreSQLBranch:
    branch = AsyncPostgreSQLBranch(*arguments, **options)
    try:
        await arun(branch._begin_gen())
    except BaseException:
        branch.abandon()
        branch._unwatch()
        raise
    return branch


def _finish_gen(connection: Any, gid: str, bqual: bytes, commit: bool) -> Flow[Finish]:
    try:
        if not statements.is_exchangeable(connection):
            yield connection.tpc_commit(gid) if commit else connection.tpc_rollback(gid)
        elif connection.pgconn.transaction_status == TransactionStatus.INTRANS:
            raise psycopg.ProgrammingError(f"{gid} cannot be ended within another transaction")
        else:
            verb = "COMMIT" if commit else "ROLLBACK"
            yield from statements.exchange_gen(connection, f"{verb} PREPARED '{gid}'")
    except pg.UndefinedObject:
        evidence = _Evidence.read(bqual)
        if evidence is None:
            return Finish.HAZARD
        return (yield from _how_it_ended_gen(connection, evidence, commit))
    except pg.ObjectNotInPrerequisiteState as exc:
        raise ResourceBusy(f"{gid}: {_text(exc)}") from exc
    return Finish.DONE


def _how_it_ended_gen(connection: Any, evidence: _Evidence, commit: bool) -> Flow[Finish]:
    """
    Tell how a transaction ended that the server no longer lists.

    Raises:
        ResourceBusy: The server still works on it.
    """
    try:
        status, system, timeline = yield from statements.query_gen(
            connection, f"SELECT pg_xact_status(%s::xid8), {_SYSTEM}, {_TIMELINE}", [str(evidence.xid)]
        )
    except pg.InvalidParameterValue:
        # "Transaction ID is in the future": the database was restored to a time before this transaction.
        yield connection.rollback()
        status, system, timeline = yield from statements.query_gen(
            connection, f"SELECT 'lost', {_SYSTEM}, {_TIMELINE}"
        )
    yield connection.rollback()
    now = _Evidence(0, _system_tag(system), int(timeline, 16))
    if now.system != evidence.system:
        return Finish.HAZARD
    if status == "in progress":
        if now.timeline != evidence.timeline:
            return Finish.HAZARD  # another transaction has the same number
        raise ResourceBusy(f"transaction {evidence.xid} is still in progress")
    if status == "committed":
        if now.timeline != evidence.timeline:
            return Finish.HAZARD  # ours before the restore, or another one with the same number after it
        return Finish.ALREADY if commit else Finish.HEURISTIC_COMMIT
    if status in ("aborted", "lost"):
        return Finish.HEURISTIC_ROLLBACK if commit else Finish.ALREADY
    return Finish.HAZARD  # too old: the server no longer keeps its status


def _is_usable(connection: Any) -> bool:
    return not connection.closed and connection.pgconn.transaction_status in _USABLE


_USABLE: Final = (TransactionStatus.IDLE, TransactionStatus.INTRANS)


_CLOSED: Final = PGconn.connect_start(b"?")  # it is malformed, so nothing is opened
_CLOSED.finish()


def _refuse(*arguments: object, **options: object) -> NoReturn:
    raise psycopg.ProgrammingError(HAS_ENDED)


def _close_at_once(connection: _AnyConnection) -> None:
    """Close without waiting. Nothing but the end of the session is left to send."""
    connection.pgconn.finish()


def _text(error: BaseException) -> str:
    return " ".join(str(error).split())
