"""
Positions of events in a cluster with shards.

Each shard numbers its own events. A position has one *part* of 64 bits for each shard, that of shard 0 lowest. So it is an
ordinary position as long as only shard 0 has events. The position of one event has only the part of its shard.

Disk: applications, projections and consumer groups store positions.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import zip_longest
from typing import Final

from coordlib.errors import RevisionCompacted

__all__ = [
    "distance",
    "earliest",
    "index_of",
    "join",
    "just_before",
    "latest",
    "part_of",
    "parts_of",
    "reaches",
    "storable",
    "widen_error",
    "with_part",
]

_BITS: Final = 64
_PART_MAX: Final = (1 << _BITS) - 1


def part_of(position: int, index: int) -> int:
    return (position >> (_BITS * index)) & _PART_MAX


def with_part(position: int, index: int, part: int) -> int:
    return position + ((part - part_of(position, index)) << (_BITS * index))


def index_of(position: int) -> int:
    """The index of the last part that is not 0. For one event, that is its shard."""
    return max(0, position.bit_length() - 1) // _BITS


def parts_of(position: int) -> list[int]:
    """Up to the last one that is not 0. Those of a negated position are negated."""
    if position < 0:
        return [-part for part in parts_of(-position)]
    return [part_of(position, index) for index in range(index_of(position) + 1)]


def join(parts: Iterable[int]) -> int:
    return sum(part << (_BITS * index) for index, part in enumerate(parts))


def latest(one: int, other: int) -> int:
    """The position that has the events of both."""
    if one <= _PART_MAX and other <= _PART_MAX:
        return one if one > other else other
    return join(map(max, zip_longest(parts_of(one), parts_of(other), fillvalue=0)))


def earliest(positions: Iterable[int]) -> int:
    """The position that has only the events that all of these have."""
    return join(map(min, zip(*map(parts_of, set(positions)), strict=False)))


def reaches(one: int, other: int) -> bool:
    """Whether the first position has all events of the second."""
    return one >= other and (one <= _PART_MAX or latest(one, other) == one)


def distance(start: int, end: int) -> int:
    """The number of events that only `end` has."""
    return sum(parts_of(latest(start, end) - start))


def just_before(event: int) -> int:
    """The position before that of one event, in its shard."""
    return event - (1 << (_BITS * index_of(event)))


def widen_error(error: RevisionCompacted, after: int, index: int) -> RevisionCompacted:
    """The error of one shard, for a reader of all that was at `after`. So this one can go on after `oldest` - 1."""
    oldest = with_part(after, index, error.oldest - 1) + 1
    return RevisionCompacted(error.message, **error.details | {"revision": after, "oldest": oldest})


def storable(position: int) -> int | str:
    """A position as a value of a map, which has no numbers beyond 64 bits. `int` reads it."""
    return position if abs(position) <= _PART_MAX else str(position)
