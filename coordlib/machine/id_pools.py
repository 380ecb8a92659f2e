"""
The workers of one layout, across all the generators that have it. Together, they are the layout's *pool*.

The table in `ids` has a record for each name and worker. A pool is an index of those records by worker, with which
`ids` keeps the names from minting the same id. All times here are in the units of the layout.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from coordlib.machine.id_workers import GeneratorState, WorkerRecord

__all__ = ["LayoutPool", "PoolChoice"]

# These two constants must not change, or an existing log would have a different result when it is applied again.
#
# While less than an eighth of a pool is leased, each name of a process gets its own worker, and thus the layout's full
# rate. The rest of the pool is kept for processes that have no worker yet.
_SPARE_DIVISOR: Final = 8
_CANDIDATES_MAX: Final = 1024  # the number of free workers that are compared, which bounds the cost of a lease


class PoolChoice(NamedTuple):
    """A worker that a name can lease without repeating the ids of another name."""

    worker: int
    begin: int
    offset: int  # see `WorkerRecord`
    lease: int | None  # the lease that the name joins, or None for a new one


class _Use(NamedTuple):
    """The latest window of one name on one worker. Uses sort by lease, and then by how long they hold the worker."""

    lease: int
    held_until: int  # like `free_at`, but 0 once the lease has been returned
    free_at: int
    begin: int
    until: int
    offset: int
    session: int


class _PooledWorker(NamedTuple):
    """A summary of the uses of one worker."""

    newest: _Use
    held_until: int
    free_at: int
    until: int
    older_until: int  # the end of the windows whose lease is not the newest


_UNUSED: Final = _PooledWorker(_Use(0, 0, 0, 0, 0, 0, 0), held_until=0, free_at=0, until=0, older_until=0)


def _summarise(uses: Collection[_Use]) -> _PooledWorker:
    newest = max(uses)
    return _PooledWorker(
        newest,
        held_until=max([use.held_until for use in uses]),
        free_at=max([use.free_at for use in uses]),
        until=max([use.until for use in uses]),
        older_until=max([use.until for use in uses if use.lease != newest.lease], default=0),
    )


@dataclass(slots=True)
class LayoutPool:
    """
    An index of the workers of all generators with one layout.

    The order of its dicts differs between members, so no choice depends on it.
    """

    window_max: int  # a worker that is not free within this time is stranded
    _uses: dict[int, dict[bytes, _Use]] = field(default_factory=dict)  # worker -> name -> use
    # The summaries are brought up to date on demand, or loading a snapshot would take quadratic time in the names.
    _summaries: dict[int, _PooledWorker] = field(default_factory=dict, compare=False)
    _changed: set[int] = field(default_factory=set, compare=False)

    def note(self, name: bytes, worker: int, held: WorkerRecord, free_at: int) -> None:
        """Update the index after the record of `name` and `worker` has changed."""
        begin, until, _owner = held.windows[-1]
        held_until = 0 if held.is_returned else free_at
        use = _Use(held.lease, held_until, free_at, begin, until, held.offset, held.session)
        self._uses.setdefault(worker, {})[name] = use
        self._changed.add(worker)

    def free_all(self) -> None:
        """Make every worker free at once. Their windows still count."""
        for uses in self._uses.values():
            for name, use in uses.items():
                uses[name] = use._replace(held_until=0, free_at=0)
        self._changed.update(self._uses)

    def _update_summaries(self) -> None:
        while self._changed:
            worker = self._changed.pop()
            self._summaries[worker] = _summarise(self._uses[worker].values())

    def is_exclusive(self, worker: int, lease: int, unit: int) -> bool:
        """Return True if `lease` is the newest of `worker`, and no other lease has a window that ends after `unit`."""
        self._update_summaries()
        pooled = self._summaries[worker]
        return pooled.newest.lease == lease and pooled.older_until <= unit

    def choose(
        self, name: bytes, generator: GeneratorState, session: int, now: int, floor: int, records: int, room: int
    ) -> PoolChoice | None:
        """
        Choose a free worker for `name`, one that `session` already holds, or a stranded one. Otherwise, return None.

        Args:
            floor: The earliest time at which the window may begin.
            records, room: The numbers of records that exist and that `id_workers_max` still allows. Once half are used,
                the choice avoids new records.
        """
        self._update_summaries()
        joinable = self._find_joinable(name, generator, session, now, floor)
        joined = min(
            (choice for choice in joinable if room > 0 or self._has_record(name, choice.worker)),
            key=lambda choice: (self._rank_by_records(name, choice.worker), choice.worker),
            default=None,
        )
        if joined is not None:
            leased = sum([pooled.held_until > now for pooled in self._summaries.values()])
            if leased * _SPARE_DIVISOR >= generator.allowed_count:
                return joined

        def rank(worker: int) -> tuple[object, ...]:
            # Prefer a window that begins on time, and then the worker that has been free for longest.
            until = self._summaries.get(worker, _UNUSED).until
            by_records = self._rank_by_records(name, worker) if records >= room else ()
            return max(until, floor), by_records, until, worker

        free = (each for each in self._find_free(generator, now) if room > 0 or self._has_record(name, each))
        worker = min(islice(free, _CANDIDATES_MAX), key=rank, default=None)
        if worker is None and joined is None:
            stranded = (
                each for each in self._find_stranded(generator, now) if room > 0 or self._has_record(name, each)
            )
            worker = min(stranded, key=rank, default=None)
        if worker is None:
            return joined
        begin = max(floor, self._summaries.get(worker, _UNUSED).until)
        return PoolChoice(worker, begin, offset=begin - now, lease=None)

    def _find_free(self, generator: GeneratorState, now: int) -> Iterator[int]:
        """Yield the workers that no process holds, in order, and far enough to include an unused one."""
        for position in range(min(generator.allowed_count, len(self._summaries) + 1)):
            worker = generator.exclusion.allowed_worker(position)
            pooled = self._summaries.get(worker, _UNUSED)
            is_stranded = pooled.free_at - now > self.window_max
            if pooled.held_until <= now and not is_stranded:
                yield worker

    def _find_stranded(self, generator: GeneratorState, now: int) -> Iterator[int]:
        """Yield the workers that are held only by leases from before the date went back."""
        horizon = now + self.window_max
        for worker, pooled in self._summaries.items():
            if pooled.free_at <= horizon or generator.exclusion.has_worker(worker):
                continue
            if not any(now < use.held_until <= horizon for use in self._uses[worker].values()):
                yield worker

    def _find_joinable(
        self, name: bytes, generator: GeneratorState, session: int, now: int, floor: int
    ) -> Iterator[PoolChoice]:
        """Yield the leases of `session` that `name` can join. It takes over their clock, which must therefore suit."""
        for worker, pooled in self._summaries.items():
            use = pooled.newest
            if use.session != session or not 0 < use.held_until - now <= self.window_max:
                continue
            begin = max(now + use.offset, use.begin)
            earlier = self._uses[worker].get(name, _UNUSED.newest)
            is_late_enough = begin >= max(floor, earlier.until, pooled.older_until)
            if is_late_enough and not generator.exclusion.has_worker(worker):
                yield PoolChoice(worker, begin, use.offset, use.lease)

    def _has_record(self, name: bytes, worker: int) -> bool:
        return name in self._uses.get(worker, ())

    def _rank_by_records(self, name: bytes, worker: int) -> tuple[bool, int]:
        """Return a key that is lowest for a worker that has a record of `name`, and then of the most other names."""
        return not self._has_record(name, worker), -len(self._uses.get(worker, ()))
