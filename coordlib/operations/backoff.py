"""Exponential backoff. This module only computes the delays. The caller does the waiting, and adds jitter if needed."""

from __future__ import annotations

from typing import Final, TypeVar

__all__ = ["backoff"]

Duration = TypeVar("Duration", int, float)

_DOUBLINGS_MAX: Final = 32  # enough to reach any limit; a float would overflow after 1023


def backoff(pauses: int, first: Duration, limit: Duration) -> Duration:
    """
    Return the delay before the next retry, which starts at `first` and doubles each time, up to `limit`.

    The result is in the same unit as `first` and `limit`.

    Args:
        pauses: The number of delays since the last success.
    """
    return min(first * (1 << min(pauses, _DOUBLINGS_MAX)), limit)
