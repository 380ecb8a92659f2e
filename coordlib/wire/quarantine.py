"""
Quarantine for peers that keep failing authentication, and rate limiting for log messages.

Both limit what a faulty or hostile peer can cost a node. `node.network` drops the frames of a quarantined connection
without trying to decrypt them, and uses `LogLimiter` so that a repeated fault does not flood the log.

This module does no I/O. The caller passes `now_ms` from any monotonic clock, and does the logging itself.
"""

from __future__ import annotations

from collections import deque
from typing import Final

__all__ = ["LogLimiter", "Quarantine"]

FAILURES_MAX: Final = 10
WINDOW_MS: Final = 10_000
"""`FAILURES_MAX` failures within this time start a quarantine."""
QUARANTINE_MS: Final = 30_000
PEERS_MAX: Final = 1024
"""The maximum number of peers to track. At the limit, the peer whose last failure is the oldest is dropped."""


class Quarantine:
    """
    A tracker that temporarily blocks peers after repeated authentication failures.

    A *peer* is any string that identifies the source of the failures, such as the id of a connection.
    """

    __slots__ = ("_failures", "_until_ms")

    def __init__(self) -> None:
        self._failures: dict[str, deque[int]] = {}  # failure times by peer; the most recent peer is last
        # When the quarantine of each peer ends. Every peer in here is also in `_failures`, so `PEERS_MAX` bounds both.
        self._until_ms: dict[str, int] = {}

    def record(self, peer: str, now_ms: int) -> bool:
        """Record a failed authentication by `peer`. Return True if this failure puts the peer into quarantine."""
        failures = self._failures.pop(peer, deque(maxlen=FAILURES_MAX))
        self._failures[peer] = failures  # moves the peer to the end
        if len(self._failures) > PEERS_MAX:
            forgotten = next(iter(self._failures))
            del self._failures[forgotten]
            self._until_ms.pop(forgotten, None)
        if self.is_quarantined(peer, now_ms):
            return False
        failures.append(now_ms)  # the deque keeps only the latest `FAILURES_MAX` times, oldest first
        if len(failures) < FAILURES_MAX or now_ms - failures[0] > WINDOW_MS:
            return False
        failures.clear()
        self._until_ms[peer] = now_ms + QUARANTINE_MS
        return True

    def is_quarantined(self, peer: str, now_ms: int) -> bool:
        """Return True if `peer` is in quarantine, in which case its input should be dropped unread."""
        return now_ms < self._until_ms.get(peer, now_ms)


class LogLimiter:
    """
    A rate limiter for repeated log messages.

    The first occurrence of a key is logged immediately. Later occurrences are logged at most once per interval, with a
    count. At most `keys_max` keys are tracked, and the key that was logged longest ago is evicted first.
    """

    __slots__ = ("_interval_ms", "_keys_max", "_logged")

    def __init__(self, *, interval_ms: int = 60_000, keys_max: int = 1024) -> None:
        self._interval_ms = interval_ms
        self._keys_max = keys_max
        self._logged: dict[str, tuple[int, int]] = {}  # key -> (time of the last log line, occurrences since)

    def limit(self, key: str, text: str, now_ms: int) -> str | None:
        """Count an occurrence of `key`. Return the text to log, or None if the message should be suppressed."""
        record = self._logged.get(key)
        if record is None:
            while len(self._logged) >= self._keys_max:
                del self._logged[next(iter(self._logged))]
            self._logged[key] = (now_ms, 0)
            return text
        logged_ms, count = record
        elapsed_ms = now_ms - logged_ms
        if elapsed_ms < self._interval_ms:
            self._logged[key] = (logged_ms, count + 1)
            return None
        del self._logged[key]  # moves the key to the end
        self._logged[key] = (now_ms, 0)
        return f"{text} ({count + 1} times in {elapsed_ms / 1000:.0f} s)" if count else text
