"""
One branch of a transaction on a connection to MariaDB or MySQL, from XA START to its commit or rollback.

`resource` describes the commit and its terms.

A branch that prepares adds 11 round trips to the application's statements on MariaDB, and 12 on MySQL. A branch that
commits directly adds six. A SQLAlchemy session that commits once adds one more round trip, plus the ROLLBACK that its
pool always sends. Reading after that commit adds two, and so does committing a session that has only read.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
from abc import abstractmethod
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple, TypeAlias

from coordlib.databases.base import AdapterBranch, Phase
from coordlib.databases.instances import MYSQL_INSTANCE, MYSQL_IS_READ_ONLY
from coordlib.databases.mariadb import error_codes
from coordlib.databases.mariadb.drivers import session_of
from coordlib.databases.mariadb.evidence import XaEvidence
from coordlib.databases.mariadb.killer import Killer
from coordlib.databases.mariadb.servers import ServerKind
from coordlib.databases.mariadb.session import ServerSession, code_of
from coordlib.databases.mariadb.statement_watch import StatementWatch
from coordlib.databases.pools import PooledResource, ReadOnlyServer
from coordlib.errors import ConfigError, UsageError, invariant
from coordlib.operations.request import Do
from coordlib.sql.lexer import Dialect
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import BranchFailed, Finish, PreparedBranch, RowLock, Vote
from coordlib.txn.gtid import with_evidence
from coordlib.txn.orms import DatabaseName

__all__ = ["Connection", "MariaDBBranch", "MariaDBBranchOwner", "connection_lock_name", "read_only_error"]

Connection: TypeAlias = Any
"""A connection of PyMySQL or mysqlclient."""

_FAIL_IF_READ_ONLY: Final = f"transaction_isolation = IF({MYSQL_IS_READ_ONLY}, NULL, @@transaction_isolation)"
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


class MariaDBBranchOwner(PooledResource[Connection, "MariaDBBranch"]):
    """What a branch needs from its resource. `resource.MariaDB` implements it."""

    PREPARES: ClassVar[bool] = True
    """Whether branches may be asked to prepare, in which case the server's settings must make that safe."""

    @property
    @abstractmethod
    def database_id(self) -> bytes: ...

    @abstractmethod
    def check_isolation(self, level: str) -> None: ...

    @abstractmethod
    def xid(self, gtid: bytes, bqual: bytes) -> str: ...

    @abstractmethod
    def insert_marker(self, session: ServerSession, gtid: bytes, bqual: bytes) -> None: ...

    @abstractmethod
    def kill(self, lock: str) -> None: ...

    @abstractmethod
    def on_primary(self, session: ServerSession) -> contextlib.AbstractContextManager[None]: ...

    @abstractmethod
    def finish_on(self, session: ServerSession, gtid: bytes, bqual: bytes, commit: bool) -> Finish: ...


class MariaDBBranch(AdapterBranch[MariaDBBranchOwner, Connection]):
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
        resource: MariaDBBranchOwner,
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
        self._kind = kind
        self._is_detached = False  # only on MySQL: whether `detach` has left the connection to the application
        self._is_restored = False  # whether the session has its own timeouts again, and has released the lock
        self._must_prepare: bool | None = None  # the result of `_check_and_run_xa_end`, once that has run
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
        database, instance, server_id, is_read_only, self._isolation, baseline, can_prepare, *timeouts = session.row(
            f"SELECT DATABASE(), {MYSQL_INSTANCE}, @@server_id, {MYSQL_IS_READ_ONLY}, "
            f"@@{kind.ISOLATION}, {kind.BASELINE}, {kind.CAN_PREPARE}, "
            f"@@innodb_lock_wait_timeout, @@lock_wait_timeout, @@{kind.STATEMENT_TIMEOUT}, @@wait_timeout"
        )
        self.database = DatabaseName(Dialect.MARIADB, database, instance)
        self.bqual = with_evidence(self.bqual, XaEvidence(self.resource.database_id, server_id).pack())
        self._xid = self.resource.xid(self.gtid, self.bqual)
        self._connection_lock = connection_lock_name(self.gtid, self.bqual)
        if is_read_only and self._give_back is not None:
            if not is_new:  # the connection may have outlived a switchover
                raise read_only_error(name)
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
            self._count_writes = kind.write_counter(session, baseline)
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

    def secure_step(self, locks: Collection[RowLock]) -> Do:
        # The server has no shared lock that lasts until the commit, so a branch that has written prepares.
        return Do(lambda: not self._check_and_run_xa_end(is_two_phase=True, is_optional=True))

    def prepare(self) -> Vote:
        must_prepare = self._check_and_run_xa_end(is_two_phase=True)
        if not must_prepare:
            self._commit_unprepared(may_have_written=False)
            return Vote.READ_ONLY
        self.phase = Phase.PREPARING
        try:
            self._session.execute(f"XA PREPARE {self._xid}")
            if self._kind.DETACHES:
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

    def _check_and_run_xa_end(self, *, is_two_phase: bool, is_optional: bool = False) -> bool:
        """
        Check that the branch can commit, insert its marker if it must be prepared, and run XA END.

        Return True if it must be prepared, which is the case if the commit has two phases and the branch has written.
        With `is_optional`, a branch that is READ ONLY, and so has only changed temporary tables, need not be prepared.
        A second call returns the same result.

        Raises:
            BranchFailed: The branch cannot commit, for example after a failed statement, and has been rolled back.
        """
        invariant(self.phase is Phase.ACTIVE, "cannot vote: branch is %s", self.phase)
        if self._must_prepare is not None:
            return self._must_prepare
        session = self._session
        name = self.resource.name
        problem = self._statements.problem()  # why the application's statements rule out a commit, or None
        cause = self._statements.error
        self._statements.stop()
        if problem is None:
            try:
                must_prepare = is_two_phase and self.has_written()
                if must_prepare:
                    try:
                        self.resource.insert_marker(session, self.gtid, self.bqual)
                    except session.Error as exc:
                        if not is_optional or code_of(exc) != error_codes.READ_ONLY_SESSION:
                            raise
                        must_prepare = False
                session.execute(f"XA END {self._xid}")
                # If the killer has already fired, a KILL is on its way, and could interrupt the prepare or the commit.
                is_in_time = self._killer is None or self._killer.cancel()
                if is_in_time:
                    self._must_prepare = must_prepare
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
        """Finish the branch on the connection that prepared it, unless the server has become read-only."""
        try:
            with self.resource.on_primary(self._session):
                return self.resource.finish_on(self._session, self.gtid, self.bqual, commit)
        except self._session.Error, ReadOnlyServer:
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
                raise read_only_error(self.resource.name) from None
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


def read_only_error(name: str) -> ReadOnlyServer:
    return ReadOnlyServer(f"{name!r} is read-only (read_only or innodb_read_only is on): connect to the primary")


def connection_lock_name(gtid: bytes, bqual: bytes) -> str:
    """Return the name for `GET_LOCK` of a branch's connection lock. See `MariaDBBranch`."""
    return "coordlib " + hashlib.sha256(gtid + bqual).hexdigest()[:40]  # MySQL allows only 64 characters
