"""Carrying the application's context variables over to a hook."""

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
    Return a function for a `with` block in which the application's context variables have their present values.

    `Context.run` would not do, because an asynchronous hook has to run in the task that owns the transaction's locks.
    """
    values = {key: value for key, value in copy_context().items() if not key.name.startswith(_NOT_CARRIED)}
    return partial(_restored, values)


@contextmanager
def _restored(values: dict[ContextVar[Any], object]) -> Iterator[None]:
    # The default `...` stands for a variable that has no value here.
    tokens = [variable.set(value) for variable, value in values.items() if variable.get(...) is not value]
    try:
        if asgiref := sys.modules.get(ADOPT_VARIABLES.module):
            adopt = ADOPT_VARIABLES.read(asgiref)
            if adopt:
                adopt(copy_context())
        yield
    finally:
        with suppress(ValueError):  # a destroyed task unwinds in another context
            for token in tokens:
                token.var.reset(token)
