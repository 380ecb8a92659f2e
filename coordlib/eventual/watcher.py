"""The queue of changed keys between a replica and one watch of an eventual map."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

__all__ = ["Watcher"]


class Watcher:
    """
    A record of the keys of a map that have changed since the application last checked, with their previous states.

    Because each key is recorded once, a slow consumer needs no more memory than the map itself, and only misses values
    that were overwritten in the meantime. Its methods must be called under the replica's lock.

    Args:
        start, stop: The range of keys to watch, from `start` up to but excluding `stop`. If `stop` is None, it is
            unbounded.

    Attributes:
        pending: The previous state of each key that has changed, until `collect` moves it to `ready`.
        ready: Changed keys and their previous states, ready for the application to consume.
    """

    __slots__ = ("pending", "ready", "start", "stop", "wake")

    def __init__(self, start: bytes = b"", stop: bytes | None = None) -> None:
        self.start = start
        self.stop = stop
        self.pending: dict[bytes, bytes] = {}
        self.ready: deque[tuple[bytes, bytes]] = deque()
        # Called once, at the next change. It must not block or raise.
        self.wake: Callable[[], object] = _do_nothing

    def changed(self, key: bytes, old: bytes) -> None:
        """Record that `key`, whose state was `old`, has changed, and wake the consumer."""
        if key < self.start or (self.stop is not None and key >= self.stop):
            return
        self.pending.setdefault(key, old)
        wake, self.wake = self.wake, _do_nothing
        wake()

    def collect(self, wake: Callable[[], object]) -> None:
        """Refill `ready` from `pending` if it is empty. If it is still empty, call `wake` on the next change."""
        if self.pending and not self.ready:
            ready = deque(self.pending.items())
            # One statement without calls, so that Ctrl-C cannot separate the two assignments.
            self.ready, self.pending = ready, {}
        self.wake = _do_nothing if self.ready else wake

    def wake_consumer(self) -> None:
        """Wake the consumer if it is waiting, even though nothing has changed."""
        wake, self.wake = self.wake, _do_nothing
        wake()


def _do_nothing() -> None:
    """Do nothing. This is the `wake` callback of a watcher that has no waiting consumer."""
