"""Exponential backoff: the pause between two attempts. It only computes; the caller waits, and adds jitter if it needs any."""

from __future__ import annotations

from typing import Final, TypeVar

__all__ = ["backoff"]

Duration = TypeVar("Duration", int, float)

_DOUBLINGS_MAX: Final = 32  # beyond every limit; a float would overflow after 1023


def backoff(pauses: int, first: Duration, limit: Duration) -> Duration:
    """
    Return the next pause: `first`, doubled for each earlier pause, and at most `limit`. The unit is the caller's.

    Args:
        pauses: How many there were since the last success.
    """
    return min(first * (1 << min(pauses, _DOUBLINGS_MAX)), limit)
