"""The queue of changed keys between a replica and one watch of an eventual map."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

__all__ = ["Watcher", "do_nothing"]


class Watcher:
    """
    A record of the keys of a map that have changed since the application last checked, with their previous states.

    Because each key is recorded once, a slow consumer needs no more memory than the map itself, and only misses values
    that were overwritten in the meantime.

    Args:
        start, stop: The range of keys to watch, from `start` up to but excluding `stop`. If `stop` is None, it is
            unbounded.

    Attributes:
        before: The previous state of each key that has changed, until `Replica.take` moves it to `taken`.
        taken: Changed keys and their previous states, ready for the application to consume.
    """

    __slots__ = ("before", "start", "stop", "taken", "wake")

    def __init__(self, start: bytes = b"", stop: bytes | None = None) -> None:
        self.start = start
        self.stop = stop
        self.before: dict[bytes, bytes] = {}
        self.taken: deque[tuple[bytes, bytes]] = deque()
        # Called once, at the next change. It must not block or raise.
        self.wake: Callable[[], object] = do_nothing

    def changed(self, key: bytes, old: bytes) -> None:
        """Record that `key`, whose state was `old`, has changed, and wake the consumer."""
        if key < self.start or (self.stop is not None and key >= self.stop):
            return
        self.before.setdefault(key, old)
        wake, self.wake = self.wake, do_nothing
        wake()


def do_nothing() -> None:
    """Do nothing. This is the `wake` callback of a watcher that has no waiting consumer."""
