"""
The PostgreSQL adapter on the connections of an asynchronous SQLAlchemy engine, with psycopg or asyncpg.

The adapter in `postgresql.protocol` implements two-phase commit. It writes each operation as a `Flow`: a generator
that yields the results of its calls to the driver. With an asynchronous driver these are awaitables. SQLAlchemy runs
blocking code in a greenlet (`greenlet_spawn`), where `await_only` waits for an awaitable without blocking the event
loop. This module runs the flows in the same way, so the adapter's blocking methods work only inside such a greenlet.

The adapter uses two kinds of connection:

* A branch runs on a connection from the engine's pool. That connection belongs to the application's event loop.
* The adapter's *own* connections list and finish prepared branches. Any thread may need to do that, so each of these
  connections has a private event loop. See `_OwnConnection`.

A parameter named `adapted` is the wrapper with which SQLAlchemy gives an asynchronous driver's connection the blocking
DB-API interface. The driver's connection is its `driver_connection`.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from sqlalchemy.engine import Engine

from coordlib.databases.base import sqlstate_of
from coordlib.databases.flows import Flow, Rows, arun
from coordlib.databases.postgresql import asyncpg_internals
from coordlib.databases.postgresql.connection import DriverConnection, TransactionStatus
from coordlib.databases.postgresql.protocol import PostgreSQLBase
from coordlib.databases.sqlalchemy.internals import await_only, begin_asyncpg, greenlet_spawn, raise_as_dbapi_error
from coordlib.operations.pool import start_thread
from coordlib.system import fork

if TYPE_CHECKING:  # an application with asyncpg may lack psycopg
    from coordlib.databases.postgresql.psycopg_internals import PsycopgConnection

__all__ = ["BridgedPostgreSQL"]

T = TypeVar("T")

_CONNECTION_LOST: Final = ("08", "57P")
"""The SQLSTATE prefixes for a connection exception, and for a server that has ended the session."""


async def _wait_in_greenlet(yielded: Any) -> Any:
    return await_only(yielded) if inspect.isawaitable(yielded) else yielded


class BridgedPostgreSQL(PostgreSQLBase):
    """A variant of the PostgreSQL adapter that works on the synchronous `Engine` inside a SQLAlchemy `AsyncEngine`."""

    def __init__(self, name: str, engine: Engine, connect: Callable[[], Any], **options: Any) -> None:
        super().__init__(name, engine.dialect.loaded_dbapi, **options)
        self._engine = engine
        self._connect_in_greenlet = connect

    def run(self, flow: Flow[T]) -> T:
        """Run `flow` to its end, awaiting whatever it yields and passing the result or the error back to it."""
        # This coroutine is never suspended, because it waits by switching greenlets. So it runs like a blocking flow.
        return super().run(arun(flow, _wait_in_greenlet).__await__())

    def fileno(self, connection: Any) -> int:
        """Return the file descriptor of one of the adapter's connections, or of a DBAPI connection of the engine."""
        if hasattr(connection, "driver_connection"):  # it is the engine's
            return self.wrap(connection).fileno()
        fileno: int = connection.fileno()
        return fileno

    def wrap(self, adapted: Any, *, is_guarded: bool = False) -> DriverConnection:
        if self._engine.dialect.driver == "asyncpg":
            return _AsyncpgConnection(adapted)
        return _import_psycopg_connection()(adapted.driver_connection, is_guarded=is_guarded)

    def close(self) -> None:
        # Closing a connection runs its private event loop, which is impossible on a thread that is already running
        # another loop. The caller's thread may be doing that, so use a new one.
        start_thread(super().close, "coordlib-io").result()

    def run_outside_branch(self, flow: Callable[[DriverConnection], Flow[T]]) -> T:
        """Run `flow` on one of the adapter's own connections, on a new thread if this one is running an event loop."""
        work = partial(super().run_outside_branch, flow)
        if asyncio._get_running_loop() is None:
            return work()
        return await_only(asyncio.wrap_future(start_thread(work, "coordlib-io")))

    def _dial(self) -> Any:
        """Open one of the adapter's own connections, in a new private event loop."""
        loop = asyncio.new_event_loop()
        try:
            # This bypasses the engine's pool, whose connections belong to the application's event loop.
            adapted = loop.run_until_complete(greenlet_spawn(self._connect_in_greenlet))
        except Exception as error:
            loop.close()
            raise self._lost_error_class(f"cannot connect to {self.name!r}: {error!r}") from error
        return _OwnConnection(self.wrap(adapted), loop, self.run)


@cache
def _import_psycopg_connection() -> type[PsycopgConnection]:
    with fork.importing:
        from coordlib.databases.postgresql.psycopg_internals import PsycopgConnection

    return PsycopgConnection


class _OwnConnection:
    """
    A blocking wrapper around an asynchronous connection, which runs in a private event loop and works from any thread.

    The adapter lists and finishes prepared branches on it, for which `execute` and `commit` are the only flows that it
    needs. All other attributes are forwarded to the wrapped `DriverConnection`.
    """

    def __init__(
        self, inner: DriverConnection, loop: asyncio.AbstractEventLoop, run: Callable[[Flow[Any]], Any]
    ) -> None:
        self._inner = inner
        self._loop = loop
        self._run = run
        # A forked child shares the socket and the loop's selector with its parent, so it must never finalise them.
        fork.keep(self)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def execute(self, sql: str) -> Flow[Any]:
        return self._in_loop(self._inner.execute(sql))

    def commit(self) -> Flow[Any]:
        return self._in_loop(self._inner.commit())

    def _in_loop(self, flow: Flow[Any]) -> Flow[Any]:
        """Return a flow that runs the whole of `flow` in the private event loop, as a single blocking step."""
        result = self._loop.run_until_complete(greenlet_spawn(self._run, flow))
        return (yield result)  # the result is not awaitable, so `BridgedPostgreSQL.run` sends it straight back

    def close(self) -> None:
        if not self._loop.is_closed():
            self._inner.close()
            self._loop.run_until_complete(asyncio.sleep(0))  # asyncpg closes its socket in a callback
            self._loop.close()


class _AsyncpgConnection(DriverConnection):
    """An implementation of `DriverConnection` for an asyncpg connection that is wrapped by SQLAlchemy."""

    def __init__(self, adapted: Any) -> None:
        self.driver = adapted.driver_connection
        self.exposed = self.driver
        self.error_class = adapted.dbapi.Error
        self._adapted = adapted

    @property
    def status(self) -> int:
        """
        The connection's `TransactionStatus`.

        A failed transaction is reported as INTRANS until its next statement fails.
        """
        if self.driver.is_closed():
            return TransactionStatus.UNKNOWN
        return TransactionStatus.INTRANS if self.driver.is_in_transaction() else TransactionStatus.IDLE

    @property
    def is_autocommit(self) -> bool:
        return bool(self._adapted.autocommit)

    @property
    def is_deferrable(self) -> bool:
        return bool(self._adapted.deferrable)

    @property
    def backend_pid(self) -> int:
        return int(self.driver.get_server_pid())

    def fileno(self) -> int:
        if self.driver.is_closed():
            raise self._adapted.dbapi.OperationalError("the connection is closed")
        return asyncpg_internals.fileno(self.driver)

    def close(self) -> None:
        with suppress(RuntimeError):  # its event loop is closed
            self.driver.terminate()

    def execute(self, sql: str) -> Flow[Rows]:
        with self._translating_errors():
            rows: Rows = yield asyncpg_internals.exchange(self.driver, sql)
            return rows

    def begin(self, sql: str) -> Flow[Rows]:
        with self._translating_errors():
            yield begin_asyncpg(self._adapted)
        return (yield from self.execute(sql))

    def prepare(self, sql: str) -> Flow[None]:
        # Neither SQLAlchemy nor asyncpg notices that PREPARE TRANSACTION has ended the transaction. So begin an empty
        # one, and roll that back through them, after which both know that the connection is idle.
        with self._translating_errors():
            yield self.driver.execute(f"{sql}; BEGIN")
        try:
            yield from self.rollback()
        except self.error_class:
            self.close()  # do not raise, because PREPARE has succeeded

    def commit(self) -> Flow[None]:
        with self._translating_errors():
            yield self._adapted.commit()

    def rollback(self) -> Flow[None]:
        with self._translating_errors():
            yield self._adapted.rollback()
            # SQLAlchemy sends nothing if it believes that no transaction is open, although the server may have one.
            if self.driver.is_in_transaction():
                yield self.driver.execute("ROLLBACK")

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        """Turn asyncpg's exceptions into those of the DB-API, and close the connection if it seems to be lost."""
        try:
            yield
        except Exception as error:
            sqlstate = sqlstate_of(error)
            # An error without a SQLSTATE, such as one from the socket, is not an answer from the server.
            if not sqlstate or sqlstate.startswith(_CONNECTION_LOST):
                self.close()  # asyncpg may not have noticed yet that the server is gone
                raise self._adapted.dbapi.OperationalError(str(error)) from error
            raise_as_dbapi_error(self._adapted, error)
