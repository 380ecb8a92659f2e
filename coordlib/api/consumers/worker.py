"""
The interface between a runner and the worker that it supervises.

A *runner* executes a worker's rounds in a loop, on a thread or in a task (see `runner`). `projection_worker` and
`group_worker` each implement a worker.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, TypeAlias

from coordlib.api.streams.subscriptions import BatchSubscription
from coordlib.operations.request import OpGen

__all__ = ["Warn", "Worker"]


class Worker(Protocol):
    """
    The interface of the worker that a runner supervises.

    Attributes:
        current: What the application's code is working on: usually an event, or else a label such as "on_live". It is
            None between calls of that code. If it stays the same object for too long, the runner reports a hung call.
        failure: The error raised for an event that the worker is going to retry, or None.
        is_busy: True from before a handler is called until its event has been acknowledged. `Cluster.close` calls
            `stop`, and then waits while this is True. So the worker must set it first, and then check `is_stopped`.
            In the other order, a handler could start after `Cluster.close` had found the worker idle.
    """

    current: object
    failure: Exception | None
    is_busy: bool

    @property
    def is_stopped(self) -> bool:
        """True once `stop` has been called."""

    @property
    def is_announced(self) -> bool:
        """True once the other workers can no longer pass events of this one's types."""

    @property
    def subscription(self) -> BatchSubscription | None:
        """The source of the worker's events, or None while another process does the work."""

    def stop(self) -> None:
        """Ask the worker to finish its current round soon and stop. This method is thread-safe."""

    def round_gen(self) -> OpGen[None]:
        """Do one round of work, or wait briefly for work to arrive. It is called again even after it has raised."""

    def leave_gen(self) -> OpGen[None]:
        """Give up this worker's share of the work, so that other workers can take it over."""

    def close(self) -> None:
        """
        Release the resources that the worker holds on its thread.

        Unlike `leave_gen`, this runs even if the cluster is closed.
        """


Warn: TypeAlias = Callable[[str, Exception], None]
"""A function that logs a warning about a runner. It takes the text that follows the runner's name, and the error."""
