"""
Following what goes on: the changes of a map, or the events of streams; each once and in order.

A follower asks a member for what comes after the last place that it knows, and waits there until there is something (see
`node.local`). Any member can answer. So it goes on where it was after a reconnect, a change of leader or a restart. What the
members keep anyway is the only buffer: a slow consumer costs no memory.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, Generic, Self, TypeVar

from coordlib.api.base import Node, Runner
from coordlib.errors import CoordError, NoQuorum, Overloaded
from coordlib.machine import commands
from coordlib.node.request import FOREVER_MS, Interruption, OpGen, Pause, Request
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncFollower", "Feed", "Follower", "FollowerBase"]

T = TypeVar("T")

RETRY_SECONDS: Final = 0.1


@lru_cache(maxsize=4)
def _answer(reply: bytes) -> list[Any]:
    """Decode a reply once for all that have asked the same."""
    return commands.decode_reply(reply)


class Feed:
    """
    What comes after a place. It is fetched when it is wanted.

    Args:
        question: Makes the query for what comes after a place. Its reply is a place to go on after, and a list.

    Attributes:
        found: Fetched, and not returned yet.
        since: The place after it.
    """

    def __init__(self, node: Node, question: Callable[[int], bytes], since: int) -> None:
        self._node = node
        self._question = question
        self.since = since
        self.found: deque[Any] = deque()
        self.request: Request | None = None  # waits now

    def fetch_gen(self, until_ms: int = FOREVER_MS) -> OpGen[list[Any]]:
        """What comes next. Waits until there is something, but not for ever: then it returns nothing. Raises as `fill_gen`."""
        yield from self.fill_gen(until_ms)
        found, self.found = self.found, deque()
        return list(found)

    def fill_gen(self, until_ms: int = FOREVER_MS) -> OpGen[None]:
        """
        Fetch what comes next to `found`, which is empty. Waits until there is something, but not for ever.

        Raises:
            RevisionCompacted: Some of it is no longer kept.
        """
        node, since = self._node, self.since
        deadline_ms = min(until_ms, node.clock() + node.request_timeout_ms)
        self.request = Request(RequestKind.LOCAL_QUERY, self._question(since), deadline_ms)
        try:
            reply = yield self.request
        except NoQuorum:
            return  # no member could answer
        except Overloaded:
            yield Pause(RETRY_SECONDS)
            return
        finally:
            self.request = None
        if not reply:
            return  # interrupted
        up_to, rows = _answer(reply)
        if self.since == since:  # otherwise another task has fetched the same
            up_to, found = max(since, up_to), deque(rows)  # the member may be behind
            self.since, self.found = up_to, found  # without a call between them, where Ctrl-C could come


class FollowerBase(Generic[T]):
    """What followers for threads and for tasks share. `since` is None: from now on."""

    def __init__(self, node: Runner, question: Callable[[int], bytes], since: int | None) -> None:
        self._node = node
        self._feed = Feed(node, question, since or 0)
        self._has_begun = since is not None
        self._is_closed = False

    def close(self) -> None:
        """End it, also for a thread or task that waits in it. Any thread may call this, and more than once."""
        self._is_closed = True
        request = self._feed.request
        if request is not None:
            with suppress(CoordError):  # the node is closed, or the parent's: nothing waits any more
                self._node.driver.submit(Interruption(request))

    def _now_gen(self) -> OpGen[int]:
        """The present place."""
        raise NotImplementedError

    @property
    def _found(self) -> deque[Any]:
        """What comes next, as it was fetched."""
        return self._feed.found

    def _show(self, found: Any) -> T:
        """One of `_found` as users see it."""
        raise NotImplementedError

    def _take(self) -> T:
        """Return the next one. If Ctrl-C comes before that, the next call returns it."""
        found = self._found
        try:
            shown = self._show(found[0])
        except CoordError:  # it cannot be read
            found.popleft()
            raise
        del found[0]  # without a call after it, where Ctrl-C could come
        return shown

    def _begin_gen(self) -> OpGen[None]:
        if not self._has_begun:
            since = yield from self._now_gen()
            if not self._has_begun:  # by another task
                self._feed.since, self._has_begun = since, True

    def _wait_gen(self) -> OpGen[None]:
        """Wait until there is a next one, or until it is closed."""
        yield from self._begin_gen()
        while not self._found and not self._is_closed:
            yield from self._feed.fill_gen()

    def _next_gen(self) -> OpGen[T | None]:
        """The next one. None: it is closed."""
        yield from self._wait_gen()
        return None if self._is_closed else self._take()


class Follower(FollowerBase[T], Iterator[T]):
    """For one thread at a time."""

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


class AsyncFollower(FollowerBase[T], AsyncIterator[T]):
    """For tasks."""

    async def __anext__(self) -> T:
        if self._found and not self._is_closed:
            return self._take()
        found = await self._node.arun(self._next_gen())
        if found is None:
            raise StopAsyncIteration
        return found

    async def __aenter__(self) -> Self:
        await self._node.arun(self._begin_gen())
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
