"""
The strategy "last-writer-wins", which is the only one whose values can have a time to live.

A key's state is b"" if the key was never written. Otherwise it holds either a value or a tombstone. Its stamp
identifies the write, by a time and a random number for the writing process. Its `live_until_ms` is the time until which
this value, or one that it replaced, may still exist on some replica. The tombstone is needed until then. `Strategy`
documents the methods.

After `live_until_ms`, a replica that is short of memory may forget the tombstone independently
(`Replica.forget_expired`). Advancing the horizon instead would make replicas that were away for a few minutes resync
and lose their writes.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from coordlib.errors import RemoteProtocolError
from coordlib.eventual.clock import milliseconds_of
from coordlib.eventual.strategies.base import FOREVER_MS, Stamp, Strategy

__all__ = ["LastWriterWins"]

_LIVE: Final = 0
_REMOVED: Final = 1  # greater than _LIVE, so that a deletion wins over a value with the same stamp

# A state consists of this header, followed by the value. The fields are the stamp's `time` and `run`, the status
# (_LIVE or _REMOVED), the time to live in ms (0 for none), and `live_until_ms`.
_HEADER = Struct(">QQBQQ")

# The positions of the header's fields, so that one can be read without unpacking the others.
_TIME: Final = slice(0, 8)
_STATUS: Final = slice(16, 17)
_TTL_MS: Final = slice(17, 25)
_LIVE_UNTIL_MS: Final = slice(25, 33)

_LIVE_BYTE: Final = bytes([_LIVE])


class LastWriterWins(Strategy):
    """
    The merge strategy that keeps the value with the latest timestamp.

    The numbers in a state are big-endian, so they can be compared as byte strings. The stamp comes first, so the
    greater state is the later write.

    A merge keeps the later `live_until_ms` of the two states, even if that is the loser's. For example, suppose that a
    value with a time to live of an hour is replaced by one that lives for a second. The tombstone of the second value
    must then be kept for the hour, because a replica that has missed the second write still has the first value. If a
    replica only learns of such a longer-lived value later, the merge produces a new state, which spreads to all
    replicas.
    """

    name = "last-writer-wins"

    def merge(self, local: bytes, received: bytes) -> bytes:
        # The local state needs no check, because this replica has already accepted it. b"" is valid too.
        if received and (len(received) < _HEADER.size or received[_STATUS.start] > _REMOVED):
            raise RemoteProtocolError("not a state of last-writer-wins")
        winner, loser = (local, received) if local >= received else (received, local)
        loser_until_ms = loser[_LIVE_UNTIL_MS]
        if loser_until_ms <= winner[_LIVE_UNTIL_MS]:
            return winner
        # Return the winner, but with the loser's `live_until_ms`.
        return winner[: _LIVE_UNTIL_MS.start] + loser_until_ms + winner[_LIVE_UNTIL_MS.stop :]

    def live_until_ms(self, state: bytes) -> int:
        return int.from_bytes(state[_LIVE_UNTIL_MS], "big")

    def is_live(self, state: bytes) -> bool:
        return state[_STATUS] == _LIVE_BYTE

    def time(self, state: bytes) -> int:
        return int.from_bytes(state[_TIME], "big")

    def tombstone_of(self, state: bytes) -> bytes:
        """Discard a value, as when it has expired. The tombstone keeps its stamp, so it loses to any later write."""
        time, run, *_ = _HEADER.unpack_from(state)
        return _HEADER.pack(time, run, _REMOVED, 0, self.live_until_ms(state))

    def remove(self, state: bytes, stamp: Stamp, needed_ms: int = 0) -> bytes:
        """
        Return the tombstone for a deletion by the application, which is a new write with its own stamp.

        It also wins over the earlier writes that have not arrived yet, so it is written even if `state` has no value.

        Args:
            needed_ms: How long the tombstone is kept for such writes, even by a replica that is short of memory.
        """
        live_until_ms = max(self.live_until_ms(state), milliseconds_of(stamp.time) + needed_ms)
        return _HEADER.pack(*stamp, _REMOVED, 0, live_until_ms)

    def sweep(self, local: bytes, peers: bytes, before: int) -> bytes:
        # Any state that the peer has was written after the deletions that it has forgotten, so the merge has decided.
        return local if peers or self.time(local) >= before else self.tombstone_of(local)

    def put(self, value: bytes, stamp: Stamp, ttl_ms: int = 0) -> bytes:
        """Return the state for a newly written value. The caller must merge it with the state that it replaces."""
        live_until_ms = milliseconds_of(stamp.time) + ttl_ms if ttl_ms else FOREVER_MS
        return _HEADER.pack(*stamp, _LIVE, ttl_ms, live_until_ms) + value

    def value(self, state: bytes) -> bytes:
        return state[_HEADER.size :]

    def ttl_ms(self, state: bytes) -> int:
        return int.from_bytes(state[_TTL_MS], "big")
