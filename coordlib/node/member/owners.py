"""
Ends the sessions of processes that have ended on a member's host, so that their locks need not wait for the TTL. Sans-I/O.

Each client tells every member which process owns its session (ClientInfo). A member that finds this very process on its own
host watches it. When the operating system reports its exit, the member asks the leader to let its sessions expire.

Invariant: only the exit of the process ends a session early. A closed connection, or silence, never does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from coordlib.machine import Machine
from coordlib.node.common.timers import NEVER, Timer

__all__ = ["SessionOwners"]

REPORT_AGAIN_MS: Final = 100
"""A report may be lost, or reach a leader that cannot act on it."""


class SessionOwners:
    """
    See the module's docstring.

    Args:
        watch_process: Whether this process runs on this host now. If so, its end is passed to `process_ended`.

    Attributes:
        timer: For `take_due`.
    """

    def __init__(self, watch_process: Callable[[str], bool]) -> None:
        self.timer = Timer()
        self._watch_process = watch_process
        self._sessions: dict[str, list[int]] = {}  # by process
        self._orphans: list[int] = []  # their processes have ended

    def add(self, session: int, process: str, machine: Machine) -> None:
        """Note the owner of a session of this cluster."""
        known = self._sessions.get(process, [])
        if session not in known and self._watch_process(process):
            self._sessions[process] = [*_live(known, machine), session]

    def process_ended(self, process: str, now: int) -> None:
        self._orphans += self._sessions.pop(process, ())
        self.timer.set(now)

    def take_due(self, machine: Machine, now: int) -> tuple[int, ...]:
        """The sessions to report to the leader now. Each is returned again until its end is applied here."""
        self._orphans = _live(self._orphans, machine)
        self.timer.set(now + REPORT_AGAIN_MS if self._orphans else NEVER)
        return tuple(self._orphans)


def _live(sessions: Iterable[int], machine: Machine) -> list[int]:
    # The id of a session is the log index of its opening. This member may not have applied that yet.
    return [
        session
        for session in sessions
        if session > machine.applied_index or machine.sessions.is_alive(session)
    ]
