"""
The keys that a watch's callback may believe to exist, so that a reload can report those that have been removed.

The application may have read the map itself before it began to watch. So the known keys start as a *listing* of the
watched range, and then follow the changes that the callback receives.

Invariant: no change is delivered until the listing has ended, so the two never update the keys at the same time.

The listing runs in the background, because `AsyncMap.watch` cannot wait. This process's later writes wait for its first
page, with which the member keeps a view of the map for the other pages. So not even a `clear()` can overtake it.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress

from coordlib.api.base import Node
from coordlib.api.encoding.codec import Span
from coordlib.api.maps.changes import single_key_span
from coordlib.errors import CoordError, NoQuorum, RevisionCompacted
from coordlib.machine import commands
from coordlib.machine.map_replies import ChangeRow, ScanPage
from coordlib.machine.maps import Maps
from coordlib.operations.request import Join, OpGen, Request, wake_all
from coordlib.operations.special_requests import OrderedQuery
from coordlib.wire.messages import RequestKind

__all__ = ["KnownKeys"]


class KnownKeys:
    """
    The known keys of one watch, in their encoded form.

    Args:
        since: The revision at which to list the keys, or None for the present.

    Attributes:
        is_single_key: True if the range has only one key, which needs no listing.
        is_listed: True once the listing has ended.
        compacted: The error that has cut the listing short if `since` is beyond the map's history, or None.
    """

    def __init__(self, node: Node, name: bytes, span: Span, since: int | None) -> None:
        self._node = node
        self._name = name
        self._since = since
        self._next_key, self._stop_key = span
        self._revision = since  # of the next page
        self._keys: set[bytes] = set()
        self.is_single_key = span == single_key_span(self._next_key)
        self.is_listed = self.is_single_key or since == 0  # no key existed at revision 0
        self.compacted: RevisionCompacted | None = None
        self._attempt: object = None  # identifies the operation that is listing; any other one must stop
        self._error: CoordError | None = None  # the reason why the latest attempt has failed
        self._waiters: deque[Request] = deque()

    def sorted(self) -> list[bytes]:
        """Return the keys in order. A watch of a single key always knows that key."""
        return [self._next_key] if self.is_single_key else sorted(self._keys)

    def apply(self, change: ChangeRow) -> None:
        if change.new_record is None:
            self._keys.discard(change.key)
        else:
            self._keys.add(change.key)

    def start_listing(self) -> None:
        """Begin or continue the listing. This replaces an attempt from before a fork, which would never finish."""
        if not self.is_listed:
            self._error = None
            self._attempt = attempt = object()
            self._node.run_in_background(self._list_gen(attempt))

    def stop_listing(self) -> None:
        self._attempt = None
        self._wake_waiters()

    def wait_gen(self, deadline_ms: int) -> OpGen[None]:
        """
        Wait until the listing has ended or stopped, or until the deadline.

        Raises:
            CoordError: The latest attempt has failed. `start_listing` continues from its last page.
        """
        if self._attempt is not None:
            with suppress(NoQuorum):  # which a `Join` raises at its deadline
                yield Join(self._add_waiter, deadline_ms)
        if self._error is not None:
            raise self._error

    def _list_gen(self, attempt: object) -> OpGen[None]:
        request_class: type[Request] = OrderedQuery
        while self._attempt is attempt and not self.is_listed:
            body = Maps.scan.encode(
                self._name, self._next_key, self._stop_key, revision=self._revision, is_keys_only=True
            )
            try:
                reply = yield request_class(RequestKind.QUERY, body, self._node.clock() + self._node.request_timeout_ms)
                page = ScanPage(*commands.decode_reply(reply))
            except CoordError as error:
                if self._attempt is attempt:
                    self._handle_error(error)
            else:
                if self._attempt is attempt:
                    self._add_page(page)
            request_class = Request
        if self._attempt is attempt:
            self.stop_listing()

    def _add_page(self, page: ScanPage) -> None:
        self._keys.update(page.flat)
        self._revision = page.revision
        if page.flat:
            self._next_key = page.flat[-1] + b"\0"  # the first possible key after it
        self.is_listed = not page.has_more

    def _handle_error(self, error: CoordError) -> None:
        if not isinstance(error, RevisionCompacted):
            self._error = error
            self.stop_listing()
        elif self._since is None:
            self._revision = None  # list the remaining keys as they are now, so that any map can be watched
        else:
            self.compacted = error
            self.is_listed = True

    def _add_waiter(self, join: Request) -> None:
        self._waiters.append(join)
        if self._attempt is None:
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        with suppress(IndexError):  # several threads may do this at once, so pop until the queue is empty
            while True:
                join = self._waiters.popleft()
                join.reply = b""
                wake_all([join])
