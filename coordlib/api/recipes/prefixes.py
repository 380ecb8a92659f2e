"""
The building blocks of groups, elections, barriers and latches.

The cluster has no special commands for these objects, which are called *recipes*. They are built from map keys:

* A `KeyPrefix` is the range of keys that belongs to one recipe object, in one of coordlib's internal maps. An *item* is
  the name of a key without that prefix.
* An `EphemeralKey` is the key through which a process takes part.
* A `WatchCache` is a local copy of the items, with which a process waits for changes. Its *feed* fetches the changes
  from the cluster in the order of their revisions.
* `Observer` and `AsyncObserver` let the application iterate over the states of such a cache.

A map stores each value as a *record*: a header with the key's revisions, and then the value, from offset `VALUE_AT`.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeVar

from coordlib.api.base import Node, ask_gen, encode_name
from coordlib.api.encoding.codec import decode_key, encode_key, key_range
from coordlib.api.feeds.feed import RETRY_SECONDS
from coordlib.api.feeds.iterators import AsyncFeedIterator, FeedIterator, FeedIteratorBase
from coordlib.api.maps.changes import MapFeed
from coordlib.config.model import plain_name
from coordlib.errors import NoQuorum, Overloaded, QuotaExceeded, RevisionCompacted
from coordlib.key_prefixes import prefix_of
from coordlib.machine.commands import Guard, Part
from coordlib.machine.locks import Locks
from coordlib.machine.map_replies import ChangeRow, KeyReport, ScanPage
from coordlib.machine.maps import VALUE_AT, Maps
from coordlib.machine.transaction_replies import TxDecision, TxStatus
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import FOREVER_MS, OpGen, Pause, Request
from coordlib.operations.special_requests import Withdrawal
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
"""The encoded values under a key prefix, keyed by item name and ordered from oldest to newest."""

_NO_STATE_YET: Final = object()  # None is already the state of an election without a leader


def unique_name() -> str:
    """
    Return a random, globally unique name.

    Operation generators must be deterministic, so call this outside of them and pass the name in.
    """
    return os.urandom(12).hex()


class KeyPrefix:
    """
    The range of map keys that stores the state of one recipe object, such as the group "workers".

    The map is named "coordlib.<kind>", and each key has the form "<length of the name>:<name>/<item>". These names are
    stored on disk, so they must not change.

    Args:
        section: A text that precedes each key, which gives the object a second range in the same map.
    """

    def __init__(self, node: Node, kind: str, name: str, section: str = "") -> None:
        encode_name(name, kind)  # validates the name
        self.node = node
        self.map = f"coordlib.{kind}".encode()
        self._prefix = section + prefix_of(plain_name(name))
        self.span = key_range(self._prefix)

    def place(self, item: str) -> tuple[bytes, bytes]:
        """Return the map name and the encoded key under which `item` is stored."""
        return self.map, encode_key(self._prefix + item)

    def item_of(self, key: bytes) -> str:
        """Return the item that is stored under the encoded `key`."""
        return str(decode_key(key)).removeprefix(self._prefix)

    def has(self, item: str, value: bytes | None) -> Part:
        """Return a condition for `write_gen` that holds if `item` has `value`, or is absent and `value` is None."""
        return Maps.key_equals.part(*self.place(item), value)

    def set(self, item: str, value: bytes | None) -> Part:
        """Return a write for `commit_gen` that stores `value`, or deletes `item` if `value` is None."""
        if value is None:
            return Maps.delete_key.part(*self.place(item))
        return Maps.put_key.part(*self.place(item), value)

    def get_gen(self, item: str) -> OpGen[KeyReport]:
        """Read one item."""
        fields = yield from ask_gen(self.node, RequestKind.QUERY, Maps.get_versioned.encode(*self.place(item)))
        return KeyReport.from_fields(fields)

    def read_gen(self) -> OpGen[tuple[int, Items]]:
        """Read all items under the prefix, and return them together with the log index at which they were read."""
        start, stop = self.span
        log_index, page = yield from self._read_page_gen(start, stop, revision=None)
        keys_and_records = list(page.flat)
        while page.has_more:
            if page.flat:
                last_key = page.flat[-2]
                start = last_key + b"\0"  # the first possible key after it
            # Ask for the revision of the previous page, so that all pages show the same state.
            _, page = yield from self._read_page_gen(start, stop, revision=page.revision)
            keys_and_records += page.flat
        keys = keys_and_records[::2]
        records = keys_and_records[1::2]
        # A record begins with the revision that created its key, in big-endian form, so records sort by age.
        oldest_first = sorted(zip(records, keys, strict=True))
        return log_index, {self.item_of(key): record[VALUE_AT:] for record, key in oldest_first}

    def _read_page_gen(self, start: bytes, stop: bytes | None, revision: int | None) -> OpGen[tuple[int, ScanPage]]:
        """Return the current log index, and a page of the map at `revision` (None means the latest)."""
        scan = Maps.scan.part(self.map, start, stop, revision=revision, has_revisions=True)
        query = Transactions.read.encode((), scan)  # with no conditions, this only adds the log index to the reply
        _failed_condition, log_index, *fields = yield from ask_gen(self.node, RequestKind.QUERY, query)
        return log_index, ScanPage(*fields)

    def write_gen(self, changes: Mapping[str, bytes | None], conditions: Sequence[Part] = ()) -> OpGen[bool]:
        """
        Apply `changes` atomically if all `conditions` hold, and return True on success.

        A None value deletes an item.
        """
        return self.commit_gen([self.set(item, value) for item, value in changes.items()], conditions)

    def commit_gen(self, writes: Sequence[Part], conditions: Sequence[Part]) -> OpGen[bool]:
        """Like `write_gen`, but take the results of `set`, which may belong to any prefixes of this node."""
        # An empty transaction id makes this a plain batch. Because `otherwise` is given, a failed condition commits the
        # batch with no writes instead of aborting it, so only a quota can cause an abort.
        body = Transactions.decide.encode(b"", conditions=conditions, writes=writes, otherwise=())
        fields = yield from ask_gen(self.node, RequestKind.COMMAND, body)
        decision = TxDecision.from_fields(fields)
        if decision.status != TxStatus.COMMITTED:
            raise QuotaExceeded("the write would exceed a replicated limit; nothing was written")
        return decision.failed_condition < 0  # the index of the first condition that failed, or -1 for none

    def delete_gen(self, items: Iterable[str], conditions: Sequence[Part] = ()) -> OpGen[bool]:
        """Delete `items` atomically if all `conditions` hold, and return True on success."""
        return self.write_gen(dict.fromkeys(items), conditions)


class EphemeralKey:
    """
    A key that exists until it is withdrawn or the session of this process expires.

    To *withdraw* the key is to remove it in the background, whether or not its write has arrived yet. A removal deletes
    the item only if it still has this value. No other writer may therefore use both the same item and the same value.

    Invariant: once the key has been withdrawn it never reappears, even if the request that writes it arrives later.

    Args:
        guard: A lock and a fencing token. If given, the write fails unless that token still holds the lock.

    Attributes:
        request: The command that writes the key. Once it has been sent, its `view` is the session that owns the key.
    """

    def __init__(self, prefix: KeyPrefix, item: str, value: bytes, guard: Guard = None) -> None:
        self._prefix = prefix
        self._item = item
        self._value = value
        body = Maps.put_expiring.encode_guarded(guard, *prefix.place(item), value, ttl_ms=None, ends_with_session=True)
        self.request = Request(RequestKind.COMMAND, body)

    @property
    def is_pending(self) -> bool:
        """True until the write has succeeded or failed."""
        return self.request.reply is None and self.request.error is None

    @property
    def is_present(self) -> bool:
        """True if the write has been sent and has not failed, and its session is still valid by the local clock."""
        request = self.request
        if request.error is not None or request.view is None:
            return False
        return request.view.is_valid(self._prefix.node.clock())

    def write_gen(self) -> OpGen[None]:
        """Write the key. If this raises, the caller must yield `withdrawal()` to clean up."""
        node = self._prefix.node
        self.request.deadline_ms = node.clock() + node.request_timeout_ms
        yield self.request

    def remove_gen(self) -> OpGen[None]:
        """
        Remove the key and wait for confirmation.

        If this raises, the caller must yield `withdrawal()` to clean up.
        """
        if self.request.reply is None:  # the write may still arrive
            yield self.withdrawal()
        is_unchanged = self._prefix.has(self._item, self._value)
        yield from self._prefix.delete_gen([self._item], [is_unchanged])

    def withdrawal(self) -> Withdrawal:
        """Return a request that removes the key in the background."""
        return Withdrawal(self.request, partial(undo_write, self._prefix.place(self._item), self._value))


def undo_write(place: tuple[bytes, bytes], value: bytes, sequence: int) -> bytes:
    """
    Return a command that undoes a write whose outcome may be unknown.

    If the key at `place` has `value`, the command deletes it. Otherwise, the command makes the cluster reject the
    original request, identified by `sequence`, in case it arrives later.
    """
    # `give_back` is meant for cancelling a request for a lock, but it makes the cluster reject any request with that
    # sequence number. It needs the name of a lock, for which the map's name stands in.
    map_name, _key = place
    refuse = Locks.give_back.part(map_name, sequence)
    is_written = Maps.key_equals.part(*place, value)
    remove = Maps.delete_key.part(*place)
    return Transactions.decide.encode(b"", conditions=[is_written], writes=[remove], otherwise=[refuse])


class WatchCache:
    """
    A local copy of the keys under a prefix, which is kept up to date by a watch.

    A caller that must see every revision uses `load_gen` and then `step_gen`. One that needs only the latest state uses
    `follow_gen`. Changes that have been fetched but not yet applied wait in `feed.found`.

    Invariant: once the cache is loaded, `items` always matches the state of the prefix at a single revision.
    """

    def __init__(self, prefix: KeyPrefix) -> None:
        self._prefix = prefix
        self.feed = MapFeed(prefix.node, prefix.map, prefix.span, since=0)  # `load_gen` sets the real revision
        self.items: Items = {}
        self.is_loaded = False

    def load_gen(self) -> OpGen[None]:
        """Load all keys under the prefix, and position the watch at the revision that was read."""
        revision, self.items = yield from self._prefix.read_gen()
        self.feed.move_to(revision)
        self.is_loaded = True

    def step_gen(self, until_ms: int = FOREVER_MS) -> OpGen[dict[str, bytes | None]]:
        """
        Wait for the next revision that changes a cached key, apply its changes to the cache, and return them.

        The result maps each changed item to its new value, or to None if it was deleted. It is empty if nothing changes
        for about a second or until `until_ms`, or if no member answers.

        Raises:
            RevisionCompacted: The cluster has already discarded the next changes.
        """
        if not self.feed.found:
            yield from self.feed.fill_or_warn_gen(until_ms)
        unapplied = self.feed.found
        revision: int | None = None  # the revision that is being applied
        changes: dict[str, bytes | None] = {}
        while unapplied:
            change = ChangeRow(*unapplied[0])
            if revision is None:
                revision = change.revision
            elif change.revision != revision:
                break
            item = self._prefix.item_of(change.key)
            if change.new_record is None:
                changes[item] = None
                self.items.pop(item, None)
            else:
                value = change.new_record[VALUE_AT:]
                changes[item] = value
                self.items[item] = value
            del unapplied[0]  # done last, so that the next call reapplies the change after Ctrl-C
        return changes

    def follow_gen(self, until_ms: int = FOREVER_MS, *, raise_no_quorum: bool = False) -> OpGen[None]:
        """
        Advance the cache by one revision, or load it if it is new or has fallen too far behind, skipping revisions.

        Args:
            raise_no_quorum: Raise NoQuorum if the cluster does not respond, instead of pausing and returning.
        """
        try:
            if not self.is_loaded:
                yield from self.load_gen()
                return
            if not self.feed.found:
                # Do not leave the fetching to `step_gen`, which would swallow NoQuorum.
                yield from self.feed.fill_gen(until_ms)
            if self.feed.found:
                yield from self.step_gen()
        except RevisionCompacted:
            self.is_loaded = False
        except (NoQuorum, Overloaded) as error:
            if raise_no_quorum and isinstance(error, NoQuorum):
                raise
            yield Pause(RETRY_SECONDS)


class _ObserverBase(FeedIteratorBase[T]):
    """
    The base class of `Observer` and `AsyncObserver`.

    The argument `show` converts the raw items into the state that the user sees.
    """

    def __init__(self, node: Node, prefix: KeyPrefix, show: Callable[[Items], T]) -> None:
        self._cache = WatchCache(prefix)
        super().__init__(node, self._cache.feed, has_start=True)  # the cache finds its own starting revision
        self._state_of = show
        self._last_state: object = _NO_STATE_YET  # kept so that an equal state is not yielded again
        self._next: deque[T] = deque()  # the one state that the iterator has yet to return, if any

    @property
    def _found(self) -> deque[T]:
        """The queue from which the base class takes the next item. It holds a state, instead of the feed's changes."""
        return self._next

    def _to_item(self, found: Any) -> Any:
        return found  # `_wait_gen` has already converted it

    def _wait_gen(self) -> OpGen[None]:
        """Wait until there is a state that differs from the last one, or until the iteration has ended."""
        cache = self._cache
        while not self._next and not self._has_ended:
            yield from cache.follow_gen(raise_no_quorum=True)
            if cache.is_loaded and not cache.feed.found:  # all fetched changes have been applied
                state = self._state_of(cache.items)
                if state != self._last_state:
                    self._next = deque([state])
                    self._last_state = state


class Observer(_ObserverBase[T], FeedIterator[T]):
    """
    An iterator that yields the current state of a group or an election, and then each new state.

    Get an observer from `Group.watch` or `Election.watch`::

        for roster in cluster.group("workers").watch():
            print(list(roster))

    A slow consumer may skip intermediate states, but always receives the latest one and never goes back to an older
    one. Like a `Watch`, the iterator raises NoQuorum during an outage and can be resumed afterwards. It raises
    ClusterClosed when the cluster is closed. Only one thread at a time may iterate, but any thread may call `close()`
    to stop the iteration. Under a lock or an election, use `stop_with`.
    """


class AsyncObserver(_ObserverBase[T], AsyncFeedIterator[T]):
    """
    The asyncio version of `Observer`, for use with `async for`. Only one task at a time may iterate over it.
    """
