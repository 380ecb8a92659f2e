"""
Faults that make the clocks of a simulated process jump or drift.

Each process has a wall clock and a monotonic clock. Their rates are in parts per thousand, so 1000 is exact.

A clock fault tests nothing if the cluster never notices it. `step_wall` and `drift` therefore check a few times
afterwards whether the change has had an effect, and if so, record that for the tests' coverage (`FaultTimeline.hit`).
"""

from __future__ import annotations

from typing import Final

from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.faults.kinds import Fault
from coordlib.testing.simulation.faults.restarts import Restarter
from coordlib.testing.simulation.faults.timeline import FaultTimeline
from coordlib.testing.simulation.world import Process, World

__all__ = ["ClockFaults"]

YEAR_MS: Final = 365 * 86_400_000
CHECK_MS: Final = 1500  # the interval between the checks of whether a fault has had an effect
CHECKS_MAX: Final = 4  # how many times such a check is repeated
WALL_STEP_MS_MIN: Final = 10_000
"""The smallest wall clock jump that can be distinguished from message delay."""


class ClockFaults:
    """The faults of clocks. Each public method applies one kind, as described in `FaultInjector.apply`."""

    def __init__(self, world: World, timeline: FaultTimeline, restarter: Restarter) -> None:
        self._world = world
        self._timeline = timeline
        self._restarter = restarter

    def step_wall(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Move a wall clock forwards or backwards, by between a millisecond and a year."""
        process = self._restarter.some_process(chance)
        if process is None:
            return []
        step_ms = round(YEAR_MS**fault.strength)
        process.wall_offset += chance.choice((-1, 1)) * step_ms
        if step_ms >= WALL_STEP_MS_MIN:
            self._timeline.later(CHECK_MS, self._check_wall_clock, process, CHECKS_MAX)
        return [process.name]

    def _check_wall_clock(self, process: Process, checks_left: int) -> None:
        """Count `step_wall_told` as covered once the leader detects the jump in this process's wall clock."""
        leader = self._world.leader
        if leader is not None and leader.service.is_leading and process.is_up:
            # The leader records each voter's wall clock as an offset from its own monotonic clock. If the recorded
            # offset is close to the actual one, the leader has received a reading from after the jump.
            recorded_offset_ms = leader.service.log_clock._walls.get(process.name)
            actual_offset_ms = process.wall_clock() - leader.clock()
            if recorded_offset_ms is not None and abs(recorded_offset_ms - actual_offset_ms) < WALL_STEP_MS_MIN // 2:
                self._timeline.hit("step_wall_told")
                return
        if checks_left:
            self._timeline.later(CHECK_MS, self._check_wall_clock, process, checks_left - 1)

    def drift_wall(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Make a wall clock run fast or slow by 0.1, 1 or 10 percent, for the duration of the fault."""
        process = self._restarter.some_process(chance)
        if process is None:
            return []
        process.set_wall_rate(chance.choice((900, 990, 999, 1001, 1010, 1100)))
        self._timeline.later(fault.duration_ms, process.set_wall_rate, 1000)
        return [process.name]

    def drift(self, fault: Fault, chance: RandomStream) -> list[str]:
        """Give a monotonic clock a new rate, within the error that the world's `ClockProfile` allows."""
        process = self._restarter.some_process(chance)
        error = self._world.clock.rate_error_permille_max
        if process is None or not error:
            return []
        process.set_rate(1000 + chance.choice((-error, error, chance.randint(-error, error))))
        self._timeline.later(CHECK_MS, self._check_drift, process, self._world.now, process.clock(), CHECKS_MAX)
        return [process.name]

    def _check_drift(self, process: Process, since_ms: int, since_clock_ms: int, checks_left: int) -> None:
        """
        Count `drift_felt` as covered once the process has read a clock that has measurably drifted from simulated time.

        The rate was changed at the simulated time `since_ms`, when the process's clock read `since_clock_ms`. These are
        compared with the same two times at the start of the latest iteration of the process's main loop.
        """
        true_elapsed_ms = process.turned_at_ms - since_ms
        measured_elapsed_ms = process.turn_clock_ms - since_clock_ms
        # A difference of one millisecond may be due to rounding.
        if true_elapsed_ms > 0 and abs(measured_elapsed_ms - true_elapsed_ms) > 1:
            self._timeline.hit("drift_felt")
        elif checks_left and process.is_up:
            self._timeline.later(CHECK_MS, self._check_drift, process, since_ms, since_clock_ms, checks_left - 1)
