"""Everything that depends on the internals of SQLAlchemy, and of the asyncpg connections inside its wrappers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, NoReturn

from coordlib.txn.resources.common import missing_driver

try:
    from sqlalchemy.engine import Connection, Engine
except ImportError as exc:  # pragma: no cover - the test environment has it
    raise missing_driver("coordlib.txn.resources.sqlalchemy", "SQLAlchemy 2", "sqlalchemy") from exc
from sqlalchemy.orm import SessionTransaction
from sqlalchemy.util import await_only, greenlet_spawn

__all__ = [
    "announce_commit",
    "announce_outcome",
    "asyncpg_fileno",
    "await_only",
    "begin_asyncpg",
    "close_unannounced",
    "greenlet_spawn",
    "in_greenlet",
    "raise_wrapped",
    "seal",
    "wrap_connecting",
]


def announce_commit(transaction: SessionTransaction) -> None:
    """Do the first steps of `Session.commit()`: release any open savepoints, and call the `before_commit` listeners."""
    session = transaction.session
    while (savepoint := session.get_nested_transaction()) is not None:
        savepoint.commit()
    session.dispatch.before_commit(session)


def seal(transaction: SessionTransaction) -> None:
    """Do the step of `commit()` that follows `announce_commit`: flush, and refuse further statements."""
    with _muting(transaction, "before_commit"):
        transaction._prepare_impl()


def close_unannounced(transaction: SessionTransaction) -> None:
    """Close a session's transaction, but leave its `after_transaction_end` listeners to `announce_outcome`."""
    with _muting(transaction, "after_transaction_end"):
        transaction.close()


@contextmanager
def _muting(transaction: SessionTransaction, event: str) -> Iterator[None]:
    dispatch = transaction.session.dispatch
    listeners = getattr(dispatch, event)
    setattr(dispatch, event, lambda *_: None)
    try:
        yield
    finally:
        setattr(dispatch, event, listeners)


def announce_outcome(transaction: SessionTransaction, is_committed: bool) -> None:
    """Call the listeners that follow a session's commit or rollback, without committing or rolling back anything."""
    session = transaction.session
    (session.dispatch.after_commit if is_committed else session.dispatch.after_rollback)(session)
    session.dispatch.after_transaction_end(session, transaction)


def raise_wrapped(connection: Connection, error: BaseException) -> NoReturn:
    """Raise a driver's error wrapped in SQLAlchemy's exception type, and invalidate the pool if the connection is dead."""
    connection._handle_dbapi_exception(error, None, None, None, None)


def wrap_connecting(
    engine: Engine,
    connect: Callable[..., Any],
    create: Callable[[Callable[[], Any]], Any],
    watch_ping: Callable[[Any], AbstractContextManager[None]],
) -> None:
    """
    Install hooks around the functions that `engine` uses to open and check connections.

    Only the first call for an engine has an effect.

    Args:
        connect: Called with the driver's function and its keyword arguments, after the listeners of `do_connect`.
        create: Called with the application's own `creator`, if the engine has one.
        watch_ping: Returns a context manager for the check of `pool_pre_ping` on a DBAPI connection.
    """
    dialect, pool = engine.dialect, engine.pool
    if "do_ping" in vars(dialect):
        return
    dial, ping, creator = dialect.connect, dialect.do_ping, pool._invoke_creator

    def do_ping(connection: Any) -> bool:
        with watch_ping(connection):
            return ping(connection)

    vars(dialect).update(
        connect=lambda *args, **options: connect(partial(dial, *args), **options), do_ping=do_ping
    )
    if getattr(pool._creator, "__module__", "") != "sqlalchemy.engine.create":
        pool._creator = lambda connection_record: create(partial(creator, connection_record))


def in_greenlet() -> bool:
    """Return True if the caller was started by `greenlet_spawn`, and can therefore use `await_only`."""
    from greenlet import getcurrent  # only asynchronous engines need this package

    return getcurrent().parent is not None


def begin_asyncpg(adapted: Any) -> Any:
    """Return an awaitable that begins a transaction at the engine's isolation level, as the first statement would."""
    return adapted._start_transaction()


def asyncpg_fileno(connection: Any) -> int:
    return int(connection._transport.get_extra_info("socket").fileno())
