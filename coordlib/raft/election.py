"""When a node asks for votes, the answers that it has, and when it must not vote for others.

Silence. A node that heard a leader votes for no other until `election_ticks_min` have passed (Thesis §4.2.3,
§6.4.1). So a node that was cut off cannot depose a working leader, and leases rely on it. There are three exceptions:

- a campaign by transfer: the leader itself asked for it, and gave up its lease;
- a request of that leader itself: it has stepped down (hashicorp #605);
- a request of the candidate that already has this node's vote.

A node that starts is silent as well, because it may have made the promise before it crashed.

Time. `RawNode.step` is given no time: a message came at some time between two ticks. So a *promise* (silence, the
own election timeout) counts from the next tick, and a *claim* (the lease) from the last one. Both err on the safe
side, however long the process was stopped.

What must not live here: terms, votes given, the log.
"""

from __future__ import annotations

from collections.abc import Callable

from coordlib.raft.config import RaftConfig
from coordlib.raft.messages import RequestVote

__all__ = ["ElectionState"]

DEFERRED_MAX = 64  # candidates; more than any configuration has voters


class ElectionState:
    """Timers and votes of one node. While it leads, only `silent_until` counts."""

    def __init__(
        self, config: RaftConfig, random_ticks: Callable[[int, int], int], now: int, is_alone: bool
    ) -> None:
        self._random_ticks = random_ticks
        self._silence_ticks = config.election_ticks_min
        self._timeout_max = config.election_ticks_max
        self._timeout = config.election_ticks_min
        self.votes: dict[str, bool] = {}  # answers to the present campaign
        self.deadline = now  # campaign then, unless a leader is heard
        self.is_timer_due = False  # the next tick starts the timeout anew
        self.is_leader_heard = False  # since the last tick
        self._heard_from = ""  # the last leader that was promised silence
        self.silent_until = now
        if not is_alone:
            self.silent_until += config.election_ticks_min
            self.restart()
            self.start_timer(now)
        self.deferred: dict[str, RequestVote] = {}  # by candidate: answered at the next tick

    def restart(self, *supporters: str) -> None:
        """Forget the votes of the last campaign, and draw a timeout, which counts from the next tick."""
        self.votes = dict.fromkeys(supporters, True)
        self._timeout = self._random_ticks(self._silence_ticks, self._timeout_max)
        self.is_timer_due = True

    def start_timer(self, now: int) -> None:
        self.is_timer_due = False
        self.deadline = now + self._timeout

    def hear(self, leader: str) -> None:
        """Promise silence to a leader, and wait for the whole timeout again."""
        self.is_leader_heard = self.is_timer_due = True
        self._heard_from = leader

    def is_silent_towards(self, candidate: str, now: int) -> bool:
        """Whether a vote now would break a promise, as far as is known before the next tick."""
        return candidate != self._heard_from and (self.is_leader_heard or now < self.silent_until)

    def win(self) -> None:
        """Drop what a leader does not need."""
        self.votes = {}
        self.deferred = {}
        self._heard_from = ""

    def begin_silence(self, now: int) -> None:
        """Start the silence that was promised since the last tick."""
        self.is_leader_heard = False
        self.silent_until = now + self._silence_ticks
