"""
Quorum arithmetic, as pure functions of a `Configuration`. This module is independent of roles, logs and messages.

A quorum is normally a majority of the configuration's `voters`. Its `learners` receive the log, but do not count. While
the voters are being changed, the group is in *joint consensus* (Thesis §4.3), and `outgoing` holds the old voters. A
quorum then needs a majority of the new voters and, counted separately, a majority of the old ones.

A configuration without voters has no quorum, so nothing commits and no candidate wins.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum

from coordlib.raft.messages import Configuration

__all__ = ["VoteResult", "is_alone", "is_voter", "members", "value_reached", "vote_result"]


class VoteResult(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"  # so many voters have refused that the remaining ones cannot form a quorum


def value_reached(values: Sequence[int]) -> int:
    """Return the highest value that a majority of `values` has reached, or 0 if `values` is empty."""
    count = len(values)
    if not count:
        return 0
    # In ascending order, the last `count // 2 + 1` values form a majority, and all of them are at least the first one.
    return sorted(values)[(count - 1) >> 1]


def _majority_result(names: Sequence[str], votes: Mapping[str, bool]) -> VoteResult:
    granted = refused = 0
    for name in names:
        vote = votes.get(name)
        if vote is True:
            granted += 1
        elif vote is False:
            refused += 1
    quorum = len(names) // 2 + 1
    if granted >= quorum:
        return VoteResult.WON
    if len(names) - refused < quorum:
        return VoteResult.LOST
    return VoteResult.PENDING


def vote_result(configuration: Configuration, votes: Mapping[str, bool]) -> VoteResult:
    """Return the outcome of an election, given `votes` (True means granted). Votes from non-voters are ignored."""
    result = _majority_result(configuration.voters, votes)
    if not configuration.outgoing or result is VoteResult.LOST:
        return result
    outgoing = _majority_result(configuration.outgoing, votes)
    if outgoing is VoteResult.LOST:
        return outgoing
    if result is outgoing:  # both majorities are won, or both are pending
        return result
    return VoteResult.PENDING


def is_voter(configuration: Configuration, node_id: str) -> bool:
    return node_id in configuration.voters or node_id in configuration.outgoing


def is_alone(configuration: Configuration, node_id: str) -> bool:
    """Return True if `node_id` is the only voter, and so forms a quorum on its own."""
    return configuration.voters == (node_id,) and not configuration.outgoing


def members(configuration: Configuration) -> list[str]:
    """Return the sorted names of all nodes that receive the log, including learners."""
    return sorted({*configuration.voters, *configuration.learners, *configuration.outgoing})
