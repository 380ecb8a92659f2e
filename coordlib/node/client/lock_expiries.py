"""The release of locks whose ttl has run out. This runs in the node thread, so it works even if the holder hangs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from coordlib.node.timers import NEVER
from coordlib.operations.request import Expiry, Withdrawal

__all__ = ["LockExpiries"]

EXPIRY_CHECK_MS: Final = 20
"""The minimum interval between two checks for due `Expiry` requests, so that one check can handle many of them."""


class LockExpiries:
    """
    The `Expiry` requests of a client that are not due yet.

    A lock with a ttl submits such a request before it is acquired. The request's `hold_until` function returns the time
    at which to check it again, and a time that has been reached means that the lock must be released.

    Args:
        submit: Sends a withdrawal. Its second argument is the current time.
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
