"""
The commands with which a leader begins its term. This module performs no I/O.

Members cannot tell old copies of their disks, or empty ones, from a normal start. So each leader *continues* the
fencing tokens from the date. The cluster's first leader also pools the workers of ids.

Invariant: a leader appends no other command in its term before these.
"""

from __future__ import annotations

from coordlib.errors import NotLeader, Overloaded
from coordlib.machine import commands
from coordlib.machine.ids import IdWindows
from coordlib.machine.locks import Locks
from coordlib.machine.machine import Machine
from coordlib.node.member.log_clock import AHEAD_MS_MAX, LogClock
from coordlib.node.ordered_log import OrderedLog

__all__ = ["Continuation"]


class Continuation:
    """Appends the commands while this member is the leader."""

    def __init__(self, log: OrderedLog, machine: Machine) -> None:
        self._log = log
        self._machine = machine
        self.reset()

    def reset(self) -> None:
        """Forget the term that has ended."""
        self._wall_offset_ms: int | None = None  # the date that was last sent, minus the monotonic clock

    def append_if_due(self, clock: LogClock, now: int) -> bool:
        """
        Append the commands, unless this term has them already and the wall clocks have not been set since.

        Return False if they are due but cannot be appended yet, in which case the caller must try again.
        """
        date_ms = clock.wall_ms(now)
        if date_ms is None:
            return False
        if self._wall_offset_ms is not None and abs(date_ms - now - self._wall_offset_ms) <= AHEAD_MS_MAX:
            return True
        due = [Locks.continue_tokens.encode(max(0, date_ms))]
        if not self._machine.kind(IdWindows).is_pooled:
            due.append(IdWindows.pool_workers.encode())
        try:
            for command in due:
                self._log.propose(
                    commands.pack_entry(clock.read(now), session=0, sequence=0, acknowledged=0, command=command)
                )
        except NotLeader, Overloaded:
            return False
        self._wall_offset_ms = date_ms - now
        return True
