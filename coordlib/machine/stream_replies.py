"""The replies to the commands and queries in `streams`. The fields are sent in this order, which must not change."""

from collections.abc import Sequence
from typing import Any, NamedTuple, Self

from coordlib.machine.restore_gaps import Gaps

__all__ = ["AppendReceipt", "EventScan", "EventSpan", "StreamAppendReply", "StreamPage", "StreamRow"]


class StreamAppendReply(NamedTuple):
    """The reply to `Streams.append`."""

    version: int  # of the last appended event
    position: int  # of the same event
    revision: int  # the log index of the command


class AppendReceipt(NamedTuple):
    """The record of an append that has an id, and the reply to `Streams.receipt`. All zeros if the id is unknown."""

    digest: int  # of the append's events
    version: int  # of its last event
    position: int  # of the same event


class StreamPage(NamedTuple):
    """The reply to `Streams.read`."""

    version: int  # the stream's version, or 0 if it has had no event since it was last deleted
    deleted: int  # the version up to which the stream is deleted
    revision: int  # the current log index
    is_more: bool  # more events follow in the direction of reading
    events: list[bytes]  # see `StoredEvent.unpack`

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded reply, ignoring any fields that a newer member has added."""
        return cls(*fields[: len(cls._fields)])


class StreamRow(NamedTuple):
    """One stream in the reply to `Streams.listing`."""

    name: bytes
    version: int
    position: int  # of its last event

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded row, ignoring any fields that a newer member has added."""
        return cls(*fields[: len(cls._fields)])


class EventSpan(NamedTuple):
    """The reply to `Streams.span`."""

    oldest: int  # the position of the oldest retained event
    newest: int  # the position of the newest event, or 0 if there has been none
    keep_events: int  # the retention limit by count, or 0 for none
    keep_ms: int  # the retention limit by age, or 0 for none
    gaps: Gaps  # the ranges of positions that restores have skipped

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded reply, ignoring any fields that a newer member has added."""
        return cls(*fields[: len(cls._fields)])


class EventScan(NamedTuple):
    """The reply to `Streams.scan`."""

    revision: int  # the current log index
    after: int  # the lower bound to pass for the next page
    before: int  # the upper bound to pass for the next page
    events: list[bytes]  # see `StoredEvent.unpack`
