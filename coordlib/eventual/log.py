"""
A replica's change log, which lists its keys in the order of their last change.

Each change to a replica appends a *row* with the next number, and drops the key's previous row. Another replica
remembers the last number that it has received, and asks for the rows after it. For example, after changes to the keys
a, b and a, the log has the rows (2, b) and (3, a).

Row numbers only have a meaning together with the run that assigned them.

The rows are kept in *segments* of limited size, so that the space of dropped rows can be freed in short steps.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Container, Iterator
from typing import Final, NamedTuple, TypeAlias

__all__ = ["ChangeLog", "KeyChange", "Place", "Row", "name_of"]

SEGMENT_ROWS: Final = 4096  # small enough to compact in less than a millisecond
SEGMENT_COST_ROWS: Final = 64  # visiting a segment takes about as long as skipping this number of rows


class Place(NamedTuple):
    """A position in a replica's change log. `run` identifies the process instance, and changes on every restart."""

    run: int
    number: int


class KeyChange(NamedTuple):
    """The new state of a key, in the form in which it is stored and sent to other replicas."""

    map: bytes  # the map's id: one byte for its merge strategy, then its name
    key: bytes
    state: bytes


Row: TypeAlias = tuple[int, bytes, bytes, int, int]
"""
An entry of the log, which says that a key has changed: (number, map id, key, source run, source number).

The source is the `Place` in another replica's log that the key's state came from. Its run is 0 if the state arose here.
A row is a plain tuple, because each change is read once for every peer.
"""


def name_of(map_id: bytes) -> bytes:
    """Return the name in a map's id, which consists of one byte for the map's strategy and then its name."""
    return map_id[1:]


class _Segment:
    """
    A block of consecutive log rows.

    Each field of the rows has an array or a list of its own, because a million small objects would slow the garbage
    collector. A dropped row keeps its position until `compact` is called.
    """

    __slots__ = ("keys", "live", "maps", "numbers", "source_numbers", "source_runs")

    def __init__(self) -> None:
        self.live = 0  # the number of rows that have not been dropped
        self.numbers = array("Q")
        self.maps: list[bytes] = []
        self.keys: list[bytes | None] = []  # None marks a row that has been dropped
        self.source_runs = array("Q")
        self.source_numbers = array("Q")

    def compact(self) -> None:
        """Free the space of the rows that have been dropped."""
        kept = [index for index, key in enumerate(self.keys) if key is not None]
        self.numbers = array("Q", [self.numbers[index] for index in kept])
        self.maps = [self.maps[index] for index in kept]
        self.keys = [self.keys[index] for index in kept]
        self.source_runs = array("Q", [self.source_runs[index] for index in kept])
        self.source_numbers = array("Q", [self.source_numbers[index] for index in kept])


class ChangeLog:
    """
    A log of changed keys with increasing row numbers. When a key changes again, the caller drops its previous row.

    Attributes:
        last: The highest row number that has been assigned.
    """

    def __init__(self) -> None:
        self.last = 0
        self._segments = [_Segment()]
        self._first_numbers = [0]  # the lowest number that each segment can contain

    def append(self, map: bytes, key: bytes, source: Place | None = None) -> int:
        """Append a row for `key`, and return its number."""
        number = self.last + 1
        self.last = number
        segment = self._segments[-1]
        if len(segment.keys) >= SEGMENT_ROWS:
            segment.compact()
            if not segment.live:
                del self._segments[-1], self._first_numbers[-1]
            segment = _Segment()
            self._segments.append(segment)
            self._first_numbers.append(number)
        segment.numbers.append(number)
        segment.maps.append(map)
        segment.keys.append(key)
        run, source_number = source or (0, 0)
        segment.source_runs.append(run)
        segment.source_numbers.append(source_number)
        segment.live += 1
        return number

    def drop(self, number: int) -> None:
        """Remove the row with the given number."""
        index = self._segment_index(number)
        segment = self._segments[index]
        row_index = bisect_right(segment.numbers, number) - 1
        segment.keys[row_index] = None
        segment.live -= 1
        if segment is self._segments[-1]:
            return  # the last segment is compacted when it is full
        if not segment.live:
            del self._segments[index], self._first_numbers[index]
        elif 2 * segment.live <= len(segment.keys):  # at least half of its rows have been dropped
            segment.compact()

    def after(self, number: int, names: Container[bytes] | None = None, up_to: int | None = None) -> Iterator[Row]:
        """
        Yield the rows after `number` in order. The log must not be modified during the iteration.

        Args:
            names: If given, skip the rows of maps with other names, which is much faster than yielding them.
            up_to: If given, stop after the row with this number.
        """
        last = self.last if up_to is None else up_to
        for segment in self._segments[self._segment_index(number) : self._segment_index(last) + 1]:
            start = bisect_right(segment.numbers, number)
            stop = bisect_right(segment.numbers, last)
            maps = segment.maps[start:stop]
            wanted = {id for id in set(maps) if names is None or name_of(id) in names}
            if not wanted:
                continue
            numbers = segment.numbers[start:stop]
            keys = segment.keys[start:stop]
            runs = segment.source_runs[start:stop]
            source_numbers = segment.source_numbers[start:stop]
            for row_number, id, key, run, source_number in zip(numbers, maps, keys, runs, source_numbers, strict=True):
                if key is not None and id in wanted:
                    yield row_number, id, key, run, source_number

    def end_of_scan(self, number: int, rows: int) -> int:
        """
        Return the row number that a scan reaches if it starts after `number` and passes about `rows` rows.

        A caller passes the result to `after` as `up_to`, to limit the time spent on skipping the rows of other maps.
        The scan ends at the end of a segment, and each segment counts as `SEGMENT_COST_ROWS` further rows.
        """
        for index in range(self._segment_index(number + 1), len(self._segments) - 1):
            rows -= len(self._segments[index].keys) + SEGMENT_COST_ROWS
            if rows <= 0:
                return self._first_numbers[index + 1] - 1
        return self.last

    def _segment_index(self, number: int) -> int:
        """Return the index of the segment that would contain `number`, or 0 if that number precedes all segments."""
        return bisect_right(self._first_numbers, number, lo=1) - 1
