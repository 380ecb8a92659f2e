"""
Resumable feeds, which deliver map changes to watches and events to subscriptions, once and in order.

A `Feed` fetches *items*, which are changes or events. Its *cursor*, `since`, is the last revision of a map or position
of an event that it has seen. A *poll* is a query for the items after the cursor, which the member only answers when
there are some, or after a while (see `node.member.local_queries`). Because any member can answer, the feed resumes from
its cursor after a reconnect, a change of leader or a restart. The only buffer is the history that the members retain
anyway, so a slow consumer uses no extra memory.

Each reply advances the cursor, even if it contains nothing of interest. If a member is unresponsive, lagging or has no
leader, the feed switches to another member (see `node.client.local_queries`).

`ShardsFeed` does the same for a cluster with several shards. The application reads a feed through one of the
`iterators`.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Final

from coordlib.api.base import Node
from coordlib.api.feeds.positions import latest, part_of, widen_error, with_part
from coordlib.api.routing import Router, count_gen
from coordlib.errors import NoQuorum, Overloaded, RevisionCompacted
from coordlib.machine import commands
from coordlib.node.client.local_queries import POLL_MS_MIN
from coordlib.operations.request import FOREVER_MS, Interruption, Join, OpGen, Pause, Request, wake_all
from coordlib.wire.messages import RequestKind

__all__ = ["Feed", "ShardsFeed"]

log = logging.getLogger("coordlib")

RETRY_SECONDS: Final = 0.1  # the pause after a poll has been rejected with `Overloaded`


@lru_cache(maxsize=4)
def _decode_shared_reply(reply: bytes) -> list[Any]:
    """Decode a reply. The result is cached so that feeds that sent the same query can share it."""
    return commands.decode_reply(reply)


class Feed:
    """
    A source of the changes or events after a cursor (a revision or position), which it fetches on demand.

    Args:
        question: A function that takes a cursor, and returns the encoded query for the items after it. The reply to
            that query is the next cursor and a list of items.
        keep: A filter for the fetched items, for conditions that the query cannot express.

    Attributes:
        found: The items that have been fetched but not yet returned.
        since: The cursor that follows the items in `found`.
        shard: The index of the shard that `found` came from, if the feed follows several shards.
        position_of_other_shards: `since` with the part of `shard` set to 0. An event only knows its number within its
            own shard, so its reader adds this to get a position that covers all shards.
    """

    shard = 0
    position_of_other_shards = 0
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

    def fill_gen(self, until_ms: int = FOREVER_MS) -> OpGen[None]:
        """
        Fetch the next items into `found`, which must be empty. Wait until there are some, or until the poll times out.

        Reaching `until_ms` is not an error: `found` then stays empty.

        Raises:
            RevisionCompacted: Some of the items have been dropped, or the cursor was lost in a restore.
            NoQuorum: No member answered within the request timeout. The next call resumes from the same cursor.
        """
        body = self._next_question()
        outage_deadline_ms = self._outage_deadline_ms()
        self.request = Request(RequestKind.LOCAL_QUERY, body, min(until_ms, outage_deadline_ms))
        try:
            reply = yield self.request
        except NoQuorum:
            if until_ms < outage_deadline_ms:  # only the caller's own timeout has expired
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

    def fill_or_warn_gen(self, until_ms: int = FOREVER_MS) -> OpGen[None]:
        """Fetch the next items like `fill_gen`, but log a warning instead of raising NoQuorum if no member answers."""
        try:
            yield from self.fill_gen(until_ms)
        except NoQuorum as error:
            if not self._has_warned:
                log.warning("changes are not arriving: %s", error, extra={"event": "feed.stalled"})
            self._has_warned = True
        else:
            self._has_warned = False

    def next_items_gen(self, until_ms: int = FOREVER_MS) -> OpGen[list[Any]]:
        """Poll for the next items with `fill_or_warn_gen`, remove them from `found` and return them."""
        yield from self.fill_or_warn_gen(until_ms)
        found, self.found = self.found, deque()
        return list(found)

    def ask_leader_gen(self, body: bytes) -> OpGen[list[Any]]:
        """Send a query to the leader of the shard that `found` came from. `interrupt` makes it raise NoQuorum."""
        self.request = Request(RequestKind.QUERY, body, self._outage_deadline_ms(), to=self.shard)
        try:
            reply = yield self.request
            return commands.decode_reply(reply)
        finally:
            self.request = None

    def _outage_deadline_ms(self) -> int:
        """Return the time at which a request that is sent now fails with NoQuorum if no member has answered."""
        return self._node.clock() + max(self._node.request_timeout_ms, POLL_MS_MIN)

    def _next_question(self) -> bytes:
        """Return the encoded query for the next poll."""
        return self._question(self.since)

    def _filtered(self, rows: list[Any]) -> deque[Any]:
        return deque(rows if self._keep is None else filter(self._keep, rows))

    def _accept(self, up_to: int, rows: list[Any]) -> None:
        """Store the items of a reply, and advance the cursor to `up_to`."""
        # A single statement, so that Ctrl-C cannot separate the cursor from the items.
        self.since, self.found = up_to, self._filtered(rows)


class ShardsFeed(Feed):
    """
    A feed that combines the items of all shards.

    The cursor is a position with one part per shard (see `positions`). A poll stays outstanding at every shard, even
    between fetches.

    Each fetch returns the items of one shard, rotating among the shards that have answered.

    Args:
        question: As for `Feed`, but it takes the index of a shard, and that shard's part of the cursor.
    """

    def __init__(
        self, node: Node, question: Callable[[int, int], bytes], since: int, keep: Callable[[Any], bool] | None = None
    ) -> None:
        super().__init__(node, partial(question, 0), since, keep)
        self._question_to_shard = question
        self._router = Router(node, home=lambda: node)  # sends each poll to the shard in its `to`
        self._polls: dict[int, Request] = {}  # by shard, oldest first
        # The latest poll that ends at its caller's `until_ms`, before the request timeout. Its NoQuorum is not raised.
        self._short_poll: Request | None = None
        # The callers that are waiting for any poll to complete. Each has yielded a `Join`, which is never sent.
        self._waiters: deque[Request] = deque()

    def interrupt(self, node: Node) -> None:
        for request in [self.request, *self._polls.copy().values()]:
            if request is not None:
                self._router.submit(Interruption(request))

    def fill_gen(self, until_ms: int = FOREVER_MS) -> OpGen[None]:
        outage_deadline_ms = self._outage_deadline_ms()
        end_ms = min(until_ms, outage_deadline_ms)
        try:
            # This request is never sent. It gives `count_gen` the deadline, and shows that no leader is needed.
            shard_count = yield from count_gen(self._node, Request(RequestKind.LOCAL_QUERY, b"", end_ms))
            if shard_count == 1:
                yield from super().fill_gen(until_ms)
                return
            # Only the poll of shard 0 is limited by the caller's `until_ms`, so that one poll completes by then. The
            # others get the full timeout, and may stay outstanding for later calls.
            self._ensure_poll(0, end_ms, is_short=until_ms < outage_deadline_ms)
            for index in range(1, shard_count):
                self._ensure_poll(index, outage_deadline_ms, is_short=False)
            yield Join(self._add_waiter, end_ms)  # waits until any of the polls has completed
        except NoQuorum:
            # No poll has completed, not even with an error. After a fork, for example, the polls belong to the parent's
            # node thread and never will. Forget them, so that the next call sends new ones.
            self._polls = {}
            if until_ms < outage_deadline_ms:  # only the caller's own timeout has expired
                return
            raise
        answered = self._answered_shard()
        if answered is None or self.found:
            return  # another task got there first
        yield from self._accept_poll_gen(answered)

    def _ensure_poll(self, index: int, deadline_ms: int, *, is_short: bool) -> None:
        """
        Send a poll to shard `index`, unless an identical poll is already outstanding.

        `is_short` means that `deadline_ms` is the caller's own, shorter deadline, so a timeout is not an error.
        """
        previous = self._polls.get(index)
        body = self._question_to_shard(index, part_of(self.since, index))
        if previous is not None:
            # `fill_gen` relies on the poll of shard 0 to complete by the caller's deadline.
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

    def _accept_poll_gen(self, index: int) -> OpGen[None]:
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
            up_to_in_this_shard = with_part(0, index, up_to)  # the parts of the other shards are 0
            since = latest(self.since, up_to_in_this_shard)  # the maximum of each part, so that none moves back
            found = self._filtered(rows)
            others = with_part(since, index, 0)
            # There is no call between these assignments, so Ctrl-C cannot separate them.
            self.shard = index
            self.position_of_other_shards = others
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
