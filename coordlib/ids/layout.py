"""
Id layouts, which divide the 63 bits of an id between time, sequence number and worker number.

The *worker number* identifies the process that *mints*, or generates, the id. The *sequence number* distinguishes the
ids that one worker mints at the same time. The fields come in one of two orders:

::

    worker lowest   bit 63: 0 | time | sequence | worker     DEFAULT, SONYFLAKE, JS53
    worker between  bit 63: 0 | time | worker | sequence     TWITTER, DISCORD, INSTAGRAM

Bit 63 is never set, so an id is positive in every language with 64-bit integers. Time is counted in *units* of
`unit_ms` milliseconds since the layout's epoch.

This module is pure arithmetic and never reads a clock.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, Literal

from coordlib.errors import ConfigError, UsageError

__all__ = ["COORDLIB_EPOCH_MS", "DEFAULT", "DISCORD", "INSTAGRAM", "JS53", "LAYOUTS", "SONYFLAKE", "TWITTER", "Layout"]

COORDLIB_EPOCH_MS: Final = 1_735_689_600_000
"""The default epoch, 2025-01-01T00:00Z."""

_ID_BITS: Final = 63
# The latest time that a `datetime` can hold, which is the end of the year 9999, in milliseconds since 1970.
_CALENDAR_MS: Final = (datetime.max.replace(tzinfo=UTC) - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1)


def _checked(value: object, setting: str, low: int, high: int, advice: str) -> int:
    """Return `value` if it is an int from `low` to `high`. Otherwise raise `ConfigError`, ending with `advice`."""
    if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
        raise ConfigError(f"{setting} must be an int from {low} to {high}, not {value!r}: {advice}")
    return value


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """
    A description of how the bits of an id are divided between time, sequence number and worker number.

    Use one of the presets, such as `DEFAULT` or `JS53`, or define your own::

        layout = Layout(time_bits=41, sequence_bits=14, worker_bits=8, name="busy")
        order_ids = cluster.ids("orders", layout=layout)

    All programs that mint or decode an id must use the same layout. Two layouts are equal if all their fields are
    equal. Every id of a valid layout is below 2**63, is never negative, and can be converted to a date.

    Args:
        time_bits: The number of bits that count time units since the epoch. They run out at `expires_at`.
        sequence_bits: Each worker can mint 2**sequence_bits ids per time unit before `on_overflow` applies.
        worker_bits: Up to 2**worker_bits processes can mint at the same time.
        unit_ms: The length of a time unit, from 1 to 10,000 milliseconds.
        epoch_ms: The start of unit 0, in milliseconds since 1970. None selects the default, 2025-01-01T00:00Z.
        worker_is_lowest: True orders the fields as time, sequence, worker. False orders them as time, worker, sequence,
            like Twitter's ids.
        datacenter_bits: The number of high worker bits that are reported as a data centre (or, for Discord, as the
            worker that contains the process). This only affects decoding, because minting treats all worker numbers
            alike.
        name: A name for use in messages. Different layouts should have different names.
        on_overflow: What to do when the sequence numbers of a unit run out. "borrow" starts on the next unit early,
            running at most a second (or one unit, if that is longer) ahead of the clock, and "wait" waits for the next
            unit.

    Raises:
        ConfigError: The fields are invalid. The message suggests valid values.
    """

    time_bits: int
    sequence_bits: int
    worker_bits: int
    unit_ms: int = 1
    epoch_ms: int | None = None
    worker_is_lowest: bool = True
    datacenter_bits: int = 0
    name: str = "own"
    on_overflow: Literal["borrow", "wait"] = "borrow"

    def __post_init__(self) -> None:
        _checked(self.time_bits, "time_bits", 1, _ID_BITS, "41 bits of 1 ms last 69 years")
        _checked(self.sequence_bits, "sequence_bits", 0, 32, "12 bits give 4096 ids per unit")
        _checked(self.worker_bits, "worker_bits", 0, 32, "10 are 1024 workers")
        bits = self.time_bits + self.sequence_bits + self.worker_bits
        if bits > _ID_BITS:
            time_bits_max = _ID_BITS - self.sequence_bits - self.worker_bits
            if time_bits_max > 0:
                advice = f"use at most {time_bits_max} time_bits"
            else:
                advice = "use fewer sequence_bits and worker_bits, 22 together for example"
            raise ConfigError(
                f"time_bits {self.time_bits}, sequence_bits {self.sequence_bits} and worker_bits {self.worker_bits} "
                f"are {bits} bits, but a positive 64-bit number has {_ID_BITS}: {advice}"
            )
        _checked(self.unit_ms, "unit_ms", 1, 10_000, "1 is usual, 10 if time_bits are scarce")
        if self.epoch_ms is not None:
            # The minimum is 1, because the cluster stores an epoch of 0 to mean that a layout has none of its own.
            advice = "milliseconds since 1970, or None for the cluster's own"
            _checked(self.epoch_ms, "epoch_ms", 1, _CALENDAR_MS, advice)
        if self.epoch + self.units_max * self.unit_ms > _CALENDAR_MS:
            units_left = (_CALENDAR_MS - self.epoch) // self.unit_ms
            time_bits_max = units_left.bit_length() - 1  # the most bits whose units all fit
            alternative = ", or a smaller unit_ms" if self.unit_ms > 1 else ""
            raise ConfigError(
                f"{self.time_bits} time_bits of {self.unit_ms} ms reach beyond the year 9999, the last one that dates "
                f"support: use at most {time_bits_max} time_bits{alternative}"
            )
        _checked(self.datacenter_bits, "datacenter_bits", 0, self.worker_bits, "they are the high part of worker_bits")
        if not isinstance(self.worker_is_lowest, bool):
            raise ConfigError(f"worker_is_lowest must be True or False, not {self.worker_is_lowest!r}")
        if self.on_overflow not in ("borrow", "wait"):
            raise ConfigError(f'on_overflow must be "borrow" or "wait", not {self.on_overflow!r}')
        if not isinstance(self.name, str) or not self.name:
            raise ConfigError(f"name must be a non-empty string, not {self.name!r}")

    @property
    def epoch(self) -> int:
        """The start of unit 0, in milliseconds since 1970."""
        return COORDLIB_EPOCH_MS if self.epoch_ms is None else self.epoch_ms

    @property
    def units_max(self) -> int:
        """The number of time units in the layout. Units are numbered from 0 to `units_max - 1`."""
        return 1 << self.time_bits

    @property
    def workers(self) -> int:
        """The number of available worker numbers, which range from 0 to `workers - 1`."""
        return 1 << self.worker_bits

    @property
    def sequences(self) -> int:
        """The number of ids that one worker can mint per time unit."""
        return 1 << self.sequence_bits

    @property
    def expires_at(self) -> datetime:
        """The time (UTC) at which the layout runs out of ids."""
        return self.start_of(self.units_max)

    def with_epoch(self, epoch_ms: int) -> Layout:
        """
        Return a copy of this layout with another epoch, in milliseconds since 1970.

        Raise ConfigError if it is invalid.
        """
        return dataclasses.replace(self, epoch_ms=epoch_ms)

    def start_of(self, unit: int) -> datetime:
        """Return the time (UTC) at which `unit` starts. Pass `units_max` to get the end of the last unit."""
        return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=self.epoch + unit * self.unit_ms)

    def compose(self, unit: int, sequence: int, worker: int) -> int:
        """
        Combine a time unit, a sequence number and a worker number into an id, with 0 <= id < 2**63.

        Raises:
            UsageError: One of the values does not fit into its bits.
        """
        for value, count, part in (
            (unit, self.units_max, "unit"),
            (sequence, self.sequences, "sequence"),
            (worker, self.workers, "worker"),
        ):
            if not 0 <= value < count:
                raise UsageError(
                    f"{part} {value} does not fit into the layout {self.name!r}, which has 0 to {count - 1}"
                )
        if self.worker_is_lowest:
            return (unit << self.sequence_bits | sequence) << self.worker_bits | worker
        return (unit << self.worker_bits | worker) << self.sequence_bits | sequence

    def decompose(self, number: int) -> tuple[int, int, int]:
        """
        Split an id into its time unit, sequence number and worker number.

        Raises:
            UsageError: `number` is negative, or too large for this layout.
        """
        if isinstance(number, bool) or not isinstance(number, int):
            raise UsageError(f"an id must be an int, not {number!r}")
        low_bits = self.sequence_bits + self.worker_bits
        if not 0 <= number < self.units_max << low_bits:
            raise UsageError(
                f"{number} is not an id of the layout {self.name!r}, which has 0 to {(self.units_max << low_bits) - 1}"
            )
        unit = number >> low_bits
        if self.worker_is_lowest:
            sequence = (number >> self.worker_bits) & (self.sequences - 1)
            worker = number & (self.workers - 1)
        else:
            worker = (number >> self.sequence_bits) & (self.workers - 1)
            sequence = number & (self.sequences - 1)
        return unit, sequence, worker

    def time_of(self, number: int) -> datetime:
        """
        Return the start (UTC) of the time unit in which an id was minted.

        Raise UsageError if the id is out of range.
        """
        unit, _sequence, _worker = self.decompose(number)
        return self.start_of(unit)


DEFAULT: Final = Layout(time_bits=41, sequence_bits=12, worker_bits=10, name="default")
"""
The default layout: 41 bits of milliseconds, 12 bits of sequence number and 10 bits of worker number.

It allows 1,024 workers to mint 4,096 ids per millisecond each, until 2094.
"""

TWITTER: Final = Layout(
    time_bits=41,
    sequence_bits=12,
    worker_bits=10,
    epoch_ms=1_288_834_974_657,
    worker_is_lowest=False,
    datacenter_bits=5,
    name="twitter",
)
"""
Twitter's layout: 41 bits of milliseconds since 2010-11-04, 5 of data centre, 5 of worker and 12 of sequence number.

It lasts until 2080. Source: twitter-archive/snowflake, IdWorker.
"""

DISCORD: Final = Layout(
    time_bits=41,
    sequence_bits=12,
    worker_bits=10,
    epoch_ms=1_420_070_400_000,
    worker_is_lowest=False,
    datacenter_bits=5,
    name="discord",
)
"""
Discord's layout: 42 bits of milliseconds since 2015, 5 of worker, 5 of process and 12 of increment.

In an `IdInfo`, `datacenter` is Discord's worker, and `worker_in_datacenter` is Discord's process.

The 42nd bit of time is bit 63, which coordlib never sets. So this layout ends in 2084, earlier than Discord's own.
Source: Discord's developer documentation, "Snowflakes".
"""

INSTAGRAM: Final = Layout(
    time_bits=40, sequence_bits=10, worker_bits=13, epoch_ms=1_314_220_021_721, worker_is_lowest=False, name="instagram"
)
"""
Instagram's layout: 41 bits of milliseconds since 2011-08-24, 13 of shard and 10 of sequence number.

The 41st bit of time is bit 63, which coordlib never sets. So this layout ends in 2046, earlier than Instagram's own.

Source: Instagram Engineering, "Sharding & IDs at Instagram".
"""

SONYFLAKE: Final = Layout(
    time_bits=39, sequence_bits=8, worker_bits=16, unit_ms=10, epoch_ms=1_409_529_600_000, name="sonyflake"
)
"""
The Sonyflake layout: 39 bits of time in 10 ms units, 8 bits of sequence number and 16 bits of machine number.

It starts on 2014-09-01 and lasts until 2188. Source: sony/sonyflake.
"""

JS53: Final = Layout(time_bits=37, sequence_bits=8, worker_bits=8, unit_ms=10, name="js53")
"""
A layout whose ids stay below 2**53, so that JavaScript can represent them exactly.

It has 37 bits of time in 10 ms units, 8 bits of sequence number and 8 bits of worker number, and lasts until 2068.
"""

LAYOUTS: Final = {layout.name: layout for layout in (DEFAULT, TWITTER, DISCORD, INSTAGRAM, SONYFLAKE, JS53)}
"""The preset layouts, keyed by name."""
