"""
The overflow of the maps' histories: recent changes that a member keeps for its readers after they have been dropped.

The maps' histories are replicated, and share one size limit. When it is reached, old changes are dropped until each map
is left with an equal share, which can be smaller than a single write. Without the overflow, such a write would drop its
own changes before any watch could fetch them.

Each `History` stores its own overflow. This module bounds their total size and their age, by choosing the changes to
free. `MapHistories` calls it.

Invariant: only queries read the overflow. It affects neither commands nor snapshots, so it may differ between members.

Sparing these changes in the replicated history would change how the log is applied. That history decides whether a
transaction's range has changed, so members of different versions would disagree about commits.
"""

from typing import Final

from coordlib.errors import invariant
from coordlib.machine.history import History
from coordlib.machine.kind import Context
from coordlib.machine.ranking import Ranking

__all__ = ["Overflow"]

AGE_MS_MAX: Final = 300_000  # how long a change may stay, which lets a slow watcher work through a large write
FETCH_MS: Final = 5000  # the time within which a watch that is up to date has fetched a change
BUSY_MAPS_MAX: Final = 16  # a map is busy if its overflow exceeds the size limit divided by this number


class Overflow:
    """
    The histories that have an overflow. Together, their overflows may be as large as the replicated history.

    Attributes:
        by_name: The histories, including those that the replicated state has already discarded.
        size_bytes: The size of all overflows together.
    """

    def __init__(self, context: Context) -> None:
        self.by_name: dict[bytes, History] = {}
        self.size_bytes = 0
        self._context = context
        self._by_age = Ranking()  # the names of the maps, by the oldest revision in their overflow
        self._by_size = Ranking()  # the same, by the size of their overflow

    def update(self, name: bytes, history: History) -> None:
        """Record that the overflow of a map's history has grown or shrunk."""
        self.size_bytes += history.overflow_bytes - self._by_size.scores.get(name, 0)
        if history.overflow_bytes:
            self._by_size.set(name, history.overflow_bytes)
            self._by_age.set(name, history.first_revision)
            self.by_name[name] = history
        else:
            self._by_size.set(name, None)
            self._by_age.set(name, None)
            self.by_name.pop(name, None)

    def shrink(self) -> dict[bytes, History]:
        """Free the changes that are too old or do not fit, and return the histories that have no overflow left."""
        emptied = {}
        while (name := self._next_to_shrink()) is not None:
            history = self.by_name[name]
            # `free` removes whole revisions, so asking for one byte less frees exactly the oldest write.
            history.free(keep_bytes=history.overflow_bytes - 1)
            self.update(name, history)
            if not history.overflow_bytes:
                emptied[name] = history
        return emptied

    def _next_to_shrink(self) -> bytes | None:
        """Return the map that must give up its oldest write, or None if everything can stay."""
        if not self.by_name:
            return None
        maximum = self._context.limits.history_size_bytes_max
        _, oldest = self._by_age.entries[0]
        age_ms = self._context.now_ms - self.by_name[oldest].first_ms
        if self.size_bytes <= maximum and age_ms <= AGE_MS_MAX:
            return None
        # Normally the oldest write goes. But if even that one is so recent that its watches may not have fetched it, a
        # burst of writes has filled the overflow. Then a busy map gives up a write, so that quiet maps keep theirs.
        size_bytes, largest = self._by_size.entries[-1]
        if age_ms < FETCH_MS and size_bytes > maximum // BUSY_MAPS_MAX:
            return largest
        return oldest

    def check_invariants(self) -> None:
        total = sum([history.overflow_bytes for history in self.by_name.values()])
        invariant(self.size_bytes == total, "size of the overflow")
