"""The monotonic clock that leases and timeouts use."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from typing import Final

CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", -1))
"""
The id of a monotonic clock that keeps running while the machine is suspended, so that leases still expire.

This is CLOCK_BOOTTIME on Linux and CLOCK_MONOTONIC on macOS. Windows has no clock ids, so the value is -1 there, and
the functions below use `time.monotonic_ns`, which on Windows also keeps running.
"""


def monotonic_ms() -> int:
    """
    Return the monotonic clock's time in milliseconds, rounded down.

    Only differences between values are meaningful.
    """
    nanoseconds = time.monotonic_ns() if CLOCK < 0 else time.clock_gettime_ns(CLOCK)
    return nanoseconds // 1_000_000


def nanosecond_clock() -> Callable[[], int]:
    """
    Return a callable that reads the monotonic clock in nanoseconds.

    This is for hot paths. The result is implemented in C, and is twice as fast as a Python function that does the same.
    """
    return time.monotonic_ns if CLOCK < 0 else functools.partial(time.clock_gettime_ns, CLOCK)
