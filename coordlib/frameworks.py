"""
The interface through which coordlib's core calls a framework that manages its own database connections.

Django gives each thread its own connection, which matters to callbacks, hooks and commits. For example, a hook must not
run inside the request's `atomic()` block. The core must not import Django, so it calls the objects in the list
`frameworks` instead. Each Django database is added to that list when it is registered for use in transactions. The list
is global to the process, because the connections are too.

A *callback* is an application's function that coordlib calls outside a web request, such as the handler of an event.

This module is private, and imports no framework. Besides `frameworks`, it has more registries through which the core
learns about other libraries, such as `task_detectors`. The code for particular libraries is in `coordlib.contrib` if an
application sets it up itself, and in `coordlib.integrations` if coordlib does so.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Final, Protocol

from coordlib.system.triggers import CALLBACK

__all__ = [
    "CommitRegistrar",
    "Framework",
    "HookContext",
    "callback_cleanups",
    "frameworks",
    "independent_aliases",
    "iterator_attributes",
    "like_a_request",
    "orm_transaction_finders",
    "task_detectors",
    "upload_finders",
    "view_detectors",
]

HookContext = Callable[[], AbstractContextManager[object]]
"""A function that returns a context manager for running a hook, which restores state saved at its registration."""

CommitRegistrar = Callable[[Callable[[], None]], None]
"""A function that registers a hook for the commit of an ORM's own transaction."""


class Framework(Protocol):
    """What the core asks of a framework that manages database connections."""

    def explain_rollback(self) -> str:
        """
        Return an error message if the framework has marked the current request for rollback, or "" otherwise.

        This only covers connections that are not taking part in a coordlib transaction. A connection that is taking
        part reports the problem when the transaction asks it whether it can commit.
        """

    def capture_settings(self, *, is_message: bool, is_self_contained: bool) -> HookContext:
        """
        Record the tenant that the caller has selected on its connection, and return a way to select it for a hook.

        An application that serves several customers (tenants) may switch its connection between their data. A hook
        runs later, and must use the same tenant as the code that registered it.

        Args:
            is_message: Whether the hook sends a message that would be sent at once outside a transaction. It then
                keeps local settings too. Reading those is the only I/O that this method may do.
            is_self_contained: Whether the hook runs no application code, and so runs even if the tenant is not known.
        """

    def outside_request(self) -> AbstractContextManager[None]:
        """Return a context manager for running a commit or rollback hook outside the request's database transaction."""

    def release_thread(self) -> None:
        """
        Close the current thread's database connection after a hook has run on it.

        The framework only closes connections at the end of a request, and this thread is not serving one.
        """


frameworks: Final[list[Framework]] = []
"""The frameworks that this process uses."""

orm_transaction_finders: Final[list[Callable[[], list[CommitRegistrar]]]] = []
"""Functions that return a registrar for each of an ORM's own transactions that the caller is in."""

task_detectors: Final[list[Callable[[object], bool]]] = []
"""Functions that return True for a task of a task queue such as Celery. `coordlib.integrations` provides them."""

view_detectors: Final[list[Callable[[object], bool]]] = []
"""Functions that return True for a view that a route has just registered. `coordlib.integrations` provides them."""

iterator_attributes: Final[dict[str, str | None]] = {}
"""
The attribute in which a class's instances hold an iterator, by the qualified name of the class.

None means that the instances hold no iterator that could be exhausted. `coordlib.integrations` provides the entries.
"""

upload_finders: Final[list[Callable[[Sequence[object]], list[object]]]] = []
"""Functions that return the uploaded files of a view, given its arguments. `coordlib.integrations` provides them."""

independent_aliases: Final[set[str]] = set()
"""
The aliases of Django's databases that stay out of transactions, because they were passed to `coordlib.independent`.

An alias may be added before Django is configured.
"""

callback_cleanups: Final[ContextVar[dict[object, Callable[[], None]] | None]] = ContextVar(
    "coordlib_callback", default=None
)
"""The connections that the running callback has used, each with its clean-up function, or None outside a callback."""


class like_a_request:  # not a `contextmanager`, which is several times slower, because this runs for each event
    """
    A block that looks after the frameworks' connections while coordlib runs a callback.

    A framework only replaces broken and old connections around a web request. Without this, a thread or task that
    serves no requests would keep a broken connection for ever.

    Enter this block outside the callback's own context, so that a clean-up can keep a connection for the next callback.
    """

    __slots__ = ("_cleanups", "_outer")

    def __enter__(self) -> None:
        CALLBACK.fire()
        self._outer = callback_cleanups.get()
        self._cleanups: dict[object, Callable[[], None]] = {}
        callback_cleanups.set(self._cleanups)

    def __exit__(self, *_: object) -> None:
        callback_cleanups.set(self._outer)
        for clean_up in list(self._cleanups.values()):
            clean_up()
