"""Django's ORM, on PostgreSQL (psycopg 3) and MariaDB (PyMySQL).

Django gives each thread a connection. A transaction may move between threads, and may outlive its request. So this module
replaces the lookup `connections[alias]`: inside of a transaction it returns the connection of the branch, and the first
lookup begins the branch.

A branch borrows the thread's connection, and marks it as being in an `atomic()` block. Django then makes savepoints for
inner blocks, refuses commits, and collects the hooks of `on_commit`. If the thread needs its connection before the branch
is done with it, the thread gets a new one.

PostgreSQL frees the connection at the vote. On MariaDB a prepared branch keeps it until the outcome is known.
"""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, TypeVar
from weakref import WeakSet

from coordlib.errors import ConfigError, UsageError
from coordlib.txn.branches import BranchFailed, Enlistable, Finish, PreparedBranch, Vote
from coordlib.txn.gtid import text_of
from coordlib.txn.resources.common import (
    CONNECT_S,
    HAS_ENDED,
    IdleConnections,
    Phase,
    ResourceBase,
    error_of,
    missing_driver,
)

try:
    from django import db
except ImportError as exc:  # pragma: no cover - the test environment has it
    raise missing_driver(__name__, "Django", "django") from exc
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.utils import ConnectionHandler
from django.utils.connection import BaseConnectionHandler

__all__ = ["Django", "DjangoBranch", "SavepointBranch", "aliases_of"]

T = TypeVar("T")

_READS: Final = re.compile(
    r"[\s(]*(?:SELECT(?!.*\bFOR (?:NO KEY )?UPDATE\b)|SAVEPOINT|RELEASE)\b", re.IGNORECASE | re.DOTALL
)

# Attributes that this module sets on Django's connections.
_IS_TAKEN: Final = "_coordlib_is_taken"  # only its branch may use it
_CLAIM: Final = (
    "_coordlib_claim"  # its thread still refers to it; the branch and the thread race to remove this
)
_WRITTEN_IN: Final = "_coordlib_written_in"  # the last outermost `atomic()` that may have written

_attached: WeakSet[Django] = WeakSet()
_may_enlist: ContextVar[bool] = ContextVar("coordlib_may_enlist", default=True)


class Django(ResourceBase, Enlistable[BaseDatabaseWrapper, BaseDatabaseWrapper]):
    """
    A database of Django's `DATABASES` as a resource. Once it is registered, the ORM takes part in each transaction by itself.

    The server's settings are checked at the first use, so that an application starts without its database.

    Args:
        name: The same in every process that reaches this database, and another one for every other database of the cluster.
            The default is "alias:NAME@HOST:PORT", without the parts that are not set.
        alias: Its key in `DATABASES`.
        is_durable: As for `PostgreSQL` and `MariaDB`.
        has_markers: As for `MariaDB`.

    Raises:
        ConfigError: There is no such alias.
    """

    def __init__(
        self,
        name: str | None = None,
        *,
        alias: str = "default",
        is_durable: bool = True,
        has_markers: bool = True,
    ) -> None:
        if alias not in db.connections.settings:
            raise ConfigError(f"DATABASES has no alias {alias!r}")
        self.alias = alias
        super().__init__(name or _default_name(alias, self._settings))
        self._current: Callable[[], Any] = lambda: None
        self._is_in_any: Callable[[], bool] = lambda: False
        self._adapter = self._make_adapter(is_durable, has_markers)
        self._opened: tuple[bytes, str] | None = None  # the cluster and database of the adapter
        self._idle: IdleConnections[Any] = IdleConnections(8, _close)  # connections without a thread

    @property
    def _settings(self) -> dict[str, Any]:
        settings: dict[str, Any] = db.connections.settings[self.alias]
        return settings

    @property
    def _is_test_database(self) -> bool:
        """Django drops it after the tests, which fails while anybody is connected."""
        name = str(self._settings["NAME"])
        return name.startswith("test_") or name == self._settings["TEST"]["NAME"]

    def _make_adapter(self, is_durable: bool, has_markers: bool) -> Any:
        """None if the database cannot take part."""
        driver = getattr(db.connections.create_connection(self.alias), "Database", None)
        match getattr(driver, "__name__", None):
            case "psycopg":
                from coordlib.txn.resources.postgresql import PostgreSQL

                return PostgreSQL(self.name, connect=self._connect, is_durable=is_durable)
            case "pymysql":
                from coordlib.txn.resources.mariadb import MariaDB

                return MariaDB(
                    self.name, connect=self._connect, is_durable=is_durable, has_markers=has_markers
                )
        return None

    def _connect(self) -> Any:
        """A connection of the driver for the adapter. Not from Django's pool: that may wait for the branch that it must end."""
        wrapper = db.connections.create_connection(self.alias)
        parameters = {"connect_timeout": CONNECT_S, **wrapper.get_connection_params()}
        connection = wrapper.Database.connect(**parameters)
        if role := self._settings["OPTIONS"].get("assume_role"):  # it owns the prepared transactions
            connection.execute("SELECT set_config('role', %s, false)", [role])
            connection.commit()
        return connection

    @contextmanager
    def _open_adapter(self) -> Iterator[Any]:
        """
        Raises:
            ConfigError: The database cannot take part.
        """
        if self._adapter is None:
            raise ConfigError(
                f"the database {self.alias!r} cannot take part in a transaction: that needs PostgreSQL with psycopg 3, or "
                "MariaDB with pymysql.install_as_MySQLdb(). To use it outside of transactions, list only the other aliases "
                "in the setting COORDLIB_DATABASES"
            )
        try:
            if self._opened != (wanted := (self.cluster, self._settings["NAME"])):  # tests change the name
                self._adapter.close()
                self._adapter.open(self.cluster)
                self._opened = wanted
            yield self._adapter
        finally:
            if self._is_test_database:
                self._adapter.close()

    def attach(self, current: Callable[[], Any], is_in_any: Callable[[], bool]) -> None:
        """
        Let the ORM take part in the transactions of a handle. `current` returns the caller's transaction, or None.

        `is_in_any` tells whether the caller is in a transaction of any handle.

        Raises:
            UsageError: The handle has another resource for this alias.
        """
        if self not in _attached and self.alias in aliases_of(current):
            raise UsageError(f"the database {self.alias!r} is registered already")
        self._current, self._is_in_any = current, is_in_any
        _attached.add(self)
        ConnectionHandler.__getitem__ = _look_up
        ConnectionHandler.all = _look_up_all

    def open(self, cluster: bytes) -> None:
        self._cluster = cluster

    def close(self) -> None:
        """Close the idle connections. The ORM no longer takes part in transactions."""
        _attached.discard(self)
        self._idle.clear()
        if self._adapter is not None:
            self._adapter.close()

    def is_conflict(self, error: BaseException) -> bool:
        """See `PostgreSQL.is_conflict` and `MariaDB.is_conflict`."""
        return self._adapter is not None and bool(self._adapter.is_conflict(error))

    def begin(
        self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]
    ) -> DjangoBranch | SavepointBranch:
        """
        Begin a branch, if possible on the connection of this thread.

        Raises:
            UsageError: The ORM would not find the transaction, or an `atomic()` block is around it.
            ConfigError: The database cannot take part.
            django.db.Error: It cannot be reached.
        """
        if getattr(self._current(), "gtid", None) != gtid:
            raise UsageError(
                "Django's ORM takes part only in the current transaction: enlist it in the thread or task that runs the block"
            )
        with _not_enlisting():
            own = _own(self.alias)
            if own.atomic_blocks and own.atomic_blocks[0]._from_testcase:
                return SavepointBranch(self, own, bqual)
            with own.wrap_database_errors, self._open_adapter() as adapter:
                wrapper = self._choose(own)
                branch = DjangoBranch(self, wrapper, gtid)
                branch.begin(lambda connection: adapter.enlist(connection, gtid, bqual, remaining_s))
        if wrapper is own:
            vars(own)[_CLAIM] = True
        return branch

    def _choose(self, own: Any) -> Any:
        """The connection for a new branch."""
        if own.in_atomic_block:
            raise UsageError(
                f"an atomic() block of {self.alias!r} is around this transaction, and they cannot commit together: "
                "begin the transaction first. With ATOMIC_REQUESTS, decorate the view with @transaction.non_atomic_requests"
            )
        if own.connection is not None:
            if not own.autocommit:
                raise UsageError(f"autocommit of {self.alias!r} is off: turn it on before the transaction")
            return own
        if (idle := self._idle.take()) is not None:
            idle.close_if_unusable_or_obsolete()
            return idle
        return own

    def _keep(self, wrapper: Any) -> None:
        """Take a connection that belongs to no thread. CONN_MAX_AGE says how long it stays open."""
        wrapper.close_if_unusable_or_obsolete()
        if wrapper.connection is None or self._is_test_database:
            _close(wrapper)
        else:
            self._idle.give(wrapper)

    def prepared(self) -> list[PreparedBranch]:
        if self._adapter is None:
            return []
        with self._open_adapter() as adapter:
            return list(adapter.prepared())

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        with self._open_adapter() as adapter:
            finish: Finish = adapter.finish(branch, commit)
        return finish


class DjangoBranch:
    """
    A branch on one of Django's connections.

    Attributes:
        connection: The one that `connections[alias]` returns inside of the transaction.
    """

    def __init__(self, resource: Django, connection: Any, gtid: bytes) -> None:
        self.resource = resource
        self.connection = connection
        self._gtid = gtid
        self._branch: Any = None  # the adapter's
        self._thread = threading.current_thread()
        self._was_connected = connection.connection is not None
        self._has_connection = False

    def __repr__(self) -> str:
        return f"<branch of {text_of(self._gtid)} in {self.resource.name!r}>"

    @property
    def bqual(self) -> bytes:
        bqual: bytes = self._branch.bqual
        return bqual

    def begin(self, enlist: Callable[[Any], Any]) -> None:
        """Take the connection. `enlist` begins the adapter's branch on the driver's connection."""
        wrapper = self.connection
        wrapper.inc_thread_sharing()
        for is_last_attempt in (not self._was_connected, True):
            try:
                with wrapper.wrap_database_errors:
                    wrapper.set_autocommit(False)
                    self._branch = enlist(wrapper.connection)
                break
            except BaseException as error:
                _close(wrapper)
                # The server may have closed a persistent connection.
                if is_last_attempt or not isinstance(error, db.Error):
                    wrapper.dec_thread_sharing()
                    raise
        wrapper.in_atomic_block = wrapper.commit_on_exit = True
        wrapper.atomic_blocks = [db.transaction.atomic(wrapper.alias)]
        wrapper.needs_rollback, wrapper.rollback_exc = False, None
        vars(wrapper)[_IS_TAKEN] = self._has_connection = True

    def _release(self) -> None:
        """Give the connection back, outside of any block. Idempotent."""
        wrapper = self.connection
        if not self._has_connection:
            return
        self._has_connection = wrapper.in_atomic_block = wrapper.needs_rollback = False
        wrapper.atomic_blocks, wrapper.savepoint_ids, wrapper.run_on_commit = [], [], []
        if wrapper.closed_in_transaction:
            wrapper.connection = None
        else:
            try:
                wrapper.set_autocommit(wrapper.settings_dict["AUTOCOMMIT"])
                if not self._was_connected:  # the thread may serve no request, whose end would do this
                    wrapper.close_if_unusable_or_obsolete()
            except db.Error:
                _close(wrapper)
        vars(wrapper)[_IS_TAKEN] = False
        if vars(wrapper).pop(_CLAIM, False):
            wrapper.dec_thread_sharing()
        else:
            vars(wrapper)[_IS_TAKEN] = True
            self.resource._keep(wrapper)

    # -- called by commit

    @property
    def needs_flush(self) -> bool:
        return self._has_connection and bool(self.connection.run_on_commit)

    def flush(self) -> None:
        """Move Django's hooks to the transaction. Django has dropped those of savepoints that were rolled back."""
        hooks, self.connection.run_on_commit = self.connection.run_on_commit, []
        for _, hook, _ in hooks:
            self.resource._current().on_commit(partial(_call_hook, hook, self._thread))

    def has_snapshot(self) -> bool:
        return bool(self._branch.has_snapshot())

    def prepare(self) -> Vote:
        vote: Vote = self._vote(self._branch.prepare)
        if vote is Vote.YES and hasattr(self._branch, "detach"):
            self._branch.detach()
            self._release()
        return vote

    def commit_one_phase(self) -> None:
        self._vote(self._branch.commit_one_phase)

    def commit(self) -> None:
        self._call(self._branch.commit)

    def rollback(self) -> None:
        self._call(self._branch.rollback)

    def _vote(self, vote: Callable[[], T]) -> T:
        wrapper = self.connection
        if wrapper.needs_rollback or wrapper.savepoint_ids:
            cause = wrapper.rollback_exc
            why = cause or "set_rollback(True) or close() was called, or an atomic() block has not ended"
            self.rollback()
            raise BranchFailed(f"the branch in {self.resource.name!r} was rolled back: {why}") from cause
        try:
            return self._call(vote)
        except BranchFailed as failed:
            # Django's foreign keys are checked at the commit.
            if wrapper.vendor == "postgresql" and (
                found := error_of(wrapper.Database.IntegrityError, failed)
            ):
                failed.for_caller = db.IntegrityError(*found.args)
                failed.for_caller.__cause__ = found
            raise

    def _call(self, method: Callable[[], T]) -> T:
        """Call a method of the adapter's branch, which may end it."""
        try:
            return method()
        finally:
            if self._branch.phase is Phase.ENDED:
                self._release()


class SavepointBranch:
    """A branch in a test of Django's `TestCase`, which rolls everything back at its end. So a savepoint is enough."""

    def __init__(self, resource: Django, connection: Any, bqual: bytes) -> None:
        self.resource = resource
        self.connection = connection
        self.bqual = bqual
        self._hook_count = len(connection.run_on_commit)
        self._savepoint = connection.savepoint()
        connection.inc_thread_sharing()

    def prepare(self) -> Vote:
        if self.connection.needs_rollback:
            self.rollback()
            raise BranchFailed(f"the branch in {self.resource.name!r} was marked for rollback")
        return Vote.YES

    def commit_one_phase(self) -> None:
        self.prepare()
        self.commit()

    def commit(self) -> None:
        if self._savepoint is not None:
            self._savepoint = None
            self.connection.dec_thread_sharing()

    def rollback(self) -> None:
        if self._savepoint is not None:
            self.connection.needs_rollback = False
            del self.connection.run_on_commit[self._hook_count :]
            with _not_enlisting():
                self.connection.savepoint_rollback(self._savepoint)
            self.commit()


def _default_name(alias: str, settings: dict[str, Any]) -> str:
    parts = {"NAME": ":", "HOST": "@", "PORT": ":"}
    return alias + "".join(f"{mark}{settings[key]}" for key, mark in parts.items() if settings[key])


def _close(wrapper: Any) -> None:
    with suppress(db.Error):  # it is closed already
        wrapper.close()


def _call_hook(hook: Callable[[], object], thread: threading.Thread) -> Any:
    """Call a hook of Django. It may use the ORM, so not in an event loop."""
    if asyncio._get_running_loop() is not None:
        return asyncio.to_thread(_call_hook, hook, thread)
    try:
        hook()
    finally:
        if threading.current_thread() is not thread:  # no request ends here, and closes the connections
            for alias in db.connections:
                _close(_own(alias))
    return None


# --- the lookup of connections ----------------------------------------------------------------------------


def aliases_of(current: Callable[[], Any]) -> set[str]:
    """The aliases that are registered with a handle. See `Django.attach`."""
    return {resource.alias for resource in list(_attached) if resource._current == current}


@contextmanager
def _not_enlisting() -> Iterator[None]:
    token = _may_enlist.set(False)
    try:
        yield
    finally:
        _may_enlist.reset(token)


def _look_up(handler: Any, alias: str) -> Any:
    """`connections[alias]`."""
    if handler is not db.connections:
        return BaseConnectionHandler.__getitem__(handler, alias)
    return _enlisted(alias) or _own(alias)


def _look_up_all(handler: Any, initialized_only: bool = False) -> Any:
    """`connections.all()`, which begins no branches."""
    with _not_enlisting():
        return BaseConnectionHandler.all(handler, initialized_only)


def _enlisted(alias: str) -> Any:
    """The connection of the caller's transaction, or None."""
    if asyncio._get_running_loop() is None:  # in an event loop Django runs no statements
        for resource in list(_attached):
            if resource.alias == alias and (transaction := resource._current()) is not None:
                return transaction.connection_to(resource, may_enlist=_may_enlist.get())
    return None


def _own(alias: str) -> Any:
    """The connection of this thread. If a branch still has it, the thread gets a new one."""
    wrapper = BaseConnectionHandler.__getitem__(db.connections, alias)
    if vars(wrapper).pop(_CLAIM, False):
        wrapper = db.connections[alias] = db.connections.create_connection(alias)
    return _guarded(wrapper)


def _guarded(wrapper: Any) -> Any:
    if _guard not in wrapper.execute_wrappers:
        wrapper.execute_wrappers.insert(0, _guard)  # the application removes its own from the end
    return wrapper


def _refuse_other_handles(alias: str) -> None:
    if any(resource.alias == alias and resource._is_in_any() for resource in list(_attached)):
        raise UsageError(
            f"the database {alias!r} is registered with another handle than that of this transaction, so the statement "
            "would commit by itself: use one handle, and name it in the setting COORDLIB_HANDLE"
        )


def _guard(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    """See each statement. The application may have kept a connection or a cursor, and so has bypassed the lookup."""
    wrapper = context["connection"]
    may_write = not (isinstance(sql, str) and _READS.match(sql))
    if _may_enlist.get():
        enlisted = _enlisted(wrapper.alias)
        if enlisted is None and vars(wrapper).get(_IS_TAKEN):
            raise UsageError(
                f"{HAS_ENDED}, or that this code is not in: look it up again in django.db.connections"
            )
        if enlisted not in (None, wrapper):
            raise UsageError(
                "this connection is not that of the current transaction: look it up again in django.db.connections"
            )
        if enlisted is None and may_write:
            _refuse_other_handles(wrapper.alias)
    if wrapper.atomic_blocks and may_write:
        vars(wrapper)[_WRITTEN_IN] = wrapper.atomic_blocks[0]
    return execute(sql, params, many, context)
