"""
The interface through which coordlib's core calls a framework that manages its own database connections.

Django gives each thread its own connection, which matters to locks, callbacks, hooks and commits. For example, a lock
must not be released inside `atomic()`. The core must not import Django, so it calls the objects in the list
`frameworks` instead. Each Django resource adds itself to that list when it is registered. The list is global to the
process, because the connections are too.

This module is private. It holds only that interface and a few such lists, and imports no framework. The code for
particular libraries is in `coordlib.contrib` if an application sets it up itself, and in `coordlib.integrations` if
coordlib does so. `coordlib.patches` is the mechanism with which that code replaces a library's functions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Final, Protocol

__all__ = ["Framework", "HookContext", "frameworks", "independent_aliases", "like_a_request", "task_detectors"]

HookContext = Callable[[], AbstractContextManager[object]]
"""A function that returns a context manager in which a hook sees some of the state from when it was registered."""


class Framework(Protocol):
    """What the core asks of a framework that manages database connections."""

    def explain_early_release(self) -> str:
        """
        Return an error message if it is unsafe to release a lock now, or "" if it is safe.

        It is unsafe while the framework has an open database transaction, because the next holder could read stale
        rows.
        """

    def explain_rollback(self) -> str:
        """
        Return an error message if the framework has marked the current request for rollback, or "" otherwise.

        This only covers connections that are not enlisted. An enlisted connection reports the problem when it votes.
        """

    def capture_settings(self) -> HookContext:
        """Record the tenant that the caller has selected on its connection. This does no I/O."""

    def outside_request(self) -> AbstractContextManager[None]:
        """Return a context manager for running a commit or rollback hook outside the request's database transaction."""

    def around_callback(self) -> AbstractContextManager[None]:
        """Return a context manager that replaces broken connections and closes old ones, as is done for a request."""

    def release_thread(self) -> None:
        """
        Close the current thread's database connection after a hook has run on it.

        The framework only closes connections at the end of a request, and this thread is not serving one.
        """


frameworks: Final[list[Framework]] = []
"""The frameworks that this process uses."""

task_detectors: Final[list[Callable[[object], bool]]] = []
"""Functions that return True for a task that a queue has registered. `coordlib.integrations` provides them."""

independent_aliases: Final[set[str]] = set()
"""The aliases of Django's databases that `coordlib.independent` has marked, possibly before Django was configured."""


@contextmanager
def like_a_request() -> Iterator[None]:
    """
    Manage the frameworks' connections while coordlib calls the application outside a request.

    This is for threads and tasks that serve no requests.
    """
    with ExitStack() as stack:
        for framework in frameworks:
            stack.enter_context(framework.around_callback())
        yield
