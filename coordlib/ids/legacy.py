"""Minimal versions of the generators that `coordlib.deprecated` still provides."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from uuid import UUID

from coordlib.errors import IdOverflow, UsageError
from coordlib.ids.inspecting import inspect
from coordlib.ids.layout import DEFAULT, Layout
from coordlib.ids.minter import Minter, NeedsWait, NeedsWindow, local_clock_ns
from coordlib.system import fork


class StandaloneIds(Iterator[int]):
    """A generator without a cluster. Its ids repeat if processes share `worker`, or restart with an earlier clock."""

    def __init__(
        self,
        worker: int,
        layout: Layout = DEFAULT,
        clock: Callable[[], int] = time.time_ns,
        elapsed: Callable[[], int] = local_clock_ns,
    ) -> None:
        if isinstance(worker, bool) or not isinstance(worker, int) or not 0 <= worker < layout.workers:
            raise UsageError(f"worker must be 0 to {layout.workers - 1} in the layout {layout.name!r}, not {worker!r}")
        first = (clock() // 1_000_000 - layout.epoch) // layout.unit_ms + 1  # an earlier run may have used this unit
        if first <= 0:
            raise UsageError(f"the clock is before {layout.start_of(0)}, the epoch of the layout: set the clock")
        if first >= layout.units_max:
            raise IdOverflow(f"the clock is after {layout.expires_at}, the end of the layout: use a later epoch")
        minter = Minter(layout, clock_ns=elapsed, max_ahead_ms=max(1000, layout.unit_ms), on_exhausted=_wait)
        minter.install(worker, first, layout.units_max, first)
        self.worker = worker
        self.layout = layout
        self.mint = self.next = minter.mint
        self.mint_many = minter.mint_many
        self.info = minter.info
        self.inspect = partial(inspect, layout=layout)

    def __next__(self) -> int:
        return self.mint()


def _wait(need: NeedsWindow | NeedsWait) -> None:
    if isinstance(need, NeedsWindow):
        raise need
    time.sleep(need.seconds)


standalone = StandaloneIds

_uuid_lock = fork.PerProcess(threading.RLock)
_last_uuid = 0  # 48 bits of time, followed by 74 random bits


def uuid7() -> UUID:
    """Return a version 7 UUID that is greater than the previous one (RFC 9562, section 6.2, method 2)."""
    global _last_uuid
    with _uuid_lock.get():
        fresh = time.time_ns() // 1_000_000 << 74 | secrets.randbits(73)
        bits = _last_uuid = max(fresh, _last_uuid + 1 + secrets.randbits(56))
    return UUID(int=bits >> 74 << 80 | 7 << 76 | (bits >> 62 & 0xFFF) << 64 | 2 << 62 | bits % 2**62)


def uuid7_time(value: UUID) -> datetime:
    """Return the time at which a version 7 UUID was generated, in UTC."""
    if isinstance(value, UUID) and value.version == 7:
        with suppress(OverflowError):
            return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=value.int >> 80)
    raise UsageError(f"not a version 7 UUID from before the year 10000: {value!r}")
