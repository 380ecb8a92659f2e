"""
Subscriptions, which deliver past and future events of all streams once and in order.

Applications get a `Subscription` or an `AsyncSubscription` from `subscribe`. Projections and consumer groups use a
`BatchSubscription`. Each combines two objects:

* A `Feed` polls the cluster for pages of events, and resumes after failures (see `feeds.feed`). `feed.found` holds the
  events that have been fetched but not delivered, and `feed.since` is the position that the next poll starts after.
* A `Gate` holds back the next event while its transaction has not committed in all its databases (see `gate`). The gate
  is *closed* during that time, which has nothing to do with closing the subscription.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Any, Final

from coordlib.api.base import Node
from coordlib.api.feeds.feed import Feed, ShardsFeed
from coordlib.api.feeds.iterators import AsyncFeedIterator, FeedIterator, FeedIteratorBase
from coordlib.api.feeds.positions import join, with_part
from coordlib.api.routing import count_gen, root_of
from coordlib.api.streams.events import Event
from coordlib.api.streams.filtering import EventFilter, encode_category
from coordlib.api.streams.gate import Gate
from coordlib.api.streams.packing import unpack
from coordlib.errors import NoQuorum, UsageError
from coordlib.machine.commands import decode_reply
from coordlib.machine.stream_events import StoredEvent
from coordlib.machine.stream_replies import EventSpan
from coordlib.machine.streams import Streams
from coordlib.operations.request import FOREVER_MS, AllShards, OpGen
from coordlib.operations.special_requests import OrderedQuery
from coordlib.txn.gtid import text_of
from coordlib.wire.messages import LONG_POLL_MS, RequestKind

__all__ = ["AsyncSubscription", "BatchSubscription", "Subscription"]

FETCH_BYTES: Final = 256 * 1024
FETCH_BYTES_MIN: Final = 1024
"""The bounds of the size of the events that one poll examines. It is only reduced by `BatchSubscription.scale`."""

# Sends a query to every shard, and merges the replies into a list of each shard's newest position.
_NEWEST_OF_EACH: Final = AllShards(lambda spans: [EventSpan.from_fields(span).newest for span in spans])


@lru_cache(maxsize=4)
def _encode_query(category: bytes | None, types: tuple[str, ...], is_whole: bool, after: int, size_bytes: int) -> bytes:
    """Encode the query for the events after `after`. It is cached, because a feed builds the same query repeatedly."""
    return Streams.feed.encode(after, category, types, size_bytes, is_whole)


class _SubscriptionBase(FeedIteratorBase[Event]):
    """
    The base class of all subscriptions.

    Args:
        after: The position to start after, or None to receive only future events.
        is_whole: What `after=0` does if old events have been dropped. If True, reading raises `RevisionCompacted`. If
            False, it starts with the oldest event that is still retained.
    """

    def __init__(
        self, node: Node, after: int | None, types: Sequence[Any], category: str | None, *, is_whole: bool = False
    ) -> None:
        if after is not None and (type(after) is not int or after < 0):
            raise UsageError(f"after must be the position of an event or a subscription; got {after!r}")
        event_filter = EventFilter(node, types, is_confined=category is not None)
        self._filter = event_filter
        encoded_category = encode_category(category)
        node = root_of(node)
        names = tuple(event_filter.names)
        fetch_bytes: dict[int, int] = {}  # by shard
        self._fetch_bytes = fetch_bytes

        def query(shard: int, after: int) -> bytes:
            return _encode_query(encoded_category, names, is_whole, after, fetch_bytes.get(shard, FETCH_BYTES))

        def is_wanted(stored: bytes) -> bool:
            return event_filter.is_wanted(unpack(stored))

        # Members filter only by the stored name of an event's type, which may be ambiguous. If the classes `Order` and
        # `Invoice` both inherit the event `cancelled`, a subscription to `Order.cancelled` receives the events of both,
        # and has to drop those of invoices itself (see `selection`).
        local_filter = is_wanted if event_filter.depends_on_stream else None
        if node.shard_count == 1:
            feed = Feed(node, partial(query, 0), after or 0, local_filter)
        else:
            feed = ShardsFeed(node, query, after or 0, local_filter)
        super().__init__(node, feed, has_start=after is not None)
        self._gate = Gate(node, self._feed)

    @property
    def waiting_for(self) -> str | None:
        """
        The id of the transaction whose databases must commit before the next event is delivered, or None.

        Pass it to `coordlib tx show`. Any thread may read this property.
        """
        wait = self._gate.wait
        return None if wait is None or self._is_closed else text_of(wait.gtid)

    @property
    def position(self) -> int:
        """
        The position up to which all events have been delivered.

        Pass it as `after` to resume later or in another process.

        It also advances past events that the subscription filters out.
        """
        feed = self._feed
        if not feed.found:
            return feed.since
        # The feed is ahead of the application, so go back to just before the first undelivered event, in its shard.
        next_event = StoredEvent.unpack(feed.found[0])
        return with_part(feed.since, feed.shard, next_event.position - 1)

    def _current_cursor_gen(self, deadline_ms: int) -> OpGen[int]:
        """Return the position of the newest event, which is where a subscription without `after` starts."""
        query = OrderedQuery(RequestKind.QUERY, Streams.span.encode(), deadline_ms, to=_NEWEST_OF_EACH)
        shard_count = yield from count_gen(self._node, waiting=query)  # may ask a member, by the query's deadline
        reply = yield query
        if shard_count == 1:  # `_NEWEST_OF_EACH` only applies if there are several replies to merge
            return int(EventSpan.from_fields(decode_reply(reply)).newest)
        newest_of_each_shard = decode_reply(reply)
        return join(newest_of_each_shard)

    @property
    def _found(self) -> deque[Any]:
        """The queue from which iteration takes events: the feed's, or an empty one while the gate is closed."""
        return deque() if self._gate.is_closed else self._feed.found

    def _advance_gen(self) -> OpGen[None]:
        """Try once to make an event available. Iteration calls this while `_found` is empty."""
        if self._feed.found:  # there are events, but the gate is holding them back
            return self._check_gate_gen()
        return self._feed.fill_gen()

    def _check_gate_gen(self) -> OpGen[None]:
        """Check once whether the transaction for which the gate is waiting has committed in all its databases."""
        try:
            yield from self._gate.check_gen()
        except NoQuorum:  # closing the subscription also interrupts the check with this error
            if not self._is_closed:
                raise

    def _to_item(self, found: Any) -> Event:
        """Convert a stored event to the `Event` that the application receives."""
        # Include the other shards' parts in the position, so that the application can resume after this event.
        return self._filter.wrap(unpack(found, self._feed.shard, self._feed.position_of_other_shards))


class BatchSubscription(_SubscriptionBase):
    """The subscription of a projection or a consumer group, which reads events in batches and can move its position."""

    @property
    def is_closed(self) -> bool:
        return self._is_closed

    @property
    def error(self) -> TimeoutError | None:
        """An error that describes the wait, if the gate has been holding back an event for a long time, or None."""
        wait = self._gate.wait
        return None if wait is None or self._is_closed else wait.error

    def seek(self, position: int) -> None:
        """Make the next batch start after `position`, and drop any events that are being held back."""
        self._feed.since = position
        self._gate.wait = None
        self._feed.found.clear()

    def scale(self, factor: float) -> None:
        """Make the next batches from the shard of the last one `factor` times as large, within the bounds."""
        shard = self._feed.shard
        size_bytes = int(factor * self._fetch_bytes.get(shard, FETCH_BYTES))
        self._fetch_bytes[shard] = max(FETCH_BYTES_MIN, min(size_bytes, FETCH_BYTES))

    def batch_gen(self, until_ms: int = FOREVER_MS) -> OpGen[list[Event]]:
        """Wait for the next batch of events. Return an empty list if none can be delivered in the time of a poll."""
        if not self._feed.found:
            yield from self._feed.fill_or_warn_gen(until_ms)
        # Wait at the gate for no longer than a poll would take, so that the caller regains control regularly.
        until_ms = min(until_ms, self._node.clock() + LONG_POLL_MS)
        while self._gate.is_closed and not self._is_closed:
            yield from self._check_gate_gen()
            if self._node.clock() >= until_ms:
                break
        events = []
        found = self._feed.found
        while found and not self._gate.is_closed:  # the gate may hold back any of the events
            events.append(self._filter.wrap(unpack(found.popleft(), self._feed.shard)))
        return events


class Subscription(_SubscriptionBase, FeedIterator[Event]):
    """
    An iterator over the past and future events of all streams. Only one thread may use it at a time.

    Create one with `Cluster.subscribe`::

        with cluster.subscribe(after=0) as events:
            for event in events:
                print(event.stream, event.type, event.data)

    Iteration blocks until the next event arrives, and stops when `close()` is called. Under a lock or an election,
    use `stop_with`. Iteration raises ClusterClosed if the cluster is closed, and ForkedError in a forked child. After
    Ctrl-C or another error, iterating again resumes after the last event that was returned.

    An event that was appended in a transaction arrives only after all of that transaction's databases have committed,
    and later events wait behind it. An event that is filtered out causes no wait. See `waiting_for`.

    Iteration raises RevisionCompacted if `Admin.keep_events` has dropped the next events, in which case you can
    subscribe again with `after=error.oldest - 1`. It raises the same error if the position `after` was lost in a
    restore, and you should then rebuild anything derived from the events. It raises NoQuorum if no member has answered
    for `request_timeout` or 6 seconds, whichever is longer.
    """


class AsyncSubscription(_SubscriptionBase, AsyncFeedIterator[Event]):
    """
    The asyncio version of `Subscription`, returned by `AsyncCluster.subscribe`.

    Cancelling the task loses no event, because the next iteration returns it. If `after` is omitted, the starting point
    is determined in the same way as for an `AsyncWatch`.
    """

    def __init__(self, node: Node, after: int | None, types: Sequence[Any], category: str | None) -> None:
        super().__init__(node, after, types, category, is_whole=True)
        self._fetch_start_in_background()
