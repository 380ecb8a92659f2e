"""The interface that every merge strategy implements, and the stamps that identify writes."""

from __future__ import annotations

from typing import Final, NamedTuple

__all__ = ["FOREVER_MS", "Stamp", "Strategy"]

FOREVER_MS: Final = (1 << 62) - 1
"""The result of `Strategy.live_until_ms` for a value that never expires."""


class Stamp(NamedTuple):
    """
    The unique identifier of a write to a key.

    Attributes:
        time: Its hybrid clock time (see `clock`). This is later than any time that its key had before, so the write
            wins over everything that its writer has seen, regardless of clock skew.
        run: A random number that identifies one lifetime of the writing process.
    """

    time: int
    run: int


class Strategy:
    """
    The base class for the rules that encode and merge a map's values.

    A key that was never written has the state `b""`.

    There are two ways to make a tombstone. `remove` is for a deletion by the application, which is a new write with a
    stamp. `tombstone_of` is for a value that a replica discards independently, as when it has expired.
    """

    name: str

    def merge(self, local: bytes, received: bytes) -> bytes:
        """
        Return a state that combines all writes and deletions in the `local` state and the `received` one.

        Raises:
            RemoteProtocolError: One of the arguments is not a valid state for this strategy.
        """
        raise NotImplementedError

    def is_live(self, state: bytes) -> bool:
        """Return True if `state` holds a value, and False if it only records a deletion."""
        raise NotImplementedError

    def time(self, state: bytes) -> int:
        """Return the hybrid clock time of the latest write recorded in `state`."""
        raise NotImplementedError

    def ttl_ms(self, state: bytes) -> int:
        """Return the value's time to live in ms, counted from when it was written, or 0 if it never expires."""
        return 0

    def live_until_ms(self, state: bytes) -> int:
        """
        Return the time until which this value, or a value that it replaced, may still be live on some replica.

        The time is in milliseconds since 1970. After it, a tombstone has no known value left to suppress, so a replica
        that is short of memory may forget the tombstone early.
        """
        return FOREVER_MS

    def tombstone_of(self, state: bytes) -> bytes:
        """
        Return a tombstone for the values in `state`.

        It does not delete concurrent writes that are not in `state`.
        """
        raise NotImplementedError

    def remove(self, state: bytes, stamp: Stamp) -> bytes:
        """Return the state that results from deleting the key at `stamp`."""
        return self.tombstone_of(state) if state else state

    def sweep(self, local: bytes, peers: bytes, before: int) -> bytes:
        """
        Return `local` without the writes that are older than the time `before`, and of which the peer has no record.

        `peers` is the peer's state of the key, which has been merged into `local`, or b"". See `Replica.sweep`.
        """
        raise NotImplementedError
