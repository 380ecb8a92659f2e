"""The parameters of the workload, which are drawn once for each seed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from coordlib.testing.simulation.choices import RandomStream

__all__ = ["Load", "draw_load"]


@dataclass(frozen=True, kw_only=True)
class Load:
    """
    The rate and the mix of operations in a run.

    Args:
        operations_per_second: The target number of operations per simulated second, summed over all processes.
        outstanding_max: The maximum number of unfinished operations and held locks in one process.
        weights: The relative frequency of each service, by name. Services without a weight are not used.
        keys: The number of registers in use at a time.
        hot_share: The share of operations that target a single "hot" register, lock or group, to cause contention.
        key_life_ms: The time after which a busy register, lock or group is replaced, to keep histories short.
        counters, locks, groups: The number of objects of each kind in use at a time.
        group_keys: The number of keys in each group. A group is a map whose keys are always written together.
        padding_size_bytes: The padding added to each value in a group, so that a scan may need several pages.
        hold_ms_max: The longest time that a lock holder normally pauses between operations.
        share_long_holds: The share of a lock holder's pauses that are unusually long (one to three session TTLs).
        share_short_timeouts: The share of map operations with a timeout of 20 to 400 ms.
        share_cancelled: The share of operations for which a cancellation is scheduled.
        share_ttls: The share of lock acquisitions with a TTL.
    """

    operations_per_second: int
    outstanding_max: int
    weights: dict[str, float]
    keys: int
    hot_share: float
    key_life_ms: int
    counters: int
    locks: int
    groups: int
    group_keys: int
    padding_size_bytes: int
    hold_ms_max: int
    share_long_holds: float
    share_short_timeouts: float
    share_cancelled: float
    share_ttls: float = 0.0


PADDED_SIZE_BYTES: Final = 45_000  # eight values of this size exceed a page of 256 KiB


def draw_load(stream: RandomStream, services: Sequence[tuple[str, float]]) -> Load:
    """
    Choose the workload's parameters for one run at random.

    Args:
        services: The name and default weight of each service. The first service is always enabled. Each of the others
            is occasionally disabled.
    """
    rate = stream.choice((5, 6, 8, 12, 20, 30, 50))
    weights = {}
    for place, (name, weight) in enumerate(services):
        factor = stream.choice((0.0, 0.5, 1.0, 1.0, 1.0, 2.0, 4.0))
        weights[name] = weight * (factor or (0.0 if place else 1.0))
    is_padded = stream.random() < 0.06
    if is_padded:
        weights["batch_writes"] /= 10
    return Load(
        operations_per_second=rate,
        outstanding_max=stream.choice((4, 8, 16)),
        weights=weights,
        keys=stream.choice((1, 2, 4, 12)),
        hot_share=stream.choice((0.0, 0.3, 0.8)),
        key_life_ms=stream.choice((1500, 4000, 10_000)),
        counters=stream.choice((1, 1, 3)),
        locks=stream.choice((1, 2, 4)),
        groups=stream.choice((1, 2)),
        group_keys=8 if is_padded else stream.choice((2, 4, 8)),
        padding_size_bytes=PADDED_SIZE_BYTES if is_padded else 0,
        hold_ms_max=stream.choice((50, 600, 2500)),
        share_long_holds=stream.choice((0.0, 0.1, 0.3)),
        share_short_timeouts=stream.choice((0.0, 0.1, 0.4)),
        share_cancelled=stream.choice((0.0, 0.02, 0.1)),
        share_ttls=stream.choice((0.0, 0.0, 0.4)),
    )
