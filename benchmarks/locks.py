"""The cost of a lock among many waiters, locks and sessions."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Mapping, Sequence
from time import monotonic, process_time
from typing import Any, Final

import coordlib
from benchmarks.application import open_fleet
from benchmarks.figures import Line, Report, median
from coordlib.machine import Machine, decode_reply, pack_entry
from coordlib.machine.locks import SHARED, Locks
from coordlib.machine.sessions import Sessions

__all__ = ["measure_queue", "measure_scale", "stand_in_queue"]

SCALE_LINES: Final = ("scale_waiters", "scale_readers", "scale_sessions", "scale_known", "scale_held")

_tasks: list[asyncio.Task[None]] = []


async def stand_in_queue(cluster: coordlib.AsyncCluster, tasks: int, waiters: int) -> dict[str, Any]:
    """In an application: add tasks that take one lock for ever. Returns its grants a second, once it has these waiters."""

    async def work() -> None:
        while True:
            async with lock:
                pass

    lock = cluster.lock("queue")
    _tasks.extend(asyncio.create_task(work()) for _ in range(tasks))
    async with asyncio.timeout(30):
        while (before := await lock.info()).waiters < waiters:
            await asyncio.sleep(0.1)
    began = monotonic()
    await asyncio.sleep(5)  # each waiter asks once in this time, or more often
    return {"per_s": ((await lock.info()).token - before.token) / (monotonic() - began)}


def measure_queue(report: Report, directory: str) -> None:
    """The time of a hand-over with 10,000 waiting tasks in three members, beside that with 100."""
    us, count = {}, 0
    with open_fleet(directory, api="asyncio") as fleet:
        for tasks in (33, 3300):
            count += 3 * tasks
            for member in fleet.members.values():
                member.begin("stand_in_queue", tasks=tasks, waiters=count - 10)
            us[count] = round(1e6 / median([member.reply()["per_s"] for member in fleet.members.values()]))
        for member in fleet.members.values():
            member.kill()
    report.add(_growth("lock_queue", us))


def _growth(name: str, us: Mapping[int, float]) -> Line:
    small, large = us.values()
    shown = ", ".join(f"{each} us at {count:,}" for count, each in us.items())
    return Line(name, {"us": us}, shown=shown, value=large / small, at_most=2, unit="x")


class _Log:
    """A state machine with sessions."""

    def __init__(self, sessions: int) -> None:
        self.machine = Machine()
        self.sessions = [
            self.apply(0, Sessions.open.encode(os.urandom(16), 10_000, "")) for _ in range(sessions)
        ]

    def apply(self, session: int, command: bytes) -> int:
        """Returns its index, which is also its sequence."""
        index = self.machine.applied_index + 1
        decode_reply(self.machine.apply(index, pack_entry(1, session, index, index, command)).reply)
        return index

    def take(self, names: Sequence[bytes], permits: int = 1) -> list[tuple[int, bytes]]:
        """The sessions acquire these locks in turn. Returns the releases."""
        releases = []
        for number, name in enumerate(names):
            session = self.sessions[number % len(self.sessions)]
            command = (
                Locks.acquire.encode(name) if permits == 1 else Locks.claim.encode([name], True, permits)
            )
            releases.append((session, Locks.release.encode(name, self.apply(session, command))))
        return releases

    def cycle(self, names: Sequence[bytes], permits: int = 1) -> None:
        for release in self.take(names, permits):
            self.apply(*release)

    def expire_waiters(self, count: int) -> None:
        self.take([b"a"] * count)
        for session in self.sessions:
            self.apply(0, Sessions.expire.encode([session]))

    def cycle_each(self, count: int) -> None:
        for number in range(count):
            self.cycle([b"%d" % number])


def measure_scale(report: Report, *, divisor: int) -> None:
    """CPU time for each acquisition, at the full size and at a tenth of it. A quadratic step would make the ratio 10."""
    cases: list[tuple[int, Callable[[_Log, int], None]]] = [
        (10_000, lambda log, count: log.cycle([b"a"] * count)),
        (10_000, lambda log, count: log.cycle([b"a"] * count, SHARED)),
        (10_000, _Log.expire_waiters),
        (1_000_000, _Log.cycle_each),
        (200_000, lambda log, count: log.cycle([b"%d" % number for number in range(count)])),
    ]
    for name, (size, work) in zip(SCALE_LINES, cases, strict=True):
        us = {}
        for share in (10 * divisor, divisor):
            log, count, began = _Log(1000 // share), size // share, process_time()
            work(log, count)
            us[count] = round(1e6 * (process_time() - began) / count, 1)
        report.add(_growth(name, us))
