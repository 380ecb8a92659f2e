"""The protocols for the objects that a node manages on behalf of API objects: components and background work."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol, TypeVar

from coordlib.operations.request import OpGen

__all__ = ["AnyComponent", "Background", "Component", "PersistentComponent"]


class Component(Protocol):
    """A helper object that exists once per cluster object and process, such as the transaction coordinator."""

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Clean up without raising. Use `run` for any operations, because the cluster object already refuses them."""


AnyComponent = TypeVar("AnyComponent", bound=Component)


class PersistentComponent(Component, Protocol):
    """A component that survives forks and `close()`, because the application holds references to its objects."""

    def restart(self) -> None:
        """Make the component usable again when the cluster object is restarted after `close()`."""


class Background(Protocol):
    """Work that runs alongside the application for the cluster object's lifetime, such as a watch with a callback."""

    @property
    def needs_loop(self) -> bool:
        """True if the work runs in an asyncio task instead of a thread."""

    @property
    def _was_cancelled(self) -> bool:
        """
        True if the task was cancelled because its event loop shut down.

        The work then resumes in the next event loop that uses the cluster object.
        """

    def _has_backlog(self) -> bool:
        """Return True if there is work left to do, and it continues while the calling thread waits."""

    def _resume(self) -> None:
        """
        Resume the work after a fork or a restart, without blocking.

        If `needs_loop` is true, this is called in the event loop.
        """
