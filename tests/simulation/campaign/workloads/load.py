"""The load of the applications: drawn once for each seed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from coordlib.testing.simulation.choices import RandomStream

__all__ = ["Load", "draw_load"]


@dataclass(frozen=True, kw_only=True)
class Load:
    """
    The load of all applications in a run.

    Args:
        operations_per_second: API operations begun in a simulated second, in all processes together. There are fewer
            only when processes reach `outstanding_max`.
        outstanding_max: Limit of unfinished operations and held locks in one process.
        weights: Relative frequency of each service, by name. Services without a weight are not used.
        keys: Number of registers in use. The first one gets the share `hot_share` of the operations.
        key_life_ms: Time after which a well-used register, lock or group gets a new name, so that histories stay short.
        counters, locks, groups: Number of each.
        group_keys: Number of keys in a group, which are always written together.
        padding_size_bytes: Additional size of the values in groups, so that a scan may need several pages.
        hold_ms_max: Usual limit of the time between two uses of a lock.
        share_long_holds: Share of these times that last for several session TTLs, like a forgotten lock.
        share_short_timeouts: Share of map operations with a timeout of 20 to 400 ms.
        share_cancelled: Share of operations that are cancelled before their end.
        share_ttls: Share of lock acquisitions with a ttl.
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


PADDED_SIZE_BYTES: Final = 45_000  # eight of them are more than the 256 KiB of a page


def draw_load(stream: RandomStream, services: Sequence[tuple[str, float]]) -> Load:
    """
    Draw the load of one run.

    Args:
        services: Name and usual weight of each. The first one is always used, the others in most runs.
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
