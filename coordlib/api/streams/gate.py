"""
The gate that holds an event back until the database rows that were committed with it are visible.

A transaction can both append events and write to databases. Its events are appended when the cluster records the
decision to commit, but its branches commit only afterwards. The cluster lists a branch as pending until then. A handler
that received such an event at once might not find the rows that belong to it.

So the process that commits stores the transaction's gtid in each event, with `with_transaction`. A subscription fetches
events into the queue `found` of its *feed*. Before it delivers an event that has a gtid, its `Gate` polls the cluster
until that transaction has finished.

Invariant: an event is delivered only after the cluster has stopped listing its transaction's branches as pending.

The gate asks the leader of the event's shard, because that shard recorded the decision and the event in one step. A
transaction that is missing from its list has therefore finished, and cannot merely be undecided. The gate ignores the
branches of the pseudo-resource `LISTENERS`, which only notify a called application of the outcome, and have no rows.

Holding events back in the state machine would require its snapshots to store the position of each pending transaction.
A gtid that is stored in the event survives snapshots and backups with no extra work.

The gate waits without a timeout, because after a timeout it would be wrong either to deliver the event or to skip it.
Direct reads of a stream do not wait, because the events that they return must agree with the stream's version, or the
next append would conflict.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from coordlib.api.base import Node
from coordlib.api.encoding.codec import decode_value, encode_value
from coordlib.api.feeds.feed import RETRY_SECONDS, Feed
from coordlib.api.streams.packing import TRANSACTION
from coordlib.errors import Overloaded
from coordlib.machine.stream_events import EventFields, StoredEvent
from coordlib.machine.streams import Streams
from coordlib.machine.transaction_replies import TxPage
from coordlib.machine.transactions import GTID_BYTES, Transactions
from coordlib.operations.request import OpGen, Pause
from coordlib.txn.exports import LISTENERS
from coordlib.txn.gtid import text_of
from coordlib.txn.transaction import StateChange

__all__ = ["Gate", "with_transaction"]

log = logging.getLogger("coordlib")

PAUSE_SHARE: Final = 0.25  # the pause between two checks, as a fraction of the time waited so far
PAUSE_MS_MAX: Final = 200

STUCK_MS: Final = 3000
"""
The length of a wait after which it is reported as stuck.

The committing process gives up on an unreachable database sooner (see `txn.commit.GRACE_MS`). A branch that is still
pending after this time has therefore been left for background recovery to finish.
"""

ROWS_MAX: Final = 1000  # transactions per query
_TRANSACTION_KEY: Final = TRANSACTION.encode()


def with_transaction(change: StateChange, gtid: bytes) -> StateChange:
    """Return `change` with `gtid` in the metadata of each event that it appends."""
    writes = []
    for write in change.writes:
        # A write is a tuple of the number of its operation, followed by the operation's arguments.
        if write[0] == Streams.append_events.number:
            _number, stream, events = write
            writes.append(Streams.append_events.part(stream, _with_gtid(events, gtid)))
        else:
            writes.append(write)
    return change._replace(writes=tuple(writes))


def _with_gtid(events: Sequence[EventFields], gtid: bytes) -> list[EventFields]:
    marked_events = []
    marked_metadata: dict[bytes, bytes] = {}  # a cache, because the events of an append usually share their metadata
    for id, type, data, metadata in events:
        if metadata not in marked_metadata:
            decoded = decode_value(metadata) if metadata else {}
            marked_metadata[metadata] = encode_value({**decoded, TRANSACTION: text_of(gtid)})
        marked_events.append((id, type, data, marked_metadata[metadata]))
    return marked_events


def _transaction_of(stored: bytes) -> bytes:
    """Return the gtid in a stored event, or b"" if it has none."""
    if _TRANSACTION_KEY not in stored:  # much faster than decoding
        return b""
    metadata = StoredEvent.unpack(stored).metadata
    if not metadata:
        return b""
    text = decode_value(metadata).get(TRANSACTION)
    if isinstance(text, str) and re.fullmatch("[0-9a-f]{32}", text):
        return bytes.fromhex(text)
    return b""


def _stuck_error(gtid: bytes, resources: list[str]) -> TimeoutError:
    return TimeoutError(
        f"events are waiting for transaction {text_of(gtid)}, which has committed, but has not finished in "
        f"{', '.join(resources)}. A process that has registered that resource finishes it once it is "
        f"reachable. See `coordlib tx show {text_of(gtid)}`"
    )


class Wait(NamedTuple):
    """The wait for one transaction. `error` is set once it has lasted for `STUCK_MS`."""

    gtid: bytes
    since_ms: int
    error: TimeoutError | None = None


class Gate:
    """
    The gate of one subscription, which decides when the next event that its feed has fetched may be delivered.

    While `is_closed` is true, the subscription runs `check_gen` instead of delivering the event.

    Attributes:
        wait: The wait for that event's transaction, or None. Any thread may read it.
    """

    def __init__(self, node: Node, feed: Feed) -> None:
        self.wait: Wait | None = None
        self._node = node
        self._feed = feed
        self._finished: set[bytes] = set()  # the gtids that are known to have finished, for one page of events

    @property
    def is_closed(self) -> bool:
        """True if the feed's next event belongs to a transaction that is not known to have finished."""
        events = self._feed.found
        if not events:
            return False
        gtid = _transaction_of(events[0])
        return bool(gtid) and gtid not in self._finished

    def check_gen(self) -> OpGen[None]:
        """
        Ask whether the next event's transaction has finished, and pause briefly if it has not.

        Raises:
            NoQuorum: The leader did not answer, or the feed was interrupted.
        """
        events = self._feed.found
        gtid = _transaction_of(events[0])
        if self.wait is not None and self.wait.gtid == gtid:
            # Another check for the same transaction.
            wait = self.wait
            to_check = {gtid}
            already_finished = self._finished
        else:
            # The first check covers all the fetched events, so that catching up does not cost a query for each.
            wait = Wait(gtid, since_ms=self._node.clock())
            to_check = {_transaction_of(event) for event in events}
            to_check.discard(b"")
            already_finished = set()  # forget the transactions of earlier events, so that `_finished` stays small

        try:
            unfinished = yield from self._unfinished_gen(to_check)
        except Overloaded:  # the gate stays closed, so the subscription will check again
            yield Pause(RETRY_SECONDS)
            return
        newly_finished = to_check - unfinished.keys()
        self._finished = already_finished | newly_finished
        if gtid in unfinished:
            yield from self._keep_waiting_gen(wait, unfinished[gtid])
        else:
            self.wait = None

    def _keep_waiting_gen(self, wait: Wait, resources: list[str]) -> OpGen[None]:
        """Publish the wait for `resources` to commit, warn once if it is stuck, and pause until the next check."""
        waited_ms = self._node.clock() - wait.since_ms
        if waited_ms >= STUCK_MS and wait.error is None:
            error = _stuck_error(wait.gtid, resources)
            log.warning("%s", error, extra={"event": "consumer.stuck"})
            wait = wait._replace(error=error)
        self.wait = wait
        pause_ms = min(1 + waited_ms * PAUSE_SHARE, PAUSE_MS_MAX)  # at least 1 ms, because a pause must be positive
        yield Pause(pause_ms / 1000)

    def _unfinished_gen(self, gtids: set[bytes]) -> OpGen[dict[bytes, list[str]]]:
        """Return the names of the resources that have yet to commit, for each of `gtids` that has any."""
        unfinished = {}
        # The cluster lists pending transactions in pages, sorted by gtid. Read the range that includes all of `gtids`.
        lowest = int.from_bytes(min(gtids))
        after_gtid = max(0, lowest - 1).to_bytes(GTID_BYTES)
        limit = 1 if len(gtids) == 1 else ROWS_MAX  # a single gtid is either the first row or not listed at all
        has_more = True
        while has_more and after_gtid < max(gtids):
            body = Transactions.listing.encode(after_gtid, limit, is_only_pending=True)
            fields = yield from self._feed.ask_leader_gen(body)
            page = TxPage.from_fields(fields)
            has_more = page.has_more
            for row in page.rows:
                after_gtid = row.gtid
                if row.gtid not in gtids:
                    continue
                names = {branch.resource for branch in row.pending} - {LISTENERS.name}
                if names:
                    unfinished[row.gtid] = sorted(names)
        return unfinished
