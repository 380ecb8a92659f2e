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
_HEADER = Struct(">QQBQQ")  # time, run, _LIVE or _REMOVED, time to live in ms (0 for none), `live_until_ms`

# The positions of the header's fields, so that one can be read without unpacking the others.
_TIME: Final = slice(0, 8)
_STATUS: Final = slice(16, 17)
_TTL_MS: Final = slice(17, 25)
_LIVE_UNTIL_MS: Final = slice(25, 33)

_LIVE_BYTE: Final = bytes([_LIVE])


class LastWriterWins(Strategy):
    """
    The merge strategy that keeps the value with the latest timestamp.

    Each encoded state starts with its stamp in big-endian order, so the greater byte string is the later write.

    A merge keeps the later `live_until_ms` of the two states, even if that is the loser's. For example, suppose that a
    value with a time to live of an hour is replaced by one that lives for a second. The tombstone of the second value
    must then be kept for the hour, because a replica that has missed the second write still has the first value. If a
    replica only learns of such a longer-lived value later, the merge produces a new state, which spreads to all
    replicas.
    """

    name = "last-writer-wins"

    def merge(self, local: bytes, received: bytes) -> bytes:
        # The local state needs no check, because this replica has already accepted it.
        if received and (len(received) < _HEADER.size or received[_STATUS.start] > _REMOVED):
            raise RemoteProtocolError("not a state of last-writer-wins")
        winner, loser = (local, received) if local >= received else (received, local)
        loser_until_ms = loser[_LIVE_UNTIL_MS]
        if loser_until_ms <= winner[_LIVE_UNTIL_MS]:
            return winner
        return winner[: _LIVE_UNTIL_MS.start] + loser_until_ms + winner[_LIVE_UNTIL_MS.stop :]

    def live_until_ms(self, state: bytes) -> int:
        return int.from_bytes(state[_LIVE_UNTIL_MS], "big")

    def is_live(self, state: bytes) -> bool:
        return state[_STATUS] == _LIVE_BYTE

    def time(self, state: bytes) -> int:
        return int.from_bytes(state[_TIME], "big")

    def tombstone_of(self, state: bytes) -> bytes:
        # The tombstone keeps the value's stamp, so it wins over that value but loses to any later write.
        time, run, *_ = _HEADER.unpack_from(state)
        return _HEADER.pack(time, run, _REMOVED, 0, self.live_until_ms(state))

    def remove(self, state: bytes, stamp: Stamp) -> bytes:
        live_until_ms = max(self.live_until_ms(state), milliseconds_of(stamp.time))
        return _HEADER.pack(*stamp, _REMOVED, 0, live_until_ms)

    def put(self, value: bytes, stamp: Stamp, ttl_ms: int = 0) -> bytes:
        """Return the state for a newly written value. The caller must merge it with the state that it replaces."""
        live_until_ms = milliseconds_of(stamp.time) + ttl_ms if ttl_ms else FOREVER_MS
        return _HEADER.pack(*stamp, _LIVE, ttl_ms, live_until_ms) + value

    def value(self, state: bytes) -> bytes:
        return state[_HEADER.size :]

    def ttl_ms(self, state: bytes) -> int:
        return int.from_bytes(state[_TTL_MS], "big")
