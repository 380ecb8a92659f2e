"""The strategies "keep-all", "set", "max" and "min", which track the writes that each state has seen."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, TypeAlias

from coordlib import cbor
from coordlib.eventual.strategies.base import Stamp, Strategy
from coordlib.eventual.strategies.tables import decode_tables

__all__ = ["Causal", "sort_key"]

# A write is identified by the two fields of its `Stamp`: its run and its time.
_Seen: TypeAlias = dict[int, int]  # run -> time of its latest write
_Write: TypeAlias = list[Any]  # a row of the table of values, as it is decoded: [run, time, value]
_WritesByStamp: TypeAlias = dict[tuple[int, int], _Write]

_RUN, _TIME, _VALUE = range(3)

# The column types of the two tables in an encoded state: (run, time) for `seen`, and (run, time, value) for `values`.
_CAUSAL_TABLES: Final = ((int, int), (int, int, bytes))


class Causal(Strategy):
    """
    A merge strategy that detects concurrent writes. It implements "keep-all", "set", "max" and "min".

    A state has two parts. `values` holds each current value under the stamp of its write. `seen` holds, for each
    run, the time of its latest write that this state reflects, even if the value has since been removed.

    When a value is missing from one side of a merge, that side has either not seen the write or has removed the value.
    It has removed the value if its `seen` time for that run has reached the time of the write. So no record of each
    removed value is needed, and a removal never affects a write that it has not seen.

    Source: Bieniusa et al. 2012, "An optimized conflict-free replicated set".

    Args:
        choose: A function that picks the winner among concurrent values, or None to keep all of them.
    """

    def __init__(self, name: str, choose: Callable[[Iterable[bytes]], bytes] | None = None) -> None:
        self.name = name
        self._choose = choose

    @property
    def keeps_all(self) -> bool:
        return self._choose is None

    def merge(self, local: bytes, received: bytes) -> bytes:
        if local == received or not received:
            return local
        seen, values = _decode(local)
        other_seen, other_values = _decode(received)
        writes = _by_stamp(values)
        other_writes = _by_stamp(other_values)
        merged = _not_removed(writes, other_seen, other_writes) | _not_removed(other_writes, seen, writes)
        for run, time in other_seen.items():
            seen[run] = max(time, seen.get(run, 0))
        return _encode(seen, merged.values())

    def is_live(self, state: bytes) -> bool:
        _, values = _decode(state)
        return bool(values)

    def time(self, state: bytes) -> int:
        """Return the time of the latest write that `state` has seen, even if its value has been removed."""
        seen, _ = _decode(state)
        return max(seen.values(), default=0)

    def tombstone_of(self, state: bytes) -> bytes:
        """Return `state` without its values. It keeps `seen`, so a merge removes them from other replicas too."""
        seen, _ = _decode(state)
        return _encode(seen, [])

    def sweep(self, local: bytes, peers: bytes, before: int) -> bytes:
        seen, values = _decode(local)
        _, peers_values = _decode(peers)
        peers_writes = _by_stamp(peers_values)
        kept = [[run, time, value] for run, time, value in values if time >= before or (run, time) in peers_writes]
        return _encode(seen, kept)

    def put(self, state: bytes, new: Sequence[bytes], stamp: Stamp) -> bytes:
        """
        Return `state` with its values replaced by `new`.

        The "max" and "min" strategies return `state` unchanged if an existing value wins.
        """
        seen, values = _decode(state)
        if self._choose is not None:
            old = [value for _, _, value in values]
            if self._choose([*new, *old]) in old:
                return state
        # Values are stored by (run, time), so each needs its own time. They count down from `last_time` to the stamp's.
        last_time = stamp.time + len(new) - 1
        new_values = [[stamp.run, last_time - offset, value] for offset, value in enumerate(new)]
        seen[stamp.run] = last_time
        return _encode(seen, new_values)

    def add(self, state: bytes, value: bytes, stamp: Stamp) -> bytes:
        """Return `state` with `value` added. If `value` is already present, the new write replaces the old one."""
        seen, values = _decode(state)
        seen[stamp.run] = stamp.time
        return _encode(seen, [*_without(values, value), [stamp.run, stamp.time, value]])

    def discard(self, state: bytes, value: bytes) -> bytes:
        """Return `state` with `value` removed, if it is present."""
        seen, values = _decode(state)
        return _encode(seen, _without(values, value))

    def values(self, state: bytes) -> list[bytes]:
        """
        Return the distinct values in `state` in sorted order.

        The "max" and "min" strategies return only the winner.
        """
        _, values = _decode(state)
        distinct = sorted({value for _, _, value in values})
        if self._choose is not None and distinct:
            return [self._choose(distinct)]
        return distinct


def _without(values: Iterable[_Write], value: bytes) -> list[_Write]:
    return [write for write in values if write[_VALUE] != value]


def _by_stamp(values: Iterable[_Write]) -> _WritesByStamp:
    return {(write[_RUN], write[_TIME]): write for write in values}


def _not_removed(writes: _WritesByStamp, other_seen: _Seen, other_writes: _WritesByStamp) -> _WritesByStamp:
    """Return the `writes` that the other side of a merge has not removed: it still has them, or has never seen them."""
    return {
        stamp: write
        for stamp, write in writes.items()
        if stamp in other_writes or write[_TIME] > other_seen.get(write[_RUN], 0)
    }


def _encode(seen: _Seen, values: Iterable[_Write]) -> bytes:
    return cbor.encode([sorted(seen.items()), sorted(values)])


def _decode(state: bytes) -> tuple[_Seen, Sequence[_Write]]:
    """Return the two parts of a state. The values are shared with a cache, so they must not be modified."""
    if not state:
        return {}, []
    seen, values = decode_tables(state, _CAUSAL_TABLES)
    return dict(seen), values


def sort_key(value: bytes) -> tuple[int, Any, bytes]:
    """
    Return the sort key by which "max" and "min" compare encoded values.

    Numbers come before strings, and strings before all other values. Ties are broken by the encoding, so that every
    replica chooses the same winner.
    """
    decoded = cbor.decode_untrusted(value)
    if type(decoded) in (int, float):
        return 1, decoded, value
    if type(decoded) is str:
        return 2, decoded, value
    return 3, 0, value
