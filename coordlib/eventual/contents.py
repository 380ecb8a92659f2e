"""One eventual map within a replica."""

from __future__ import annotations

from coordlib.eventual.strategies import STRATEGIES
from coordlib.eventual.strategies.base import Strategy
from coordlib.eventual.watcher import Watcher

__all__ = ["Contents"]


class Contents:
    """The keys and states of one eventual map. Only `Replica` modifies them, but any thread may read them."""

    __slots__ = (
        "count",
        "deleted_bytes",
        "entries",
        "id",
        "live_bytes",
        "strategy",
        "timer_times_ms",
        "was_awaited",
        "watchers",
    )

    def __init__(self, id: bytes) -> None:
        self.id = id  # one byte for the strategy, then the map's name
        self.strategy: Strategy = STRATEGIES[id[0]]
        # Maps each key to its state and the number of its last change.
        self.entries: dict[bytes, tuple[bytes, int]] = {}
        self.count = 0  # live keys
        self.live_bytes = 0
        self.deleted_bytes = 0
        # For each key that has a timer in `Replica._timers`, the time of the valid one. Its other timers are ignored.
        self.timer_times_ms: dict[bytes, int] = {}
        self.watchers: tuple[Watcher, ...] = ()
        self.was_awaited = False  # whether this process has already waited for the map's keys to be downloaded

    def live(self, key: bytes) -> bytes | None:
        """Return the state of `key`, or None if the key is absent or deleted."""
        entry = self.entries.get(key)
        if entry is None:
            return None
        state, _ = entry
        return state if self.strategy.is_live(state) else None
