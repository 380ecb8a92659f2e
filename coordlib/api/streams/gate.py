"""
Holding an event back until the rows that were committed with it are visible.

A transaction's events are appended by its decision, and its databases commit only afterwards. So the initiator stores
the gtid in each event (`with_transaction`), and a subscription asks the log about that transaction (`Gate`).

Invariant: an event is delivered only after the log has stopped listing its transaction's branches as pending. Listeners
do not count, because they have no rows. The decision is already in the log of the event's shard, so a transaction that
the leader of that shard does not list has finished for good.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from coordlib.api.base import Node
from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.feeds.feed import RETRY_SECONDS, Feed
from coordlib.api.streams.backends import TRANSACTION
from coordlib.errors import Overloaded
from coordlib.machine.commands import Part
from coordlib.machine.streams import EventFields, StoredEvent, Streams
from coordlib.machine.transactions import GTID_BYTES, Transactions, TxPage
from coordlib.operations.request import OpGen, Pause
from coordlib.txn.exports import LISTENERS
from coordlib.txn.gtid import text_of
from coordlib.txn.transaction import StateChange

__all__ = ["Gate", "with_transaction"]

log = logging.getLogger("coordlib")

PAUSE_SHARE: Final = 0.25
PAUSE_MS_MAX: Final = 200
"""The pause between two checks is `PAUSE_SHARE` of the wait so far, up to this limit."""

STUCK_MS: Final = 3000
"""A wait is reported after this time, by which the initiator has left the branches to recovery."""

ROWS_MAX: Final = 1000
_KEY: Final = TRANSACTION.encode()


def with_transaction(change: StateChange, gtid: bytes) -> StateChange:
    """Return `change` with `gtid` in the metadata of each event that it appends."""

    def marked(stream: bytes, events: Sequence[EventFields]) -> Part:
        extended = {
            metadata: encode_value({**(decode_value(metadata) if metadata else {}), TRANSACTION: text_of(gtid)})
            for metadata in {event[3] for event in events}
        }
        return Streams.append_events.part(stream, [(id, type, data, extended[old]) for id, type, data, old in events])

    writes = [marked(*write[1:]) if write[0] == Streams.append_events.number else write for write in change.writes]
    return change._replace(writes=tuple(writes))


def _transaction_of(stored: bytes) -> bytes:
    """Return the gtid in a stored event, or b"" if it has none."""
    if _KEY not in stored:  # much faster than decoding
        return b""
    metadata = StoredEvent.unpack(stored).metadata
    text = decode_value(metadata).get(TRANSACTION) if metadata else None
    return bytes.fromhex(text) if isinstance(text, str) and re.fullmatch("[0-9a-f]{32}", text) else b""


class Wait(NamedTuple):
    """The wait for one transaction. `error` is set once it has lasted for `STUCK_MS`."""

    gtid: bytes
    since_ms: int
    error: TimeoutError | None = None


class Gate:
    """
    Decides when the next event that a feed has fetched may be delivered.

    Attributes:
        wait: The wait for that event's transaction, or None. Any thread may read it.
    """

    def __init__(self, node: Node, feed: Feed) -> None:
        self.wait: Wait | None = None
        self._node = node
        self._feed = feed
        self._finished: set[bytes] = set()  # covers at most one page of events

    @property
    def is_closed(self) -> bool:
        """True if the feed's next event belongs to a transaction that is not known to have finished."""
        found = self._feed.found
        gtid = _transaction_of(found[0]) if found else b""
        return bool(gtid) and gtid not in self._finished

    def check_gen(self) -> OpGen[None]:
        """
        Ask whether the next event's transaction has finished, and pause briefly if it has not.

        Raises:
            NoQuorum: The leader did not answer, or the feed was interrupted.
        """
        found = self._feed.found
        gtid = _transaction_of(found[0])
        if self.wait is not None and self.wait.gtid == gtid:
            wait = self.wait
            gtids = {gtid}
            known = self._finished
        else:  # one query covers the whole page, so that catching up stays fast
            wait = Wait(gtid, self._node.clock())
            gtids = set(map(_transaction_of, found)) - {b""}
            known = set()
        try:
            unfinished = yield from self._unfinished_gen(gtids)
        except Overloaded:
            yield Pause(RETRY_SECONDS)
            return
        self._finished = known | (gtids - unfinished.keys())
        if gtid not in unfinished:
            self.wait = None
            return
        waited_ms = self._node.clock() - wait.since_ms
        if waited_ms >= STUCK_MS and wait.error is None:
            error = TimeoutError(
                f"events are waiting for transaction {text_of(gtid)}, which has committed, but has not finished in "
                f"{', '.join(unfinished[gtid])}. A process that has registered that resource finishes it once it is "
                f"reachable. See `coordlib tx show {text_of(gtid)}`"
            )
            log.warning("%s", error, extra={"event": "consumer.stuck"})
            wait = wait._replace(error=error)
        self.wait = wait
        yield Pause(min(1 + waited_ms * PAUSE_SHARE, PAUSE_MS_MAX) / 1000)

    def _unfinished_gen(self, gtids: set[bytes]) -> OpGen[dict[bytes, list[str]]]:
        """Return the names of the resources that have yet to commit, for each of `gtids` that has any."""
        unfinished = {}
        after = max(0, int.from_bytes(min(gtids)) - 1).to_bytes(GTID_BYTES)
        limit = 1 if len(gtids) == 1 else ROWS_MAX
        is_more = True
        while is_more and after < max(gtids):
            body = Transactions.listing.encode(after, limit, is_only_pending=True)
            fields = yield from self._feed.ask_leader_gen(body)
            page = TxPage.from_fields(fields)
            is_more = page.has_more
            for row in page.rows:
                after = row.gtid
                if row.gtid not in gtids:
                    continue
                names = {branch.resource for branch in row.pending} - {LISTENERS.name}
                if names:
                    unfinished[row.gtid] = sorted(names)
        return unfinished
