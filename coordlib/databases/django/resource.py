"""
Django's ORM, on PostgreSQL (psycopg 3 or psycopg2) and on MySQL and MariaDB (mysqlclient or PyMySQL).

This module makes the ORM take part in a distributed transaction without any change to the application's queries. Django
has no extension point for the beginning of a transaction, so we replace the lookup `connections[alias]`. Inside a
transaction, the first lookup *enlists* the current thread's connection, which then behaves as in an `atomic()` block.

Invariant: a statement runs on the connection that Django would have used without coordlib, because only that one has
the request's search path, role and other state. If that connection cannot be the branch's, the statement is refused.
Hosted services are the exception: their calls run on any of coordlib's threads, so each of their branches gets a new
connection.

The module has three parts:

1. `Django` is the *resource*, the object that the application registers for one database alias.
2. `DjangoBranch` is a *branch*, which is one transaction's work in that database. While it lasts, it is the `owner` of
   its connection. `SavepointBranch` takes its place in Django's `TestCase`.
3. The functions at the end implement the lookup, and the *guard*, which checks each statement before it runs.

Other terms:

* The *adapter* is the `PostgreSQL` or `MariaDB` resource that runs the statements of two-phase commit for us.
* A *hosted service* is an object of the application whose methods other processes call through the cluster.
* A *hook* is a function that runs after a transaction's outcome. A *callback* is one that coordlib calls outside a web
  request, such as the handler of an event.
* A *tenant* is the customer whose data a connection is set to use, for example through its search path.
* An *independent* alias is one that the application has exempted from transactions with `coordlib.independent`.

With `ATOMIC_REQUESTS`, a view is already inside a database transaction when it begins a distributed one. If the former
has only read, we commit it, and the branch *takes over* the connection. Otherwise the ORM cannot join.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import cache, partial, wraps
from typing import TYPE_CHECKING, Any, Final, cast

from coordlib.databases.base import CONNECT_S, cleaning_up, explain_repeatable_read
from coordlib.databases.django import internals
from coordlib.databases.django.internals import Connection, Guard, View
from coordlib.databases.django.settings import configured_aliases
from coordlib.databases.django.tenants import SettingsRecorder, capture_tenant
from coordlib.databases.django.thread_locals import THREAD_LOCALS
from coordlib.databases.orm import (
    Adapter,
    Ending,
    OrmBranch,
    OrmResource,
    check_driver,
    connect_within,
    make_adapter,
    watching_if_open,
)
from coordlib.databases.outside import OutsideConnection, beside_batch, refusal
from coordlib.databases.postgresql.connection import TransactionStatus
from coordlib.databases.postgresql.protocol import PostgreSQLBase
from coordlib.databases.row_locks import explain_earlier_lock
from coordlib.errors import ConfigError, UsageError
from coordlib.frameworks import HookContext, frameworks, independent_aliases
from coordlib.operations.request import Do
from coordlib.patches.thread_pools import current_job
from coordlib.sql.statements import PLAIN_READ, Dialect, Impact, Statement, describe
from coordlib.system import fork
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import BranchFailed, Finish, PreparedBranch, Vote
from coordlib.txn.frameworks import CurrentTransaction, FrameworkBranch, Origin, TransactionFinder, process_hook_states
from coordlib.txn.refusals import as_refusal
from coordlib.txn.view_batches import running_batch

# isort: split
from asgiref.sync import sync_to_async
from django import conf, db
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

if TYPE_CHECKING:  # it needs a driver that the application may lack
    from coordlib.databases.mariadb.resource import MariaDB

__all__ = [
    "Django",
    "DjangoBranch",
    "SavepointBranch",
    "aliases_of",
    "attached_resources",
    "explain_early_release",
    "guard_connections",
]

FindTransaction = Callable[[], CurrentTransaction | None]

_HARMLESS: Final = Impact.READS | Impact.SAVEPOINT | Impact.UNDOES | Impact.SETS_SESSION | Impact.ADVISORY_LOCK
"""The kinds of work that do not depend on when the database transaction ends."""

_SERVERS: Final = {"psycopg": "postgresql", "psycopg2": "postgresql", "pymysql": "mysql", "MySQLdb": "mysql"}
"""The kind of server for each supported driver."""

_MUST_CONTINUE: Final = (
    "SELECT pg_current_xact_id_if_assigned() IS NOT NULL OR current_setting('transaction_isolation') <> 'read "
    "committed' OR EXISTS (SELECT FROM pg_cursors WHERE name <> '' AND NOT is_holdable)"
)
"""A query for whether an open transaction in PostgreSQL has writes, a snapshot or a cursor to preserve."""

_SELECT_IDENTITY: Final = "SELECT current_setting('search_path'), current_user::text, session_user::text"
"""A query for the search path and the roles, which an application may have changed to select a tenant."""

_LOST_TENANT: Final = (
    "this request can no longer use the database, because its local search path or role ended when coordlib tried to "
    "replace the transaction of ATOMIC_REQUESTS. If a stored function selects the tenant, call it inside coordlib's "
    "transaction"
)
_DECORATOR_ORDER: Final = (
    "With Django REST framework, put @cluster.transactional below @api_view or on the view's method, so that an "
    "exception ends the transaction before it becomes a response"
)

_CONNECTION_IN_USE: Final = (
    "this thread's connection to {!r} is in use by another transaction, and Django has only one for each thread. For "
    "independent work, add a second alias for the same database to DATABASES, and mark it with "
    "coordlib.independent(alias) or use it in a transaction with propagation='requires_new'"
)

_QUERY_CACHES: Final = frozenset({"cachalot", "cacheops"})
"""Apps that cache query results, and detect commits and rollbacks by patching `atomic()`."""

_attached: Final[list[Django]] = []
"""The resources that are registered with any cluster object in this process."""
_last_used: ContextVar[dict[str, Connection]] = ContextVar("coordlib_django_connections")
"""
The connections on which a coroutine's `sync_to_async` calls last ran, by alias.

The lookup sets this on the worker thread, and asgiref copies the change back to the coroutine when the call returns.
"""
_used_by_callback: ContextVar[set[Connection] | None] = ContextVar("coordlib_django_callback", default=None)
"""The connections that the running callback has looked up, or None outside a callback."""


class Django(OrmResource[BaseDatabaseWrapper]):
    """
    A resource that represents one of Django's `DATABASES`.

    Once it is registered, the ORM automatically takes part in every transaction::

        cluster.resource(Django("inventory", alias="default"))
        with cluster.transaction():
            Reservation.objects.create(sku="apple")

    Implicit joining is a provisional feature: it relies on patches, and it may change in any minor release.

    Args:
        name: The name of the resource, which must be the same in every process that uses this database, and different
            from that of every other database. The default is "alias:NAME@HOST:PORT", without the parts that are not
            set.
        alias: The database's key in `DATABASES`.
        is_durable: Pass False to accept server settings that could lose prepared branches in a power failure.
        has_markers: Whether to use the marker table on MySQL and MariaDB. See `MariaDB`.

    Raises:
        ConfigError: There is no such alias.
    """

    def __init__(
        self, name: str | None = None, *, alias: str = "default", is_durable: bool = True, has_markers: bool = True
    ) -> None:
        if alias not in db.connections.settings:
            raise ConfigError(f"DATABASES has no alias {alias!r}")
        self.alias = alias
        super().__init__(name or _default_name(alias, self._settings))
        self.driver = internals.driver_of(alias)
        # Returns the caller's transaction. `attach` replaces it when the resource is registered.
        self.find_transaction: FindTransaction = lambda: None
        self._guard: Guard | None = None
        self._is_durable = is_durable
        self._has_markers = has_markers
        self._adapter_lock = fork.PerProcess(threading.RLock)
        # The cluster's tag and the database's name for which `_adapter` was made.
        self._adapted: tuple[bytes, str] | None = None

    @property
    def _settings(self) -> dict[str, Any]:
        settings: dict[str, Any] = db.connections.settings[self.alias]
        return settings

    @property
    def is_test_database(self) -> bool:
        """Whether the alias currently refers to a database that is named like those of Django's test runner."""
        name = str(self._settings["NAME"])
        return name.startswith("test_") or name == self._settings["TEST"]["NAME"]

    @property
    def _isolation_remedy(self) -> str:
        return (
            f'Put "isolation_level": "read committed" in DATABASES["{self.alias}"]["OPTIONS"]. If transactions do not '
            "write to this database, you can instead leave it out of the setting COORDLIB_DATABASES"
        )

    def attach(self, finder: TransactionFinder) -> None:
        """
        Make the ORM join a cluster object's transactions automatically. `Cluster.resource` calls this.

        Raises:
            UsageError: The cluster object has another resource for this alias.
            ConfigError: The settings select REPEATABLE READ on MySQL or MariaDB.
        """
        level = str(self._settings["OPTIONS"].get("isolation_level")).lower()
        # Fail early if the settings show the level. Each branch checks its connection too, because the level can also
        # come from the server or from an init_command.
        is_unsupported_level = _SERVERS.get(self.driver) == "mysql" and level == "repeatable read"
        if is_unsupported_level and self.alias not in independent_aliases:
            raise ConfigError(explain_repeatable_read(self.name, self._isolation_remedy))
        if self not in _attached:
            if self.alias in aliases_of(finder):
                raise UsageError(f"the database {self.alias!r} is registered already")
            _attached.append(self)
            frameworks.append(self)
        process_hook_states.add(THREAD_LOCALS)
        self.find_transaction = finder
        self._guard = guard_connections(finder.innermost)
        internals.wrap_views(_watch_request)
        internals.guard_durable_blocks(_check_durable_block)
        internals.check_patches(self.alias)
        check_driver(self.driver)

    def close(self) -> None:
        """Close the resource's own connections, and stop enlisting the ORM in transactions."""
        if self in _attached:
            _attached.remove(self)
            frameworks.remove(self)
        super().close()

    # -- the methods of `coordlib.frameworks.Framework`, which the core calls around locks, hooks and callbacks

    def explain_early_release(self) -> str:
        """Return an error message if releasing a lock is unsafe because an `atomic()` block is open, or else ""."""
        return explain_early_release([self.alias])

    def explain_rollback(self) -> str:
        """
        Return an error message if the request is marked for rollback but its connection is not enlisted, or else "".

        This can happen with Django REST framework, which calls `set_rollback(True)` on each of `connections.all()`.
        That bypasses the lookup, so no branch is created that could prevent the commit.
        """
        connection = Connection.of_thread(self.alias)
        if connection.is_in_view and connection.owner is None and connection.needs_rollback:
            return f"the request was marked for rollback in {self.alias!r}. {_DECORATOR_ORDER}"
        return ""

    def capture_settings(self) -> HookContext:
        """Record the tenant that the caller has selected on its connection, for a hook."""
        connection = _callers_connection(self.alias)
        transaction = self.find_transaction()
        if transaction is not None and transaction.is_service:  # its branch does not use the thread's connection
            enlisted = transaction.find_branch(self)
            if enlisted:
                connection = Connection.of(enlisted.connection)
        if connection is None:
            return nullcontext
        branch = connection.owner
        settings = branch.settings.snapshot() if isinstance(branch, DjangoBranch) else {}
        return capture_tenant(connection, settings)

    def outside_request(self) -> AbstractContextManager[None]:
        """
        Return a context manager that suspends the `ATOMIC_REQUESTS` transaction while a commit or rollback hook runs.

        If the request has uncommitted work, its transaction cannot be suspended, and the hook runs inside it.
        """
        connection = Connection.of_thread(self.alias)
        # The block of ATOMIC_REQUESTS must be the only open one, and no branch may have taken its place.
        is_in_request = connection.is_in_view and connection.depth == 1 and connection.owner is None
        # The hook must run even if the connection is broken.
        with suppress(db.Error):
            if is_in_request and self.driver in _SERVERS and self._end_empty_request(connection):
                return connection.suspending_request()
        return nullcontext()

    @contextmanager
    def around_callback(self) -> Iterator[None]:
        """
        Replace broken connections when a callback first uses them, and apply `CONN_MAX_AGE` to them afterwards.

        `_look_up` checks each connection at its first use, because a coroutine's statements run on another thread,
        whose connection is not known before then. That connection is not closed afterwards, because other tasks share
        it.
        """
        outer = _used_by_callback.get()
        used = set[Connection]()
        _used_by_callback.set(used)
        try:
            yield
        finally:
            _used_by_callback.set(outer)
            for connection in used.copy():
                if connection.is_idle and connection is Connection.of_thread(connection.wrapper.alias):
                    with cleaning_up(self.name), _watching_idle(connection):
                        connection.wrapper.close_if_unusable_or_obsolete()

    def release_thread(self) -> None:
        """Close the current thread's database connection, unless a branch is using it."""
        connection = Connection.of_thread(self.alias)
        if connection.owner is None:
            connection.discard()

    # -- the adapter

    @property
    def adapter(self) -> Adapter:
        """The `PostgreSQL` or `MariaDB` resource that does the work. Raises `ConfigError` for any other database."""
        # Django's test runner changes the name of the database, after which a new adapter is needed.
        wanted = self.cluster, self._settings["NAME"]
        # Without the lock, simultaneous first requests would replace each other's adapter, whose connections then leak.
        with self._adapter_lock.get():
            if self._adapter is None or self._adapted != wanted:
                adapter = self._make_adapter()
                adapter.open(self.cluster)
                previous = self._adapter
                self._adapter = adapter
                self._adapted = wanted
                if previous is not None:
                    previous.close()
            return self._adapter

    def _make_adapter(self) -> Adapter:
        options: dict[str, Any] = {"is_durable": self._is_durable}
        if self.is_test_database:
            options["idle_max"] = 0  # Django cannot drop a test database that has connections
        if _SERVERS.get(self.driver) == "mysql":
            options["has_markers"] = self._has_markers
        if self.driver in _SERVERS:
            return make_adapter(self.driver, self.name, self._connect, self._isolation_remedy, **options)
        raise ConfigError(
            f"the database {self.alias!r} cannot take part in a transaction: that needs PostgreSQL with psycopg 2 or "
            "3, or MySQL or MariaDB with mysqlclient or PyMySQL. To use it outside of transactions, list only the "
            "other aliases in the setting COORDLIB_DATABASES"
        )

    def _connect(self) -> Any:
        """
        Open a database connection outside Django's pool.

        The pool cannot be used, because it may be exhausted by requests that are waiting for a branch to finish.
        """
        connection = internals.connect_driver(self.alias, partial(connect_within, CONNECT_S, self.driver))
        # Use the same role as Django's own connections, because only the owner of a prepared transaction may finish it.
        if role := self._settings["OPTIONS"].get("assume_role"):
            with connection.cursor() as cursor:
                cursor.execute("SELECT set_config('role', %s, false)", [role])
        return connection

    def prepared(self) -> list[PreparedBranch]:
        return self.adapter.prepared() if self.driver in _SERVERS else []

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        return self.adapter.finish(branch, commit)

    # -- branches

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> DjangoBranch | SavepointBranch:
        """
        Begin a branch on the current thread's Django connection.

        Raises:
            UsageError: The connection cannot be used. The message explains why, and what to do.
            ConfigError: The database does not support two-phase commit, or a query cache is installed.
            django.db.Error: The connection is broken.
        """
        transaction = self.find_transaction()
        if transaction is None or transaction.gtid != gtid:
            raise UsageError(
                "Django's ORM takes part only in the current transaction: "
                "enlist it in the thread or task that runs the block"
            )
        if self.alias in independent_aliases:
            raise UsageError(f"the database {self.alias!r} cannot be enlisted, because it is marked as independent")
        if transaction.blocks_event_loop:
            raise UsageError(
                "Django's ORM cannot take part in a transaction that would commit on the thread of an event loop: in a "
                "coroutine, write `async with cluster.transaction():`"
            )
        installed_packages = (app.partition(".")[0] for app in conf.settings.INSTALLED_APPS)
        caches = _QUERY_CACHES.intersection(installed_packages)
        if caches:
            raise ConfigError(
                f"Django's ORM cannot take part in a transaction while {min(caches)!r} is in INSTALLED_APPS: that app "
                "only recognises atomic(), so it would cache rows that are stale or were rolled back. "
                "Remove it from this service"
            )
        if transaction.is_service:
            connection = Connection.of(db.connections.create_connection(self.alias))
        else:
            connection = Connection.of_thread(self.alias)
        connection.guard = self._guard
        if connection.owner is not None:
            raise transaction.refuse("connection-in-use", _CONNECTION_IN_USE.format(self.alias))
        if connection.is_in_test_case:
            return SavepointBranch(self, connection, bqual)
        if connection.depth:
            self._take_over(connection, transaction)
        elif not connection.is_autocommit:
            raise UsageError(f"autocommit of {self.alias!r} is off: turn it on before the transaction")
        return DjangoBranch(self, connection, transaction, bqual, remaining_s)

    def _take_over(self, connection: Connection, transaction: CurrentTransaction) -> None:
        """
        End the transaction that `ATOMIC_REQUESTS` has opened, so that a branch can use the connection.

        Raise `UsageError` if that transaction cannot safely be ended early, or if any other `atomic()` block is open.
        """
        if not connection.is_in_view or connection.depth > 1:
            raise UsageError(
                f"an atomic() block of {self.alias!r} is around this transaction, and they cannot commit together: "
                "begin the transaction first, or remove that block"
            )
        if self._end_empty_request(connection):
            return
        why = (
            f"ATOMIC_REQUESTS has begun a transaction in {self.alias!r} that has already written, locked rows, "
            "changed a local setting, opened an iterator() or read from a snapshot, so this transaction cannot "
            "take its place. Move that work inside this transaction, for example by decorating the view with "
            "@cluster.transactional, or decorate the view with "
            f"@transaction.non_atomic_requests(using={self.alias!r})"
        )
        if connection.needs_rollback:
            # The request's own work will be rolled back, so prevent the commit even if the application catches this.
            raise transaction.refuse("cannot-join", why) from connection.rollback_cause
        if connection.locked_table:
            raise UsageError(explain_earlier_lock(connection.locked_table))
        raise UsageError(why) from None

    def _end_empty_request(self, connection: Connection) -> bool:
        """
        Try to commit the database transaction that `ATOMIC_REQUESTS` has opened, and return True on success.

        Return False, and leave it open, if it has made changes, holds a snapshot or a cursor, or is marked for
        rollback.

        Also return False if the commit turns out to have reset the search path or the role, which a stored function may
        have set for that transaction only. The request has then lost its tenant. We cannot restore it, because other
        variables may have been lost too and cannot be listed, so the request is marked for rollback.
        """
        if connection.has_changes or connection.needs_rollback:
            return False
        adapter = self.adapter
        driver = connection.driver_connection
        with connection.internal_use(), _watching(adapter, driver):
            if _SERVERS[self.driver] == "mysql":
                must_continue = cast("MariaDB", adapter).may_have_snapshot(driver)
            elif driver.info.transaction_status == TransactionStatus.IDLE:
                return True  # no statement has run yet, so PostgreSQL has nothing to commit
            else:
                with driver.cursor() as cursor:
                    cursor.execute(_MUST_CONTINUE)
                    (must_continue,) = cursor.fetchone()
            if must_continue:
                return False
            identity = self._read_identity(driver)
            driver.commit()
            if self._read_identity(driver) == identity:
                return True
            with driver.cursor() as cursor:
                # The mark for rollback below does not stop `copy()` or the driver's own cursors from writing.
                cursor.execute("SET TRANSACTION READ ONLY")
        connection.mark_for_rollback(UsageError(_LOST_TENANT))
        return False

    def _read_identity(self, driver: Any) -> object:
        """Return the search path and roles on PostgreSQL. Return None on MariaDB, where a commit resets no settings."""
        adapter = self.adapter
        if not isinstance(adapter, PostgreSQLBase):
            return None
        return adapter.run(adapter.wrap(driver).execute(_SELECT_IDENTITY))


class DjangoBranch(OrmBranch[Django]):
    """
    A transaction branch that runs on one of Django's database connections.

    Attributes:
        connection: The object that `connections[alias]` returns inside the transaction.
        settings: Records the connection's settings for hooks.
    """

    def __init__(
        self,
        resource: Django,
        connection: Connection,
        transaction: CurrentTransaction,
        bqual: bytes,
        remaining_s: Callable[[], float],
    ) -> None:
        super().__init__(resource, connection.wrapper, transaction.gtid, bqual, remaining_s)
        self._connection = connection
        self._begun_in = transaction
        self._thread = threading.current_thread()
        self._was_autocommit = connection.is_autocommit
        self._impact = Impact.NONE
        self.settings = SettingsRecorder(connection, is_callee=transaction.is_callee)
        connection.enter_block(self._ensure_begun, self._capture_origin)
        connection.owner = self
        try:
            # The database transaction normally begins when Django first needs the connection. But if that is already
            # open, the application could use the driver's connection without Django noticing, so begin now.
            if connection.driver_connection is not None:
                self._begin()
        except BaseException:
            self.abandon()
            raise

    @property
    def _transaction(self) -> CurrentTransaction:
        """The transaction as the running call sees it. A service's branch outlives the call that began it."""
        if self._begun_in.is_service:
            current = self.resource.find_transaction()
            if current is not None and current.find_branch(self.resource) is self:
                return current
        return self._begun_in

    def _capture_origin(self) -> Origin:
        return self._transaction.capture_origin()

    def before(self, statement: Statement) -> None:
        """Record the impact of a statement that is about to run in the branch."""
        if statement is PLAIN_READ:
            return
        if statement.impact & Impact.ENDS_TRANSACTION:
            raise self._transaction.refuse(
                "unsupported",
                "a statement such as COMMIT, ROLLBACK or RESET ALL would take the connection out of its distributed "
                "transaction. Use atomic() instead",
            )
        self.settings.before(statement)
        self._impact |= statement.impact
        if statement.impact & Impact.CHANGES:
            self._transaction.written_databases[self.resource.alias] = None  # the database's address is not known
        if statement.impact & Impact.ANY_ADVISORY:
            self._transaction.before_lock_statement(statement, self.connection)

    def _ensure_begun(self) -> None:
        if self._branch is not None:
            return
        try:
            self._begin()
        except UsageError as error:
            # Prevent the commit even if the application catches this error. We cannot leave that to Django, which marks
            # the connection for rollback after some failed statements, but not after others.
            self._transaction.refuse("cannot-join", str(error))
            raise as_refusal("cannot-join", error) from error.__cause__

    def _begin(self) -> None:
        connection = self._connection
        adapter = self.resource.adapter
        with connection.internal_use():
            try:
                connection.begin(partial(connect_within, CONNECT_S, self.resource.driver), partial(_watching, adapter))
                self._branch = adapter.enlist(connection.driver_connection, self.gtid, self.bqual, self._remaining_s)
            except BaseException:
                connection.discard()
                raise

    def check_durable_block(self) -> None:
        """Raise `UsageError` unless the application accepts that its durable blocks commit with the transaction."""
        if not getattr(conf.settings, "COORDLIB_ALLOW_DURABLE", False):
            raise self._transaction.refuse(
                "configuration",
                "atomic(durable=True) promises a commit at the end of its block, but inside a distributed transaction "
                "the block can still be rolled back later. To accept that, set COORDLIB_ALLOW_DURABLE = True",
            )

    def flush_step(self) -> Do | None:
        """Return a step that collects the hooks and their settings before the commit, if there are any."""
        has_work = self._connection.has_hooks or self.settings.is_pending
        return Do(self._move_hooks) if has_work and not self._is_released else None

    def _move_hooks(self) -> None:
        """
        Move Django's `on_commit` hooks to the coordlib transaction, and complete the record of their settings.

        An asynchronous transaction will run each hook through `sync_to_async`, and so on the thread that owns the
        connection.
        """
        for hook, origin in self._connection.take_hooks():
            self._transaction.on_commit(hook, lambda call: sync_to_async(call)(), origin)
        self.settings.finish()

    def keep_advisory_locks(self) -> bool:
        if self._connection.needs_rollback and self._branch is not None:
            self._branch.abandon()  # Django will refuse to run the unlock, so free the locks by disconnecting
            return False
        return super().keep_advisory_locks()

    def abandon(self) -> None:
        self._release(Ending.ROLLED_BACK)

    @property
    def _history(self) -> Impact:
        return self._impact

    def _check(self) -> None:
        # The branch's own block counts as one, so any other depth means that the application's blocks are unbalanced.
        if self._connection.needs_rollback or self._connection.depth != 1:
            cause = self._connection.rollback_cause
            why = f"set_rollback(True) or close() was called, or an atomic() block has not ended. {_DECORATOR_ORDER}"
            if cause is not None:
                why = text_of_error(cause)
            raise BranchFailed(f"the branch in {self.resource.name!r} was rolled back: {why}") from cause

    def _integrity_error(self, cause: BaseException) -> Exception:
        error: Exception = db.IntegrityError(*cause.args)
        return error

    def _give_back(self, ending: Ending, *, is_usable: bool) -> None:
        connection = self._connection
        # The connection of a hosted service, or of a thread that has exited, would never be used again.
        will_be_reused = self._thread.is_alive() and not self._begun_in.is_service
        try:
            if not (is_usable and will_be_reused):
                connection.discard()
            elif self._branch is not None:
                with connection.internal_use(), _watching(self.resource.adapter, connection.driver_connection):
                    if ending is Ending.ROLLED_BACK:
                        # A backend such as that of django-tenants must learn that its SET statements are undone.
                        self.connection.rollback()
                    self.connection.set_autocommit(self._was_autocommit)
        except BaseException:
            connection.discard()
            raise
        finally:
            connection.leave_block()
            connection.owner = None


class SavepointBranch(FrameworkBranch):
    """
    A branch for use inside Django's `TestCase`.

    It is implemented as a savepoint, because the test case rolls everything back at the end anyway.
    """

    def __init__(self, resource: Django, connection: Connection, bqual: bytes) -> None:
        super().__init__(resource, bqual, connection.wrapper)
        self._connection = connection
        self._end: Callable[[bool], None] | None = connection.begin_savepoint()
        self._may_have_written = False
        connection.owner = self

    def before(self, statement: Statement) -> None:
        """Judge a statement by its text, because the server cannot tell this branch's writes from the test's."""
        # A query that only applies an unknown function to a table's rows rarely writes, so it counts as a read.
        if statement.impact & Impact.CHANGES and not statement.is_table_query:
            self._may_have_written = True

    def prepare(self) -> Vote:
        if self._connection.needs_rollback:
            self.rollback()
            raise BranchFailed(f"the branch in {self.resource.name!r} was marked for rollback")
        if not self._may_have_written:
            self.commit()
            return Vote.READ_ONLY
        self._connection.owner = None
        return Vote.YES

    def commit_one_phase(self) -> None:
        self.prepare()
        self.commit()

    def commit(self) -> None:
        self._finish(commit=True)

    def rollback(self) -> None:
        self._finish(commit=False)

    def _finish(self, *, commit: bool) -> None:
        end, self._end = self._end, None
        if end is not None:
            self._connection.owner = None
            end(commit)


def _default_name(alias: str, settings: dict[str, Any]) -> str:
    """Return "alias:NAME@HOST:PORT", without the parts that are not set."""
    separators = {"NAME": ":", "HOST": "@", "PORT": ":"}
    return alias + "".join(f"{separator}{settings[key]}" for key, separator in separators.items() if settings[key])


def _check_durable_block(connection: Connection) -> bool:
    """Return True if a durable block may begin although a branch surrounds it, and False if Django should decide."""
    # At a depth of 1, the only open block is the branch's own.
    if not isinstance(connection.owner, DjangoBranch) or connection.depth != 1:
        return False
    connection.owner.check_durable_block()
    return True


def _watching(adapter: Adapter, driver_connection: object) -> AbstractContextManager[None]:
    """Put a timeout on the statements that a block runs on `driver_connection`, if that is open."""
    return watching_if_open(partial(adapter.fileno, driver_connection), CONNECT_S)


def _watching_idle(connection: Connection) -> AbstractContextManager[None]:
    """Put a timeout on the health check of a connection to a registered database."""
    resource = next((each for each in _attached if each.alias == connection.wrapper.alias), None)
    if resource is None:
        return nullcontext()
    return watching_if_open(lambda: resource.adapter.fileno(connection.driver_connection), CONNECT_S)


# --- the lookup of connections ----------------------------------------------------------------------------


def attached_resources() -> list[Django]:
    """Return the resources that are registered with any cluster object."""
    return _attached.copy()


def aliases_of(find_transaction: FindTransaction) -> set[str]:
    """Return the database aliases that are registered with the cluster object that `find_transaction` belongs to."""
    return {resource.alias for resource in _attached if resource.find_transaction == find_transaction}


@cache
def guard_connections(find_any_transaction: FindTransaction) -> Guard:
    """Check the statements of all connections from now on, registered or not. Return the function that does so."""
    guard = partial(_guard, find_any_transaction)

    def watch_copy(connection: BaseDatabaseWrapper, **_: object) -> None:
        watched = Connection.of(connection)
        watched.guard = watched.guard or partial(_guard_outside, find_any_transaction)

    internals.replace_lookup(partial(_look_up, guard))
    connection_created.connect(watch_copy, weak=False)  # `connection.copy()` bypasses the lookup
    return guard


def _look_up(guard: Guard, alias: str) -> Connection:
    """Return the connection for `connections[alias]`."""
    own = Connection.of_thread(alias)
    own.guard = guard
    # coordlib's own statements must not enlist anything. The same goes for a lookup in an event loop, where Django
    # runs no statements, and only looks at the features of a connection.
    if own.is_internal or asyncio._get_running_loop() is not None:
        return own
    last_used = _last_used.get({})
    if last_used.get(alias) is not own:
        _last_used.set({**last_used, alias: own})
    used = _used_by_callback.get()
    if used is not None and own not in used:  # this is the callback's first use of it; see `Django.around_callback`
        used.add(own)
        _discard_if_broken(own)
    return _connection_for(own)


def _discard_if_broken(connection: Connection) -> None:
    if connection.is_idle:
        with _watching_idle(connection):
            if not connection.wrapper.is_usable():
                connection.discard()


def _connection_for(own: Connection) -> Connection:
    """
    Return the connection that the caller should use, enlisting it in the current transaction if there is one.

    This is normally `own`, the current thread's connection. In a hosted service, each branch has a separate connection.

    Raises:
        UsageError: The transaction uses the database on another thread, or another transaction is using `own`.
    """
    alias = own.wrapper.alias
    resources = () if alias in independent_aliases else _attached
    for resource in resources:
        if resource.alias != alias:
            continue
        transaction = resource.find_transaction()
        if transaction is None:
            continue
        enlisted = Connection.of(transaction.branch_in(resource).connection)
        if enlisted is own or transaction.is_service:
            return enlisted
        raise transaction.refuse(
            "wrong-context",
            f"this transaction uses {alias!r} on another thread, and Django has a separate connection for each "
            "thread. Do all of its database work on one thread: in a coroutine, "
            "use the ORM's async methods or sync_to_async()",
        )
    if own.owner is not None:
        raise refusal(None, _CONNECTION_IN_USE.format(alias))
    return own


def _guard(find_any_transaction: FindTransaction, connection: Connection, sql: object) -> AbstractContextManager[None]:
    """
    Return a context manager for running `sql` on `connection`, unless that would bypass the caller's transaction.

    The check catches applications that keep a connection or cursor instead of looking it up in `django.db.connections`.
    """
    if _connection_for(connection) is not connection:
        why = "this connection is not that of the current transaction: look it up again in django.db.connections"
        raise refusal(find_any_transaction(), why, "wrong-context")
    if connection.owner is None:
        if connection.is_in_view and not _is_harmless(connection, sql):
            connection.has_changes = True
        return _guard_outside(find_any_transaction, connection, sql)
    if isinstance(connection.owner, DjangoBranch | SavepointBranch):
        connection.owner.before(_describe(connection, sql))
    return nullcontext()


def _guard_outside(
    find_any_transaction: FindTransaction, connection: Connection, sql: object
) -> AbstractContextManager[None]:
    """Return a context manager for running `sql` on a connection that no branch is using. See `databases.outside`."""
    transaction = find_any_transaction()
    alias = connection.wrapper.alias
    # A job in a thread pool has no transaction, but is checked on behalf of the transaction that submitted it.
    is_unrelated = transaction is None and current_job.get() is None
    if (is_unrelated and running_batch() is None) or alias in independent_aliases:
        return nullcontext()
    dialect = Dialect.named(connection.wrapper.vendor)
    statement = describe(sql, dialect)
    resources = [resource for resource in _attached if resource.alias == alias]
    # A batch is a database transaction in which a projection applies events. Its handlers must not write elsewhere.
    is_beside_batch = transaction is None and running_batch() is not None
    if is_beside_batch and (resources or alias in configured_aliases()):
        return beside_batch(connection.driver_connection, dialect, statement)
    if not resources:
        problem = f"the database {alias!r} is not registered"
        remedy = (
            "Register it with coordlib.contrib.django.register_databases() and the setting COORDLIB_DATABASES, or "
            f"exempt it with coordlib.independent({alias!r})"
        )
    elif any(resource.find_transaction() for resource in resources):
        problem = f"this is a second connection to {alias!r}"
        remedy = "Use the one in django.db.connections"
    else:
        problem = f"the database {alias!r} is registered with another cluster object than that of this transaction"
        remedy = "Use only the one that the setting COORDLIB_HANDLE names"
    outsider = OutsideConnection(connection.driver_connection, dialect, alias, problem, remedy)
    return outsider.running(statement, transaction)


def _describe(connection: Connection, sql: object) -> Statement:
    return describe(sql, Dialect.named(connection.wrapper.vendor))


def _is_harmless(connection: Connection, sql: object) -> bool:
    """Return True if the text of a statement gives no reason to keep the transaction of `ATOMIC_REQUESTS` open."""
    statement = _describe(connection, sql)
    if statement is PLAIN_READ:
        return True
    # An unknown function may write, but PostgreSQL will report that when `_end_empty_request` asks. It would not report
    # a variable that the function has set. A bare call such as `SELECT set_tenant(7)` is likely to set one, so only a
    # query on a table gets the benefit of the doubt.
    can_ask_server = statement.is_table_query and connection.wrapper.vendor == "postgresql"
    allowed = _HARMLESS
    if can_ask_server:
        allowed |= Impact.MAY_WRITE
    # A setting has no name if the text does not reveal what it is or how long it lasts, so it may end at a commit.
    return statement.impact in allowed and all(setting.name for setting in statement.settings)


def _watch_request(view: View, atomic_aliases: list[str]) -> View:
    """
    Wrap `view` to record which `atomic()` blocks were opened by `ATOMIC_REQUESTS`.

    A coordlib transaction may replace such a block, but not one that the application opened itself.
    """
    if not atomic_aliases:
        return view

    @wraps(view)
    def watched(*arguments: Any, **options: Any) -> Any:
        connections = [each for each in map(Connection.of_thread, atomic_aliases) if not each.depth]
        for connection in connections:
            connection.is_in_view = True
            connection.has_changes = False
            connection.locked_table = ""
        try:
            return view(*arguments, **options)
        finally:
            for connection in connections:
                connection.is_in_view = False

    return watched


def _callers_connection(alias: str) -> Connection | None:
    """Return the current thread's connection or, in a coroutine, the one that its `sync_to_async` calls have used."""
    if asyncio._get_running_loop() is None:
        return Connection.peek(alias)
    return _last_used.get({}).get(alias)


def explain_early_release(aliases: Iterable[str]) -> str:
    """
    Return an error message if releasing a lock is unsafe because one of `aliases` is in an `atomic()` block.

    Return "" if the lock can be released safely.
    """
    for alias in aliases:
        connection = _callers_connection(alias)
        if connection is not None and connection.owner is None and connection.depth:
            return (
                f"this lock would pass on before the enclosing atomic() block of {alias!r} commits, so its next holder "
                "could read stale rows. Take the lock outside of that block; with ATOMIC_REQUESTS, decorate the view "
                "with @transaction.non_atomic_requests. Or register the database, and replace the block by a "
                "transaction, which keeps its locks until it has committed: "
                "`with cluster.transaction(), cluster.lock(name):` also works with ATOMIC_REQUESTS"
            )
    return ""
