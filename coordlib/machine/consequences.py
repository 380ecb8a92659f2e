"""
The results of applying a command: its reply, and its *consequences*, on which the member has to act.

For example, releasing a lock may grant it to a waiting client, which has to be told. The state machine performs no I/O,
so it only returns these records from `Machine.apply`.

An acquisition is identified by `session` and `sequence`. `token` is the fencing token that it was granted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

__all__ = [
    "Applied",
    "Consequence",
    "EventsAppended",
    "LockBroken",
    "LockGranted",
    "LockWithdrawn",
    "MembersChanged",
    "SessionEnded",
    "SessionOpened",
]


class LockGranted(NamedTuple):
    """A waiting acquisition has been granted its lock. Immediate grants are reported in the command's reply instead."""

    session: int
    sequence: int
    lock: bytes
    token: int


class LockBroken(NamedTuple):
    """A lock is being taken away from its holder, which must stop relying on it and release it."""

    session: int
    sequence: int
    token: int


class LockWithdrawn(NamedTuple):
    """An acquisition has stopped waiting without a grant, or has lost its lock other than by its own release."""

    session: int
    sequence: int


class SessionOpened(NamedTuple):
    session: int
    ttl_ms: int


class SessionEnded(NamedTuple):
    session: int
    reason: str  # "closed" | "expired" | "overloaded"


class MembersChanged(NamedTuple):
    """The membership table has changed, and should be read again from the state machine."""


class EventsAppended(NamedTuple):
    """Events have been appended to streams. Every member must store them, because snapshots do not include events."""

    position: int  # the first event's number among the events of all streams; the rest are consecutive
    events: Sequence[bytes]


Consequence: TypeAlias = (
    LockGranted | LockBroken | LockWithdrawn | SessionOpened | SessionEnded | MembersChanged | EventsAppended
)


class Applied(NamedTuple):
    """The outcome of applying one log entry. `session` is 0 if the command was not sent within a session."""

    session: int
    sequence: int
    reply: bytes
    consequences: tuple[Consequence, ...]
