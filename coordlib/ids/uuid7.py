"""UUIDs of version 7: 128 bits, unique by random numbers instead of a worker number.

::

    0                   48   52           64 66                                             128
    | unix time, ms     | 7  | counter hi | 2 | counter lo (30 bits) | random (32 bits)      |

The counter has 42 bits: 12 of RFC 9562's `rand_a` and 30 of `rand_b`. In each new millisecond it starts at a
random value whose top bit is zero, so at least 2**41 more UUIDs fit. At its end it carries into the time.

Source: RFC 9562, 5.7 and 6.2, method 1 ("fixed bit-length dedicated counter"), with its advice on seeding and
rollover. The bits are divided as in CPython 3.14's `uuid.uuid7()`.
"""

from __future__ import annotations

import os
import threading
import time
import uuid
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Final

from coordlib import fork
from coordlib.errors import IdOverflow, UsageError

__all__ = ["uuid7", "uuid7_time"]

_COUNTER_BITS: Final = 42
_TIME_BITS: Final = 48
_UNIX: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Source:
    """
    A source of rising UUIDs. Any thread may call it.

    Args:
        clock_ns: Nanoseconds since 1970. While it stands still or steps back, the counter advances.
        random: Returns the given number of random bytes. They must be fit for secrets and differ after a fork.
    """

    def __init__(
        self, clock_ns: Callable[[], int] = time.time_ns, random: Callable[[int], bytes] = os.urandom
    ) -> None:
        self._clock_ns = clock_ns
        self._random = random
        # Reentrant, to tell an interrupting call of the same thread from a call of another one.
        self._lock = threading.RLock()
        self._is_running = False
        self._needs_seed = False
        # Time and counter of the last UUID as one number, so that adding 1 carries.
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
                    raise IdOverflow(
                        "the clock is after the year 10889, the end of UUIDs of version 7: set the clock"
                    )
                self._last = number
            finally:
                self._is_running = False
        tail = int.from_bytes(self._random(4), "big")
        # 48 bits of time, version, 12 bits of counter, variant, 30 bits of counter, 32 random.
        high, low = number >> 30, number & 0x3FFF_FFFF
        return uuid.UUID(int=(high >> 12) << 80 | 7 << 76 | (high & 0xFFF) << 64 | 2 << 62 | low << 32 | tail)

    def after_fork_in_child(self) -> None:
        """Continue with another counter than the parent."""
        self._lock = threading.RLock()
        self._is_running = False
        self._needs_seed = True
        fork.register(self, is_kept=False)  # for the children of this child


_source = Source()


def uuid7() -> uuid.UUID:
    """
    Return a new UUID of version 7 (RFC 9562). Its first 48 bits are the milliseconds since 1970.

    UUIDs rise strictly within this process, across threads, even if the clock stands still or steps back.
    Between processes they are unique by chance: 73 random bits at each new millisecond, 32 within one. A
    forked child starts with a new counter.

    Raises:
        UsageError: A signal handler or a finalizer interrupted this function and called it.
    """
    return _source()


def uuid7_time(value: uuid.UUID) -> datetime:
    """
    Return the time of a UUID (UTC, whole milliseconds), by the clock of the process that made it.

    Raises:
        UsageError: It is not a UUID of version 7, or its time is after the year 9999.
    """
    if not isinstance(value, uuid.UUID) or value.variant != uuid.RFC_4122 or value.version != 7:
        raise UsageError(f"not a UUID of version 7: {value!r}")
    try:
        return _UNIX + timedelta(milliseconds=value.int >> 80)
    except OverflowError as exc:
        raise UsageError(
            f"the time of {value}, {value.int >> 80} ms since 1970, is after the year 9999"
        ) from exc
