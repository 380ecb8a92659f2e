"""Feature sets, which let members that run different versions check that they can all apply a command."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from coordlib.machine.commands import COMMANDS, CONDITIONS, WRITES, decode_command
from coordlib.machine.limits import Limits

__all__ = ["Feature", "known_features", "needed_features"]


class Feature(NamedTuple):
    """A command, transaction condition or transaction write that a log entry can use."""

    sort: int  # 0 for a command, 1 for a condition, 2 for a write
    number: int


def known_features() -> frozenset[Feature]:
    """Return all the features that this version of coordlib can apply."""
    return _features(COMMANDS, CONDITIONS, WRITES)


def needed_features(command: bytes, limits: Limits) -> frozenset[Feature]:
    """Return the features that a member must support in order to apply `command`, which must be valid."""
    declared, args, _ = decode_command(command, limits)
    if declared.name != "Transactions.decide":
        return _features([declared.number], (), ())
    *_, conditions, writes, otherwise = args
    return _features(
        [declared.number], [part[0] for part in conditions], [part[0] for part in writes + (otherwise or [])]
    )


def _features(*numbers: Iterable[int]) -> frozenset[Feature]:
    return frozenset(Feature(sort, number) for sort, of_sort in enumerate(numbers) for number in of_sort)
