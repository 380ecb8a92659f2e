"""Splitting an id into its time, worker and sequence number."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from coordlib.ids.layout import DEFAULT, Layout

__all__ = ["IdInfo", "inspect"]


@dataclass(frozen=True, slots=True, kw_only=True)
class IdInfo:
    """
    The decoded parts of an id.

    Attributes:
        time: The start of the time unit in which the id was minted, in UTC.
        worker: The full worker number.
        datacenter: The high bits of the worker number, or None if the layout has no data centre bits.
        sequence: The position of the id among those of the same time unit and worker.
        node: The node that minted the id, if a cluster was queried and still has that information.
    """

    id: int
    time: datetime
    worker: int
    datacenter: int | None
    sequence: int
    layout: Layout
    node: str | None = None

    @property
    def worker_in_datacenter(self) -> int:
        """
        The worker number without its data centre bits.

        Twitter calls this number the worker, and Discord calls it the process. It equals `worker` if the layout has no
        data centre bits.
        """
        low_bits = self.layout.worker_bits - self.layout.datacenter_bits
        return self.worker & ((1 << low_bits) - 1)

    def __str__(self) -> str:
        where = f"worker {self.worker}"
        if self.datacenter is not None:
            where += f" (data centre {self.datacenter}, worker {self.worker_in_datacenter} in it)"
        by = "" if self.node is None else f", minted by {self.node}"
        time = self.time.replace(tzinfo=None).isoformat(timespec="milliseconds")
        return f"{self.id}: {time}Z, {where}, sequence {self.sequence}, layout {self.layout.name}{by}"


def inspect(number: int, layout: Layout = DEFAULT) -> IdInfo:
    """
    Split an id into its parts. The result is only meaningful if the id was minted with `layout`.

    Raises:
        UsageError: `number` is negative, or too large for the layout.
    """
    unit, sequence, worker = layout.decompose(number)
    datacenter = None
    if layout.datacenter_bits:
        datacenter = worker >> (layout.worker_bits - layout.datacenter_bits)
    return IdInfo(
        id=number,
        time=layout.start_of(unit),
        worker=worker,
        datacenter=datacenter,
        sequence=sequence,
        layout=layout,
    )
