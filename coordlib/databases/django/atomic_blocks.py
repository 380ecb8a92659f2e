"""
Finding the `atomic()` blocks around the caller, so that no hook runs before they have committed.

`cluster.on_commit` looks for them whether or not a database is registered. So this module must not import or configure
Django, load a database's backend, or fail on a version of Django that coordlib does not support.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from coordlib.frameworks import CommitRegistrar
from coordlib.operations.aio import running_loop

if TYPE_CHECKING:
    from coordlib.databases.django.internals import Connection

__all__ = ["last_used", "open_atomic_blocks"]

last_used: Final[ContextVar[dict[str, Connection]]] = ContextVar("coordlib_django_connections")
"""
The connections on which a coroutine's `sync_to_async` calls last ran, by alias.

The module `lookup` sets this on the worker thread, and asgiref copies the change back to the coroutine when the call
returns.
"""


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
    """Return the Django connections that the current thread has already used."""
    connections = sys.modules["django.db"].connections
    if "settings" not in vars(connections):
        return []  # there is no connection yet, and listing them would load the project's settings
    wrappers: list[Any] = connections.all(initialized_only=True)
    return wrappers


def _is_in_atomic(wrapper: Any) -> bool:
    """Return True if the application has an `atomic()` block open. Those of `TestCase` and of a branch do not count."""
    connection: Connection | None = vars(wrapper).get("coordlib")
    if connection is not None and connection.owner is not None:
        return False
    return any(not block._from_testcase for block in wrapper.atomic_blocks)
