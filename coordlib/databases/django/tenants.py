"""
Giving a hook the tenant that was selected on Django's connection when the hook was registered.

The initiator runs its hooks on the same connection. A callee runs them on another thread, and therefore on another
connection. Without this module, such a hook could work on the wrong tenant's data.

The tenant may be an attribute of Django's connection, as in django-tenants. It may also be one of PostgreSQL's
*settings*: the search path, the role, or a variable for row-level security. `SettingsRecorder` reads those settings
during the transaction, and `capture_tenant` applies both kinds to the hook. The `Django` resource calls both.

Three objects stand for one connection: coordlib's `Connection`, Django's *wrapper*, and the *driver*'s own connection.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple

from coordlib.databases.django.internals import Connection
from coordlib.databases.django.provisional import ProvisionalCommits
from coordlib.databases.postgresql.connection import TransactionStatus
from coordlib.frameworks import HookContext
from coordlib.sql.statements import Impact, Statement

# isort: split
from django.core.cache import caches
from django.db.backends.signals import connection_created

__all__ = ["SettingsRecorder", "capture_tenant"]

Settings = dict[str, str | None]
"""The values of PostgreSQL's settings by name. None stands for a custom variable that has never been set."""

_READ: Final = "SELECT name, current_setting(name, true) FROM unnest(%s::text[]) AS name"
_WRITE: Final = "SELECT set_config(name, value, false) FROM unnest(%s::text[], %s::text[]) AS settings (name, value)"
_CUSTOM_NAME: Final = re.compile(r"\w+(\.\w+)+")  # an application's own variable, such as app.tenant_id
_MAY_SET: Final = Impact.SETS | Impact.UNDOES | Impact.MAY_WRITE  # the kinds of statement that can change a setting


class SettingsRecorder:
    """
    The record of a connection's PostgreSQL settings at the moments when one transaction registered its hooks.

    Reading them for each hook would cost a query each time. So `snapshot` returns an empty dictionary, which all hooks
    share until it is filled in. `before` fills it in just before a statement that may change a setting, and `finish`
    does so at the end of the transaction's work. Either way, the settings are still those that the hooks were
    registered with.
    """

    def __init__(self, connection: Connection, commits: ProvisionalCommits, *, is_callee: bool) -> None:
        self._connection = connection
        self._commits = commits
        # A callee's hooks run on another connection, so they always need the settings. An initiator's hooks run on this
        # connection, so they only need them once a statement has changed a setting for the rest of the session.
        self._hooks_need_settings = is_callee
        # The settings to read. The server cannot list custom variables, so `before` adds them as they are set.
        self._names = {"search_path", "role", "timezone"}
        self._unfilled_snapshot: Settings | None = None  # the dictionary that `snapshot` last returned
        self._is_essential = False  # whether one of its hooks must not run with other settings

    @property
    def is_pending(self) -> bool:
        """Whether a snapshot still has to be filled in."""
        return self._unfilled_snapshot is not None and self._hooks_need_settings

    def snapshot(self, *, is_essential: bool) -> Settings:
        """
        Return a dictionary that will contain the present settings, if they are needed, once `finish` has run.

        If `is_essential`, the transaction is refused if a hidden local setting keeps them from being known.
        """
        if self._unfilled_snapshot is None:
            self._unfilled_snapshot = {}
            self._is_essential = False
        self._is_essential |= is_essential
        return self._unfilled_snapshot

    def read_with_local_values(self) -> Settings:
        """Return the present settings if the open block may have selected a tenant locally, and otherwise none."""
        names = self._commits.local_tenant_names()
        if not names:
            return {}
        names.update(self._names, filter(_CUSTOM_NAME.fullmatch, self._commits.hidden_session_names()))
        with self._connection.internal_use():
            settings = _read_settings(self._connection.driver_connection, names)
        return {name: value for name, value in settings.items() if value is not None}

    def before(self, statement: Statement) -> None:
        """Fill in the snapshot if `statement` may change a setting, and note the custom variables that it sets."""
        if statement.impact & Impact.SETS_SESSION:
            self._hooks_need_settings = True
        if statement.impact & _MAY_SET:
            self._fill_snapshot()
        for setting in statement.settings:
            if setting.is_local:
                continue  # it ends with the transaction, so a hook would not see it anyway
            # In `set_config(lower(%s), %s, false)`, for example, the name is not known, so try every parameter.
            names = [setting.name] if setting.name else self._parameters()
            self._names.update(name for name in names if isinstance(name, str) and _CUSTOM_NAME.fullmatch(name))

    def _parameters(self) -> Iterable[object]:
        parameters = self._connection.parameters
        if isinstance(parameters, Mapping):
            return parameters.values()
        return parameters if isinstance(parameters, list | tuple) else ()

    def finish(self) -> None:
        """Fill in the snapshot if the hooks need it, and stop sharing it with later hooks. This may run a query."""
        self._fill_snapshot()
        self._unfilled_snapshot = None

    def _fill_snapshot(self) -> None:
        connection = self._connection
        driver = connection.driver_connection
        snapshot = self._unfilled_snapshot
        if snapshot is None or not self._hooks_need_settings:
            return
        if connection.wrapper.vendor != "postgresql" or driver is None:
            return
        if driver.info.transaction_status != TransactionStatus.INTRANS:
            return  # the query needs a transaction that is open and has not failed
        self._unfilled_snapshot = None
        with connection.internal_use():
            self._names.update(filter(_CUSTOM_NAME.fullmatch, self._commits.hidden_session_names()))
            if self._is_essential:
                self._commits.check_hook(self._names)
            # A hook runs after its block has committed, and therefore without that block's local settings.
            settings = _read_settings(driver, self._names) | self._commits.values_after_block(self._names)
        snapshot.update({name: value for name, value in settings.items() if value is not None})


def capture_tenant(connection: Connection, settings: Settings) -> HookContext:
    """
    Record the present tenant of `connection`, and return a function that makes a context manager for the hook.

    That context manager selects the tenant and `settings`. The dictionary `settings` may be filled in after this call.
    """
    return partial(_selecting_tenant, connection.wrapper, _tenant_of(connection.wrapper), settings)


class _Tenant(NamedTuple):
    """The arguments for `set_tenant` in django-tenants."""

    tenant: object
    include_public_schema: bool


def _tenant_of(wrapper: Any) -> _Tenant | None:
    return _Tenant(wrapper.tenant, wrapper.include_public_schema) if hasattr(wrapper, "set_tenant") else None


@contextmanager
def _selecting_tenant(original_wrapper: Any, tenant: _Tenant | None, settings: Settings) -> Iterator[None]:
    """Select `tenant` and `settings` for a block, on this thread's connection to the database of `original_wrapper`."""
    if asyncio._get_running_loop() is not None:  # a coroutine has no connection of its own
        yield
        return
    wrapper = Connection.peek(original_wrapper.alias).wrapper
    with ExitStack() as undo:
        if wrapper is not original_wrapper:  # this is another thread
            _drop_inherited_caches()
        if tenant is not None:
            undo.callback(wrapper.set_tenant, wrapper.tenant, wrapper.include_public_schema)
            wrapper.set_tenant(*tenant)
        if settings:
            _apply_when_connected(wrapper, settings, undo)
        yield


def _apply_when_connected(wrapper: Any, settings: Settings, undo: ExitStack) -> None:
    """Apply `settings` as soon as `wrapper` is open. Most hooks never use the database, so this does not connect."""
    to_restore: Settings = {}  # the earlier value of each setting that `apply` changes

    def apply(connection: Any, **_: object) -> None:
        if connection is wrapper:  # the signal is also sent for other connections
            current = _read_settings(wrapper.connection, settings)
            to_restore.update({name: value for name, value in current.items() if value != settings[name]})
            _write_settings(wrapper, {name: settings[name] for name in to_restore})

    undo.callback(_write_settings, wrapper, to_restore)  # a request may get the connection next
    undo.callback(connection_created.disconnect, apply)
    connection_created.connect(apply)
    if wrapper.connection is not None:
        apply(wrapper)


def _drop_inherited_caches() -> None:
    """Make Django create new cache clients. Those in the context variables belong to the request's thread."""
    for alias in caches:
        with suppress(AttributeError):
            del caches[alias]


def _read_settings(driver: Any, names: Iterable[str]) -> Settings:
    with driver.cursor() as cursor:
        cursor.execute(_READ, [sorted(names)])
        return dict(cursor.fetchall())


def _write_settings(wrapper: Any, settings: Settings) -> None:
    if settings and wrapper.connection is not None:
        with wrapper.connection.cursor() as cursor:
            cursor.execute(_WRITE, [list(settings), list(settings.values())])
