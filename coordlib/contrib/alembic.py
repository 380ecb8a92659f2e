"""
Alembic integration: finish abandoned branches before a migration. This module only needs SQLAlchemy.

A *branch* is a distributed transaction's work in one database. Once it is *prepared* for the two-phase commit, it keeps
its locks even if its process dies, so a migration of the same tables would wait until the branch is finished.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from typing import Any

from sqlalchemy import Connection

from coordlib import AsyncCluster, Cluster
from coordlib.api.transactions.recovery.migrations import finish_abandoned
from coordlib.databases.listing import list_branches
from coordlib.errors import UsageError

__all__ = ["finish_abandoned_branches"]


def finish_abandoned_branches(cluster: Cluster | AsyncCluster, connection: Connection) -> None:
    """
    Commit or roll back the branches that dead processes have left prepared, so that they cannot block a migration.

    Call it in Alembic's `env.py`, after `context.configure()`. It does nothing if the command has no revision to apply
    or revert. Otherwise it blocks, and starts `cluster` only if a branch stays prepared. See docs/guide/databases.md.

    If you call it before `context.configure()`, it looks for branches whatever the command is, because the version
    table is not known yet.

    An abandoned branch can take `session_ttl` to finish if its initiator has only just died. If the transaction is
    merely slow, this function waits until its initiator has stayed alive for `session_ttl` plus 5 seconds. While the
    cluster is unreachable, it cannot tell a slow transaction from an abandoned one, so it waits for a callee's branch
    for the whole of that transaction's timeout.

    A branch that belongs to another cluster only causes a warning. Branches that are prepared after the check are left
    for the running servers to finish.

    Args:
        cluster: A cluster object with which the database is registered, under the same name as in the application.
        connection: The migration's connection. If it was not in a transaction, it is not left in one.

    Raises:
        WaitTimeout: A branch could not be finished. The message names it, and gives the reason.
        UsageError: `cluster` has no registered database, or `connection` is not a `Connection`.
    """
    if not isinstance(connection, Connection):
        raise UsageError(
            f"finish_abandoned_branches() takes the Connection that you pass to context.configure(); got {connection!r}"
        )
    names = [resource.name for resource in cluster._node.declared_resources()]
    if not names:
        raise UsageError("the cluster object has no database: register it with cluster.resource(...) first")

    def fetch_all(sql: str) -> Sequence[Any]:
        return connection.exec_driver_sql(sql).all()

    list_prepared = partial(list_branches, connection.dialect.name, fetch_all)
    was_in_transaction = connection.in_transaction()
    try:
        if _may_migrate(connection):
            # Every database is already registered with `cluster`, so its node recovers all of them.
            finish_abandoned(names, list_prepared, lambda _name: cluster._node)
    finally:
        if not was_in_transaction:
            connection.rollback()  # Alembic does not commit a transaction that it has not begun itself


def _may_migrate(connection: Connection) -> bool:
    """Return False if one of Alembic's commands is running, and has no revision to apply or revert."""
    environment: Any = sys.modules.get("alembic.context")
    if not hasattr(environment, "script"):  # this attribute only exists while `env.py` runs
        return True
    try:
        context = environment.get_context()
    except Exception:  # Alembic has no specific class for this
        return True  # `env.py` has yet to name its version table
    if context.connection is not connection:
        return True

    # This is the "work function" that `MigrationContext.run_migrations` describes. It returns the steps to run.
    plan = context.opts.get("fn")
    if getattr(plan, "__module__", "") != "alembic.command":
        return True  # the application's own function may have side effects
    if "destination_rev" not in context.opts:
        return False  # a command such as `current` or `check`
    revisions = context.get_current_heads()
    try:
        return bool(plan(revisions, context))
    except sys.modules["alembic.util"].CommandError:
        return True  # Alembic reports the error itself
