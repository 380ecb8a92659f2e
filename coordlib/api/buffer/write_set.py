"""What a transaction has written to maps. `write_buffer` merges these writes into its reads, and commits them."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from coordlib.api.encoding.codec import Span
from coordlib.machine.commands import Part
from coordlib.machine.maps import Maps

__all__ = ["Place", "Write", "WriteSet"]

Place = tuple[bytes, bytes]  # the name of a map, and a key


class Write(NamedTuple):
    """The new value of a key, or None if it is deleted. See `Maps.put_key` for the other fields."""

    value: bytes | None
    ttl_ms: int | None
    keeps_expiry: bool


class WriteSet:
    """
    The last write of each key, indexed so that neither a scan of a map nor its `len()` has to visit all of them.

    For the `len()` of a map, it counts the map's *growth*: the written keys that now have a value, minus the written
    keys that had one before the transaction. `add` counts the first group. A write does not reveal whether its key
    existed, so every key is assumed to be new until the caller reads its stored value and passes it to `compare`.
    """

    def __init__(self) -> None:
        self._writes: dict[Place, Write] = {}  # oldest first
        # These three are keyed by the name of the map.
        self._sorted_keys: defaultdict[bytes, list[bytes]] = defaultdict(list)
        self._growth: defaultdict[bytes, int] = defaultdict(int)
        self._assumed_new: defaultdict[bytes, set[bytes]] = defaultdict(set)

    def __len__(self) -> int:
        return len(self._writes)

    def __contains__(self, place: object) -> bool:
        return place in self._writes

    def __getitem__(self, place: Place) -> Write:
        return self._writes[place]

    def add(self, name: bytes, key: bytes, write: Write) -> None:
        """Record a write to `key` in the map `name`, replacing any earlier write to it."""
        earlier = self._writes.pop((name, key), None)  # so that the key moves to the end of the order
        self._writes[name, key] = write
        if earlier is None:
            insort(self._sorted_keys[name], key)
            self._assumed_new[name].add(key)
        elif earlier.value is not None:
            self._growth[name] -= 1  # undo the count of the earlier write
        if write.value is not None:
            self._growth[name] += 1

    def values_in(self, name: bytes, span: Span) -> dict[bytes, bytes | None]:
        """Return the new value of each written key in a range of the map `name`."""
        start, stop = span
        keys = self._sorted_keys[name]
        first = bisect_left(keys, start)
        last = len(keys) if stop is None else bisect_left(keys, stop)
        return {key: self._writes[name, key].value for key in keys[first:last]}

    def growth(self, name: bytes) -> int:
        """Return the change in the size of the map `name`. It is exact once no key is `assumed_new`."""
        return self._growth[name]

    def assumed_new(self, name: bytes) -> list[bytes]:
        """Return the written keys whose stored values have not been passed to `compare` yet."""
        return sorted(self._assumed_new[name])

    def compare(self, name: bytes, stored: Mapping[bytes, bytes | None]) -> None:
        """Correct `growth` for the keys that existed. `stored` has the old value of some keys, or None if missing."""
        assumed_new = self._assumed_new[name]
        for key in assumed_new.intersection(stored):
            assumed_new.remove(key)
            if stored[key] is not None:
                self._growth[name] -= 1

    def parts(self) -> list[Part]:
        """Return the writes for the commit, oldest first."""
        parts = []
        for (name, key), write in self._writes.items():
            if write.value is None:
                part = Maps.delete_key.part(name, key)
            else:
                part = Maps.put_key.part(name, key, write.value, write.ttl_ms, write.keeps_expiry)
            parts.append(part)
        return parts

    def copy(self) -> WriteSet:
        copy = WriteSet()
        copy._writes.update(self._writes)
        copy._sorted_keys.update({name: keys.copy() for name, keys in self._sorted_keys.items()})
        copy._growth.update(self._growth)
        copy._assumed_new.update({name: keys.copy() for name, keys in self._assumed_new.items()})
        return copy
