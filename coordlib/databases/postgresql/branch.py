"""
One branch of a transaction on a PostgreSQL connection, from BEGIN to its commit or rollback.

`_Branch` has the logic, and a blocking and an asynchronous subclass. `protocol` describes the commit and its terms.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from coordlib.databases.base import AdapterBranch, BranchBase, LoopBranch, Phase, sqlstate_of
from coordlib.databases.flows import Flow, Rows, arun, stages_of
from coordlib.databases.pools import PooledResource
from coordlib.databases.postgresql.connection import DriverConnection, TransactionStatus
from coordlib.databases.postgresql.evidence import Evidence
from coordlib.databases.postgresql.identity import (
    FUNCTION_REFUSED,
    NO_WAL_COLUMNS,
    UNKNOWN,
    WAL_COLUMNS,
    parse_lsn,
    parse_timeline,
)
from coordlib.databases.postgresql.lock_handover import AdvisoryAccess, claim_sql, wait_sql
from coordlib.databases.postgresql.second_route import SecondRoute, locate_gen
from coordlib.databases.postgresql.writes import TRANSACTION_NUMBER
from coordlib.errors import ConfigError, HeuristicOutcome, TransactionAborted, UsageError, invariant
from coordlib.operations.parallel import Stages
from coordlib.operations.pool import start_thread
from coordlib.operations.request import Do
from coordlib.sql.statements import Dialect, notifies, releases_advisory_lock
from coordlib.system import is_readable
from coordlib.txn.aborts import text_of_error
from coordlib.txn.advisory import HELD_AT_VOTE, RELEASED_EARLY
from coordlib.txn.branches import BranchFailed, Finish, LockAwareBranch, PreparedBranch, RowLock, Vote
from coordlib.txn.gtid import postgresql_gid, text_of, with_evidence
from coordlib.txn.orms import DatabaseName
from coordlib.txn.refusals import RefusedConfigError
from coordlib.txn.work import BranchContext

__all__ = [
    "NOT_IN_PREREQUISITE_STATE",
    "AsyncPostgreSQLBranch",
    "PostgreSQLBranch",
    "PostgreSQLBranchOwner",
    "ServerSettings",
]

T = TypeVar("T")

# SQLSTATE codes
_ACTIVE_SQL_TRANSACTION: Final = "25001"
_INVALID_SAVEPOINT: Final = "3B001"
NOT_IN_PREREQUISITE_STATE: Final = "55000"
_QUERY_CANCELED: Final = "57014"

_SNAPSHOT_LEVELS: Final = ("repeatable read", "serializable")
_AWAITED_MAX: Final = 10_000  # beyond this size, `awaited_locks` is emptied, so that the waits are repeated
_OUTSIDE_WAIT_MS: Final = 1000  # how long a wait for a claim occupies one of the resource's own connections at a time

_TRANSACTION_TIMEOUT_VERSION: Final = 170000  # the first version with the setting transaction_timeout
_TRANSACTION_TIMEOUT_MARGIN_MS: Final = 1000  # how much longer than the statement timeout that setting is made
_TIMEOUT_MAX_MS: Final = 2**31 - 1  # the largest timeout that the server accepts

_BRANCH_SETTING: Final = "coordlib.branch"
"""
A setting that marks the server's transaction as that of a branch, and that ends with this transaction.

If the application ends the transaction in SQL, its next statement begins another one, which lacks the setting.
"""

# Four columns: the value of `_BRANCH_SETTING`, the transaction number if there is one, the timeline and the LSN. The
# caller supplies the last two, by putting `WAL_COLUMNS` or `NO_WAL_COLUMNS` in place of %s.
_BRANCH_COLUMNS: Final = f"current_setting('{_BRANCH_SETTING}', true), pg_current_xact_id_if_assigned()::text, %s"
# Takes each advisory lock of the session again at transaction level, and selects the isolation level and their count.
# Reading pg_locks covers every way of writing a key, without parsing the application's SQL.
# pg_locks shows a 64-bit key in two halves with objsubid 1, and a pair of 32-bit keys with objsubid 2.
_KEEP_ADVISORY_LOCKS: Final = """SELECT current_setting('transaction_isolation'), count(CASE
    WHEN objsubid = 1 AND mode = 'ShareLock' THEN pg_advisory_xact_lock_shared(classid::int8 << 32 | objid::int8)
    WHEN objsubid = 1 THEN pg_advisory_xact_lock(classid::int8 << 32 | objid::int8)
    WHEN mode = 'ShareLock' THEN pg_advisory_xact_lock_shared(classid::int4, objid::int4)
    ELSE pg_advisory_xact_lock(classid::int4, objid::int4)
END)::text FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"""
# Whether the transaction has only read and locked rows, so that a rollback loses nothing. A write would have taken a
# stronger table lock than these two. A serializable transaction is excluded, because only a commit validates its reads.
_CAN_DROP_ROW_LOCKS: Final = """SELECT (current_setting('transaction_isolation') <> 'serializable' AND NOT EXISTS (
    SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation'
    AND mode NOT IN ('AccessShareLock', 'RowShareLock')
))::text"""

_ENDED_IN_SQL: Final = (
    "the application ended the transaction itself; what it committed stays committed. Leave COMMIT and ROLLBACK to "
    "the block that enlisted the connection"
)
_NEEDS_FINISH_VIA: Final = (
    "is behind a connection pooler and has no finish_via, so the transaction was rolled back. Requests that wait for "
    "a prepared branch's rows could take the whole pool, and block its commit for ever. Name a second pool, as in "
    'finish_via={"dbname": "shop_finish"}, or the same one if it is in session mode. See '
    "docs/operate/database-servers.md#pgbouncer"
)
_PROBLEM_BY_STATUS: Final[dict[int, str]] = {
    TransactionStatus.INERROR: "a statement failed in it, and the application continued. To ignore an error, run the "
    "statement in a savepoint (`with connection.transaction():`)",
    TransactionStatus.IDLE: _ENDED_IN_SQL,
    TransactionStatus.ACTIVE: "a statement is still running on its connection",
    TransactionStatus.UNKNOWN: "its connection is lost",
}
"""The reasons why a branch cannot prepare in these states."""


class ServerSettings(NamedTuple):
    """The properties of a PostgreSQL server, which are read once per connection."""

    version: int
    database: DatabaseName
    statement_timeout_ms: int  # 0 if there is none
    system: int  # a hash of the server's system identifier, or `UNKNOWN`
    reveals_timeline: bool  # whether it allows the functions in `WAL_COLUMNS`
    is_behind_pooler: bool
    allows_prepared_statements: bool  # False behind a pooler, unless the application has asked for them
    advisory_access: AdvisoryAccess


class PostgreSQLBranchOwner(PooledResource[Any, "PostgreSQLBranch"]):
    """
    What a branch needs from its resource. `protocol.PostgreSQLBase` implements it.

    Attributes:
        second_route: The second route to the database, if the option `finish_via` is set.
        awaited_locks: The grants whose earlier holders have finished in a database. They need no further wait, so one
            holder's transactions do not wait for each other's commits.
    """

    second_route: SecondRoute | None
    awaited_locks: set[tuple[DatabaseName, RowLock]]

    @abstractmethod
    def run_outside_branch(self, flow: Callable[[DriverConnection], Flow[T]]) -> T: ...

    @abstractmethod
    def run(self, flow: Flow[T]) -> T: ...

    @abstractmethod
    def server_settings_gen(self, connection: DriverConnection) -> Flow[ServerSettings]: ...

    @abstractmethod
    def forget_server_settings(self, connection: DriverConnection) -> None: ...

    @abstractmethod
    def note_prepared(self, bqual: bytes, written_lsn: int) -> None: ...

    @abstractmethod
    def finish_on_gen(self, connection: DriverConnection, gid: str, bqual: bytes, commit: bool) -> Flow[Finish]: ...


class _Branch(BranchBase[PostgreSQLBranchOwner, Any], LockAwareBranch[Any]):
    """
    The logic shared by blocking and asynchronous PostgreSQL branches.

    A branch starts with `begin_gen`. The commit protocol then runs either `_commit_one_phase_gen`, or `_prepare_gen`
    followed by `_commit_gen`. It runs `_rollback_gen` to abort. Once the branch has ended, the base class calls
    `_release_connection`, which restores the connection.

    On psycopg 3, a branch takes four round trips: BEGIN with its settings, a check that also reads the evidence,
    PREPARE, and COMMIT PREPARED. An ORM can save the second one with `PostgreSQLBranch.select_with_evidence`.

    An application may take an advisory lock, write, and unlock. The branch commits only later, so the lock's next
    holder would miss those writes. With an ORM, `keep_advisory_locks` is called before each unlock, and holds the lock
    until the branch has finished. Without one, `_note_statement` notices the unlock, and the branch then refuses to
    commit if it has written.

    Under one of the cluster's locks, the branch waits for claims and takes its own, as `lock_handover` describes.

    Args:
        give_back: Returns the connection to the resource's pool. None if the connection belongs to the application.
    """

    # The connection attributes that are restored before it returns to the pool.
    OPTIONS = ("row_factory", "cursor_factory", "server_cursor_factory", "prepare_threshold")

    def __init__(
        self,
        resource: PostgreSQLBranchOwner,
        connection: DriverConnection,
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
        give_back: Callable[[], None] | None = None,
    ) -> None:
        super().__init__(resource, connection.exposed, gtid, bqual, remaining_s)
        self._connection = connection
        self._give_back = give_back
        self._is_detached = False  # True once the prepared branch has left the connection to the application
        self._setting_value = f"{text_of(gtid)}/{bqual.hex()}"  # this branch's value of `_BRANCH_SETTING`
        self._gid = ""  # the name for PREPARE TRANSACTION; set at the vote, because it includes the evidence
        self._deferred_sql = ""  # SQL that `PostgreSQLBranch.defer` has left for the next message, if any
        self._is_behind_pooler = False

        # The evidence
        self._system_hash = UNKNOWN  # a hash of the server's system identifier
        self._wal_columns = NO_WAL_COLUMNS  # `WAL_COLUMNS` if the server allows it
        self._written_lsn = UNKNOWN  # a position in the WAL after the branch's writes
        self._early_evidence: bytes | None = None  # read before the vote, by `PostgreSQLBranch.select_with_evidence`
        self._evidence_savepoint = ""  # a savepoint that exists only in the transaction that `_early_evidence` is for

        # Advisory locks
        self._is_keeping_locks = False  # True from the first call of `keep_advisory_locks` onwards
        self._has_unlocked_early = False  # whether the application has released a lock that the branch does not keep

        # The cluster's locks
        self._advisory_access = AdvisoryAccess.UNUSABLE
        self._shown_isolation = ""  # left by `_has_snapshot_gen` for the `_wait_gen` that follows it
        self._has_written: bool | None = None  # known once the check before a one-phase commit has passed

    @property
    def is_connected(self) -> bool:
        return self._connection.status != TransactionStatus.UNKNOWN

    def abandon(self) -> None:
        """Close the connection if it belongs to the application. This rolls the branch back unless it is prepared."""
        if self.phase is not Phase.ENDED and self._give_back is None and not self._is_detached:
            self._connection.close()

    @abstractmethod
    def _call_blocking(self, function: Callable[[], T]) -> T | Awaitable[T]:
        """Call a function that uses the resource's own blocking connections, and return what the flow must yield."""

    @abstractmethod
    def _step(self, flow: Callable[[], Flow[object]]) -> Do:
        """Return a step that runs a flow on the branch's connection."""

    # -- the beginning

    def begin_gen(self, first_sql: str = "", *, may_continue: bool = False) -> Flow[Rows]:
        """
        Begin the server's transaction with the branch's settings, and return the rows of `first_sql`.

        Args:
            first_sql: Statements to send in the same message, if any.
            may_continue: If the connection is already in a transaction, continue that instead of raising `UsageError`.
        """
        connection = self._connection
        name = self.resource.name
        if connection.is_autocommit:
            raise UsageError(
                f"a connection to {name!r} is in autocommit mode: set autocommit = False before enlisting, "
                'or use an engine without isolation_level="AUTOCOMMIT"'
            )
        continues = may_continue and connection.status == TransactionStatus.INTRANS
        # A lost connection (UNKNOWN) is not a mistake of the caller, so the driver is left to raise its error below.
        if connection.status not in (TransactionStatus.IDLE, TransactionStatus.UNKNOWN) and not continues:
            raise UsageError(
                f"a connection to {name!r} is {TransactionStatus(connection.status).name}, in a transaction of its "
                "own: commit or roll back before enlisting"
            )
        self._watch_socket(connection.fileno())  # in case the server stops answering
        try:
            server = yield from self.resource.server_settings_gen(connection)
            second_route = self.resource.second_route
            if second_route is not None and not second_route.is_verified:
                location = yield from locate_gen(connection)
                yield self._call_blocking(partial(second_route.verify, location))
            self.database = server.database
            self._is_behind_pooler = server.is_behind_pooler
            self._system_hash = server.system
            if server.reveals_timeline:
                self._wal_columns = WAL_COLUMNS
            if not server.allows_prepared_statements:
                connection.disable_prepared_statements()
            settings = self._set_local_sql(server)
            sql = f"{settings}; {first_sql}" if first_sql else settings
            self._advisory_access = server.advisory_access
            self.has_statements = continues or bool(first_sql)
            context = self._remaining_s
            locks = self._not_awaited(context.row_locks) if isinstance(context, BranchContext) else []
            if locks:
                # The wait is a query, so it would take the snapshot too early and rule out SET TRANSACTION. It
                # therefore gets a transaction of its own, after which AND CHAIN begins one with the same options.
                wait = wait_sql(locks, self._advisory_access, self._remaining_ms())
                sql = f"{wait}; {sql}" if continues else f"{wait}; COMMIT AND CHAIN; {sql}"
            try:
                if continues:
                    rows = yield from connection.execute(sql)
                else:
                    rows = yield from connection.begin(sql)
            except connection.error_class as exc:
                if locks and self._is_timeout(exc):
                    yield from connection.rollback()
                    raise self._wait_timeout_error(locks) from exc
                raise
            self._note_awaited(locks)
        except BaseException as error:
            self._cancel_timer()
            if not isinstance(error, ConfigError | TransactionAborted):
                connection.close()  # the transaction may have begun
            raise
        connection.observe(self._note_statement)
        return rows

    def _note_statement(self, sql: bytes) -> None:
        """Record whether a statement notifies, or releases an advisory lock that the branch does not keep."""
        self.has_statements = True
        if notifies(sql):
            self.has_notified = True
        if not self._is_keeping_locks and releases_advisory_lock(sql, Dialect.POSTGRESQL):
            self._has_unlocked_early = True

    def _set_local_sql(self, server: ServerSettings) -> str:
        """
        Return the statements that mark the server's transaction as this branch, and limit it to the timeout.

        Without that limit, a process that hangs would keep its rows locked.
        """
        # Use SET and not SELECT set_config(), because the application cannot choose an isolation level after a query.
        timeout_ms = self._remaining_ms()
        statement_timeout_ms = min(server.statement_timeout_ms or timeout_ms, timeout_ms)
        settings = (
            f"SET LOCAL {_BRANCH_SETTING} = '{self._setting_value}'; "
            f"SET LOCAL statement_timeout = {statement_timeout_ms}; "
            f"SET LOCAL idle_in_transaction_session_timeout = {timeout_ms}"
        )
        if server.version >= _TRANSACTION_TIMEOUT_VERSION:
            # transaction_timeout closes the connection, whereas statement_timeout only cancels a statement. The server
            # ignores statement_timeout unless it is the shorter of the two, so transaction_timeout gets a margin.
            transaction_timeout_ms = min(timeout_ms + _TRANSACTION_TIMEOUT_MARGIN_MS, _TIMEOUT_MAX_MS)
            settings += f"; SET LOCAL transaction_timeout = {transaction_timeout_ms}"
        return settings

    # -- the cluster's locks

    def wait_step(self, locks: Collection[RowLock]) -> Do | None:
        pending = self._not_awaited(locks)
        return self._step(partial(self._wait_gen, pending)) if pending else None

    def secure_step(self, locks: Collection[RowLock]) -> Do:
        return self._step(partial(self._secure_gen, locks))

    def _not_awaited(self, locks: Collection[RowLock]) -> list[RowLock]:
        if self._advisory_access is AdvisoryAccess.UNUSABLE:
            return []
        return [lock for lock in locks if (self.database, lock) not in self.resource.awaited_locks]

    def _note_awaited(self, locks: Collection[RowLock]) -> None:
        awaited = self.resource.awaited_locks
        if len(awaited) > _AWAITED_MAX:
            awaited.clear()
        for lock in locks:
            awaited.add((self.database, lock))

    def _wait_gen(self, locks: list[RowLock]) -> Flow[None]:
        """Wait for the claims on locks that were acquired after the branch had begun."""
        connection = self._connection
        isolation, self._shown_isolation = self._shown_isolation, ""
        # The wait is a query, so it uses another connection if it would take the snapshot or rule out SET TRANSACTION.
        # Behind a pooler, the second is the lesser evil, because the lock's waiters may be occupying the whole pool.
        can_wait_here = connection.status == TransactionStatus.INTRANS and (
            self.has_statements or self._is_behind_pooler
        )
        if can_wait_here and not isolation:
            ((isolation,),) = yield from connection.execute("SHOW transaction_isolation")
        if can_wait_here and isolation not in _SNAPSHOT_LEVELS:
            try:
                yield from connection.execute(wait_sql(locks, self._advisory_access, self._remaining_ms()))
            except connection.error_class as exc:
                if self._is_timeout(exc):
                    raise self._wait_timeout_error(locks) from exc
                raise
        else:
            wait = partial(self.resource.run_outside_branch, partial(self._wait_outside_gen, locks))
            while not (yield self._call_blocking(wait)):
                if self._remaining_s() <= 0:
                    raise self._wait_timeout_error(locks)
        self._note_awaited(locks)

    def _wait_outside_gen(self, locks: list[RowLock], connection: DriverConnection) -> Flow[bool]:
        """Wait briefly on one of the resource's own connections, and return False if a claim is still there."""
        wait = wait_sql(locks, self._advisory_access, min(self._remaining_ms(), _OUTSIDE_WAIT_MS))
        try:
            yield from connection.execute(f"BEGIN; {wait}; COMMIT")
        except connection.error_class as exc:
            if sqlstate_of(exc) != _QUERY_CANCELED:
                raise
            yield from connection.execute("ROLLBACK")
            return False
        return True

    def _is_timeout(self, error: Exception) -> bool:
        return sqlstate_of(error) == _QUERY_CANCELED and self._remaining_s() <= 0

    def _wait_timeout_error(self, locks: list[RowLock]) -> Exception:
        context = self._remaining_s
        assert isinstance(context, BranchContext)  # only a transaction has locks
        name = locks[0].name.decode(errors="backslashreplace")
        which = f"lock {name!r}" if len(locks) == 1 else f"lock {name!r} or of {len(locks) - 1} more"
        return context.time_out(f"an earlier holder of {which} had not finished its commit in {self.resource.name!r}")

    def _secure_gen(self, locks: Collection[RowLock]) -> Flow[bool]:
        """Claim `locks`, in the message that checks the branch before its one-phase commit. Return True."""
        if self._advisory_access is not AdvisoryAccess.UNUSABLE:
            self._deferred_sql = self._prepend_deferred_sql(claim_sql(locks, self._advisory_access))
        yield from self._check_for_one_phase_gen()
        return True

    # -- the vote

    def _prepend_deferred_sql(self, sql: str) -> str:
        """Return `sql` preceded by any deferred SQL, which the caller must then send."""
        deferred, self._deferred_sql = self._deferred_sql, ""
        return f"{deferred}; {sql}" if deferred else sql

    def _renew_timeout_sql(self) -> str:
        """Return an SQL expression that sets the statement timeout to the time that the transaction has left."""
        return f"set_config('statement_timeout', '{self._remaining_ms()}', true)"

    def _pack_evidence(self, xid: str, timeline: str) -> bytes | None:
        """Pack the evidence from two columns of `_BRANCH_COLUMNS`. Return None if there is no transaction number."""
        if not xid:  # a transaction without a number has written nothing
            return None
        return Evidence(int(xid), self._system_hash, parse_timeline(timeline)).pack()

    def _check_and_read_evidence_gen(self) -> Flow[bytes | None]:
        """
        Check that the application has not ended the branch's transaction, and that the transaction has not failed.

        Return the packed `Evidence`, or None if the branch has neither written nor locked a row.

        Raises:
            BranchFailed: The check has failed, and the branch has been rolled back.
        """
        name = self.resource.name
        invariant(self.phase is Phase.ACTIVE, "cannot vote: branch is %s", self.phase)
        problem = _PROBLEM_BY_STATUS.get(self._connection.status)
        if problem is not None:
            yield from self._rollback_unprepared_gen()
            raise self._rolled_back_error(problem)

        query = self._prepend_deferred_sql(f"SELECT {_BRANCH_COLUMNS % self._wal_columns}, {self._renew_timeout_sql()}")
        try:
            (row,) = yield from self._connection.execute(query)
        except self._connection.error_class as exc:
            if sqlstate_of(exc).startswith(FUNCTION_REFUSED):
                self.resource.forget_server_settings(self._connection)
            yield from self._rollback_unprepared_gen()
            # The deferred SQL rolls back to a savepoint, which is gone if the application has ended the transaction.
            if sqlstate_of(exc) == _INVALID_SAVEPOINT:
                raise self._rolled_back_error(_ENDED_IN_SQL) from exc
            raise BranchFailed(f"the branch in {name!r} failed: {text_of_error(exc)}") from exc
        setting, xid, timeline, lsn, _renewed_timeout = row
        self._written_lsn = parse_lsn(lsn)

        if setting != self._setting_value:  # the application has ended the transaction, and has begun a new one
            yield from self._rollback_unprepared_gen()
            raise self._rolled_back_error(_ENDED_IN_SQL)
        if xid and self._has_unlocked_early:  # the branch has written, and an advisory lock no longer protects that
            yield from self._rollback_unprepared_gen()
            raise self._rolled_back_error(RELEASED_EARLY)
        return self._pack_evidence(xid, timeline)

    def _find_writes_gen(self, *, counts_notify: bool) -> Flow[bytes | None]:
        """
        Like `_check_and_read_evidence_gen`, but also count the writes that take no transaction number, and assign one.

        The branch then tries to prepare, which the server refuses, instead of committing before the decision. Looking
        for such writes is slow to plan, so it has a query of its own, which a branch with a number does not need.
        """
        evidence = yield from self._check_and_read_evidence_gen()
        is_notifying = counts_notify and self.has_notified
        if evidence is not None or (self.has_only_read and not is_notifying):
            return evidence
        self._deferred_sql = "SELECT pg_current_xact_id()" if is_notifying else f"SELECT {TRANSACTION_NUMBER}"
        return (yield from self._check_and_read_evidence_gen())

    def _rolled_back_error(self, problem: str) -> BranchFailed:
        """Return the exception to raise after the branch has been rolled back because of `problem`."""
        name = self.resource.name
        failed = BranchFailed(f"the branch in {name!r} was rolled back: {problem}")
        if problem is _ENDED_IN_SQL:
            # The application may have committed some work, so the usual TransactionAborted would be untrue.
            failed.for_caller = HeuristicOutcome(
                f"the transaction is aborted, but in {name!r} {problem}", gtid=self.gtid, branches=[self.bqual.hex()]
            )
        return failed

    def _has_snapshot_gen(self) -> Flow[bool]:
        """Return True if the transaction has already taken a snapshot, from which all its later queries will read."""
        connection = self._connection
        if connection.status != TransactionStatus.INTRANS:
            return connection.reads_from_snapshot  # the server cannot be asked now
        ((level,),) = yield from connection.execute("SHOW transaction_isolation")
        self._shown_isolation = level
        if level not in _SNAPSHOT_LEVELS:
            return False
        # Asking with a query would itself take the snapshot. Instead, set the DEFERRABLE mode to its current value.
        # That changes nothing, but the server refuses it once the transaction has a snapshot.
        mode = "DEFERRABLE" if connection.is_deferrable else "NOT DEFERRABLE"
        try:
            yield from connection.execute(f"SET TRANSACTION {mode}")
        except connection.error_class as exc:
            if sqlstate_of(exc) != _ACTIVE_SQL_TRANSACTION:
                raise
            return True
        return False

    def _can_use_early_evidence(self) -> bool:
        """Return True if `_check_and_read_evidence_gen` can be skipped: the evidence is known, and all seems well."""
        connection = self._connection
        if self._early_evidence is None or self._has_unlocked_early or connection.status != TransactionStatus.INTRANS:
            return False
        # A readable socket may mean that the server has hung up. It is better to find that out with the check, after
        # which the branch is certainly rolled back. After an unanswered PREPARE, it might be prepared or not.
        return not is_readable(connection.fileno())

    def _prepare_gen(self) -> Flow[Vote]:
        """Vote: prepare the transaction if it has written anything, and commit it immediately otherwise."""
        # In a failed transaction, PREPARE silently rolls back, which would look like a successful vote. Any SELECT
        # raises an error there, so the same message begins with a `preamble` that contains one.
        if self._can_use_early_evidence():
            evidence = self._early_evidence
            # This fails if the application has ended the transaction since the evidence was read.
            release_savepoint = f"RELEASE SAVEPOINT {self._evidence_savepoint}"
            preamble = self._prepend_deferred_sql(f"{release_savepoint}; SELECT {self._renew_timeout_sql()}")
        else:
            evidence = yield from self._find_writes_gen(counts_notify=True)
            preamble = "SELECT"  # PostgreSQL accepts a SELECT without columns
        if evidence is None:  # the branch has neither written nor locked a row
            # Only a commit validates the reads of a serializable transaction, so a rollback would not do.
            yield from self._commit_unprepared_gen(has_written=False)
            return Vote.READ_ONLY
        if self._is_behind_pooler and self.resource.second_route is None:
            yield from self._rollback_unprepared_gen()
            raise _configuration_error(f"{self.resource.name!r} {_NEEDS_FINISH_VIA}")
        self.bqual = with_evidence(self.bqual, evidence)
        self._gid = postgresql_gid(self.resource.cluster, self.gtid, self.bqual)
        self.phase = Phase.PREPARING
        try:
            yield from self._connection.prepare(f"{preamble}; PREPARE TRANSACTION '{self._gid}'")
        except self._connection.error_class as exc:
            if not self.is_connected:
                raise  # the branch may have been prepared
            yield from self._rollback_unprepared_gen()
            raise self._refusal_to_prepare(exc) from exc
        self.phase = Phase.PREPARED
        self.resource.note_prepared(self.bqual, self._written_lsn)
        return Vote.YES

    def _refusal_to_prepare(self, error: Exception) -> BranchFailed:
        """Return the exception to raise after the server has answered the PREPARE message with `error`."""
        if sqlstate_of(error) == _INVALID_SAVEPOINT:  # the preamble's savepoint has ended with its transaction
            return self._rolled_back_error(_ENDED_IN_SQL)
        name = self.resource.name
        text = text_of_error(error)
        # The server's hint names the setting in every language. With asyncpg, only the cause includes the hint.
        names_setting = "max_prepared_transactions" in f"{error} {error.__cause__}"
        if sqlstate_of(error) == NOT_IN_PREREQUISITE_STATE and names_setting:
            return _configuration_error(
                f"{name!r} has max_prepared_transactions = 0, the default, so the transaction was rolled back. Set it "
                "to 100, for example, in postgresql.conf or your provider's parameters, and restart the server. "
                "Without it, a transaction can use only this database and locks, and no other databases, services, "
                "HTTP calls, maps, counters, streams or guards"
            )
        # The server refuses to prepare while the session still holds a lock that `keep_advisory_locks` has taken too.
        holds_advisory_lock = "both session-level and transaction-level" in text
        why = HELD_AT_VOTE if holds_advisory_lock else text
        return BranchFailed(f"{name!r} refused to prepare: {why}")

    # -- committing and rolling back

    def _check_for_one_phase_gen(self) -> Flow[bool]:
        """Check the branch unless `_secure_gen` has done so, and return True if it has written."""
        if self._has_written is None:
            evidence = yield from self._find_writes_gen(counts_notify=False)
            self._has_written = evidence is not None
        return self._has_written

    def _commit_one_phase_gen(self) -> Flow[None]:
        has_written = yield from self._check_for_one_phase_gen()
        yield from self._commit_unprepared_gen(has_written=has_written)

    def _commit_unprepared_gen(self, *, has_written: bool) -> Flow[None]:
        try:
            yield from self._connection.commit()
        except self._connection.error_class as exc:
            # COMMIT may have succeeded before the connection was lost. The evidence cannot tell, because a transaction
            # number is not safe from reuse after a crash until PREPARE has succeeded.
            is_unknown = has_written and not self.is_connected
            yield from self._rollback_unprepared_gen()
            if is_unknown:
                raise self._unknown_commit_error(text_of_error(exc)) from exc
            raise BranchFailed(f"{self.resource.name!r} did not commit: {text_of_error(exc)}") from exc
        self._end()

    def _commit_gen(self) -> Flow[None]:
        if self.phase is not Phase.ENDED:
            invariant(self.phase is Phase.PREPARED, "cannot commit: branch is %s", self.phase)
            yield from self._finish_prepared_gen(commit=True)

    def _rollback_gen(self) -> Flow[None]:
        if self.phase is Phase.ACTIVE:
            yield from self._rollback_unprepared_gen()
        elif self.phase is not Phase.ENDED:
            yield from self._finish_prepared_gen(commit=False)

    @property
    def _can_finish_here(self) -> bool:
        """Whether the connection that prepared the branch can also commit it or roll it back."""
        return self.resource.second_route is None and self._is_idle_after_vote

    @property
    def _is_idle_after_vote(self) -> bool:
        is_prepared_here = self.phase is Phase.PREPARED and not self._is_detached
        return is_prepared_here and self._connection.status == TransactionStatus.IDLE

    def _finish_prepared_gen(self, commit: bool) -> Flow[None]:
        """Commit or roll back a branch that has been asked to prepare, even if the reply to that request was lost."""
        if self._can_finish_here:
            finish = yield from self.resource.finish_on_gen(self._connection, self._gid, self.bqual, commit)
        else:
            if not self._is_detached and not self._is_idle_after_vote:
                self._connection.close()  # it may have an unread answer
            branch = PreparedBranch(self.gtid, self.bqual, self._gid)
            finish = yield self._call_blocking(partial(self.resource.finish, branch, commit))
        if self.phase is Phase.PREPARING and finish in (Finish.HEURISTIC_COMMIT, Finish.UNVERIFIED):
            # The answer to PREPARE was lost, so the transaction number may never have reached the disk. After a crash
            # it may belong to another transaction, whose status says nothing about this branch.
            finish = Finish.HAZARD  # there is no proof of how it ended
        self._end_and_check_outcome(finish, commit)

    def _rollback_unprepared_gen(self) -> Flow[None]:
        """
        Roll back a branch that is not prepared.

        If that is impossible, close the connection, which has the same effect.
        """
        connection = self._connection
        try:
            if connection.status in (TransactionStatus.ACTIVE, TransactionStatus.UNKNOWN):
                connection.close()
            else:
                yield from connection.rollback()
        except self._connection.error_class:
            connection.close()
        self._end()

    def _release_connection(self) -> None:
        self._cancel_timer()
        if not self._is_detached:
            self._connection.observe(None)
        if self._give_back is not None:
            self._restore_options()
            self._give_back()


def _configuration_error(message: str) -> BranchFailed:
    """Return the exception for a branch that has been rolled back because its database is not set up to prepare."""
    failed = BranchFailed(message)
    failed.for_caller = RefusedConfigError(message, reason="configuration")
    return failed


class PostgreSQLBranch(_Branch, AdapterBranch[PostgreSQLBranchOwner, Any]):
    """A transaction branch on a blocking PostgreSQL connection."""

    def detach(self) -> bool:
        """
        Stop using the connection of this prepared branch, which will be finished on another connection.

        Always return True, to indicate that the application can continue to use its connection.
        """
        invariant(self.phase is Phase.PREPARED, "cannot detach: branch is %s", self.phase)
        self._cancel_timer()
        self._connection.observe(None)
        self._is_detached = True
        return True

    def defer(self, sql: str) -> None:
        """Send `sql` with the first message of `keep_advisory_locks`, `prepare` or `commit_one_phase`."""
        self._deferred_sql = sql

    def select_with_evidence(self, sql: str, savepoint: str) -> list[str]:
        """
        Run statements that end with a SELECT list, and return its row. Read the evidence for `prepare` along with it.

        The columns of the evidence are appended to that list, and removed from the row. The savepoint named
        `savepoint` must exist from now until the vote, where it proves that the transaction is still the same.
        """
        try:
            (row,) = self.resource.run(self._connection.execute(f"{sql}, {_BRANCH_COLUMNS % self._wal_columns}"))
        except self._connection.error_class as exc:
            if sqlstate_of(exc).startswith(FUNCTION_REFUSED):
                self.resource.forget_server_settings(self._connection)
            raise
        *selected, setting, xid, timeline, lsn = row
        self._written_lsn = parse_lsn(lsn)
        self.had_written = bool(xid)
        is_same_transaction = setting == self._setting_value
        # With early evidence, the vote skips its check, and may send PREPARE on a connection that is already lost.
        # Without the system identifier, `classify_vanished_gen` could not prove that the branch was then rolled back.
        can_prove_rollback = self._system_hash != UNKNOWN
        if is_same_transaction and can_prove_rollback:
            self._early_evidence = self._pack_evidence(xid, timeline)
            self._evidence_savepoint = savepoint
        return selected

    def has_snapshot(self) -> bool:
        return self.resource.run(self._has_snapshot_gen())

    def has_written(self) -> bool:
        try:
            ((xid,),) = self.resource.run(self._connection.execute(f"SELECT {TRANSACTION_NUMBER}"))
        except self._connection.error_class:
            return True  # the server cannot be asked, so assume a write
        return bool(xid)

    def can_drop_row_locks(self) -> bool:
        """Return True if the branch has locked rows but written nothing, so it can roll back instead of preparing."""
        # A row lock gives a transaction a number, just as a write does. Only the table locks tell the two apart.
        evidence = self.resource.run(self._check_and_read_evidence_gen())
        if evidence is None:  # without a transaction number, it has no row locks
            return False
        ((answer,),) = self.resource.run(self._connection.execute(_CAN_DROP_ROW_LOCKS))
        return answer == "true"

    def keep_advisory_locks(self) -> bool:
        """
        Take each advisory lock of the session again at transaction level, so that it lasts until the branch finishes.

        This never has to wait, because the session already holds the locks.

        Return False if the locks do not protect the branch's work even so. At the level REPEATABLE READ, the statement
        that waited for a lock had already taken the snapshot, so the branch cannot see the rows of the previous holder.
        """
        self._is_keeping_locks = True
        try:
            sql = self._prepend_deferred_sql(_KEEP_ADVISORY_LOCKS)
            ((isolation, _lock_count),) = self.resource.run(self._connection.execute(sql))
        except self._connection.error_class:
            self._connection.close()  # a failed transaction cannot unlock, so this is the only way to free the locks
            return False
        return isolation != "repeatable read"

    def prepare(self) -> Vote:
        return self.resource.run(self._prepare_gen())

    def commit_one_phase(self) -> None:
        self.resource.run(self._commit_one_phase_gen())

    def commit(self) -> None:
        self.resource.run(self._commit_gen())

    def rollback(self) -> None:
        self.resource.run(self._rollback_gen())

    # *Stages* do the same as `prepare` and `commit`, but pause between sending a message and waiting for its answer, so
    # that one thread can drive several databases at once. None tells the caller to use the ordinary method.

    def prepare_stages(self) -> Stages | None:
        return stages_of(self._prepare_gen()) if self._connection.can_interleave else None

    def commit_stages(self) -> Stages | None:
        # Finishing elsewhere cannot be split up, because it may need to open a connection.
        if self._connection.can_interleave and self._can_finish_here:
            return stages_of(self._commit_gen())
        return None

    def _call_blocking(self, function: Callable[[], T]) -> T:
        return function()

    def _step(self, flow: Callable[[], Flow[object]]) -> Do:
        return Do(lambda: self.resource.run(flow()))


class AsyncPostgreSQLBranch(_Branch, LoopBranch):
    """A transaction branch on an asynchronous PostgreSQL connection."""

    def begin_gen(self, first_sql: str = "", *, may_continue: bool = False) -> Flow[Rows]:
        self._loop = asyncio.get_running_loop()
        return super().begin_gen(first_sql, may_continue=may_continue)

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

    def _call_blocking(self, function: Callable[[], T]) -> Awaitable[T]:
        # The loop's own threads may all be waiting for the rows of this branch.
        return asyncio.wrap_future(start_thread(function, "coordlib-io"))

    def _step(self, flow: Callable[[], Flow[object]]) -> Do:
        return self._loop_step(lambda: arun(flow()))
