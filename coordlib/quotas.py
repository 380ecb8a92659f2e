"""What all users of a cluster share and can fill up: when to warn, and how to make room. The limits are enforced elsewhere."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, TypeAlias

from coordlib.errors import QuotaExceeded, UsageError

__all__ = ["DISK_REMEDY", "REMEDIES", "Quotas", "exceeded", "too_large", "warnings_of"]

Quotas: TypeAlias = dict[str, tuple[int, int]]
"""The name of a limit -> how much of it is used, and its value."""

WARNING_SHARE: Final = 0.8

DISK_REMEDY: Final = "drop old events with `keep_events`, or free space on the volume of data_dir"

REMEDIES: Final = {
    "state_size_bytes_max": "delete keys (`coordlib map ls` shows the sizes), counters or streams",
    "maps_max": "clear maps that are no longer needed (`coordlib map ls` shows them)",
    "counters_max": "set counters that are no longer needed to 0",
    "sessions_max": "close handles that are no longer needed",
    "acquisitions_max": "release locks (`coordlib locks` shows them)",
    "services_max": "stop hosts of services that are no longer needed",
    "id_generators_max": "use the names of ids that exist, because a name is never forgotten",
    "id_workers_max": "close handles that mint ids, so that their workers are used again",
    "tx_outcomes_max": "finish transactions (`coordlib tx in-doubt` shows them)",
    "eventual_maps_max": "use fewer eventual maps in this process, for example one with a prefix in its keys",
    "eventual_size_bytes_max": "delete keys of eventual maps",
    "eventual_total_bytes_max": "wait until deletions are forgotten, after three days, and give new keys a ttl",
}
"""
Every shared limit. The others bound one value, one request or one session, or the oldest data gives way.

Disk: the texts are in errors, which the state keeps as replies.
"""


def exceeded(limit: str, maximum: int, wanted: int) -> QuotaExceeded:
    """The error that names the limit, its value and the value that was needed."""
    remedy = f". To go on, {REMEDIES[limit]}" if limit in REMEDIES else ""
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
    """A text for each limit that is nearly reached."""
    return {
        limit: (
            f"{100 * used // maximum} % of {limit} ({maximum:,}) are used. At the limit, calls raise QuotaExceeded: "
            f"{REMEDIES.get(limit, 'make room')}"
        )
        for limit, (used, maximum) in quotas.items()
        if used > WARNING_SHARE * maximum > 0
    }
