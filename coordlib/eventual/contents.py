"""One eventual map within a replica."""

from __future__ import annotations

from coordlib.eventual.strategies import STRATEGIES
from coordlib.eventual.strategies.base import Strategy
from coordlib.eventual.watcher import Watcher

__all__ = ["Contents"]


class Contents:
    """The keys and states of one eventual map. Only `Replica` modifies them, but any thread may read them."""

    __slots__ = (
        "_listed_peak",
        "count",
        "deleted_bytes",
        "entries",
        "id",
        "is_loaded",
        "listed_keys",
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
        # The live keys, so that a listing need not examine the tombstones. A key is added before its entry changes and
        # removed afterwards, so a reader never misses a live key, but must still check each one with `live`.
        self.listed_keys: set[bytes] = set()
        self._listed_peak = 0  # the largest size of `listed_keys` since it was last compacted
        self.live_bytes = 0
        self.deleted_bytes = 0
        # For each key that has a timer in `Replica._timers`, the time of the valid one. Its other timers are ignored.
        self.timer_times_ms: dict[bytes, int] = {}
        self.watchers: tuple[Watcher, ...] = ()
        self.is_loaded = False  # whether a client has downloaded all of the map's keys at least once
        self.was_awaited = False  # whether this process has already waited for the map's keys to be downloaded

    def live(self, key: bytes) -> bytes | None:
        """Return the state of `key`, or None if the key is absent or deleted."""
        entry = self.entries.get(key)
        if entry is None:
            return None
        state, _ = entry
        return state if self.strategy.is_live(state) else None

    def unlist(self, key: bytes) -> None:
        """Remove `key` from `listed_keys`."""
        self._listed_peak = max(self._listed_peak, len(self.listed_keys))
        self.listed_keys.discard(key)
        # A set keeps its size in memory after removals, and reading it takes time for each empty slot. A copy has few.
        if len(self.listed_keys) < self._listed_peak // 4:
            self.listed_keys = self.listed_keys.copy()
            self._listed_peak = len(self.listed_keys)
