"""SQLAlchemy 2: sessions with `twophase=True`, and connections, over PostgreSQL (psycopg) and MariaDB (PyMySQL).

SQLAlchemy can prepare and commit, but it records no decision, and names each connection's transaction at random. After a
crash between the two steps nobody knows which transactions belong together.

So this module replaces the two-phase methods of the engine's dialect. For coordlib's branches they call this package's
PostgreSQL or MariaDB adapter. Other transactions work as before. SQLAlchemy still does its own flushes and events.

SQLAlchemy's own prepare only flushes and calls listeners, and sends nothing. So it can run before the vote, inside of the
transaction: see `SQLAlchemyBranch.seal`.

An `AsyncSession` is a blocking session that SQLAlchemy runs in a greenlet. Its branch is the blocking branch, run the same
way, on connections from `bridges`.

The application must not commit such a session itself: the commit is refused, and the branch votes NO.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from typing import TYPE_CHECKING, Any, ClassVar, Final, NoReturn, TypeVar
from weakref import WeakKeyDictionary

from coordlib.errors import ConfigError, FlavourError, UsageError
from coordlib.ops.parallel import Stages
from coordlib.txn.branches import BranchFailed, Enlistable, Finish, PreparedBranch, Vote
from coordlib.txn.gtid import text_of
from coordlib.txn.resources.common import LoopBranch, Phase, ResourceBase, missing_driver

try:
    from sqlalchemy import exc as sa_errors
except ImportError as exc:  # pragma: no cover - the test environment has it
    raise missing_driver(__name__, "SQLAlchemy 2", "sqlalchemy") from exc
from sqlalchemy import event
from sqlalchemy.engine import Connection, Engine, TwoPhaseTransaction
from sqlalchemy.orm import Session
from sqlalchemy.util import greenlet_spawn

if TYPE_CHECKING:  # it needs greenlet, which blocking applications may lack
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

__all__ = ["AsyncSQLAlchemy", "AsyncSQLAlchemyBranch", "SQLAlchemy", "SQLAlchemyBranch"]

T = TypeVar("T")

log = logging.getLogger("coordlib")

_SESSION_OPTIONS: Final[dict[str, Any]] = {
    "twophase": True,
    "expire_on_commit": False,
    "close_resets_only": False,  # or a late statement would begin a transaction that nobody ends
}

_beginning: ContextVar[SQLAlchemyBranch | None] = ContextVar("coordlib_beginning", default=None)
"""The branch for which SQLAlchemy is beginning a transaction now."""


class _EngineResource(ResourceBase):
    """What `SQLAlchemy` and `AsyncSQLAlchemy` share. `engine` is a blocking one."""

    _DRIVERS: ClassVar[tuple[str, ...]]
    _OPTIONS: ClassVar[set[str]]

    def __init__(self, name: str, engine: Engine, options: dict[str, Any]) -> None:
        super().__init__(name)
        driver = f"{engine.dialect.name}+{engine.dialect.driver}"
        if driver not in self._DRIVERS:
            raise ConfigError(
                f"the engine of {name!r} uses {driver}: two-phase commit needs one of {', '.join(self._DRIVERS)}. "
                "For SQLite use coordlib.txn.resources.SQLite"
            )
        if others := sorted(options.keys() - self._OPTIONS):
            raise ConfigError(
                f"{name!r} does not take {', '.join(others)}: it uses the engine's connections, so configure the engine"
            )
        self._engine = engine
        self._adapter = self._make_adapter(options)
        _Methods.install(engine.dialect)

    def _make_adapter(self, options: dict[str, Any]) -> Any:
        raise NotImplementedError

    def _connection_of(self, pooled: Any) -> Any:
        """A connection of the engine's pool, as the adapter takes it."""
        return pooled.driver_connection

    def _call(self, method: Callable[..., T], *arguments: object) -> T:
        """Call a method of the adapter that opens connections of its own."""
        return method(*arguments)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} over {self._adapter!r}>"

    def open(self, cluster: bytes) -> None:
        self._adapter.open(cluster)
        self._cluster = cluster

    def close(self) -> None:
        self._adapter.close()

    def is_conflict(self, error: BaseException) -> bool:
        """See `PostgreSQL.is_conflict` and `MariaDB.is_conflict`. SQLAlchemy wraps their errors."""
        while isinstance(error, sa_errors.DBAPIError | BranchFailed):
            cause = error.orig if isinstance(error, sa_errors.DBAPIError) else error.__cause__
            if cause is None:
                return False
            error = cause
        return _sqlstate_of(error).startswith("40") or bool(self._adapter.is_conflict(error))

    def prepared(self) -> list[PreparedBranch]:
        return list(self._call(self._adapter.prepared))

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        finish: Finish = self._call(self._adapter.finish, branch, commit)
        return finish


def _sqlstate_of(error: BaseException | None) -> str:
    return getattr(error, "sqlstate", None) or ""


class SQLAlchemy(_EngineResource, Enlistable[Session, Session]):
    """
    An engine's database as a resource. Recovery opens its own connections through the engine.

    Args:
        name: The same on every node that reaches this database.
        engine: For `postgresql+psycopg`; or for `mariadb+pymysql` or `mysql+pymysql`, if the server is MariaDB.
        options: For `PostgreSQL` or `MariaDB`: `is_durable`, `has_markers`, `idle_max`.

    Raises:
        ConfigError: The engine has another dialect or driver, or there is another option.
    """

    _DRIVERS = ("postgresql+psycopg", "mariadb+pymysql", "mysql+pymysql")
    _OPTIONS = {"is_durable", "has_markers", "idle_max"}

    def __init__(self, name: str, engine: Engine, **options: Any) -> None:
        if not isinstance(engine, Engine):
            raise FlavourError(
                f"resource {name!r} takes an Engine, got {type(engine).__name__}; for an AsyncEngine use AsyncSQLAlchemy"
            )
        self.engine = engine
        super().__init__(name, engine, options)

    def _make_adapter(self, options: dict[str, Any]) -> Any:
        def connect() -> Any:
            pooled = self.engine.pool.recreate().connect()  # the engine's own pool may be exhausted
            connection = pooled.driver_connection
            pooled.detach()  # take it out of the engine's pool
            return connection

        if self.engine.dialect.name == "postgresql":
            from coordlib.txn.resources.postgresql import PostgreSQL

            return PostgreSQL(self.name, connect=connect, **options)
        from coordlib.txn.resources.mariadb import MariaDB

        return MariaDB(self.name, connect=connect, **options)

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> SQLAlchemyBranch:
        """Begin a branch with a new session (`session`). It is closed when the branch has ended; its objects stay loaded."""
        session = Session(self.engine, **_SESSION_OPTIONS)
        try:
            return SQLAlchemyBranch(self, session, gtid, bqual, remaining_s, owns_session=True)
        except BaseException:
            session.close()
            raise

    def enlist(
        self, target: Session | Connection, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> SQLAlchemyBranch:
        """
        Begin a branch on the application's session or connection.

        Raises:
            UsageError: It is in a transaction, lacks `twophase=True`, or uses another engine.
        """
        if not isinstance(target, Session | Connection):
            raise FlavourError(f"enlist() takes a Session or a Connection, got {type(target).__name__}")
        return SQLAlchemyBranch(self, target, gtid, bqual, remaining_s, owns_session=False)


class AsyncSQLAlchemy(_EngineResource, Enlistable[NoReturn, "AsyncSession"]):
    """
    `SQLAlchemy` for an `AsyncEngine`. Recovery connects as the engine does, in an event loop of its own.

    Args:
        engine: For `postgresql+psycopg` or `postgresql+asyncpg`. psycopg must be installed for both.
        options: For `PostgreSQL`: `is_durable`.
    """

    _DRIVERS = ("postgresql+psycopg", "postgresql+asyncpg")
    _OPTIONS = {"is_durable"}

    def __init__(self, name: str, engine: AsyncEngine, **options: Any) -> None:
        if not hasattr(engine, "sync_engine"):
            raise FlavourError(
                f"resource {name!r} takes an AsyncEngine, got {type(engine).__name__}; for an Engine use SQLAlchemy"
            )
        self.engine = engine
        super().__init__(name, engine.sync_engine, options)

    def _make_adapter(self, options: dict[str, Any]) -> Any:
        from coordlib.txn.resources.bridges import BridgedPostgreSQL

        return BridgedPostgreSQL(self.name, self._engine, **options)

    def _connection_of(self, pooled: Any) -> Any:
        return pooled.dbapi_connection

    def _call(self, method: Callable[..., T], *arguments: object) -> T:
        if asyncio._get_running_loop() is None:
            return asyncio.run(greenlet_spawn(method, *arguments))
        with ThreadPoolExecutor(1) as thread:  # the first use has come before the registration was done
            return thread.submit(self._call, method, *arguments).result()

    def begin(self, *arguments: object) -> NoReturn:
        """Refused: see `abegin`."""
        raise FlavourError(f"{self.name!r} is asynchronous: enlist it in a transaction of an AsyncCluster")

    async def abegin(
        self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> AsyncSQLAlchemyBranch:
        """See `SQLAlchemy.begin`."""
        from sqlalchemy.ext.asyncio import AsyncSession

        session = AsyncSession(self.engine, **_SESSION_OPTIONS)
        try:
            branch = await greenlet_spawn(
                SQLAlchemyBranch, self, session.sync_session, gtid, bqual, remaining_s, owns_session=True
            )
        except BaseException:
            await session.close()
            raise
        return AsyncSQLAlchemyBranch(branch, session)

    async def aenlist(
        self,
        target: AsyncSession | AsyncConnection,
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
    ) -> AsyncSQLAlchemyBranch:
        """See `SQLAlchemy.enlist`."""
        blocking = getattr(target, "sync_session", None) or getattr(target, "sync_connection", None)
        if blocking is None:
            raise FlavourError(
                f"enlist() takes an AsyncSession or an open AsyncConnection, got {type(target).__name__}"
            )
        branch = await greenlet_spawn(
            SQLAlchemyBranch, self, blocking, gtid, bqual, remaining_s, owns_session=False
        )
        return AsyncSQLAlchemyBranch(branch, target)


class AsyncSQLAlchemyBranch(LoopBranch):
    """
    A branch on an asynchronous session or connection. Its other attributes are those of the blocking branch.

    Attributes:
        session: The session or the connection, for the application.
    """

    def __init__(self, branch: SQLAlchemyBranch, session: AsyncSession | AsyncConnection) -> None:
        self.session = session
        self._blocking = branch
        self._loop = asyncio.get_running_loop()

    def __repr__(self) -> str:
        return repr(self._blocking)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._blocking, name)

    def flush(self) -> None:
        self._wait("aflush")

    def seal(self) -> None:
        self._wait("aseal")

    async def aflush(self) -> None:
        await greenlet_spawn(self._blocking.flush)

    async def aseal(self) -> None:
        await greenlet_spawn(self._blocking.seal)

    async def ahas_snapshot(self) -> bool:
        return await greenlet_spawn(self._blocking.has_snapshot)

    async def aprepare(self) -> Vote:
        return await greenlet_spawn(self._blocking.prepare)

    async def acommit_one_phase(self) -> None:
        await greenlet_spawn(self._blocking.commit_one_phase)

    async def acommit(self) -> None:
        await greenlet_spawn(self._blocking.commit)

    async def arollback(self) -> None:
        await greenlet_spawn(self._blocking.rollback)


class SQLAlchemyBranch:
    """
    A branch on a session or a connection.

    Attributes:
        session: The session, if there is one.
        connection: For statements of the application that bypass the session.
    """

    def __init__(
        self,
        resource: _EngineResource,
        target: Session | Connection,
        gtid: bytes,
        bqual: bytes,
        remaining_s: Callable[[], float],
        *,
        owns_session: bool,
    ) -> None:
        self.resource = resource
        self._gtid = gtid
        self._bqual = resource.check_bqual(bqual)
        self._remaining_s = remaining_s
        self._owns_session = owns_session
        self._branch: Any = None  # the adapter's
        self._context = copy_context()  # it is in the transaction
        self._is_sealed = False  # SQLAlchemy has prepared, or does so now
        self._failure: Exception | None = None  # of a flush or a listener
        self._has_ended = False  # SQLAlchemy knows that the transaction has ended
        self._is_abandoned = False  # the application tells SQLAlchemy, by a rollback
        self.session: Session | None = None
        self._begin(target)

    def __repr__(self) -> str:
        return f"<branch of {text_of(self._gtid)} in {self.resource.name!r}>"

    @property
    def bqual(self) -> bytes:
        return self._bqual if self._branch is None else self._branch.bqual

    def _begin(self, target: Session | Connection) -> None:
        engine, name = self.resource._engine, self.resource.name
        if isinstance(target, Session):
            if not target.twophase:
                raise UsageError(f"a session enlisted with {name!r} needs Session(..., twophase=True)")
            self.session = target
        elif target.engine.dialect is not engine.dialect:
            raise UsageError(f"a connection enlisted with {name!r} must be from its engine")
        if target.in_transaction():
            raise UsageError(
                f"a {type(target).__name__} enlisted with {name!r} is in a transaction already: commit or roll back first"
            )
        token = _beginning.set(self)
        try:
            if isinstance(target, Session):
                self.connection = target.connection(bind_arguments={"bind": engine})
                event.listen(target, "after_begin", self._refuse_another)
            else:
                self.connection = target
                target.begin_twophase()
        finally:
            _beginning.reset(token)
        transaction = self.connection.get_transaction()
        if self._branch is None or not isinstance(transaction, TwoPhaseTransaction):
            raise UsageError(
                f"{name!r} could not begin a two-phase transaction on the enlisted {type(target).__name__}"
            )
        self._transaction = transaction
        self._target: Any = self.session if self.session is not None else transaction

    def _refuse_another(self, session: Session, transaction: object, connection: Connection) -> None:
        """Refuse a second connection. SQLAlchemy would prepare its transaction under a name that recovery does not know."""
        if connection is self.connection or self._has_ended or self._is_abandoned:
            return
        if self._branch.phase is Phase.ENDED:
            why = "was committed, rolled back or closed: leave that to the transaction, or use begin_nested()"
        else:
            why = "used another engine: use one session for each engine"
        raise UsageError(f"a session enlisted with {self.resource.name!r} {why}")

    def begin_on(self, pooled: Any) -> None:
        """Begin the adapter's branch on a connection of the pool. SQLAlchemy calls this."""
        adapter = self.resource._adapter
        enlist = getattr(adapter, "enlist_managed", adapter.enlist)
        self._branch = enlist(
            self.resource._connection_of(pooled), self._gtid, self._bqual, self._remaining_s
        )

    # -- called by commit

    @property
    def needs_flush(self) -> bool:
        session = self.session
        if session is None or self._failure is not None or self._branch.phase is not Phase.ACTIVE:
            return False
        return bool(session.new or session.dirty or session.deleted)

    def flush(self) -> None:
        assert self.session is not None
        self._call(self.session.flush)

    @property
    def needs_seal(self) -> bool:
        return not self._is_sealed and self._failure is None and self._branch.phase is Phase.ACTIVE

    def seal(self) -> None:
        """Let SQLAlchemy prepare: it calls the listeners of `before_commit`, and flushes for the last time."""
        self._is_sealed = True
        self._call(self._target.prepare)

    def _call(self, method: Callable[[], None]) -> None:
        """Call a method that runs code of the application. After an error the vote is NO."""
        try:
            method()
        except Exception as error:
            self._failure = error
            raise

    def has_snapshot(self) -> bool:
        return bool(self._branch.has_snapshot())

    def prepare(self) -> Vote:
        with self._voting():
            vote: Vote = self._branch.prepare()
        return self._voted(vote)

    def commit_one_phase(self) -> None:
        with self._voting():
            self._branch.commit_one_phase()
        self._end_in_sqlalchemy(commit=True)

    def commit(self) -> None:
        self._branch.commit()
        self._end_in_sqlalchemy(commit=True)

    def rollback(self) -> None:
        self._branch.rollback()
        self._end_in_sqlalchemy(commit=False)

    def abandon(self) -> None:
        """See `Branch`. The application's session refuses work until the application rolls it back or closes it."""
        if not self._owns_session:
            self._is_abandoned = True
            self._branch.abandon()

    def in_stages(self, method: str) -> Stages | None:
        """See `Branch`. A session that is not sealed has none, because its listeners may wait for anything."""
        if self.needs_seal or not hasattr(self._branch, "in_stages"):
            return None
        stages = self._branch.in_stages(method)
        return stages and (self._prepare_stages if method == "prepare" else self._commit_stages)(stages)

    def _prepare_stages(self, prepare: Stages) -> Stages:
        with self._voting():
            vote = yield from prepare
        return self._voted(vote)

    def _commit_stages(self, commit: Stages) -> Stages:
        yield from commit
        self._end_in_sqlalchemy(commit=True)

    def _voted(self, vote: Vote) -> Vote:
        if vote is Vote.READ_ONLY:
            self._end_in_sqlalchemy(commit=True)
        return vote

    @contextmanager
    def _voting(self) -> Iterator[None]:
        """A block for the vote of the adapter's branch. It is not entered if the application has failed."""
        try:
            if self.needs_seal:
                # A service's call has returned. In its context, the listeners cannot write outside of the transaction.
                with suppress(Exception):  # it is kept in `_failure`
                    self._context.run(self.seal)
            if self._failure is not None or self._branch.phase is Phase.ENDED:
                why = self._failure or "the application ended the transaction itself"
                raise BranchFailed(
                    f"the branch in {self.resource.name!r} was rolled back: {why}"
                ) from self._failure
            yield
        except BaseException as error:
            cause = error.__cause__
            if isinstance(error, BranchFailed) and cause and _sqlstate_of(cause).startswith("23"):
                error.for_caller = sa_errors.IntegrityError(None, None, cause)  # of a deferred constraint
            self._abort()
            raise

    def _abort(self) -> None:
        if self._branch.phase is Phase.ACTIVE:
            self._branch.rollback()
        self._end_in_sqlalchemy(commit=False)

    def _end_in_sqlalchemy(self, *, commit: bool) -> None:
        """End SQLAlchemy's transaction object. The database has ended the transaction already, so nothing is sent."""
        if self._has_ended or self._is_abandoned:
            return
        self._mark_ended()
        is_failed = False
        try:
            if commit:
                self._target.commit()
            else:
                if not (
                    self.connection.closed
                    or (self._branch.phase is Phase.ENDED and self._branch.is_connected)
                ):
                    self.connection.invalidate()  # the engine's pool must not lend it again
                self._target.rollback()
        except Exception:
            # It changes nothing about the outcome, so the caller must not get it.
            is_failed = True
            log.exception("a listener of SQLAlchemy failed", extra={"event": "transaction.hook-failed"})
        finally:
            if self._owns_session or is_failed:
                self._target.close()

    def _mark_ended(self) -> None:
        self._has_ended = True
        if self.session is not None:
            event.remove(self.session, "after_begin", self._refuse_another)

    # -- called by SQLAlchemy

    def handle_prepare(self) -> None:
        if self._branch.phase is not Phase.ENDED and not self._is_sealed:
            raise self._committed_by_application()

    def handle_commit(self) -> None:
        if not self._has_ended:
            raise self._committed_by_application()

    def _committed_by_application(self) -> UsageError:
        return UsageError(
            f"the application committed a session enlisted with {self.resource.name!r}: leave that to the transaction"
        )

    def handle_rollback(self) -> None:
        if self._is_abandoned and not self._has_ended:
            self._mark_ended()
            self.connection.invalidate()  # the engine's pool must not lend it again
        elif self._branch.phase is Phase.ACTIVE:
            # The application may give up an active branch. After prepare, only the decision ends it.
            self._branch.rollback()


class _Methods:
    """Replacements for the two-phase methods of one dialect. For transactions that are not ours they call the originals."""

    _installed: WeakKeyDictionary[Any, _Methods] = WeakKeyDictionary()

    @classmethod
    def install(cls, dialect: Any) -> None:
        if dialect not in cls._installed:
            cls._installed[dialect] = cls(dialect)

    def __init__(self, dialect: Any) -> None:
        self._begin = dialect.do_begin_twophase
        self._prepare = dialect.do_prepare_twophase
        self._commit = dialect.do_commit_twophase
        self._rollback = dialect.do_rollback_twophase
        self._create_xid = dialect.create_xid
        dialect.create_xid = self.create_xid
        dialect.do_begin_twophase = self.do_begin
        dialect.do_prepare_twophase = self.do_prepare
        dialect.do_commit_twophase = self.do_commit
        dialect.do_rollback_twophase = self.do_rollback

    def create_xid(self) -> Any:
        branch = _beginning.get()
        return self._create_xid() if branch is None else _Xid(branch)

    def do_begin(self, connection: Connection, xid: Any) -> None:
        if isinstance(xid, _Xid):
            xid.branch.begin_on(connection.connection)
        else:
            self._begin(connection, xid)

    def do_prepare(self, connection: Connection, xid: Any) -> None:
        if isinstance(xid, _Xid):
            xid.branch.handle_prepare()
        else:
            self._prepare(connection, xid)

    def do_commit(
        self, connection: Connection, xid: Any, is_prepared: bool = True, recover: bool = False
    ) -> None:
        if isinstance(xid, _Xid):
            xid.branch.handle_commit()
        else:
            self._commit(connection, xid, is_prepared, recover)

    def do_rollback(
        self, connection: Connection, xid: Any, is_prepared: bool = True, recover: bool = False
    ) -> None:
        if isinstance(xid, _Xid):
            xid.branch.handle_rollback()
        else:
            self._rollback(connection, xid, is_prepared, recover)


class _Xid(str):
    """A transaction's name for SQLAlchemy. It carries our branch."""

    branch: SQLAlchemyBranch

    def __new__(cls, branch: SQLAlchemyBranch) -> _Xid:
        self = super().__new__(cls, f"coordlib {text_of(branch._gtid)}")
        self.branch = branch
        return self
