"""An id generator that works without a cluster, and relies on the operator to assign unique worker numbers."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence

from coordlib.errors import IdOverflow, UsageError
from coordlib.ids.inspecting import IdInfo, inspect
from coordlib.ids.layout import DEFAULT, Layout
from coordlib.ids.minter import Minter, MinterInfo, NeedsWait, NeedsWindow, local_clock_ns

__all__ = ["StandaloneIds", "standalone"]


def standalone(
    *,
    worker: int,
    layout: Layout = DEFAULT,
    clock: Callable[[], int] = time.time_ns,
    elapsed: Callable[[], int] = local_clock_ns,
) -> StandaloneIds:
    """
    Return a thread-safe id generator that does not need a cluster.

    Give each process its own worker number::

        order_ids = coordlib.ids.standalone(worker=7)
        order_id = order_ids.mint()

    **Guarantees.** Within this process, ids are unique and strictly increasing, even if the clock later steps back. The
    operator is responsible for preventing duplicates between processes:

    * Every process that mints ids needs its own `worker` number.
    * When a process reuses a worker number, its wall clock must be later than the last id minted with that number. That
      id may be up to a second ahead of the previous process's clock.
    * A forked child needs a different worker number. Its copy of this generator raises ForkedError.

    Args:
        worker: A number from 0 to `layout.workers - 1` that no other running process uses.
        clock: The wall clock, in nanoseconds since 1970. It is only read once, during this call.
        elapsed: A monotonic clock in nanoseconds, with any origin. It is used to advance the timestamps in ids.

    Raises:
        UsageError: `worker` is out of range, or the clock is before the layout's epoch.
        IdOverflow: The clock is past the end of the layout.
    """
    return StandaloneIds(worker, layout, clock, elapsed)


class StandaloneIds:
    """An id generator with a fixed worker number, which needs no cluster. Use `standalone()` to create one."""

    mint: Callable[[], int]
    """
    Return a new id. This blocks while the ids of this process are more than a second ahead of the clock.

    Raises:
        IdOverflow: The layout has no ids left.
        ForkedError: The generator was created in the parent of this forked process.
    """

    def __init__(self, worker: int, layout: Layout, clock: Callable[[], int], elapsed: Callable[[], int]) -> None:
        if isinstance(worker, bool) or not isinstance(worker, int) or not 0 <= worker < layout.workers:
            raise UsageError(f"worker must be 0 to {layout.workers - 1} in the layout {layout.name!r}, not {worker!r}")
        self.worker = worker
        self.layout = layout
        self._minter = Minter(layout, clock_ns=elapsed, max_ahead_ms=max(1000, layout.unit_ms), on_exhausted=self._wait)
        unit = (clock() // 1_000_000 - layout.epoch) // layout.unit_ms
        if unit < 0:
            raise UsageError(
                f"the clock is before {layout.start_of(0)}, the epoch of the layout {layout.name!r}: "
                "set the clock, or use an earlier epoch"
            )
        # An earlier run may have used the current unit.
        first = unit + 1
        if first >= layout.units_max:
            raise IdOverflow(
                f"the clock is after {layout.expires_at}, the end of the layout {layout.name!r}: use a later epoch"
            )
        self._minter.install(worker, first, layout.units_max, first)
        self.mint = self._minter.mint

    @staticmethod
    def _wait(need: NeedsWindow | NeedsWait) -> None:
        if isinstance(need, NeedsWindow):
            raise need
        time.sleep(need.seconds)

    def next(self) -> int:
        """Return a new id. This is an alias of `mint()`."""
        return self.mint()

    def __iter__(self) -> Iterator[int]:
        """Return the generator itself, which is an infinite iterator of new ids."""
        return self

    def __next__(self) -> int:
        return self.mint()

    def mint_many(self, count: int) -> Sequence[int]:
        """
        Return `count` new consecutive ids in ascending order, blocking if necessary like `mint`.

        The result is a `range` if the layout has the worker in its lowest bits.

        Raises:
            UsageError: `count` is negative, or exceeds the number of ids that the layout provides per second.
            IdOverflow, ForkedError: As for `mint`.
        """
        return self._minter.mint_many(count)

    def inspect(self, number: int) -> IdInfo:
        """Split an id into its parts. Raise UsageError if `number` is not a valid id in this generator's layout."""
        return inspect(number, self.layout)

    def info(self) -> MinterInfo:
        """Return a snapshot of the generator's state and statistics, such as how often it had to wait for the clock."""
        return self._minter.info()
