"""The replies to the commands and queries in `ids`. The fields are sent in this order, which must not change."""

from collections.abc import Sequence
from typing import Any, NamedTuple, Self

from coordlib.machine.id_arguments import GeneratorLayout

__all__ = ["GeneratorReport", "GeneratorRow", "LeasedWindow"]


class LeasedWindow(NamedTuple):
    """The reply to `IdWindows.lease`. The window is the interval [from_unit, until_unit)."""

    worker: int
    lease: int  # the number that identifies the lease in later commands
    from_unit: int
    until_unit: int
    now_unit: int  # on the lease's clock
    epoch_ms: int


class GeneratorReport(NamedTuple):
    """The reply to `IdWindows.info`."""

    layout: GeneratorLayout | None  # None if the generator does not exist
    workers: int  # the number that the layout has room for
    workers_used: int  # at any time so far
    workers_leased: int  # at present
    now_unit: int  # the date, in the generator's time units
    floor_ms: int  # no new window of any generator begins before this date

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded reply, ignoring any fields that a later version has appended."""
        layout_fields, *numbers = fields[: len(cls._fields)]
        layout = None if layout_fields is None else GeneratorLayout(*layout_fields)
        return cls(layout, *numbers)


class GeneratorRow(NamedTuple):
    """A generator, in the reply to `IdWindows.listing`."""

    name: bytes
    layout: GeneratorLayout
    workers_used: int  # at any time so far

    @classmethod
    def from_fields(cls, fields: Sequence[Any]) -> Self:
        """Convert a decoded row."""
        name, layout_fields, workers_used = fields
        return cls(name, GeneratorLayout(*layout_fields), workers_used)
