"""A replica's change log: its keys in the order of their last change. Other replicas read it from a cursor."""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterator
from typing import Final, NamedTuple

__all__ = ["ChangeLog", "KeyChange", "Place", "Row"]

SEGMENT_ROWS: Final = 4096  # filtered at once, in less than a millisecond


class Place(NamedTuple):
    """A place in the log of one run of a process."""

    run: int
    number: int


class KeyChange(NamedTuple):
    """The new state of a key, as it is stored and sent."""

    map: bytes  # one byte for its strategy, then its name
    key: bytes
    state: bytes


class Row(NamedTuple):
    number: int
    map: bytes
    key: bytes
    source: Place | None  # where this very state came from; None: it was made here


class _Segment:
    """Columns, because a million small objects would slow down the garbage collector."""

    __slots__ = ("keys", "live", "maps", "numbers", "runs", "source_numbers")

    def __init__(self) -> None:
        self.live = 0
        self.numbers = array("Q")
        self.maps: list[bytes] = []
        self.keys: list[bytes | None] = []  # None: the key has a later row
        self.runs = array("Q")  # of the source; 0: made here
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
    Rows with rising numbers. The owner drops the row of a key that has changed again.

    Attributes:
        last: The highest number that was ever given.
    """

    def __init__(self) -> None:
        self.last = 0
        self._segments = [_Segment()]
        self._firsts = [0]  # the first number that a segment can have

    def append(self, map: bytes, key: bytes, source: Place | None = None) -> int:
        """Add a row. Returns its number."""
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
        """Remove a row."""
        place = bisect_right(self._firsts, number) - 1
        segment = self._segments[place]
        segment.keys[bisect_right(segment.numbers, number) - 1] = None
        segment.live -= 1
        if segment is self._segments[-1]:
            return  # until it is full
        if not segment.live:
            del self._segments[place], self._firsts[place]
        elif 2 * segment.live <= len(segment.keys):
            segment.compact()

    def after(self, number: int) -> Iterator[Row]:
        """All rows with higher numbers, in order. Nothing may change meanwhile."""
        for segment in self._segments[max(0, bisect_right(self._firsts, number) - 1) :]:
            for place in range(bisect_right(segment.numbers, number), len(segment.keys)):
                key = segment.keys[place]
                if key is not None:
                    run = segment.runs[place]
                    source = Place(run, segment.source_numbers[place]) if run else None
                    yield Row(segment.numbers[place], segment.maps[place], key, source)
