"""
The content of the status page and of `coordlib status --watch`, formatted for display.

Both render whatever tables they are given. To show a new kind of state, add a method to `_Tables` and list it in
`_Tables.all`.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice, zip_longest
from typing import Any, Final

from coordlib.errors import CoordError
from coordlib.escaping import printable
from coordlib.key_prefixes import prefix_of, split_key
from coordlib.machine.commands import UINT_MAX
from coordlib.machine.locks import ContenderRow, Locks
from coordlib.machine.maps import MapRow, Maps, ScanPage
from coordlib.machine.services import ServiceRow, Services
from coordlib.machine.streams import EventScan, StoredEvent, StreamRow, Streams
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
from coordlib.node.client.lock_listing import contention_order, name_before, summaries_gen
from coordlib.node.loop import wall_ms
from coordlib.operations.request import run
from coordlib.txn.gtid import mint_ms_of, text_of

__all__ = ["MemberOverview", "Overview", "OverviewTable", "take_overview"]

ROWS_MAX: Final = 50
RECENT_MAX: Final = 20
OWNERS_NAMED: Final = 3
LOCK_PAGES_MAX: Final = 10  # per shard; see `summaries_gen`
GROUP_LAG_MS_MAX: Final = 300_000  # as in docs/operate/alerts.yml
_FOLDERS: Final = {"group": "joined", "barrier": "waiting", "latch": "done"}  # what their items stand for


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
        ranks: The sort key of each row, if the rows of several shards are not to be merged by name.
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
    name: str
    role: str
    endpoint: str
    facts: dict[str, str] = field(default_factory=dict)
    disk_used: float | None = None  # 0 to 1


@dataclass(frozen=True, slots=True)
class Overview:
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
    found: dict[int, list[OverviewTable]] = {}
    readers: list[_Tables] = []
    failures: list[list[str]] = [[] for _ in surveys]
    for index, survey in enumerate(surveys):
        if survey.newest.get("is_formed"):
            is_stale = survey.leader not in survey.statuses
            reader = _Tables(observer.shards[index], prefix.encode(), may_be_stale=is_stale)
            try:
                found[index] = reader.all()
                readers.append(reader)
            except CoordError as error:
                failures[index].append(f"the replicated state cannot be read now: {error.message}")
    tables = found.get(0, []) if len(surveys) == 1 else [_shards(surveys), *_merge_shard_tables(found)]
    problems = [*problems_of(surveys), *by_shard(failures)]
    if len(readers) == len(surveys):  # the events of a group may be on any shard
        try:
            groups = sorted(read_groups([reader.ask for reader in readers]), key=_urgency)
        except CoordError as error:
            problems.append(f"the consumer groups cannot be read now: {error.message}")
        else:
            tables.insert(0, _consumer_groups([group for group in groups if group.name.startswith(prefix)]))
            problems += [text for group in groups[:ROWS_MAX] for text in _group_problems(group, len(surveys))]
    tables = [table for table in (_etcd(surveys[0]), *tables, _log(surveys)) if table.rows or table.empty]
    has_leaders = all(survey.leader for survey in surveys)
    endpoints = {name: where for survey in reversed(surveys) for name, where in survey.endpoints.items()}
    return Overview(
        cluster=surveys[0].cluster,
        health="unavailable" if not has_leaders else "degraded" if problems else "healthy",
        headline=headline_of(surveys),
        problems=[printable(text) for text in problems],
        commit_index=sum(survey.commit_index for survey in surveys),
        rates=surveys[0].rates,
        totals=_totals(surveys),
        members=[_member(surveys, name, endpoint) for name, endpoint in sorted(endpoints.items())],
        tables=[replace(table, rows=[tuple(map(printable, row)) for row in table.rows], ranks=()) for table in tables],
    )


def _totals(surveys: Sequence[Survey]) -> dict[str, str]:
    state: Counter[str] = Counter()
    for survey in surveys:
        state.update(survey.newest.get("state", {}))
    counts = {name.capitalize(): f"{state[name]:,}" for name in ("sessions", "locks", "keys", "events")}
    return {**counts, "State": format_size(state["state_bytes"])} if state else {}


def _member(surveys: Sequence[Survey], name: str, endpoint: str) -> MemberOverview:
    """Return the overview of the member `name`, with its figures summed over all shards."""
    statuses = [survey.statuses.get(name, {}) for survey in surveys]
    disks = [status["disk"] for status in statuses if "disk" in status]
    facts = dict.fromkeys(("Applied", "Lag", "Mean write", "Disk free"), "-")
    disk_used = None
    if all("applied_index" in status for status in statuses):
        facts["Applied"] = f"{sum(status['applied_index'] for status in statuses):,}"
        facts["Lag"] = f"{sum(survey.lag(name) for survey in surveys):,}"
    if write_count := sum(sum(disk.get("writes", ())) for disk in disks):
        facts["Mean write"] = f"{sum(disk['writes_ms'] for disk in disks) / write_count:.1f} ms"
    if disks and disks[0].get("size_bytes"):
        facts["Disk free"] = format_size(disks[0]["free_bytes"])
        disk_used = 1 - disks[0]["free_bytes"] / disks[0]["size_bytes"]
    if surveys[0].etcd:
        del facts["Mean write"], facts["Disk free"]
    if (etcd := statuses[0].get("etcd")) and etcd["requests"]:
        facts["Mean etcd request"] = f"{etcd['requests_ms'] / etcd['requests']:.1f} ms"
        facts["Failed requests"] = f"{etcd['failures']:,}"
    roles = [survey.role(name) for survey in surveys]
    role = min(roles, key=lambda role: (role == "follower", role == "leader"))  # the most unusual role
    if roles.count(role) < len(roles):
        role = f"{role}, {roles.count(role)} of {len(roles)}"
    return MemberOverview(name, role, printable(endpoint), facts, disk_used)


def _etcd(survey: Survey) -> OverviewTable:
    rows = [
        (name, "leader" if server["is_leader"] else "follower", server["version"], format_size(server["size_bytes"]))
        if "version" in server
        else (name, server.get("problem", "-"), "-", "-")
        for name, server in survey.etcd.get("servers", {}).items()
    ]
    return OverviewTable("The log is in etcd", ("Server", "State", "Version", ">Size"), rows)


def _shards(surveys: Sequence[Survey]) -> OverviewTable:
    totals = ("Locks", "Keys", "Events", "State")
    rows = [
        (
            str(index),
            survey.leader or "none",
            f"{survey.commit_index:,}",
            *(_totals([survey]).get(name, "-") for name in totals),
        )
        for index, survey in enumerate(surveys)
    ]
    return OverviewTable("Shards", ("Shard", "Leader", ">Commit", *(f">{name}" for name in totals)), rows)


def _needs_attention(group: GroupProgress) -> bool:
    return group.parked > 0 or group.lag.age_ms > GROUP_LAG_MS_MAX


def _urgency(group: GroupProgress) -> tuple[bool, int, str]:
    return not _needs_attention(group), -group.parked, group.name


def _parked(group: GroupProgress) -> str:
    return f"{group.parked:,}{'+' if group.parked == PARKED_COUNTED_MAX else ''}"


def _consumer_groups(groups: Sequence[GroupProgress]) -> OverviewTable:
    rows = [
        (
            group.name,
            str(group.workers),
            _parked(group),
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
        events = "1 parked event" if group.parked == 1 else f"{_parked(group)} parked events"
        command = f"coordlib maps list coordlib.parked --prefix {shlex.quote(prefix_of(group.name))}"
        # The command reads only one shard, which may not be that of the group.
        yield f"{subject} has {events}: `{command if shard_count == 1 else 'ConsumerGroup.parked()'}` shows the errors"
    if group.lag.age_ms > GROUP_LAG_MS_MAX:
        advice = "" if group.workers else ", and has no worker. Start one, or see `Admin.delete_consumer_group`"
        yield f"{subject} is {format_duration(group.lag.age_ms)} behind{advice}"


def _merge_shard_tables(shards: Mapping[int, Sequence[OverviewTable]]) -> Iterator[OverviewTable]:
    """Merge the corresponding tables of all shards, adding a column with the shard number."""
    for tables in zip(*shards.values(), strict=True):
        first = tables[0]
        # Interleave the rows, so that each shard's newest events are near the top.
        layers = zip_longest(*(table.rows for table in tables))
        rows = [(*row, str(index)) for layer in layers for index, row in zip(shards, layer, strict=True) if row]
        if ranks := [rank for layer in zip_longest(*(table.ranks for table in tables)) for rank in layer if rank]:
            rows = [row for _, row in sorted(zip(ranks, rows, strict=True))]
        elif first.columns[0] == "Name":
            rows.sort()
        has_more = len(rows) > ROWS_MAX or any(table.has_more for table in tables)
        yield replace(first, columns=(*first.columns, ">Shard"), rows=rows[:ROWS_MAX], has_more=has_more)


def _log(surveys: Sequence[Survey]) -> OverviewTable:
    lines = [
        (age_ms, f"{name}, shard {index}" if len(surveys) > 1 else name, text)
        for index, survey in enumerate(surveys)
        for name, status in survey.statuses.items()
        for age_ms, text in status.get("recent_log", ())
    ]
    rows = [(name, text, format_duration(age_ms)) for age_ms, name, text in sorted(lines)[:RECENT_MAX]]
    return OverviewTable("Log of the members", ("Member", "Message", ">Age"), rows)


def _text(name: bytes) -> str:
    return name.decode("utf-8", "backslashreplace")


def _owners(first: list[str], count: int) -> str:
    if not first:
        return str(count or "-")
    others = f" and {count - OWNERS_NAMED:,} more" if count > OWNERS_NAMED else ""
    return ", ".join(first[:OWNERS_NAMED]) + others


class _Tables:
    """
    A builder for the overview tables of one shard.

    The number of queries and the size of their replies are bounded.
    """

    def __init__(self, observer: MonitoringClient, prefix: bytes, *, may_be_stale: bool) -> None:
        self._observer = observer
        self._prefix = prefix
        self._may_be_stale = may_be_stale

    def all(self) -> list[OverviewTable]:
        return [
            self._stuck_transactions(),
            self._locks(),
            self._maps(),
            self._streams(),
            self._events(),
            self._services(),
            self._groups(),
        ]

    def ask(self, body: bytes) -> Any:
        return self._observer.query([body], may_be_stale=self._may_be_stale)[0]

    def _named(self, listing: Any) -> tuple[list[Any], bool]:
        """Return the first rows of `listing` whose names start with the prefix, and whether there are more."""
        prefix = self._prefix.rstrip(b"\0")
        page, *_ = self.ask(listing.encode(name_before(prefix), ROWS_MAX + 1))
        rows = [row for row in page if row[0].startswith(prefix)]
        return rows[:ROWS_MAX], len(rows) > ROWS_MAX

    def _age(self, date_ms: int) -> str:
        return format_duration(max(0, wall_ms() - date_ms))

    def _locks(self) -> OverviewTable:
        ask_gen = partial(self._observer.ask_gen, may_be_stale=self._may_be_stale)
        locks = run(self._observer.driver, summaries_gen(ask_gen, self._prefix, LOCK_PAGES_MAX))
        shown = dict(islice(locks.items(), ROWS_MAX))
        replies = self._observer.query([Locks.contenders.encode(key) for key in shown], may_be_stale=self._may_be_stale)
        rows = []
        for lock, (contender_rows,) in zip(shown.values(), replies, strict=True):
            contenders = [ContenderRow.from_fields(row) for row in contender_rows]
            if not contenders or contenders[0].token != lock.token:  # the lock may have a new holder by now
                contenders = [ContenderRow(lock.owner, lock.state, lock.token, held_ms=0)]
            holders = []
            waiters = []
            for contender in contenders:
                if contender.state == "waiting":
                    waiters.append(contender.owner)
                elif contender.state == "holding":
                    holders.append(contender.owner)
                else:
                    holders.append(f"{contender.owner} ({contender.state})".lstrip())
            owners = _owners(holders, len(holders)), _owners(waiters, lock.waiters)
            rows.append((lock.name, *owners, str(lock.token), format_duration(int(1000 * lock.held_seconds))))
        columns = ("Name", "Holder", "Waiters", ">Token", ">Held")
        ranks = [contention_order(lock) for lock in shown.values()]
        return OverviewTable("Locks", columns, rows, "No lock is held.", len(locks) > ROWS_MAX, ranks=ranks)

    def _maps(self) -> OverviewTable:
        maps, has_more = self._named(Maps.listing)
        rows = [
            (_text(row.name), f"{row.key_count:,}", format_size(row.size_bytes), f"{row.revision:,}")
            for row in map(MapRow.from_fields, maps)
        ]
        return OverviewTable("Maps", ("Name", ">Keys", ">Size", ">Revision"), rows, "There are no maps.", has_more)

    def _streams(self) -> OverviewTable:
        listed, has_more = self._named(Streams.listing)
        streams = [StreamRow.from_fields(row) for row in listed]
        rows = [(_text(stream.name), f"{stream.version:,}", f"{stream.position:,}") for stream in streams]
        return OverviewTable("Streams", ("Name", ">Version", ">Position"), rows, "There are no streams.", has_more)

    def _events(self) -> OverviewTable:
        body = Streams.scan.encode(0, UINT_MAX, is_backward=True, category=None, types=(), count=RECENT_MAX)
        recent = EventScan(*self.ask(body))
        rows = [
            (_text(event.stream), event.type, f"{event.position:,}", self._age(event.time_ms))
            for event in map(StoredEvent.unpack, recent.events)
            if event.stream.startswith(self._prefix)
        ]
        return OverviewTable("Recent events", ("Stream", "Type", ">Position", ">Age"), rows)

    def _stuck_transactions(self) -> OverviewTable:
        """
        Return a table of the committed transactions that have had unfinished branches for too long.

        Recent transactions are omitted, because unfinished branches are normal under load.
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
        has_more = page.has_more and len(rows) == len(page.rows)
        return OverviewTable("Stuck transactions", columns, rows, has_more=has_more, is_problem=True)

    def _services(self) -> OverviewTable:
        page, has_more = self.ask(Services.listing.encode(limit=ROWS_MAX))
        hosts = [ServiceRow(*row) for row in page]
        rows = [(host.service, host.owner, self._age(host.since_ms)) for host in hosts]
        return OverviewTable("Services", ("Name", "Host", ">Age"), rows, has_more=has_more)

    def _groups(self) -> OverviewTable:
        """Return the table of groups, barriers and latches. Elections are listed with the locks instead."""
        rows = []
        has_more = False
        for kind, meaning in _FOLDERS.items():
            page = ScanPage(*self.ask(Maps.scan.encode(f"coordlib.{kind}".encode(), is_keys_only=True)))
            is_cut = page.has_more
            counts: Counter[str] = Counter()
            for key in page.flat:
                if found := split_key(key):
                    name, item = found
                    counts[name] += kind != "barrier" or item not in ("passed", "broken")
            for place, (name, count) in enumerate(counts.items(), start=1):
                if name.encode().startswith(self._prefix):
                    rows.append((name, kind, f"{count:,}{'+' if is_cut and place == len(counts) else ''} {meaning}"))
            has_more |= is_cut or len(rows) > ROWS_MAX
        return OverviewTable(
            "Groups, barriers and latches", ("Name", "Kind", ">State"), rows[:ROWS_MAX], has_more=has_more
        )
