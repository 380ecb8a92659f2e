"""
The tables of the `overview` that show one shard's replicated state: its locks, maps, streams and so on.

The status page and `coordlib status --watch` render whatever tables they are given. To show a new kind of state, add a
method to `ShardReader` and list it in `ShardReader.tables`.

If a shard has more than 10,000 locks, only the first 10,000 by name and the 1,000 with the most waiters are considered,
whereas `coordlib locks list` shows them all.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import islice
from typing import Any, Final, TypeVar

from coordlib.key_prefixes import split_key
from coordlib.machine.commands import UINT_MAX
from coordlib.machine.lock_replies import ContenderRow
from coordlib.machine.locks import Locks
from coordlib.machine.map_replies import MapRow, ScanPage
from coordlib.machine.maps import Maps
from coordlib.machine.services import ServiceRow, Services
from coordlib.machine.stream_events import StoredEvent
from coordlib.machine.stream_replies import EventScan, StreamRow
from coordlib.machine.streams import Streams
from coordlib.machine.transaction_replies import TxClock, TxPage
from coordlib.machine.transactions import Transactions
from coordlib.monitoring.health import (
    IN_DOUBT_MS_MAX,
    format_duration,
    format_size,
)
from coordlib.monitoring.lock_listing import LockSummary, contention_order, name_before, summaries_gen
from coordlib.monitoring.observer import MonitoringClient
from coordlib.monitoring.overview_table import RECENT_MAX, ROWS_MAX, OverviewTable, format_count
from coordlib.node.loop import wall_ms
from coordlib.operations.request import run
from coordlib.txn.gtid import mint_ms_of, text_of

__all__ = ["ShardReader"]

_NamedRow = TypeVar("_NamedRow", MapRow, StreamRow)

NAMED_OWNERS_MAX: Final = 3  # further holders or waiters of a lock are only counted
LOCK_PAGES_MAX: Final = 10  # pages of locks to read per shard; beyond them, only the most contended locks are found

_RECIPE_LABELS: Final = {"group": "joined", "barrier": "waiting", "latch": "done"}
"""
The kinds of recipe that are listed, each with the word that follows its count of items, as in "3 waiting".

A *recipe* is a coordination tool that is built on maps or locks. Each of these kinds has a map named "coordlib.<kind>",
with a key for each *item*, such as a member of a group or a party that waits at a barrier.
"""

_BARRIER_MARKERS: Final = ("passed", "broken")
"""The items of a barrier that record how a round ended, and so are not waiting parties."""


class ShardReader:
    """
    A reader that queries the replicated state of one shard, and formats it as tables.

    The number of queries and the size of their replies are bounded.
    """

    def __init__(self, observer: MonitoringClient, prefix: bytes, *, may_be_stale: bool) -> None:
        self._observer = observer
        self._prefix = prefix
        self._may_be_stale = may_be_stale

    def tables(self) -> list[OverviewTable]:
        return [
            self._stuck_transactions(),
            self._locks(),
            self._maps(),
            self._streams(),
            self._events(),
            self._services(),
            self._recipes(),
        ]

    def ask(self, body: bytes) -> Any:
        """Send one query, and return its decoded reply."""
        return self._observer.query([body], may_be_stale=self._may_be_stale)[0]

    def _rows_with_prefix(self, listing: Any, row_type: type[_NamedRow]) -> tuple[list[_NamedRow], bool]:
        """Return the first rows of the query `listing` whose names have the prefix, and whether there are more."""
        prefix = self._prefix.rstrip(b"\0")  # `name_before` ignores trailing zero bytes, so the filter does the same
        # The rows are the first field of the reply. One extra row is requested, to find out whether there are more.
        page, *_ = self.ask(listing.encode(after=name_before(prefix), limit=ROWS_MAX + 1))
        rows = [row for row in map(row_type.from_fields, page) if row.name.startswith(prefix)]
        return rows[:ROWS_MAX], len(rows) > ROWS_MAX

    def _locks(self) -> OverviewTable:
        """Return the table of held locks, most contended first. A second round of queries names holders and waiters."""
        ask_gen = partial(self._observer.ask_gen, may_be_stale=self._may_be_stale)
        locks = run(self._observer.driver, summaries_gen(ask_gen, self._prefix, LOCK_PAGES_MAX))
        shown = dict(islice(locks.items(), ROWS_MAX))
        queries = [Locks.contenders.encode(name) for name in shown]
        replies = self._observer.query(queries, may_be_stale=self._may_be_stale)
        rows = []
        for lock, (contender_rows,) in zip(shown.values(), replies, strict=True):
            contenders = [ContenderRow.from_fields(row) for row in contender_rows]
            rows.append(_lock_row(lock, contenders))
        columns = ("Name", "Holder", "Waiters", ">Token", ">Held")
        ranks = [contention_order(lock) for lock in shown.values()]
        has_more = len(locks) > ROWS_MAX
        return OverviewTable("Locks", columns, rows, empty="No lock is held.", has_more=has_more, ranks=ranks)

    def _maps(self) -> OverviewTable:
        maps, has_more = self._rows_with_prefix(Maps.listing, MapRow)
        rows = [
            (_decode_name(row.name), f"{row.key_count:,}", format_size(row.size_bytes), f"{row.revision:,}")
            for row in maps
        ]
        columns = ("Name", ">Keys", ">Size", ">Revision")
        return OverviewTable("Maps", columns, rows, empty="There are no maps.", has_more=has_more)

    def _streams(self) -> OverviewTable:
        streams, has_more = self._rows_with_prefix(Streams.listing, StreamRow)
        rows = [(_decode_name(stream.name), f"{stream.version:,}", f"{stream.position:,}") for stream in streams]
        columns = ("Name", ">Version", ">Position")
        return OverviewTable("Streams", columns, rows, empty="There are no streams.", has_more=has_more)

    def _events(self) -> OverviewTable:
        """Return a table of those among the shard's newest events whose stream has the prefix, newest first."""
        body = Streams.scan.encode(0, UINT_MAX, is_backward=True, category=None, types=(), count=RECENT_MAX)
        recent = EventScan(*self.ask(body))
        rows = [
            (_decode_name(event.stream), event.type, f"{event.position:,}", _format_age(event.time_ms))
            for event in map(StoredEvent.unpack, recent.events)
            if event.stream.startswith(self._prefix)
        ]
        return OverviewTable("Recent events", ("Stream", "Type", ">Position", ">Age"), rows)

    def _stuck_transactions(self) -> OverviewTable:
        """
        Return a table of the committed transactions that have had unfinished branches for too long.

        Recent transactions are omitted, because their branches normally take a moment to finish.
        """
        page = TxPage.from_fields(self.ask(Transactions.listing.encode(limit=ROWS_MAX, is_only_pending=True)))
        clock = TxClock(*self.ask(Transactions.clock.encode()))
        rows = []
        for transaction in page.rows:
            age_ms = clock.now_ms - mint_ms_of(transaction.gtid)
            if age_ms > IN_DOUBT_MS_MAX:
                resources = ", ".join(branch.resource for branch in transaction.pending)
                rows.append((text_of(transaction.gtid), resources, format_duration(age_ms)))
        columns = ("Transaction", "Committed, but not yet in", ">Age")
        # The list is oldest first, so further transactions can be stuck only if all of these are.
        has_more = page.has_more and len(rows) == len(page.rows)
        return OverviewTable("Stuck transactions", columns, rows, has_more=has_more, is_problem=True)

    def _services(self) -> OverviewTable:
        page, has_more = self.ask(Services.listing.encode(limit=ROWS_MAX))
        hosts = [ServiceRow(*row) for row in page]
        rows = [(host.service, host.owner, _format_age(host.since_ms)) for host in hosts]
        return OverviewTable("Services", ("Name", "Host", ">Age"), rows, has_more=has_more)

    def _recipes(self) -> OverviewTable:
        """Return the table of groups, barriers and latches. Elections are listed with the locks instead."""
        rows = []
        has_more = False
        for kind, label in _RECIPE_LABELS.items():
            page = ScanPage(*self.ask(Maps.scan.encode(f"coordlib.{kind}".encode(), is_keys_only=True)))
            counts = _count_items(kind, page.flat)  # `flat` has only keys, because of `is_keys_only`
            for number, (name, count) in enumerate(counts.items(), start=1):
                if name.encode().startswith(self._prefix):
                    # The items of the last recipe may continue on the next page.
                    may_be_higher = page.has_more and number == len(counts)
                    rows.append((name, kind, f"{format_count(count, may_be_higher=may_be_higher)} {label}"))
            if page.has_more or len(rows) > ROWS_MAX:
                has_more = True
        columns = ("Name", "Kind", ">State")
        return OverviewTable("Groups, barriers and latches", columns, rows[:ROWS_MAX], has_more=has_more)


def _lock_row(lock: LockSummary, contenders: list[ContenderRow]) -> tuple[str, ...]:
    """Return the cells that describe `lock`. Its `contenders` (holders, then waiters) come from a later query."""
    if not contenders or contenders[0].token != lock.token:
        # The lock has changed hands between the two queries, so show only what the summary knows.
        contenders = [ContenderRow(lock.owner, lock.state, lock.token, held_ms=0)]
    holders = []
    waiters = []
    for contender in contenders:
        if contender.state == "waiting":
            waiters.append(contender.owner)
        elif contender.state == "holding":
            holders.append(contender.owner)
        else:
            holders.append(f"{contender.owner} ({contender.state})".lstrip())  # the owner is empty if it has died
    return (
        lock.name,
        _format_owners(holders, len(holders)),
        _format_owners(waiters, lock.waiters),
        str(lock.token),
        format_duration(int(1000 * lock.held_seconds)),
    )


def _count_items(kind: str, keys: Iterable[bytes]) -> dict[str, int]:
    """Count the items of each recipe of one kind, given their map's keys, which are (recipe name, item) pairs."""
    counts: dict[str, int] = {}
    for key in keys:
        parts = split_key(key)
        if not parts:
            continue
        name, item = parts
        counts.setdefault(name, 0)  # a barrier that has only a marker is listed too
        is_marker = kind == "barrier" and item in _BARRIER_MARKERS
        if not is_marker:
            counts[name] += 1
    return counts


# --- cells --------------------------------------------------------------------------------------------------


def _decode_name(name: bytes) -> str:
    return name.decode("utf-8", "backslashreplace")


def _format_age(date_ms: int) -> str:
    return format_duration(max(0, wall_ms() - date_ms))


def _format_owners(names: list[str], count: int) -> str:
    """Describe `count` holders or waiters of a lock. `names` has the first ones, as far as they are known."""
    if not names:
        return str(count) if count else "-"
    text = ", ".join(names[:NAMED_OWNERS_MAX])
    if count > NAMED_OWNERS_MAX:
        text += f" and {count - NAMED_OWNERS_MAX:,} more"
    return text
