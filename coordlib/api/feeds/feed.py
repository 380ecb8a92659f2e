"""
Resumable feeds, which deliver map changes to watches and events to subscriptions, once and in order.

A `Feed` fetches *items*, which are changes or events. Its *cursor*, `since`, is the last revision of a map or position
of an event that it has seen. A *poll* is a query for the items after the cursor, which the member only answers when
there are some, or after a while (see `node.member.local_queries`). Because any member can answer, the feed resumes from
its cursor after a reconnect, a change of leader or a restart. The only buffer is the history that the members retain
anyway, so a slow consumer uses no extra memory.

`ShardsFeed` does the same for a cluster with several shards. `FeedIterator` and `AsyncFeedIterator` are the bases of
the iterators that the application receives. Feeds are also read by coordlib's background work, such as a watch that
calls a function.

Every reader of a feed obeys the same contract:

* The starting point is fixed by the call that creates the feed. For asyncio, see `AsyncFeedIterator`. Background
  work that cannot begin at once waits for the cluster, and then loads the state (see `maps.watches`).
* Each reply advances the cursor, even if it contains nothing of interest.
* If a member is unresponsive, lagging or has no leader, the feed switches to another member (see
  `node.client.local_queries`).
* If no member answers, or changes are missing from the history, an iterator raises. Background work instead logs a
  warning and continues, reloading the state if necessary.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, Generic, Self, TypeVar

from coordlib.api.base import AsyncBlock, Node
from coordlib.api.feeds.positions import latest, part_of, widen_error, with_part
from coordlib.api.routing import Router, count_gen
from coordlib.errors import CoordError, NoQuorum, Overloaded, RevisionCompacted
from coordlib.machine import commands
from coordlib.node.client.local_queries import POLL_MS_MIN
from coordlib.operations.request import FOREVER_MS, Interruption, Join, OpGen, Pause, Request, wake_all
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncFeedIterator", "Feed", "FeedIterator", "FeedIteratorBase", "ShardsFeed"]

log = logging.getLogger("coordlib")

T = TypeVar("T")

RETRY_SECONDS: Final = 0.1  # the pause after a poll has been rejected with `Overloaded`


@lru_cache(maxsize=4)
def _decode_shared_reply(reply: bytes) -> list[Any]:
    """Decode a reply. The result is cached so that feeds that sent the same query can share it."""
    return commands.decode_reply(reply)


class Feed:
    """
    A source of the changes or events after a cursor (a revision or position), which it fetches on demand.

    Three methods make one poll each. `fill_gen` puts the items in `found`, and raises if no member answers. `poll_gen`
    logs such an outage instead. `fetch_gen` does the same as `poll_gen`, and then takes the items out of `found`.

    Args:
        question: A function that builds the query for the items after a cursor. The reply is the next cursor and a list
            of items.
        keep: A filter for the fetched items, for conditions that the query cannot express.

    Attributes:
        found: The items that have been fetched but not yet returned.
        since: The cursor that follows the items in `found`.
        index: The index of the shard that `found` came from, if the feed follows several shards.
        others: `since` with the part of shard `index` set to 0. An event only knows its number within its own shard, so
            its reader adds `others` to get a position that covers all shards.
    """

    index = 0
    others = 0
    _has_warned = False  # the current outage has been logged

    def __init__(
        self, node: Node, question: Callable[[int], bytes], since: int, keep: Callable[[Any], bool] | None = None
    ) -> None:
        self._node = node
        self._question = question
        self._keep = keep
        self.since = since
        self.found: deque[Any] = deque()
        self.request: Request | None = None  # the poll in progress

    def interrupt(self, node: Node) -> None:
        """Interrupt the poll that is in progress, if any. This method is thread-safe."""
        if (request := self.request) is not None:
            node.submit(Interruption(request))

    def fetch_gen(self, until_ms: int = FOREVER_MS) -> OpGen[list[Any]]:
        """Poll for the next items with `poll_gen`, remove them from `found` and return them."""
        yield from self.poll_gen(until_ms)
        found, self.found = self.found, deque()
        return list(found)

    def poll_gen(self, until_ms: int = FOREVER_MS) -> OpGen[None]:
        """Fetch the next items like `fill_gen`, but log a warning instead of raising NoQuorum if no member answers."""
        try:
            yield from self.fill_gen(until_ms)
        except NoQuorum as error:
            if not self._has_warned:
                log.warning("changes are not arriving: %s", error, extra={"event": "feed.stalled"})
            self._has_warned = True
        else:
            self._has_warned = False

    def fill_gen(self, until_ms: int = FOREVER_MS) -> OpGen[None]:
        """
        Fetch the next items into `found`, which must be empty. Wait until there are some, or until the poll times out.

        Raises:
            RevisionCompacted: Some of the items have been dropped, or the cursor was lost in a restore.
            NoQuorum: No member answered within the request timeout. The next call resumes from the same cursor.
        """
        body = self._next_question()
        deadline_ms = self._deadline_ms()
        self.request = Request(RequestKind.LOCAL_QUERY, body, min(until_ms, deadline_ms))
        try:
            reply = yield self.request
        except NoQuorum:
            if until_ms < deadline_ms:  # only the caller's own time has run out
                return
            raise
        except Overloaded:
            yield Pause(RETRY_SECONDS)
            return
        finally:
            self.request = None
        # An interrupted poll has an empty reply. And if the feed would now send a different query, another task has
        # advanced the cursor in the meantime, so accepting this reply would deliver items twice.
        if reply and body == self._next_question():
            up_to, rows = _decode_shared_reply(reply)
            self._accept(max(self.since, up_to), rows)  # a lagging member must not move the cursor back

    def ask_leader_gen(self, body: bytes) -> OpGen[list[Any]]:
        """Send a query to the leader of the shard that `found` came from. `interrupt` makes it raise NoQuorum."""
        self.request = Request(RequestKind.QUERY, body, self._deadline_ms(), to=self.index)
        try:
            reply = yield self.request
            return commands.decode_reply(reply)
        finally:
            self.request = None

    def _deadline_ms(self) -> int:
        """Return the time at which a request that is sent now fails with NoQuorum if no member has answered."""
        return self._node.clock() + max(self._node.request_timeout_ms, POLL_MS_MIN)

    def _next_question(self) -> bytes:
        return self._question(self.since)

    def _kept(self, rows: list[Any]) -> deque[Any]:
        return deque(rows if self._keep is None else filter(self._keep, rows))

    def _accept(self, up_to: int, rows: list[Any]) -> None:
        """Store the items of a reply, and advance the cursor to `up_to`."""
        # A single statement, so that Ctrl-C cannot separate the cursor from the items.
        self.since, self.found = up_to, self._kept(rows)


class ShardsFeed(Feed):
    """
    A feed that combines the items of all shards.

    Each shard numbers its own events, so the cursor packs one number, or *part*, per shard into one integer (see
    `positions`). A poll stays outstanding at every shard, even between fetches.

    Each fetch returns the items of one shard, rotating among the shards that have answered.
    """

    def __init__(
        self, node: Node, question: Callable[[int], bytes], since: int, keep: Callable[[Any], bool] | None = None
    ) -> None:
        super().__init__(node, question, since, keep)
        self._router = Router(node, lambda: node)
        self._polls: dict[int, Request] = {}  # by shard, oldest first
        # The latest poll that was cut short by its caller's `until_ms`. Its timeout does not indicate an outage.
        self._short_poll: Request | None = None
        self._waiters: deque[Request] = deque()  # the `Join` steps of the callers that wait for any poll to complete

    def interrupt(self, node: Node) -> None:
        for request in [self.request, *self._polls.copy().values()]:
            if request is not None:
                self._router.submit(Interruption(request))

    def fill_gen(self, until_ms: int = FOREVER_MS) -> OpGen[None]:
        deadline_ms = self._deadline_ms()
        end_ms = min(until_ms, deadline_ms)
        try:
            # This request is never sent. It gives `count_gen` the deadline, and shows that no leader is needed.
            shard_count = yield from count_gen(self._node, Request(RequestKind.LOCAL_QUERY, b"", end_ms))
            if shard_count == 1:
                yield from super().fill_gen(until_ms)
                return
            # Only the poll of shard 0 is limited by the caller's `until_ms`, so that one poll completes by then. The
            # others get the full timeout, and may stay outstanding for later calls.
            self._poll_shard(0, end_ms, is_short=end_ms < deadline_ms)
            for index in range(1, shard_count):
                self._poll_shard(index, deadline_ms, is_short=False)
            yield Join(self._add_waiter, end_ms)  # waits until any of the polls has completed
        except NoQuorum:
            # No poll has completed, not even with an error. After a fork, for example, the polls belong to the parent's
            # node thread and never will. Forget them, so that the next call sends new ones.
            self._polls = {}
            if until_ms < deadline_ms:  # only the caller's own time has run out
                return
            raise
        answered = self._answered_shard()
        if answered is None or self.found:
            return  # another task got there first
        yield from self._finish_poll_gen(answered)

    def _poll_shard(self, index: int, deadline_ms: int, *, is_short: bool) -> None:
        """
        Send a poll to shard `index`, unless an identical poll is already outstanding.

        `is_short` means that `deadline_ms` is the caller's own, shorter deadline, so a timeout is not an error.
        """
        previous = self._polls.get(index)
        body = self._question(part_of(self.since, index))
        if previous is not None:
            would_end_too_late = index == 0 and not previous.reply and previous.deadline_ms > deadline_ms
            if previous.body == body and not would_end_too_late:
                return
            # Replace the outstanding poll. Its interruption must not wake the waiters as if a shard had answered.
            previous.wake = None
            self._router.submit(Interruption(previous))
        request = Request(RequestKind.LOCAL_QUERY, body, deadline_ms, to=index)
        request.wake = self._wake_waiters
        self._router.submit(request)
        self._polls[index] = request
        if is_short:
            self._short_poll = request

    def _finish_poll_gen(self, index: int) -> OpGen[None]:
        """Remove the completed poll of shard `index`, and store its items in `found` or raise its error."""
        request = self._polls.pop(index)
        if isinstance(request.error, Overloaded):
            yield Pause(RETRY_SECONDS)
        elif isinstance(request.error, RevisionCompacted):
            raise widen_error(request.error, self.since, index)
        elif request.error is not None:
            is_expected_timeout = request is self._short_poll and isinstance(request.error, NoQuorum)
            if not is_expected_timeout:
                raise request.error
        elif request.reply:  # an interrupted poll has an empty reply
            up_to, rows = _decode_shared_reply(request.reply)
            since = latest(self.since, with_part(0, index, up_to))
            found = self._kept(rows)
            others = with_part(since, index, 0)
            # There is no call between these assignments, so Ctrl-C cannot separate them.
            self.index = index
            self.others = others
            self.since = since
            self.found = found

    def _answered_shard(self) -> int | None:
        """Return the index of the shard with the oldest completed poll, or None if no poll has completed."""
        for index, poll in self._polls.items():
            if poll.reply is not None or poll.error:
                return index
        return None

    def _add_waiter(self, join: Request) -> None:
        """Arrange for the caller that waits in `join` to be woken as soon as any poll has completed."""
        join.reply = b""  # a step needs a reply in order to complete, but the items are in `_polls`
        self._waiters.append(join)
        if self._answered_shard() is not None:
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        with suppress(IndexError):  # several threads may do this at once, so pop until the queue is empty
            while True:
                wake_all([self._waiters.popleft()])


class FeedIteratorBase(Generic[T]):
    """
    The base class of the sync and async iterators over a feed.

    An iterator has *begun* once its starting point is known. If `has_begun` is true, that is the feed's cursor.
    Otherwise, the iterator first asks the cluster for its current revision or position.

    Subclasses implement `_now_gen` and `_show`. The starting point is fetched either by `_begin_gen`, which waits for
    it, or by `_begin_soon`, which does not. `_wait_gen` then polls until there is an item, and `_take` returns it.
    """

    def __init__(self, node: Node, feed: Feed, has_begun: bool) -> None:
        self._node = node
        self._feed = feed
        self._has_begun = has_begun
        self._is_asking = False  # the query of `_begin_soon` is in progress
        self._is_closed = False

    def close(self) -> None:
        """
        Stop the iteration and wake any thread or task that is waiting in it.

        This method is thread-safe and idempotent.
        """
        self._is_closed = True
        self._feed.interrupt(self._node)

    def _now_gen(self, deadline_ms: int) -> OpGen[int]:
        """
        Return the current revision or position.

        This must use an `OrderedQuery`, which holds back this process's later writes, so the iterator cannot miss them.
        """
        raise NotImplementedError

    @property
    def _found(self) -> deque[Any]:
        """The raw items that have been fetched but not yet returned."""
        return self._feed.found

    def _show(self, found: Any) -> T:
        """Convert a raw item from `_found` to the object that the application receives."""
        raise NotImplementedError

    def _take(self) -> T:
        """Remove and return the next item. If Ctrl-C interrupts this method, the next call returns the same item."""
        found = self._found
        try:
            item = self._show(found[0])
        except CoordError:  # the item cannot be decoded, so drop it, or every later call would fail on it too
            found.popleft()
            raise
        del found[0]  # no call follows, so Ctrl-C cannot lose the item
        return item

    def _begin_gen(self, deadline_ms: int | None = None) -> OpGen[None]:
        """Fetch the starting point, unless it is already known. The default deadline is the request timeout."""
        if self._has_begun:
            return
        if not deadline_ms:
            deadline_ms = self._node.clock() + self._node.request_timeout_ms
        since = yield from self._now_gen(deadline_ms)
        if not self._has_begun:  # another task or the background query may have been faster
            self._begin_at(since)

    def _begin_at(self, since: int) -> None:
        self._feed.since = since
        self._has_begun = True

    def _begin_soon(self) -> None:
        """Ask for the starting point in the background. This process's later writes wait for the reply."""

        def begin_gen() -> OpGen[None]:
            with suppress(CoordError):  # the first wait repeats the query and raises the error
                yield from self._begin_gen(FOREVER_MS)
            self._is_asking = False

        if not self._has_begun:
            self._is_asking = True
            self._node.run_in_background(begin_gen())

    def _wait_gen(self) -> OpGen[None]:
        """Wait until an item is available or the iterator is closed."""
        yield from self._begin_gen()
        while not self._found and not self._is_closed:
            yield from self._advance_gen()

    def _advance_gen(self) -> OpGen[None]:
        """Make one attempt to get items into `_found`."""
        return self._feed.fill_gen()

    def _next_gen(self) -> OpGen[T | None]:
        """Wait for the next item and return it, or return None if the iterator is closed."""
        yield from self._wait_gen()
        return None if self._is_closed else self._take()


class FeedIterator(FeedIteratorBase[T], Iterator[T]):
    """A blocking iterator over a feed. Only one thread may use it at a time."""

    def __next__(self) -> T:
        if not self._found and not self._is_closed:
            self._node.run(self._wait_gen())
        if self._is_closed:
            raise StopIteration
        return self._take()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncFeedIterator(FeedIteratorBase[T], AsyncIterator[T], AsyncBlock):
    """
    An asynchronous iterator over a feed.

    The call that creates the iterator cannot wait for the cluster. Instead, it sends a query for the starting point,
    and this process's later writes are held back until the reply arrives.
    """

    async def __anext__(self) -> T:
        if self._found and not self._is_closed:
            return self._take()
        item = await self._node.arun(self._next_gen())
        if item is None:
            raise StopAsyncIteration
        return item

    async def __aenter__(self) -> Self:
        await self._node.arun(self._begin_gen())
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
