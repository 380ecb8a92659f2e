"""
How a watch or a subscription resumes: it gets the changes of a map, or the events of streams, each once and in order.

A `Feed` long-polls a member from its cursor: the last revision or position that it has seen (see `node.member.local_queries`).
Any member can answer. So it resumes from its cursor after a reconnect, a change of leader or a restart. The history that the
members keep anyway is the only buffer: a slow consumer costs no memory.

Everything that follows changes keeps one contract:

* The start is fixed by the call that makes it. For tasks, see `AsyncFeedIterator`.
* Each reply moves the cursor on, also if nothing that is wanted has changed.
* A member that is silent, behind or without a leader is left for another one (see `node.client.local_queries`).
* If no member answers, or the history lacks changes, an iterator raises. What runs in the background logs a warning and goes
  on, if need be from a new copy of the state.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, Generic, Self, TypeVar

from coordlib.api.core.base import AsyncBlock, Node
from coordlib.api.core.positions import latest, part_of, widen_error, with_part
from coordlib.api.core.routing import Router, count_gen
from coordlib.errors import CoordError, NoQuorum, Overloaded, RevisionCompacted
from coordlib.machine import commands
from coordlib.node.client.local_queries import POLL_MS_MIN
from coordlib.ops.request import FOREVER_MS, Interruption, Join, OpGen, Pause, Request, wake_all
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncFeedIterator", "Feed", "FeedIterator", "FeedIteratorBase", "ShardsFeed"]

log = logging.getLogger("coordlib")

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
        index: Of the shard that it is from, if the feed follows several.
        others: The parts of all other shards in `since`.
    """

    index = others = 0
    _has_warned = False

    def __init__(self, node: Node, question: Callable[[int], bytes], since: int) -> None:
        self._node = node
        self._question = question
        self.since = since
        self.found: deque[Any] = deque()
        self.request: Request | None = None  # waits now

    def interrupt(self, node: Node) -> None:
        """End the present wait. Any thread may call this."""
        if (request := self.request) is not None:
            node.driver.submit(Interruption(request))

    def fetch_gen(self, until_ms: int = FOREVER_MS) -> OpGen[list[Any]]:
        """What `poll_gen` finds. Raises as it does."""
        yield from self.poll_gen(until_ms)
        found, self.found = self.found, deque()
        return list(found)

    def poll_gen(self, until_ms: int = FOREVER_MS) -> OpGen[None]:
        """`fill_gen` for callers that go on while no member answers: it logs that, and does not raise NoQuorum."""
        try:
            yield from self.fill_gen(until_ms)
        except NoQuorum as error:
            if not self._has_warned:
                log.warning("changes do not arrive: %s", error, extra={"event": "feed.stalled"})
            self._has_warned = True
        else:
            self._has_warned = False

    def fill_gen(self, until_ms: int = FOREVER_MS) -> OpGen[None]:
        """
        Fetch what comes next to `found`, which is empty. Waits until there is something, but not for ever.

        Raises:
            RevisionCompacted: Some of it is no longer kept, or a restore has lost its revision or position.
            NoQuorum: No member has answered within the request timeout. The next call goes on.
        """
        body, deadline_ms = self._next_question(), self._deadline_ms()
        self.request = Request(RequestKind.LOCAL_QUERY, body, min(until_ms, deadline_ms))
        try:
            reply = yield self.request
        except NoQuorum:
            if until_ms < deadline_ms:
                return
            raise
        except Overloaded:
            yield Pause(RETRY_SECONDS)
            return
        finally:
            self.request = None
        if reply and body == self._next_question():  # not interrupted, and no other task has fetched the same
            up_to, rows = _answer(reply)
            self._accept(max(self.since, up_to), rows)  # the member may be behind

    def _deadline_ms(self) -> int:
        return self._node.clock() + max(self._node.request_timeout_ms, POLL_MS_MIN)

    def _next_question(self) -> bytes:
        return self._question(self.since)

    def _accept(self, up_to: int, rows: list[Any]) -> None:
        self.since, self.found = up_to, deque(rows)  # without a call between them, where Ctrl-C could come


class ShardsFeed(Feed):
    """
    Follows all shards. A place has one part for each of them, see `positions`. Each fetch is from one shard.

    A question waits at each shard, also between two fetches. The shards that have answered take turns.
    """

    def __init__(self, node: Node, question: Callable[[int], bytes], since: int) -> None:
        super().__init__(node, question, since)
        self._router = Router(node, lambda: node)
        self._asked: dict[int, Request] = {}  # by shard, the oldest first
        self._early: Request | None = None  # has the deadline of its caller, so its timeout is no error
        self._joins: deque[Request] = deque()

    def interrupt(self, node: Node) -> None:
        super().interrupt(node)
        for request in self._asked.copy().values():
            self._router.submit(Interruption(request))

    def fill_gen(self, until_ms: int = FOREVER_MS) -> OpGen[None]:
        deadline_ms = self._deadline_ms()
        end_ms = min(until_ms, deadline_ms)
        try:
            count = yield from count_gen(self._node, Request(RequestKind.LOCAL_QUERY, b"", end_ms))
            if count == 1:
                yield from super().fill_gen(until_ms)
                return
            for index in range(count):
                self._ask(
                    index, deadline_ms if index else end_ms, is_early=not index and end_ms < deadline_ms
                )
            yield Join(self._add, end_ms)
        except NoQuorum:
            self._asked = {}  # no node thread has ended them: for example, they are those of the parent process
            if until_ms < deadline_ms:
                return
            raise
        index = self._answered()
        if index < 0 or self.found:
            return  # another task was first
        request = self._asked.pop(index)
        if isinstance(request.error, Overloaded):
            yield Pause(RETRY_SECONDS)
        elif isinstance(request.error, RevisionCompacted):
            raise widen_error(request.error, self.since, index)
        elif request.error is not None:
            if not (request is self._early and isinstance(request.error, NoQuorum)):
                raise request.error
        elif request.reply:
            up_to, rows = _answer(request.reply)
            since, found = latest(self.since, with_part(0, index, up_to)), deque(rows)
            self.index, self.others = index, with_part(since, index, 0)
            self.since, self.found = since, found

    def _ask(self, index: int, deadline_ms: int, *, is_early: bool) -> None:
        """Ask a shard, unless it has the same question. That of shard 0 ends the wait at its deadline."""
        before = self._asked.get(index)
        body = self._question(part_of(self.since, index))
        if before is not None:
            if before.body == body and (index or before.reply or before.deadline_ms <= deadline_ms):
                return
            before.wake = None
            self._router.submit(Interruption(before))
        request = Request(RequestKind.LOCAL_QUERY, body, deadline_ms, to=index)
        request.wake = self._wake
        self._router.submit(request)
        self._asked[index] = request
        if is_early:
            self._early = request

    def _answered(self) -> int:
        """The index of a shard whose question has ended, or -1."""
        ended = (index for index, asked in self._asked.items() if asked.reply is not None or asked.error)
        return next(ended, -1)

    def _add(self, join: Request) -> None:
        join.reply = b""
        self._joins.append(join)
        if self._answered() >= 0:
            self._wake()

    def _wake(self) -> None:
        with suppress(IndexError):  # several threads may do this at once
            while True:
                wake_all([self._joins.popleft()])


class FeedIteratorBase(Generic[T]):
    """What the iterators for threads and for tasks share. Unless it has begun, the feed follows from now on."""

    def __init__(self, node: Node, feed: Feed, has_begun: bool) -> None:
        self._node = node
        self._feed = feed
        self._has_begun = has_begun
        self._is_closed = False

    def close(self) -> None:
        """End it, also for a thread or task that waits in it. Any thread may call this, and more than once."""
        self._is_closed = True
        with suppress(CoordError):  # the node is closed, or the parent's: nothing waits any more
            self._feed.interrupt(self._node)

    def _now_gen(self, deadline_ms: int) -> OpGen[int]:
        """The present place, by an `OrderedQuery`."""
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

    def _begin_gen(self, deadline_ms: int | None = None) -> OpGen[None]:
        if not self._has_begun:
            since = yield from self._now_gen(
                deadline_ms or self._node.clock() + self._node.request_timeout_ms
            )
            if not self._has_begun:  # by another task, or in the background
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


class FeedIterator(FeedIteratorBase[T], Iterator[T]):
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


class AsyncFeedIterator(FeedIteratorBase[T], AsyncIterator[T], AsyncBlock):
    """
    For tasks.

    The call that makes it cannot wait for the cluster. It sends the question for the start, and later writes of this process
    are held back until the answer is there.
    """

    def _begin_soon(self) -> None:
        def begin_gen() -> OpGen[None]:
            with suppress(CoordError):  # the first wait asks again, and raises it
                yield from self._begin_gen(FOREVER_MS)

        if not self._has_begun:
            self._node.run_in_background(begin_gen())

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
