"""
SQLAlchemy 2, over PostgreSQL (psycopg, psycopg2 or asyncpg) and over MySQL and MariaDB (PyMySQL or mysqlclient).

coordlib attaches at the engine's pool, underneath the sessions, which run their own unmodified code. Inside a
transaction, all sessions share one connection. A session's `commit()` is only provisional, and moves a savepoint
forward. At the end of the transaction, two-phase commit decides the fate of everything before that savepoint.

This module has the public classes. Their base class is in `engine_resource`, and their part in one transaction is in
`branch`. From the top down, the other layers are:

* `sessions` and `ownership`, which look after the objects that sessions hold in memory;
* `registered` and `pool`, which direct each checkout to the caller's transaction;
* `sharing`, which decides which session may use the shared connection, with `borrowers` and `earlier_use`;
* `savepoints`, which defines provisional commits.

An `AsyncSession` is a blocking session that SQLAlchemy runs in a greenlet. Its branch is the blocking branch, run in
the same way on the connections of `bridges`.

These simpler designs do not work:

* Preparing at the session's commit leaves the rows invisible and locked, so even `refresh()` after `commit()` fails.
* `twophase=True` ties the connection to the session until the outcome, and Flask-SQLAlchemy's sessions lack it.
* With `join_transaction_mode="create_savepoint"`, closing a session that has only read can undo another one's commit.
* If `commit()` only flushed, a later `rollback()` would undo committed work.
* Committing the application's session for it would mean guessing whether `close()` is a teardown or discards the work.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, NoReturn, TypedDict, Unpack

from coordlib.credentials import hides_credentials
from coordlib.databases.orm import Adapter, make_adapter
from coordlib.databases.sqlalchemy.branch import AsyncSQLAlchemyBranch, SQLAlchemyBranch
from coordlib.databases.sqlalchemy.engine_resource import EngineResource
from coordlib.databases.sqlalchemy.enlisted import EnlistedSession
from coordlib.databases.sqlalchemy.internals import await_only, greenlet_spawn
from coordlib.databases.sqlalchemy.row_locks import lock_tables
from coordlib.databases.sqlalchemy.sharing import SharedConnection
from coordlib.databases.watchdog import connect_in_time
from coordlib.errors import FlavourError
from coordlib.system import fork
from coordlib.txn.branches import AsyncResource, Branch
from coordlib.txn.orms import CurrentTransaction

# isort: split
from sqlalchemy.engine import Engine
from sqlalchemy.orm import Session

if TYPE_CHECKING:  # it needs greenlet, which an application may lack
    from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession

__all__ = ["AsyncSQLAlchemy", "SQLAlchemy"]


class _AsyncOptions(TypedDict, total=False):
    """The options of `AsyncSQLAlchemy`."""

    is_durable: bool
    idle_max: int


class _Options(_AsyncOptions, total=False):
    """The options of `SQLAlchemy`."""

    has_markers: bool


class SQLAlchemy(EngineResource[Session]):
    """
    A resource that makes every session and connection of a SQLAlchemy engine take part in the current transaction.

    Inside a transaction, `commit()` is provisional: the rows become visible when the transaction commits, and are
    undone if it aborts. Outside a transaction, the engine works as before::

        cluster.resource(SQLAlchemy("orders", engine))
        with cluster.transaction(), Session(engine) as session:
            session.add(Order(number="o-1"))
            session.commit()

    Implicit joining is an experimental feature: it relies on patches, and it may change in any minor release.

    The stable alternative is `Transaction.enlist`. It returns a new `Session` that is committed and closed at the end
    of the block, whose objects do not expire, and whose `rollback()` aborts the whole transaction.

    All sessions of a transaction share one connection (see docs/guide/sqlalchemy.md), so these are refused:

    * using a second session while the first has uncommitted changes, locks, a savepoint or settings of its own, or has
      called a stored function. On MySQL and MariaDB, any function that coordlib does not recognise counts as a stored
      function, and a raw cursor from before the transaction has the same effect;
    * at isolation levels above READ COMMITTED, using a session again if another session has committed changes since the
      first began to read;
    * using a session that changed objects, wrote, locked rows or opened a server-side cursor before the transaction
      began. Note that a read locks rows if the table is in `locked_tables`, or at SERIALIZABLE on MySQL and MariaDB;
    * using a second registered engine after the first has written, if their URLs show that both lead to the same
      database;
    * closing or rolling back a connection after a `transaction()` block of psycopg or asyncpg. Such a block is only a
      savepoint, so use it inside `engine.begin()`;
    * switching to a stricter isolation level or another access mode after the first statement;
    * autocommit mode, `twophase=True`, and `COMMIT` or `RESET ALL` in SQL;
    * running a statement after `commit()`, if a function has changed the search path or role for the session;
    * with `NullPool`, checking out another connection after a `SET`, or for another tenant.

    Table locks and `SET CONSTRAINTS` last until the end of the transaction, which is also when deferred triggers make
    their writes. A write that is hidden in a view or an operator counts as a read, so commit it before you use another
    session or leave the block. On MySQL and MariaDB, a deadlock always aborts the whole transaction.

    If the transaction aborts, its sessions are rolled back. If a session still has local settings or locks when the
    transaction ends, roll it back yourself before you use it again. A test that opens a transaction cannot use a
    fixture that keeps all of the test's work uncommitted.

    Two rules apply even to an engine that is not registered. Run a statement on an `AsyncConnection` before you use its
    `driver_connection`. When `psycopg2.sql` needs a cursor, pass it one that was created from the `dbapi_connection`.

    Args:
        name: The name of the resource, which must be the same in every process that uses this database.
        engine: An engine for PostgreSQL with psycopg or psycopg2, or for MySQL or MariaDB with PyMySQL or
            mysqlclient. Any other engine raises `ConfigError` when it is used inside a transaction. So does a
            connection to MySQL or MariaDB at REPEATABLE READ, so pass `isolation_level="READ COMMITTED"` there.
        locked_tables: The mapped classes or `Table` objects whose rows are locked before they are read by key, in any
            request that may write and in `locking_rows` blocks. See docs/guide/row-locks.md. This is an
            experimental feature: it may change in any minor release.
        early_listeners: Pass True to accept `after_commit` listeners, which run at the provisional commit. They should
            pass their work to `Cluster.on_commit`. By default, committing such a session in a transaction raises
            `UsageError`.
        connect_timeout: The number of seconds that the engine may take to connect inside a transaction, unless its URL
            or `connect_args` set a timeout. It also limits a `creator`, which then runs on another thread, and the
            statements with which the pool sets up, pings and resets a connection. The default is 5, except that psycopg
            and psycopg2 get 2 for each of several hosts.
        finish_via: The connection parameters to change for finishing and recovering prepared branches, such as
            `{"dbname": "shop_finish"}`. Two-phase commit behind a pooler needs it. See `PostgreSQL`. The engine's
            `creator` is not called for these connections, so if it has one, give all of their parameters.
        options: `is_durable`, `has_markers` and `idle_max`, as for `PostgreSQL` or `MariaDB`.

    Raises:
        ConfigError: An option is unknown or invalid.
    """

    _DRIVERS = ("postgresql+psycopg", "postgresql+psycopg2", "mysql+pymysql", "mysql+mysqldb")
    _OPTIONS = set(_Options.__annotations__)

    @hides_credentials
    def __init__(
        self,
        name: str,
        engine: Engine,
        *,
        locked_tables: Iterable[object] = (),
        early_listeners: bool = False,
        connect_timeout: int | None = None,
        finish_via: Mapping[str, Any] | None = None,
        **options: Unpack[_Options],
    ) -> None:
        if not isinstance(engine, Engine):
            raise FlavourError(
                f"resource {name!r} takes an Engine, got {type(engine).__name__}; "
                "for an AsyncEngine use AsyncSQLAlchemy"
            )
        self.engine = engine
        super().__init__(name, engine, connect_timeout, early_listeners, finish_via, options)
        lock_tables(engine, locked_tables)

    def _make_adapter(self, connect: Callable[[], Any], options: Mapping[str, Any]) -> Adapter:
        remedy = 'Create the engine with create_engine(url, isolation_level="READ COMMITTED")'
        return make_adapter(self.engine.dialect.driver, self.name, connect, remedy, **options)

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


class AsyncSQLAlchemy(EngineResource[NoReturn], AsyncResource[NoReturn, "AsyncSession"]):
    """
    The asynchronous counterpart of `SQLAlchemy`, for an `AsyncEngine`.

    For example::

        cluster.resource(AsyncSQLAlchemy("orders", engine))
        async with cluster.transaction(), AsyncSession(engine) as session:
            session.add(Order(number="o-1"))
            await session.commit()

    For recovery, the resource opens additional connections with the engine's settings, each in a separate event loop.
    An `async_creator` must therefore work in any loop.

    Args:
        engine: An engine for PostgreSQL with psycopg or asyncpg.
        locked_tables: As for `SQLAlchemy`, and also experimental.
        finish_via: As for `SQLAlchemy`. The key `dbname` also works with asyncpg.
        options: `is_durable` and `idle_max`, as for `PostgreSQL`.
    """

    _DRIVERS = ("postgresql+psycopg", "postgresql+asyncpg")
    _OPTIONS = set(_AsyncOptions.__annotations__)

    @hides_credentials
    def __init__(
        self,
        name: str,
        engine: AsyncEngine,
        *,
        locked_tables: Iterable[object] = (),
        early_listeners: bool = False,
        connect_timeout: int | None = None,
        finish_via: Mapping[str, Any] | None = None,
        **options: Unpack[_AsyncOptions],
    ) -> None:
        if not hasattr(engine, "sync_engine"):
            raise FlavourError(
                f"resource {name!r} takes an AsyncEngine, got {type(engine).__name__}; for an Engine use SQLAlchemy"
            )
        self.engine = engine
        super().__init__(name, engine.sync_engine, connect_timeout, early_listeners, finish_via, options)
        lock_tables(engine.sync_engine, locked_tables)

    def _make_adapter(self, connect: Callable[[], Any], options: Mapping[str, Any]) -> Adapter:
        with fork.importing:
            from coordlib.databases.sqlalchemy.bridges import BridgedPostgreSQL

        return BridgedPostgreSQL(self.name, self.sync_engine, connect, **options)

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
