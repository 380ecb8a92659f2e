"""
Converting events to the format in which the cluster stores them, and back.

The cluster has no field for an event's schema version or transaction, so both travel in its metadata. They are removed
from the metadata before the application sees it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final
from uuid import UUID, uuid4, uuid5

from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.feeds.positions import with_part
from coordlib.api.streams.events import NewEvent, RecordedEvent
from coordlib.errors import UsageError
from coordlib.machine.stream_events import EventFields, StoredEvent, fields_of

__all__ = ["TRANSACTION", "as_recorded", "digest_of", "pack", "unpack"]

SCHEMA: Final = "schema"
"""The metadata key under which an event's schema version is stored."""

TRANSACTION: Final = "coordlib.tx"
"""
The metadata key for the id of an event's transaction, if that had participants such as databases.

Subscriptions use it to hold the event back until those participants have committed (see `gate`).
"""

_ID_MAX: Final = (1 << 128) - 1


def pack(stream: str, events: Sequence[NewEvent], id: UUID | None, metadata: Mapping[str, Any]) -> list[EventFields]:
    """
    Convert `events` to the format that the state machine expects, and give each one an id.

    `id` is the id that the caller has chosen for the whole append, or None for a random one. The first event gets it.
    """
    for key in (SCHEMA, TRANSACTION):
        if key in metadata:
            raise UsageError(f"{key!r} is a reserved key in the metadata: choose another key")
    plain_metadata = encode_value(dict(metadata), "metadata") if metadata else b""
    first_id = id or uuid4()
    # The other events get the ids `base + 1`, `base + 2` and so on. A caller that numbers its appends 1, 2, 3 would
    # then give the same id to the second event of append 1 and the first event of append 2. So hash the caller's id.
    base = first_id
    if id is not None and len(events) != 1:
        base = uuid5(id, stream)
    packed = []
    for offset, (type, data, schema) in enumerate(events):
        if offset == 0:
            event_id = first_id.bytes
        else:
            event_id = ((base.int + offset) & _ID_MAX).to_bytes(16)
        if schema == 1:  # the default, which is not stored
            packed.append((event_id, type, data, plain_metadata))
        else:
            packed.append((event_id, type, data, encode_value({**metadata, SCHEMA: schema})))
    return packed


def digest_of(events: Sequence[NewEvent]) -> int:
    """
    Return a non-zero hash of `events`, used to detect an id that is reused for different events.

    Metadata is left out, because values such as trace ids may change when an append is retried.
    """
    digest = blake2b(digest_size=7)  # 7 bytes, so that the result still fits in a 64-bit integer after adding 1
    for type, data, _ in events:
        digest.update(b"%a%d:%b" % (type, len(data), data))  # the quoted type, then the length and the data
    return int.from_bytes(digest.digest()) + 1


def unpack(stored: bytes, shard_index: int = 0, other_parts: int = 0) -> RecordedEvent:
    """
    Decode a stored event from shard `shard_index`.

    The stored event has only its own shard's part of the position (see `positions`). The remaining parts are copied
    from the position `other_parts`.
    """
    event = _to_recorded(fields_of(stored))
    if shard_index or other_parts:
        return event._replace(position=with_part(other_parts, shard_index, event.position))
    return event


def as_recorded(stream: bytes, buffered: list[EventFields], first_version: int) -> list[RecordedEvent]:
    """Return a transaction's buffered events in the form of stored ones. They have no position or time yet."""
    recorded = []
    for version, (id, type, data, metadata) in enumerate(buffered, first_version):
        event = StoredEvent(
            position=0, version=version, time_ms=0, id=id, stream=stream, type=type, metadata=metadata, data=data
        )
        recorded.append(_to_recorded(event))
    return recorded


def _to_recorded(event: tuple[Any, ...]) -> RecordedEvent:
    """Convert the fields of a `StoredEvent`, and remove the library's own keys from the metadata."""
    position, version, time_ms, id, stream, type, encoded_metadata, data = event
    metadata = decode_value(encoded_metadata) if encoded_metadata else {}
    metadata.pop(TRANSACTION, None)
    schema = metadata.pop(SCHEMA, 1)
    fields = (type, data, schema, stream.decode(), version, position, time_ms, id, metadata)
    return tuple.__new__(RecordedEvent, fields)  # twice as fast as the constructor
