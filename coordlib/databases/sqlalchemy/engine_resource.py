"""
What the blocking and the asynchronous resource for SQLAlchemy have in common.

Both leave two-phase commit to an adapter. They add the hooks through which the engine's sessions join transactions, and
a time limit for opening the engine's connections.

After a crash, recovery lists the branches that were left prepared with `prepared`, and commits or rolls back each one
with `finish`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar, cast

from coordlib.databases.orm import Adapter, OrmResource, check_driver, connect_within, watching_if_open
from coordlib.databases.pools import CONNECT_S
from coordlib.databases.postgresql.protocol import PostgreSQLBase
from coordlib.databases.postgresql.second_route import check_finish_via
from coordlib.databases.sqlalchemy import internals
from coordlib.databases.sqlalchemy.mariadb_savepoint import MariaDBSavepoint
from coordlib.databases.sqlalchemy.postgresql_savepoint import PostgreSQLSavepoint
from coordlib.databases.sqlalchemy.registered import RegisteredEngine
from coordlib.databases.sqlalchemy.savepoints import Savepoint
from coordlib.databases.sqlalchemy.sessions import watch_sessions
from coordlib.databases.sqlalchemy.sharing import SharedConnection
from coordlib.databases.sqlalchemy.unregistered import guard_engines
from coordlib.errors import ConfigError, UsageError
from coordlib.txn.branches import Finish, PreparedBranch, Recoverable
from coordlib.txn.orms import CurrentTransaction, TransactionFinder

# isort: split
from sqlalchemy.engine import Engine

if TYPE_CHECKING:  # it needs a driver, which an application may lack
    from coordlib.databases.mariadb.resource import MariaDB

__all__ = ["EngineResource"]

C = TypeVar("C")


class EngineResource(OrmResource[C]):
    """
    The base class of `SQLAlchemy` and `AsyncSQLAlchemy`.

    Attributes:
        sync_engine: The engine, or the blocking `Engine` inside an `AsyncEngine`.
        early_listeners: Whether `after_commit` listeners may run at a session's `commit()`, ahead of the real commit.
    """

    _DRIVERS: ClassVar[tuple[str, ...]]  # the supported engines, as "dialect+driver"; "mysql" includes MariaDB
    _OPTIONS: ClassVar[set[str]]  # the names of the options that are passed on to the adapter

    def __init__(
        self,
        name: str,
        engine: Engine,
        connect_timeout: int | None,
        early_listeners: bool,
        finish_via: Mapping[str, Any] | None,
        options: Mapping[str, Any],
    ) -> None:
        super().__init__(name)
        if unknown := sorted(options.keys() - self._OPTIONS):
            raise ConfigError(
                f"{name!r} does not take {', '.join(unknown)}: it uses the engine's connections, "
                "so configure the engine"
            )
        if connect_timeout is not None and (type(connect_timeout) is not int or connect_timeout < 1):
            raise ConfigError(f"connect_timeout must be a whole number of seconds, at least 1; got {connect_timeout!r}")
        self.sync_engine = engine
        self.early_listeners = early_listeners
        self._dial_timeout = connect_timeout  # the default depends on the number of hosts
        self._connect_timeout = connect_timeout or CONNECT_S
        self._driver = f"{engine.dialect.name}+{engine.dialect.driver}".replace("mariadb+", "mysql+")
        check_finish_via(name, finish_via, is_mysql=self._driver.startswith("mysql+"))
        # An unsupported engine, such as SQLite in the application's tests, gets no adapter. It still works outside
        # transactions, and `require_adapter` raises inside one.
        if self._driver in self._DRIVERS:
            self._adapter = self._make_adapter(self._connect_outside_pool, options)
            if finish_via is not None:
                self._adapter.finish_via(self._make_adapter(lambda: _Redirection(self, finish_via).connect(), options))

    # -- implemented by the sync and async subclasses

    @abstractmethod
    def _make_adapter(self, connect: Callable[[], Any], options: Mapping[str, Any]) -> Adapter: ...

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
        watch_sessions(finder.innermost, finder.peek)  # track which transaction each session belongs to
        self._registered = RegisteredEngine.of(self.sync_engine) or RegisteredEngine(self.sync_engine, finder)
        self._registered.add(finder, self)

    def open(self, cluster: bytes) -> None:
        super().open(cluster)
        if self._adapter is not None:
            self._adapter.open(cluster)

    def rely_on(self, successor: Recoverable) -> bool:
        """
        Return True if this resource can still be used, now that `successor` has been registered under its name.

        From now on, recovery asks only `successor` for prepared branches. If that reached a different database, the
        branches of this resource would never be finished. So both must have the same URL, and it must name a database.
        """
        url = self.sync_engine.url
        if not isinstance(successor, EngineResource):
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

    def _using_unsupported_error(self) -> UsageError:
        """Return the error that the base class raises for `Transaction.enlist(using=...)`."""
        return UsageError(
            f"every session of {self.name!r} takes part in the transaction automatically. Remove the call of "
            "enlist(using=...), and call the session's commit() inside the transaction"
        )

    # -- the engine's connections

    def capacity(self) -> int | None:
        """
        Return the limit of the engine's pool, or None if it has none or the engine is not supported.

        As a side effect, this sets up the engine's `ExtraConnections`, which knows the limit and can open connections
        beyond it, for checkouts that must not wait.
        """
        if not self._adapter:
            return None
        extras = self._registered.allow_extras()
        return extras.capacity if extras else None

    def extend_pool(self) -> Callable[[], None]:
        """Let the pool open one connection beyond its limit, and return a function that withdraws the permission."""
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
        """Call the driver's `connect` function, adding the timeout unless the application has set its own."""
        return connect_within(self._dial_timeout, self.sync_engine.dialect.driver, connect, **parameters)

    def create(self, creator: Callable[[], Any]) -> Any:
        """Call the application's own `creator`, and report a timeout as the driver's `OperationalError`."""
        try:
            return self._call_creator(creator)
        except TimeoutError as error:
            message = f"connecting to {self.name!r} timed out (connect_timeout={self._connect_timeout})"
            raise self.sync_engine.dialect.loaded_dbapi.OperationalError(message) from error

    def watching(self, connection: object) -> AbstractContextManager[None]:
        """Return a context manager that shuts down the socket of `connection` if the block exceeds the timeout."""
        return watching_if_open(partial(self.require_adapter().fileno, connection), self._connect_timeout)


class _Redirection:
    """An `internals.Connector` that opens one connection with the engine's settings and the changes in `finish_via`."""

    def __init__(self, resource: EngineResource[Any], finish_via: Mapping[str, Any]) -> None:
        self._resource = resource
        self._engine = resource.sync_engine
        self._changes = dict(finish_via)
        if self._engine.dialect.driver == "asyncpg" and "dbname" in finish_via:
            self._changes["database"] = self._changes.pop("dbname")
        self._has_dialled = False

    def connect(self) -> Any:
        with internals.connecting_through(self):
            connection = internals.connect_outside_pool(self._engine)
        if not self._has_dialled:
            connection.close()
            raise ConfigError(
                f"finish_via of {self._resource.name!r} has no effect, because a do_connect listener calls the driver "
                "itself. Let the listener change the parameters instead, or call dialect.connect()"
            )
        return connection

    def dial(self, connect: Callable[..., Any], /, **parameters: Any) -> Any:
        self._has_dialled = True
        return self._resource.dial(connect, **(parameters | self._changes))

    def create(self, creator: Callable[[], Any]) -> Any:
        """Bypass the application's `creator`, which takes no parameters. The dialect then calls `dial`."""
        return self._engine.dialect.connect()

    def watching(self, connection: object) -> AbstractContextManager[None]:
        return self._resource.watching(connection)
