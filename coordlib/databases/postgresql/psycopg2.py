"""
The PostgreSQL adapter on the psycopg2 connections of an ORM. It uses only the driver's public interface.

`protocol` implements two-phase commit for any driver, and this module supplies its `DriverConnection` for psycopg2. The
methods of that class are generators (`Flow`) for the sake of asynchronous drivers, which yield awaitables. psycopg2
blocks, so here each `yield` hands out a finished result, and receives the same value back.

psycopg2 keeps its own record of whether a transaction is open, and sends BEGIN before a statement if it believes that
none is. It does not notice when a statement ends the transaction, so this module has to keep that record correct.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import psycopg2
from psycopg2 import extensions

from coordlib import system
from coordlib.databases.base import unwrap
from coordlib.databases.flows import Flow, Rows
from coordlib.databases.postgresql.connection import DriverConnection, TransactionStatus
from coordlib.databases.postgresql.protocol import PostgreSQLBase
from coordlib.errors import ConfigError

__all__ = ["Psycopg2PostgreSQL"]

_SNAPSHOT_LEVELS: Final = (extensions.ISOLATION_LEVEL_REPEATABLE_READ, extensions.ISOLATION_LEVEL_SERIALIZABLE)


class Psycopg2PostgreSQL(PostgreSQLBase):
    """
    The PostgreSQL adapter for psycopg2.

    Args:
        connect: Opens a connection for finishing branches and for recovery. It must have a timeout of its own.
    """

    def __init__(self, name: str, connect: Callable[[], Any], **options: Any) -> None:
        super().__init__(name, psycopg2, **options)
        self._custom_connect = connect

    def _dial(self) -> DriverConnection:
        # `_call_connect` runs the function on another thread. It adds no timeout, because `connect` has its own.
        connection: DriverConnection = self._call_connect(
            lambda: self.wrap(self._custom_connect()), {"connect_timeout": None}
        )
        return connection

    def wrap(self, connection: Any, *, is_guarded: bool = False) -> DriverConnection:
        return _Psycopg2Connection(connection, is_guarded=is_guarded)


class _Psycopg2Connection(DriverConnection):
    """
    An implementation of `DriverConnection` for psycopg2.

    Args:
        is_guarded: Begin transactions with `tpc_begin()`, which makes the driver refuse `commit()` and `rollback()`.
            This *guard* keeps the application from ending a transaction whose outcome coordlib has to decide.
    """

    error_class = psycopg2.Error

    def __init__(self, exposed: Any, *, is_guarded: bool) -> None:
        self.exposed = exposed
        self.driver = unwrap(exposed)
        self._is_guarded = is_guarded

    @property
    def status(self) -> int:
        return TransactionStatus.UNKNOWN if self.driver.closed else int(self.driver.info.transaction_status)

    @property
    def reads_from_snapshot(self) -> bool:
        return self.driver.isolation_level in _SNAPSHOT_LEVELS

    @property
    def backend_pid(self) -> int:
        return int(self.driver.info.backend_pid)

    def close(self) -> None:
        if self.status == TransactionStatus.ACTIVE:
            # The driver's close() would wait for the statement that another thread is running.
            with suppress(OSError, psycopg2.Error), system.duplicate_socket(self.fileno()) as duplicate:
                duplicate.shutdown(socket.SHUT_RDWR)
        self.driver.close()

    def execute(self, sql: str) -> Flow[Rows]:
        driver = self.driver
        # If the driver would send BEGIN first, prevent that by turning autocommit on for this one message.
        would_begin = driver.status == extensions.STATUS_READY and not driver.autocommit
        try:
            if would_begin:
                driver.autocommit = True
            rows: Rows = yield self._query(sql)
        finally:
            if would_begin and not driver.closed:
                driver.autocommit = False
        return rows

    def _query(self, sql: str) -> Rows:
        # The application may have configured a cursor class that returns another type of row.
        with extensions.cursor(self.driver) as cursor:
            cursor.execute(sql)
            if not cursor.description:  # the statement returns no rows
                return []
            return [list(map(_as_text, row)) for row in cursor]

    def begin(self, sql: str) -> Flow[Rows]:
        _check_gevent()
        if self._is_guarded:
            self.driver.tpc_begin("coordlib")
        rows: Rows = yield self._query(sql)
        return rows

    def prepare(self, sql: str) -> Flow[None]:
        # The driver does not notice that PREPARE TRANSACTION has ended the transaction. So begin an empty one, and roll
        # that back through the driver, which then knows that the connection is idle.
        yield self._query(f"{sql}; BEGIN")
        try:
            yield from self.rollback()
        except psycopg2.Error:
            self.close()  # do not raise, because PREPARE has succeeded

    def commit(self) -> Flow[None]:
        if self._is_guarded:
            yield self.driver.tpc_commit()
        else:
            yield self.driver.commit()

    def rollback(self) -> Flow[None]:
        if self._is_guarded:
            if self.driver.status == extensions.STATUS_READY:
                # After a failed commit, no transaction is open, but the guard is still on. The driver removes the guard
                # only when it ends a transaction, so begin one by running an empty query.
                self._query("SELECT")
            yield self.driver.tpc_rollback()
        else:
            yield self.driver.rollback()


def _check_gevent() -> None:
    gevent = sys.modules.get("gevent.monkey")
    if gevent is not None and gevent.is_module_patched("threading") and extensions.get_wait_callback() is None:
        raise ConfigError(
            "psycopg2 blocks all of gevent's greenlets, so a request that waits for a transaction's row would freeze "
            "this worker. Call psycogreen.gevent.patch_psycopg() when the worker starts, or use psycopg 3"
        )


def _as_text(value: object) -> str:
    """Return a column's value as the server would write it, except that NULL becomes an empty string."""
    if isinstance(value, bool):
        return "t" if value else "f"
    return "" if value is None else str(value)
