"""
Expires the sessions of processes that have exited on a member's host, so that their locks are released before the TTL.

A client's session owns its locks, and normally expires only when no keep-alive has arrived for its TTL. To shorten
that wait, each client reports to every member which process owns its session (`ClientInfo`). A member that finds that
process on its own host watches it. When the operating system reports that the process has exited, the member asks the
leader to expire its sessions. This module performs no I/O.

Invariant: only the exit of its process makes a session expire early. A closed connection or a lack of messages never
does. A file lock would not be proof either, because a running program loses it if it closes all its descriptors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from coordlib.machine.machine import Machine
from coordlib.node.timers import NEVER, Timer

__all__ = ["SessionOwners"]

REPORT_AGAIN_MS: Final = 100
"""The interval at which the sessions of exited processes are reported to the leader, until they have expired."""


class SessionOwners:
    """
    Tracks which processes on this host own sessions, so that the sessions can be expired when the processes exit.

    Args:
        watch_process: Returns True if the given process is running on this host. If it is, its exit is later reported
            to `process_ended`.

    Attributes:
        timer: Fires when `take_due` should be called.
    """

    def __init__(self, watch_process: Callable[[str], bool]) -> None:
        self.timer = Timer()
        self._watch_process = watch_process
        self._sessions: dict[str, list[int]] = {}  # by process, as named by `system.identify_process`
        self._orphans: list[int] = []  # sessions whose processes have exited

    def add(self, session: int, process: str, machine: Machine) -> None:
        """Record that `process` owns `session`, if that process runs on this host."""
        known = self._sessions.get(process, [])
        if session not in known and self._watch_process(process):
            # Drop the process's ended sessions, so that the list does not grow for as long as the process runs.
            self._sessions[process] = [*_live(known, machine), session]

    def process_ended(self, process: str, now: int) -> None:
        self._orphans += self._sessions.pop(process, ())
        self.timer.set(now)

    def take_due(self, machine: Machine, now: int) -> tuple[int, ...]:
        """
        Return the sessions whose processes have exited, so that the leader can be asked to expire them.

        A session is returned on every call until this member has applied its expiry.
        """
        self._orphans = _live(self._orphans, machine)
        self.timer.set(now + REPORT_AGAIN_MS if self._orphans else NEVER)
        return tuple(self._orphans)


def _live(sessions: Iterable[int], machine: Machine) -> list[int]:
    """Return those of `sessions` that have not ended, as far as this member knows."""
    # A session's id is the index of the log entry that opened it. If this member has not applied that entry yet, its
    # machine does not know the session, which must not be mistaken for one that has ended.
    return [session for session in sessions if session > machine.applied_index or machine.sessions.is_alive(session)]
