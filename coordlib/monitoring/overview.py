"""
The content of the status page and of `coordlib status --watch`, formatted for display.

A cluster consists of one or more *shards*, which are Raft groups with the same members. `take_overview` gathers
everything about them into an `Overview`, from three sources, each of which has a section in this file:

* The members' *statuses*, which are the dicts in which they describe themselves, give the cluster's health and the
  figures of each member. A `Survey` holds the statuses for one shard.
* The caller's `read_groups` function gives the progress of the consumer groups, which process the events of streams. A
  group's *parked* events are those that it has set aside after all attempts to handle them have failed.
* Queries of the replicated state give the tables of locks, maps and so on. `_ShardReader` builds those tables for one
  shard, and the tables of several shards are then merged.

The page and the command render whatever tables they are given. To show a new kind of state, add a method to
`_ShardReader` and list it in `_ShardReader.tables`.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice, zip_longest
from typing import Any, Final, TypeVar

from coordlib.errors import CoordError
from coordlib.escaping import printable
from coordlib.key_prefixes import prefix_of, split_key
from coordlib.machine.commands import UINT_MAX
from coordlib.machine.lock_replies import ContenderRow
from coordlib.machine.locks import Locks
from coordlib.machine.map_replies import MapRow, ScanPage
from coordlib.machine.maps import Maps
from coordlib.machine.services import ServiceRow, Services
from coordlib.machine.stream_events import StoredEvent
from coordlib.machine.stream_replies import EventScan, StreamRow
from coordlib.machine.streams import Streams
from coordlib.machine.transactions import Transactions, TxClock, TxPage
from coordlib.monitoring.consumers import PARKED_COUNTED_MAX, GroupProgress, ReadGroups
from coordlib.monitoring.health import (
    IN_DOUBT_MS_MAX,
    Survey,
    by_shard,
    format_duration,
    format_size,
    headline_of,
    problems_of,
)
from coordlib.monitoring.observer import MonitoringClient
from coordlib.node.client.lock_listing import LockSummary, contention_order, name_before, summaries_gen
from coordlib.node.loop import wall_ms
from coordlib.operations.request import run
from coordlib.txn.gtid import mint_ms_of, text_of

__all__ = ["MemberOverview", "Overview", "OverviewTable", "take_overview"]

T = TypeVar("T")
_NamedRow = TypeVar("_NamedRow", MapRow, StreamRow)

ROWS_MAX: Final = 50  # per table
RECENT_MAX: Final = 20  # the number of recent events, and of recent log messages
OWNERS_NAMED: Final = 3  # further holders or waiters of a lock are only counted
LOCK_PAGES_MAX: Final = 10  # pages of locks to read per shard; beyond them, only the most contended locks are found
GROUP_LAG_MS_MAX: Final = 300_000  # a consumer group that lags more is a problem, as in docs/operate/alerts.yml

_RECIPE_LABELS: Final = {"group": "joined", "barrier": "waiting", "latch": "done"}
"""
The kinds of recipe that are listed, each with the word that follows its count of items, as in "3 waiting".

A *recipe* is a coordination tool that is built on maps or locks. Each of these kinds has a map named "coordlib.<kind>",
with a key for each *item*, such as a member of a group or a party that waits at a barrier.
"""

_BARRIER_MARKERS: Final = ("passed", "broken")
"""The items of a barrier that record how a round ended, and so are not waiting parties."""


@dataclass(frozen=True, slots=True)
class OverviewTable:
    """
    A table for the status page and `coordlib status --watch`.

    Attributes:
        columns: The column titles. A column whose title begins with ">" is right-aligned.
        rows: The cells as strings, even for numbers, because JavaScript would round a fencing token.
        empty: The text to show if there are no rows. Without it, an empty table is omitted.
        has_more: True if the rows were truncated.
        is_problem: True if the first rows, or all of them, need an operator's attention.
        ranks: A sort key for each row, by which the rows of several shards are merged. Without it, they are sorted by
            the first column if that is "Name", and otherwise interleaved.
    """

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    empty: str = ""
    has_more: bool = False
    is_problem: bool = False
    ranks: Sequence[tuple[float, ...]] = ()


@dataclass(frozen=True, slots=True)
class MemberOverview:
    """One member as it is displayed. `facts` maps a label, such as "Lag", to a formatted value."""

    name: str
    role: str
    endpoint: str
    facts: dict[str, str] = field(default_factory=dict)
    disk_used: float | None = None  # the fraction of its disk that is full, if known


@dataclass(frozen=True, slots=True)
class Overview:
    """Everything that is displayed at one moment. The status page receives it as JSON."""

    cluster: str
    health: str  # "healthy", "degraded" or "unavailable"
    headline: str
    problems: list[str]
    commit_index: int
    rates: dict[str, float]  # see `Survey.rates`
    totals: dict[str, str]
    members: list[MemberOverview]
    tables: list[OverviewTable]


def take_overview(observer: MonitoringClient, read_groups: ReadGroups, prefix: str = "") -> Overview:
    """
    Query the members, and return an overview of the cluster with all text escaped for display.

    If there is no leader, the tables show the possibly stale state of one member.

    Args:
        prefix: List only the locks, maps and other objects whose names begin with this prefix.
    """
    surveys = observer.surveys()
    state_tables, state_problems = _read_state(observer, surveys, read_groups, prefix)
    problems = [*problems_of(surveys), *state_problems]
    tables = [_etcd_table(surveys[0]), *state_tables, _log_table(surveys)]
    return Overview(
        cluster=surveys[0].cluster,
        health=_health(surveys, problems),
        headline=headline_of(surveys),
        problems=[printable(text) for text in problems],
        commit_index=sum(survey.commit_index for survey in surveys),
        rates=surveys[0].rates,
        totals=_totals(surveys),
        members=_members(surveys),
        tables=[_for_display(table) for table in tables if table.rows or table.empty],
    )


def _read_state(
    observer: MonitoringClient, surveys: Sequence[Survey], read_groups: ReadGroups, prefix: str
) -> tuple[list[OverviewTable], list[str]]:
    """Query the replicated state of all shards. Return its tables, and the problems that were found on the way."""
    tables_by_shard: dict[int, list[OverviewTable]] = {}
    readers: list[_ShardReader] = []  # only of the shards that could be read
    failures: list[list[str]] = [[] for _ in surveys]
    for index, survey in enumerate(surveys):
        if not survey.newest.get("is_formed"):
            continue  # no member of this shard has answered, or the members have not created the cluster yet
        leader_answers = survey.leader in survey.statuses
        reader = _ShardReader(observer.shards[index], prefix.encode(), may_be_stale=not leader_answers)
        try:
            tables_by_shard[index] = reader.tables()
            readers.append(reader)
        except CoordError as error:
            failures[index].append(f"the replicated state cannot be read now: {error.message}")
    problems = by_shard(failures)

    if len(surveys) == 1:
        tables = tables_by_shard.get(0, [])
    else:
        tables = [_shards_table(surveys), *_merge_shard_tables(tables_by_shard)]

    # The consumer groups are shown only if every shard could be read, because a group's events may be on any of them.
    if len(readers) == len(surveys):
        try:
            groups = sorted(read_groups([reader.ask for reader in readers]), key=_urgency)
        except CoordError as error:
            problems.append(f"the consumer groups cannot be read now: {error.message}")
        else:
            matching = [group for group in groups if group.name.startswith(prefix)]
            tables.insert(0, _consumer_groups_table(matching))
            for group in groups[:ROWS_MAX]:
                problems += _group_problems(group, len(surveys))
    return tables, problems


def _health(surveys: Sequence[Survey], problems: Sequence[str]) -> str:
    if not all(survey.leader for survey in surveys):
        return "unavailable"
    return "degraded" if problems else "healthy"


def _for_display(table: OverviewTable) -> OverviewTable:
    """Escape the cells of `table`, and drop its ranks, which are only needed for merging."""
    rows = [tuple(map(printable, row)) for row in table.rows]
    return replace(table, rows=rows, ranks=())


# --- from the members' statuses -----------------------------------------------------------------------------


def _totals(surveys: Sequence[Survey]) -> dict[str, str]:
    """Return the object counts and the size of the state by label, summed over `surveys`. Empty if none is known."""
    state: Counter[str] = Counter()
    for survey in surveys:
        state.update(survey.newest.get("state", {}))
    if not state:
        return {}
    totals = {name.capitalize(): f"{state[name]:,}" for name in ("sessions", "locks", "keys", "events")}
    totals["State"] = format_size(state["state_bytes"])
    return totals


def _members(surveys: Sequence[Survey]) -> list[MemberOverview]:
    endpoints: dict[str, str] = {}
    # A member has an endpoint in each shard. Going backwards lets the first shard's endpoint overwrite the others.
    for survey in reversed(surveys):
        endpoints.update(survey.endpoints)
    return [_member(surveys, name, endpoint) for name, endpoint in sorted(endpoints.items())]


def _member(surveys: Sequence[Survey], name: str, endpoint: str) -> MemberOverview:
    """Return the overview of the member `name`, with its figures summed over all shards."""
    statuses = [survey.statuses.get(name, {}) for survey in surveys]
    facts = dict.fromkeys(("Applied", "Lag", "Mean write", "Disk free"), "-")
    if all("applied_index" in status for status in statuses):
        applied = sum(status["applied_index"] for status in statuses)
        lag = sum(survey.lag(name) for survey in surveys)
        facts["Applied"] = f"{applied:,}"
        facts["Lag"] = f"{lag:,}"

    disks = [status["disk"] for status in statuses if "disk" in status]
    write_count = sum(sum(disk.get("writes", ())) for disk in disks)  # "writes" is a histogram
    if write_count:
        writes_ms = sum(disk["writes_ms"] for disk in disks)
        facts["Mean write"] = f"{writes_ms / write_count:.1f} ms"
    disk_used = None
    if disks and disks[0].get("size_bytes"):  # all shards are in one data directory
        facts["Disk free"] = format_size(disks[0]["free_bytes"])
        disk_used = 1 - disks[0]["free_bytes"] / disks[0]["size_bytes"]

    if surveys[0].etcd:  # the log is in etcd, so requests to etcd are shown in place of the disk
        del facts["Mean write"], facts["Disk free"]
    etcd = statuses[0].get("etcd")
    if etcd and etcd["requests"]:
        facts["Mean etcd request"] = f"{etcd['requests_ms'] / etcd['requests']:.1f} ms"
        facts["Failed requests"] = f"{etcd['failures']:,}"
    return MemberOverview(name, _role(surveys, name), printable(endpoint), facts, disk_used)


def _role(surveys: Sequence[Survey], name: str) -> str:
    """Return the member's most notable role. If its roles differ between shards, add a count: "leader, 1 of 3"."""
    roles = [survey.role(name) for survey in surveys]
    unusual = [role for role in roles if role not in ("leader", "follower")]
    if unusual:
        role = unusual[0]
    elif "leader" in roles:
        role = "leader"
    else:
        role = "follower"
    count = roles.count(role)
    return role if count == len(roles) else f"{role}, {count} of {len(roles)}"


def _etcd_table(survey: Survey) -> OverviewTable:
    rows = []
    for name, server in survey.etcd.get("servers", {}).items():
        if "version" in server:
            role = "leader" if server["is_leader"] else "follower"
            rows.append((name, role, server["version"], format_size(server["size_bytes"])))
        else:
            rows.append((name, server.get("problem", "-"), "-", "-"))
    return OverviewTable("The log is in etcd", ("Server", "State", "Version", ">Size"), rows)


def _shards_table(surveys: Sequence[Survey]) -> OverviewTable:
    labels = ("Locks", "Keys", "Events", "State")
    columns = ("Shard", "Leader", ">Commit", *(f">{label}" for label in labels))
    rows = []
    for index, survey in enumerate(surveys):
        totals = _totals([survey])
        figures = [totals.get(label, "-") for label in labels]
        rows.append((str(index), survey.leader or "none", f"{survey.commit_index:,}", *figures))
    return OverviewTable("Shards", columns, rows)


def _log_table(surveys: Sequence[Survey]) -> OverviewTable:
    """Return the table of the members' most recent log messages, newest first."""
    messages = []
    for index, survey in enumerate(surveys):
        for name, status in survey.statuses.items():
            source = f"{name}, shard {index}" if len(surveys) > 1 else name
            for age_ms, text in status.get("recent_log", ()):
                messages.append((age_ms, source, text))
    messages.sort()
    rows = [(source, text, format_duration(age_ms)) for age_ms, source, text in messages[:RECENT_MAX]]
    return OverviewTable("Log of the members", ("Member", "Message", ">Age"), rows)


# --- consumer groups ----------------------------------------------------------------------------------------


def _needs_attention(group: GroupProgress) -> bool:
    return group.parked > 0 or group.lag.age_ms > GROUP_LAG_MS_MAX


def _urgency(group: GroupProgress) -> tuple[bool, int, str]:
    """Return a sort key that puts groups that need attention first, starting with the most parked events."""
    return not _needs_attention(group), -group.parked, group.name


def _format_parked(group: GroupProgress) -> str:
    return _format_count(group.parked, may_be_higher=group.parked == PARKED_COUNTED_MAX)


def _consumer_groups_table(groups: Sequence[GroupProgress]) -> OverviewTable:
    rows = [
        (
            group.name,
            str(group.workers),
            _format_parked(group),
            f"{group.lag.events:,}",
            format_duration(group.lag.age_ms) if group.lag.events else "-",
        )
        for group in groups[:ROWS_MAX]
    ]
    columns = ("Name", ">Workers", ">Parked", ">Lag", ">Behind by")
    is_problem = any(map(_needs_attention, groups))
    return OverviewTable("Consumer groups", columns, rows, has_more=len(groups) > ROWS_MAX, is_problem=is_problem)


def _group_problems(group: GroupProgress, shard_count: int) -> Iterator[str]:
    subject = f"consumer group {group.name!r}"
    if group.parked:
        events = "1 parked event" if group.parked == 1 else f"{_format_parked(group)} parked events"
        if shard_count == 1:
            command = f"coordlib maps list coordlib.parked --prefix {shlex.quote(prefix_of(group.name))}"
        else:
            command = "ConsumerGroup.parked()"  # `maps list` reads only one shard, which may not be that of the group
        yield f"{subject} has {events}: `{command}` shows the errors"
    if group.lag.age_ms > GROUP_LAG_MS_MAX:
        advice = "" if group.workers else ", and has no worker. Start one, or see `Admin.delete_consumer_group`"
        yield f"{subject} is {format_duration(group.lag.age_ms)} behind{advice}"


# --- from the replicated state ------------------------------------------------------------------------------


def _merge_shard_tables(tables_by_shard: Mapping[int, Sequence[OverviewTable]]) -> Iterator[OverviewTable]:
    """Merge the corresponding tables of all shards, adding a column with the shard number."""
    for tables in zip(*tables_by_shard.values(), strict=True):  # one table of the same kind from each shard
        first = tables[0]
        rows_by_shard = []
        for shard, table in zip(tables_by_shard, tables, strict=True):
            rows_by_shard.append([(*row, str(shard)) for row in table.rows])

        # Unless the rows are sorted below, interleaving them keeps each shard's newest events near the top.
        rows = _interleave(rows_by_shard)
        ranks = _interleave(table.ranks for table in tables)
        if ranks:
            rows = [row for _rank, row in sorted(zip(ranks, rows, strict=True))]
        elif first.columns[0] == "Name":
            rows.sort()
        has_more = len(rows) > ROWS_MAX or any(table.has_more for table in tables)
        yield replace(first, columns=(*first.columns, ">Shard"), rows=rows[:ROWS_MAX], has_more=has_more)


def _interleave(sequences: Iterable[Sequence[T]]) -> list[T]:
    """Return the first item of each sequence, then the second item of each, and so on."""
    items: list[T] = []
    for layer in zip_longest(*sequences):
        items += [item for item in layer if item is not None]  # `zip_longest` pads the shorter sequences with None
    return items


class _ShardReader:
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

        A *branch* is a transaction's work in one database or service. Recent transactions are omitted, because their
        branches normally take a moment to finish.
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
                    rows.append((name, kind, f"{_format_count(count, may_be_higher=may_be_higher)} {label}"))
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


def _format_count(count: int, *, may_be_higher: bool) -> str:
    return f"{count:,}+" if may_be_higher else f"{count:,}"


def _format_owners(names: list[str], count: int) -> str:
    """Describe `count` holders or waiters of a lock. `names` has the first ones, as far as they are known."""
    if not names:
        return str(count) if count else "-"
    text = ", ".join(names[:OWNERS_NAMED])
    if count > OWNERS_NAMED:
        text += f" and {count - OWNERS_NAMED:,} more"
    return text
