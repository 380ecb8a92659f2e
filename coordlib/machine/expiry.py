"""
An index of the keys in maps that have a limited lifetime, with which `Maps` finds the keys that it has to delete.

A key with a TTL expires at a deadline. An ephemeral key is deleted when its session ends. A key can have both limits.

The index identifies a key by its *place*, which is the length of the map's name, the name and the key, joined together.
One table holds the expiry of each place. A second table has no values, and only serves to list the places in order. It
has three *sections*:

1. The keys with a deadline in *urgent* maps, by deadline. These are the maps behind coordlib's own primitives, such as
   elections and leases, whose keys must not wait behind a backlog of the application's expired keys.
2. The other keys with a deadline, by deadline.
3. The ephemeral keys, by session.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from itertools import chain, islice
from typing import NamedTuple

from coordlib.errors import invariant
from coordlib.machine.table import BytesTable, Space

__all__ = ["EXPIRY_BYTES", "ExpiryEntry", "ExpiryIndex"]

_RECORD = struct.Struct(">QQQ")  # an `ExpiryEntry`
_NAME_SIZE = struct.Struct(">I")
EXPIRY_BYTES = _RECORD.size + _NAME_SIZE.size  # the size of an entry, excluding the map name and key

# A key of the ordered table is a section, then a deadline or a session, and then a place.
_ORDER = struct.Struct(">BQ")

# The sections of the ordered table.
_URGENT = 0
_NOT_URGENT = 1
_SESSION = 2


class ExpiryEntry(NamedTuple):
    """
    The deadline or session that limits a key's lifetime.

    The entry applies to the value written at the log index `revision`. It is obsolete once the key is written again.
    """

    revision: int
    deadline_ms: int  # on the cluster's monotonic clock (`Context.now_ms`), or 0 for no deadline
    session: int  # 0 if the key is not ephemeral


class ExpiryIndex:
    """
    An index of the expiring keys in all maps.

    Args:
        urgent: The names of maps whose expired keys are removed first, regardless of how many other keys are due.

    Attributes:
        table: The mapping from map name and key to expiry, which is included in snapshots.
    """

    def __init__(self, space: Space, urgent: frozenset[bytes]) -> None:
        self._urgent = urgent
        self.table = BytesTable(space)
        # The ordered table is derived from `table`, and is not part of snapshots. A `Space` adds up the sizes of its
        # tables, so a separate one keeps this table from counting towards the size of the replicated state.
        self._order = BytesTable(Space(space.reclaimer))
        self._counts: dict[int, int] = {}  # session -> the number of its ephemeral keys

    def __len__(self) -> int:
        return len(self.table)

    def get(self, name: bytes, key: bytes) -> ExpiryEntry | None:
        record = self.table.get(_place(name, key))
        return None if record is None else ExpiryEntry(*_RECORD.unpack(record))

    def set(self, name: bytes, key: bytes, expiry: ExpiryEntry) -> None:
        self.discard(name, key)
        self.load(_place(name, key), _RECORD.pack(*expiry))

    def load(self, place: bytes, record: bytes) -> None:
        """Add an encoded entry, such as one from a snapshot, to the index."""
        self.table.put(place, record)
        _, deadline_ms, session = _RECORD.unpack(record)
        if deadline_ms:
            self._order.put(_ORDER.pack(self._section_of(place), deadline_ms) + place, b"")
        if session:
            self._order.put(_ORDER.pack(_SESSION, session) + place, b"")
            self._counts[session] = self._counts.get(session, 0) + 1

    def discard(self, name: bytes, key: bytes) -> None:
        """Remove a key's expiry, if it has one."""
        place = _place(name, key)
        record = self.table.delete(place)
        if record is None:
            return
        _, deadline_ms, session = _RECORD.unpack(record)
        if deadline_ms:
            self._order.delete(_ORDER.pack(self._section_of(place), deadline_ms) + place)
        if session:
            self._order.delete(_ORDER.pack(_SESSION, session) + place)
            self._counts[session] -= 1
            if not self._counts[session]:
                del self._counts[session]

    def _section_of(self, place: bytes) -> int:
        """Return the section in which the deadline of `place` is listed."""
        (size,) = _NAME_SIZE.unpack_from(place)
        name = place[_NAME_SIZE.size : _NAME_SIZE.size + size]
        return _URGENT if name in self._urgent else _NOT_URGENT

    def count_of(self, session: int) -> int:
        """Return the number of ephemeral keys that belong to `session`."""
        return self._counts.get(session, 0)

    def of_session(self, session: int) -> list[tuple[bytes, bytes]]:
        """Return (map name, key) for each ephemeral key that belongs to `session`."""
        if session not in self._counts:
            return []
        return list(self._places(_ORDER.pack(_SESSION, session), _ORDER.pack(_SESSION, session + 1)))

    def keys_of(self, name: bytes, start: bytes, limit: int) -> list[bytes]:
        """Return up to `limit` keys of the map `name` that have an expiry, beginning at `start`."""
        prefix = _place(name, b"")
        places = [place for place, _ in islice(self.table.items(prefix + start), limit)]
        # The items may have run on into the next map.
        return [place[len(prefix) :] for place in places if place.startswith(prefix)]

    def due(self, now_ms: int, limit: int) -> list[tuple[bytes, bytes]]:
        """
        Return (map name, key) for up to `limit` keys whose TTL has expired.

        Keys in the maps that were passed to the constructor as `urgent` come first.
        """
        # The end of a range is exclusive, so add 1 to include the keys that expire exactly at `now_ms`.
        urgent = self._places(_ORDER.pack(_URGENT, 0), _ORDER.pack(_URGENT, now_ms + 1))
        others = self._places(_ORDER.pack(_NOT_URGENT, 0), _ORDER.pack(_NOT_URGENT, now_ms + 1))
        return list(islice(chain(urgent, others), limit))

    def first_ms(self) -> int | None:
        """Return the earliest deadline of any key, or None if no key has one."""
        if not len(self._order):
            return None
        deadlines: list[int] = []
        for section in (_URGENT, _NOT_URGENT):
            first = next(self._order.items(bytes([section]), bytes([section + 1])), None)
            if first is not None:
                entry, _ = first
                _, deadline_ms = _ORDER.unpack_from(entry)
                deadlines.append(deadline_ms)
        return min(deadlines, default=None)

    def _places(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield (map name, key) for each entry in a range of the ordered table."""
        for entry, _ in self._order.items(start, stop):
            (size,) = _NAME_SIZE.unpack_from(entry, _ORDER.size)
            begin = _ORDER.size + _NAME_SIZE.size
            yield entry[begin : begin + size], entry[begin + size :]

    def check_invariants(self) -> None:
        """Verify that the derived indexes match the table. Used by tests."""
        other = ExpiryIndex(Space(self.table._space.reclaimer), self._urgent)
        for place, record in self.table.items():
            other.load(place, record)
        invariant(dict(other._order.items()) == dict(self._order.items()), "the order of the expiries")
        invariant(other._counts == self._counts, "the number of expiries of a session")


def _place(name: bytes, key: bytes) -> bytes:
    return _NAME_SIZE.pack(len(name)) + name + key
