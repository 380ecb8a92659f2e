"""
The replacement of the lookup `connections[alias]`, and the *guard*, which checks each statement before it runs.

Django has no extension point for beginning a branch. So inside a transaction, the first lookup enlists the current
thread's connection: it begins a branch, which is the connection's `owner` until the transaction ends.

Invariant: a statement runs on the connection that Django would have used without coordlib, because only that one has
the request's search path, role and other state. If that connection cannot be the branch's, the statement is refused.
Hosted services, whose methods other processes call through the cluster, are the exception: their calls run on any of
coordlib's threads, so each of their branches gets a new connection.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from typing import Final

from coordlib.databases.django import patching
from coordlib.databases.django.atomic_blocks import last_used
from coordlib.databases.django.atomic_requests import is_harmless
from coordlib.databases.django.branches import DjangoBranch, SavepointBranch
from coordlib.databases.django.callbacks import check_at_first_use
from coordlib.databases.django.internals import Connection, Guard
from coordlib.databases.django.registered import FindTransaction, attached
from coordlib.databases.django.settings import configured_aliases
from coordlib.databases.outside import OutsideConnection, beside_batch, refusal
from coordlib.databases.reporting import reporting
from coordlib.databases.view_batches import running_batch
from coordlib.frameworks import independent_aliases
from coordlib.patches.thread_pools import current_job
from coordlib.sql.statements import Dialect, describe
from coordlib.txn.participants import label_of

# isort: split
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

__all__ = ["CONNECTION_IN_USE", "callers_connection", "guard_connections"]

CONNECTION_IN_USE: Final = (
    "this thread's connection to {!r} is in use by another transaction, and Django has only one for each thread. For "
    "independent work, add a second alias for the same database to DATABASES, and mark it with "
    "coordlib.independent(alias) or use it in a transaction with propagation='requires_new'"
)

# Django's `DatabaseCache` ignores a duplicate key, which concurrent requests cause. Its rows are no part of the work
# that has to commit together, so losing one must not abort the transaction.
_CACHE_INSERT: Final = re.compile(r"INSERT INTO \S+ \(.cache_key., .value., .expires.\) VALUES")


@cache
def guard_connections(find_any_transaction: FindTransaction) -> Guard:
    """Check the statements of all connections from now on, registered or not. Return the function that does so."""
    guard = partial(_guard, find_any_transaction)

    def watch_copy(connection: BaseDatabaseWrapper, **_: object) -> None:
        watched = Connection.of(connection)
        watched.guard = watched.guard or partial(_guard_outside, find_any_transaction)

    patching.replace_lookup(partial(_look_up, guard))
    connection_created.connect(watch_copy, weak=False)  # `connection.copy()` bypasses the lookup
    return guard


# --- the lookup --------------------------------------------------------------------------------------------


def _look_up(guard: Guard, alias: str) -> Connection:
    """Return the connection for `connections[alias]`, which is normally the current thread's own."""
    own = Connection.of_thread(alias)
    own.guard = guard
    # coordlib's own statements must not enlist anything. The same goes for a lookup in an event loop, where Django
    # runs no statements, and only looks at the features of a connection.
    if own.is_internal or asyncio._get_running_loop() is not None:
        return own

    # Remember the connection for `callers_connection`.
    by_alias = last_used.get({})
    if by_alias.get(alias) is not own:
        last_used.set({**by_alias, alias: own})

    check_at_first_use(own.wrapper)  # a branch could not replace a broken connection once it has begun on it

    return _connection_for(own)


def _connection_for(own: Connection) -> Connection:
    """
    Return the connection that the caller should use, enlisting it in the current transaction if there is one.

    This is normally `own`, the current thread's connection. In a hosted service, each branch has a separate connection.

    Raises:
        UsageError: The transaction uses the database on another thread, or another transaction is using `own`.
    """
    alias = own.wrapper.alias
    # `attached` has the registered databases. An alias that was passed to `coordlib.independent` is never enlisted.
    resources = () if alias in independent_aliases else attached
    for resource in resources:
        if resource.alias != alias:
            continue
        transaction = resource.find_transaction()
        if transaction is None:
            continue
        branch = transaction.branch_in(resource)  # begins the branch if the transaction has none here yet
        enlisted = Connection.of(branch.connection)
        if enlisted is own or transaction.is_service:
            return enlisted
        raise transaction.refuse(
            "wrong-context",
            f"this transaction uses {alias!r} on another thread, and Django has a separate connection for each "
            "thread. Do all of its database work on one thread: in a coroutine, "
            "use the ORM's async methods or sync_to_async()",
        )
    # The caller has no branch here, so its statements must not end up in the branch of another transaction.
    if own.owner is not None:
        raise refusal(None, CONNECTION_IN_USE.format(alias))
    return own


def callers_connection(alias: str) -> Connection | None:
    """Return the current thread's connection or, in a coroutine, the one that its `sync_to_async` calls have used."""
    if asyncio._get_running_loop() is None:
        return Connection.peek(alias)
    return last_used.get({}).get(alias)


# --- the guard ---------------------------------------------------------------------------------------------


def _guard(find_any_transaction: FindTransaction, connection: Connection, sql: object) -> AbstractContextManager[None]:
    """
    Return a context manager for running `sql` on `connection`, unless that would bypass the caller's transaction.

    The check catches applications that keep a connection or cursor instead of looking it up in `django.db.connections`.
    """
    expected = _connection_for(connection)  # like a lookup, this may enlist the connection, or raise
    if expected is not connection:
        why = "this connection is not that of the current transaction: look it up again in django.db.connections"
        raise refusal(find_any_transaction(), why, "wrong-context")
    if connection.owner is None:
        # Under `ATOMIC_REQUESTS`, a branch may take over the connection later, provided the request has only read.
        if connection.is_in_atomic_request and not is_harmless(connection, connection.describe(sql)):
            connection.request_has_changes = True
        return _guard_outside(find_any_transaction, connection, sql)
    branch = connection.owner
    assert isinstance(branch, DjangoBranch | SavepointBranch)
    statement = connection.describe(sql)
    branch.before_statement(statement)
    transaction = branch.resource.find_transaction()
    assert transaction is not None  # otherwise `_connection_for` would have raised
    text = sql if isinstance(sql, str) else ""
    if _CACHE_INSERT.match(text):
        return nullcontext()
    return reporting(transaction.savepoints, connection, label_of(branch.resource.name), statement, text)


def _guard_outside(
    find_any_transaction: FindTransaction, connection: Connection, sql: object
) -> AbstractContextManager[None]:
    """
    Return a context manager for running `sql` on a connection that no branch is using.

    A rollback would not undo such a statement. `databases.outside` therefore checks it, and raises `UsageError` for a
    write, if the caller is one of these:

    * code inside a transaction;
    * a thread pool's job that a transaction has submitted;
    * a projection's handler, which must write only in its *batch*, the database transaction that applies its events.
    """
    transaction = find_any_transaction()
    alias = connection.wrapper.alias
    if alias in independent_aliases:
        return nullcontext()
    is_in_batch = transaction is None and running_batch() is not None
    needs_check = transaction is not None or is_in_batch or current_job.get() is not None
    if not needs_check:
        return nullcontext()

    dialect = Dialect.named(connection.wrapper.vendor)
    statement = describe(sql, dialect)
    resources = [resource for resource in attached if resource.alias == alias]
    if is_in_batch and (resources or alias in configured_aliases()):
        return beside_batch(connection.driver_connection, dialect, statement)

    # Choose the explanation that the error will give if `running` refuses the statement.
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
    with connection.wrapper.wrap_database_errors:  # the check may run a query
        return outsider.running(statement, transaction)
