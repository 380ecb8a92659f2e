"""
Everything that depends on the internals of psycopg 3.

`protocol` implements two-phase commit on PostgreSQL for any driver, and this module supplies its `DriverConnection` for
psycopg. The methods of that class return a `Flow`: a generator that yields results on a blocking connection, and
awaitables on an asynchronous one.

During a branch, the connection can have a *guard*. That makes the driver refuse `commit()` and `rollback()`, so that
the application cannot end the branch. The guard and the other replacements of psycopg's attributes are patches, which
`catalogue` declares. One that does not fit the installed version is recorded, and `patches.check` reports it later.

The adapter's own statements bypass the driver's cursors, which are slower and would begin a transaction of their own.
That also lets one thread send a statement to several servers before it waits for the first answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import psycopg
from psycopg import generators
from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus, PGconn
from psycopg.pq.abc import PGresult

from coordlib import system
from coordlib.databases.base import unwrap
from coordlib.databases.flows import Flow, Rows
from coordlib.databases.postgresql import catalogue
from coordlib.databases.postgresql.connection import DriverConnection

__all__ = ["PsycopgConnection", "check_patches", "renew_lock"]

_CANCEL_S: Final = 5.0  # how long the server has to react to a cancel request
_SNAPSHOT_LEVELS: Final = (psycopg.IsolationLevel.REPEATABLE_READ, psycopg.IsolationLevel.SERIALIZABLE)
_SUCCEEDED: Final = (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK)
_GUARD: Final = (psycopg.Xid.from_string("coordlib"), False)
"""
What `tpc_begin()` would store in `Connection._tpc`: a transaction id, and whether it has been prepared.

`catalogue.PSYCOPG_GUARD.apply` sets that attribute, to this value to add the guard, or to None to remove it.
"""


class PsycopgConnection(DriverConnection):
    """
    An implementation of `DriverConnection` for a blocking or asynchronous psycopg connection.

    Args:
        exposed: The connection that the application uses, which may be a tracing library's proxy for psycopg's own.
        is_guarded: Make the driver refuse `commit()` and `rollback()` during a branch, as it does after `tpc_begin()`.
    """

    driver: psycopg.Connection[Any] | psycopg.AsyncConnection[Any]
    error_class = psycopg.Error

    def __init__(
        self, exposed: psycopg.Connection[Any] | psycopg.AsyncConnection[Any], *, is_guarded: bool = True
    ) -> None:
        self.exposed = exposed
        self.driver = unwrap(exposed)
        self.can_interleave = isinstance(self.driver, psycopg.Connection)
        self._is_guarded = is_guarded

    @property
    def status(self) -> int:
        return self.driver.pgconn.transaction_status

    @property
    def is_in_block(self) -> bool:
        return bool(self.driver._num_transactions or self.driver.pgconn.pipeline_status)

    @property
    def reads_from_snapshot(self) -> bool:
        return self.driver.isolation_level in _SNAPSHOT_LEVELS

    @property
    def backend_pid(self) -> int:
        return self.driver.pgconn.backend_pid

    def close(self) -> None:
        self.driver.pgconn.finish()

    def disable_prepared_statements(self) -> None:
        self.driver.prepare_threshold = None

    def observe(self, observer: Callable[[bytes], None] | None) -> None:
        # Every cursor offers the statements that it executes to the cache of prepared statements, so hook in there.
        if not catalogue.PSYCOPG_GUARD.fits(self.driver):  # this also checks that the attribute `_prepared` exists
            return
        patch = catalogue.PSYCOPG_STATEMENTS
        cache = self.driver._prepared
        patch.remove(cache)  # the previous observer, if there is one
        if observer is None or not patch.fits(cache):
            return
        add = cache.maybe_add_to_cache

        def observe_and_add(query: Any, *arguments: Any, **options: Any) -> Any:
            try:
                sql = query.query
            except AttributeError:
                patch.require(query, "query")  # this records that the patch does not fit this version of psycopg
            else:
                observer(bytes(sql))
            return add(query, *arguments, **options)

        patch.apply(cache, observe_and_add)

    def begin(self, sql: str) -> Flow[Rows]:
        driver = self.driver
        if self._is_guarded:
            catalogue.PSYCOPG_GUARD.apply(driver, _GUARD)
        return self.execute(f"{driver._get_tx_start_command().decode()}; {sql}")

    def prepare(self, sql: str) -> Flow[None]:
        return self._end_with(sql)

    def commit(self) -> Flow[None]:
        return self._end_with("COMMIT")

    def _end_with(self, sql: str) -> Flow[None]:
        """Remove the guard, and run `sql`, which ends the transaction."""
        if self.driver._num_transactions:  # the number of open `transaction()` blocks
            raise psycopg.ProgrammingError("a `with connection.transaction()` block has not ended")
        catalogue.PSYCOPG_GUARD.apply(self.driver, None)
        yield from self.execute(sql)

    def rollback(self) -> Flow[None]:
        catalogue.PSYCOPG_GUARD.apply(self.driver, None)
        # Unlike a ROLLBACK sent through `execute`, the driver's method also empties its cache of prepared statements.
        yield self.driver.rollback()

    def execute(self, sql: str) -> Flow[Rows]:
        """
        Run `sql` without using a cursor, and return the rows of the last statement as text.

        On a blocking connection, the generator yields between sending the query and waiting for the reply. If it is not
        resumed, the connection stays ACTIVE and must be closed.
        """
        driver = self.driver
        if isinstance(driver, psycopg.Connection):
            with driver.lock:
                driver.pgconn.send_query(sql.encode())
            yield None
            results = _receive(driver)
        else:
            results = yield _exchange(driver, sql)
        for result in results:
            if result.status not in _SUCCEEDED:
                raise error_from_result(result, encoding=driver.info.encoding)
        last = results[-1]
        rows = []
        for row in range(last.ntuples):
            values = []
            for column in range(last.nfields):
                value = last.get_value(row, column) or b""
                values.append(value.decode(errors="replace"))
            rows.append(values)
        return rows


def check_patches() -> None:
    """Try `fits` on the patches, which records those that do not fit this version of psycopg."""
    # The checks need a connection object, but no server. libpq rejects this connection string without any I/O.
    connection = psycopg.Connection(PGconn.connect_start(b"invalid"))
    if catalogue.PSYCOPG_GUARD.fits(connection):
        catalogue.PSYCOPG_STATEMENTS.fits(connection._prepared)
    connection.pgconn.finish()


def renew_lock(connection: psycopg.AsyncConnection[Any]) -> None:
    """Replace the lock of an idle connection, because it may be bound to an event loop that has been closed."""
    catalogue.PSYCOPG_LOCK.apply(connection, asyncio.Lock())


async def _exchange(connection: psycopg.AsyncConnection[Any], sql: str) -> list[PGresult]:
    """Send `sql` and return its results. If the task is cancelled, the driver cancels the statements on the server."""
    async with connection.lock:
        connection.pgconn.send_query(sql.encode())
        results: list[PGresult] = await connection.wait(generators.execute(connection.pgconn))
    return results


def _receive(connection: psycopg.Connection[Any]) -> list[PGresult]:
    """
    Wait for the results of the statements that were sent.

    An exception such as `KeyboardInterrupt` may interrupt the wait. Raising it at once would leave the server's answer
    unread, and the connection unusable. So instead:

    1. Keep the exception in `interrupt`, and ask the server to cancel the statements.
    2. Read the server's answer as usual, and then raise `interrupt`.
    3. If the wait is interrupted again, or the server is silent for `_CANCEL_S`, close the connection and raise.
    """
    pgconn = connection.pgconn
    interrupt: BaseException | None = None
    results: list[PGresult] = []
    with connection.lock:
        try:
            while pgconn.flush():  # part of the message has not been sent yet
                _wait(pgconn.socket, system.POLLIN | system.POLLOUT, None)
                pgconn.consume_input()
            while True:
                while pgconn.is_busy():  # the next result has not fully arrived
                    timeout_s = None if interrupt is None else _CANCEL_S
                    try:
                        _wait(pgconn.socket, system.POLLIN, timeout_s)
                    except BaseException as error:
                        if interrupt is not None:
                            raise interrupt from error  # step 3: the outer `except` closes the connection
                        interrupt = error  # step 1
                        with suppress(psycopg.Error):
                            connection.cancel_safe(timeout=_CANCEL_S)
                        continue
                    pgconn.consume_input()
                result = pgconn.get_result()
                if result is None:  # all results have been read
                    break
                results.append(result)
        except psycopg.Error:
            # The connection is lost, and libpq has already marked it so. An earlier interrupt is raised instead, below.
            if interrupt is None:
                raise
        except BaseException:
            pgconn.finish()  # the answer would be left unread
            raise
    if interrupt is not None:
        raise interrupt
    return results


def _wait(descriptor: int, events: int, timeout_s: float | None) -> None:
    """Wait until the socket is ready for `events` or is broken. Raise `TimeoutError` after `timeout_s` seconds."""
    poller = system.open_poll()
    poller.register(descriptor, events)
    timeout_ms = None if timeout_s is None else timeout_s * 1000
    if not poller.poll(timeout_ms):
        raise TimeoutError("the server does not answer")
