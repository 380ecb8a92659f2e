"""
The bases of the iterators over a `Feed` that the application receives, such as watches and subscriptions.

An iterator's *start* is the cursor from which it reads, and is fixed by the call that creates it. For asyncio, see
`AsyncFeedIterator`. Background work that cannot get its start at once waits for the cluster, and then loads the state
(see `maps.watches`).

If no member answers, or changes are missing from the history, an iterator raises. Background work instead logs a
warning and continues, reloading the state if necessary. Neither waits in silence, because the application could not
tell an outage from a map that does not change.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Generic, Self, TypeVar

from coordlib.api.base import AsyncBlock, Node
from coordlib.api.feeds.feed import Feed
from coordlib.api.locks.grants import Grant, add_stop_listener, remove_stop_listener
from coordlib.errors import ClusterClosed, CoordError, NoQuorum, UsageError
from coordlib.operations.request import FOREVER_MS, OpGen

__all__ = ["AsyncFeedIterator", "FeedIterator", "FeedIteratorBase"]

log = logging.getLogger("coordlib")

T = TypeVar("T")


class FeedIteratorBase(Generic[T]):
    """
    The base class of the sync and async iterators over a feed.

    Subclasses implement `_current_cursor_gen` and `_to_item`. `_wait_gen` polls until there is an item, and `_take`
    returns it.

    Args:
        has_start: True to start from the feed's cursor. Otherwise, the iterator first asks the cluster for its current
            revision or position.
    """

    _grant: Grant | None = None  # see `stop_with`
    _has_callback = False  # a watch may deliver its items to a function instead of a loop

    def __init__(self, node: Node, feed: Feed, has_start: bool) -> None:
        self._node = node
        self._feed = feed
        self._has_start = has_start
        self._is_fetching_start = False  # in the background
        self._is_closed = False

    def close(self) -> None:
        """
        Stop the iteration and wake any thread or task that is waiting in it.

        This method is thread-safe and idempotent.
        """
        self._is_closed = True
        self._interrupt()

    def stop_with(self, grant: Grant) -> Self:
        """
        Make the iteration end once `grant.should_stop` is true, and return this iterator.

        Without this, a loop that is waiting for its next item keeps the lock or leadership until `Cluster.close` times
        out::

            with cluster.election("exporter") as grant, jobs.watch() as changes:
                for change in changes.stop_with(grant):
                    export(change)

        The loop ends normally within about a second, even if more items are ready, so the code after it still runs.
        That code must not assume that a particular item has arrived. During an outage, the loop logs a warning instead
        of raising NoQuorum, and ends if the grant is lost. The end of the grant's block then raises `LockLost`.

        The iterator drops no item, but yields no more until you call this method again with the next grant.

        Raises:
            UsageError: `grant` is not the grant of a lock or an election, or this is a watch with a callback.
        """
        if not isinstance(grant, Grant):
            raise UsageError(f"stop_with() takes the grant of a lock or an election; got {grant!r}")
        if self._has_callback:
            raise UsageError(
                "stop_with() ends a loop, but this watch has a callback. Put the watch's `with` block inside the "
                "lock's, and loop there until grant.should_stop"
            )
        self._grant = grant
        return self

    @property
    def _has_ended(self) -> bool:
        return self._is_closed or (self._grant is not None and self._grant.should_stop)

    def _interrupt(self) -> None:
        """Wake the thread or task that is waiting for an item, without blocking."""
        self._feed.interrupt(self._node)

    @contextmanager
    def _interruptible_wait(self) -> Iterator[None]:
        """Let the grant of `stop_with` interrupt the block's wait, and keep an outage from ending the loop."""
        grant = self._grant
        if grant is None:
            yield
            return
        add_stop_listener(grant, self._interrupt)  # the poll would otherwise last as long as the request timeout
        try:
            yield
        except NoQuorum as error:
            if not self._has_ended:
                log.warning("changes are not arriving: %s", error, extra={"event": "feed.stalled"})
        except ClusterClosed:
            if not self._has_ended:
                raise
        finally:
            remove_stop_listener(grant, self._interrupt)

    # -- the start

    def _current_cursor_gen(self, deadline_ms: int) -> OpGen[int]:
        """
        Return the current revision or position.

        This must use an `OrderedQuery`, which holds back this process's later writes, so the iterator cannot miss them.
        """
        raise NotImplementedError

    def _fetch_start_gen(self, deadline_ms: int | None = None) -> OpGen[None]:
        """Fetch the starting point, unless it is already known. The default deadline is the request timeout."""
        if self._has_start:
            return
        if not deadline_ms:
            deadline_ms = self._node.clock() + self._node.request_timeout_ms
        since = yield from self._current_cursor_gen(deadline_ms)
        if not self._has_start:  # another task or the background query may have been faster
            self._set_start(since)

    def _set_start(self, since: int) -> None:
        self._feed.since = since
        self._has_start = True

    def _fetch_start_in_background(self) -> None:
        """Ask for the starting point in the background. This process's later writes wait for the reply."""

        def fetch_gen() -> OpGen[None]:
            with suppress(CoordError):  # the first wait repeats the query and raises the error
                yield from self._fetch_start_gen(FOREVER_MS)
            self._is_fetching_start = False

        if not self._has_start:
            self._is_fetching_start = True
            self._node.run_in_background(fetch_gen())

    # -- the items

    @property
    def _found(self) -> deque[Any]:
        """The raw items that have been fetched but not yet returned."""
        return self._feed.found

    def _to_item(self, found: Any) -> T:
        """Convert a raw item from `_found` to the object that the application receives."""
        raise NotImplementedError

    def _take(self) -> T:
        """Remove and return the next item. If Ctrl-C interrupts this method, the next call returns the same item."""
        found = self._found
        try:
            item = self._to_item(found[0])
        except CoordError:  # the item cannot be decoded, so drop it, or every later call would fail on it too
            found.popleft()
            raise
        del found[0]  # no call follows, so Ctrl-C cannot lose the item
        return item

    def _wait_gen(self) -> OpGen[None]:
        """Wait until an item is available or the iteration has ended."""
        yield from self._fetch_start_gen()
        while not self._found and not self._has_ended:
            yield from self._advance_gen()

    def _advance_gen(self) -> OpGen[None]:
        """Make one attempt to get items into `_found`."""
        return self._feed.fill_gen()


class FeedIterator(FeedIteratorBase[T], Iterator[T]):
    """A blocking iterator over a feed. Only one thread may use it at a time."""

    def __next__(self) -> T:
        while not self._has_ended:
            if self._found:
                return self._take()
            with self._interruptible_wait():
                self._node.run(self._wait_gen())
        raise StopIteration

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
        while not self._has_ended:
            if self._found:
                return self._take()
            with self._interruptible_wait():
                await self._node.arun(self._wait_gen())
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        await self._node.arun(self._fetch_start_gen())
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
