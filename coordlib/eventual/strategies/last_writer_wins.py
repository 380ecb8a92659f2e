"""The strategy "last-writer-wins", which is the only one whose values can have a time to live."""

from __future__ import annotations

from struct import Struct
from typing import Final

from coordlib.errors import RemoteProtocolError
from coordlib.eventual.clock import milliseconds_of
from coordlib.eventual.strategies.base import FOREVER_MS, Stamp, Strategy

__all__ = ["LastWriterWins"]

_LIVE: Final = 0
_REMOVED: Final = 1  # greater than _LIVE, so that a deletion wins over a value with the same stamp

# A state consists of this header, followed by the value.
_HEAD = Struct(">QQBQQ")  # time, run, _LIVE or _REMOVED, time to live in ms (0 for none), `last_ms`

# The positions of the header's fields, so that one can be read without unpacking the others.
_TIME: Final = slice(0, 8)
_STATUS: Final = slice(16, 17)
_TTL_MS: Final = slice(17, 25)
_LAST_MS: Final = slice(25, 33)

_LIVE_BYTE: Final = bytes([_LIVE])


class LastWriterWins(Strategy):
    """
    The merge strategy that keeps the value with the latest timestamp.

    Each encoded state starts with its stamp in big-endian order, so the greater byte string is the later write.

    A merge keeps the later `last_ms` of the two states, even if that is the loser's. For example, suppose that a value
    with a time to live of an hour is replaced by one that lives for a second. The tombstone of the second value must
    then be kept for the hour, because a replica that has missed the second write still has the first value. If a
    replica only learns of such a longer-lived value later, the merge produces a new state, which spreads to all
    replicas.
    """

    name = "last-writer-wins"

    def merge(self, a: bytes, b: bytes) -> bytes:
        # Only `b` needs checking, because `a` is a state that this replica has already accepted.
        if b and (len(b) < _HEAD.size or b[_STATUS.start] > _REMOVED):
            raise RemoteProtocolError("not a state of last-writer-wins")
        winner, loser = (a, b) if a >= b else (b, a)
        loser_last_ms = loser[_LAST_MS]
        if loser_last_ms <= winner[_LAST_MS]:
            return winner
        return winner[: _LAST_MS.start] + loser_last_ms + winner[_LAST_MS.stop :]

    def last_ms(self, state: bytes) -> int:
        return int.from_bytes(state[_LAST_MS], "big")

    def is_live(self, state: bytes) -> bool:
        return state[_STATUS] == _LIVE_BYTE

    def time(self, state: bytes) -> int:
        return int.from_bytes(state[_TIME], "big")

    def drop(self, state: bytes) -> bytes:
        # The tombstone keeps the value's stamp, so it wins over that value but loses to any later write.
        time, run, *_ = _HEAD.unpack_from(state)
        return _HEAD.pack(time, run, _REMOVED, 0, self.last_ms(state))

    def remove(self, state: bytes, stamp: Stamp) -> bytes:
        last_ms = max(self.last_ms(state), milliseconds_of(stamp.time))
        return _HEAD.pack(*stamp, _REMOVED, 0, last_ms)

    def put(self, value: bytes, stamp: Stamp, ttl_ms: int = 0) -> bytes:
        """Return the state for a newly written value. The caller must merge it with the state that it replaces."""
        last_ms = milliseconds_of(stamp.time) + ttl_ms if ttl_ms else FOREVER_MS
        return _HEAD.pack(*stamp, _LIVE, ttl_ms, last_ms) + value

    def value(self, state: bytes) -> bytes:
        return state[_HEAD.size :]

    def ttl_ms(self, state: bytes) -> int:
        return int.from_bytes(state[_TTL_MS], "big")
