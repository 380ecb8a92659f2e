"""Locks beside locks by hand on etcd, and what the state machine spends on many waiters, locks and sessions."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import cache
from time import monotonic, process_time, sleep
from typing import Any, Final

import coordlib
from benchmarks.application import open_fleet
from benchmarks.etcd import Etcd, EtcdLocks
from benchmarks.figures import Line, Report, median
from coordlib.machine import Machine, decode_reply, pack_entry
from coordlib.machine.locks import SHARED, Locks
from coordlib.machine.sessions import Sessions
from coordlib.testing.databases import ServerMissing
from tests.fleet import Application

__all__ = ["LINES", "SCALE_LINES", "cycle", "measure", "measure_queue", "measure_scale", "stand_in_queue"]

LINES: Final = ("lock_new", "lock_again", "lock_contended", "lock_contended_kept", "lock_fairness")
SCALE_LINES: Final = ("scale_waiters", "scale_readers", "scale_sessions", "scale_known", "scale_held")
CONTENDERS: Final = 8

_tasks: list[asyncio.Task[None]] = []
_etcd_locks = cache(EtcdLocks)


def cycle(cluster: coordlib.Cluster, request: dict[str, Any]) -> dict[str, Any]:
    """In an application: take and release locks from `begin` to `end`, and count the cycles."""
    name, keep, end, is_new = request["name"], request["way"] == "keep", request["end"], request["is_new"]
    etcd = _etcd_locks(request["etcd"]) if request["way"] == "etcd" else None
    count = 0
    sleep(max(0, request["begin"] - monotonic()))
    while monotonic() < end:
        count += 1
        if etcd is None:
            with cluster.lock(f"{name}-{count}" if is_new else name, keep=keep):
                pass
        elif is_new:
            etcd.cycle_free_lock(f"{name}-{count}")
        else:
            etcd.cycle_ticket_lock(name)
    return {"count": count}


def measure(report: Report, directory: str, *, seconds: float, rounds: int) -> None:
    """Add the lines. A single process is the leader itself; contenders are clients. Clients of etcd use its leader."""
    rates: defaultdict[str, list[float]] = defaultdict(list)
    fairness = 1.0
    with open_fleet(directory) as fleet, ExitStack() as stack:
        try:
            address = stack.enter_context(Etcd(directory)).leader().address
        except ServerMissing as error:
            print(f"locks are not measured, because they need etcd: {error}")
            return
        leader, clients = [fleet.leader()], [fleet.client() for _ in range(CONTENDERS)]

        def run(who: Sequence[Application], way: str, *, is_new: bool, seconds: float = seconds) -> list[int]:
            begin, name = monotonic() + 0.05, os.urandom(4).hex()
            for each in who:
                each.begin(
                    "cycle_locks",
                    name=name,
                    way=way,
                    is_new=is_new,
                    etcd=address,
                    begin=begin,
                    end=begin + seconds,
                )
            return [each.reply()["count"] for each in who]

        run(leader + clients, "etcd", is_new=False, seconds=0)  # they connect
        for _ in range(rounds):
            rates["again"].append(sum(run(leader, "keep", is_new=False)) / seconds)
            for way in ("etcd", "plain", "keep"):
                rates[f"new {way}"].append(sum(run(leader, way, is_new=True)) / seconds)
                counts = run(clients, way, is_new=False)
                rates[f"contended {way}"].append(sum(counts) / seconds)
                if way != "etcd":
                    fairness = min(fairness, sum(counts) ** 2 / len(counts) / sum(n * n for n in counts))
    us = {way: round(1e6 / median(rates[f"new {way}"])) for way in ("keep", "plain", "etcd")}
    shown = "keep {keep}, plain {plain}, etcd {etcd}"
    report.add(
        Line(
            "lock_new",
            {"us": us},
            shown=shown.format(**us) + " us",
            value=us["keep"] / us["etcd"],
            at_most=0.5,
            unit="x",
        )
    )
    again = 1e6 / median(rates["again"])
    report.add(Line("lock_again", {"us": round(again, 2)}, shown="keep", value=again, at_most=5, unit="us"))
    per_s = {way: round(median(rates[f"contended {way}"])) for way in us}
    # A plain lock changes its process with every cycle, as that on etcd does. A kept one changes it after a turn.
    for name, way in (("lock_contended", "plain"), ("lock_contended_kept", "keep")):
        shown, ratio = f"{per_s[way]}/s, etcd {per_s['etcd']}/s", per_s[way] / per_s["etcd"]
        report.add(Line(name, {"per_s": per_s}, shown=shown, value=ratio, at_least=3, unit="x"))
    figures = {"jain": round(fairness, 3)}
    report.add(
        Line("lock_fairness", figures, shown="Jain's index, worst round", value=fairness, at_least=0.95)
    )


async def stand_in_queue(cluster: coordlib.AsyncCluster, tasks: int, waiters: int) -> dict[str, Any]:
    """In an application: add tasks that take one lock for ever. Returns its grants a second, once it has these waiters."""

    async def work() -> None:
        while True:
            async with lock:
                pass

    lock = cluster.lock("queue", keep=False)  # each token is a hand-over in the cluster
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
