"""What the first version of coordlib knows. Its members run beside newer ones during an upgrade.

Invariant: log and snapshots have nothing that a member of the first version cannot read, until a newer feature is used.

Disk: the constants never change.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from coordlib.machine.kind import Kind
from coordlib.machine.limits import Limits

__all__ = ["saved_fields", "saved_limits"]

_FIRST_LIMITS_COUNT: Final = 33
_FIRST_FIELDS: Final[Mapping[str, tuple[str, ...]]] = {
    "Sessions": (),
    "Members": (),
    "Locks": ("epoch", "grants"),
    "Maps": ("revisions", "forgotten"),
    "IdWindows": ("ahead_ms", "fence", "floor_ms", "last_lease"),
    "Transactions": ("close_ms", "horizon_ms"),
    "Services": (),
    "Counters": (),
    "Streams": ("first", "next", "keep_events", "keep_ms", "step_ms", "swept", "times"),
}


def saved_limits(limits: Limits) -> list[int]:
    """The limits for a snapshot. Newer ones at the end are left out if they have their defaults."""
    values, defaults = list(limits), Limits()
    while len(values) > _FIRST_LIMITS_COUNT and values[-1] == defaults[len(values) - 1]:
        values.pop()
    return values


def saved_fields(kind: Kind, unused: Kind) -> dict[str, Any] | None:
    """
    The fields of a kind for a snapshot. Newer ones are left out if they are as in `unused`, a kind of a new cluster.

    None: the whole kind is newer and has nothing, so the snapshot leaves it out.
    """
    first = _FIRST_FIELDS.get(type(kind).__name__)
    fields = {
        name: getattr(kind, name)
        for name in kind.FIELDS
        if name in (first or ()) or getattr(kind, name) != getattr(unused, name)
    }
    is_unused = first is None and not fields and not any(kind.tables().values())
    return None if is_unused else fields
