"""
Trails, with which any version of a stream can be found in a few reads, without an index of all events.

A *trail* is a backward skip list. It holds the position of the last event, then that of the last event whose version is
a multiple of 32, then of 1024, and so on. These are its *levels*. For example, at version 1100 the trail has the
positions of versions 1100, 1088 and 1024.

The state has the current trail of each stream, and each stored event carries the trail that its stream had just before
it. Reading an event therefore leads to earlier ones. The positions in a trail are without gaps (see `streams`).
"""

from typing import NamedTuple

from coordlib.machine.stream_events import EVENT_HEADER, VERSION_AND_SIZES

__all__ = ["STRIDE", "StreamPlace", "levels_pointing_to", "place_before"]

STRIDE = 32  # each level of a trail skips this many times more versions than the level below


class StreamPlace(NamedTuple):
    """A point in a stream: an event's version, and the trail that locates that event and earlier ones."""

    version: int
    trail: bytes  # a position of 8 bytes for each level, starting with level 0, which is the event itself

    def position(self, level: int = 0) -> int:
        """Return the position of the last event whose version is a multiple of `STRIDE` ** `level`."""
        return int.from_bytes(self.trail[8 * level : 8 * level + 8])

    def adjacent_count(self) -> int:
        """Return the number of events up to this one that the trail shows to have no other stream's in between."""
        since_level_1 = self.version % STRIDE
        level_1 = self.position(1)
        if not level_1:  # the trail has only one level
            return 1
        return since_level_1 + 1 if self.position() - level_1 == since_level_1 else 1


def levels_pointing_to(version: int) -> int:
    """Return the number of trail levels that point to the event with this version."""
    levels = 1
    while version % STRIDE**levels == 0:
        levels += 1
    return levels


def place_before(event: bytes) -> StreamPlace:
    """Return the place in the stream that immediately precedes a stored event."""
    version, _stream_size, levels = VERSION_AND_SIZES.unpack_from(event)
    trail = event[EVENT_HEADER.size : EVENT_HEADER.size + 8 * levels]
    return tuple.__new__(StreamPlace, (version - 1, trail))  # twice as fast as the constructor
