"""What the first version of coordlib knows. Its members run beside newer ones during an upgrade.

Invariant: log and snapshots have nothing that a member of the first version cannot read, until a newer feature is used.

Disk: the constants never change.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, TypeAlias

from coordlib.machine.commands import COMMANDS, CONDITIONS, WRITES, decode_command
from coordlib.machine.kind import Kind
from coordlib.machine.limits import Limits

__all__ = ["FIRST_FEATURES", "Feature", "known_features", "needed_features", "saved_fields", "saved_limits"]

Feature: TypeAlias = tuple[int, int]
"""0 for a command, 1 for a condition, or 2 for a write of transactions; and its number."""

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


def known_features() -> frozenset[Feature]:
    """Everything that this version can apply."""
    return _features(COMMANDS, CONDITIONS, WRITES)


def needed_features(command: bytes, limits: Limits) -> frozenset[Feature]:
    """What a member must know to apply a valid command."""
    declared, args, _ = decode_command(command, limits)
    if declared.name != "Transactions.decide":
        return _features([declared.number], (), ())
    *_, conditions, writes, otherwise = args
    return _features(
        [declared.number], [part[0] for part in conditions], [part[0] for part in writes + (otherwise or [])]
    )


def _features(*numbers: Iterable[int]) -> frozenset[Feature]:
    return frozenset((sort, number) for sort, of_sort in enumerate(numbers) for number in of_sort)


FIRST_FEATURES: Final = _features(
    (
        1,
        2,
        3,
        4,
        8,
        9,
        16,
        17,
        18,
        *range(32, 45),
        *range(48, 52),
        *range(64, 69),
        72,
        73,
        80,
        81,
        88,
        89,
        90,
    ),
    (0, 1, 2, 3, 8),
    (0, 1, 2, 3, 4, 8),
)
