"""
Reopening the SQLAlchemy sessions of a request for the background tasks that run after it.

A FastAPI dependency with `yield` typically commits and closes its session at the end of the request. In a *plain*
request, which has no coordlib transaction, the background tasks have run by then. In a transaction they must wait for
its commit, so the module `starlette` may run them after the request, where they would find the session closed.

Unlike a closed file, a closed session raises no error. It would ignore changes to its former objects, and would write
without the request's tenant, which the request has selected with a schema map and the database settings of its
connection. So we record the objects and the tenant, and restore them for the tasks.

Invariant: a task finds the session as the handler left it, or gets `UsageError` from its first statement.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from sqlalchemy import event, func, select
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import InvalidRequestError, SQLAlchemyError
from sqlalchemy.ext.asyncio import async_session
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.util import ScopedRegistry
from starlette.concurrency import run_in_threadpool

from coordlib.databases.sqlalchemy import catalogue
from coordlib.databases.sqlalchemy.internals import connections_of
from coordlib.databases.sqlalchemy.pool import checkout_of
from coordlib.errors import UsageError
from coordlib.patches import Function
from coordlib.sql.settings import UNKNOWN_SETTING

__all__ = ["RequestSession"]

_registries: Final[WeakKeyDictionary[Session, ScopedRegistry[Any] | None]] = WeakKeyDictionary()
"""
The sessions between `RequestSession.watch` and `end_request`.

A *registry* is where a `scoped_session` keeps its current session. The value is the registry from which the request has
removed the session, or None if it has not done so.
"""


class _Tenant(NamedTuple):
    """The state that a session loses with its connection."""

    schemas: Any  # the execution option `schema_translate_map`
    settings: dict[str, str]  # such as "search_path"
    has_unknown_settings: bool = False  # whether the request has changed settings that could not be read


class RequestSession:
    """
    A session that a dependency is about to close.

    Call `watch` at the point where the tasks would have run, and `end_request` when the application has returned. If
    the session has been closed by then, run the tasks in `reopened`.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._async_session = async_session(session)  # the AsyncSession that wraps it, if any
        self._objects = list(session)
        self._identity_map = session.identity_map  # close() replaces this object, which is how we detect a close
        self._tenants: dict[Engine, _Tenant] = {}
        self._registry: ScopedRegistry[Any] | None = None
        self._was_committed = False

    async def watch(self) -> None:
        """Record the session's tenants, and start to notice whether the request commits or removes the session."""
        catalogue.SESSION_REMOVE.install(_wrap_clear)
        connections = connections_of(self._session)

        def record_tenants(_: Session) -> None:
            self._tenants = {connection.engine: _tenant_of(connection) for connection in connections}

        if connections:
            await self._call(record_tenants)
        _registries[self._session] = None
        event.listen(self._session, "before_commit", self._note_commit)

    def _note_commit(self, _: Session) -> None:
        self._was_committed = True

    def end_request(self) -> bool:
        """Stop watching the session, and return True if the request has closed it."""
        event.remove(self._session, "before_commit", self._note_commit)
        self._registry = _registries.pop(self._session, None)
        return self._session.identity_map is not self._identity_map

    @asynccontextmanager
    async def reopened(self) -> AsyncIterator[None]:
        """Give the session its objects and its tenant back for the block, and close it again afterwards."""
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._call, Session.close)
            event.listen(self._session, "after_begin", self._select_tenant)
            stack.callback(event.remove, self._session, "after_begin", self._select_tenant)
            # Put the session back into the `scoped_session` from which the request has removed it.
            if self._registry is not None and not self._registry.has():
                self._registry.set(self._async_session or self._session)
                stack.callback(self._registry.clear)
            self._add_former_objects()
            yield
            # The request committed the session at its end. In a plain request, that would include the tasks' writes.
            if self._was_committed and self._session.in_transaction():
                await self._call(Session.commit)

    def _add_former_objects(self) -> None:
        for instance in self._objects:
            if instance_state(instance).detached:
                with suppress(InvalidRequestError):  # the object was deleted, or the session cannot be reused
                    self._session.add(instance)

    def _select_tenant(self, session: Session, transaction: object, connection: Connection) -> None:
        """Restore the recorded tenant on a connection that the reopened session has begun to use."""
        tenant = self._tenants.get(connection.engine)
        if tenant is None:
            return
        if tenant.has_unknown_settings:
            connection.invalidate()  # so that a task that catches the error cannot continue without its tenant
            raise UsageError(
                "this background task runs after its request has closed the session, whose connection may have had "
                "settings that coordlib cannot restore. Open and configure a new session in the task"
            )
        # Restore the tenant only for the session's first database transaction. In a plain request, the task would also
        # lose the tenant at a commit.
        del self._tenants[connection.engine]
        if tenant.schemas:
            connection.execution_options(schema_translate_map=tenant.schemas)
        if tenant.settings:
            is_local = True  # as with SET LOCAL
            assignments = [func.set_config(name, value, is_local) for name, value in tenant.settings.items()]
            connection.execute(select(*assignments))

    async def _call(self, method: Callable[[Session], None]) -> None:
        """Call `method` with the session, without blocking the event loop."""
        if self._async_session is None:
            await run_in_threadpool(method, self._session)
        else:
            await self._async_session.run_sync(method)


def _tenant_of(connection: Connection) -> _Tenant:
    """Return the tenant that is selected on `connection`. This may run a query."""
    schemas = connection.get_execution_options().get("schema_translate_map")
    checkout = checkout_of(connection)  # coordlib's wrapper of a pooled connection, which notes changes to settings
    if checkout is None:
        return _Tenant(schemas, settings={})
    is_postgresql = connection.dialect.name == "postgresql"
    # A statement such as `SELECT f()` may change a setting without naming it.
    knows_all_names = UNKNOWN_SETTING not in checkout.setting_names
    if is_postgresql and checkout.has_unfinished_work and knows_all_names:
        names = sorted({"search_path", "role", *checkout.setting_names})
        with suppress(SQLAlchemyError, UsageError):
            return _Tenant(schemas, _read_settings(connection, names))
    # The settings were not read, or the query failed.
    return _Tenant(schemas, settings={}, has_unknown_settings=bool(checkout.setting_names))


def _read_settings(connection: Connection, names: list[str]) -> dict[str, str]:
    missing_ok = True
    query = select(*(func.current_setting(name, missing_ok) for name in names))
    values = connection.execute(query).one()
    return dict(zip(names, values, strict=True))


def _wrap_clear(clear: Function) -> Function:
    """Wrap the method behind `scoped_session.remove()`, to note which registry a watched session is removed from."""

    def note_and_clear(registry: ScopedRegistry[Any], /, *arguments: Any, **options: Any) -> None:
        if _registries and registry.has():
            session = getattr(registry(), "sync_session", registry())  # it may be an AsyncSession
            if session in _registries:
                _registries[session] = registry
        clear(registry, *arguments, **options)

    return note_and_clear
