"""
The content of the status page and of `coordlib status --watch`, formatted for display.

`take_overview` gathers everything about a cluster's shards into an `Overview`, from three sources:

* The members' statuses give the cluster's health and the figures of each member. A `Survey` holds the statuses for one
  shard, and its `newest` is the most up to date of them.
* Queries of the replicated state give the tables of locks, maps and so on. See `overview_state`.
* The caller's `read_groups` function gives the progress of the consumer groups. See `overview_consumers`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from coordlib.errors import CoordError
from coordlib.escaping import printable
from coordlib.monitoring.consumers import ReadGroups
from coordlib.monitoring.health import (
    Survey,
    by_shard,
    format_duration,
    format_size,
    headline_of,
    problems_of,
)
from coordlib.monitoring.observer import MonitoringClient
from coordlib.monitoring.overview_consumers import consumer_groups_table, group_problems, urgency_order
from coordlib.monitoring.overview_state import ShardReader
from coordlib.monitoring.overview_table import RECENT_MAX, ROWS_MAX, OverviewTable, merge_shard_tables

__all__ = ["MemberOverview", "Overview", "take_overview"]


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
    # A table without rows is shown only if it has a text for that case, which is `table.empty`.
    shown_tables = [table for table in tables if table.rows or table.empty]
    return Overview(
        cluster=surveys[0].cluster,
        health=_health(surveys, problems),
        headline=headline_of(surveys),
        problems=[printable(text) for text in problems],
        commit_index=sum(survey.commit_index for survey in surveys),
        rates=surveys[0].rates,
        totals=_totals(surveys),
        members=_member_overviews(surveys),
        tables=[_for_display(table) for table in shown_tables],
    )


def _read_state(
    observer: MonitoringClient, surveys: Sequence[Survey], read_groups: ReadGroups, prefix: str
) -> tuple[list[OverviewTable], list[str]]:
    """Query the replicated state of all shards. Return its tables, and the problems that were found on the way."""
    tables_by_shard: dict[int, list[OverviewTable]] = {}
    readers: list[ShardReader] = []  # only of the shards that could be read
    failures: list[list[str]] = [[] for _ in surveys]
    for index, survey in enumerate(surveys):
        if not survey.newest.get("is_formed"):
            continue  # no member of this shard has answered, or the members have not created the cluster yet
        leader_answers = survey.leader in survey.statuses
        reader = ShardReader(observer.shards[index], prefix.encode(), may_be_stale=not leader_answers)
        try:
            tables_by_shard[index] = reader.tables()
            readers.append(reader)
        except CoordError as error:
            failures[index].append(f"the replicated state cannot be read now: {error.message}")
    problems = by_shard(failures)

    if len(surveys) == 1:
        tables = tables_by_shard.get(0, [])
    else:
        tables = [_shards_table(surveys), *merge_shard_tables(tables_by_shard)]

    # The consumer groups are shown only if every shard could be read, because a group's events may be on any of them.
    if len(readers) < len(surveys):
        return tables, problems
    group_tables, consumer_problems = _read_consumer_groups(readers, read_groups, prefix)
    return [*group_tables, *tables], [*problems, *consumer_problems]


def _read_consumer_groups(
    readers: Sequence[ShardReader], read_groups: ReadGroups, prefix: str
) -> tuple[list[OverviewTable], list[str]]:
    """Return the table of the consumer groups, if they can be read, and the problems of the most urgent groups."""
    try:
        groups = sorted(read_groups([reader.ask for reader in readers]), key=urgency_order)
    except CoordError as error:
        return [], [f"the consumer groups cannot be read now: {error.message}"]
    most_urgent = groups[:ROWS_MAX]
    problems: list[str] = []
    for group in most_urgent:
        problems += group_problems(group)
    matching = [group for group in groups if group.name.startswith(prefix)]
    return [consumer_groups_table(matching)], problems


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


def _member_overviews(surveys: Sequence[Survey]) -> list[MemberOverview]:
    endpoints: dict[str, str] = {}
    # A member has an endpoint in each shard. Going backwards lets the first shard's endpoint overwrite the others.
    for survey in reversed(surveys):
        endpoints.update(survey.endpoints)
    return [_member_overview(surveys, name, endpoint) for name, endpoint in sorted(endpoints.items())]


def _member_overview(surveys: Sequence[Survey], name: str, endpoint: str) -> MemberOverview:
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
    """Return the table of the etcd servers. As in every table, ">" before a title aligns the column to the right."""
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
