"""
Which member should lead: priorities, members that stall, shards, and transfers that an operator asks for. Sans-I/O.

Raft elects any member with a complete log. That leader then hands over to a better member (Thesis §3.10). So nothing here
affects safety, and a cluster has a leader as long as it has a quorum.

One thread writes the log, applies it, and sends heartbeats. If the disk or an entry blocks it, the heartbeats end, and the
others elect a new leader. Shorter stalls let heartbeats through: then the member calls itself unfit, and hands over.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Final

from coordlib.config import Timing
from coordlib.errors import ConditionFailed
from coordlib.machine.commands import Reply
from coordlib.node.common.effects import Effects
from coordlib.node.common.ordered_log import Consensus
from coordlib.node.member.profiles import Profiles, rank
from coordlib.sharding import place_of

__all__ = ["Leadership", "succession"]

STALLS_MAX: Final = 3
STALLS_MS: Final = 30_000
"""A member is unfit while it has had `STALLS_MAX` stalls within this time. A single one is no reason for an election."""

RETRY_MS: Final = 10_000
"""A leader waits so long before it tries the same successor again. Writes wait during each attempt."""


def succession(voters: Iterable[str], shard: int, shards: int) -> list[str]:
    """
    The voters in the order in which they should lead a shard.

    The shards are dealt to the voters like cards. The deal then goes on with the shards of a missing voter. So the shares
    differ by one at most, also without any one voter, and a failure moves no other leader.

    Invariant: the order does not depend on who is reachable. Members may disagree on that, and would hand over in a circle.
    """
    names = sorted(voters)
    turn, place = divmod(shard, len(names))
    others = [name for name in _rotated(names, shards) if name != names[place]]
    return [names[place], *_rotated(others, turn)]


def _rotated(names: list[str], steps: int) -> list[str]:
    return [names[(place + steps) % len(names)] for place in range(len(names))]


class Leadership:
    """
    See the module's docstring.

    Args:
        is_staying: Whether another member is connected, and is not being removed.
    """

    def __init__(
        self, profiles: Profiles, is_staying: Callable[[str], bool], timing: Timing, out: Effects
    ) -> None:
        self._profiles = profiles
        self._is_staying = is_staying
        self._stall_ms = timing.election_ms_min
        self._out = out
        self._shard, self._shards = place_of(out.group)
        self._stalls: list[int] = []  # when the latest ones ended
        self._retry_ms: dict[str, int] = {}  # by successor
        self._committed = 0  # at the last review. A successor must have this much

    def election_timeouts(self, draw: Callable[[int, int], int]) -> Callable[[int, int], int]:
        """
        Let a member with priority 0 wait until all others have had two elections.

        It must campaign in the end: it may be the only living member that has all committed entries.
        """
        return draw if self._profiles.own.priority else lambda low, high: 2 * high + draw(low, high)

    def was_late(self, late_ms: int, now: int) -> None:
        """Note that the node thread was blocked, or did not run."""
        if late_ms >= self._stall_ms:
            self._stalls = [*self._stalls, now][-STALLS_MAX:]

    def review(self, raft: Consensus, now: int) -> None:
        """Once a second: judge this member's fitness. If it leads, and a better member has caught up, hand over."""
        profiles = self._profiles
        is_fit = len(self._stalls) < STALLS_MAX or now - self._stalls[0] > STALLS_MS
        if profiles.own.is_fit and not is_fit:
            text = (
                f"this member stalled {STALLS_MAX} times for {self._stall_ms} ms or more, so it lets others lead for now. "
                "Check its disk, and the load of its process"
            )
            self._out.say(logging.WARNING, "leader.unfit", text)
        profiles.set_fit(is_fit)
        for name in () if raft.is_transferring else self._successors(raft):
            is_better = self._rank(raft, name) > self._rank(raft, raft.node_id)
            if is_better and now >= self._retry_ms.get(name, 0):
                self._retry_ms[name] = now + RETRY_MS
                self._begin(raft, name, "it is the better leader")
                break
        self._committed = raft.commit_index

    def leave(self, raft: Consensus) -> None:
        """This member is closing, or being removed. If it leads, hand over to the best successor."""
        if not raft.is_transferring and (successors := self._successors(raft)):
            self._begin(raft, successors[0], "this member is leaving")

    def transfer(self, raft: Consensus, term: int, target: str) -> Reply:
        """
        Begin to hand over to `target`, or to the best successor if it is "". Does nothing unless this is `term`.

        Reply: term, leader, is a transfer under way.

        Raises:
            ConditionFailed: The target cannot lead now, or would hand the leadership back.
        """
        if self._shards > 1:
            raise ConditionFailed(
                "a cluster with shards spreads its leaders by itself, and would undo a transfer. Nothing was changed. "
                "Close a member to let it hand over all its shards, or start it with priority=0"
            )
        if term == raft.term and target != raft.node_id:
            profiles, successors = self._profiles, self._successors(raft)
            target = target or next(iter(successors), "")
            if target not in successors:
                raise ConditionFailed(
                    f"{repr(target) if target else 'another member'} cannot take over, and {raft.node_id!r} still leads. A "
                    f"successor must be a voter, connected, and up to date. These are: {', '.join(successors) or 'none'}"
                )
            if rank(profiles.of(target)) < max(rank(profiles.own), rank(profiles.of(successors[0]))):
                raise ConditionFailed(
                    f"{target!r} has a lower priority than another member, or stalls, so it would not keep the leadership. "
                    f"{raft.node_id!r} still leads. Change the priorities, or close the leader: it then hands over"
                )
            self._begin(raft, target, "a transfer was requested")
        return raft.term, raft.node_id, raft.is_transferring

    def _successors(self, raft: Consensus) -> list[str]:
        """The other voters that could take over from this leader at once, the best one first."""
        ranks = {
            name: (self._rank(raft, name), last_index)
            for name, last_index in raft.successors(self._committed).items()
            if self._is_staying(name)
        }
        return sorted(ranks, key=ranks.__getitem__, reverse=True)

    def _rank(self, raft: Consensus, name: str) -> tuple[tuple[bool, bool, int], int]:
        """A member with a higher rank is the better leader. Between equal profiles, the shard's `succession` decides."""
        profile = self._profiles.own if name == raft.node_id else self._profiles.of(name)
        if self._shards == 1 or not raft.voters:
            return rank(profile), 0
        order = succession(raft.voters, self._shard, self._shards)
        return rank(profile), len(order) - order.index(name) if name in order else 0

    def _begin(self, raft: Consensus, name: str, reason: str) -> None:
        raft.transfer_leadership(name)
        self._out.say(
            logging.INFO, "leader.transfer", f"handing the leadership to {name!r}: {reason}", peer=name
        )
