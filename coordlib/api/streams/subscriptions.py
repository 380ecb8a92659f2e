"""Subscriptions: the past and future events of all streams, each once and in order. `core.feed` resumes them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Any, Final

from coordlib.api.core.base import Node
from coordlib.api.core.feed import AsyncFeedIterator, Feed, FeedIterator, FeedIteratorBase, ShardsFeed
from coordlib.api.core.positions import join, with_part
from coordlib.api.core.routing import count_gen, root_of
from coordlib.api.streams.backends import unpack
from coordlib.api.streams.stream import Event, Readers, encode_category
from coordlib.errors import UsageError
from coordlib.machine.commands import decode_reply
from coordlib.machine.streams import StoredEvent, Streams
from coordlib.ops.request import FOREVER_MS, AllShards, OpGen, OrderedQuery
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncSubscription", "BatchSubscription", "Subscription"]

FETCH_BYTES: Final = 256 * 1024
_NEWEST_OF_EACH: Final = AllShards(lambda spans: [newest for _, newest, *_ in spans])


@lru_cache(maxsize=4)
def _question(category: bytes | None, types: tuple[str, ...], is_whole: bool, after: int) -> bytes:
    return Streams.feed.encode(after, category, types, FETCH_BYTES, is_whole)


class _SubscriptionBase(FeedIteratorBase[Event]):
    """
    The base of all subscriptions.

    Args:
        is_whole: After position 0 comes the very first event. False: the oldest one that is kept.
    """

    def __init__(
        self,
        node: Node,
        after: int | None,
        types: Sequence[Any],
        category: str | None,
        *,
        is_whole: bool = False,
    ) -> None:
        if after is not None and (type(after) is not int or after < 0):
            raise UsageError(f"after is a position, as events and subscriptions have it; got {after!r}")
        self._readers = Readers(types)
        name = encode_category(category)
        node, question = root_of(node), partial(_question, name, tuple(self._readers.names), is_whole)
        kind = Feed if node.shard_count == 1 else ShardsFeed
        super().__init__(node, kind(node, question, after or 0), after is not None)

    @property
    def position(self) -> int:
        """
        All events up to this position have been returned. To go on later, or in another process, subscribe `after` it.

        It also rises with events that are not wanted.
        """
        feed = self._feed
        if not feed.found:
            return feed.since
        return with_part(feed.since, feed.index, StoredEvent.unpack(feed.found[0]).position - 1)

    def _now_gen(self, deadline_ms: int) -> OpGen[int]:
        query = OrderedQuery(RequestKind.QUERY, Streams.span.encode(), deadline_ms, to=_NEWEST_OF_EACH)
        if (yield from count_gen(self._node, query)) == 1:
            return int(decode_reply((yield query))[1])
        return join(decode_reply((yield query)))

    def _show(self, found: Any) -> Event:
        # With the parts of the other shards, so that the application can go on after it.
        return self._readers.read(unpack(found, self._feed.index, self._feed.others))


class BatchSubscription(_SubscriptionBase):
    """The subscription of a projection or a consumer group, which reads events in batches and can move its position."""

    @property
    def is_closed(self) -> bool:
        return self._is_closed

    def seek(self, position: int) -> None:
        """Make the next batch start after `position`."""
        self._feed.since = position

    def batch_gen(self, until_ms: int = FOREVER_MS) -> OpGen[list[Event]]:
        """Wait for the next batch of events. Return an empty list if the poll times out."""
        found = yield from self._feed.fetch_gen(until_ms)
        return [self._readers.read(unpack(stored, self._feed.index)) for stored in found]


class Subscription(_SubscriptionBase, FeedIterator[Event]):
    """
    The events of all streams, from `Cluster.subscribe`. For one thread at a time.

    `for event in subscription` waits for the next event, until `close()` is called. It raises ClusterClosed when the cluster is
    closed, and ForkedError in a forked child. After Ctrl-C or another error, the next iteration goes on after the last event
    that was returned.

    It raises RevisionCompacted if `Cluster.keep_events` has dropped the next events: subscribe `after=error.oldest - 1`. It
    does the same if a restore has lost the position `after`: then rebuild what you have made of the events.
    It raises NoQuorum if no member has answered for `request_timeout`, at least 6 seconds.

    .. versionadded:: 0.1
    """


class AsyncSubscription(_SubscriptionBase, AsyncFeedIterator[Event]):
    """
    `Subscription` for tasks, from `AsyncCluster.subscribe`. A cancelled task loses no event: the next iteration returns it.

    Without `after` it begins as an `AsyncWatch` does.

    .. versionadded:: 0.1
    """

    def __init__(self, node: Node, after: int | None, types: Sequence[Any], category: str | None) -> None:
        super().__init__(node, after, types, category, is_whole=True)
        self._begin_soon()
