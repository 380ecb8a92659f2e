"""
A transaction's branch in a SQLAlchemy engine.

The branch owns the connection that the transaction's sessions share. A session's commit is only provisional. At the end
of the transaction, the branch keeps the work up to the last provisional commit, and votes on the real commit by
preparing.

The application does not commit the enlisted session. Instead, the branch commits it provisionally before the vote,
which is called *flushing* the branch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Final

from coordlib.databases.base import LoopBranch, sqlstate_of
from coordlib.databases.orm import Ending, OrmBranch
from coordlib.databases.sqlalchemy import internals
from coordlib.databases.sqlalchemy.engine_resource import EngineResource
from coordlib.databases.sqlalchemy.enlisted import EnlistedSession
from coordlib.databases.sqlalchemy.internals import await_only, greenlet_spawn
from coordlib.databases.sqlalchemy.savepoints import Savepoint
from coordlib.databases.sqlalchemy.sharing import DISCARDED, SharedConnection
from coordlib.errors import HeuristicOutcome
from coordlib.operations.parallel import Stages
from coordlib.operations.request import Do
from coordlib.sql.statements import Impact, Statement
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import Branch, BranchFailed, RowLock, Vote
from coordlib.txn.orms import CurrentTransaction, DatabaseName

# isort: split
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

__all__ = ["AsyncSQLAlchemyBranch", "SQLAlchemyBranch"]

# PostgreSQL's no_active_sql_transaction and invalid_savepoint_specification.
_SAVEPOINT_IS_GONE: Final = ("25P01", "3B001")


class SQLAlchemyBranch(OrmBranch[EngineResource[Any]]):
    """
    A transaction branch on a connection from an engine's pool.

    The SQL for two-phase commit comes from the adapter. `OrmBranch` forwards to a branch of that adapter, which begins
    with the application's first statement.

    Args:
        lock: Returns a context manager that gives one thread or task exclusive use of the connection.
        gtid, bqual: The ids of the transaction, and of this branch within it.
        remaining_s: Returns the number of seconds until the transaction times out.

    Attributes:
        connection: The connection, which the sessions of the transaction share.
    """

    connection: SharedConnection

    def __init__(
        self,
        resource: EngineResource[Any],
        lock: Callable[[], AbstractContextManager[object]],
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
    ) -> None:
        resource.require_adapter()
        connection = SharedConnection(resource.sync_engine, lock, resource.savepoint_on, self._begin_adapter_branch)
        super().__init__(resource, connection, gtid, bqual, remaining_s)
        self._enlisted: Any = None  # the Session or AsyncSession for `Transaction.enlist`

    def _begin_adapter_branch(self, savepoint: Savepoint, first: Statement) -> Branch[Any]:
        """Begin the adapter's branch. The shared connection calls this before `first`, its first statement."""
        self._branch = savepoint.begin(self.gtid, self.bqual, self._remaining_s, first)
        return self._branch

    def has_committed_writes(self, database: DatabaseName) -> bool:
        if self._branch is None or not database.stands_for(self._branch.database):
            return False
        return self.connection.has_committed_changes and self._branch.had_written

    # -- the session for `Transaction.enlist`

    def session_for(self, transaction: CurrentTransaction) -> Any:
        """Return the enlisted session, which is created on first use."""
        if self._enlisted is None:
            refuse = partial(self.connection.refuse, "discarded-work")
            self._enlisted = self.resource.open_session(owner=transaction, refuse=refuse)
        # Another process may call this service several times in one transaction. Each call passes a new object for that
        # transaction, so update the owner every time.
        self._sync_session.owner = transaction
        return self._enlisted

    @property
    def _sync_session(self) -> EnlistedSession:
        """The enlisted session, or the blocking session inside it if it is an `AsyncSession`."""
        session: EnlistedSession = getattr(self._enlisted, "sync_session", self._enlisted)
        return session

    @property
    def needs_flush(self) -> bool:
        """Whether the enlisted session has work that coordlib has to commit provisionally before the vote."""
        return self._enlisted is not None and self._sync_session.in_transaction() and self.connection.failure is None

    def flush_step(self) -> Do | None:
        """Return a step that calls `flush`, or None if there is nothing to flush."""
        return Do(self.flush) if self.needs_flush else None

    def flush(self) -> None:
        """Commit the enlisted session provisionally, or fail the branch if an error has rolled that session back."""
        if self._sync_session.is_active:
            # A hosted service is flushed after each call. The application has not asked for this commit, so what it has
            # set with SET LOCAL must still apply in the next call.
            with self.connection.keeping_settings():
                self._sync_session.commit()
        else:
            self.connection.refuse("discarded-work", DISCARDED)  # does not raise, but makes the vote fail

    # -- advisory locks, which must not pass to their next holder while the branch has uncommitted writes

    def has_written(self) -> bool:
        """Return True if the branch may have writes, including any that the enlisted session has yet to send."""
        if self.needs_flush:
            session = self._sync_session
            if session.new or session.dirty or session.deleted:
                return True
        if not internals.can_block(self.resource.sync_engine):
            return True  # the server cannot be asked from here, so assume the worst
        return super().has_written()

    def keep_advisory_locks(self) -> bool:
        """Hold the connection's advisory locks until the branch has finished. Return False if that is impossible."""
        self.connection.note_kept_lock()
        return super().keep_advisory_locks()

    # -- the commit protocol

    @property
    def has_unfinished_work(self) -> bool:
        # The enlisted session's work does not count, because coordlib commits that session itself.
        return self.connection.has_unfinished_work and not self.needs_flush

    @property
    def has_failed(self) -> bool:
        return self.connection.failure is not None

    def wait_step(self, locks: Collection[RowLock]) -> Do | None:
        return Do(partial(self._wait, locks))

    def _wait(self, locks: Collection[RowLock]) -> None:
        with self.connection.lock():  # another thread or task may be running a statement, or beginning the branch
            step = super().wait_step(locks)
            if step is not None:
                step.run()

    def prepare_stages(self) -> Stages | None:
        """Return `prepare` in stages that can overlap with other branches, or None if it must be called directly."""
        # Each stage may wait for only one reply, but rolling back an open session's work takes further round trips.
        return super().prepare_stages() if self.connection.is_idle else None

    def rollback(self) -> None:
        with self.connection.lock():  # another thread or task may still be running a statement
            super().rollback()

    @property
    def _history(self) -> Impact:
        return self.connection.history

    def _check(self) -> None:
        """Leave only provisionally committed work in the branch, and raise `BranchFailed` if it cannot commit."""
        with self.connection.lock():
            self.connection.before_vote()
        cause = self.connection.failure
        if cause is None:
            return
        name = self.resource.name
        failed = BranchFailed(f"the branch in {name!r} was rolled back: {text_of_error(cause)}")
        if sqlstate_of(cause) in _SAVEPOINT_IS_GONE:
            # Only a real commit or rollback removes coordlib's savepoint. Some work may therefore be committed, and
            # the usual TransactionAborted would be untrue.
            failed.for_caller = HeuristicOutcome(
                "the transaction is aborted, but the application committed or rolled back on the driver's connection "
                f"to {name!r}, and what it committed stays committed",
                gtid=self.gtid,
                branches=[self.bqual.hex()],
            )
        raise failed from cause

    def _integrity_error(self, cause: BaseException) -> Exception:
        return IntegrityError(None, None, cause)

    def _give_back(self, ending: Ending, *, is_usable: bool) -> None:
        """Close the enlisted session, and return the connection to the pool, which discards it unless `is_usable`."""
        try:
            if self._enlisted is not None:
                Session.close(self._sync_session)  # `EnlistedSession.close` would leave it open
        finally:
            # The pool resets the connection with a ROLLBACK. A frozen server would never answer, so limit the wait.
            pooled = self.connection.pooled
            time_limit = self.resource.watching(pooled.dbapi_connection) if is_usable and pooled else nullcontext()
            with time_limit:
                self.connection.release(is_usable=is_usable, is_rolled_back=ending is Ending.ROLLED_BACK)


class AsyncSQLAlchemyBranch(LoopBranch, SQLAlchemyBranch):
    """
    A branch that runs the blocking methods of `SQLAlchemyBranch` in SQLAlchemy's greenlets.

    `LoopBranch` overrides those methods for other threads: its `prepare` runs `aprepare` in the event loop and waits.
    The coroutines must therefore name `SQLAlchemyBranch.prepare` and the like explicitly, to reach the real work.
    """

    def __init__(
        self, resource: EngineResource[Any], gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> None:
        super().__init__(resource, partial(_holding_async_lock, asyncio.Lock()), gtid, bqual, remaining_s)
        self._loop = asyncio.get_running_loop()

    def flush_step(self) -> Do | None:
        return self._loop_step(self.aflush) if self.needs_flush else None

    def wait_step(self, locks: Collection[RowLock]) -> Do:
        return self._loop_step(lambda: greenlet_spawn(self._wait, locks))

    def secure_step(self, locks: Collection[RowLock]) -> Do:
        return self._loop_step(lambda: greenlet_spawn(self._secure, locks))

    def commit(self) -> None:
        # A service that has joined another process's transaction returns its connection to the pool when it votes. Its
        # branch is then finished on one of the adapter's own connections, which does not need the application's loop.
        if self._is_released:
            OrmBranch.commit(self)
        else:
            super().commit()

    def rollback(self) -> None:
        if self._is_released:  # as in `commit`
            OrmBranch.rollback(self)
        else:
            super().rollback()

    async def aflush(self) -> None:
        await greenlet_spawn(self.flush)

    async def ahas_snapshot(self) -> bool:
        return await greenlet_spawn(SQLAlchemyBranch.has_snapshot, self)

    async def aprepare(self) -> Vote:
        return await greenlet_spawn(SQLAlchemyBranch.prepare, self)

    async def acommit_one_phase(self) -> None:
        await greenlet_spawn(SQLAlchemyBranch.commit_one_phase, self)

    async def acommit(self) -> None:
        await greenlet_spawn(SQLAlchemyBranch.commit, self)

    async def arollback(self) -> None:
        await greenlet_spawn(SQLAlchemyBranch.rollback, self)


@contextmanager
def _holding_async_lock(lock: asyncio.Lock) -> Iterator[None]:
    """Hold an asyncio lock in blocking code that runs inside `greenlet_spawn`."""
    await_only(lock.acquire())
    try:
        yield
    finally:
        lock.release()
