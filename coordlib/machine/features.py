"""
Feature sets, which let members that run different versions check that they can all apply a command.

A *feature* is a command, or one of the conditions and writes of which a transaction's command is made up. Each has a
number (see `coordlib.machine.commands`), and a new version of coordlib may add more.

A member stops if its log contains a command that it does not know. So each member announces its `known_features`, and
the leader compares them with the `needed_features` of a command before it appends that command.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from coordlib.machine.commands import COMMANDS, CONDITIONS, WRITES, Part, decode_command
from coordlib.machine.limits import Limits

__all__ = ["Feature", "known_features", "needed_features"]

# The values of `Feature.sort`. Members send them to each other, so they must not change. A member's profile
# also uses 3, for its memory limit, and 4, for what it supports outside the log.
_COMMAND: Final = 0
_CONDITION: Final = 1
_WRITE: Final = 2


class Feature(NamedTuple):
    """A command, transaction condition or transaction write that a log entry can use."""

    sort: int  # which sort of feature this is: `_COMMAND`, `_CONDITION` or `_WRITE`
    number: int  # unique only among the features of the same sort


def known_features() -> frozenset[Feature]:
    """Return all the features that this version of coordlib can apply."""
    return _features(COMMANDS, CONDITIONS, WRITES)


def needed_features(command: bytes, limits: Limits) -> frozenset[Feature]:
    """Return the features that a member must support in order to apply `command`, which must be valid."""
    declared, args, _guard = decode_command(command, limits)
    if declared.name != "Transactions.decide":  # the only command that contains conditions and writes
        return _features([declared.number], conditions=(), writes=())
    # These are the last three parameters of `decide`. `otherwise` holds the writes for a failed condition, or None.
    *_, conditions, writes, otherwise = args
    all_writes = writes + (otherwise or [])
    return _features([declared.number], _numbers_of(conditions), _numbers_of(all_writes))


def _numbers_of(parts: Iterable[Part]) -> list[int]:
    """Return the number of each condition or write, which is encoded as `[number, *arguments]`."""
    return [part[0] for part in parts]


def _features(commands: Iterable[int], conditions: Iterable[int], writes: Iterable[int]) -> frozenset[Feature]:
    features = [Feature(_COMMAND, number) for number in commands]
    features += [Feature(_CONDITION, number) for number in conditions]
    features += [Feature(_WRITE, number) for number in writes]
    return frozenset(features)
