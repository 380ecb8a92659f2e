"""
The declarations of the patches for Django's ORM.

Each declaration gives the library, the module and name of the method, when it is replaced, and why. `needs` lists other
private attributes that the replacement relies on. Declaring a patch changes nothing: `internals` and `patching` apply
them, and docs/reference/patches.md is generated from them. See `coordlib.patches.Patch` for the other fields.

A patch with `When.BRANCH` is applied to the single connection or pool that a branch uses, and not to its class.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from coordlib.patches import Library, Patch, When

DJANGO: Final = Library("Django", "5.2 to 6.1")
PSYCOPG_POOL: Final = Library("psycopg-pool", "3.3")

DJANGO_LOOKUP: Final = Patch(
    DJANGO,
    "django.db.utils",
    "ConnectionHandler.__getitem__",
    When.TRANSACTION,
    "Makes `connections[alias]` return the connection of the current transaction, and guards the others.",
    argument_count=1,
)
DJANGO_ALL_CONNECTIONS: Final = Patch(
    DJANGO,
    "django.db.utils",
    "ConnectionHandler.all",
    When.TRANSACTION,
    "Keeps Django's housekeeping from enlisting every database.",
    argument_count=1,
)
DJANGO_ATOMIC_VIEW: Final = Patch(
    DJANGO,
    "django.core.handlers.base",
    "BaseHandler.make_view_atomic",
    When.REGISTRATION,
    "Recognises the blocks that `ATOMIC_REQUESTS` opens, and notices when they roll back.",
)
DJANGO_CURSOR: Final = Patch(
    DJANGO,
    "django.db.backends.base.base",
    "BaseDatabaseWrapper._prepare_cursor",
    When.TRANSACTION,
    "Wraps the methods of each cursor that bypass `execute_wrapper()`: `callproc`, `stream` and those for `COPY`.",
    needs=("execute_wrappers",),
)

_on_connection: Final = partial(Patch, DJANGO, "django.db.backends.base.base", when=When.BRANCH)
DJANGO_ENSURE_CONNECTION: Final = _on_connection(
    "BaseDatabaseWrapper.ensure_connection",
    reason="Begins the branch on first use. The connection's state is also set to that of an `atomic()` block.",
    needs=("_close", "closed_in_transaction", "inc_thread_sharing", "dec_thread_sharing"),
)
DJANGO_TEMPORARY_CONNECTION: Final = _on_connection(
    "BaseDatabaseWrapper.temporary_connection",
    reason="Keeps the branch's connection open if its first use is to ask for the server's version.",
)
DJANGO_ON_COMMIT: Final = _on_connection(
    "BaseDatabaseWrapper.on_commit", reason="Records the context in which a hook is registered."
)
DJANGO_DURABLE: Final = Patch(
    DJANGO,
    "django.db.transaction",
    "Atomic.__enter__",
    When.REGISTRATION,
    "Applies the setting `COORDLIB_ALLOW_DURABLE`.",
    is_essential=False,
    argument_count=0,
)
DJANGO_NEW_CONNECTION: Final = _on_connection(
    "BaseDatabaseWrapper.get_new_connection", reason="Applies the transaction's timeout to connecting."
)

DJANGO_POOL_CHECK: Final = Patch(
    PSYCOPG_POOL,
    "psycopg_pool",
    "ConnectionPool._check",
    When.BRANCH,
    "Adds a timeout to the health check of Django's pool. It stays in place after the branch.",
    is_essential=False,
)
