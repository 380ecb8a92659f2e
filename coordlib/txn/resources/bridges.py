"""Connections of an asynchronous SQLAlchemy engine, with the methods of a blocking psycopg connection that `postgresql` uses.

So one adapter serves psycopg and asyncpg. The methods work only inside of SQLAlchemy's `greenlet_spawn`, where they wait
without blocking the event loop. They raise psycopg's errors.

What must not live here: statements of the protocol.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Self

from coordlib.txn.resources.common import CONNECT_S, arun, missing_driver

try:
    import psycopg
except ImportError as exc:  # pragma: no cover - the test environment has it
    raise missing_driver(__name__, "psycopg 3 (also with asyncpg)", "postgresql") from exc
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row
from sqlalchemy.util import await_only, greenlet_spawn

from coordlib.txn.resources.postgresql import PostgreSQL
from coordlib.txn.resources.statements import begin_gen

__all__ = ["BridgedPostgreSQL"]

Rows = list[tuple[Any, ...]]


class BridgedPostgreSQL(PostgreSQL):
    """The adapter for the blocking side of an `AsyncEngine`. It keeps no idle connections: they belong to an event loop."""

    def __init__(self, name: str, engine: Any, **options: Any) -> None:
        super().__init__(name, connect=self._dial, idle_max=0, **options)
        self._engine = engine
        self._kind = _Asyncpg if engine.dialect.driver == "asyncpg" else _Psycopg

    def bridge(self, pooled: Any) -> Any:
        """The bridge for a connection of the engine's pool; always the same one."""
        if _Bridge not in pooled.info:
            pooled.info[_Bridge] = self._kind(pooled.dbapi_connection)
        return pooled.info[_Bridge]

    def _dial(self) -> Any:
        # Not from the engine's own pool, whose connections belong to the application's event loop.
        try:
            pooled = await_only(
                asyncio.wait_for(greenlet_spawn(self._engine.pool.recreate().connect), CONNECT_S)
            )
        except Exception as error:
            raise psycopg.OperationalError(f"cannot connect to {self.name!r}: {error!r}") from error
        pooled.detach()
        bridge = self._kind(pooled.dbapi_connection)
        bridge.pooled = pooled
        return bridge

    def _pause(self, seconds: float) -> None:
        await_only(asyncio.sleep(seconds))


class _Cursor:
    def __init__(self, bridge: _Bridge) -> None:
        self._bridge = bridge

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def execute(self, sql: str, parameters: Sequence[str] | None = None, prepare: bool = False) -> None:
        if parameters:
            sql %= tuple(f"'{text}'" for text in parameters)  # the adapter's own names and numbers
        self.statusmessage, self._rows = self._bridge.query(sql)
        self.description = self._rows or None

    def fetchone(self) -> tuple[Any, ...]:
        return self._rows[0]

    def fetchall(self) -> Rows:
        return self._rows


class _Bridge:
    """What both drivers share. An attribute that is not defined is that of the driver's connection."""

    row_factory = cursor_factory = server_cursor_factory = None
    pooled: Any = None  # keeps SQLAlchemy from closing a connection that the adapter has opened

    def __init__(self, adapted: Any) -> None:
        self._adapted = adapted  # SQLAlchemy's wrapper
        self._driver = adapted.driver_connection

    def __getattr__(self, name: str) -> Any:
        return getattr(self._driver, name)

    @property
    def autocommit(self) -> bool:
        return bool(self._adapted.autocommit)

    def cursor(self, row_factory: object = None) -> _Cursor:
        return _Cursor(self)

    def query(self, sql: str) -> tuple[str, Rows]:
        """Run statements in the transaction, which begins if there is none. Return the tag and the rows."""
        raise NotImplementedError


class _Psycopg(_Bridge):
    @property
    def prepare_threshold(self) -> Any:
        return self._driver.prepare_threshold

    @prepare_threshold.setter
    def prepare_threshold(self, threshold: int | None) -> None:
        self._driver.prepare_threshold = threshold

    def query(self, sql: str) -> tuple[str, Rows]:
        if sql.startswith("SET") and self._driver.pgconn.transaction_status == TransactionStatus.IDLE:
            await_only(
                arun(begin_gen(self._driver, None, sql))
            )  # a cursor sends BEGIN in a message of its own
            return "SET", []
        cursor = self._driver.cursor(row_factory=tuple_row)
        await_only(cursor.execute(sql, prepare=False))
        return cursor.statusmessage, [] if cursor.description is None else await_only(cursor.fetchall())

    def commit(self) -> None:
        await_only(self._driver.commit())

    def rollback(self) -> None:
        await_only(self._driver.rollback())

    def tpc_commit(self, gid: str) -> None:
        await_only(self._driver.tpc_commit(gid))

    def tpc_rollback(self, gid: str) -> None:
        await_only(self._driver.tpc_rollback(gid))

    def close(self) -> None:
        await_only(self._driver.close())


class _Asyncpg(_Bridge):
    prepare_threshold = isolation_level = None

    def __init__(self, adapted: Any) -> None:
        super().__init__(adapted)
        self._has_begun = False  # as SQLAlchemy and asyncpg see it: they do not notice PREPARE TRANSACTION
        self.server_version = self._driver.get_server_version().major * 10000
        self.backend_pid = self._driver.get_server_pid()

    @property
    def info(self) -> Self:
        return self

    pgconn = info

    @property
    def closed(self) -> bool:
        return bool(self._driver.is_closed())

    @property
    def deferrable(self) -> bool:
        return bool(self._adapted.deferrable)

    @property
    def transaction_status(self) -> TransactionStatus:
        """A failed transaction counts as INTRANS. Its next statement tells of the failure."""
        if self.closed:
            return TransactionStatus.UNKNOWN
        return TransactionStatus.INTRANS if self._driver.is_in_transaction() else TransactionStatus.IDLE

    def fileno(self) -> int:
        if self.closed:
            raise psycopg.OperationalError("the connection is closed")
        return int(self._driver._transport.get_extra_info("socket").fileno())

    @contextmanager
    def _translating(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            try:
                kind = psycopg.errors.lookup(getattr(error, "sqlstate", None) or "")
            except KeyError:
                kind = psycopg.OperationalError
            if not hasattr(error, "sqlstate") or (kind.sqlstate or "").startswith(("08", "57P")):
                self.close()  # asyncpg may not have noticed yet that the server is gone
            raise kind(str(error)) from error

    def _begin(self) -> None:
        if not self._driver.is_in_transaction():
            # Justification: SQLAlchemy has no public method that begins with the engine's isolation level.
            await_only(
                self._driver.execute("BEGIN") if self._has_begun else self._adapted._start_transaction()
            )
            self._has_begun = True

    def query(self, sql: str) -> tuple[str, Rows]:
        with self._translating():
            self._begin()
            if not sql.startswith(("SELECT", "SHOW")):
                return await_only(self._driver.execute(sql)), []
            statement = await_only(self._driver.prepare(sql, name=""))  # unnamed: it leaves nothing behind
            return "SELECT", [tuple(row) for row in await_only(statement.fetch())]

    def commit(self) -> None:
        with self._translating():
            self._has_begun = False
            self._adapted.commit()

    def rollback(self) -> None:
        with self._translating():
            if self._has_begun:
                self._begin()  # or the server would log a warning
            self._has_begun = False
            self._adapted.rollback()
            if self._driver.is_in_transaction():  # SQLAlchemy had rolled back before, so it sent nothing
                await_only(self._driver.execute("ROLLBACK"))

    def tpc_commit(self, gid: str, verb: str = "COMMIT") -> None:
        self.rollback()
        with self._translating():
            await_only(self._driver.execute(f"{verb} PREPARED '{gid}'"))

    def tpc_rollback(self, gid: str) -> None:
        self.tpc_commit(gid, "ROLLBACK")

    def close(self) -> None:
        self._driver.terminate()

    def finish(self) -> None:
        with suppress(RuntimeError):  # its event loop is closed
            self.close()
