"""
Follows whether this host's member is ready, so that `is_ready()` can answer without waiting. There is no I/O here.

The conditions are those of /readyz, which asks the member at each request: the member answers, has a leader, and has
caught up with that leader.
"""

from __future__ import annotations

from typing import Any, Final

from coordlib.node.client.kernel import ClientKernel
from coordlib.node.timers import Timer

__all__ = ["ANSWER_MS", "MemberProbe"]

ANSWER_MS: Final = 1000
"""How long a member may take to report its status."""

RETRY_MS: Final = 100
"""The interval between two checks while the member is not ready."""


class MemberProbe:
    """
    Asks this host's member for its status at regular intervals. Any thread may read `is_ready`.

    Args:
        keep_alive_ms: The interval between keep-alives. A change is noticed within that time, or within two seconds.
    """

    def __init__(self, kernel: ClientKernel, keep_alive_ms: int) -> None:
        self.timer = Timer(0)
        self._kernel = kernel
        self._interval_ms = max(ANSWER_MS, keep_alive_ms - ANSWER_MS)
        self._asked_ms = 0
        self._is_waiting = False  # for the answer to the last query
        self._is_silent = False  # a query has timed out, and none has been answered since
        self._has_caught_up = False

    @property
    def is_ready(self) -> bool:
        """True if the member answers, has a leader and has caught up, as far as this client knows."""
        leader = self._leader_of_member()
        is_current = self._has_caught_up or leader == self._kernel.host_member
        return bool(leader) and is_current and not self._is_silent

    def tick(self, now: int) -> None:
        """Send the next query, or wait for the member to connect and find a leader."""
        if not self._leader_of_member():
            self._has_caught_up = False
            self._is_waiting = False
            self._is_silent = False
            self.timer.set(now + RETRY_MS)
            return
        if self._is_waiting:
            self._is_silent = True
        self._is_waiting = True
        self._asked_ms = now
        self._kernel.status_queries.ask_status(self._kernel.host_member, self._take_status)
        self.timer.set(now + ANSWER_MS)

    def _take_status(self, name: str, status: dict[str, Any]) -> None:
        self._is_waiting = False
        self._is_silent = False
        self._has_caught_up = self._kernel.session.freshness.is_current(status.get("applied_index", 0))
        self.timer.set(self._asked_ms + (self._interval_ms if self._has_caught_up else RETRY_MS))

    def _leader_of_member(self) -> str:
        return self._kernel.reported_leaders.get(self._kernel.host_member, "")
