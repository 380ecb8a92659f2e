"""
Decides which member should lead, and transfers the leadership to it.

Raft elects any member with a complete log, and that leader then hands over to a better member (Ongaro's dissertation,
§3.10). Nothing in this module therefore affects safety, and a cluster has a leader as long as it has a quorum. The
kernel calls `Leadership.review` once a second, `leave` when the member closes, and `transfer` for an operator. This
module performs no I/O.

Members are *ranked* by these criteria, the most important first:

1. Any priority above 0 beats priority 0. The priority is a setting of each member.
2. A *fit* member beats an unfit one. A member is unfit while it keeps stalling, loads a snapshot, or closes.
3. A higher priority beats a lower one.
4. If the cluster is split into shards, each shard prefers the members in a different order, so that the leaders are
   spread evenly (see `succession`).

A stall counts here only if it lasts at least the minimum election timeout. The node thread writes the log, applies it,
and sends heartbeats, so during a long stall, the other members elect a new leader anyway. After repeated shorter ones,
the leader declares itself unfit and hands over. If the others stall too, a change of leader would only add an outage,
so the leader stays, and the others lengthen their timeouts (see `raft.patience`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Final

from coordlib.config.model import Timing
from coordlib.errors import ConditionFailed
from coordlib.machine.commands import Reply
from coordlib.node.actions import Actions
from coordlib.node.member.profiles import Profiles, rank
from coordlib.node.ordered_log import Consensus
from coordlib.sharding import place_of

__all__ = ["Leadership", "succession"]

STALLS_MAX: Final = 3
STALLS_MS: Final = 30_000
"""A member that stalls `STALLS_MAX` times within this period is considered unfit to lead."""

RETRY_MS: Final = 10_000
"""How long a leader waits before it tries the same successor again. Writes are blocked during each attempt."""


def succession(voters: Iterable[str], shard: int, shards: int) -> list[str]:
    """
    Return the voters in order of preference for leading `shard`.

    Shards are assigned to the voters round-robin, and the shards of an unavailable voter are spread over the others in
    the same way. The number of shards per voter therefore differs by at most one, even while one voter is down, and a
    failure does not move the leaders of other shards.

    The order must not depend on which members are reachable. Members may disagree about that, and would then pass the
    leadership around endlessly.

    For example, with the voters a, b and c and six shards, shard 0 prefers [a, b, c] and shard 3 prefers [a, c, b]. If
    a fails, b and c each take one of its two shards.
    """
    names = sorted(voters)
    lap, place = divmod(shard, len(names))  # `lap` counts the earlier shards of the same voter
    preferred = names[place]
    # The fallbacks start with the voter that would get the next shard if there were one more, because that voter has
    # the fewest. Rotating them by `lap` gives each shard of the preferred voter a different first fallback.
    others = [name for name in _rotated(names, shards) if name != preferred]
    return [preferred, *_rotated(others, lap)]


def _rotated(names: list[str], steps: int) -> list[str]:
    """Return `names` rotated to the left by `steps`."""
    return [names[(place + steps) % len(names)] for place in range(len(names))]


class Leadership:
    """
    Judges this member's fitness to lead, and transfers the leadership when another member is better suited.

    Args:
        is_staying: Returns True if another member is connected and is not being removed.
    """

    def __init__(self, profiles: Profiles, is_staying: Callable[[str], bool], timing: Timing, out: Actions) -> None:
        self._profiles = profiles
        self._is_staying = is_staying
        self._stall_ms = timing.election_ms_min
        self._out = out
        self._shard, self._shards = place_of(out.group)
        self._stalls: list[int] = []  # the end times of the latest stalls
        self._stalling_until_ms: dict[str, int] = {}  # by peer: when its latest stall is forgotten
        self._retry_ms: dict[str, int] = {}  # by successor: when a transfer to it may be tried again
        self._committed = 0  # the commit index at the last review, which a successor must have reached

    def election_timeouts(self, draw: Callable[[int, int], int]) -> Callable[[int, int], int]:
        """
        Return the function that picks this member's election timeouts. `draw(low, high)` returns a random timeout.

        A member with priority 0 waits two extra timeouts, so that other members are normally elected first. It must
        still campaign eventually, because it may be the only surviving member that has all committed entries.
        """
        if self._profiles.own.priority:
            return draw
        return lambda low, high: 2 * high + draw(low, high)

    def was_late(self, late_ms: int, now: int) -> None:
        """Record that the node thread was blocked or paused for `late_ms`, which counts as a stall if long enough."""
        # A slow write is reported twice: when it ends, and when the next iteration of the node's loop starts late.
        # Two different stalls end at least `_stall_ms` apart, so a report that follows sooner is such a repetition.
        is_new = not self._stalls or now - self._stalls[-1] >= self._stall_ms
        if late_ms >= self._stall_ms and is_new:
            self._stalls = [*self._stalls, now][-STALLS_MAX:]

    def peer_was_late(self, name: str, late_ms: int, now: int) -> None:
        """Record that the member `name` has reported a delay of `late_ms`."""
        if late_ms >= self._stall_ms:
            self._stalling_until_ms[name] = now + STALLS_MS

    def review(self, raft: Consensus, now: int, *, is_loading: bool = False) -> None:
        """
        Reassess whether this member is fit to lead, and hand over the leadership if a better member is up to date.

        This is called once a second.
        """
        profiles = self._profiles
        is_fit = len(self._stalls) < STALLS_MAX or now - self._stalls[0] > STALLS_MS
        if profiles.own.is_fit and not is_fit:
            text = (
                f"this member stalled {STALLS_MAX} times for {self._stall_ms} ms or more, so any healthier member will "
                "lead for now. Check its disk, and the load of its process"
            )
            self._out.log(logging.WARNING, "leader.unfit", text)
        profiles.set_fit(is_fit and not is_loading)
        if not raft.is_transferring:
            self._yield_to_better_member(raft, now, is_fit=is_fit)
        self._committed = raft.commit_index

    def _yield_to_better_member(self, raft: Consensus, now: int, *, is_fit: bool) -> None:
        """If this member leads, start a transfer to the best successor that outranks it, if there is one."""
        for name in self._successors(raft):
            if not is_fit and now < self._stalling_until_ms.get(name, 0):
                continue  # the successor has stalled recently too, and may be about to declare itself unfit
            is_better = self._rank(raft, name) > self._rank(raft, raft.node_id)
            if is_better and now >= self._retry_ms.get(name, 0):
                self._retry_ms[name] = now + RETRY_MS
                self._begin(raft, name, "it is the better leader")
                return

    def leave(self, raft: Consensus) -> None:
        """
        Transfer the leadership to the best successor if this member is the leader.

        Called before shutdown or removal.
        """
        if raft.is_transferring:
            return
        successors = self._successors(raft)
        if successors:
            self._begin(raft, successors[0], "this member is leaving")

    def transfer(self, raft: Consensus, term: int, target: str) -> Reply:
        """
        Start transferring the leadership to `target`, or to the best successor if `target` is empty.

        Nothing happens unless the current term is `term`, so a request that is resent after the transfer has succeeded
        does not start another one. Return the term, the leader, and whether a transfer is in progress.

        Raises:
            ConditionFailed: The target cannot lead at the moment, or would hand the leadership back.
        """
        if self._shards > 1:
            raise ConditionFailed(
                "a cluster with shards spreads its leaders automatically, and would undo a transfer. "
                "Nothing was changed. Close a member to let it hand over all its shards, or start it "
                "with priority=0"
            )
        if term == raft.term and target != raft.node_id:
            successors = self._successors(raft)
            if not target and successors:
                target = successors[0]
            self._check_target(raft, target, successors)
            self._begin(raft, target, "a transfer was requested")
        return raft.term, raft.node_id, raft.is_transferring

    def _check_target(self, raft: Consensus, target: str, successors: list[str]) -> None:
        """Raise ConditionFailed unless `target` can take over the leadership, and would keep it."""
        if target not in successors:
            subject = repr(target) if target else "another member"
            choices = ", ".join(successors) or "none"
            raise ConditionFailed(
                f"{subject} cannot take over, and {raft.node_id!r} still leads. A successor must be a voter, "
                f"connected, and up to date. These are: {choices}"
            )
        # A target that ranks below this member or the best successor would hand over again at its next `review`.
        profiles = self._profiles
        best_rank = max(rank(profiles.own), rank(profiles.of(successors[0])))
        if rank(profiles.of(target)) < best_rank:
            raise ConditionFailed(
                f"{target!r} has a lower priority than another member, or stalls, so it would not keep "
                f"the leadership. {raft.node_id!r} still leads. Change the priorities, or close the "
                "leader: it then hands over"
            )

    def _successors(self, raft: Consensus) -> list[str]:
        """
        Return the other voters that could take over from this leader immediately, best first.

        Of two voters with the same rank, the one with the longer log is better. On a follower, the list is empty.
        """
        ranks = {
            name: (self._rank(raft, name), last_index)
            for name, last_index in raft.successors(self._committed).items()
            if self._is_staying(name)
        }
        return sorted(ranks, key=ranks.__getitem__, reverse=True)

    def _rank(self, raft: Consensus, name: str) -> tuple[tuple[bool, bool, int], int]:
        """
        Return a sort key that is higher the better suited the member `name` is to lead.

        Members with equal priority and fitness are ranked by the shard's order of preference (see `succession`).
        """
        profile = self._profiles.own if name == raft.node_id else self._profiles.of(name)
        if self._shards == 1 or not raft.voters:
            return rank(profile), 0
        order = succession(raft.voters, self._shard, self._shards)
        preference = len(order) - order.index(name) if name in order else 0
        return rank(profile), preference

    def _begin(self, raft: Consensus, name: str, reason: str) -> None:
        raft.transfer_leadership(name)
        self._out.log(logging.INFO, "leader.transfer", f"handing the leadership to {name!r}: {reason}", peer=name)
