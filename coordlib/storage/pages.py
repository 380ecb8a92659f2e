"""
Finds and reads the entries of a Raft group in the segments, so that a member need not keep them in memory.

A *page* is a run of adjacent batches in one segment, and is read as a whole. Pages exist only in memory: recovery finds
them again at each start.

Invariant: the pages cover consecutive indexes, and within the indexes of a page, the last record of each index in that
page is the group's current entry.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from coordlib.errors import StorageCorrupt, invariant
from coordlib.raft.messages import Entry
from coordlib.storage.base import CORRUPT_REMEDY
from coordlib.storage.files import FileSystem
from coordlib.storage.os_errors import storage_error
from coordlib.storage.records import ENTRY, iterate_batches, iterate_records, segment_name

__all__ = ["LogPages", "StoredEntries"]

PAGE_BYTES: Final = 128 << 10
"""A batch that begins this far from the start of a page gets a new page."""

_LAST: Final = attrgetter("last")


@dataclass(slots=True)
class _Page:
    first: int  # the indexes of its first and last current entry
    last: int
    segment: int
    offset: int
    end: int  # the offset just after its last batch


class LogPages:
    """The places of one group's entries in the segments of a directory."""

    def __init__(self, fs: FileSystem, directory: str, group: int) -> None:
        self._fs = fs
        self._directory = directory
        self._group = group
        self._pages: list[_Page] = []

    def add(self, first: int, last: int, segment: int, offset: int, end: int) -> None:
        """Record that a batch has the entries from `first` to `last`, which replace all entries from `first` on."""
        pages = self._pages
        if pages:
            page = pages[-1]
            if first == page.last + 1 and segment == page.segment and offset - page.offset < PAGE_BYTES:
                page.last = last
                page.end = end
                return
        while pages and pages[-1].first >= first:
            pages.pop()
        if pages:
            pages[-1].last = first - 1
        pages.append(_Page(first, last, segment, offset, end))

    def clear(self) -> None:
        self._pages.clear()

    def forget(self, up_to: int) -> None:
        """Forget the pages that have no entry after the index `up_to`."""
        del self._pages[: bisect_right(self._pages, up_to, key=_LAST)]

    def read(self, after: int) -> list[Entry]:
        """Return the entry that follows the index `after`, and the rest of its page. See `LogStorage.read_entries`."""
        pages = self._pages
        place = bisect_left(pages, after + 1, key=_LAST)
        is_stored = place < len(pages) and pages[place].first <= after + 1
        invariant(is_stored, "group %d: entry %d is not stored", self._group, after + 1)
        page = pages[place]
        path = f"{self._directory}/{segment_name(page.segment)}"
        try:
            with closing(self._fs.open(path)) as file:
                data = file.pread(page.end - page.offset, page.offset)
        except OSError as exc:
            raise storage_error(self._directory, exc) from exc
        entries = {
            index: Entry(term, index, entry_kind, payload)
            for batch in iterate_batches(data)
            for kind, entry_kind, group, term, index, payload in iterate_records(data, batch)
            if kind == ENTRY and group == self._group and after < index <= page.last
        }
        if len(entries) != page.last - after:
            raise StorageCorrupt(
                f"{path}: damaged between the bytes {page.offset} and {page.end}, although this data had been "
                f"acknowledged: the disk returns other bytes than were written; {CORRUPT_REMEDY}",
                path=path,
                offset=page.offset,
            )
        return [entries[index] for index in range(after + 1, page.last + 1)]


class StoredEntries(Sequence[Entry]):
    """The entries that have the given `indexes`, which are read from the disk whenever they are needed."""

    def __init__(self, pages: LogPages, indexes: range) -> None:
        self._pages = pages
        self._indexes = indexes

    def __len__(self) -> int:
        return len(self._indexes)

    def __getitem__(self, position: int) -> Entry:  # type: ignore[override]  # no slices
        return self._pages.read(self._indexes[position] - 1)[0]

    def __iter__(self) -> Iterator[Entry]:
        unread = self._indexes
        while unread:
            entries = self._pages.read(unread.start - 1)[: len(unread)]
            yield from entries
            unread = unread[len(entries) :]
