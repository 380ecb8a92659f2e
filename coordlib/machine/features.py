"""The commands, conditions and writes that a member knows. Members of different versions compare them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from coordlib.machine.commands import COMMANDS, CONDITIONS, WRITES, decode_command
from coordlib.machine.limits import Limits

__all__ = ["Feature", "known_features", "needed_features"]


class Feature(NamedTuple):
    """Something that a log entry can use."""

    sort: int  # 0: a command, 1: a condition of transactions, 2: a write of transactions
    number: int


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
    return frozenset(Feature(sort, number) for sort, of_sort in enumerate(numbers) for number in of_sort)
