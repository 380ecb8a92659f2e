"""
The scheduled steps of faults, and the record of their effects.

Most faults have later steps, such as ending a partition or restarting a process. They schedule these here instead of
directly in the world, so that `FaultInjector.heal` can cancel them all when it repairs the cluster.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from coordlib.testing.simulation.faults.kinds import Marks
from coordlib.testing.simulation.world import World

__all__ = ["FaultTimeline"]


class FaultTimeline:
    """
    A schedule of actions that can all be cancelled at once, when the cluster is repaired.

    Attributes:
        applied: The number of faults of each kind that have taken effect.
    """

    def __init__(self, world: World, marks: Marks | None) -> None:
        self.applied: Counter[str] = Counter()
        self._world = world
        self._marks = marks
        self._epoch = 0  # counts the calls of `cancel_all`; an action runs only in the epoch in which it was scheduled

    def at(self, time_ms: int, action: Callable[..., Any], *arguments: Any) -> None:
        self._world.at(time_ms, self._run_unless_repaired, self._epoch, action, arguments)

    def later(self, delay_ms: int, action: Callable[..., Any], *arguments: Any) -> None:
        self.at(self._world.now + delay_ms, action, *arguments)

    def cancel_all(self) -> None:
        self._epoch += 1

    def _run_unless_repaired(self, epoch: int, action: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        if epoch == self._epoch:
            action(*arguments)

    def record(self, kind: str, victims: list[str], duration_ms: int = 0) -> None:
        """Count a fault that has just taken effect on the processes `victims`, and add it to the world's history."""
        self.applied[kind] += 1
        duration = f", for {duration_ms / 1000:g} s" if duration_ms else ""
        self._world.history.record(victims, f"fault {kind}{duration}")

    def hit(self, mark: str) -> None:
        """
        Count that the run has reached the situation named `mark`, such as "all_members_down".

        Tests use these counts to check that the faults really cause the situations that they are meant to cause.
        """
        if self._marks is not None:
            self._marks.hit(mark)
