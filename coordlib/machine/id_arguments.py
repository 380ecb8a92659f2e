"""
The arguments of the commands in `ids`: the layout of a generator's ids, and the length of a window.

A layout says how many bits the time, the sequence and the worker have, how long a *unit* of time is, and the epoch from
which units are counted.
"""

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple, TypeAlias

from coordlib.errors import UsageError
from coordlib.machine.commands import check_time, check_uint, malformed
from coordlib.machine.limits import Limits, too_large

__all__ = ["DEFAULT_EPOCH_MS", "GeneratorLayout", "LayoutFields", "WindowMs"]

DEFAULT_EPOCH_MS = 1_735_689_600_000
"""The epoch used when a layout specifies 0: 2025-01-01T00:00Z. Log replay depends on it, so it must never change."""


class GeneratorLayout(NamedTuple):
    """
    The replicated part of a generator's layout, which defines how the bits of an id are arranged.

    The fields are stored in commands and snapshots, so their order must not change.
    """

    time_bits: int
    sequence_bits: int
    worker_bits: int
    unit_ms: int
    epoch_ms: int
    worker_is_lowest: int  # from the highest bit: time, sequence, worker if 1; time, worker, sequence if 0

    @property
    def workers(self) -> int:
        return 1 << self.worker_bits

    @property
    def units_max(self) -> int:
        """The number of time units that the layout can represent without setting bit 63 of an id."""
        return 1 << min(self.time_bits, 63 - self.sequence_bits - self.worker_bits)

    def unit_at(self, now_ms: int) -> int:
        """Return the first time unit that begins at or after `now_ms`, or 0 if `now_ms` is before the epoch."""
        elapsed_ms = now_ms - self.epoch_ms
        return max(0, -(-elapsed_ms // self.unit_ms))  # a division that rounds up

    def units_in(self, duration_ms: int) -> int:
        """Convert a duration from milliseconds to time units, with a minimum of one unit."""
        return max(1, duration_ms // self.unit_ms)

    def __str__(self) -> str:
        place = "lowest" if self.worker_is_lowest else "in the middle"
        return (
            f"{self.time_bits} bits of {self.unit_ms} ms, {self.sequence_bits} of sequence, "
            f"{self.worker_bits} of worker ({place}), epoch {self.epoch_ms}"
        )


def _check_layout(value: Any, limits: Limits) -> None:
    if type(value) is not list or len(value) != 6:
        raise malformed("a layout must be six numbers")
    for item in value:
        check_uint(item, limits)
    time_bits, sequence_bits, worker_bits, unit_ms, epoch_ms, worker_is_lowest = value
    # An id has 63 usable bits, so that it is positive as a signed 64-bit integer. At least one is needed for the time.
    if not 1 <= time_bits <= 63 or sequence_bits + worker_bits > 62:
        raise UsageError(
            f"a layout needs 1 to 63 bits of time, not {time_bits}, and at most 62 of sequence and worker, "
            f"not {sequence_bits} and {worker_bits}"
        )
    if not 1 <= unit_ms <= 10_000 or worker_is_lowest > 1:
        raise UsageError(f"a layout's unit must be 1 to 10000 ms, not {unit_ms}; its order 0 or 1")
    check_time(epoch_ms, limits)


def _check_window(value: Any, limits: Limits) -> None:
    check_uint(value, limits)
    if value == 0:
        raise UsageError("a window must be at least 1 ms")
    if value > limits.ids_window_ms_max:
        raise too_large("the window", "ids_window_ms_max", limits.ids_window_ms_max, value)


LayoutFields: TypeAlias = Annotated[Sequence[int], _check_layout]
WindowMs: TypeAlias = Annotated[int, _check_window]
