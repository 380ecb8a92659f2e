"""
Django's ORM, on PostgreSQL (psycopg 3 or psycopg2) and on MySQL and MariaDB (mysqlclient or PyMySQL).

`Django` is the resource that the application registers for one database alias. From then on, the ORM takes part in
distributed transactions without any change to the application's queries.

That works because the module `lookup` replaces Django's `connections[alias]`, which we call *the lookup*. The first
lookup in a transaction calls `Django.begin`, which starts a branch on the current thread's connection. The branch is
then the connection's `owner`, and the connection behaves as in an `atomic()` block.

A database backend of our own would need a change of `ENGINE`, and exclude others such as PostGIS. Enlisting every alias
in the middleware would connect to databases that the view does not use, and do nothing for tasks and commands.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Final

from coordlib.credentials import hides_credentials
from coordlib.databases.base import explain_repeatable_read
from coordlib.databases.django import patching
from coordlib.databases.django.atomic_requests import mark_atomic_requests, take_over, try_to_commit_early
from coordlib.databases.django.branches import DECORATOR_ADVICE, DjangoBranch, SavepointBranch, allows_durable_block
from coordlib.databases.django.connector import AliasConnector
from coordlib.databases.django.internals import Connection, Guard
from coordlib.databases.django.lookup import (
    CONNECTION_IN_USE,
    callers_connection,
    guard_connections,
)
from coordlib.databases.django.registered import SERVER_KINDS, AliasResource, FindTransaction, aliases_of, attached
from coordlib.databases.django.tenants import capture_tenant
from coordlib.databases.django.thread_locals import THREAD_LOCALS
from coordlib.databases.orm import Adapter, check_driver, make_adapter
from coordlib.databases.postgresql.protocol import PostgreSQLBase
from coordlib.databases.postgresql.second_route import check_finish_via
from coordlib.errors import ConfigError, UsageError
from coordlib.frameworks import HookContext, frameworks, independent_aliases
from coordlib.system import fork
from coordlib.txn.aborts import text_of_error
from coordlib.txn.branches import Finish, PreparedBranch
from coordlib.txn.orms import TransactionFinder, process_hook_states

# isort: split
from django import conf, db

__all__ = ["Django", "attached_resources"]

_QUERY_CACHES: Final = frozenset({"cachalot", "cacheops"})
"""Apps that cache query results, and detect commits and rollbacks by patching `atomic()`."""


class Django(AliasResource):
    """
    A resource that represents one of Django's `DATABASES`.

    Once it is registered, the ORM automatically takes part in every transaction::

        cluster.resource(Django("inventory", alias="default"))
        with cluster.transaction():
            Reservation.objects.create(sku="apple")

    Implicit joining is an experimental feature: it relies on patches, and it may change in any minor release.

    A transaction behaves like an `atomic()` block on Django's own connection, with its search path and role. Deferred
    constraints are checked at the end, and `set_rollback(True)` aborts it. Libraries also behave as they do inside
    `atomic()`. For example, django-pglock refuses `xact=True`, and rolls back the code under one of its locks if that
    code raises.

    * If an alias is not registered, a transaction can read from it but not write to it, unless the alias is marked as
      independent.
    * Django has one connection for each thread and alias, so a transaction must do its database work on one thread.
      Neither `coordlib.independent()` nor `propagation="requires_new"` can use an alias that the enclosing transaction
      has used. For independent work, add a second alias for the same database. A hosted service gets a new connection
      for each transaction.
    * If a `transaction.on_commit` hook raises and is not `robust`, the exception propagates from the block after the
      commit. Django's remaining hooks are skipped, but coordlib's still run. In a callee or in the background, the
      exception is only logged.
    * `atomic(durable=True)` needs the setting `COORDLIB_ALLOW_DURABLE = True`, because an abort can still undo it.
    * With django-cacheops or django-cachalot installed, using the ORM in a transaction raises `ConfigError`, because
      they would cache rows that were rolled back.
    * django-db-connection-pool cannot join. A callee also votes no if its database backend supplies the server's
      address or the database's name, or needs options that the driver rejects, such as django-db-geventpool's
      `MAX_CONNS`.

    Under `ATOMIC_REQUESTS`, a coordlib transaction takes the place of the request's own transaction. Its hooks run in
    autocommit mode unless the request has uncommitted work, and the rest of the view is atomic again afterwards. The
    transaction raises `UsageError` if the request has already written, locked rows (for example by reading a locked
    table by key), used `SET LOCAL`, opened an `iterator()`, read at a level above READ COMMITTED, or called a stored
    function.

    On PostgreSQL, an earlier call of a stored function is allowed if it was part of a query on a table. If that
    function has set a local search path or role, the request is marked for rollback. Any other local settings that it
    has made, and any advisory locks that it has taken, end without warning.

    In a callee, `SET LOCAL` ends with the outermost block, or with its statement in autocommit mode, as it does in a
    plain request. This includes a `SET LOCAL` that an `execute_wrapper` sends through its `execute` argument. Ending
    the setting costs up to three queries. In a hosted service, a `SET LOCAL` outside any block lasts until the vote.
    Deferred mail keeps the local settings that applied when it was sent, whereas hooks run without them. See "Hidden
    settings" in docs/guide/databases.md.

    Args:
        name: The name of the resource, which must be the same in every process that uses this database, and different
            from that of every other database. The default is "alias:NAME@HOST:PORT", without the parts that are not
            set. Pass a name if those values can change, if migrations connect to another host or port, or if another
            database has the same values, as can happen with `localhost`.
        alias: The database's key in `DATABASES`.
        is_durable: Pass False to accept server settings that could lose prepared branches in a power failure.
        has_markers: Whether to use the marker table on MySQL and MariaDB. See `MariaDB`.
        finish_via: The connection parameters to change for finishing and recovering prepared branches, such as
            `{"dbname": "shop_finish"}`. Two-phase commit behind a pooler needs it. See `PostgreSQL`. It does not apply
            to the database that Django's test runner creates.

    Raises:
        ConfigError: There is no such alias, or `finish_via` is invalid. On MySQL and MariaDB, registering the resource
            also raises this error if the alias's `OPTIONS` select REPEATABLE READ.
    """

    @hides_credentials
    def __init__(
        self,
        name: str | None = None,
        *,
        alias: str = "default",
        is_durable: bool = True,
        has_markers: bool = True,
        finish_via: Mapping[str, Any] | None = None,
    ) -> None:
        if alias not in db.connections.settings:
            raise ConfigError(f"DATABASES has no alias {alias!r}")
        self.alias = alias
        super().__init__(name or _default_name(alias, self._settings))
        self.driver = patching.driver_of(alias)
        check_finish_via(self.name, finish_via, is_mysql=SERVER_KINDS.get(self.driver) == "mysql")
        self.find_transaction: FindTransaction = lambda: None  # until `attach`
        self._guard: Guard | None = None
        self._is_durable = is_durable
        self._has_markers = has_markers
        self._finish_via = finish_via
        self._adapter_lock = fork.PerProcess(threading.RLock)
        # The values of `self.cluster`, which identifies the cluster, and of the setting NAME when `_adapter` was made.
        self._adapter_made_for: tuple[bytes, str] | None = None
        self._connector: AliasConnector  # set together with `_adapter`

    @property
    def _settings(self) -> dict[str, Any]:
        settings: dict[str, Any] = db.connections.settings[self.alias]
        return settings

    @property
    def _has_supported_driver(self) -> bool:
        return self.driver in SERVER_KINDS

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
        is_unsupported_level = SERVER_KINDS.get(self.driver) == "mysql" and level == "repeatable read"
        if is_unsupported_level and self.alias not in independent_aliases:
            raise ConfigError(explain_repeatable_read(self.name, self._isolation_remedy))
        if self not in attached:
            if self.alias in aliases_of(finder):
                raise UsageError(f"the database {self.alias!r} is registered already")
            attached.append(self)
            frameworks.append(self)
        process_hook_states.add(THREAD_LOCALS)
        self.find_transaction = finder
        self._guard = guard_connections(finder.innermost)
        patching.wrap_views(mark_atomic_requests)
        patching.guard_durable_blocks(allows_durable_block)
        patching.check_patches(self.alias)
        check_driver(self.driver)

    def close(self) -> None:
        """Close the resource's own connections, and stop enlisting the ORM in transactions."""
        if self in attached:
            attached.remove(self)
            frameworks.remove(self)
        super().close()

    # -- the methods of `coordlib.frameworks.Framework`, which the core calls around commits and hooks

    def explain_rollback(self) -> str:
        """
        Return an error message if the request is marked for rollback but its connection is not enlisted, or else "".

        This can happen with Django REST framework, which calls `set_rollback(True)` on each of `connections.all()`.
        That bypasses the lookup, so no branch is created that could prevent the commit.
        """
        connection = Connection.of_thread(self.alias)
        if connection.is_in_atomic_request and connection.owner is None and connection.needs_rollback:
            return f"the request was marked for rollback in {self.alias!r}. {DECORATOR_ADVICE}"
        return ""

    def capture_settings(self, *, is_message: bool, is_self_contained: bool) -> HookContext:
        """Record the caller's connection settings and tenant (whose data it uses), so that a hook runs with them."""
        connection = callers_connection(self.alias)
        transaction = self.find_transaction()
        if transaction is not None and transaction.is_service:
            # The branch of a hosted service has a connection of its own, instead of the thread's.
            enlisted = transaction.find_branch(self)
            if enlisted:
                connection = Connection.of(enlisted.connection)
        if connection is None:
            return nullcontext
        branch = connection.owner
        if not isinstance(branch, DjangoBranch):
            return capture_tenant(connection, {})
        # A plain request would send mail now, so its backend needs the block's local settings, unlike a hook.
        settings = branch.settings.read_with_local_values() if is_message and not is_self_contained else {}
        return capture_tenant(connection, settings or branch.settings.snapshot(is_essential=not is_self_contained))

    def outside_request(self) -> AbstractContextManager[None]:
        """
        Return a context manager that suspends the `ATOMIC_REQUESTS` transaction while a commit or rollback hook runs.

        To suspend it, we commit it early. If it has work that must not be committed yet, the hook runs inside it.
        """
        connection = Connection.of_thread(self.alias)
        # The block of ATOMIC_REQUESTS must be the only open one, and no branch may have taken its place.
        can_suspend = connection.is_in_atomic_request and connection.atomic_depth == 1 and connection.owner is None
        # The hook must run even if the connection is broken.
        with suppress(db.Error):
            if can_suspend and self._has_supported_driver and try_to_commit_early(self, connection):
                return connection.suspending_request()
        return nullcontext()

    def release_thread(self) -> None:
        """Close the current thread's database connection, unless a branch is using it."""
        connection = Connection.of_thread(self.alias)
        if connection.owner is None:
            connection.discard()

    # -- the adapter, which runs the statements of two-phase commit

    @property
    def adapter(self) -> Adapter:
        """The `PostgreSQL` or `MariaDB` resource that does the work. Raises `ConfigError` for any other database."""
        # Django's test runner changes the name of the database, after which a new adapter is needed.
        wanted = self.cluster, self._settings["NAME"]
        # Without the lock, simultaneous first requests would replace each other's adapter, whose connections then leak.
        with self._adapter_lock.get():
            if self._adapter is None or self._adapter_made_for != wanted:
                self._connector = AliasConnector(self.alias, self.driver, {})
                adapter = self._make_adapter(self._connector)
                if self._finish_via is not None:
                    changes = {} if self.is_test_database else self._finish_via  # those lead to the real database
                    adapter.finish_via(self._make_adapter(AliasConnector(self.alias, self.driver, changes)))
                adapter.open(self.cluster)
                previous = self._adapter
                self._adapter = adapter
                self._adapter_made_for = wanted
                if previous is not None:
                    previous.close()
            return self._adapter

    def _make_adapter(self, connector: AliasConnector) -> Adapter:
        options: dict[str, Any] = {"is_durable": self._is_durable}
        if self.is_test_database:
            options["idle_max"] = 0  # Django cannot drop a test database that has connections
        if SERVER_KINDS.get(self.driver) == "mysql":
            options["has_markers"] = self._has_markers
        if self._has_supported_driver:
            return make_adapter(self.driver, self.name, connector.connect, self._isolation_remedy, **options)
        raise ConfigError(
            f"the database {self.alias!r} cannot take part in a transaction: that needs PostgreSQL with psycopg 2 or "
            "3, or MySQL or MariaDB with mysqlclient or PyMySQL. To use it outside of transactions, list only the "
            "other aliases in the setting COORDLIB_DATABASES"
        )

    def explain_unreachable(self, driver_connection: Any) -> str:
        remedy = "Put the real address and database name in DATABASES, and remove options that the driver rejects"
        adapter = self.adapter
        try:
            adapter.check_login()
        except Exception as error:
            return f"coordlib cannot open a connection of its own to commit it: {text_of_error(error)}. {remedy}"
        # PostgreSQL finishes a branch only in the database that has prepared it.
        own_name = self._connector.database_name
        if own_name is not None and own_name != driver_connection.info.dbname:
            if isinstance(adapter, PostgreSQLBase) and adapter.reaches_database_of(driver_connection):
                return ""  # a pooler has two names for it
            return (
                f"the backend has chosen the database {driver_connection.info.dbname!r}, but coordlib would commit in "
                f"{own_name!r}. {remedy}"
            )
        return ""

    def prepared(self) -> list[PreparedBranch]:
        return self.adapter.prepared() if self._has_supported_driver else []

    def finish(self, branch: PreparedBranch, commit: bool) -> Finish:
        return self.adapter.finish(branch, commit)

    # -- branches

    def begin(self, gtid: bytes, bqual: bytes, remaining_s: Callable[[], float]) -> DjangoBranch | SavepointBranch:
        """
        Begin the branch `bqual` of the transaction `gtid`, normally on the current thread's Django connection.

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
        if transaction.is_service:  # the calls of a hosted service may run on different threads
            connection = Connection.of(db.connections.create_connection(self.alias))
        else:
            connection = Connection.of_thread(self.alias)
        connection.guard = self._guard
        if connection.owner is not None:
            raise transaction.refuse("connection-in-use", CONNECTION_IN_USE.format(self.alias))
        if connection.is_in_test_case:
            return SavepointBranch(self, connection, bqual)
        if connection.atomic_depth:
            take_over(self, connection, transaction)  # ends the transaction of ATOMIC_REQUESTS, or raises
        elif not connection.is_autocommit:
            raise UsageError(f"autocommit of {self.alias!r} is off: turn it on before the transaction")
        return DjangoBranch(self, connection, transaction, bqual, remaining_s)


def _default_name(alias: str, settings: dict[str, Any]) -> str:
    """Return "alias:NAME@HOST:PORT", without the parts that are not set."""
    separators = {"NAME": ":", "HOST": "@", "PORT": ":"}
    return alias + "".join(f"{separator}{settings[key]}" for key, separator in separators.items() if settings[key])


def attached_resources() -> list[Django]:
    """Return the resources that are registered with any cluster object."""
    return [resource for resource in attached.copy() if isinstance(resource, Django)]
