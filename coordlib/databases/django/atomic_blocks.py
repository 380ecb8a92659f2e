"""
Finding the `atomic()` blocks around the caller, so that no lock passes on and no hook runs before they have committed.

Every lock and `cluster.on_commit` look for them, whether or not a database is registered. So this module must not
import or configure Django, load a database's backend, or fail on a version of Django that coordlib does not support.
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from coordlib.frameworks import CommitRegistrar
from coordlib.operations.aio import running_loop

if TYPE_CHECKING:
    from coordlib.databases.django.internals import Connection

__all__ = ["explain_early_release", "last_used", "open_atomic_blocks"]

last_used: Final[ContextVar[dict[str, Connection]]] = ContextVar("coordlib_django_connections")
"""
The connections on which a coroutine's `sync_to_async` calls last ran, by alias.

The module `lookup` sets this on the worker thread, and asgiref copies the change back to the coroutine when the call
returns.
"""


def explain_early_release(exempt_aliases: Collection[str] = ()) -> str:
    """Return an error message if the caller is in an `atomic()` block that a lock would not outlast, or else ""."""
    if "django.db" not in sys.modules:
        return ""
    with suppress(Exception):  # another version of Django may lack anything that is used here
        for wrapper in _opened_connections():
            if wrapper.alias not in exempt_aliases and _is_in_atomic(wrapper):
                return (
                    f"this lock would pass on before the enclosing atomic() block of {wrapper.alias!r} commits, so its "
                    "next holder could read stale rows. Take the lock outside of that block; with ATOMIC_REQUESTS, "
                    "decorate the view with @transaction.non_atomic_requests. Or register the database, and replace "
                    "the block by a transaction, which keeps its locks until it has committed: "
                    "`with cluster.transaction(), cluster.lock(name):` also works with ATOMIC_REQUESTS"
                )
    return ""


def open_atomic_blocks() -> list[CommitRegistrar]:
    """Return Django's `on_commit` for each connection of this thread whose `atomic()` block is going to commit."""
    # The connection of a coroutine's `sync_to_async` calls may be in the block of another coroutine by now.
    if "django.db" not in sys.modules or running_loop() is not None:
        return []
    with suppress(Exception):  # another version of Django may lack anything that is used here
        return [wrapper.on_commit for wrapper in _opened_connections() if _will_run_hooks(wrapper)]
    return []


def _will_run_hooks(wrapper: Any) -> bool:
    """Return True if the connection is in a block whose end commits. It does not in a test, or without autocommit."""
    is_in_test_case = any(block._from_testcase for block in wrapper.atomic_blocks)
    return _is_in_atomic(wrapper) and wrapper.commit_on_exit and not is_in_test_case


def _opened_connections() -> list[Any]:
    """Return the Django connections that the current thread or coroutine has already used."""
    connections = sys.modules["django.db"].connections
    if "settings" not in vars(connections):
        return []  # there is no connection yet, and listing them would load the project's settings
    wrappers: list[Any] = connections.all(initialized_only=True)
    if running_loop() is not None:
        wrappers += [connection.wrapper for connection in last_used.get({}).values()]
    return wrappers


def _is_in_atomic(wrapper: Any) -> bool:
    """Return True if the application has an `atomic()` block open. Those of `TestCase` and of a branch do not count."""
    connection: Connection | None = vars(wrapper).get("coordlib")
    if connection is not None and connection.owner is not None:
        return False
    return any(not block._from_testcase for block in wrapper.atomic_blocks)
