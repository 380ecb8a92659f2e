"""The two forms of a stream's event: as a client sends it to be appended, and as a member stores and returns it."""

import struct
from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple, Self, TypeAlias

from coordlib.machine.commands import Identity, Word, check_of
from coordlib.machine.limits import Limits

__all__ = [
    "EVENT_HEADER",
    "EVENT_ID_BYTES",
    "VERSION_AND_SIZES",
    "EventFields",
    "Events",
    "StoredEvent",
    "category_of",
    "fields_of",
    "id_of",
    "matches_filter",
]

# --- events to append -------------------------------------------------------------------------------------

EVENT_ID_BYTES = 16  # the size of the id of an event or an append

# The arguments of a command are validated according to their annotations (see `check_of`). `Annotated` adds either the
# name of a size limit in `Limits`, or a validator. An `Identity` is a 16-byte id, and a `Word` is a non-empty name.
Content: TypeAlias = Annotated[bytes, "value_size_bytes_max"]
EventFields: TypeAlias = tuple[Identity, Word, Content, Content]
"""An event to append: (id, type, data, metadata). It is a plain tuple, because an append can have thousands."""

_check_each_event = check_of(Annotated[Sequence[EventFields], "append_events_max"])


def _check_events(value: Any, limits: Limits) -> None:
    """Validate a list of events, using a fast path for typical ones and `_check_each_event` for the rest."""
    # The fast path never rejects anything. At the first doubtful event, it breaks out to the full check at the end.
    if type(value) is list and len(value) <= limits.append_events_max:
        type_length_max = limits.name_size_bytes_max // 4  # a character takes at most 4 bytes in UTF-8
        size_max = limits.value_size_bytes_max
        for event in value:
            if type(event) is not list or len(event) != 4:
                break
            id, type_name, data, metadata = event
            if not (type(id) is type(data) is type(metadata) is bytes and type(type_name) is str):
                break
            if (
                len(id) != EVENT_ID_BYTES
                or not 0 < len(type_name) <= type_length_max
                or len(data) + len(metadata) > size_max
            ):
                break
        else:  # no `break`, so all events are valid
            return
    _check_each_event(value, limits)


Events: TypeAlias = Annotated[Sequence[EventFields], _check_events]


def id_of(event: EventFields) -> bytes:
    return event[0]


# --- stored events ----------------------------------------------------------------------------------------

# A stored event consists of a header, a trail, the stream's name, the type, the metadata and the data. The trail has
# the positions of some earlier events of the stream, one of 8 bytes for each of its levels (see `stream_trails`).
# The header has these fields:
#   Q position, Q version, Q date in ms, 16s id,
#   H size of the stream's name, H size of the type, I size of the metadata, B number of levels
EVENT_HEADER = struct.Struct(">QQQ16sHHIB")
# The same header, skipping (x) all but the version, the size of the stream's name and the number of levels.
VERSION_AND_SIZES = struct.Struct(">8xQ24xH6xB")


class StoredEvent(NamedTuple):
    """A stored event, decoded from the form in which queries return it."""

    position: int  # among the events of all streams
    version: int  # within its own stream
    time_ms: int  # the date
    id: bytes
    stream: bytes
    type: str
    metadata: bytes
    data: bytes

    @classmethod
    def unpack(cls, stored: bytes) -> Self:
        return cls(*fields_of(stored))


def fields_of(stored: bytes) -> tuple[int, int, int, bytes, bytes, str, bytes, bytes]:
    """Decode a stored event into the fields of a `StoredEvent`, as a plain tuple, which is much faster to build."""
    position, version, time_ms, id, stream_size, type_size, metadata_size, levels = EVENT_HEADER.unpack_from(stored)
    stream_start = EVENT_HEADER.size + 8 * levels
    type_start = stream_start + stream_size
    metadata_start = type_start + type_size
    data_start = metadata_start + metadata_size
    stream = stored[stream_start:type_start]
    type = stored[type_start:metadata_start].decode()
    metadata = stored[metadata_start:data_start]
    data = stored[data_start:]
    return position, version, time_ms, id, stream, type, metadata, data


def matches_filter(event: bytes, category: bytes | None, types: set[str]) -> bool:
    """Return True if a stored event has the `category` and one of the `types`. None or an empty set matches any."""
    # This runs for every event that a filtered query examines, so it does not build a `StoredEvent`.
    _position, _version, _time_ms, _id, stream, type, _metadata, _data = fields_of(event)
    if types and type not in types:
        return False
    return category is None or category == category_of(stream)


def category_of(stream: bytes) -> bytes:
    """Return the part of a stream's name before the first "-", such as "order" for "order-17"."""
    return stream.partition(b"-")[0]
