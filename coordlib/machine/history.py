"""The changes of one map, newest last. Watches and clients' copies follow them, and old revisions are read from them.

A change holds the record that it made and the one that it replaced. Both belong to the table of the map or to the key's next
change as well, so no value is copied. `Maps` decides when the oldest changes are dropped.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from operator import itemgetter
from typing import Any, Final, TypeAlias

from coordlib.errors import invariant
from coordlib.machine.limits import ENTRY_OVERHEAD_BYTES
from coordlib.machine.table import CHUNK_BYTES, TableView

__all__ = [
    "CHANGE_OVERHEAD_BYTES",
    "DROPS_MAX",
    "SHRINK_BYTES_MAX",
    "ChangeFields",
    "History",
    "HistoryView",
    "Rewind",
    "split_page",
]

ChangeFields: TypeAlias = tuple[int, int, bytes, bytes | None, bytes | None, int, int]
"""
Revision, date in ms, key, new record, old record (None: the key was not there), number of the key's previous change, elapsed
time in ms.
"""

# What a change costs beside its key and the old record (measured).
CHANGE_OVERHEAD_BYTES: Final = 2 * ENTRY_OVERHEAD_BYTES

_DROPPED: Final[ChangeFields] = (0, 0, b"", None, None, -1, 0)
LOOKAHEAD: Final = 1000  # changes: in about 0.05 ms
REWOUND_MAX: Final = 4096  # changes in one step of a `Rewind`
DROPS_MAX: Final = 512  # changes that one command drops: in about 0.2 ms
SHRINK_BYTES_MAX: Final = 2 << 20  # freed in one step: more than the largest change adds
_HEADER = struct.Struct(">QQQ")
_CHANGE = struct.Struct(">QQQ")
_revision_of = itemgetter(0)
_elapsed_of = itemgetter(6)


class History:
    """
    The changes of one map after the revision `compacted`.

    Args:
        compacted: What was changed at this revision or before is not known, or known only in part.
        changes_max: How many changes are kept, at least. 0: none.
        age_ms_max: For how long, in elapsed time.

    Attributes:
        count: How many changes there are.
        count_due: From how many on the surplus is dropped.
        size_bytes: Keys, replaced records, and `CHANGE_OVERHEAD_BYTES` for each change.
    """

    __slots__ = (
        "_changes",
        "_dropped",
        "_last",
        "_shift",
        "_sorted_count",
        "_sorted_keys",
        "age_ms_max",
        "changes_max",
        "compacted",
        "count",
        "count_due",
        "size_bytes",
    )

    def __init__(self, compacted: int, changes_max: int, age_ms_max: int) -> None:
        self.compacted = compacted
        self.configure(changes_max, age_ms_max)
        self.count = 0
        self.size_bytes = 0
        self._changes: list[ChangeFields] = []
        self._dropped = 0  # changes at the beginning of the list that are no longer there
        self._shift = 0  # the number of the first change in the list. Each member has its own numbers
        self._last: dict[bytes, int] = {}  # the number of each key's last change
        # For `has_changed`: the keys of the newest changes, and of how many. -1: it was not called since the last change.
        self._sorted_keys: list[bytes] = []
        self._sorted_count = -1

    def configure(self, changes_max: int, age_ms_max: int) -> None:
        """Change how much is kept. What is too much now is dropped later."""
        self.changes_max = changes_max
        self.age_ms_max = age_ms_max
        self.count_due = changes_max + 1 + min(DROPS_MAX // 2, changes_max // 4)

    @property
    def revision(self) -> int:
        """Of the last change, whether it is kept or not."""
        return self._changes[-1][0] if self.count else self.compacted

    def add(
        self, revision: int, date_ms: int, elapsed_ms: int, key: bytes, new: bytes | None, old: bytes | None
    ) -> int:
        """Add a change. Returns its size in bytes."""
        changes, last = self._changes, self._last
        number = self._shift + len(changes)
        changes.append((revision, date_ms, key, new, old, last.get(key, -1), elapsed_ms))
        last[key] = number
        self.count += 1
        if self._sorted_count >= 0:
            self._sorted_keys, self._sorted_count = [], -1
        size = CHANGE_OVERHEAD_BYTES + len(key) + (0 if old is None else len(old))
        self.size_bytes += size
        return size

    def drop(self, count: int) -> int:
        """Drop the oldest changes. Returns their size in bytes."""
        changes, last = self._changes, self._last
        position = self._dropped
        number = self._shift + position
        count = min(count, self.count)
        size = count * CHANGE_OVERHEAD_BYTES
        for revision, _, key, _, old, _, _ in changes[position : position + count]:
            if last[key] == number:
                del last[key]
            number += 1
            size += len(key) + (0 if old is None else len(old))
            self.compacted = revision
        changes[position : position + count] = [_DROPPED] * count
        self._dropped += count
        self.count -= count
        self.size_bytes -= size
        if self._dropped > len(changes) // 2:
            del changes[: self._dropped]
            self._shift += self._dropped
            self._dropped = 0
        return size

    def since(self, revision: int, start: bytes, stop: bytes | None) -> Iterator[ChangeFields]:
        """Yield the changes after a revision with start <= key < stop, oldest first. None: there is no end."""
        if revision >= self.revision:
            return
        if stop == start + b"\0":
            number = self._last.get(start, -1)
            if number < 0 or self._changes[number - self._shift][0] <= revision:
                return
        changes = self._changes
        for position in range(self.first_after(revision) - self._shift, len(changes)):
            change = changes[position]
            if start <= change[2] and (stop is None or change[2] < stop):
                yield change

    def has_changed(self, revision: int, start: bytes, stop: bytes | None) -> bool:
        """
        Whether a key with start <= key < stop has changed after a revision.

        A transaction may ask this for thousands of ranges. So the second call sorts the changed keys, and later ones bisect.
        """
        if self._sorted_count < 0:
            self._sorted_count = 0
            return next(self.since(revision, start, stop), None) is not None
        first = self.first_after(revision)
        if self.end - first > self._sorted_count:
            # At least twice as many as before: each call may have an older revision.
            self._sorted_count = min(self.count, max(self.end - first, 2 * self._sorted_count))
            self._sorted_keys = sorted({change[2] for change in self._changes[-self._sorted_count :]})
        keys = self._sorted_keys
        end = len(keys) if stop is None else bisect_left(keys, stop)
        return any(self._last.get(keys[place], -1) >= first for place in range(bisect_left(keys, start), end))

    def first_after(self, revision: int) -> int:
        """The number of the first change after a revision."""
        return self._shift + bisect_right(self._changes, revision, self._dropped, key=_revision_of)

    def take(self, first: int, end: int) -> list[ChangeFields] | None:
        """The changes with these numbers, without `end`. None: some have been dropped."""
        position = first - self._shift
        return None if position < self._dropped else self._changes[position : end - self._shift]

    @property
    def end(self) -> int:
        """The number of the next change."""
        return self._shift + len(self._changes)

    def versions(
        self, key: bytes, present: bytes | None, at: int | None = None
    ) -> Iterator[tuple[int | None, int | None, bytes | None]]:
        """
        Yield revision, date in ms and record of each version of a key, newest first. None: it was not there.

        The last one has no revision and no time: it is what the oldest change has replaced.

        Args:
            present: The record that the map has for the key.
            at: Leave out what is newer than this revision.
        """
        number, first = self._last.get(key, -1), self._shift + self._dropped
        if at is not None:
            # A key that changes often has its next change soon, and may have very many later ones. Others have few.
            begin = self.first_after(at) - self._shift
            for change in self._changes[begin : begin + LOOKAHEAD]:
                if change[2] == key:
                    present, number = change[4:6]
                    break
        while number >= first:
            revision, date_ms, _, new, present, number, _ = self._changes[number - self._shift]
            if at is None or revision <= at:
                yield revision, date_ms, new
        yield None, None, present

    def due_ms(self) -> int | None:
        """The elapsed time at which old changes are to be dropped. 0: there are too many. None: there are none."""
        if self.count >= self.count_due:
            return 0
        # A sixteenth later than necessary: so it is not done for each change.
        return self._changes[self._dropped][6] + self.age_ms_max * 17 // 16 + 1 if self.count else None

    def drop_due(self, now_ms: int) -> int:
        """Drop changes that are too many or too old, at most `DROPS_MAX`. Returns their size in bytes."""
        first = self._dropped
        end = min(len(self._changes), first + DROPS_MAX)
        old = bisect_left(self._changes, now_ms - self.age_ms_max, first, end, key=_elapsed_of) - first
        return self.drop(min(DROPS_MAX, max(old, self.count - self.changes_max)))

    def count_after(self, revision: int) -> int:
        """How many changes there are after a revision."""
        return len(self._changes) - bisect_right(self._changes, revision, self._dropped, key=_revision_of)

    def parts(self) -> list[list[ChangeFields]]:
        """The changes in small lists, to be freed one after the other."""
        return [self._changes[first : first + DROPS_MAX] for first in range(0, len(self._changes), DROPS_MAX)]

    # --- in snapshots: a header, then the changes without their new records -------------------------------

    def view(self) -> HistoryView:
        """The history as it is now."""
        header = _HEADER.pack(self.compacted, self.changes_max, self.age_ms_max)
        return HistoryView(header, self._changes[self._dropped :])

    @classmethod
    def from_header(cls, header: bytes) -> History:
        return cls(*_HEADER.unpack(header))

    def load(self, key: bytes, record: bytes, present: bytes | None) -> None:
        """Take the next change of a view. `present` is the record that the map has for the key."""
        revision, date_ms, elapsed_ms = _CHANGE.unpack_from(record)
        old = record[_CHANGE.size :] or None
        number = self._last.get(key)
        if number is not None:
            earlier = self._changes[number]
            self._changes[number] = (*earlier[:3], old, *earlier[4:])
        self.add(revision, date_ms, elapsed_ms, key, present, old)

    def check_invariants(self, table: dict[bytes, bytes]) -> None:
        """For tests. `table`: the map at present."""
        changes = self._changes[self._dropped :]
        records: dict[bytes, bytes | None] = {}
        last: dict[bytes, int] = {}
        size = 0
        revision = self.compacted
        for number, (at, _, key, new, old, before, _) in enumerate(changes, self._shift + self._dropped):
            invariant(revision <= at, "a history is out of order")
            invariant(records.get(key, old) == old, "a gap in the history of %r before revision %d", key, at)
            invariant(key not in last or before == last[key], "the previous change of %r", key)
            size += CHANGE_OVERHEAD_BYTES + len(key) + len(old or b"")
            revision, records[key], last[key] = at, new, number
        invariant((len(changes), size) == (self.count, self.size_bytes), "size of a history")
        invariant(last == self._last, "the index of a history differs from its changes")
        invariant(all(table.get(key) == new for key, new in records.items()), "a change after the last one")


class Rewind:
    """
    Takes a map back to an earlier revision, in small steps.

    Args:
        view: Of the map as it is now. It must stay open.

    Attributes:
        table: The map at that revision, as soon as `step` has returned True.
    """

    __slots__ = ("_end", "_history", "_next", "_seen", "table")

    def __init__(self, view: TableView, history: History, revision: int) -> None:
        self.table = view.to_table()
        self._history = history
        self._next = history.first_after(revision)
        self._end = history.end
        self._seen: set[bytes] = set()

    def step(self) -> bool | None:
        """Go on for a few milliseconds at most. True: done. None: it will never be, because changes have been dropped."""
        if self._next < self._end:
            changes = self._history.take(self._next, min(self._end, self._next + REWOUND_MAX))
            if changes is None:
                return None
            self._next += len(changes)
            seen, table = self._seen, self.table
            for _, _, key, _, old, _, _ in changes:
                # The first change after the revision has replaced what the key had then.
                if key not in seen:
                    seen.add(key)
                    if old is None:
                        table.delete(key)
                    else:
                        table.put(key, old)
        return self._next == self._end


class HistoryView:
    """A history as it was. Made by `History.view`."""

    __slots__ = ("_changes", "_header")

    def __init__(self, header: bytes, changes: list[ChangeFields]) -> None:
        self._header = header
        self._changes = changes

    def chunks(self) -> Iterator[list[bytes]]:
        """Yield [key, record, key, record, ...], in lists that end with the first item to reach `CHUNK_BYTES`."""
        chunk = [b"", self._header]
        size = 0
        for revision, date_ms, key, _, old, _, elapsed_ms in self._changes:
            record = _CHANGE.pack(revision, date_ms, elapsed_ms) + (old or b"")
            chunk += (key, record)
            size += len(key) + len(record)
            if size >= CHUNK_BYTES:
                yield chunk
                chunk, size = [], 0
        if chunk:
            yield chunk

    def close(self) -> None:
        self._changes = []


def split_page(rows: list[Any], up_to: int) -> tuple[list[Any], list[Any]]:
    """Split the rows of `Maps.changes` into those of complete log entries, and those of one that continues on the next page."""
    end = bisect_right(rows, up_to, key=itemgetter(1))
    return rows[:end], rows[end:]
