"""
Follows whether this host's member is ready, so that `is_ready()` can answer without waiting. There is no I/O here.

The conditions are those of /readyz, which asks the member at each request: the member answers, has a leader, and has
caught up with that leader.
"""

from __future__ import annotations

from typing import Any, Final

from coordlib.node.client.kernel import ClientKernel
from coordlib.node.flag import Flag
from coordlib.node.timers import NEVER, Timer

__all__ = ["ANSWER_MS", "MemberProbe"]

ANSWER_MS: Final = 1000
"""How long a member may take to report its status."""

RETRY_MS: Final = 100
"""The interval between two queries while the member is catching up."""

NEW_SESSION_LAG_MAX: Final = 100
"""
How many entries a member may lack before a session's first keep-alive.

Until then, it is compared with the entry that has just opened the session, which even a healthy follower applies a
little later. Without this allowance, every new worker would start out as not ready. A member that has just started
gets none, because a deployment must wait until it has really caught up.
"""


class MemberProbe:
    """
    Asks this host's member for its status at regular intervals. Any thread may read `is_ready`.

    Args:
        keep_alive_ms: The interval between keep-alives. A change is noticed within that time, or within two seconds.

    Attributes:
        settled: Set once the member has caught up, or has turned out to have been running for a while.
    """

    def __init__(self, kernel: ClientKernel, keep_alive_ms: int) -> None:
        self.timer = Timer()  # for `ask`
        self.settled = Flag()
        self._kernel = kernel
        self._interval_ms = max(ANSWER_MS, keep_alive_ms - ANSWER_MS)
        self._asked_ms = 0
        self._reset(has_leader=False)

    def _reset(self, *, has_leader: bool) -> None:
        self._has_caught_up = False  # at the time of the member's last answer
        self._assumed_index = 0  # the log index that the member is credited with in a new session
        self._is_waiting = False  # for the answer to the last query
        self._is_silent = False  # a query has timed out, and none has been answered since
        self._has_leader = has_leader

    @property
    def is_ready(self) -> bool:
        """True if the member answers, has a leader and has caught up, as far as this client knows."""
        leader = self._leader_of_member()
        if not leader or self._is_silent:
            return False
        if self._has_caught_up or leader == self._kernel.host_member:
            return True
        freshness = self._kernel.session.freshness
        is_new_session = len(freshness.leader_indexes) == 1
        return is_new_session and freshness.is_current(self._assumed_index)

    def update(self, now: int) -> None:
        """Start or stop asking if the member has found or lost a leader, or its connection. Call this in each turn."""
        has_leader = bool(self._leader_of_member())
        if has_leader != self._has_leader:
            self._reset(has_leader=has_leader)
            if has_leader:
                self.ask(now)
            else:
                self.timer.set(NEVER)

    def ask(self, now: int) -> None:
        """Send a query. If the previous one is still unanswered, the member counts as silent."""
        self._is_silent = self._is_waiting
        self._is_waiting = True
        self._asked_ms = now
        self._kernel.status_queries.ask_status(self._kernel.host_member, self._take_status)
        self.timer.set(now + ANSWER_MS)

    def _take_status(self, name: str, status: dict[str, Any]) -> None:
        if not self._has_leader:
            return
        applied_index = status.get("applied_index", 0)
        is_established = status.get("earlier_applied_index", 0) > 0  # it is 0 for the first ten seconds
        self._assumed_index = applied_index + NEW_SESSION_LAG_MAX if is_established else 0
        self._has_caught_up = self._kernel.session.freshness.is_current(applied_index)
        self._is_waiting = False
        self._is_silent = False
        if is_established or self.is_ready:
            self.settled.set()
        self.timer.set(self._asked_ms + (self._interval_ms if self._has_caught_up else RETRY_MS))

    def _leader_of_member(self) -> str:
        return self._kernel.reported_leaders.get(self._kernel.host_member, "")
