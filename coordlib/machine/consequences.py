"""
Records of the consequences that a command has caused.

The state machine only reports them, and the member acts on them.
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
    """A lock has been broken, so its holder must stop relying on it and release it."""

    session: int
    sequence: int
    token: int


class LockWithdrawn(NamedTuple):
    """A waiting acquisition was removed, or a granted one was removed by something other than its own release."""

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

    position: int  # the position of the first event; the rest are consecutive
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
