"""
Profiles that describe the quality of the simulated network, disks and clocks while no fault is active.

A `World` takes one profile of each kind. The defaults are mild. Each `draw` method returns a random profile, so that
different seeds test different conditions. A value that is listed twice among its choices is twice as likely.

Most delays are exponentially distributed up to a maximum, and a few *slow* ones are much longer. `quantiles` turns such
a distribution into a table, from which each delay can be drawn with a single random number.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from coordlib.testing.simulation.choices import RandomStream

__all__ = ["ClockProfile", "DiskProfile", "NetworkProfile", "quantiles"]

QUANTILES: Final = 1024  # the number of entries in a table of delays


def quantiles(low: int, mean: float, high: int, slow_chance: float, slow: int) -> list[int]:
    """
    Return a table of delays in milliseconds, in ascending order. All entries are equally likely.

    The usual delays are exponentially distributed from `low`, with the given `mean`, and are capped at `high`. The
    share `slow_chance` of the entries is instead spread evenly between `high` and `slow`.
    """
    slow_count = round(slow_chance * QUANTILES)
    usual_count = QUANTILES - slow_count
    table = []
    for place in range(usual_count):
        probability = (place + 0.5) / usual_count
        # This is the inverse of the exponential distribution's cumulative distribution function.
        delay = low - (mean - low) * math.log(1 - probability) if mean > low else low
        table.append(min(round(delay), high))
    for place in range(slow_count):
        table.append(high + round((slow - high) * (place + 1) / slow_count))
    return table


@dataclass(frozen=True)
class NetworkProfile:
    """
    The behaviour of the network when no fault is active. Probabilities apply per frame.

    Frames on one connection stay in order. Frames on different connections may be reordered, even if one connection
    replaces the other.
    """

    delay_ms_min: int = 0
    delay_ms_mean: float = 1.5
    delay_ms_max: int = 6
    slow_chance: float = 0.01  # a frame takes between `delay_ms_max` and `slow_ms_max` instead
    slow_ms_max: int = 60
    late_chance: float = 0.3  # a frame arrives although its connection has ended
    duplicate_chance: float = 0.0  # a second copy arrives a little later
    replay_chance: float = 0.0  # an old frame between the same processes arrives again, from any session
    corrupt_chance: float = 0.0  # flipped bits, truncation, noise, or a frame from another cluster
    queue_frames_max: int = 1000  # sending fails if this many frames are in transit in one direction of a connection
    bulk_queue_frames_max: int = 64  # the same limit for the separate connections that carry bulk data

    @classmethod
    def draw(cls, chance: RandomStream) -> NetworkProfile:
        """Return a random network profile. Duplicates, replays and corruption each occur for half of all seeds."""
        low = chance.choice((0, 0, 0, 1, 5))
        mean = low + chance.choice((0.7, 1.5, 1.5, 4.0, 12.0))

        def rare(most: float) -> float:
            """Return 0 for half of all seeds, and otherwise a probability of up to `most`."""
            return round(chance.random() * most, 5) if chance.random() < 0.5 else 0.0

        return cls(
            delay_ms_min=low,
            delay_ms_mean=mean,
            delay_ms_max=low + round(4 * (mean - low)),
            slow_chance=chance.choice((0.0, 0.003, 0.01, 0.03)),
            slow_ms_max=chance.choice((30, 60, 200, 600)),
            late_chance=chance.choice((0.0, 0.3, 0.9)),
            duplicate_chance=rare(0.05),
            replay_chance=rare(0.02),
            corrupt_chance=rare(0.01),
            queue_frames_max=chance.choice((1000, 1000, 100, 20)),
            bulk_queue_frames_max=chance.choice((64, 64, 4)),
        )


@dataclass(frozen=True)
class DiskProfile:
    """The distribution of the time that a simulated disk takes to complete a durable write."""

    write_ms_min: int = 0
    write_ms_mean: float = 1.0
    write_ms_max: int = 4
    slow_chance: float = 0.005  # a write takes between `write_ms_max` and `slow_ms_max` instead
    slow_ms_max: int = 200
    # A member writes a snapshot in pieces, and applies commands between them. Each piece takes this much extra time.
    piece_ms: int = 0

    @classmethod
    def draw(cls, chance: RandomStream) -> DiskProfile:
        mean = chance.choice((0.0, 1.0, 1.0, 3.0, 10.0))
        return cls(
            write_ms_mean=mean,
            write_ms_max=round(4 * mean),
            slow_chance=chance.choice((0.0, 0.002, 0.005, 0.02)),
            slow_ms_max=chance.choice((20, 200, 1000)),
            piece_ms=chance.choice((0, 20, 50)),
        )


@dataclass(frozen=True)
class ClockProfile:
    """
    The inaccuracy of the simulated clocks. Each process has its own monotonic clock rate and wall clock offset.

    Leases assume that the rates differ by at most `Timing.drift_percent`. If they do (see `is_bounded`), leases must be
    safe. Otherwise, only fencing tokens are required to be safe.
    """

    rate_error_permille_max: int = 4  # how much a monotonic clock may run fast or slow, in parts per thousand
    wall_offset_ms_max: int = 3000  # how far a wall clock may be ahead of or behind the true time

    def is_bounded(self, drift_percent: int) -> bool:
        """Return True if the fastest possible clock runs at most `drift_percent` faster than the slowest."""
        fast = 1000 + self.rate_error_permille_max
        slow = 1000 - self.rate_error_permille_max
        return fast * 100 <= slow * (100 + drift_percent)

    @classmethod
    def draw(cls, chance: RandomStream) -> ClockProfile:
        """Return a random clock profile that stays within a drift bound of one percent."""
        return cls(
            rate_error_permille_max=chance.choice((0, 1, 4, 4)), wall_offset_ms_max=chance.choice((0, 3000, 3_600_000))
        )

    @classmethod
    def unbounded(cls) -> ClockProfile:
        """Return a profile in which clocks drift much more than the bound allows."""
        return cls(rate_error_permille_max=150)
