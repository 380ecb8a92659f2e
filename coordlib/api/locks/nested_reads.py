"""
Taking a read lock inside another read of the same lock.

A new reader queues behind a waiting writer, and that writer waits for the outer read, which waits for the inner one. So
an inner read that would have to queue *borrows* the outer read's grant instead. The grant is released when both have
ended, so the inner read may outlast the outer one, as that of a task can.

A semaphore's permit cannot be borrowed, because that would exceed its limit. `deadlocks` refuses such a wait.
"""

from __future__ import annotations

from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.deadlocks import others_in_blocked_loop
from coordlib.api.locks.holds import Hold, context_holds, current_keeper
from coordlib.api.routing import root_of
from coordlib.errors import LockTimeout
from coordlib.operations.request import OpGen

__all__ = ["acquire_nested_gen"]


def acquire_nested_gen(attempt: Acquisition, hold: Hold) -> OpGen[bool]:
    """If the read `attempt` is nested in another, begin `hold` and return True. Otherwise, return False."""
    outer = _outer_read(attempt)
    if outer is None or attempt.timeout == 0:
        return False
    transaction = current_keeper(attempt.spec.node)
    if transaction is None:  # a transaction shares its reads even if no writer is waiting
        try:
            yield from attempt.acquire_until_substitute_gen(lambda: outer)
        except LockTimeout:
            pass
        else:
            hold.begin(attempt)
            return True
    elif outer.is_used_by(transaction):
        return False
    if not outer.lend(hold, attempt):
        return (yield from acquire_nested_gen(attempt, hold))  # it has just been released or lost
    hold.begin(outer)
    return True


def _outer_read(attempt: Acquisition) -> Acquisition | None:
    """Return a read of the same lock that encloses the caller, or that cannot end while the caller blocks its loop."""
    spec = attempt.spec
    for other in (*[hold.acquisition for hold in context_holds()], *others_in_blocked_loop(attempt)):
        if not isinstance(other, Acquisition) or not other.is_holder or other.lost:
            continue
        is_same_read = other.spec.keys == spec.keys and other.spec.permits == spec.permits
        if is_same_read and root_of(other.spec.node) is root_of(spec.node):
            return other
    return None
