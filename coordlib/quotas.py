"""
The messages about limits, so that all the code that enforces a limit reports it in the same words.

A *quota* is a limit that all users of a cluster share, such as the number of maps. A request that would exceed one gets
the error `exceeded`, and may succeed once there is room. `warnings_of` reports the quotas that are nearly used up. An
argument that is over a limit on its own, such as a name that is too long, gets the error `too_large` instead.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, TypeAlias

from coordlib.errors import QuotaExceeded, UsageError

__all__ = [
    "DISK_REMEDY",
    "MEMORY_LIMIT_NAME",
    "REMEDIES",
    "Quotas",
    "exceeded",
    "too_large",
    "warnings_of",
    "with_current_commands",
]

Quotas: TypeAlias = dict[str, tuple[int, int]]
"""Maps the name of each limit to its current usage and its maximum."""

WARNING_SHARE: Final = 0.8
"""The fraction of a limit above which `warnings_of` reports it."""

DISK_REMEDY: Final = "drop old events with `keep_events`, or free space on the volume of data_dir"
"""Advice for a member whose disk is filling up."""

MEMORY_LIMIT_NAME: Final = "memory_room_bytes"
"""The name of the quota for the state that fits into the memory of every member."""

REMEDIES: Final = {
    MEMORY_LIMIT_NAME: "give the smallest member more memory, or delete keys (`coordlib maps list` shows the sizes)",
    "state_size_bytes_max": "delete keys (`coordlib map ls` shows the sizes), counters or streams",
    "maps_max": "clear maps that are no longer needed (`coordlib map ls` shows them)",
    "counters_max": "set counters that are no longer needed to 0",
    "sessions_max": "close cluster objects that are no longer needed",
    "acquisitions_max": "release locks (`coordlib locks` shows them)",
    "services_max": "stop hosts of services that are no longer needed",
    "id_generators_max": "reuse existing generator names, because a name is never removed",
    "id_workers_max": "close cluster objects that generate ids, so that their workers can be reused",
    "tx_outcomes_max": "finish transactions (`coordlib tx in-doubt` shows them)",
    "etcd_events_limit": "drop old events with `keep_events()`, or raise this setting on all members",
    "eventual_maps_max": "use fewer eventual maps in this process, for example one with a prefix in its keys",
    "eventual_size_bytes_max": "delete keys of eventual maps",
    "eventual_total_bytes_max": "wait until deletions are forgotten, after three days, and give new keys a ttl",
}
"""
Advice on how to make room, by the name of the quota. The limits that are not listed apply to a single value, request or
session, or make room automatically by evicting the oldest data.

These texts are stored on disk, because they appear in error replies that the replicated state keeps. They must never
change, although some name commands that no longer exist. Use `with_current_commands` before you show one.
"""

_RENAMED_COMMANDS: Final = {"`coordlib map ls`": "`coordlib maps list`", "`coordlib locks`": "`coordlib locks list`"}


def with_current_commands(text: str) -> str:
    """Return a text that contains one of the `REMEDIES`, with the current names of the commands that it recommends."""
    for old, new in _RENAMED_COMMANDS.items():
        text = text.replace(old, new)
    return text


def exceeded(limit: str, maximum: int, wanted: int) -> QuotaExceeded:
    """Return the error for a request that needs `wanted` units of the shared limit `limit`, which is only `maximum`."""
    remedy = f". To continue, {REMEDIES[limit]}" if limit in REMEDIES else ""
    return QuotaExceeded(
        f"{limit} is {maximum}, this needs {wanted}; deletes and releases still work{remedy}",
        limit=limit,
        maximum=maximum,
        wanted=wanted,
    )


def too_large(what: str, limit: str, maximum: int, wanted: int) -> UsageError:
    """Return the error for an argument that exceeds a limit on its own, so that no retry can succeed."""
    return UsageError(
        f"{what} is too large: {limit} is {maximum}, and it needs at least {wanted}. Nothing was changed",
        limit=limit,
        maximum=maximum,
        wanted=wanted,
    )


def warnings_of(quotas: Mapping[str, Sequence[int]]) -> dict[str, str]:
    """
    Return a warning message for each limit that is nearly reached, keyed by the name of the limit.

    `quotas` maps the name of each limit to its current usage and its maximum.
    """
    warnings = {}
    for limit, (used, maximum) in quotas.items():
        if maximum > 0 and used > WARNING_SHARE * maximum:
            remedy = REMEDIES.get(limit, "make room")
            warnings[limit] = with_current_commands(
                f"{100 * used // maximum} % of {limit} ({maximum:,}) are used. At the limit, calls raise "
                f"QuotaExceeded: {remedy}"
            )
    return warnings
