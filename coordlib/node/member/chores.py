"""
Chooses a leader's next *chore*, which is a command that is due because time has passed. This module performs no I/O.

A chore corrects the cluster's wall-clock time, expires keys, ends the delay during which a lock is withheld after its
holder was lost, or just records the elapsed time (see `log_clock`).
"""

from __future__ import annotations

from typing import NamedTuple

from coordlib.machine.locks import Locks
from coordlib.machine.machine import Machine
from coordlib.machine.maps import Maps
from coordlib.machine.members import MemberRegistry
from coordlib.node.member.log_clock import LogClock, logging_interval_ms
from coordlib.node.timers import NEVER

__all__ = ["Chore", "next_chore"]


class Chore(NamedTuple):
    """A command, and the time on the log's clock at which it is due."""

    due_ms: int
    command: bytes


def next_chore(machine: Machine, log_clock: LogClock) -> Chore:
    """Return the chore that is due first."""
    date_offset_ms = log_clock.corrected(machine.date_offset_ms)
    log_time = MemberRegistry.log_time.encode(date_offset_ms)
    if date_offset_ms != machine.date_offset_ms:
        return Chore(due_ms=0, command=log_time)  # correct the date immediately
    logged_ms = machine.elapsed_ms  # the time of the newest applied command
    expiries = []
    for kind in (machine.kind(Locks), machine.kind(Maps)):
        due_ms = kind.due_ms()
        if due_ms is not None:
            expiries.append(Chore(due_ms, kind.tidy.encode()))
    # Everything that was due by `logged_ms` counts as equally urgent, and `min` prefers the first of equals. Locks
    # therefore need not wait for a large backlog of keys that expired earlier.
    next_expiry = min(expiries, key=lambda chore: max(chore.due_ms, logged_ms), default=Chore(NEVER, b""))
    if not logged_ms:
        return next_expiry  # the log has no commands yet, so there is no elapsed time to preserve
    # An idle leader also records the time at intervals, because a restart of all members loses the time since the
    # last entry. Chores compare by `due_ms` first, so `min` returns the earlier one.
    interval_ms = logging_interval_ms(next_expiry.due_ms - logged_ms)
    return min(next_expiry, Chore(logged_ms + interval_ms, log_time))
