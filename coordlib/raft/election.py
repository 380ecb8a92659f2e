"""
The election state of a node: when it campaigns, which votes it has received, and when it must not vote for others.

After receiving a message from a leader, a node is *silent*: it votes for no other candidate until `election_ticks_min`
have passed (Thesis §4.2.3, §6.4.1). This stops a node that was partitioned from deposing a working leader, and leases
depend on it. There are three exceptions:

- a campaign caused by a leadership transfer, because the leader requested it and gave up its lease;
- a request from that same leader, which must have stepped down (hashicorp #605);
- a request from the candidate that already has this node's vote.

A node is also silent when it starts, because it may have made this promise before it crashed.

`RawNode.step` is not given the time, so a message is only known to have arrived between two ticks. A *promise* (the
silence, or the node's own election timeout) is therefore counted from the next tick, and a *claim* (the lease) from the
previous one. Both err on the safe side, however long the process was paused.

Terms, the votes that this node has cast, and the log do not belong in this module.
"""

from __future__ import annotations

from collections.abc import Callable

from coordlib.raft.config import RaftConfig
from coordlib.raft.messages import RequestVote

__all__ = ["ElectionState"]

DEFERRED_MAX = 64
"""The maximum number of vote requests that wait for the next tick. It exceeds the voters of any configuration."""


class ElectionState:
    """
    A node's election timers and the votes that it has received.

    While the node is the leader, only `silent_until` is relevant.
    """

    def __init__(self, config: RaftConfig, random_ticks: Callable[[int, int], int], now: int, is_alone: bool) -> None:
        self._random_ticks = random_ticks
        self._silence_ticks = config.election_ticks_min
        self._timeout_max = config.election_ticks_max
        self._timeout = config.election_ticks_min
        self.votes: dict[str, bool] = {}  # the replies in the current campaign
        self.deadline = now  # when to campaign, unless a leader makes contact first
        self.waiting_since = now  # when the timer was last started
        self.is_timer_due = False  # the next tick restarts the timeout
        self.is_leader_heard = False  # since the last tick
        self._heard_from = ""  # the last leader that this node received a message from
        self.silent_until = now  # when this node may vote for other candidates again
        if not is_alone:  # the only voter has no reason to wait
            self.silent_until += config.election_ticks_min
            self.restart()
            self.start_timer(now)
        # Vote requests that arrived during the silence, by candidate. The next tick shows whether it has ended.
        self.deferred: dict[str, RequestVote] = {}

    def restart(self, *supporters: str) -> None:
        """Reset the votes to those of `supporters`, and pick a random election timeout that starts at the next tick."""
        self.votes = dict.fromkeys(supporters, True)
        self._timeout = self._random_ticks(self._silence_ticks, self._timeout_max)
        self.is_timer_due = True

    def start_timer(self, now: int) -> None:
        """Start the election timeout from `now`."""
        self.is_timer_due = False
        self.waiting_since = now
        self.deadline = now + self._timeout

    def keep_waiting(self, now: int) -> None:
        """Wait for one more random timeout, so that members whose patience ends together do not campaign together."""
        self.deadline = now + self._timeout

    def record_leader_contact(self, leader: str) -> None:
        """
        Record a message from `leader`.

        This restarts both the election timeout and the period during which this node refuses to vote for other
        candidates.
        """
        self.is_leader_heard = True
        self.is_timer_due = True
        self._heard_from = leader

    def is_silent_towards(self, candidate: str, now: int) -> bool:
        """
        Return True if this node must not vote for `candidate`, as it recently started or heard from another leader.

        `now` is the time of the last tick, so the result may remain True until the next tick.
        """
        return candidate != self._heard_from and (self.is_leader_heard or now < self.silent_until)

    def win(self) -> None:
        """Discard the campaign state after winning an election."""
        self.votes = {}
        self.deferred = {}
        self._heard_from = ""

    def begin_silence(self, now: int) -> None:
        """Refuse to vote for other candidates for the next `election_ticks_min`, because a leader just made contact."""
        self.is_leader_heard = False
        self.silent_until = now + self._silence_ticks
