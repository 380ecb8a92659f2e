"""Send the adapter's own statements on psycopg 3 connections.

They bypass the driver's cursors, which are slower and would begin a transaction of their own.

What must not live here: the purpose of the statements.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final, NamedTuple

import psycopg
from psycopg import errors as pg
from psycopg import generators
from psycopg.pq import ExecStatus, PipelineStatus, TransactionStatus
from psycopg.pq.abc import PGresult
from psycopg.rows import tuple_row

from coordlib import system
from coordlib.txn.resources.common import Flow

__all__ = [
    "Answer",
    "begin_gen",
    "commit_gen",
    "exchange_gen",
    "execute_gen",
    "is_exchangeable",
    "prepared_gen",
    "query_gen",
]

_CANCEL_S: Final = 5.0
_HAS_START_COMMAND: Final = hasattr(psycopg.Connection, "_get_tx_start_command")
"""Whether this version of psycopg has the private parts that this module needs."""


class Answer(NamedTuple):
    """Answer to the last statement: its tag, and its first row as text."""

    tag: str
    row: tuple[str | None, ...]


def begin_gen(connection: Any, xid: Any, settings: str) -> Flow[None]:
    """
    Begin a transaction, and run `settings` in it, if possible in the same message.

    With an `xid` it is a two-phase transaction of the driver, which then refuses `commit()` and `rollback()` by the
    application.
    """
    if not is_exchangeable(connection) or not _HAS_START_COMMAND:
        if xid is not None:
            yield connection.tpc_begin(xid)
        yield from execute_gen(connection, settings)
        return
    # Justification: psycopg has no method for this. These are the parts of its tpc_begin().
    connection._tpc = None if xid is None else (xid, False)
    yield from exchange_gen(connection, f"{connection._get_tx_start_command().decode()}; {settings}")


def commit_gen(connection: Any, *, is_two_phase: bool) -> Flow[None]:
    """Commit a transaction that is not prepared. The driver refuses this inside of its `transaction()` block."""
    if is_exchangeable(connection) and _HAS_START_COMMAND and not connection._num_transactions:
        connection._tpc = None
        yield from exchange_gen(connection, "COMMIT")
    else:
        yield connection.tpc_commit() if is_two_phase else connection.commit()


def prepared_gen(connection: Any) -> Flow[None]:
    """Tell the driver that its transaction is prepared, so that the connection is free. Sends nothing."""
    if _HAS_START_COMMAND:
        connection._tpc = None
    else:
        yield connection.tpc_rollback()  # the connection is idle, so this sends nothing


def execute_gen(connection: Any, sql: str) -> Flow[Answer]:
    """Run statements in the connection's transaction. Without one, the driver begins one."""
    if is_exchangeable(connection) and connection.pgconn.transaction_status == TransactionStatus.INTRANS:
        return (yield from exchange_gen(connection, sql))
    cursor = connection.cursor(row_factory=tuple_row)
    yield cursor.execute(sql, prepare=False)
    row = (yield cursor.fetchone()) if cursor.description is not None else ()
    return Answer(cursor.statusmessage, row or ())


def is_exchangeable(connection: Any) -> bool:
    """Whether `exchange_gen` can use the connection."""
    return (
        isinstance(connection, psycopg.BaseConnection)
        and connection.pgconn.pipeline_status == PipelineStatus.OFF
    )


def exchange_gen(connection: Any, sql: str) -> Flow[Answer]:
    """
    Send statements without a cursor, and wait for the answer. No transaction is begun.

    On a blocking connection it yields between the two, so that its thread can send to other servers first. If it is not
    resumed, the connection stays ACTIVE, and must be closed.

    Raises:
        psycopg.Error: The same errors that the driver raises.
    """
    if isinstance(connection, psycopg.Connection):
        with connection.lock:
            connection.pgconn.send_query(sql.encode())
        yield None
        results = _receive(connection)
    else:
        results = yield _aexchange(connection, sql)
    for result in results:
        if result.status not in (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK):
            raise pg.error_from_result(result, encoding=connection.info.encoding)
    last = results[-1]
    tag = (last.command_status or b"").decode()
    if not last.ntuples:
        return Answer(tag, ())
    values = [last.get_value(0, column) for column in range(last.nfields)]
    return Answer(tag, tuple([None if value is None else value.decode() for value in values]))


async def _aexchange(connection: psycopg.AsyncConnection[Any], sql: str) -> list[PGresult]:
    """If the task is cancelled, the driver cancels the statements on the server, as it does for a cursor."""
    async with connection.lock:
        connection.pgconn.send_query(sql.encode())
        results: list[PGresult] = await connection.wait(generators.execute(connection.pgconn))
    return results


def _receive(connection: psycopg.Connection[Any]) -> list[PGresult]:
    """
    Wait for the results of the statements that were sent.

    The first interrupt cancels the statements on the server. A second one closes the connection, and so does a server
    that ignores the cancel request for `_CANCEL_S`.
    """
    pgconn = connection.pgconn
    interrupt: BaseException | None = None
    results: list[PGresult] = []
    with connection.lock:
        try:
            while pgconn.flush():
                _wait(pgconn.socket, system.POLLIN | system.POLLOUT, None)
                pgconn.consume_input()
            while True:
                while pgconn.is_busy():
                    try:
                        _wait(pgconn.socket, system.POLLIN, None if interrupt is None else _CANCEL_S)
                    except BaseException as error:
                        if interrupt is not None:
                            raise interrupt from error
                        interrupt = error
                        with suppress(psycopg.Error):
                            connection.cancel_safe(timeout=_CANCEL_S)
                        continue
                    pgconn.consume_input()
                result = pgconn.get_result()
                if result is None:
                    break
                results.append(result)
        except psycopg.Error:  # libpq knows that the connection is lost
            if interrupt is None:
                raise
        except BaseException:
            pgconn.finish()  # the answer would be left unread
            raise
    if interrupt is not None:
        raise interrupt
    return results


def _wait(file: int, events: int, timeout_s: float | None) -> None:
    """Wait until the socket is ready for these events, or broken. Raises TimeoutError."""
    poller = system.open_poll()
    poller.register(file, events)
    if not poller.poll(None if timeout_s is None else timeout_s * 1000):
        raise TimeoutError("the server does not answer")


def query_gen(connection: Any, sql: str, parameters: Any = None) -> Flow[Any]:
    """Return one row as a tuple, even if the application has set another row factory."""
    cursor = connection.cursor(row_factory=tuple_row)
    yield cursor.execute(sql, parameters)
    return (yield cursor.fetchone())
