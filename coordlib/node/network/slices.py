"""A limit on how long a member works at a stretch, so that its loop can poll the sockets and run the timers."""

from __future__ import annotations

from collections.abc import Callable

__all__ = ["Slice"]


class Slice:
    """
    A period of work, which ends after `duration_ms` or when `size_bytes` have been processed.

    For a slice that is limited only by time, leave `size_bytes` at its default and never subtract from `left_bytes`.

    Attributes:
        left_bytes: The number of bytes that may still be processed. The caller subtracts what it processes.
    """

    def __init__(self, clock: Callable[[], int], duration_ms: int, size_bytes: int = 1) -> None:
        self._clock = clock
        self._duration_ms = duration_ms
        self._size_bytes = size_bytes
        self.renew()

    def renew(self) -> None:
        """Reset the slice. Its time starts to run at the next call of `has_room`."""
        self._end_ms: int | None = None
        self.left_bytes = self._size_bytes

    def has_room(self) -> bool:
        """Return True if more work may be done in this slice, which is always the case at the first call."""
        if self._end_ms is None:
            self._end_ms = self._clock() + self._duration_ms
            return True
        return self.left_bytes > 0 and self._clock() < self._end_ms
