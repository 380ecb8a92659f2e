"""
Distributed transactions in a view that runs under Django's setting `ATOMIC_REQUESTS`.

Such a view is already inside a database transaction when it begins a distributed one, whose branch needs the same
connection. If the request's transaction has only read, we commit it early, and the branch *takes over* the connection.
Otherwise the ORM cannot join.

The branch does not adopt the request's earlier writes, which would be lost silently if the view caught an abort.
"""

from __future__ import annotations

from functools import wraps
from typing import TYPE_CHECKING, Any, Final, cast

from coordlib.databases.django.internals import Connection
from coordlib.databases.django.patching import View
from coordlib.databases.django.registered import SERVER_KINDS, AliasResource, watching_driver
from coordlib.databases.postgresql.connection import TransactionStatus
from coordlib.databases.postgresql.protocol import PostgreSQLBase
from coordlib.databases.postgresql.writes import TRANSACTION_NUMBER
from coordlib.databases.row_locks import explain_earlier_lock
from coordlib.errors import UsageError
from coordlib.sql.statements import PLAIN_READ, Impact, Statement
from coordlib.txn.orms import CurrentTransaction

if TYPE_CHECKING:  # it needs a driver that the application may lack
    from coordlib.databases.mariadb.resource import MariaDB

__all__ = ["is_harmless", "mark_atomic_requests", "take_over", "try_to_commit_early"]

_HARMLESS: Final = Impact.READS | Impact.SAVEPOINT | Impact.UNDOES | Impact.SETS_SESSION | Impact.ADVISORY_LOCK
"""The kinds of work that do not depend on when the database transaction ends."""

_SELECT_MUST_STAY_OPEN: Final = (
    f"SELECT {TRANSACTION_NUMBER} IS NOT NULL OR current_setting('transaction_isolation') <> 'read committed' "
    "OR EXISTS (SELECT FROM pg_cursors WHERE name <> '' AND NOT is_holdable)"
)
"""A query for whether an open transaction in PostgreSQL has writes, a snapshot or a cursor to preserve."""

_SELECT_PATH_AND_ROLES: Final = "SELECT current_setting('search_path'), current_user::text, session_user::text"
"""A query for the search path and the roles, which an application may have changed to select a tenant."""

_LOST_TENANT: Final = (
    "this request can no longer use the database, because its local search path or role ended when coordlib tried to "
    "replace the transaction of ATOMIC_REQUESTS. If a stored function selects the tenant, call it inside coordlib's "
    "transaction"
)


def mark_atomic_requests(view: View, atomic_aliases: list[str]) -> View:
    """
    Wrap `view` to record which `atomic()` blocks were opened by `ATOMIC_REQUESTS`.

    A coordlib transaction may replace such a block, but not one that the application opened itself.
    """
    if not atomic_aliases:
        return view

    @wraps(view)
    def watched(*arguments: Any, **options: Any) -> Any:
        # Django has yet to open the request's block, so leave out any connection that is already inside another block.
        # The block that a branch pretends to be does not count.
        connections = [
            each
            for each in map(Connection.of_thread, atomic_aliases)
            if each.atomic_depth <= (0 if each.owner is None else 1)
        ]
        for connection in connections:
            connection.is_in_atomic_request = True
            connection.request_has_changes = False
            connection.locked_table = ""
        try:
            return view(*arguments, **options)
        finally:
            for connection in connections:
                connection.is_in_atomic_request = False

    return watched


def is_harmless(connection: Connection, statement: Statement) -> bool:
    """Return True if the text of a statement gives no reason to keep the transaction of `ATOMIC_REQUESTS` open."""
    if statement is PLAIN_READ:
        return True
    # An unknown function may write, but PostgreSQL will report that when `try_to_commit_early` asks. It would not
    # report a variable that the function has set. A bare call such as `SELECT set_tenant(7)` is likely to set one, so
    # only a query on a table gets the benefit of the doubt.
    can_ask_server = statement.is_table_query and connection.wrapper.vendor == "postgresql"
    allowed = _HARMLESS
    if can_ask_server:
        allowed |= Impact.MAY_WRITE
    if statement.impact not in allowed:  # the impact has a flag that `allowed` lacks
        return False
    # The name is empty if the SQL does not reveal which setting it changes, or for how long. A commit might reset it.
    return all(setting.name for setting in statement.settings)


def take_over(resource: AliasResource, connection: Connection, transaction: CurrentTransaction) -> None:
    """
    End the transaction that `ATOMIC_REQUESTS` has opened, so that a branch can use the connection.

    Raise `UsageError` if that transaction cannot safely be ended early, or if any other `atomic()` block is open.
    """
    if not connection.is_in_atomic_request or connection.atomic_depth > 1:
        raise UsageError(
            f"an atomic() block of {resource.alias!r} is around this transaction, and they cannot commit together: "
            "begin the transaction first, or remove that block"
        )
    if try_to_commit_early(resource, connection):
        return
    message = (
        f"ATOMIC_REQUESTS has begun a transaction in {resource.alias!r} that has already written, locked rows, "
        "changed a local setting, opened an iterator() or read from a snapshot, so this transaction cannot "
        "take its place. Move that work inside this transaction, for example by decorating the view with "
        "@cluster.transactional, or decorate the view with "
        f"@transaction.non_atomic_requests(using={resource.alias!r})"
    )
    if connection.needs_rollback:
        # The request's own work will be rolled back, so prevent the commit even if the application catches this.
        raise transaction.refuse("cannot-join", message) from connection.rollback_cause
    if connection.locked_table:
        raise UsageError(explain_earlier_lock(connection.locked_table))
    raise UsageError(message) from None


def try_to_commit_early(resource: AliasResource, connection: Connection) -> bool:
    """
    Try to commit the database transaction that `ATOMIC_REQUESTS` has opened, and return True on success.

    Return False, and leave it open, if it has made changes, holds a snapshot or a cursor, or is marked for
    rollback.

    Also return False if the commit turns out to have reset the search path or the role, which a stored function may
    have set for that transaction only. The request has then lost its tenant. We cannot restore that, because other
    variables may have been lost too and cannot be listed, so the request is marked for rollback.
    """
    if connection.request_has_changes or connection.needs_rollback:
        return False
    adapter = resource.adapter
    driver_connection = connection.driver_connection
    with connection.internal_use(), watching_driver(adapter, driver_connection):
        if SERVER_KINDS[resource.driver] == "mysql":
            must_stay_open = cast("MariaDB", adapter).may_have_snapshot(driver_connection)
        elif driver_connection.info.transaction_status == TransactionStatus.IDLE:
            return True  # no statement has run yet, so PostgreSQL has nothing to commit
        else:
            must_stay_open = _must_stay_open_on_postgresql(driver_connection)
        if must_stay_open:
            return False

        before_commit = _read_path_and_roles(resource, driver_connection)
        driver_connection.commit()
        has_kept_tenant = _read_path_and_roles(resource, driver_connection) == before_commit
        if has_kept_tenant:
            return True
        with driver_connection.cursor() as cursor:
            # The mark for rollback below does not stop `copy()` or the driver's own cursors from writing.
            cursor.execute("SET TRANSACTION READ ONLY")
    connection.mark_for_rollback(UsageError(_LOST_TENANT))
    return False


def _must_stay_open_on_postgresql(driver_connection: Any) -> bool:
    with driver_connection.cursor() as cursor:
        cursor.execute(_SELECT_MUST_STAY_OPEN)
        (must_stay_open,) = cursor.fetchone()
    return bool(must_stay_open)


def _read_path_and_roles(resource: AliasResource, driver_connection: Any) -> object:
    """Return the search path and roles on PostgreSQL. Return None on MariaDB, where a commit resets no settings."""
    adapter = resource.adapter
    if not isinstance(adapter, PostgreSQLBase):
        return None
    return adapter.run(adapter.wrap(driver_connection).execute(_SELECT_PATH_AND_ROLES))
