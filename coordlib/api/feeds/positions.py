"""
Arithmetic on positions, the integers that record how far a reader of events has got.

Each shard numbers its own events. So that a reader still needs only one integer, a position has one 64-bit *part* per
shard, with shard 0 in the lowest bits. For example, a reader that has seen 5 events of shard 0 and 3 events of shard 1
is at `5 + (3 << 64)`. A position *covers* the events of each shard up to that shard's part. The position of a single
event contains only the part for its own shard.

As long as only shard 0 has events, a position is an ordinary number. Otherwise `max`, `min`, `>=` and `-` give wrong
results, so use `latest`, `earliest`, `reaches` and `distance` instead.

Applications, projections and consumer groups store positions on disk, so this format must not change.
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
    """Return the part of `position` that belongs to shard `index`."""
    return (position >> (_BITS * index)) & _PART_MAX


def with_part(position: int, index: int, part: int) -> int:
    """Return `position` with the part of shard `index` replaced by `part`."""
    return position + ((part - part_of(position, index)) << (_BITS * index))


def index_of(position: int) -> int:
    """
    Return the index of the highest non-zero part of `position`.

    For a single event, this is the index of its shard.
    """
    return max(0, position.bit_length() - 1) // _BITS


def parts_of(position: int) -> list[int]:
    """
    Split `position` into its per-shard parts, up to the last non-zero one.

    The parts of a negative position are negative. A projection negates its stored position to mark it as invalid (see
    `consumers.tables`).
    """
    if position < 0:
        return [-part for part in parts_of(-position)]
    return [part_of(position, index) for index in range(index_of(position) + 1)]


def join(parts: Iterable[int]) -> int:
    """Combine one part per shard into a position. This is the inverse of `parts_of`."""
    return sum(part << (_BITS * index) for index, part in enumerate(parts))


def latest(one: int, other: int) -> int:
    """Return the per-shard maximum of two positions, which covers the events of both."""
    if one <= _PART_MAX and other <= _PART_MAX:  # the common case, in which only shard 0 has events
        return one if one > other else other
    parts_by_shard = zip_longest(parts_of(one), parts_of(other), fillvalue=0)
    return join(map(max, parts_by_shard))


def earliest(positions: Iterable[int]) -> int:
    """Return the per-shard minimum of `positions`, which covers only the events that they all cover."""
    parts_by_position = [parts_of(position) for position in set(positions)]
    parts_by_shard = zip(*parts_by_position, strict=False)  # a missing part is 0, and so is the minimum of its shard
    return join(map(min, parts_by_shard))


def reaches(one: int, other: int) -> bool:
    """Return True if the position `one` is at or beyond the position `other` on every shard."""
    if one < other:
        return False
    if one <= _PART_MAX:  # only shard 0 has events
        return True
    # `one` is the larger integer if it is ahead on shard 1, even if it is behind on shard 0. So compare each part.
    return latest(one, other) == one


def distance(start: int, end: int) -> int:
    """Return the number of events that the position `end` covers and `start` does not."""
    return sum(parts_of(latest(start, end) - start))


def just_before(event: int) -> int:
    """Return the position immediately before the position `event`, within the same shard."""
    return event - (1 << (_BITS * index_of(event)))


def widen_error(error: RevisionCompacted, after: int, index: int) -> RevisionCompacted:
    """
    Convert a `RevisionCompacted` error from shard `index` so that its positions cover all shards.

    The shard has deleted events that the reader has not seen, and `error.oldest` is the number of its oldest remaining
    event. `after` is the position that the reader had reached.
    """
    last_deleted = error.oldest - 1
    resume_after = with_part(after, index, last_deleted)  # the reader keeps its place on all other shards
    # A reader resumes after `oldest - 1`, which it computes by ordinary subtraction.
    details = error.details | {"revision": after, "oldest": resume_after + 1}
    return RevisionCompacted(error.message, **details)


def storable(position: int) -> int | str:
    """
    Convert `position` to a value that a map can store, using a string if it exceeds 64 bits.

    `int` converts it back.
    """
    return position if abs(position) <= _PART_MAX else str(position)
