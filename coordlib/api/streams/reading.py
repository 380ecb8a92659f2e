"""Reading events page by page, from one stream (`ReadingOne`) or from all streams (`ReadingAll`)."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any, Final

from coordlib.api.base import Node, ask_gen
from coordlib.api.feeds.positions import part_of, widen_error, with_part
from coordlib.api.routing import count_gen
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.events import Event, RecordedEvent
from coordlib.api.streams.filtering import EventFilter, encode_category
from coordlib.api.streams.packing import unpack
from coordlib.errors import RevisionCompacted, UsageError
from coordlib.machine import streams as machine
from coordlib.machine.commands import UINT_MAX
from coordlib.machine.stream_replies import EventScan
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["Reading", "ReadingAll", "ReadingOne"]

_SCAN_GROWTH: Final = 8  # the factor by which each query of `ReadingAll` examines more events than the previous one


class Reading:
    """
    A paginated read of events, which stops at the event that was the newest when the read started.

    The unread events lie strictly between the bounds `_after` and `_before`. Each page raises `_after` when reading
    forwards, and lowers `_before` when reading backwards.

    Args:
        types: The event types to select. If it is empty, all events are selected.
        is_confined: True if the events come from only one stream or category (see `EventFilter`).
    """

    def __init__(
        self, node: Node, after: int, is_backward: bool, limit: int | None, types: Sequence[Any], *, is_confined: bool
    ) -> None:
        for what, number in (("after", after), ("limit", limit)):
            if number is not None and (type(number) is not int or number < 0):
                raise UsageError(f"{what} must be a non-negative integer; got {number!r}")
        self._after = after
        self._before = UINT_MAX
        self._is_backward = is_backward
        self._events_left = UINT_MAX if limit is None else min(limit, UINT_MAX)
        self._filter = EventFilter(node, types, is_confined=is_confined)
        # The cluster's revision (log index) when the latest page was read. Any member that has reached it can serve the
        # next page. It is 0 before the first page, which the leader serves.
        self._revision = 0
        self._is_more = True

    def _page_gen(self) -> OpGen[list[RecordedEvent]]:
        """Read the next page and move the bounds past it."""
        raise NotImplementedError

    def next_gen(self) -> OpGen[list[Event]]:
        """Return the next batch of selected events, or an empty list at the end."""
        event_filter = self._filter
        batch: list[Event] = []
        while not batch and self._is_more and self._events_left:
            events = yield from self._page_gen()
            selected = [event_filter.wrap(event) for event in events if event_filter.is_wanted(event)]
            batch = selected[: self._events_left]
            self._events_left -= len(batch)
        return batch

    def iterate(self, node: Node) -> Iterator[Event]:
        batches = iter(lambda: node.run(self.next_gen(), "streams.next"), [])  # stops at the first empty batch
        return itertools.chain.from_iterable(batches)

    async def iterate_async(self, node: Node) -> AsyncIterator[Event]:
        while events := await node.arun(self.next_gen(), "streams.next"):
            for event in events:
                yield event


class ReadingOne(Reading):
    """A paginated read of a single stream, whose bounds are versions."""

    def __init__(
        self,
        node: Node,
        backend: ReplicatedStreams,
        stream: str,
        after: int,
        is_backward: bool,
        limit: int | None,
        types: Sequence[Any],
    ) -> None:
        super().__init__(node, after, is_backward, limit, types, is_confined=True)
        self._backend = backend
        self._stream = stream
        self._deleted_up_to_at_start: int | None = None  # None until the first page has been read

    def _page_gen(self) -> OpGen[list[RecordedEvent]]:
        # With a filter, it is not known how many events must be read to find enough.
        limit = machine.PAGE_EVENTS_MAX if self._filter.names else min(self._events_left, machine.PAGE_EVENTS_MAX)
        page = yield from self._backend.page_gen(
            self._stream, self._after, self._before, is_backward=self._is_backward, limit=limit, revision=self._revision
        )
        self._revision = page.revision
        last_version = page.version or page.deleted_up_to  # a deleted stream reports version 0
        if self._after > last_version:
            yield from self._check_not_restored_gen(last_version)
        self._check_not_deleted(page.deleted_up_to)

        self._is_more = page.is_more and bool(page.events)
        if page.events and self._is_backward:
            self._before = page.events[-1].version
        elif page.events:
            self._after = page.events[-1].version
            self._before = min(self._before, page.version + 1)  # ignore events that are appended during the read
        return page.events

    def _check_not_restored_gen(self, last_version: int) -> OpGen[None]:
        """Raise RevisionCompacted if restoring a backup may be the reason why the stream ends before `_after`."""
        was_restored = yield from self._backend.was_restored_gen()
        if was_restored:
            raise RevisionCompacted(
                f"stream {self._stream!r} has no version {self._after}: it ends with {last_version}, and the "
                "cluster was restored. Anything that you have built from it may include events that were "
                "lost, so rebuild it",
                revision=self._after,
                oldest=last_version + 1,
                kept=last_version,
            )

    def _check_not_deleted(self, deleted_up_to: int) -> None:
        """Raise RevisionCompacted if unread events have been deleted since the first page."""
        if self._deleted_up_to_at_start is None:
            self._deleted_up_to_at_start = deleted_up_to
            return
        was_deleted_during_read = deleted_up_to > self._deleted_up_to_at_start
        includes_unread_events = deleted_up_to > self._after
        if was_deleted_during_read and includes_unread_events:
            raise RevisionCompacted(
                f"stream {self._stream!r} was deleted while it was read", revision=self._after, oldest=deleted_up_to + 1
            )


class ReadingAll(Reading):
    """
    A paginated read of the events of all streams or of one category, which visits one shard at a time.

    The bounds `_after` and `_before` are the current shard's parts of positions (see `feeds.positions`).

    Attributes:
        shards: The indexes of the shards that are still to be read, beginning with the current one. The first page
            fills in all shards, unless the caller has set this to select some.
    """

    def __init__(
        self, node: Node, category: str | None, after: int, is_backward: bool, limit: int | None, types: Sequence[Any]
    ) -> None:
        super().__init__(node, after, is_backward, limit, types, is_confined=category is not None)
        self._node = node
        self._category = encode_category(category)
        self._scan_size = self._events_left  # the number of events that the next query examines
        # The lower bounds of all shards, as one position. When a shard is finished, its `_after` is stored back here.
        self._position = self._after
        self.shards: list[int] = []

    def _page_gen(self) -> OpGen[list[RecordedEvent]]:
        if not self.shards:
            shard_count = yield from count_gen(self._node)  # asks the cluster if the number is not known yet
            self.shards = sorted(range(shard_count), reverse=self._is_backward)
        index = self.shards[0]
        is_first_page_of_shard = self._revision == 0
        if is_first_page_of_shard:
            self._after = part_of(self._position, index)
            self._before = UINT_MAX

        body = machine.Streams.scan.encode(
            self._after, self._before, self._is_backward, self._category, self._filter.names, self._scan_size
        )
        kind = RequestKind.QUERY if is_first_page_of_shard else RequestKind.LOCAL_QUERY
        try:
            fields = yield from ask_gen(self._node, kind, body, self._revision, to=index)
        except RevisionCompacted as error:
            # The shard only reports its own part of the position, but the application needs all parts to resume.
            raise widen_error(error, with_part(self._position, index, self._after), index) from None

        scan = EventScan(*fields)
        self._revision = scan.revision
        self._after = scan.after
        self._before = scan.before
        # Each event's position includes the other shards' parts, so that the application can resume after that event.
        other_parts = with_part(self._position, index, 0)
        if self._after + 1 >= self._before:  # this shard has nothing left between the bounds
            del self.shards[0]
            self._revision = 0  # the next page is the first page of the next shard
            self._is_more = bool(self.shards)
            self._position = with_part(self._position, index, self._after)
        # If another page is needed, few events may be matching the filter, so examine more of them next time.
        self._scan_size = min(_SCAN_GROWTH * self._scan_size, UINT_MAX)
        return [unpack(event, index, other_parts) for event in scan.events]
