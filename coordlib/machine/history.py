"""
The change history of a map, oldest first. It feeds watches and client-side copies, and serves reads at old revisions.

The changes of one command share a revision.

An old change leaves in two steps. First it is *dropped* from the replicated state, at the same log entry on every
member. It may then stay in this member's *overflow*, where a slow watch can still read it, until it is *freed* from
memory. `MapHistories` decides when each step happens. Two revisions in `History` mark the boundaries::

    freed │ overflow: for queries only │ replicated: also for commands and snapshots
       `oldest`                   `compacted`
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from operator import itemgetter
from typing import Final, TypeAlias

from coordlib.errors import invariant
from coordlib.machine.limits import ENTRY_OVERHEAD_BYTES
from coordlib.machine.table import CHUNK_BYTES

__all__ = [
    "CHANGE_OVERHEAD_BYTES",
    "DROPS_MAX",
    "KEY",
    "OLD_RECORD",
    "REVISION",
    "ChangeFields",
    "History",
    "HistoryView",
]

ChangeFields: TypeAlias = tuple[int, int, bytes, bytes | None, bytes | None, int, int]
"""
One change to a map, whose fields are named by the constants below.

A *record* is what a map stores for a key: a header, followed by the value. A change shares its two records with the
map's table and with the key's other changes, so no value is copied.

This is not a `NamedTuple`, because the garbage collector stops tracking only plain tuples. A history can hold millions
of changes, and every full collection would pause the member to visit them all.
"""

REVISION: Final = 0
DATE_MS: Final = 1  # the wall-clock time
KEY: Final = 2
NEW_RECORD: Final = 3  # None if the key was deleted
OLD_RECORD: Final = 4  # None if the key was absent
PREVIOUS: Final = 5  # the serial number of the key's previous change, or `_NO_CHANGE`
ELAPSED_MS: Final = 6  # the cluster's elapsed time, from which the age of the change is measured

# The measured memory cost of a change, excluding its key and old record.
CHANGE_OVERHEAD_BYTES: Final = 2 * ENTRY_OVERHEAD_BYTES

_NO_CHANGE: Final = -1  # in place of a serial number, and lower than any real one
_FREED: Final[ChangeFields] = (0, 0, b"", None, None, _NO_CHANGE, 0)  # takes the place of a change that has been freed
LOOKAHEAD: Final = 1000  # changes that `History.versions` scans forwards; takes about 0.05 ms
DROPS_MAX: Final = 512  # changes dropped by one command; takes about 0.2 ms

# The layout of a history in snapshots.
_HEADER = struct.Struct(">QQQ")  # compacted, changes_max, age_ms_max
_CHANGE = struct.Struct(">QQQ")  # revision, date in ms, elapsed time in ms; the old record follows

_revision_of = itemgetter(REVISION)
_elapsed_of = itemgetter(ELAPSED_MS)


def _size_of(change: ChangeFields) -> int:
    return CHANGE_OVERHEAD_BYTES + len(change[KEY]) + len(change[OLD_RECORD] or b"")


class History:
    """
    The changes made to one map after the revision `compacted`.

    Changes have consecutive *serial numbers*, which are local to each member. Each change holds the number of the
    previous change to its key, so the versions of a key can be listed without a search. A change's *index* in the list
    `_changes` is its serial number minus `_base_number`.

    Args:
        compacted: The revision up to which changes may have been dropped. All later changes are still replicated.
        changes_max: The number of changes to keep, or 0 to keep none. Older changes are dropped in batches, so the
            history can temporarily hold more.
        age_ms_max: How long to keep changes, in elapsed time.

    Attributes:
        oldest: The oldest revision that queries can read, which is at most `compacted`.
        count: The number of replicated changes.
        count_due: The value of `count` at which the next batch of old changes is dropped.
        size_bytes: The size of the replicated changes: their keys and old records, plus `CHANGE_OVERHEAD_BYTES` each.
        overflow_bytes: The size of the changes in the overflow.
    """

    __slots__ = (
        "_base_number",
        "_changes",
        "_last_numbers",
        "_overflow_start",
        "_replicated_start",
        "_sorted_count",
        "_sorted_keys",
        "_was_scanned",
        "age_ms_max",
        "changes_max",
        "compacted",
        "count",
        "count_due",
        "oldest",
        "overflow_bytes",
        "size_bytes",
    )

    def __init__(self, compacted: int, changes_max: int, age_ms_max: int) -> None:
        self.compacted = compacted
        self.oldest = compacted
        self.configure(changes_max, age_ms_max)
        self.count = 0
        self.size_bytes = 0
        self.overflow_bytes = 0
        # The list holds the slots of freed changes, then the overflow, and then the replicated changes.
        self._changes: list[ChangeFields] = []
        self._overflow_start = 0  # the index of the first change that has not been freed
        self._replicated_start = 0  # the index of the first change that has not been dropped
        self._base_number = 0  # the serial number of the first slot in the list
        self._last_numbers: dict[bytes, int] = {}  # the serial number of each key's last change
        # The cache of `has_changed`, which each new change resets.
        self._was_scanned = False  # whether `has_changed` has been called since the last change
        self._sorted_keys = _NO_KEYS  # the keys of the newest `_sorted_count` changes
        self._sorted_count = 0

    def configure(self, changes_max: int, age_ms_max: int) -> None:
        """Set the retention limits. Changes that exceed the new limits are dropped later, not by this call."""
        self.changes_max = changes_max
        self.age_ms_max = age_ms_max
        # Let the history exceed its limit by a quarter, so that changes are dropped in batches and not one per write.
        # The excess stays well below `DROPS_MAX`, so that a single batch removes all of it.
        self.count_due = changes_max + 1 + min(DROPS_MAX // 2, changes_max // 4)

    @property
    def revision(self) -> int:
        """The revision of the most recent change, even if that change has been dropped."""
        return self._changes[-1][REVISION] if self.count else self.compacted

    @property
    def first_revision(self) -> int:
        """The revision of the oldest change that has not been freed, which must exist."""
        return self._changes[self._overflow_start][REVISION]

    @property
    def first_ms(self) -> int:
        """The elapsed time of the oldest change that has not been freed, which must exist."""
        return self._changes[self._overflow_start][ELAPSED_MS]

    # --- adding, dropping and freeing changes ------------------------------------------------------------

    def add(
        self, revision: int, date_ms: int, elapsed_ms: int, key: bytes, new: bytes | None, old: bytes | None
    ) -> int:
        """Append a change to the history, and return its size in bytes."""
        changes = self._changes
        last_numbers = self._last_numbers
        number = self._base_number + len(changes)
        change = (revision, date_ms, key, new, old, last_numbers.get(key, _NO_CHANGE), elapsed_ms)
        changes.append(change)
        last_numbers[key] = number
        self.count += 1
        if self._was_scanned:  # the cache of `has_changed` is now out of date
            self._was_scanned = False
            self._sorted_keys = _NO_KEYS
            self._sorted_count = 0
        size = _size_of(change)
        self.size_bytes += size
        return size

    def due_ms(self) -> int | None:
        """
        Return the elapsed time at which `drop_due` should next be called.

        Return 0 if the history already holds too many changes, or None if it is empty.
        """
        if self.count >= self.count_due:
            return 0
        if not self.count:
            return None
        # Wait an extra sixteenth of the maximum age, so that changes are dropped in batches.
        return self._changes[self._replicated_start][ELAPSED_MS] + self.age_ms_max + self.age_ms_max // 16 + 1

    def drop_due(self, now_ms: int) -> int:
        """Drop up to `DROPS_MAX` changes that exceed the count or age limit, and return their total size in bytes."""
        first_index = self._replicated_start
        end_index = min(len(self._changes), first_index + DROPS_MAX)
        young_index = bisect_left(self._changes, now_ms - self.age_ms_max, first_index, end_index, key=_elapsed_of)
        too_old = young_index - first_index
        too_many = self.count - self.changes_max
        return self.drop(min(DROPS_MAX, max(too_old, too_many)))

    def drop(self, count: int) -> int:
        """Move the `count` oldest replicated changes to the overflow, and return their total size in bytes."""
        dropped = self._changes[self._replicated_start : self._replicated_start + count]
        if dropped:
            self.compacted = dropped[-1][REVISION]
        size = sum(map(_size_of, dropped))
        self._replicated_start += len(dropped)
        self.count -= len(dropped)
        self.size_bytes -= size
        self.overflow_bytes += size
        return size

    def count_after(self, revision: int) -> int:
        """Return the number of replicated changes that are newer than `revision`."""
        return len(self._changes) - bisect_right(self._changes, revision, self._replicated_start, key=_revision_of)

    def count_covering(self, size_bytes: int) -> int:
        """Return how many of the oldest replicated changes add up to at least `size_bytes`, or else `count`."""
        for count in range(self.count):
            if size_bytes <= 0:
                return count
            size_bytes -= _size_of(self._changes[self._replicated_start + count])
        return self.count

    def free(self, keep_bytes: int = 0) -> None:
        """
        Free the oldest changes in the overflow, until at most `keep_bytes` remain.

        The overflow's changes of one revision are freed together, so less than `keep_bytes` may remain.
        """
        changes = self._changes
        for index in range(self._overflow_start, self._replicated_start):
            change = changes[index]
            revision = change[REVISION]
            key = change[KEY]
            is_revision_partly_freed = revision <= self.oldest  # `oldest` is the revision of the last freed change
            if self.overflow_bytes <= keep_bytes and not is_revision_partly_freed:
                break
            if self._last_numbers[key] == self._base_number + index:
                del self._last_numbers[key]
            changes[index] = _FREED
            self._overflow_start += 1
            self.overflow_bytes -= _size_of(change)
            self.oldest = revision
        # Removing the empty slots moves the whole list, so wait until they make up most of it.
        if self._overflow_start > len(changes) // 2:
            del changes[: self._overflow_start]
            self._base_number += self._overflow_start
            self._replicated_start -= self._overflow_start
            self._overflow_start = 0

    def parts(self) -> list[list[ChangeFields]]:
        """Split the changes of a discarded history into small lists, so that freeing them causes no long pause."""
        return [self._changes[first : first + DROPS_MAX] for first in range(0, len(self._changes), DROPS_MAX)]

    # --- reading by revision -----------------------------------------------------------------------------

    def since(self, revision: int, start: bytes, stop: bytes | None) -> Iterator[ChangeFields]:
        """
        Yield the changes made after `revision` to keys with start <= key < stop, oldest first.

        If `stop` is None, the range has no upper bound.
        """
        if revision >= self.revision:
            return
        if stop == start + b"\0":
            # The range holds only the key `start`, whose last change shows whether there is anything to find.
            number = self._last_numbers.get(start, _NO_CHANGE)
            if number == _NO_CHANGE or self._changes[number - self._base_number][REVISION] <= revision:
                return
        changes = self._changes
        for index in range(self.first_number_after(revision) - self._base_number, len(changes)):
            change = changes[index]
            key = change[KEY]
            if start <= key and (stop is None or key < stop):
                yield change

    def has_changed(self, revision: int, start: bytes, stop: bytes | None) -> bool:
        """
        Return True if any key with start <= key < stop has changed after `revision`, which is at least `compacted`.

        The first call since the map last changed simply scans the changes. But a transaction may check thousands of
        ranges, so the second call sorts the changed keys, and later calls search those by bisection.
        """
        if not self._was_scanned:
            self._was_scanned = True
            return next(self.since(revision, start, stop), None) is not None
        first_number = self.first_number_after(revision)
        later_count = self.next_number - first_number
        if later_count > self._sorted_count:
            # The sorted keys do not reach back to `revision`. Each call may ask about a slightly older one, so cover at
            # least twice as many changes as before, to avoid sorting again every time.
            self._sorted_count = min(self.count, max(later_count, 2 * self._sorted_count))
            keys = {change[KEY] for change in self._changes[-self._sorted_count :]}
            self._sorted_keys = _SortedKeys(keys, self._last_numbers)
        return self._sorted_keys.newest(start, stop) >= first_number

    def versions(
        self, key: bytes, present: bytes | None, at: int | None = None
    ) -> Iterator[tuple[int | None, int | None, bytes | None]]:
        """
        Yield (revision, date in ms, record) for each version of `key`, newest first.

        The record is None if the key was absent. The last item is the key's state before the retained history begins,
        and has None as its revision and date.

        Args:
            present: The key's current record in the map.
            at: If given, omit versions that are newer than this revision.
        """
        record = present  # the key's record after the change with the serial number `number`
        number = self._last_numbers.get(key, _NO_CHANGE)
        oldest_number = self._base_number + self._overflow_start
        if at is not None:
            # Walking back from the key's last change is slow if it has changed often since `at`. So first look a short
            # way ahead for its first change after `at`. If there is one, the walk can start just before that change.
            first_index = self.first_number_after(at) - self._base_number
            for change in self._changes[first_index : first_index + LOOKAHEAD]:
                if change[KEY] == key:
                    record = change[OLD_RECORD]
                    number = change[PREVIOUS]
                    break
        while number >= oldest_number:  # stops at a freed change, or at `_NO_CHANGE`
            change = self._changes[number - self._base_number]
            record = change[OLD_RECORD]
            number = change[PREVIOUS]
            if at is None or change[REVISION] <= at:
                yield change[REVISION], change[DATE_MS], change[NEW_RECORD]
        yield None, None, record

    # --- reading by serial number ------------------------------------------------------------------------

    def first_number_after(self, revision: int) -> int:
        """Return the serial number of the first change after `revision`."""
        return self._base_number + bisect_right(self._changes, revision, self._overflow_start, key=_revision_of)

    def numbered(self, first: int, end: int) -> list[ChangeFields] | None:
        """Return the changes numbered from `first` up to but excluding `end`, or None if any of them was freed."""
        first_index = first - self._base_number
        if first_index < self._overflow_start:
            return None
        return self._changes[first_index : end - self._base_number]

    @property
    def next_number(self) -> int:
        """The serial number that the next change will be given."""
        return self._base_number + len(self._changes)

    # --- in snapshots: a header, then the changes without their new records -------------------------------

    def view(self) -> HistoryView:
        """Return a frozen view of the current history, for writing to a snapshot."""
        header = _HEADER.pack(self.compacted, self.changes_max, self.age_ms_max)
        return HistoryView(header, self._changes[self._replicated_start :])

    @classmethod
    def from_header(cls, header: bytes) -> History:
        return cls(*_HEADER.unpack(header))

    def load(self, key: bytes, record: bytes, present: bytes | None) -> None:
        """Append the next change from a snapshot. `present` is the key's current record in the map."""
        revision, date_ms, elapsed_ms = _CHANGE.unpack_from(record)
        old = record[_CHANGE.size :] or None  # a map's record is never empty, so no bytes mean that the key was absent
        number = self._last_numbers.get(key)
        if number is not None:
            # Snapshots omit the new records. Each change is first loaded as if it were its key's last, with `present`
            # as its new record. Now we know better: the previous change wrote the record that this one replaced.
            # Nothing has been freed during a load, so a serial number is also an index into the list.
            earlier = self._changes[number]
            self._changes[number] = (
                earlier[REVISION],
                earlier[DATE_MS],
                earlier[KEY],
                old,
                earlier[OLD_RECORD],
                earlier[PREVIOUS],
                earlier[ELAPSED_MS],
            )
        self.add(revision, date_ms, elapsed_ms, key, new=present, old=old)

    # --- for tests ---------------------------------------------------------------------------------------

    def check_invariants(self, table: dict[bytes, bytes]) -> None:
        """Verify that the history is consistent with itself and with `table`, the map's current content."""
        changes = self._changes[self._overflow_start :]
        records: dict[bytes, bytes | None] = {}
        last: dict[bytes, int] = {}
        previous_revision = self.oldest
        for number, change in enumerate(changes, self._base_number + self._overflow_start):
            revision = change[REVISION]
            key = change[KEY]
            old = change[OLD_RECORD]
            invariant(previous_revision <= revision, "a history is out of order")
            invariant(records.get(key, old) == old, "a gap in the history of %r before revision %d", key, revision)
            invariant(key not in last or change[PREVIOUS] == last[key], "the previous change of %r", key)
            previous_revision = revision
            records[key] = change[NEW_RECORD]
            last[key] = number
        overflow = self._changes[self._overflow_start : self._replicated_start]
        invariant(len(changes) == len(overflow) + self.count, "length of a history")
        invariant(sum(map(_size_of, changes)) == self.overflow_bytes + self.size_bytes, "size of a history")
        invariant(sum(map(_size_of, overflow)) == self.overflow_bytes, "size of an overflow")
        invariant(all(change[REVISION] <= self.compacted for change in overflow), "a command could read the overflow")
        invariant(last == self._last_numbers, "the index of a history differs from its changes")
        invariant(all(table.get(key) == new for key, new in records.items()), "a change after the last one")


class HistoryView:
    """A frozen view of a map's history, as returned by `History.view`."""

    __slots__ = ("_changes", "_header")

    def __init__(self, header: bytes, changes: list[ChangeFields]) -> None:
        self._header = header
        self._changes = changes

    def chunks(self) -> Iterator[list[bytes]]:
        """Yield the history as [key, record, key, record, ...] lists of roughly `CHUNK_BYTES` each."""
        chunk = [b"", self._header]  # the header is stored as the first record, with an empty key
        size = 0
        for change in self._changes:
            key = change[KEY]
            record = _CHANGE.pack(change[REVISION], change[DATE_MS], change[ELAPSED_MS]) + (change[OLD_RECORD] or b"")
            chunk += (key, record)
            size += len(key) + len(record)
            if size >= CHUNK_BYTES:
                yield chunk
                chunk = []
                size = 0
        if chunk:
            yield chunk

    def close(self) -> None:
        self._changes = []


class _SortedKeys:
    """
    An index that finds the newest change in a range of keys, without visiting each key in the range.

    The sorted keys are divided into blocks, and the highest serial number in each block is computed in advance.

    Args:
        last: The serial number of each key's last change.
    """

    _BLOCK: Final = 64  # keys

    def __init__(self, keys: set[bytes], last: dict[bytes, int]) -> None:
        self._keys = sorted(keys)
        self._numbers = [last[key] for key in self._keys]
        self._block_maxima = [max(self._numbers[at : at + self._BLOCK]) for at in range(0, len(keys), self._BLOCK)]

    def newest(self, start: bytes, stop: bytes | None) -> int:
        """Return the number of the newest change with start <= key < stop, or `_NO_CHANGE` if there is none."""
        begin = bisect_left(self._keys, start)
        end = len(self._keys) if stop is None else bisect_left(self._keys, stop)
        # The blocks from `first_block` up to `end_block` lie entirely within the range.
        first_block = begin // self._BLOCK + 1
        end_block = end // self._BLOCK
        if first_block >= end_block:
            return max(self._numbers[begin:end], default=_NO_CHANGE)
        edges = self._numbers[begin : first_block * self._BLOCK] + self._numbers[end_block * self._BLOCK : end]
        return max(edges + self._block_maxima[first_block:end_block])


_NO_KEYS: Final = _SortedKeys(set(), {})
