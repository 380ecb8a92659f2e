"""
The capacity that one transaction occupies in this process, and the decisions about when it takes and returns it.

To keep its connection pools from running dry, a process admits only a limited number of transactions to its databases
at a time. Each needs a *slot*, which is its permission to run, and sets aside a connection in each pool that it uses.
`api.transactions.admission` does the waiting and calls this module, which only keeps the state.

A transaction that this process has begun normally waits for a slot when it first reaches a database. A joined request
waits for a slot at the start, when it arrives. If it then does not use a database soon, it gives the slot up again,
because it may be waiting for a lock or a slow API. `SlotState` tracks the slot::

        ┌────────────────────────── granted at the start ──────────────────────────┐
        │                                                                          ▼
      NONE ─── reaches a database ───▶ WAITING ─────────── granted ────────────▶ HELD
      ▲ │ ▲                               │                                       │ ▲
      │ │ └──── times out or cannot wait ─┘                      a joined request │ │ reaches
      │ │                                                        enters its block │ │ a database
      │ └── continues without a slot ──▶ UNADMITTED                               ▼ │
      └────────────────────── has not used a database in time ─────────────────── IDLE

Every state returns to NONE when the transaction ends, or when a callee has prepared and sent its vote.

Invariant: a transaction has at most one slot and one connection in each pool, and each is released exactly once.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Final

__all__ = ["AdmissionStep", "LoopBlocking", "Reservations", "SlotState"]

_SLOT: Final = None  # the slot's key in `Reservations._releases`, which cannot be the name of a resource


class SlotState(Enum):
    """Whether a transaction has a slot. See the diagram above."""

    NONE = auto()
    WAITING = auto()  # one of its tasks or threads has reached a database, and is waiting for a slot
    HELD = auto()
    IDLE = auto()  # it has a slot but has yet to use a database, so it may lose the slot again
    UNADMITTED = auto()  # it uses a database without a slot, because waiting would have blocked its event loop


class AdmissionStep(Enum):
    """What a task or thread must do before it uses a database."""

    PROCEED = auto()
    RESERVE = auto()  # set aside a connection in that database's pool
    WAIT = auto()  # wait for a slot, call `Reservations.stop_waiting`, and then set aside a connection
    ASK_AGAIN = auto()  # pause and repeat `reach_database`, because another task of the transaction is waiting


class LoopBlocking(Enum):
    """
    Which kinds of transaction in this process have so far used a blocking database driver in an event loop.

    Such code cannot wait for a slot when it reaches the database, because that would block the loop that the slots'
    holders need in order to finish. Once a process has run such code, its later transactions therefore get their slots
    in advance. The value only ever moves down this list.
    """

    NEVER = auto()
    CALLEES = auto()  # joined requests keep their slots while they are idle
    INITIATORS = auto()  # in addition, initiators in coroutines wait for a slot when they begin

    def after_blocking(self, *, is_initiator: bool) -> LoopBlocking:
        """Return the value that applies once an initiator or a callee has blocked its event loop."""
        if is_initiator or self is LoopBlocking.INITIATORS:
            return LoopBlocking.INITIATORS
        return LoopBlocking.CALLEES


class Reservations:
    """The slot and the connections of one transaction. Only `release` is safe to call from several threads."""

    def __init__(self) -> None:
        self.state = SlotState.NONE
        # The function that releases each reservation, under the name of its resource or under `_SLOT`.
        self._releases: dict[str | None, Callable[[], None]] = {}

    def reach_database(self, resource_name: str, *, can_pause: bool) -> AdmissionStep:
        """
        Note that the caller is about to use a pool that has a limit, and return what it must do first.

        Args:
            can_pause: False if the transaction blocks its event loop. A pause would then also stop the task that is
                already waiting for the slot, so the result is never ASK_AGAIN.
        """
        match self.state:
            case SlotState.NONE:
                self.state = SlotState.WAITING
                return AdmissionStep.WAIT
            case SlotState.WAITING:
                return AdmissionStep.ASK_AGAIN if can_pause else AdmissionStep.WAIT
            case SlotState.IDLE:
                self.state = SlotState.HELD
        # The transaction has a slot, or runs without one. Only the connection in this pool may still be missing.
        return AdmissionStep.PROCEED if resource_name in self._releases else AdmissionStep.RESERVE

    def stop_waiting(self) -> None:
        """Record that the wait for a slot is over. If no slot was granted, the next caller has to wait again."""
        if self.state is SlotState.WAITING:
            self.state = SlotState.NONE

    def add_slot(self, release: Callable[[], None], state: SlotState = SlotState.HELD) -> None:
        """
        Record a slot that has been granted or, if `state` is UNADMITTED, the permission to run without one.

        `release` gives it back. If the transaction already has either, the new one is given back at once.
        """
        if self._releases.setdefault(_SLOT, release) is release:
            self.state = state
        else:
            release()

    def add_connection(self, resource_name: str, release: Callable[[], None]) -> None:
        """Record a connection that has been set aside, or give it back if the transaction has one in that pool."""
        if self._releases.setdefault(resource_name, release) is not release:
            release()

    def become_idle(self) -> None:
        """Mark the slot as unused, so that `end_idleness` can give it up unless a database is reached first."""
        if self.state is SlotState.HELD:
            self.state = SlotState.IDLE

    def end_idleness(self, blocking: LoopBlocking) -> None:
        """Give up a slot that is still unused, unless the transaction might be unable to wait for another one."""
        if self.state is not SlotState.IDLE:
            return
        if blocking is LoopBlocking.NEVER:
            self.release()
        else:
            self.state = SlotState.HELD

    def release(self) -> None:
        """Release everything, newest first, so that the next holder of the slot finds the connections free."""
        self.state = SlotState.NONE
        for key in reversed(self._releases.copy()):
            release = self._releases.pop(key, None)  # another thread may have taken it
            if release is not None:
                release()
