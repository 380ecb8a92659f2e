"""
SQLAlchemy 2, over PostgreSQL (psycopg, psycopg2 or asyncpg) and over MySQL and MariaDB (PyMySQL or mysqlclient).

coordlib attaches at the engine's pool, underneath the sessions, which run their own unmodified code. Inside a
transaction, all sessions share one connection. An *adapter*, which is coordlib's PostgreSQL or MariaDB resource, opens
a *branch* on that connection: the transaction's part in this database. A session's `commit()` is only *provisional*,
which means that it moves a savepoint forward. At the end of the transaction the branch *votes* by preparing, and the
commit protocol decides the fate of everything before that savepoint.

The *enlisted session* is the one that `Transaction.enlist` returns. The application never commits it, so coordlib
*flushes* it before the vote, by committing it provisionally. A *callee* is a service that has joined the transaction of
another process. A *hosted service* is an object whose methods other processes call in their transactions, possibly
several times in the same one.

This module has the resources and their branches. From the top down, the other layers are:

* `sessions`, which looks after the objects that sessions hold in memory;
* `pool`, which directs each checkout to the caller's transaction;
* `sharing`, which decides which session may use the shared connection;
* `savepoints`, which has the SQL for each database.

An `AsyncSession` is a blocking session that SQLAlchemy runs in a greenlet. Its branch is the blocking branch, run in
the same way on the connections of `bridges`.
"""

from __future__ import annotations

import asyncio
import threading
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final, NoReturn, TypedDict, TypeVar, Unpack, cast

from coordlib.databases.base import CONNECT_S, LoopBranch, sqlstate_of
from coordlib.databases.orm import (
    Adapter,
    Ending,
    OrmBranch,
    OrmResource,
    check_driver,
    connect_within,
    make_adapter,
    watching_if_open,
)
from coordlib.databases.postgresql.protocol import PostgreSQLBase
from coordlib.databases.sqlalchemy import internals
from coordlib.databases.sqlalchemy.internals import await_only, greenlet_spawn
from coordlib.databases.sqlalchemy.pool import RegisteredEngine
from coordlib.databases.sqlalchemy.row_locks import lock_tables
from coordlib.databases.sqlalchemy.savepoints import MariaDBSavepoint, PostgreSQLSavepoint, Savepoint
from coordlib.databases.sqlalchemy.sessions import EnlistedSession, watch_sessions
from coordlib.databases.sqlalchemy.sharing import DISCARDED, SharedConnection
from coordlib.databases.sqlalchemy.unregistered import guard_engines
from coordlib.databases.watchdog import connect_in_time
from coordlib.errors import ConfigError, FlavourError, HeuristicOutcome, UsageError
from coordlib.operations.parallel import Stages
from coordlib.operations.request import Do
from coordlib.sql.statements import Impact, Statement
from coordlib.system import fork
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import AsyncResource, Branch, BranchFailed, Finish, PreparedBranch, Recoverable, Vote
from coordlib.txn.frameworks import CurrentTransaction, TransactionFinder

# isort: split
from sqlalchemy.engine import Engine
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

if TYPE_CHECKING:  # these need greenlet and PyMySQL, which an application may lack
    from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

    from coordlib.databases.mariadb.resource import MariaDB

__all__ = ["AsyncSQLAlchemy", "AsyncSQLAlchemyBranch", "SQLAlchemy", "SQLAlchemyBranch"]

C = TypeVar("C")

# PostgreSQL's no_active_sql_transaction and invalid_savepoint_specification.
_SAVEPOINT_IS_GONE: Final = ("25P01", "3B001")


class _AsyncOptions(TypedDict, total=False):
    """The options of `AsyncSQLAlchemy`."""

    is_durable: bool
    idle_max: int


class _Options(_AsyncOptions, total=False):
    """The options of `SQLAlchemy`."""

    has_markers: bool


class _EngineResource(OrmResource[C]):
    """
    The base class of `SQLAlchemy` and `AsyncSQLAlchemy`.

    Attributes:
        sync_engine: The engine, or the blocking `Engine` inside an `AsyncEngine`.
        early_listeners: Whether `after_commit` listeners may run at the provisional commit.
    """

    _DRIVERS: ClassVar[tuple[str, ...]]  # the supported engines, as "dialect+driver"; "mysql" includes MariaDB
    _OPTIONS: ClassVar[set[str]]  # the names of the options that are passed on to the adapter

    def __init__(
        self, name: str, engine: Engine, connect_timeout: int, early_listeners: bool, options: Mapping[str, Any]
    ) -> None:
        super().__init__(name)
        if unknown := sorted(options.keys() - self._OPTIONS):
            raise ConfigError(
                f"{name!r} does not take {', '.join(unknown)}: it uses the engine's connections, "
                "so configure the engine"
            )
        if type(connect_timeout) is not int or connect_timeout < 1:
            raise ConfigError(f"connect_timeout must be a whole number of seconds, at least 1; got {connect_timeout!r}")
        self.sync_engine = engine
        self.early_listeners = early_listeners
        self._connect_timeout = connect_timeout
        self._driver = f"{engine.dialect.name}+{engine.dialect.driver}".replace("mariadb+", "mysql+")
        # An unsupported engine, such as SQLite in the application's tests, gets no adapter. It still works outside
        # transactions, and `require_adapter` raises inside one.
        self._adapter = self._make_adapter(options) if self._driver in self._DRIVERS else None

    # -- implemented by the sync and async subclasses

    @abstractmethod
    def _make_adapter(self, options: Mapping[str, Any]) -> Adapter: ...

    @abstractmethod
    def _call_creator(self, creator: Callable[[], Any]) -> Any:
        """Call the engine's `creator`, and raise `TimeoutError` if it takes longer than `connect_timeout`."""

    @abstractmethod
    def connection_in(self, transaction: CurrentTransaction) -> SharedConnection:
        """Enlist the resource in `transaction` if necessary, and return the connection of its branch."""

    @abstractmethod
    def open_session(self, **options: Any) -> Any:
        """Return a new session for `Transaction.enlist`. The options are those of `EnlistedSession`."""

    # -- the resource

    def attach(self, finder: TransactionFinder) -> None:
        """Make the engine join a cluster object's transactions automatically. `Cluster.resource` calls this."""
        check_driver(self.sync_engine.dialect.driver)
        guard_engines(finder.innermost)  # refuse a transaction's writes through engines that are not registered
        watch_sessions(finder.innermost, finder.peek)
        self._registered = RegisteredEngine.of(self.sync_engine) or RegisteredEngine(self.sync_engine, finder)
        self._registered.add(finder, self)

    def open(self, cluster: bytes) -> None:
        super().open(cluster)
        if self._adapter is not None:
            self._adapter.open(cluster)

    def rely_on(self, successor: Recoverable) -> bool:
        """
        Return True if this resource can still be used, now that `successor` has been registered under its name.

        Recovery will look for its prepared branches through `successor`, so both must certainly reach one database.
        """
        url = self.sync_engine.url
        if not isinstance(successor, _EngineResource):
            return False
        if not url.database or successor.sync_engine.url != url:
            return False
        if self._cluster != successor.cluster:
            self.open(successor.cluster)
        return True

    def prepared(self) -> list[PreparedBranch]:
        return [] if self._adapter is None else self._adapter.prepared()

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        return self.require_adapter().finish(branch, commit)

    def require_adapter(self) -> Adapter:
        if self._adapter is None:
            raise ConfigError(
                f"the engine of {self.name!r} uses {self._driver}, so it works only outside transactions. Two-phase "
                f"commit needs one of {', '.join(self._DRIVERS)}"
            )
        return self._adapter

    def _refuse_connection(self) -> UsageError:
        """Return the error that the base class raises for `Transaction.enlist(using=...)`."""
        return UsageError(
            f"every session of {self.name!r} takes part in the transaction automatically. Remove the call of "
            "enlist(using=...), and call the session's commit() inside the transaction"
        )

    # -- the engine's connections

    def capacity(self) -> int | None:
        """
        Return the limit of the engine's pool, or None if it has none or the engine is not supported.

        This and `extend_pool` also enable *extras*: connections beyond that limit, for checkouts that must not wait.
        """
        if not self._adapter:
            return None
        extras = self._registered.allow_extras()
        return extras.capacity if extras else None

    def extend_pool(self) -> Callable[[], None]:
        extras = self._registered.allow_extras()
        return extras.extend() if extras else super().extend_pool()

    def savepoint_on(self, connection: Any) -> Savepoint:
        if isinstance(self._adapter, PostgreSQLBase):
            return PostgreSQLSavepoint(self._adapter, connection)
        return MariaDBSavepoint(cast("MariaDB", self._adapter), connection)

    def _connect_outside_pool(self) -> Any:
        """Open a DB-API connection for finishing branches, which must not wait for the engine's pool."""
        with internals.connecting_through(self):
            return internals.connect_outside_pool(self.sync_engine)

    # -- the implementation of `internals.Connector`, which applies `connect_timeout`

    def dial(self, connect: Callable[..., Any], /, **parameters: Any) -> Any:
        return connect_within(self._connect_timeout, self.sync_engine.dialect.driver, connect, **parameters)

    def create(self, creator: Callable[[], Any]) -> Any:
        try:
            return self._call_creator(creator)
        except TimeoutError as error:
            message = f"connecting to {self.name!r} timed out (connect_timeout={self._connect_timeout})"
            raise self.sync_engine.dialect.loaded_dbapi.OperationalError(message) from error

    def watching(self, connection: object) -> AbstractContextManager[None]:
        return watching_if_open(partial(self.require_adapter().fileno, connection), self._connect_timeout)


class SQLAlchemy(_EngineResource[Session]):
    """
    A resource that makes every session and connection of a SQLAlchemy engine take part in the current transaction.

    Inside a transaction, `commit()` is provisional: the rows become visible when the transaction commits, and are
    undone if it aborts. Outside a transaction, the engine works as before::

        cluster.resource(SQLAlchemy("orders", engine))
        with cluster.transaction(), Session(engine) as session:
            session.add(Order(number="o-1"))
            session.commit()

    Implicit joining is a provisional feature: it relies on patches, and it may change in any minor release.

    The stable alternative is `Transaction.enlist`. It returns a new `Session` that is committed and closed at the end
    of the block, whose objects do not expire, and whose `rollback()` aborts the whole transaction.

    Args:
        name: The name of the resource, which must be the same in every process that uses this database.
        engine: An engine for PostgreSQL with psycopg or psycopg2, or for MySQL or MariaDB with PyMySQL or
            mysqlclient. Any other engine raises `ConfigError` when it is used inside a transaction. So does a
            connection to MySQL or MariaDB at REPEATABLE READ, so pass `isolation_level="READ COMMITTED"` there.
        locked_tables: The mapped classes or `Table` objects whose rows are locked before they are read by key, in any
            request that may write and in `locking_rows` blocks. See docs/reference/row-locks.md. This is a provisional
            feature: after 0.5.0, it may change in any minor release.
        early_listeners: Pass True to accept `after_commit` listeners, which run at the provisional commit. They should
            pass their work to `Cluster.on_commit`. By default, committing such a session in a transaction raises
            `UsageError`.
        connect_timeout: The number of seconds that the engine may take to connect inside a transaction, unless its URL
            or `connect_args` set a timeout. It also limits a `creator`, which then runs on another thread, and the
            statements with which the pool sets up, pings and resets a connection.
        options: `is_durable`, `has_markers` and `idle_max`, as for `PostgreSQL` or `MariaDB`.

    Raises:
        ConfigError: An option is unknown or invalid.

    .. versionchanged:: 0.4
        Added `locked_tables`.
    """

    _DRIVERS = ("postgresql+psycopg", "postgresql+psycopg2", "mysql+pymysql", "mysql+mysqldb")
    _OPTIONS = set(_Options.__annotations__)

    def __init__(
        self,
        name: str,
        engine: Engine,
        *,
        locked_tables: Iterable[object] = (),
        early_listeners: bool = False,
        connect_timeout: int = CONNECT_S,
        **options: Unpack[_Options],
    ) -> None:
        if not isinstance(engine, Engine):
            raise FlavourError(
                f"resource {name!r} takes an Engine, got {type(engine).__name__}; "
                "for an AsyncEngine use AsyncSQLAlchemy"
            )
        self.engine = engine
        super().__init__(name, engine, connect_timeout, early_listeners, options)
        lock_tables(engine, locked_tables)

    def _make_adapter(self, options: Mapping[str, Any]) -> Adapter:
        remedy = 'Create the engine with create_engine(url, isolation_level="READ COMMITTED")'
        return make_adapter(self.engine.dialect.driver, self.name, self._connect_outside_pool, remedy, **options)

    def _call_creator(self, creator: Callable[[], Any]) -> Any:
        # The second argument disposes of a connection that arrives after the timeout.
        return connect_in_time(creator, lambda late: late.close(), self._connect_timeout)

    def connection_in(self, transaction: CurrentTransaction) -> SharedConnection:
        branch: Branch[SharedConnection] = transaction.branch_in(self)
        return branch.connection

    def open_session(self, **options: Any) -> Session:
        return EnlistedSession(bind=self.engine, **options)

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> SQLAlchemyBranch:
        """Begin a branch, which takes a connection from the engine's pool when a session first needs one."""
        lock = threading.RLock()
        return SQLAlchemyBranch(self, lambda: lock, gtid, bqual, remaining_s)


class AsyncSQLAlchemy(_EngineResource[NoReturn], AsyncResource[NoReturn, "AsyncSession"]):
    """
    The asynchronous counterpart of `SQLAlchemy`, for an `AsyncEngine`.

    For example::

        cluster.resource(AsyncSQLAlchemy("orders", engine))
        async with cluster.transaction(), AsyncSession(engine) as session:
            session.add(Order(number="o-1"))
            await session.commit()

    For recovery, the resource opens additional connections with the engine's settings, each in a separate event loop.

    Args:
        engine: An engine for PostgreSQL with psycopg or asyncpg.
        locked_tables: As for `SQLAlchemy`, and also provisional.
        options: `is_durable` and `idle_max`, as for `PostgreSQL`.
    """

    _DRIVERS = ("postgresql+psycopg", "postgresql+asyncpg")
    _OPTIONS = set(_AsyncOptions.__annotations__)

    def __init__(
        self,
        name: str,
        engine: AsyncEngine,
        *,
        locked_tables: Iterable[object] = (),
        early_listeners: bool = False,
        connect_timeout: int = CONNECT_S,
        **options: Unpack[_AsyncOptions],
    ) -> None:
        if not hasattr(engine, "sync_engine"):
            raise FlavourError(
                f"resource {name!r} takes an AsyncEngine, got {type(engine).__name__}; for an Engine use SQLAlchemy"
            )
        self.engine = engine
        super().__init__(name, engine.sync_engine, connect_timeout, early_listeners, options)
        lock_tables(engine.sync_engine, locked_tables)

    def _make_adapter(self, options: Mapping[str, Any]) -> Adapter:
        with fork.importing:
            from coordlib.databases.sqlalchemy.bridges import BridgedPostgreSQL

        return BridgedPostgreSQL(self.name, self.sync_engine, self._connect_outside_pool, **options)

    def _call_creator(self, creator: Callable[[], Any]) -> Any:
        return await_only(asyncio.wait_for(greenlet_spawn(creator), self._connect_timeout))

    def connection_in(self, transaction: CurrentTransaction) -> SharedConnection:
        if transaction.blocks_event_loop:
            raise self._refuse_blocking()
        branch: Branch[SharedConnection] = await_only(transaction.abranch_in(self))
        return branch.connection

    def open_session(self, **options: Any) -> AsyncSession:
        from sqlalchemy.ext.asyncio import AsyncSession

        return AsyncSession(self.engine, sync_session_class=EnlistedSession, **options)

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> NoReturn:
        """Raise `FlavourError`, because an asynchronous resource must be used through `abegin`."""
        raise self._refuse_blocking()

    def _refuse_blocking(self) -> FlavourError:
        return FlavourError(f"{self.name!r} is asynchronous: use it in `async with cluster.transaction()`")

    async def abegin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> AsyncSQLAlchemyBranch:
        """Begin a branch in the running event loop. See `SQLAlchemy.begin`."""
        return AsyncSQLAlchemyBranch(self, gtid, bqual, remaining_s)


@contextmanager
def _holding(lock: asyncio.Lock) -> Iterator[None]:
    """Hold an asyncio lock in blocking code that runs inside `greenlet_spawn`."""
    await_only(lock.acquire())
    try:
        yield
    finally:
        lock.release()


class SQLAlchemyBranch(OrmBranch[_EngineResource[Any]]):
    """
    A transaction branch on a connection from an engine's pool.

    The base class forwards the commit protocol to the adapter's branch, which begins with the first statement.

    Args:
        lock: Returns a context manager that gives one thread or task exclusive use of the connection.

    Attributes:
        connection: The connection, which the sessions of the transaction share.
    """

    connection: SharedConnection

    def __init__(
        self,
        resource: _EngineResource[Any],
        lock: Callable[[], AbstractContextManager[object]],
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
    ) -> None:
        resource.require_adapter()
        connection = SharedConnection(resource.sync_engine, lock, resource.savepoint_on, self._begin_on)
        super().__init__(resource, connection, gtid, bqual, remaining_s)
        self._enlisted: Any = None  # the Session or AsyncSession for `Transaction.enlist`

    def _begin_on(self, savepoint: Savepoint, first: Statement) -> Branch[Any]:
        """Begin the adapter's branch. The shared connection calls this before `first`, its first statement."""
        self._branch = savepoint.begin(self.gtid, self.bqual, self._remaining_s, first)
        return self._branch

    # -- the session for `Transaction.enlist`

    def session_for(self, transaction: CurrentTransaction) -> Any:
        """Return the enlisted session, which is created on first use."""
        if self._enlisted is None:
            refuse = partial(self.connection.refuse, "discarded-work")
            self._enlisted = self.resource.open_session(owner=transaction, refuse=refuse)
        # Each call of a hosted service passes a new object for the same transaction, so update the owner every time.
        self._session.owner = transaction
        return self._enlisted

    @property
    def _session(self) -> EnlistedSession:
        """The enlisted session, or the blocking session inside it if it is an `AsyncSession`."""
        session: EnlistedSession = getattr(self._enlisted, "sync_session", self._enlisted)
        return session

    @property
    def needs_flush(self) -> bool:
        """Whether the enlisted session has work that coordlib has to commit provisionally before the vote."""
        return self._enlisted is not None and self._session.in_transaction() and self.connection.failure is None

    def flush_step(self) -> Do | None:
        return Do(self.flush) if self.needs_flush else None

    def flush(self) -> None:
        """Commit the enlisted session provisionally, or fail the branch if an error has rolled that session back."""
        if self._session.is_active:
            # A commit would end the session's local settings, but the next call of a hosted service still expects them.
            with self.connection.keeping_settings():
                self._session.commit()
        else:
            self.connection.refuse("discarded-work", DISCARDED)

    # -- advisory locks, which must not pass to their next holder while the branch has uncommitted writes

    def has_written(self) -> bool:
        if self.needs_flush:
            session = self._session
            if session.new or session.dirty or session.deleted:
                return True
        if not internals.can_block(self.resource.sync_engine):
            return True  # the server cannot be asked from here, so assume the worst
        return super().has_written()

    def keep_advisory_locks(self) -> bool:
        self.connection.note_kept_lock()
        return super().keep_advisory_locks()

    # -- the commit protocol

    @property
    def has_unfinished_work(self) -> bool:
        # The enlisted session's work does not count, because coordlib commits that session itself.
        return self.connection.has_unfinished_work and not self.needs_flush

    def prepare_stages(self) -> Stages | None:
        # Stages let one thread prepare several databases at once, but each stage may wait for only one reply. Rolling
        # back what an open session has left behind takes further round trips, so None asks for a plain `prepare`.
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
        try:
            if self._enlisted is not None:
                Session.close(self._session)  # `EnlistedSession.close` would leave it open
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

    def __init__(self, resource: AsyncSQLAlchemy, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> None:
        super().__init__(resource, partial(_holding, asyncio.Lock()), gtid, bqual, remaining_s)
        self._loop = asyncio.get_running_loop()

    def flush_step(self) -> Do | None:
        return Do(partial(self._wait, self.aflush), self.aflush) if self.needs_flush else None

    def commit(self) -> None:
        # A callee returns its connection to the pool when it votes. Its branch is then finished on one of the
        # adapter's own connections, which works on this thread and does not need the application's event loop.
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
