"""
The SQLAlchemy sessions of a request, for the background tasks that run after it.

In a plain request, the tasks run before a dependency commits and closes its session. Unlike a closed file, a closed
session raises no error. It would ignore changes to its former objects, and would write without the request's tenant.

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
from coordlib.sql.statements import UNKNOWN_SETTING

__all__ = ["RequestSession"]

_registries: Final[WeakKeyDictionary[Session, ScopedRegistry[Any] | None]] = WeakKeyDictionary()
"""The sessions that are being watched, each with the `scoped_session` that has removed it, if any."""


class _Tenant(NamedTuple):
    """The state that a session loses with its connection. `settings` is None if they could not be read."""

    schemas: Any
    settings: dict[str, str] | None


class RequestSession:
    """A session that a dependency is about to close. Call `watch` at the point where the tasks would have run."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._async_session = async_session(session)
        self._objects = list(session)
        self._identity_map = session.identity_map  # close() replaces it
        self._tenants: dict[Engine, _Tenant] = {}
        self._registry: ScopedRegistry[Any] | None = None
        self._was_committed = False

    async def watch(self) -> None:
        catalogue.SESSION_REMOVE.install(_wrap_clear)
        if connections := connections_of(self._session):
            await self._call(lambda _: self._tenants.update({each.engine: _tenant_of(each) for each in connections}))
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
        """Give the session its objects and its tenant back for the block, and then end it as the request did."""
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._call, Session.close)
            event.listen(self._session, "after_begin", self._select_tenant)
            stack.callback(event.remove, self._session, "after_begin", self._select_tenant)
            if self._registry is not None and not self._registry.has():
                self._registry.set(self._async_session or self._session)
                stack.callback(self._registry.clear)
            for each in self._objects:
                if instance_state(each).detached:
                    with suppress(InvalidRequestError):  # the object was deleted, or the session cannot be reused
                        self._session.add(each)
            yield
            if self._was_committed and self._session.in_transaction():
                await self._call(Session.commit)

    def _select_tenant(self, session: Session, transaction: object, connection: Connection) -> None:
        if (tenant := self._tenants.get(connection.engine)) is None:
            return
        if tenant.settings is None:
            connection.invalidate()  # in case the task catches the error
            raise UsageError(
                "this background task runs after its request has closed the session, whose connection may have had "
                "settings that coordlib cannot restore. Open and configure a new session in the task"
            )
        del self._tenants[connection.engine]  # as in a plain request, it lasts until the next commit
        if tenant.schemas:
            connection.execution_options(schema_translate_map=tenant.schemas)
        if tenant.settings:
            connection.execute(select(*(func.set_config(*each, True) for each in tenant.settings.items())))

    async def _call(self, method: Callable[[Session], None]) -> None:
        if self._async_session is None:
            await run_in_threadpool(method, self._session)
        else:
            await self._async_session.run_sync(method)


def _tenant_of(connection: Connection) -> _Tenant:
    schemas = connection.get_execution_options().get("schema_translate_map")
    checkout = checkout_of(connection)
    if checkout is None:
        return _Tenant(schemas, {})
    if connection.dialect.name == "postgresql" and checkout.has_work and UNKNOWN_SETTING not in checkout.setting_names:
        names = sorted({"search_path", "role", *checkout.setting_names})
        with suppress(SQLAlchemyError, UsageError):
            values = connection.execute(select(*(func.current_setting(name, True) for name in names))).one()
            return _Tenant(schemas, dict(zip(names, values, strict=True)))
    return _Tenant(schemas, None if checkout.setting_names else {})


def _wrap_clear(clear: Function) -> Function:
    def note_and_clear(registry: ScopedRegistry[Any], /, *arguments: Any, **options: Any) -> None:
        if _registries and registry.has():
            session = getattr(registry(), "sync_session", registry())
            if session in _registries:
                _registries[session] = registry
        clear(registry, *arguments, **options)

    return note_and_clear
