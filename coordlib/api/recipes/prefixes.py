"""
What groups, elections, barriers and latches are made of. They have no commands of their own.

Each of them is a `KeyPrefix`: the keys with one prefix, in a map that coordlib keeps for itself. A process takes part with an
`EphemeralKey`, which ends with its session. It waits with a `WatchCache`: a copy of the keys that a watch keeps current.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar

from coordlib.api.core.base import Node, ask_gen
from coordlib.api.core.codec import decode_key, encode_key, encode_name, key_range
from coordlib.api.core.feed import RETRY_SECONDS, AsyncFeedIterator, FeedIterator, FeedIteratorBase
from coordlib.api.maps.watches import MapFeed
from coordlib.config import plain_name
from coordlib.errors import NoQuorum, Overloaded, QuotaExceeded, RevisionCompacted
from coordlib.machine.commands import Guard, Part
from coordlib.machine.locks import Locks
from coordlib.machine.maps import VALUE_AT, Maps
from coordlib.machine.transactions import Transactions, TxStatus
from coordlib.ops.request import FOREVER_MS, OpGen, Pause, Request, Withdrawal
from coordlib.wire.messages import RequestKind

__all__ = [
    "AsyncObserver",
    "EphemeralKey",
    "Items",
    "KeyPrefix",
    "Observer",
    "WatchCache",
    "undo_write",
    "unique_name",
]

T = TypeVar("T")

Items = dict[str, bytes]
"""The encoded values under a key prefix by name, oldest first."""


def unique_name() -> str:
    """A name that no other process chooses. Handles call this, because operations use no randomness."""
    return os.urandom(12).hex()


class KeyPrefix:
    """
    The items of one object, for example of the group "workers".

    Disk: the map is "coordlib.<kind>", and a key is "<length of the name>:<name>/<item>".
    """

    def __init__(self, node: Node, kind: str, name: str) -> None:
        encode_name(name, kind)  # raises if it is no name
        self.node = node
        self.map = f"coordlib.{kind}".encode()
        self._prefix = f"{len(name)}:{plain_name(name)}/"
        self.span = key_range(self._prefix)

    def place(self, item: str) -> tuple[bytes, bytes]:
        """The map and the key of an item."""
        return self.map, encode_key(self._prefix + item)

    def item_of(self, key: bytes) -> str:
        return str(decode_key(key)).removeprefix(self._prefix)

    def has(self, item: str, value: bytes | None) -> Part:
        """A condition for `write_gen`. None: the item is not there."""
        return Maps.key_equals.part(*self.place(item), value)

    def read_gen(self) -> OpGen[tuple[int, Items]]:
        """A present revision of the cluster, and the items at it."""
        node, (start, stop) = self.node, self.span
        flat: list[bytes] = []
        revision, map_revision, is_more = 0, None, True
        while is_more:
            page = Maps.scan.part(self.map, start, stop, revision=map_revision, has_revisions=True)
            question = Transactions.read.encode((), page)
            _, index, map_revision, is_more, found = yield from ask_gen(node, RequestKind.QUERY, question)
            revision = revision or index
            flat += found
            if found:
                start = found[-2] + b"\0"
        records = sorted(zip(flat[1::2], flat[::2], strict=True))  # a record begins with its create revision
        return revision, {self.item_of(key): record[VALUE_AT:] for record, key in records}

    def write_gen(self, changes: Mapping[str, bytes | None], conditions: Sequence[Part] = ()) -> OpGen[bool]:
        """Make all changes in one log entry if all conditions hold. Returns whether they did. None removes an item."""
        writes = [
            Maps.delete_key.part(*self.place(item))
            if value is None
            else Maps.put_key.part(*self.place(item), value)
            for item, value in changes.items()
        ]
        body = Transactions.decide.encode(b"", conditions=conditions, writes=writes, otherwise=())
        status, *_, failed = yield from ask_gen(self.node, RequestKind.COMMAND, body)
        if status != TxStatus.COMMITTED:
            raise QuotaExceeded("it would exceed a replicated limit; nothing was written")
        return bool(failed < 0)


class EphemeralKey:
    """
    An item that ends with the session of this process, or when it is withdrawn. Its name or its value is unique.

    Invariant: after the withdrawal the item is gone for ever, even if the request that writes it arrives later.
    """

    def __init__(self, prefix: KeyPrefix, item: str, value: bytes, guard: Guard = None) -> None:
        self._prefix = prefix
        self._item = item
        self._value = value
        body = Maps.put_expiring.encode_guarded(guard, *prefix.place(item), value, None, True)
        self.request = Request(RequestKind.COMMAND, body)

    def write_gen(self) -> OpGen[None]:
        """Write the item. If this raises, the caller must yield the `withdrawal`."""
        node = self._prefix.node
        self.request.deadline_ms = node.clock() + node.request_timeout_ms
        yield self.request

    def remove_gen(self) -> OpGen[None]:
        """Remove the item now. If this raises, the caller must yield the `withdrawal`."""
        if self.request.reply is None:
            yield self.withdrawal()
        yield from self._prefix.write_gen({self._item: None}, [self._prefix.has(self._item, self._value)])

    def withdrawal(self) -> Withdrawal:
        """A request that removes the item in the background."""
        return Withdrawal(self.request, partial(undo_write, self._prefix.place(self._item), self._value))


def undo_write(place: tuple[bytes, bytes], value: bytes, sequence: int) -> bytes:
    """Return a command that removes a key if it has `value`, and otherwise cancels the request that would write it."""
    # A release makes the cluster refuse the request that it names, if that has not arrived yet. It needs no lock for this.
    refuse = Locks.give_back.part(place[0], sequence)
    is_written, remove = Maps.key_equals.part(*place, value), Maps.delete_key.part(*place)
    return Transactions.decide.encode(b"", conditions=[is_written], writes=[remove], otherwise=[refuse])


class WatchCache:
    """
    A copy of the keys under a prefix. A watch keeps it current.

    Invariant: once it is loaded, `items` are those that the prefix had at one revision.
    """

    def __init__(self, prefix: KeyPrefix) -> None:
        self._prefix = prefix
        self.feed = MapFeed(prefix.node, prefix.map, prefix.span, 0)
        self.items: Items = {}
        self.is_loaded = False

    def load_gen(self) -> OpGen[None]:
        """Read all keys."""
        revision, self.items = yield from self._prefix.read_gen()
        self.feed.move_to(revision)
        self.is_loaded = True

    def step_gen(self, until_ms: int = FOREVER_MS) -> OpGen[dict[str, bytes | None]]:
        """
        Go on to the next revision that changes a key, and return its changes. After about a second: no changes.

        Raises:
            RevisionCompacted: The cluster no longer knows the next changes.
        """
        if not self.feed.found:
            yield from self.feed.poll_gen(until_ms)
        found = self.feed.found
        changes: dict[str, bytes | None] = {}
        revision = found[0][1] if found else 0
        while found and found[0][1] == revision:
            *_, key, record, _ = found[0]
            item = self._prefix.item_of(key)
            if record is None:
                changes[item] = None
                self.items.pop(item, None)
            else:
                changes[item] = self.items[item] = record[VALUE_AT:]
            del found[0]  # last: after Ctrl-C the next call applies it again
        return changes

    def follow_gen(self, until_ms: int = FOREVER_MS, *, may_raise: bool = False) -> OpGen[None]:
        """
        Load, or make one step. For loops that may miss revisions.

        Args:
            may_raise: Raise NoQuorum if the cluster does not answer. Otherwise the caller's loop waits for it.
        """
        try:
            if not self.is_loaded:
                yield from self.load_gen()
                return
            if not self.feed.found:
                yield from self.feed.fill_gen(until_ms)
            if self.feed.found:
                yield from self.step_gen()
        except RevisionCompacted:
            self.is_loaded = False
        except (NoQuorum, Overloaded) as error:
            if may_raise and isinstance(error, NoQuorum):
                raise
            yield Pause(RETRY_SECONDS)


class _ObserverBase(FeedIteratorBase[T]):
    """What `Observer` and `AsyncObserver` share. `show` makes the user's view of the items."""

    def __init__(self, node: Node, prefix: KeyPrefix, show: Callable[[Items], T]) -> None:
        self._cache = WatchCache(prefix)
        super().__init__(node, self._cache.feed, True)
        self._view_of = show
        self._last: list[T] = []
        self._next: deque[T] = deque()

    @property
    def _found(self) -> deque[T]:
        return self._next

    def _show(self, found: Any) -> Any:
        return found

    def _wait_gen(self) -> OpGen[None]:
        cache = self._cache
        while not self._next and not self._is_closed:
            yield from cache.follow_gen(may_raise=True)
            if cache.is_loaded and not cache.feed.found:
                present = [self._view_of(cache.items)]
                if present != self._last:
                    self._next, self._last = deque(present), present


class Observer(_ObserverBase[T], FeedIterator[T]):
    """
    The present state of a group or an election, and then each new one: `for state in observer`. For one thread at a time.

    A slow loop skips states, but it gets the latest one, and never an older one. It raises NoQuorum as a `Watch` does, and
    the next iteration goes on. It ends at `close()`, which any thread may call. It raises ClusterClosed when the cluster is
    closed.

    .. versionadded:: 0.1
    """


class AsyncObserver(_ObserverBase[T], AsyncFeedIterator[T]):
    """
    `Observer` for one task at a time: `async for state in observer`.

    .. versionadded:: 0.1
    """

    async def __anext__(self) -> T:
        await self._node.arun(self._wait_gen())  # a state may be None
        if self._is_closed:
            raise StopAsyncIteration
        return self._take()
