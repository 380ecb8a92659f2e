"""
Version 7 UUIDs, which are 128 bits long and rely on random numbers rather than a worker number for uniqueness.

::

    0                   48   52           64 66                                             128
    | unix time, ms     | 7  | counter hi | 2 | counter lo (30 bits) | random (32 bits)      |

The counter has 42 bits: 12 from RFC 9562's `rand_a` and 30 from `rand_b`. In each new millisecond it starts at a random
value whose top bit is zero, which leaves room for at least 2**41 more UUIDs. If it overflows, it carries into the time.

Source: RFC 9562, 5.7 and 6.2, method 1 ("fixed bit-length dedicated counter"), with its advice on seeding and rollover.
The bits are divided as in CPython 3.14's `uuid.uuid7()`.
"""

from __future__ import annotations

import os
import threading
import time
import uuid
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Final

from coordlib.errors import IdOverflow, UsageError
from coordlib.system import fork

__all__ = ["uuid7", "uuid7_time"]

_COUNTER_BITS: Final = 42
_TIME_BITS: Final = 48
_UNIX: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Source:
    """
    A thread-safe callable that returns strictly increasing version 7 UUIDs.

    Args:
        clock_ns: The wall clock, in nanoseconds since 1970. If it stalls or steps back, the counter advances instead.
        random: A function that returns the given number of random bytes. They must be cryptographically secure, and
            must differ between parent and child after a fork.
    """

    def __init__(self, clock_ns: Callable[[], int] = time.time_ns, random: Callable[[int], bytes] = os.urandom) -> None:
        self._clock_ns = clock_ns
        self._random = random
        # Reentrant, so that we can detect a signal handler that interrupts a call in the same thread.
        self._lock = threading.RLock()
        self._is_running = False
        self._needs_seed = False
        # The time and counter of the last UUID as one number, so that a counter overflow carries into the time.
        self._last = -1
        fork.register(self, is_kept=False)

    def _seed(self, time_ms: int) -> int:
        # The top bit is zero, to leave room for counting.
        seed = int.from_bytes(self._random(6), "big") >> 48 - (_COUNTER_BITS - 1)
        return time_ms << _COUNTER_BITS | seed

    def __call__(self) -> uuid.UUID:
        with self._lock:
            if self._is_running:
                raise UsageError(
                    "a signal handler or a finalizer called uuid7() while it interrupted another call: make the UUID "
                    "outside the handler"
                )
            self._is_running = True
            try:
                # Reset the flag before using it, so that a fork in between can set it again.
                needs_seed, self._needs_seed = self._needs_seed, False
                now_ms = max(0, self._clock_ns() // 1_000_000)
                last_ms = self._last >> _COUNTER_BITS  # -1 before the first
                if now_ms > last_ms:
                    number = self._seed(now_ms)
                elif needs_seed:
                    number = self._seed(last_ms + 1)
                else:
                    number = self._last + 1
                if number >> _COUNTER_BITS + _TIME_BITS:
                    raise IdOverflow("the clock is after the year 10889, the end of UUIDs of version 7: set the clock")
                self._last = number
            finally:
                self._is_running = False
        tail = int.from_bytes(self._random(4), "big")
        # 48 bits of time, version, 12 bits of counter, variant, 30 bits of counter, 32 random.
        high, low = number >> 30, number & 0x3FFF_FFFF
        return uuid.UUID(int=(high >> 12) << 80 | 7 << 76 | (high & 0xFFF) << 64 | 2 << 62 | low << 32 | tail)

    def after_fork_in_child(self) -> None:
        """Reseed the counter in a forked child, so that it does not continue the parent's sequence."""
        self._lock = threading.RLock()
        self._is_running = False
        self._needs_seed = True
        fork.register(self, is_kept=False)  # for the children of this child


_source = Source()


def uuid7() -> uuid.UUID:
    """
    Return a new version 7 UUID (RFC 9562), whose first 48 bits are the milliseconds since 1970.

    Within this process, the UUIDs are strictly increasing across all threads, even if the clock stalls or steps back.
    Uniqueness between processes relies on randomness: the first UUID of each millisecond has 73 random bits, and later
    ones have 32 new random bits each. A forked child starts with a new counter.

    Raises:
        UsageError: The call came from a signal handler or finaliser that interrupted another call of this function.
    """
    return _source()


def uuid7_time(value: uuid.UUID) -> datetime:
    """
    Return the time at which a version 7 UUID was generated.

    The time is in UTC with millisecond precision, and comes from the clock of the machine that generated the UUID.

    Raises:
        UsageError: `value` is not a version 7 UUID, or its time is after the year 9999.
    """
    if not isinstance(value, uuid.UUID) or value.variant != uuid.RFC_4122 or value.version != 7:
        raise UsageError(f"not a UUID of version 7: {value!r}")
    try:
        return _UNIX + timedelta(milliseconds=value.int >> 80)
    except OverflowError as exc:
        raise UsageError(f"the time of {value}, {value.int >> 80} ms since 1970, is after the year 9999") from exc
