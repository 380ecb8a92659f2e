"""
The three forms that a single event takes on its way to a stream and back.

The application's object is encoded as a `NewEvent`, and appended. The cluster returns it as a `RecordedEvent`, which
adds where and when it was stored. The application receives that wrapped in an `Event`, which decodes it on demand.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import (
    Any,
    NamedTuple,
)
from uuid import UUID

__all__ = ["Event", "NewEvent", "RecordedEvent"]


class NewEvent(NamedTuple):
    """An encoded event that has not been appended yet."""

    type: str
    data: bytes
    schema: int = 1  # the version of its fields


class RecordedEvent(NamedTuple):
    """An encoded event as stored in a stream, with its version, position and metadata."""

    type: str
    data: bytes
    schema: int
    stream: str
    version: int
    position: int
    time_ms: int = 0
    id: bytes = b""
    metadata: Mapping[str, Any] = {}


class Event:
    """
    An event that has been read from a stream.

    `data` is an instance of the event's class if that class was listed in `types`, and a dict otherwise. It is decoded
    on first access, which raises ValueUnreadable if the stored fields do not match the class.
    """

    __slots__ = ("_data", "_decode", "_recorded")

    def __init__(self, recorded: RecordedEvent, read: Callable[[RecordedEvent], Any]) -> None:
        self._recorded = recorded
        self._decode: Callable[[RecordedEvent], Any] | None = read  # None once `_data` has its result
        self._data: Any = None

    def __repr__(self) -> str:
        return f"<coordlib.Event {self.type} {self.stream}@{self.version}, position {self.position}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Event) and self._recorded == other._recorded

    def __hash__(self) -> int:
        return hash(self._recorded.id)

    @property
    def data(self) -> Any:
        """The payload of the event, as an instance of its class or as a dict."""
        if self._decode is not None:
            self._data = self._decode(self._recorded)
            self._decode = None
        return self._data

    @property
    def type(self) -> str:
        """The name of the event's type."""
        return self._recorded.type

    @property
    def stream(self) -> str:
        """The name of the stream that contains the event."""
        return self._recorded.stream

    @property
    def version(self) -> int:
        """The event's sequence number within its stream, starting at 1."""
        return self._recorded.version

    @property
    def position(self) -> int:
        """
        The event's position among the events of all streams.

        In a sharded cluster, the position can exceed 64 bits. See docs/operate/shards.md.

        Positions have no gaps, except that they jump after a restore.
        """
        return self._recorded.position

    @property
    def time(self) -> datetime:
        """The time at which the event was appended, in UTC, according to the cluster's clock."""
        return datetime.fromtimestamp(self._recorded.time_ms / 1000, UTC)

    @property
    def id(self) -> UUID:
        """The unique id of the event, which stays the same when an append is retried."""
        return UUID(bytes=self._recorded.id)

    @property
    def metadata(self) -> Mapping[str, Any]:
        """The metadata that was stored with the event."""
        return self._recorded.metadata

    @property
    def schema(self) -> int:
        """The schema version that the event's fields had when it was appended. See `coordlib.event`."""
        return self._recorded.schema

    def as_cause(self) -> dict[str, Any]:
        """
        Return metadata that marks new events as caused by this event: `stream.append(..., metadata=event.as_cause())`.

        "causation_id" is the id of this event. "correlation_id" is shared by a whole chain of events. It is the id of
        the first event in the chain, unless that event had its own "correlation_id".
        """
        return {"causation_id": self.id, "correlation_id": self.metadata.get("correlation_id", self.id)}
