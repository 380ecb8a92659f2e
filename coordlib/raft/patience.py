"""
The adaptive part of a node's timeouts, which keeps a group together while its disks are slow.

A member sends nothing while it waits for its disk, or works on a very large request. If a quorum stalls like that for
longer than an election timeout, fixed timeouts depose every leader, and end every election before its votes are
durable. Each node therefore remembers recent stalls, and waits for at least a small multiple of the longest one. This
minimum wait is its *patience*. In a healthy group, it is shorter than the configured timeouts, and has no effect.

`RawNode` records the stalls: its own, and those that other members report. Before `RawNode` or `LeaderState` acts on
a timeout, it asks the `for_*` method that matches what it is waiting for. The multiples are counted in *syncs*, which
are calls of fsync, on the assumption that each sync may take as long as the longest stall.

Invariant: patience only postpones campaigning, granting a pre-vote (the trial vote that precedes an election), stepping
down and abandoning a transfer of leadership. It changes neither the time for which a follower promises not to vote for
another candidate (see `election`) nor the leader's read lease, which relies on that promise. Reads therefore stay safe,
even though each member has different timeouts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final, NamedTuple

from coordlib.raft.config import RaftConfig

__all__ = ["Patience"]

SYNCS_IN_A_ROW: Final = 4
"""How many syncs a member may need without a break, when it finishes a snapshot or starts a new file."""

SYNCS_PER_ROUND: Final = 2
"""How many syncs to allow for one write to the log, including a margin."""

SYNCS_PER_ELECTION: Final = 3
"""How many syncs an election needs: a write that is in progress, the candidate's vote, and then the other votes."""

TIMEOUTS_PER_FIRST_STALL: Final = 3
"""How many election timeouts a leader allows for a write on a disk that has been healthy so far."""

QUICK_WRITES_MIN: Final = 8
"""The number of consecutive quick writes after which a node considers its disk healthy again."""


class _Stall(NamedTuple):
    ticks: int
    ended_at: int


class Patience:
    """The recent stalls of the members, and the shortest waits that follow from them. All times are in ticks."""

    def __init__(self, config: RaftConfig) -> None:
        self._config = config
        # The stalls of each member, oldest first. Only the longest recent stall matters, so a stall is dropped once a
        # later one is at least as long. The durations in each list therefore decrease, which bounds its size.
        self._stalls: defaultdict[str, list[_Stall]] = defaultdict(list)
        self._disconnected: set[str] = set()
        self._quick_writes = 0  # the number of quick writes since this node's last stall

    def judge_write(self, ticks: int) -> bool:
        """
        Return True if a write by this node that took `ticks` counts as a stall.

        It does if `SYNCS_IN_A_ROW` such writes would outlast an election timeout. Any other write counts as quick, and
        after enough quick writes this node's own stalls are forgotten.
        """
        config = self._config
        if SYNCS_IN_A_ROW * ticks > config.election_ticks_min:
            return True
        self._quick_writes += 1
        if self._quick_writes == QUICK_WRITES_MIN:
            self._stalls.pop(config.node_id, None)
        return False

    def record_stall(self, member: str, ticks: int, now: int) -> None:
        """Remember a stall of `member`. It replaces any earlier stall of the same or a shorter duration."""
        if member == self._config.node_id:
            self._quick_writes = 0
        ticks = min(ticks, self._config.patience_ticks_max)
        stalls = self._stalls[member]
        while stalls and stalls[-1].ticks <= ticks:
            stalls.pop()
        stalls.append(_Stall(ticks, now))

    def connected(self, member: str) -> None:
        self._disconnected.discard(member)

    def disconnected(self, member: str) -> None:
        """Record that the connection to `member` has closed, so that a slow disk no longer explains its silence."""
        self._disconnected.add(member)
        self._stalls.pop(member, None)

    def for_leader(self, leader: str, now: int) -> int:
        """
        Return how long a follower waits for a message from `leader`.

        Only the follower's own stalls count, so that members with healthy disks replace a slow leader without delay.
        A leader whose connection has closed is not just slow, and gets no extra time.
        """
        return self._time_for_leader(SYNCS_IN_A_ROW, leader, now)

    def for_pre_vote(self, leader: str, now: int) -> int:
        """
        Return how long after a message from `leader` a follower refuses pre-votes.

        A follower with a slow disk waits longer, because a silent leader may only be slow too. If it granted the
        pre-vote, the candidate would start an election, and wait for this follower's slow vote. In the meantime, the
        leader would add entries that the candidate lacks. The candidate would then lose, having deposed the leader for
        nothing.
        """
        return self._time_for_leader(SYNCS_PER_ROUND, leader, now)

    def for_election(self, now: int) -> int:
        """Return how long to wait for the outcome of an election or a transfer, which may need any member's disk."""
        return self._time_for(SYNCS_PER_ELECTION, members=self._stalls, now=now)

    def for_follower(self, follower: str, now: int, *, has_work: bool) -> int:
        """
        Return how long a leader waits for a reply from `follower` before it no longer counts towards a quorum.

        `has_work` is True if the follower has entries to write. It then gets extra time even if it has never stalled,
        because it can only report a stall after the stall has ended.
        """
        if follower in self._disconnected:
            return 0
        ticks_for_first_stall = TIMEOUTS_PER_FIRST_STALL * self._config.election_ticks_max if has_work else 0
        ticks_for_known_stalls = self._time_for(SYNCS_IN_A_ROW, members=self._stalls, now=now)
        return max(ticks_for_first_stall, ticks_for_known_stalls)

    def _time_for_leader(self, syncs: int, leader: str, now: int) -> int:
        if leader in self._disconnected:
            return 0
        return self._time_for(syncs, [self._config.node_id], now)

    def _time_for(self, syncs: int, members: Iterable[str], now: int) -> int:
        """Return how long `syncs` syncs take if each is as slow as the longest recent stall of any of `members`."""
        since = now - self._config.stall_memory_ticks
        longest_ticks = 0
        for member in members:
            for stall in self._stalls[member]:
                if stall.ended_at >= since and stall.ticks > longest_ticks:
                    longest_ticks = stall.ticks
        return min(syncs * longest_ticks, self._config.patience_ticks_max)
