"""A helper that creates replicas of eventual maps for tests."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext

from coordlib.eventual.clock import HybridClock
from coordlib.eventual.replica import Replica

__all__ = ["WALL_MS", "new_replica"]

WALL_MS = 1_800_000_000_000


def new_replica(
    run: int = 1, clock: Callable[[], int] = lambda: 0, *, wall_ms: int = WALL_MS, size_bytes_max: int = 1 << 30
) -> Replica:
    """
    Return an empty replica for eventual maps. Each replica has its own clock, as if it were in a separate process.
    """
    return Replica(run, HybridClock(clock, wall_ms), nullcontext(), size_bytes_max=size_bytes_max)
