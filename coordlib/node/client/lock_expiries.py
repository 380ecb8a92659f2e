"""The release of locks whose ttl has run out. This runs in the node thread, so it works even if the holder hangs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coordlib.node.timers import NEVER
from coordlib.operations.special_requests import Expiry, Withdrawal

__all__ = ["LockExpiries"]

EXPIRY_CHECK_MS: Final = 20
"""The minimum interval between two checks for due `Expiry` requests, so that one check can handle many of them."""


class LockExpiries:
    """
    The `Expiry` requests of a client that are not due yet.

    When the application acquires a lock with a ttl, it submits an `Expiry` together with the command that requests the
    lock. `SessionClient` passes it here. The expiry's `hold_until(now)` function returns one of three things:

    * A time that has been reached: the ttl has run out. A `Withdrawal` then undoes the command, releasing the lock.
    * A later time: check again then.
    * NEVER: the acquisition is over, for example because the lock was released, so the expiry is dropped.

    Args:
        submit: Sends a `Withdrawal`. Its second argument is the current time.
    """

    def __init__(self, submit: Callable[[Withdrawal, int], None]) -> None:
        self._submit = submit
        self._expiries: list[Expiry] = []

    def __len__(self) -> int:
        return len(self._expiries)

    def add(self, expiry: Expiry, now: int) -> int:
        """Start tracking `expiry`, and return the time of its first check."""
        self._expiries.append(expiry)
        return expiry.hold_until(now)

    def withdraw_due(self, now: int) -> int:
        """Undo the command of each `Expiry` request that is due, and return the time of the next check."""
        next_check = NEVER
        expiries, self._expiries = self._expiries, []
        for expiry in expiries:
            until = expiry.hold_until(now)
            if until <= now:
                self._submit(Withdrawal(expiry.command, expiry.undo), now)
            elif until < NEVER:
                self._expiries.append(expiry)
                next_check = min(next_check, until)
        if not self._expiries:
            return NEVER
        return max(next_check, now + EXPIRY_CHECK_MS)

    def clear(self) -> None:
        self._expiries.clear()
