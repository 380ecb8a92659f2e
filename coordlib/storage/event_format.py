"""
The names and the byte layout of the files in which `events` stores the events of streams.

A file is named `<group>-<position>.events` after its first event, and has this layout
(offset, field, size in bytes)::

    file     = header, index, events
    header   = 0  magic          8   "coordevt"
               8  version        4
              12  group          4
              16  disk id       16
              32  first          8   position of the first event
              40  slots          4   maximum number of events
              44  checksum       4   crc32 of bytes 0..44
    index    = 48 offsets        4 * (slots + 1)   event n of the file lies between offsets n and n + 1
    event    = 0  checksum       4   crc32 of the payload, started with (header checksum + position) mod 2^32
               4  payload

Finding an event takes one read of the index and one of the event, so no index has to be kept in memory.

A marker is an empty file named `<group>-<position>.dropped`. It records that the events before that position were
deleted on purpose.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from coordlib.storage.files import File

__all__ = [
    "CHECKSUM",
    "DROPPED",
    "EVENTS",
    "HEADER",
    "INDEX_OFFSET",
    "MAGIC",
    "OFFSET",
    "OpenEventFile",
    "parse_events_name",
]

# The extensions of event files and of markers.
EVENTS = "events"
DROPPED = "dropped"

MAGIC = b"coordevt"
HEADER = struct.Struct("<8sII16sQI")
CHECKSUM = struct.Struct("<I")
OFFSET = struct.Struct("<I")
INDEX_OFFSET = HEADER.size + CHECKSUM.size  # the offset at which a file's index begins


def parse_events_name(name: str) -> tuple[int, int, str] | None:
    """
    Parse a file name into (group, position, EVENTS or DROPPED).

    Return None if it is not the name of an event file.
    """
    stem, _, kind = name.partition(".")
    # The stem is 8 hex digits for the group, a hyphen, and 16 for the position.
    if len(stem) != 25 or stem[8] != "-" or kind not in (EVENTS, DROPPED):
        return None
    try:
        return int(stem[:8], 16), int(stem[9:], 16), kind
    except ValueError:
        return None


class OpenEventFile(NamedTuple):
    """An open event file, with the values from its header."""

    file: File
    first: int  # the position of its first event
    slots: int  # the maximum number of events in it
    seed: int  # the starting value for the events' checksums

    def read_offsets(self, position: int, count: int) -> tuple[int, ...]:
        """Return the file offsets of `count` events starting at `position`, with 0 for any that the file lacks."""
        slot = position - self.first
        size = OFFSET.size * max(0, min(count, self.slots + 1 - slot))
        data = self.file.pread(size, INDEX_OFFSET + OFFSET.size * slot)
        return struct.unpack(f"<{count}I", data.ljust(OFFSET.size * count, b"\0"))
