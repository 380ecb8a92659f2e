"""
The interface to frameworks, such as Django, that give each thread its own database connection.

Locks, hooks and commits have to take these connections into account. The connections are global to the process, so the
list of frameworks is global too. A resource adds itself to the list when it is registered, which saves the rest of
coordlib from importing any framework.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Final, Protocol

__all__ = ["Framework", "frameworks"]


class Framework(Protocol):
    def explain_early_release(self) -> str:
        """Return an explanation if a lock released now would be freed before the framework commits, or "" otherwise."""

    def explain_rollback(self) -> str:
        """Return an explanation if the framework has marked the current request for rollback outside any branch, or ""."""

    def outside_request(self) -> AbstractContextManager[None]:
        """Return a context in which an outcome hook's statements commit at once, instead of with the caller's request."""

    def release_thread(self) -> None:
        """Close the current thread's connection after it has run a hook, because no end of a request will close it."""


frameworks: Final[list[Framework]] = []
