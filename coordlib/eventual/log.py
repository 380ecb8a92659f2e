"""
A replica's change log, which lists its keys in the order of their last change.

Other replicas read it from a cursor.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterator
from typing import Final, NamedTuple

__all__ = ["ChangeLog", "KeyChange", "Place", "Row"]

SEGMENT_ROWS: Final = 4096  # small enough to compact in less than a millisecond


class Place(NamedTuple):
    """A position in a replica's change log. `run` identifies the process instance, and changes on every restart."""

    run: int
    number: int


class KeyChange(NamedTuple):
    """The new state of a key, in the form in which it is stored and sent to other replicas."""

    map: bytes  # one byte for its strategy, then its name
    key: bytes
    state: bytes


class Row(NamedTuple):
    number: int
    map: bytes
    key: bytes
    source: Place | None  # where this exact state came from, or None if it was produced here


class _Segment:
    """
    A block of log rows.

    They are stored in columns, because a million small objects would slow the garbage collector.
    """

    __slots__ = ("keys", "live", "maps", "numbers", "runs", "source_numbers")

    def __init__(self) -> None:
        self.live = 0
        self.numbers = array("Q")
        self.maps: list[bytes] = []
        self.keys: list[bytes | None] = []  # None if the key has a later row
        self.runs = array("Q")  # the source's run, or 0 for a local change
        self.source_numbers = array("Q")

    def compact(self) -> None:
        kept = [place for place, key in enumerate(self.keys) if key is not None]
        self.numbers = array("Q", [self.numbers[place] for place in kept])
        self.maps = [self.maps[place] for place in kept]
        self.keys = [self.keys[place] for place in kept]
        self.runs = array("Q", [self.runs[place] for place in kept])
        self.source_numbers = array("Q", [self.source_numbers[place] for place in kept])


class ChangeLog:
    """
    A log of changed keys with increasing row numbers. When a key changes again, the caller drops its previous row.

    Attributes:
        last: The highest row number that has been assigned.
    """

    def __init__(self) -> None:
        self.last = 0
        self._segments = [_Segment()]
        self._firsts = [0]  # the lowest number that each segment can contain

    def append(self, map: bytes, key: bytes, source: Place | None = None) -> int:
        """Append a row for `key`, and return its number."""
        self.last = number = self.last + 1
        segment = self._segments[-1]
        if len(segment.keys) >= SEGMENT_ROWS:
            segment.compact()
            if not segment.live:
                del self._segments[-1], self._firsts[-1]
            segment = _Segment()
            self._segments.append(segment)
            self._firsts.append(number)
        segment.numbers.append(number)
        segment.maps.append(map)
        segment.keys.append(key)
        run, source_number = source or (0, 0)
        segment.runs.append(run)
        segment.source_numbers.append(source_number)
        segment.live += 1
        return number

    def drop(self, number: int) -> None:
        """Remove the row with the given number."""
        place = bisect_right(self._firsts, number) - 1
        segment = self._segments[place]
        segment.keys[bisect_right(segment.numbers, number) - 1] = None
        segment.live -= 1
        if segment is self._segments[-1]:
            return  # the last segment is compacted when it is full
        if not segment.live:
            del self._segments[place], self._firsts[place]
        elif 2 * segment.live <= len(segment.keys):
            segment.compact()

    def after(self, number: int) -> Iterator[Row]:
        """Yield all rows after `number` in order. The log must not be modified during the iteration."""
        for segment in self._segments[max(0, bisect_right(self._firsts, number) - 1) :]:
            for place in range(bisect_right(segment.numbers, number), len(segment.keys)):
                key = segment.keys[place]
                if key is not None:
                    run = segment.runs[place]
                    source = Place(run, segment.source_numbers[place]) if run else None
                    yield Row(segment.numbers[place], segment.maps[place], key, source)
