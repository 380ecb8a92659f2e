"""
The histories of all maps, and the rules that keep them within their limits. `Maps` owns the only instance.

Watches and reads of the past use a map's `History`, and so does a commit that checks whether a range of keys has
changed. Each history has its own limits on the number and age of its changes, and all histories together share one size
limit. The rules for dropping changes decide whether transactions conflict, so every version of coordlib must apply the
same ones.

Data leaves in three ways:

* A change is dropped from the replicated history, at the same log entry on every member. Commands no longer see it.
* A change that was dropped because of the shared size limit may stay for a while in this member's overflow, so that
  watches can still fetch it. Only queries read the overflow. A change is freed when it leaves the overflow too.
* A whole history is *forgotten*. That can only happen to a *defunct* history, whose map has neither keys nor custom
  limits.

Two revisions say how far back the changes of a map are known: all changes after them are available. If a map has no
history, we cannot tell whether it never changed or its history was forgotten. All such maps therefore share two
revisions, which advance as histories are forgotten::

                                       a map with a history    a map without one
    for commands (replicated)          `History.compacted`     `MapHistories.forgotten`
    for queries (with the overflow)    `History.oldest`        `MapHistories.unreadable`
"""

from collections.abc import Container
from heapq import nsmallest

from coordlib.errors import RevisionCompacted, UsageError, invariant
from coordlib.machine.history import DROPS_MAX, History
from coordlib.machine.history_overflow import Overflow
from coordlib.machine.kind import Context
from coordlib.machine.limits import exceeded
from coordlib.machine.ranking import Ranking
from coordlib.machine.restore_gaps import Gaps, check_not_lost

__all__ = ["MapHistories"]

SHRINK_BYTES_MAX = 2 << 20  # the most that `_shrink` aims to drop at once; more than the largest change

# Two bounds on the number of histories, as multiples of `maps_max`.
_IN_USE_FACTOR = 2  # once this many maps have keys or custom limits, no further map may get custom limits
_TOTAL_FACTOR = 3  # once there are this many histories, defunct ones are forgotten to make room for a new one


class MapHistories:
    """
    The history of each map.

    Commands must have the same result on every member, so they read only `by_name` and `forgotten`. Queries use
    `readable` and `oldest` instead, which include this member's overflow.

    Args:
        maps: A live view of the names of the maps that have keys.
    """

    def __init__(self, context: Context, maps: Container[bytes]) -> None:
        self.by_name: dict[bytes, History] = {}  # including those of maps that are now empty
        self.size_bytes = 0  # of all histories together
        self.forgotten = 0  # the newest revision in any forgotten history
        self.unreadable = 0  # the newest revision in any forgotten history that is not in the overflow either
        self.overflow = Overflow(context)
        self.gaps: Gaps = []  # the ranges of revisions that were lost by restoring a backup
        self._context = context
        self._maps = maps
        # The `entries` of a ranking are (score, map name) pairs, with the lowest score first.
        self._by_size = Ranking()  # scored by the size of the history
        self._by_due_time = Ranking()  # scored by the time at which the history next has changes to drop
        self._unranked: set[bytes] = set()  # the maps whose scores are out of date until `_rank` runs

    def readable(self, name: bytes) -> History | None:
        """Return the history from which queries read a map's changes, if there is one."""
        return self.by_name.get(name) or self.overflow.by_name.get(name)

    def oldest(self, name: bytes) -> int:
        """Return the oldest revision of a map that this member can read."""
        history = self.readable(name)
        return self.unreadable if history is None else history.oldest

    def add(self, name: bytes, key: bytes, new: bytes | None, old: bytes | None) -> None:
        """Add a change to the history of a map, and drop old ones if there are too many."""
        context = self._context
        history = self.by_name.get(name)
        if history is None:
            history = self._begin(name)
        self.size_bytes += history.add(context.index, context.date_ms, context.now_ms, key, new, old)
        self._unranked.add(name)
        if history.count >= history.count_due:  # a little above `changes_max`, so that changes are dropped in batches
            self._drop_due(name)
        self._shrink()

    def reset(self, name: bytes) -> None:
        """Replace a map's history with an empty one that has the same limits. `Maps.clear` does so for a large map."""
        history = self.by_name[name]
        self.size_bytes -= history.size_bytes
        self.by_name[name] = History(self._context.index, history.changes_max, history.age_ms_max)
        self._unranked.add(name)
        self.overflow.update(name, self.by_name[name])
        self._context.reclaimer.add(history.parts())  # free the old changes gradually, to avoid a long pause

    def configure(self, name: bytes, changes_max: int | None, age_ms_max: int | None) -> None:
        """Set the limits of a map's history. None selects the default."""
        changes_default, age_default = self._default_limits
        if changes_max is None:
            changes_max = changes_default
        if age_ms_max is None:
            age_ms_max = age_default
        if (changes_max, age_ms_max) != self._default_limits:
            self.check_may_configure(name)
        history = self.by_name.get(name) or self._begin(name)
        if changes_max < history.changes_max or age_ms_max < history.age_ms_max:
            self._free_overflow(name)  # it has the oldest changes, which the lower limits may not allow
        history.configure(changes_max, age_ms_max)
        self._unranked.add(name)
        if not history.count and self._is_defunct(name):
            self._forget(name)

    def check_may_configure(self, name: bytes) -> None:
        """Raise `QuotaExceeded` if too many other maps have keys or custom limits."""
        others = len([other for other in self.by_name if other != name and not self._is_defunct(other)])
        if others >= _IN_USE_FACTOR * self._context.limits.maps_max:
            raise exceeded("maps_max", self._context.limits.maps_max, others + 1)

    def due_ms(self) -> int | None:
        """Return the elapsed time at which `tidy` next needs to run, or None if there are no changes."""
        self._rank()
        times = []
        if self._by_due_time.entries:
            earliest_ms, _ = self._by_due_time.entries[0]
            times.append(earliest_ms)
        if self.size_bytes > self._context.limits.history_size_bytes_max:
            times.append(self._context.now_ms)
        return min(times, default=None)

    def tidy(self) -> None:
        """Enforce the shared size limit, and then each map's own limits. One call drops only a batch of changes."""
        self._shrink()
        self._shrink_overflow()
        self._rank()
        dropped = 0
        for name in sorted(self._by_due_time.up_to(self._context.now_ms)):
            history = self.by_name[name]
            before = history.count
            self._drop_due(name)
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
        oldest = self.oldest(name)
        if revision < oldest:
            raise RevisionCompacted(
                f"the history of the map begins at revision {oldest}, and so revision {revision} cannot be read. See "
                "Map.keep_history",
                revision=revision,
                oldest=oldest,
            )

    def load(self, name: bytes, key: bytes, record: bytes, current: bytes | None) -> None:
        """
        Load one record of a map's history from a snapshot. The first is a header, and each later one is a change.

        `current` is the record that the map itself has for `key`.
        """
        self._unranked.add(name)
        history = self.by_name.get(name)
        if history is None:
            self.by_name[name] = History.from_header(record)
        else:
            self.size_bytes -= history.size_bytes
            history.load(key, record, current)
            self.size_bytes += history.size_bytes

    def check_invariants(self) -> None:
        self._rank()
        sizes = {name: history.size_bytes for name, history in self.by_name.items()}
        times = {name: history.due_ms() for name, history in self.by_name.items() if history.count}
        invariant(self.size_bytes == sum(sizes.values()), "size of all histories")
        invariant(self._by_size.scores == sizes, "the ranking of histories by size")
        invariant(self._by_due_time.scores == times, "the ranking of histories by due time")
        self.overflow.check_invariants()

    def _begin(self, name: bytes) -> History:
        """Start the history of a map that has none. It continues the map's overflow, if this member still has one."""
        if len(self.by_name) >= _TOTAL_FACTOR * self._context.limits.maps_max:
            self._forget_oldest_defunct()
        # The map may have had an earlier history that was forgotten. If the new one began at revision 0, a reader would
        # miss those changes without an error. So `oldest` starts at `unreadable`, and `compacted` at `forgotten`.
        history = self.overflow.by_name.get(name) or History(self.unreadable, *self._default_limits)
        history.compacted = self.forgotten
        self.by_name[name] = history
        return history

    def _forget_oldest_defunct(self) -> None:
        """Make room for new histories by forgetting a batch of the defunct ones that changed longest ago."""
        defunct = [(history.revision, name) for name, history in self.by_name.items() if self._is_defunct(name)]
        batch_size = 1 + self._context.limits.maps_max // 16  # many at once, because the search above is slow
        for _, name in nsmallest(batch_size, defunct):
            self._forget(name)

    @property
    def _default_limits(self) -> tuple[int, int]:
        """The default values of `changes_max` and `age_ms_max`."""
        return self._context.limits.history_changes_max, self._context.limits.history_age_ms_max

    def _is_defunct(self, name: bytes) -> bool:
        """Return True if the map has neither keys nor custom limits, so that only its history remains."""
        history = self.by_name[name]
        return name not in self._maps and (history.changes_max, history.age_ms_max) == self._default_limits

    def _forget(self, name: bytes) -> None:
        """Remove a defunct history from the replicated state, and advance `forgotten` past its changes."""
        history = self.by_name[name]
        if history.count:
            # Its replicated changes are lost now. The older ones in the overflow are useless without them.
            self._free_overflow(name)
            self.unreadable = max(self.unreadable, history.revision)
        elif not history.overflow_bytes:
            # All its changes have been freed already, and `oldest` is the revision of the last one.
            self.unreadable = max(self.unreadable, history.oldest)
        # Otherwise all its remaining changes are in the overflow, where queries can still read them. `_shrink_overflow`
        # advances `unreadable` once they have been freed.
        self.forgotten = max(self.forgotten, history.revision)
        self.size_bytes -= history.size_bytes
        del self.by_name[name]
        self._unranked.discard(name)
        self._by_size.set(name, None)
        self._by_due_time.set(name, None)

    def _rank(self) -> None:
        """Update `_by_size` and `_by_due_time`. Doing so on demand keeps the sorting out of most writes."""
        for name in self._unranked:
            history = self.by_name[name]
            self._by_size.set(name, history.size_bytes)
            self._by_due_time.set(name, history.due_ms())
        self._unranked.clear()

    def _drop_due(self, name: bytes) -> None:
        """Drop a batch of the changes that exceed a map's own limits, and free its overflow, which is older still."""
        self.size_bytes -= self.by_name[name].drop_due(self._context.now_ms)
        self._unranked.add(name)
        self._free_overflow(name)

    def _free_overflow(self, name: bytes, keep_bytes: int = 0) -> None:
        """Free the overflow of a map's history, except for at most `keep_bytes` of its newest changes."""
        history = self.by_name[name]
        history.free(keep_bytes)
        self.overflow.update(name, history)

    def _shrink(self) -> None:
        """If the histories together exceed their size limit, drop a batch of the oldest changes from the largest."""
        maximum = self._context.limits.history_size_bytes_max
        if self.size_bytes <= maximum:
            return
        # Aim slightly below the limit, so that the next writes need not drop anything, but bound the work of one step.
        target_bytes = max(maximum * 1023 // 1024, self.size_bytes - SHRINK_BYTES_MAX)
        while self.size_bytes > target_bytes:
            self._rank()
            _, name = self._by_size.entries[-1]  # the map with the largest history
            history = self.by_name[name]
            count = history.count_covering(self.size_bytes - target_bytes)
            self.size_bytes -= history.drop(count)
            self._unranked.add(name)
            # Even if this were the only map, it could keep no more than `target_bytes`. Its history and its overflow
            # together get no more than that either.
            self._free_overflow(name, keep_bytes=target_bytes - history.size_bytes)
            if not history.count and self._is_defunct(name):
                self._forget(name)
        self._shrink_overflow()

    def _shrink_overflow(self) -> None:
        """Enforce the overflow's limits, and advance `unreadable` past forgotten histories that have left it."""
        for name, history in self.overflow.shrink().items():
            if name not in self.by_name:
                self.unreadable = max(self.unreadable, history.oldest)
