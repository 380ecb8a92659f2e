"""
The helpers that depend on SQLAlchemy's private names, collected here so that a new release affects only one module.

The rest of this package calls them. They fall into these groups: checking the private names, inspecting and correcting
sessions, working with pools, intercepting transaction options, limiting the time to connect, and asynchronous engines.

The patches of SQLAlchemy's functions are declared in `catalogue`. One that does not fit the installed version is
recorded, and `patches.check` reports it later.

Apart from the targets of patches, only two private names are used elsewhere. `pool.Checkout` stands in for a pooled
connection, so it has and calls `_close_special`. And `unregistered` reads `_pool._dialect` itself, because it must work
without SQLAlchemy 2, which this module requires.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from types import SimpleNamespace
from typing import Any, Protocol

from coordlib.databases.base import missing_driver
from coordlib.databases.connection_limit import ExtraConnections
from coordlib.databases.sqlalchemy import catalogue

try:
    from sqlalchemy.engine import Connection, Dialect, Engine
except ImportError as exc:  # pragma: no cover - the test environment has it
    raise missing_driver("coordlib.databases.sqlalchemy", "SQLAlchemy 2", "sqlalchemy") from exc
import sqlalchemy
from sqlalchemy import event
from sqlalchemy.orm import InstanceState, ORMExecuteState, QueryContext, Session, make_transient
from sqlalchemy.pool import NullPool, Pool, PoolResetState, QueuePool
from sqlalchemy.util import await_only, greenlet_spawn, immutabledict

__all__ = [
    "Connector",
    "apply_options",
    "await_only",
    "begin_asyncpg",
    "can_block",
    "connect_outside_pool",
    "connecting_through",
    "connections_of",
    "connections_opened_by",
    "expire_unchanged",
    "extras_for",
    "greenlet_spawn",
    "has_custom_connections",
    "intercept_connecting",
    "intercept_options",
    "is_server_side",
    "is_streaming",
    "isolation_level_of",
    "loads_attribute",
    "outside_begin_block",
    "raise_as_dbapi_error",
    "replay_checkout",
    "require_private_names",
    "undo_change",
    "undo_insert",
]


# --- checking the private names ---------------------------------------------------------------------------


class _MarkedQuery(ORMExecuteState):
    """
    A fake query that tests whether SQLAlchemy still keeps load options under the key `_sa_orm_load_options`.

    It stores a marker under that key. If the inherited property `load_options` returns the marker, SQLAlchemy still
    reads the key. `require_private_names` can only check for attributes, so the marker has one, named after the key.
    """

    is_select = True

    def __init__(self) -> None:
        self.execution_options = immutabledict({"_sa_orm_load_options": SimpleNamespace(_sa_orm_load_options=True)})


def require_private_names() -> None:
    """
    Record that a patch does not fit if SQLAlchemy has renamed something whose absence would not raise an error.

    These names are looked up with a default, compared as text, or called by SQLAlchemy on a `Checkout`. If one of them
    changed, coordlib would silently do the wrong thing. `patch.require(owner, *names)` checks that `owner` has them.
    """
    catalogue.SESSION_EXECUTE.require(getattr(_MarkedQuery(), "load_options", None), "_sa_orm_load_options")
    load_options = getattr(QueryContext, "default_load_options", None)
    catalogue.SESSION_EXECUTE.require(load_options, "_sa_top_level_orm_context", "_refresh_state", "_lazy_loaded_from")
    catalogue.SQLALCHEMY_CHECKOUT.require(getattr(sqlalchemy.pool, "_ConnectionFairy", None), "_close_special")
    catalogue.SESSION_REMOVE.require(getattr(sqlalchemy.util, "ScopedRegistry", None), "clear")  # installed on demand
    # `connect_outside_pool` and `intercept_connecting` recognise SQLAlchemy's own functions by these two names.
    catalogue.SQLALCHEMY_CREATOR.require(sqlalchemy.util, "only_once")
    catalogue.SQLALCHEMY_CREATOR.require(sqlalchemy.engine, "create")


# --- sessions and their objects ---------------------------------------------------------------------------


def connections_of(session: Session) -> set[Connection]:
    """Return the connections that `session` has acquired for its current transaction."""
    transaction = session.get_transaction()
    if transaction is None:
        return set()
    return {connection for connection, *_ in list(transaction._connections.values())}


def connections_opened_by(session: Session) -> set[Connection]:
    """Like `connections_of`, but leave out any connection to which the application has bound the session."""
    transaction = session.get_transaction()
    if transaction is None:
        return set()
    return {connection for connection, _, _, is_own in list(transaction._connections.values()) if is_own}


@contextmanager
def outside_begin_block(session: Session) -> Iterator[None]:
    """Let the block use a session whose `with session.begin()` has committed but is still being exited."""
    begin_block = session._trans_context_manager
    session._trans_context_manager = None
    try:
        yield
    finally:
        session._trans_context_manager = begin_block


def is_server_side(context: Any) -> bool:
    """Return True if the statement with this execution context uses a server-side cursor."""
    return bool(context._is_server_side)


def is_streaming(context: Any) -> bool:
    """Return True if the server-side cursor of an execution context is still open."""
    cursor = context.cursor
    if context.dialect.is_async:
        # SQLAlchemy 2.0 keeps the cursor of psycopg after closing it.
        return cursor._cursor is not None and not getattr(cursor._cursor, "closed", False)
    if context.dialect.name == "postgresql":
        return not cursor.closed
    return cursor.connection is not None  # the drivers for MySQL clear this attribute when they close a cursor


def loads_attribute(options: dict[str, Any]) -> bool:
    """
    Return True if `options`, the keyword arguments of a session's query, show that it loads an object's attribute.

    That is the case for an eager load, a lazy load and a refresh. SQLAlchemy is then in the middle of filling in an
    object, so the caller must not expire the session's objects.
    """
    execution_options = options.get("execution_options") or {}
    load_options = execution_options.get("_sa_orm_load_options")
    if "sa_top_level_orm_context" in execution_options:  # an eager load on behalf of another query
        return True
    if not load_options:
        return False
    return bool(load_options._refresh_state or load_options._lazy_loaded_from)


def expire_unchanged(session: Session) -> bool:
    """Expire the objects that have no pending changes. Return False if some were left, or a flush is in progress."""
    if session._flushing:
        return False
    for state in session.identity_map.all_states():
        if not state.modified:
            state._expire(state.dict, set())
    return not session.identity_map.check_modified()


def undo_insert(state: InstanceState[Any], session: Session | None, *, has_its_values: bool) -> None:
    """
    Correct an object whose insertion was rolled back.

    If it still has its values, it becomes transient, so that it can be added again. Otherwise it is marked as deleted,
    so that sessions refuse it. An object that is in any session other than `session` is left alone.
    """
    if state.key is None:  # it has no identity in the database, so there is nothing to correct
        return
    instance = state.obj()
    if instance is None or state.session not in (None, session):
        return
    if state.session is not None:
        state.session._expunge_states([state])
    if has_its_values and not state.expired:
        make_transient(instance)
    else:
        state._deleted = True  # commit() has expired its attributes, so a second INSERT would lack their values


def undo_change(state: InstanceState[Any], session: Session | None) -> None:
    """Expire a detached object whose update or deletion was rolled back, and return a deleted one to `session`."""
    if not state.detached or state.key is None:
        return
    state._expire(state.dict, set())
    was_deleted = state._deleted
    state._deleted = False
    if not was_deleted or session is None:
        return
    # Adding an object begins a transaction, which needs `autobegin`. And a session can hold only one object per row.
    if session.autobegin and state.key not in session.identity_map:
        session._update_impl(state)


# --- pools ------------------------------------------------------------------------------------------------


def extras_for(pool: Pool) -> ExtraConnections | None:
    """Return a source of connections beyond the limit of `pool`, with the same listeners. Return None if unlimited."""
    if not isinstance(pool, QueuePool) or pool._max_overflow < 0:  # a negative overflow means no limit
        return None
    extra = NullPool(pool._creator, dialect=pool._dialect)
    extra.dispatch = pool.dispatch
    capacity = pool.size() + pool._max_overflow
    return ExtraConnections(capacity, pool.checkedout, extra.connect, is_blocking=not pool._dialect.is_async)


def replay_checkout(pool: Pool, checkout: Any) -> None:
    """
    Call the pool's listeners as if the connection were returned and checked out again.

    A session that borrows a transaction's shared connection bypasses the pool, but still expects the listeners to set
    the connection up, for example to select a tenant. They run their SQL on `checkout`, the session's `pool.Checkout`.
    """
    record = checkout._connection_record
    state = PoolResetState(transaction_was_reset=False, terminate_only=False, asyncio_safe=True)
    pool.dispatch.reset(checkout, record, state)
    checkout.rollback()
    pool.dispatch.checkin(checkout, record)
    pool.dispatch.checkout(checkout, record, checkout)


# --- options of database transactions ---------------------------------------------------------------------


def intercept_options(dialect: Any, set_options: Callable[[Connection, dict[str, Any]], bool]) -> None:
    """
    Offer the execution options that configure database transactions, such as the isolation level, to `set_options`.

    If that function returns True, it is responsible for them, and SQLAlchemy leaves the driver's connection alone.
    """
    # SQLAlchemy calls the execution options that configure a connection *characteristics*.
    characteristics = dialect.connection_characteristics

    def intercept(original: Callable[..., None], connection: Connection, given: dict[str, Any]) -> None:
        options = {name: value for name, value in given.items() if characteristics[name].transactional}
        if "isolation_level" in options:
            options["isolation_level"] = options["isolation_level"].replace("_", " ").upper()
        # These options cannot change during a database transaction. In that case, `original` raises SQLAlchemy's error.
        if options and connection.in_transaction():
            original(connection, given)
            return
        is_accepted = set_options(connection, options)
        if not is_accepted:
            original(connection, given)
            return
        for name in given.keys() - options.keys():  # the remaining options do not concern the driver's connection
            characteristics[name].set_connection_characteristic(dialect, connection, None, given[name])

    catalogue.SQLALCHEMY_OPTIONS.wrap(dialect, lambda original: partial(intercept, original))


def isolation_level_of(engine: Engine) -> str:
    """Return the isolation level that was passed to `create_engine()`, or "" if there was none."""
    return (engine.dialect._on_connect_isolation_level or "").upper()


def apply_options(dialect: Any, pooled: Any, options: dict[str, Any]) -> None:
    """Configure a pooled connection with the options from `intercept_options`, until it returns to its pool."""
    for name, value in options.items():
        characteristic = dialect.connection_characteristics[name]
        characteristic.set_characteristic(dialect, pooled.dbapi_connection, value)
        pooled._connection_record.finalize_callback.append(partial(characteristic.reset_characteristic, dialect))


# --- opening connections ----------------------------------------------------------------------------------


class Connector(Protocol):
    """The wrappers that put a time limit on opening and checking an engine's connections."""

    def dial(self, connect: Callable[..., Any], /, **parameters: Any) -> Any:
        """Call the driver's `connect` function. This happens after the listeners of `do_connect`."""

    def create(self, creator: Callable[[], Any]) -> Any:
        """Call the application's own `creator`."""

    def watching(self, connection: Any) -> AbstractContextManager[None]:
        """Return a context manager that limits how long the pool's own statements on a DB-API connection may take."""


_connector: ContextVar[tuple[Connector, ExitStack] | None] = ContextVar("coordlib_connector", default=None)
"""The connector of the current `connecting_through` block, and a stack for the time limits that end with that block."""


@contextmanager
def connecting_through(connector: Connector) -> Iterator[None]:
    """Use `connector` for the checkouts in this block. The engine must have been passed to `intercept_connecting`."""
    with ExitStack() as stack:
        token = _connector.set((connector, stack))
        stack.callback(_connector.reset, token)
        yield


def has_custom_connections(engine: Engine) -> bool:
    """Return True if the application's own code takes part in opening the engine's connections."""
    pool = engine.pool
    functions = [pool._creator, *pool.dispatch.connect, *pool.dispatch.checkout, *engine.dialect.dispatch.do_connect]
    return not all(getattr(function, "__module__", "").startswith("sqlalchemy.") for function in functions)


def connect_outside_pool(engine: Engine) -> Any:
    """Open a DB-API connection with the engine's settings and `connect` listeners."""
    pool = NullPool(engine.pool._creator, dialect=engine.dialect)
    for listener in list(engine.pool.dispatch.connect):
        # Skip the listener that initialises the dialect, which runs only once. While it was running here, the
        # application's first session would skip it, and use a dialect that is not yet initialised.
        if not getattr(listener, "__qualname__", "").startswith("only_once."):
            event.listen(pool, "connect", partial(listener))
    pooled = pool.connect()
    pooled.detach()
    return pooled.dbapi_connection


def intercept_connecting(engine: Engine) -> None:
    """Install the hooks for `connecting_through`, which have no effect outside such a block."""
    if not catalogue.SQLALCHEMY_CREATOR.fits(engine.pool):
        return
    dialect: Dialect = engine.dialect
    original_connect = dialect.connect
    original_ping = dialect.do_ping
    original_create = engine.pool._invoke_creator

    def connect(*arguments: Any, **parameters: Any) -> Any:
        if (current := _connector.get()) is None:
            return original_connect(*arguments, **parameters)
        connector, stack = current
        connection = connector.dial(partial(original_connect, *arguments), **parameters)
        # The dialect and the listeners run their set-up statements next, so keep the time limit until the block ends.
        stack.enter_context(connector.watching(connection))
        return connection

    def do_ping(connection: Any, *arguments: Any, **options: Any) -> bool:
        if (current := _connector.get()) is None:
            return original_ping(connection, *arguments, **options)
        connector, _stack = current
        with connector.watching(connection):
            return original_ping(connection, *arguments, **options)

    def create(connection_record: Any) -> Any:  # the pool requires this parameter name
        if (current := _connector.get()) is None:
            return original_create(connection_record)
        connector, stack = current
        connection = connector.create(partial(original_create, connection_record))
        stack.enter_context(connector.watching(connection))
        return connection

    catalogue.SQLALCHEMY_DIAL.apply(dialect, connect)
    catalogue.SQLALCHEMY_PING.apply(dialect, do_ping)
    # SQLAlchemy's default creator calls `dialect.connect`, which is patched above. The application's own does not.
    has_own_creator = getattr(engine.pool._creator, "__module__", "") != "sqlalchemy.engine.create"
    if has_own_creator:
        catalogue.SQLALCHEMY_CREATOR.apply(engine.pool, create)


# --- asynchronous engines ---------------------------------------------------------------------------------


def can_block(engine: Engine) -> bool:
    """
    Return True if the caller can use the engine's blocking interface.

    With an asynchronous engine, that interface works only inside `greenlet_spawn`, whose greenlet has a parent.
    """
    if not engine.dialect.is_async:
        return True
    from greenlet import getcurrent  # only asynchronous engines need this package

    return getcurrent().parent is not None


# In these two functions, `adapted` is SQLAlchemy's DB-API wrapper around a connection of asyncpg.


def begin_asyncpg(adapted: Any) -> Any:
    """Return an awaitable that begins a transaction at the engine's isolation level, as the first statement would."""
    return adapted._start_transaction()


def raise_as_dbapi_error(adapted: Any, error: Exception) -> None:
    """Raise the DB-API exception that a cursor would raise for one of asyncpg's errors."""
    adapted._handle_exception(error)
