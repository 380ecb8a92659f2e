"""
The histories of all maps, which share one size limit. `history` implements the history of a single map.

A history outlives its map. Once it has been discarded, `MapHistories.forgotten` shows which revisions are unknown.
"""

from collections.abc import Container
from heapq import nsmallest

from coordlib.errors import RevisionCompacted, UsageError
from coordlib.machine.history import DROPS_MAX, SHRINK_BYTES_MAX, History
from coordlib.machine.kind import Context
from coordlib.machine.limits import exceeded
from coordlib.machine.restore_gaps import Gaps, check_not_lost

__all__ = ["MapHistories"]


class MapHistories:
    """
    The replicated history of each map.

    Args:
        maps: A live view of the names of the maps that have keys.
    """

    def __init__(self, context: Context, maps: Container[bytes]) -> None:
        self.by_name: dict[bytes, History] = {}  # including those of maps that are now empty
        self.size_bytes = 0  # of all histories together
        self.forgotten = 0  # the latest revision in any history that has been discarded
        self.gaps: Gaps = []  # in revisions
        self._context = context
        self._maps = maps

    def add(self, name: bytes, key: bytes, new: bytes | None, old: bytes | None) -> None:
        """Add a change to the history of a map, and drop old ones if there are too many."""
        context = self._context
        history = self.by_name.get(name)
        if history is None:
            history = self._begin(name)
        self.size_bytes += history.add(context.index, context.date_ms, context.now_ms, key, new, old)
        if history.count >= history.count_due:
            self.size_bytes -= history.drop_due(context.now_ms)
        self._shrink()

    def reset(self, name: bytes) -> None:
        """Restart a map's history at the current revision, and keep its limits."""
        history = self.by_name[name]
        self.size_bytes -= history.size_bytes
        self.by_name[name] = History(self._context.index, history.changes_max, history.age_ms_max)
        self._context.reclaimer.add(history.parts())

    def configure(self, name: bytes, changes_max: int | None, age_ms_max: int | None) -> None:
        """Set the limits of a map's history. None selects the default."""
        changes_default, age_default = self._default_limits
        settings = (
            changes_default if changes_max is None else changes_max,
            age_default if age_ms_max is None else age_ms_max,
        )
        if settings != self._default_limits:
            self.check_may_configure(name)
        history = self.by_name.get(name) or self._begin(name)
        history.configure(*settings)
        if not history.count and self._is_defunct(name):
            self._forget(name)

    def check_may_configure(self, name: bytes) -> None:
        """Raise `QuotaExceeded` if too many other maps have keys or custom limits."""
        others = sum([each != name and not self._is_defunct(each) for each in self.by_name])
        if others >= 2 * self._context.limits.maps_max:
            raise exceeded("maps_max", self._context.limits.maps_max, others + 1)

    def tidy(self, now_ms: int) -> None:
        """Drop one batch of the changes that exceed a limit."""
        self._shrink()
        dropped = 0
        for name, history in sorted(self.by_name.items()):
            due_ms = history.due_ms()
            if due_ms is not None and due_ms <= now_ms:
                before = history.count
                self.size_bytes -= history.drop_due(now_ms)
                dropped += before - history.count
                if not history.count and self._is_defunct(name):
                    self._forget(name)
                if dropped >= DROPS_MAX:
                    break

    def check_revision(self, name: bytes, revision: int) -> None:
        """Raise `UsageError` if `revision` is in the future, or `RevisionCompacted` if the map's history lacks it."""
        check_not_lost(self.gaps, "revision", revision)
        present = self._context.index
        if revision > present:
            raise UsageError(f"revision {revision} is in the future: the present one is {present}")
        history = self.by_name.get(name)
        oldest = self.forgotten if history is None else history.compacted
        if revision < oldest:
            raise RevisionCompacted(
                f"the history of the map begins at revision {oldest}, and so revision {revision} cannot be read. See "
                "Map.keep_history",
                revision=revision,
                oldest=oldest,
            )

    def load(self, name: bytes, key: bytes, record: bytes, current: bytes | None) -> None:
        """Load one record from a snapshot. `current` is the record that the map has for `key`."""
        history = self.by_name.get(name)
        if history is None:
            self.by_name[name] = History.from_header(record)
        else:
            self.size_bytes -= history.size_bytes
            history.load(key, record, current)
            self.size_bytes += history.size_bytes

    def _begin(self, name: bytes) -> History:
        limits = self._context.limits
        if len(self.by_name) >= 3 * limits.maps_max:
            ceased = [(each.revision, other) for other, each in self.by_name.items() if self._is_defunct(other)]
            for _, oldest in nsmallest(1 + limits.maps_max // 16, ceased):
                self._forget(oldest)
        history = self.by_name[name] = History(self.forgotten, *self._default_limits)
        return history

    @property
    def _default_limits(self) -> tuple[int, int]:
        return self._context.limits.history_changes_max, self._context.limits.history_age_ms_max

    def _is_defunct(self, name: bytes) -> bool:
        """Return True if the map has neither keys nor custom settings, so that only its history remains."""
        history = self.by_name[name]
        return name not in self._maps and (history.changes_max, history.age_ms_max) == self._default_limits

    def _forget(self, name: bytes) -> None:
        """Discard the history of a map that no longer exists."""
        history = self.by_name.pop(name)
        self.size_bytes -= history.size_bytes
        self.forgotten = max(self.forgotten, history.revision)

    def _shrink(self) -> None:
        """If the histories together exceed their size limit, drop a batch of the oldest changes from the largest."""
        maximum = self._context.limits.history_size_bytes_max
        if self.size_bytes <= maximum:
            return
        wanted = max(maximum * 1023 // 1024, self.size_bytes - SHRINK_BYTES_MAX)
        while self.size_bytes > wanted:
            _, name = max([(history.size_bytes, name) for name, history in self.by_name.items()])
            history = self.by_name[name]
            while history.count and self.size_bytes > wanted:
                self.size_bytes -= history.drop(1)
            if not history.count and self._is_defunct(name):
                self._forget(name)
