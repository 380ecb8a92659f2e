"""
The feed of a map's changes, on which watches are built, and `Map.wait_for`, which is its simplest reader.

Changes are ordered by revision.

The query `Transactions.read` is used here outside any transaction, because it also reports the current revision. It
takes a list of conditions and an optional query, and replies with (failed condition, revision, *results of the query).
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from inspect import isawaitable, iscoroutine
from typing import Any, Final, TypeVar, cast

from coordlib.api.base import ABSENT, Absent, Node, Revision, ask_gen, deadline_of, mention_outage, retry_in_outage_gen
from coordlib.api.encoding.codec import Span, decode_key
from coordlib.api.feeds.feed import Feed
from coordlib.errors import FlavourError, RevisionCompacted, UsageError, WaitTimeout
from coordlib.machine.change_pages import split_page
from coordlib.machine.map_replies import ChangeRow
from coordlib.machine.maps import VALUE_AT, Maps
from coordlib.machine.transactions import Transactions
from coordlib.operations.request import OpGen
from coordlib.wire.messages import RequestKind

__all__ = ["MapFeed", "changes_query", "check_callable", "revision_gen", "single_key_span", "wait_for_gen"]

log = logging.getLogger("coordlib")

V = TypeVar("V")

FETCH_BYTES: Final = 256 * 1024
"""The size of the page of changes that a watch requests at a time."""


def single_key_span(key: bytes) -> Span:
    """Return the range that contains only `key`."""
    return key, key + b"\0"


def revision_gen(node: Node) -> OpGen[Revision]:
    """Return the cluster's current revision, which is at least that of every write that has already returned."""
    _failed_condition, revision = yield from ask_gen(node, RequestKind.QUERY, Transactions.read.encode())
    return Revision(revision)


def _value_in(record: bytes | None) -> bytes | None:
    """Return the encoded value that follows the header of a map's record, or None if there is no record."""
    return None if record is None else record[VALUE_AT:]


def check_callable(function: object, name: str) -> None:
    if not callable(function):
        raise UsageError(f"{name} must be a function, for example `lambda x: x == 3`; got {function!r:.50}")


# --- fetching changes -------------------------------------------------------------------------------------


@lru_cache(maxsize=4)
def changes_query(name: bytes, start: bytes, stop: bytes | None, since: int, skip: int = 0) -> bytes:
    """
    Encode a query for the changes after the revision `since`, except for the first `skip` of them.

    The result is cached so that watches of the same keys can share it.
    """
    return Maps.changes.encode(name, since, start, stop, skip, None, FETCH_BYTES)


class MapFeed(Feed):
    """
    A feed of the changes to a range of keys after a given revision. Each item has the fields of a `ChangeRow`.

    As in every `Feed`, `found` holds the items that are ready to be returned, and the *cursor* `since` is the revision
    after which to fetch more. The changes of one log entry may arrive in several pages. They are held back until the
    last page has arrived, so `found` only ever contains complete entries.
    """

    def __init__(self, node: Node, name: bytes, span: Span, since: int) -> None:
        super().__init__(node, partial(changes_query, name, *span), since)
        self.name = name
        self.span = span
        self._partial: list[Any] = []  # the changes received so far of an entry that spans several pages

    def move_to(self, revision: int, rows: Iterable[Any] = ()) -> None:
        """Reposition the feed so that it delivers `rows` and then continues after `revision`."""
        # A single statement, so that Ctrl-C cannot separate the cursor from the items.
        self.since, self.found, self._partial = revision, deque(rows), []

    def _next_question(self) -> bytes:
        """Return the constructor's query, extended so that it skips the changes that are being held back."""
        return changes_query(self.name, *self.span, self.since, len(self._partial))

    def _accept(self, up_to: int, rows: list[Any]) -> None:
        """Store a page in the empty `found`. Hold back the changes after `up_to`, whose log entry is incomplete."""
        complete, incomplete = split_page(self._partial + rows, up_to)
        # A single statement, so that Ctrl-C cannot separate the cursor from the items.
        self.since, self.found, self._partial = up_to, deque(complete), incomplete


# --- waiting for a value ----------------------------------------------------------------------------------


def wait_for_gen(
    node: Node,
    name: bytes,
    key: bytes,
    decode: Callable[[bytes], V],
    predicate: Callable[[V], object] | Absent | None,
    timeout: float | None,
) -> OpGen[V]:
    """
    Wait until `key` exists and satisfies `predicate`, then return its value. This implements `Map.wait_for`.

    It reads the key once, and then follows its changes from the revision of that read. If `predicate` is ABSENT, it
    waits until the key does not exist.
    """
    if predicate is not None and not isinstance(predicate, Absent):
        check_callable(predicate, "predicate")
    until_ms = deadline_of(node, timeout)
    no_conditions = ()
    query = Transactions.read.encode(no_conditions, Maps.get.part(name, key))
    read_key_gen = partial(ask_gen, node, RequestKind.QUERY, query)
    feed: MapFeed | None = None  # None until the key has been read
    while True:
        encoded_values: list[bytes | None] = []  # oldest first, with None where the key did not exist
        try:
            if feed is None:
                _failed_condition, revision, current = yield from retry_in_outage_gen(node, until_ms, read_key_gen)
                feed = MapFeed(node, name, single_key_span(key), revision)
                encoded_values = [current]
            else:
                rows = yield from feed.next_items_gen(until_ms)
                encoded_values = [_value_in(ChangeRow(*row).new_record) for row in rows]
        except RevisionCompacted as error:
            log.warning("wait_for() may have missed a value: %s", error, extra={"event": "watch.reloaded"})
            feed = None  # read the key again
        for data in encoded_values:
            if isinstance(predicate, Absent):
                if data is None:
                    return cast(V, ABSENT)
            elif data is not None:
                value = decode(data)
                if predicate is None or _is_true(predicate(value)):
                    return value
        if node.clock() >= until_ms:
            timed_out = WaitTimeout(f"key {decode_key(key)!r} did not reach the expected state within {timeout:g} s")
            mention_outage(node, timed_out)
            raise timed_out


def _is_true(result: object) -> bool:
    """Convert a predicate's result to bool. Reject awaitables, which are always truthy."""
    if isawaitable(result):
        if iscoroutine(result):
            result.close()
        raise FlavourError("the predicate of wait_for() is not awaited: pass a plain function, without `async`")
    return bool(result)
