"""
Carrying the application's context variables over to a hook.

A hook runs later than the code that registered it, and possibly in another thread or task. It should still see that
code's context variables, such as a request id for logging. So `HookRegistrar` calls `capture_variables` when a hook is
registered, and the captured values are restored while the hook runs.

Hooks get only the thread-locals that the application declares, because an undeclared one may hold a connection.
coordlib does not declare the thread-locals of other libraries, because their names are private.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Final

from coordlib.patches import Library, PrivateName

__all__ = ["ADOPT_VARIABLES", "capture_variables"]

ADOPT_VARIABLES: Final = PrivateName(
    Library("asgiref", "3.14"),
    "asgiref.sync",
    "_restore_context",
    "Gives a hook the values of `Local`, such as the request's language, which would be ignored in another thread.",
)

# The prefixes of the names of variables that a hook does not get.
_NOT_CARRIED: Final = (
    "coordlib",  # transactions and locks, which have ended by the time the hook runs
    "current_async_library_cvar",  # sniffio's and asgiref's descriptions of the running thread
    "async_single_thread_context",
    "deadlock_context",
    "thread_sensitive_context",
)


def capture_variables() -> Callable[[], AbstractContextManager[None]]:
    """
    Record the application's context variables, and return a function that restores them for a `with` block.

    Running the hook in a copy of the context would be simpler. But a coroutine could only do that in a new task, and an
    asynchronous hook has to run in the task that owns the transaction's locks, or in its deputy.
    """
    values = {key: value for key, value in copy_context().items() if not key.name.startswith(_NOT_CARRIED)}
    return partial(_restored, values)


@contextmanager
def _restored(values: dict[ContextVar[Any], object]) -> Iterator[None]:
    # Set only the variables that differ. The default `...` makes a variable that has no value here count as different.
    tokens = [variable.set(value) for variable, value in values.items() if variable.get(...) is not value]
    try:
        # asgiref's `Local`, which Django uses, ignores values that were set in another thread until they are adopted.
        if asgiref := sys.modules.get(ADOPT_VARIABLES.module):
            adopt = ADOPT_VARIABLES.read(asgiref)
            if adopt:  # the function is private, so a version of asgiref may lack it
                adopt(copy_context())
        yield
    finally:
        # If an unfinished task is garbage-collected, this runs in another context, where `reset` raises ValueError.
        with suppress(ValueError):
            for token in tokens:
                token.var.reset(token)
