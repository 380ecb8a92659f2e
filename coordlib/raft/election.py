"""
The election state of a node: when it campaigns, which votes it has received, and when it must not vote for others.

`RawNode` owns one `ElectionState`, and consults it whenever it ticks or is asked for a vote.

After receiving a message from a leader, a node is *silent*: it votes for no other candidate until `election_ticks_min`
have passed (Thesis §4.2.3, §6.4.1). This stops a node that was partitioned from deposing a working leader. It also
gives the leader its lease. A silent node still considers these requests:

- a request caused by a leadership transfer, because the leader asked for that election and gave up its lease;
- a request from the leader itself, which must have stepped down if it is campaigning (hashicorp #605);
- a request from the candidate that already has this node's vote.

A node is also silent when it starts, because it may have received a message from a leader just before it crashed.

`RawNode.step` is not given the time, so a message is only known to have arrived between two ticks, which a pause of the
process can put far apart. Each period is therefore counted from the tick that is safe for it:

- The silence and the election timeout must not end too early, so they start at the tick after the message. The message
  only sets `is_leader_heard` and `is_timer_due`, and that tick then calls `begin_silence` and `start_timer`.
- The lease must not end too late, so the leader counts it from the tick before it sent its message.

Terms, the votes that this node has cast, and the log do not belong in this module.
"""

from __future__ import annotations

from collections.abc import Callable

from coordlib.raft.config import RaftConfig
from coordlib.raft.messages import RequestVote

__all__ = ["ElectionState"]

DEFERRED_MAX = 64
"""The maximum number of vote requests that wait for the next tick. No configuration has this many voters."""


class ElectionState:
    """
    A node's election timers and the votes that it has received.

    While the node is the leader, only `silent_until` is relevant.

    Args:
        random_ticks: A function that returns a random integer between its two arguments, inclusive.
        is_alone: True if this node is the only voter.
    """

    def __init__(self, config: RaftConfig, random_ticks: Callable[[int, int], int], now: int, is_alone: bool) -> None:
        self._random_ticks = random_ticks
        self._silence_ticks = config.election_ticks_min
        self._timeout_max = config.election_ticks_max
        self._timeout = config.election_ticks_min  # the current election timeout; `restart` picks a random one
        self.votes: dict[str, bool] = {}  # whether each voter that has replied in this campaign granted its vote
        self.deadline = now  # when to campaign, unless a leader makes contact first
        self.waiting_since = now  # when the timer was last started
        self.is_timer_due = False  # the next tick must call `start_timer`
        self.is_leader_heard = False  # a leader has made contact, so the next tick must call `begin_silence`
        self._heard_from = ""  # the last leader that this node received a message from
        self.silent_until = now  # when this node may vote for other candidates again
        if not is_alone:  # the only voter has no reason to wait
            self.silent_until += config.election_ticks_min
            self.restart()
            self.start_timer(now)
        # Vote requests that arrived during the silence, by candidate. The next tick shows whether it has ended.
        self.deferred: dict[str, RequestVote] = {}

    def restart(self, *supporters: str) -> None:
        """
        Discard the votes received so far, and pick a random election timeout that starts at the next tick.

        Args:
            supporters: The voters whose votes count as granted from the start, such as a node's own pre-vote.
        """
        self.votes = dict.fromkeys(supporters, True)
        self._timeout = self._random_ticks(self._silence_ticks, self._timeout_max)
        self.is_timer_due = True

    def start_timer(self, now: int) -> None:
        """Start the election timeout from `now`."""
        self.is_timer_due = False
        self.waiting_since = now
        self.deadline = now + self._timeout

    def keep_waiting(self, now: int) -> None:
        """
        Postpone the campaign by one more election timeout, when the leader or the voters may just have slow disks.

        The timeout differs between members, so members that are delayed by the same stall do not campaign together and
        split the vote. Unlike `start_timer`, this keeps `waiting_since`, so the total wait can still be measured.
        """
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
