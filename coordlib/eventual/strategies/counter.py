"""
The strategy "counter", whose value is the sum of what all writers have added. `Strategy` describes the methods.

A deleted counter leaves a tombstone in which every total is marked as removed. Replicas eventually forget tombstones.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, TypeAlias

from coordlib import cbor
from coordlib.errors import QuotaExceeded
from coordlib.eventual.strategies.base import Stamp, Strategy
from coordlib.eventual.strategies.tables import decode_tables

__all__ = ["CounterStrategy"]


@dataclass(slots=True)
class _Tally:
    """What one writer has added to a counter."""

    time: int = 0  # of its last increment
    total: int = 0  # the sum of its increments
    # The same two numbers as of the counter's last deletion. The writer contributes `total - removed_total`.
    removed_time: int = 0
    removed_total: int = 0

    def remove(self) -> None:
        self.removed_time = self.time
        self.removed_total = self.total


_Counts: TypeAlias = dict[tuple[int, int], _Tally]
"""A counter's state. Each writer is identified by its run and the time of its first increment."""

# An encoded state has one table of six integers per row: the two that identify a writer, and the four of its `_Tally`.
_COUNTER_TABLES: Final = ((int,) * 6,)

TOTAL_MAX: Final = 2**63 - 1


class CounterStrategy(Strategy):
    """
    A counter strategy that stores each writer's running total, and how much of that total has been deleted.

    Only the writer changes its own total, so increments are never lost or counted twice, even if another process
    deletes the counter concurrently.
    """

    name = "counter"

    def merge(self, local: bytes, received: bytes) -> bytes:
        if local == received or not received:
            return local
        counts = _decode_counts(local)
        for writer, other in _decode_counts(received).items():
            tally = counts.setdefault(writer, _Tally())
            if other.time > tally.time:
                tally.time = other.time
                tally.total = other.total
            if other.removed_time > tally.removed_time:
                tally.removed_time = other.removed_time
                tally.removed_total = other.removed_total
        return _encode_counts(counts)

    def is_live(self, state: bytes) -> bool:
        return any(tally.time > tally.removed_time for tally in _decode_counts(state).values())

    def time(self, state: bytes) -> int:
        return max((tally.time for tally in _decode_counts(state).values()), default=0)

    def tombstone_of(self, state: bytes) -> bytes:
        counts = _decode_counts(state)
        for tally in counts.values():
            tally.remove()
        return _encode_counts(counts)

    def sweep(self, local: bytes, peers: bytes, before: int) -> bytes:
        counts = _decode_counts(local)
        peers_counts = _decode_counts(peers)
        for writer, tally in counts.items():
            if tally.time < before and writer not in peers_counts:
                tally.remove()
        return _encode_counts(counts)

    def add(self, state: bytes, amount: int, stamp: Stamp, absent_from: int = 0) -> bytes:
        """
        Return `state` with `amount` added to this writer's total.

        Args:
            absent_from: The time from which the writer counts as cut off. A tally from before that time is not
                continued after it, so that `sweep` can remove the old additions and keep the new ones.

        Raises:
            QuotaExceeded: The writer's total would not fit into 64 bits.
        """
        counts = _decode_counts(state)
        # Continue this run's newest tally, or start one. A run can have several: once its replica has forgotten a
        # tombstone, it counts from zero again, while other replicas may still have its old tally. If both tallies had
        # the same key, a merge would subtract the old `removed_total` from the new total. So the key has `first_time`.
        first_time = max((first for run, first in counts if run == stamp.run), default=stamp.time)
        if first_time < absent_from <= stamp.time:
            first_time = stamp.time
        tally = counts.setdefault((stamp.run, first_time), _Tally())
        tally.time = stamp.time
        tally.total += amount
        if abs(tally.total) > TOTAL_MAX:
            raise QuotaExceeded(f"the counter would have the sum {tally.total}, which does not fit into 64 bits")
        return _encode_counts(counts)

    def value(self, state: bytes) -> int:
        return sum(tally.total - tally.removed_total for tally in _decode_counts(state).values())


def _encode_counts(counts: _Counts) -> bytes:
    rows = [
        [run, first_time, tally.time, tally.total, tally.removed_time, tally.removed_total]
        for (run, first_time), tally in sorted(counts.items())
    ]
    return cbor.encode([rows])


def _decode_counts(state: bytes) -> _Counts:
    if not state:
        return {}
    (rows,) = decode_tables(state, _COUNTER_TABLES)
    return {
        (run, first_time): _Tally(time, total, removed_time, removed_total)
        for run, first_time, time, total, removed_time, removed_total in rows
    }
