"""The replies to the commands and queries in `locks`. The fields are sent in this order, which must not change."""

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple, Self, TypeAlias

__all__ = [
    "AcquisitionState",
    "ContenderRow",
    "ContenderState",
    "HolderState",
    "LockHolder",
    "LockObstacle",
    "LockReport",
    "LockRow",
    "PinningBranch",
]


class AcquisitionState:
    """The states of an acquisition, as the strings that appear in replies."""

    HELD = "held"
    QUEUED = "queued"
    NONE = "none"


HolderState: TypeAlias = Literal["holding", "broken", "delayed", "finishing"]
ContenderState: TypeAlias = Literal[HolderState, "waiting"]


class LockHolder(NamedTuple):
    """The oldest holder of a lock, in a `LockReport`."""

    session: int
    owner: str  # the name of the session's process, or "" if the session has ended
    token: int
    since_ms: int  # the cluster's elapsed time at the grant
    state: HolderState


class LockReport(NamedTuple):
    """The reply to `Locks.info`."""

    holder: LockHolder | None
    first_waiters: list[tuple[int, str]]  # session and owner
    waiters: int  # the total number

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded reply, ignoring any fields that a later version has appended."""
        holder_fields, first_waiters, waiters, *_ = fields
        holder = LockHolder(*holder_fields[: len(LockHolder._fields)]) if holder_fields else None
        return cls(holder, [tuple(waiter) for waiter in first_waiters], waiters)


class LockRow(NamedTuple):
    """A held lock, in the replies to `Locks.listing` and `Locks.contended`. It repeats the fields of `LockHolder`."""

    name: bytes
    session: int
    owner: str
    token: int
    since_ms: int
    state: HolderState
    waiters: int  # the total number


class ContenderRow(NamedTuple):
    """A holder or a waiter, in the reply to `Locks.contenders`."""

    owner: str
    state: ContenderState
    token: int  # 0 for a waiter
    held_ms: int  # 0 for a waiter

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded row, ignoring any fields that a later version has appended."""
        return cls(*fields[: len(cls._fields)])


class LockObstacle(NamedTuple):
    """The holder or waiter that would block a new acquisition, in the reply to `Locks.obstacle`."""

    name: bytes  # of the lock
    session: int
    owner: str
    state: ContenderState
    token: int  # 0 for a waiter


class PinningBranch(NamedTuple):
    """A prepared transaction branch that pins an acquisition, in the reply to `Locks.pinning`."""

    gtid: bytes  # the id of the transaction
    resource: str  # the name of the database or service
    node: str  # where the branch was prepared
    bqual: bytes  # identifies the branch within its transaction
