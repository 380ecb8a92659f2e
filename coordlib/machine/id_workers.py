"""
The workers of an id generator: the record of each one, those that are excluded, and an index of when each is free.

A process takes a lease on a worker, and may then mint ids whose times are within the lease's window. The module `ids`
decides which worker to lease. All times here are in the units of the generator's layout.
"""

from collections.abc import Iterable, Sequence
from heapq import heappush, heapreplace
from typing import Any, NamedTuple

from coordlib.cbor import decode, encode
from coordlib.machine.id_arguments import GeneratorLayout

__all__ = ["WINDOWS_KEPT_MAX", "GeneratorState", "IdExclusion", "WorkerRecord", "decode_worker", "merge_ranges"]

WINDOWS_KEPT_MAX = 8  # windows remembered per worker, including the current one
_HEAP_SLACK = 64  # spare entries that a generator's heap may have, so that a small one is not rebuilt all the time


class WorkerRecord(NamedTuple):
    """
    The latest lease and recent time windows of one worker number.

    A window can begin later than the date, for example after a restore. Each lease therefore has its own clock, which
    is the date plus `offset`, so that a renewal still grants a full window.

    The fields are stored in snapshots, so their order must not change.
    """

    lease: int  # the number of the worker's latest lease
    offset: int  # the number of units by which the lease's clock is ahead of the date
    is_returned: bool  # True if the holder has given the lease up with `IdWindows.return_`
    windows: list[tuple[int, int, str]]  # up to WINDOWS_KEPT_MAX of (begin, until, owner); the last is current
    session: int = 0  # the session that last leased or renewed it, or 0 if the workers were not pooled then

    def encode(self) -> bytes:
        return encode(tuple(self) if self.session else self[:-1])

    @property
    def until(self) -> int:
        """The end of the current window, on the lease's clock."""
        _begin, until, _owner = self.windows[-1]
        return until

    @property
    def free_at(self) -> int:
        """The date, in time units, at which this worker becomes free."""
        return self.until - self.offset


def decode_worker(record: bytes) -> WorkerRecord:
    lease, offset, is_returned, rows, *session = decode(record)
    windows = [(begin, until, owner) for begin, until, owner in rows]
    return WorkerRecord(lease, offset, is_returned, windows, *session)


class IdExclusion(NamedTuple):
    """
    The ids that a generator must not mint, because another system has minted them or still uses their workers.

    The fields are stored in snapshots, so their order must not change.
    """

    floor: int = 0  # no new window begins before this time unit
    workers: Sequence[Sequence[int]] = ()  # half-open ranges [start, stop), sorted and merged

    def has_worker(self, worker: int) -> bool:
        return any(start <= worker < stop for start, stop in self.workers)

    def count_workers(self) -> int:
        return sum([stop - start for start, stop in self.workers])

    def allowed_worker(self, position: int) -> int:
        """Return the worker at `position` among those not excluded. If 1 and 2 are excluded, position 1 gives 3."""
        worker = position
        for start, stop in self.workers:
            if start <= worker:
                worker += stop - start  # skip the excluded range
        return worker


def merge_ranges(ranges: Iterable[Sequence[int]]) -> list[tuple[int, int]]:
    """Sort half-open ranges, and join those that overlap or touch."""
    merged: list[tuple[int, int]] = []
    for start, stop in sorted(map(tuple, ranges)):
        if merged:
            last_start, last_stop = merged[-1]
            if start <= last_stop:
                merged[-1] = (last_start, max(stop, last_stop))
                continue
        if start < stop:
            merged.append((start, stop))
    return merged


class _NextFree(NamedTuple):
    """The worker that is, or will be, the first to become free."""

    free_at: int  # the date, in time units
    worker: int


class GeneratorState:
    """A generator's layout and an index of when each of its workers becomes free, derived from their records."""

    __slots__ = ("exclusion", "free_at", "heap", "layout")

    def __init__(self, layout: GeneratorLayout, exclusion: Sequence[Any] = ()) -> None:
        """Create the state of a generator without workers. `exclusion` has the fields of an `IdExclusion`."""
        self.layout = layout
        self.exclusion = IdExclusion(*exclusion)
        # Worker -> the date, in time units, at which it becomes free.
        # Invariant: the keys are the workers that have been used and are not excluded.
        self.free_at: dict[int, int] = {}
        # A min-heap of (unit, worker), for finding the worker that becomes free first. It is updated lazily: a renewal
        # leaves the worker's old entry, which is corrected when it reaches the top. Stale entries differ between
        # members, but never affect the choice of worker, which depends only on `free_at`.
        # Invariant: each worker in `free_at` has an entry that is no later than its time there.
        self.heap: list[tuple[int, int]] = []

    @property
    def allowed_count(self) -> int:
        """The number of workers that are not excluded."""
        return self.layout.workers - self.exclusion.count_workers()

    def set_free_at(self, worker: int, unit: int) -> None:
        if self.exclusion.has_worker(worker):
            # An excluded worker is never chosen again. But it keeps its record, and its lease can still be returned.
            return
        previous = self.free_at.get(worker)
        self.free_at[worker] = unit
        if previous is None or unit < previous:
            heappush(self.heap, (unit, worker))
            if len(self.heap) > 2 * len(self.free_at) + _HEAP_SLACK:  # most entries are duplicates by now
                self._rebuild_heap()
        else:
            # Renewed workers tend to be near the top of the heap. Correct a few entries to keep `earliest_free` fast.
            for _ in range(2):
                self._correct_top_entry()

    def exclude(self, exclusion: IdExclusion) -> None:
        self.exclusion = exclusion
        self.free_at = {worker: at for worker, at in self.free_at.items() if not exclusion.has_worker(worker)}
        self._rebuild_heap()

    def free_all(self) -> None:
        """Make every used worker free at once, by setting the time at which it becomes free to 0."""
        self.free_at = dict.fromkeys(self.free_at, 0)
        self._rebuild_heap()

    def unused_worker(self) -> int:
        """Return a worker that is neither used nor excluded, which must exist."""
        position = len(self.free_at)
        # Workers are used in order, so if n have been used, the allowed worker at position n is normally unused. But a
        # state that version 0.4.0 wrote after an exclusion can have gaps. If position n is used, the other n - 1 used
        # workers cannot fill the n positions below it, so search downwards.
        while self.exclusion.allowed_worker(position) in self.free_at:
            position -= 1
        return self.exclusion.allowed_worker(position)

    def earliest_free(self) -> _NextFree | None:
        """Return the worker with the earliest free time, or None if no worker has been used."""
        while self._correct_top_entry():
            pass
        return _NextFree(*self.heap[0]) if self.heap else None

    def _rebuild_heap(self) -> None:
        self.heap = sorted([(unit, worker) for worker, unit in self.free_at.items()])

    def _correct_top_entry(self) -> bool:
        """Update the top heap entry to its worker's actual free time, and return True if it was out of date."""
        if self.heap:
            unit, worker = self.heap[0]
            actual = self.free_at[worker]
            if unit != actual:
                heapreplace(self.heap, (actual, worker))
                return True
        return False
