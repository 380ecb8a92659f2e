"""
What locks, hooks and commits need from a framework that gives each thread a database connection of its own, as Django does.

Such connections are global to the process, and so is the list of frameworks. A resource adds itself when it is registered,
which keeps the rest of coordlib from importing any framework.
"""

from __future__ import annotations

from typing import Final, Protocol

__all__ = ["Framework", "frameworks"]


class Framework(Protocol):
    def explain_early_release(self) -> str:
        """If a lock that the caller released now would pass on before the framework commits, say so. Otherwise return ""."""

    def explain_rollback(self) -> str:
        """If the framework has marked the caller's request for rollback outside of any branch, say so. Otherwise return ""."""

    def release_thread(self) -> None:
        """Close the connection of a thread that has run a hook, because no request will end there."""


frameworks: Final[list[Framework]] = []
