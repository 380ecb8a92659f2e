"""
The part of the `overview` that shows the consumer groups, which process the events of streams.

A group needs an operator's attention if it lags far behind, or if it has parked events or held streams
(see `consumers`).
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import Final

from coordlib.monitoring.consumers import PARKED_COUNTED_MAX, GroupProgress
from coordlib.monitoring.health import (
    format_duration,
)
from coordlib.monitoring.overview_table import ROWS_MAX, OverviewTable, format_count

__all__ = ["consumer_groups_table", "group_problems", "urgency_order"]

GROUP_LAG_MS_MAX: Final = 300_000  # a consumer group that lags more is a problem, as in docs/operate/alerts.yml


def consumer_groups_table(groups: Sequence[GroupProgress]) -> OverviewTable:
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


def group_problems(group: GroupProgress) -> Iterator[str]:
    subject = f"consumer group {group.name!r}"
    set_aside = []
    if group.parked:
        set_aside.append("1 parked event" if group.parked == 1 else f"{_format_parked(group)} parked events")
    if group.held:
        set_aside.append("1 held stream" if group.held == 1 else f"{group.held:,} held streams")
    if set_aside:
        command = f"coordlib consumers parked {shlex.quote(group.name)}"
        yield f"{subject} has {' and '.join(set_aside)}: `{command}` shows why"
    if group.lag.age_ms > GROUP_LAG_MS_MAX:
        advice = "" if group.workers else ", and has no worker. Start one, or see `Admin.delete_consumer_group`"
        yield f"{subject} is {format_duration(group.lag.age_ms)} behind{advice}"


def urgency_order(group: GroupProgress) -> tuple[bool, int, str]:
    """Return a sort key that puts groups that need attention first, starting with the most parked events."""
    return not _needs_attention(group), -group.parked, group.name


def _needs_attention(group: GroupProgress) -> bool:
    return group.parked > 0 or group.held > 0 or group.lag.age_ms > GROUP_LAG_MS_MAX


def _format_parked(group: GroupProgress) -> str:
    return format_count(group.parked, may_be_higher=group.parked == PARKED_COUNTED_MAX)
