"""Effects: what a command has caused, as data. The machine does not act on them, the member does."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

__all__ = [
    "Applied",
    "Effect",
    "EventsAppended",
    "LockBroken",
    "LockGranted",
    "LockWithdrawn",
    "MembersChanged",
    "SessionEnded",
    "SessionOpened",
]


class LockGranted(NamedTuple):
    """An acquisition that waited holds its lock now. (One that is granted at once learns it from its reply.)"""

    session: int
    sequence: int
    lock: bytes
    token: int


class LockBroken(NamedTuple):
    """The holder of a lock must stop relying on it, and release it."""

    session: int
    sequence: int
    token: int


class LockWithdrawn(NamedTuple):
    """An acquisition was removed: one that held its lock, other than by its own release; or any that waited."""

    session: int
    sequence: int


class SessionOpened(NamedTuple):
    session: int
    ttl_ms: int


class SessionEnded(NamedTuple):
    session: int
    reason: str  # "closed" | "expired" | "overloaded"


class MembersChanged(NamedTuple):
    """The table of members is different now. Read it from the machine."""


class EventsAppended(NamedTuple):
    """Events of streams, to be kept by every member: they are in no snapshot."""

    position: int  # of the first one; the others follow without a gap
    events: Sequence[bytes]


Effect: TypeAlias = (
    LockGranted | LockBroken | LockWithdrawn | SessionOpened | SessionEnded | MembersChanged | EventsAppended
)


class Applied(NamedTuple):
    """The outcome of one log entry. `session` is 0 for commands outside of sessions."""

    session: int
    sequence: int
    reply: bytes
    effects: tuple[Effect, ...]
