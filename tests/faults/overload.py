"""
Check that a three-member cluster stays healthy under overload. This test runs only on Linux.

Each run uses one kind of operation, such as reads or writes, and either one client or fifty. It measures the peak
throughput, and then sends requests at ten times that rate. To limit their own memory use, the clients delay new
requests while too many are outstanding. A separate, well-behaved client (the bystander) holds a lock throughout.

A run has several rounds, each with a new cluster. It fails if, in any round, a member uses 256 MB of memory or more,
the Raft term changes, or the bystander loses its lock or gets an error. Throughput is noisy, so the median of the
rounds is judged: it must be at least 80 percent of the peak.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count
from statistics import median
from time import monotonic, sleep
from typing import Any, Final, NamedTuple, Self

import coordlib
from benchmarks.stage import CoordlibServers, Stage, peak_memory_mb
from coordlib.node.client.kernel import ClientKernel
from coordlib.node.client.status_queries import STATUS_QUERIES_MAX

__all__ = ["main"]

MEMORY_MB_MAX: Final = 256
THROUGHPUT_SHARE_MIN: Final = 0.8
OVERLOAD_FACTOR: Final = 10
PEAK_IN_FLIGHT: Final = (16, 256)  # the concurrency levels that are tried to find the peak
IN_FLIGHT_MAX: Final = 3000  # limits the memory of the clients; further arrivals are delayed
LARGE: Final = os.urandom(1_000_000)
MEDIUM: Final = LARGE[:10_000]


class Result(NamedTuple):
    """The measurements from one run: successful operations per second, and a count for each type of error."""

    per_second: float
    errors: dict[str, int]


class LoadGenerator:
    """The clients that cause the overload, with a method for each kind of work."""

    def __init__(self, clusters: list[coordlib.AsyncCluster], revisions: Sequence[int]) -> None:
        self._clusters = clusters
        self._revisions = revisions
        self._numbers = count()

    @classmethod
    async def open(cls, address: dict[str, Any], clients: int) -> Self:
        clusters = [coordlib.AsyncCluster.connect(**address) for _ in range(clients)]
        for cluster in clusters:
            await cluster.start()
        revisions = await asyncio.gather(*(cluster.map("small").put("key", n) for n in range(IN_FLIGHT_MAX)))
        await cluster.map("large").put("key", LARGE)
        await cluster.map("pages").update(dict.fromkeys(range(20), MEDIUM))
        await cluster.stream("events").append([("Added", {"data": MEDIUM})] * 20)
        return cls(clusters, revisions)

    async def reads(self, cluster: coordlib.AsyncCluster, number: int) -> None:
        await cluster.map("large").get("key")

    async def scans(self, cluster: coordlib.AsyncCluster, number: int) -> None:
        await cluster.map("pages").items()

    async def watches(self, cluster: coordlib.AsyncCluster, number: int) -> None:
        # Start each watch at a different revision, because identical watches share a query.
        async with cluster.map("large").watch(since=self._revisions[number % IN_FLIGHT_MAX]) as changes:
            await anext(aiter(changes))

    async def streams(self, cluster: coordlib.AsyncCluster, number: int) -> None:
        async for _ in cluster.stream("events").read():
            pass

    async def status(self, cluster: Any, number: int) -> None:
        loop, answered = asyncio.get_running_loop(), asyncio.Event()

        def on_status(name: str, status: object) -> None:
            loop.call_soon_threadsafe(answered.set)

        def ask(kernel: ClientKernel, now: int) -> None:
            kernel.status_queries.ask_status(kernel.session.member, on_status)

        cluster._node.driver._ask_later(ask)
        await asyncio.wait_for(answered.wait(), 10)

    async def writes(self, cluster: coordlib.AsyncCluster, number: int) -> None:
        await cluster.map("written").put(number % 100, MEDIUM)

    async def large_writes(self, cluster: coordlib.AsyncCluster, number: int) -> None:
        await cluster.map("written").put("key", LARGE)

    async def run(self, kind: str, seconds: float, per_second: float | None, in_flight: int) -> Result:
        """
        Generate load for `seconds`, wait for the outstanding operations, and return the measurements.

        `per_second` is the rate at which operations start, or None for no limit. At most `in_flight` run concurrently.
        """
        operation: Callable[[coordlib.AsyncCluster, int], Awaitable[None]] = getattr(self, kind)
        outcomes: Counter[str] = Counter()
        began, arrivals = monotonic(), count()

        async def work() -> None:
            while monotonic() < began + seconds:
                if per_second is not None:
                    if (due := next(arrivals) / per_second) > seconds:
                        return
                    await asyncio.sleep(began + due - monotonic())  # paces the arrivals
                number = next(self._numbers)
                try:
                    await operation(self._clusters[number % len(self._clusters)], number)
                    outcomes["done"] += 1
                except (coordlib.CoordError, TimeoutError) as error:
                    outcomes[type(error).__name__] += 1

        await asyncio.gather(*(work() for _ in range(in_flight)))
        done = outcomes.pop("done", 0)
        return Result(done / (monotonic() - began), dict(outcomes))


KINDS: Final = ("reads", "scans", "watches", "streams", "status", "writes", "large_writes")


def _run_bystander(cluster: coordlib.Cluster, seconds: float, violations: list[str]) -> float:
    """
    Act as a well-behaved client during the overload, and return the 99th percentile of its latency in ms.

    The client takes a lock and reads a small key at a modest rate. Any error is added to `violations`.
    """
    durations, end = [], monotonic() + seconds
    lock, small = cluster.lock("brief"), cluster.map("small")
    while monotonic() < end:
        for call in (lock.acquire, partial(small.get, "key"), lock.release):
            began = monotonic()
            try:
                call()
            except coordlib.CoordError as error:
                violations.append(f"the bystander got {error!r}")
            durations.append(monotonic() - began)
        sleep(0.02)
    return 1000 * sorted(durations)[len(durations) * 99 // 100]


def _run(kind: str, clients: int, seconds: float, rounds: int) -> list[str]:
    """Run the rounds of one kind of operation, and return the violations."""
    violations: list[str] = []
    share = median(_run_round(kind, clients, seconds, violations) for _ in range(rounds))
    if share < THROUGHPUT_SHARE_MIN:
        violations.append(f"the median throughput fell to {share:.0%}")
    return violations


def _run_round(kind: str, clients: int, seconds: float, violations: list[str]) -> float:
    """Overload a new cluster, print the measurements, and return its throughput as a share of the peak."""
    with Stage() as stage:
        servers = CoordlibServers(stage)
        (generator,) = stage.workers(partial(LoadGenerator.open, servers.address, clients))
        bystander = stage.enter_context(coordlib.connect(**servers.address, session_ttl=5))
        grant, term, pids = bystander.lock("held").acquire(), bystander.stats()["term"], servers.pids()
        trials = [generator.call(LoadGenerator.run, kind, seconds / 4, None, each) for each in PEAK_IN_FLIGHT]
        peak = max(trial.per_second for trial in trials)
        in_flight = STATUS_QUERIES_MAX if kind in ("status", "large_writes") else IN_FLIGHT_MAX
        generator.begin(LoadGenerator.run, kind, seconds, OVERLOAD_FACTOR * peak, in_flight)
        p99_ms = _run_bystander(bystander, seconds, violations)
        loaded = generator.answer()
        memory_mb, share = max(map(peak_memory_mb, pids)), loaded.per_second / peak
        checks = {
            f"a member needed {memory_mb:.0f} MB": memory_mb >= MEMORY_MB_MAX,
            "the term has changed": bystander.stats()["term"] != term,
            "the bystander has lost its lock": grant is None or grant.lost,
        }
        generator.kill()
    violations += [text for text, has_failed in checks.items() if has_failed]
    _print(
        f"{kind:<12} x {clients:<2}  {memory_mb:3.0f} MB  bystander's p99 {p99_ms:4.0f} ms  peak {peak:5.0f}/s, "
        f"overloaded {share:4.0%}  errors: {loaded.errors or 'none'}"
    )
    return share


def _print(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.overload", description=__doc__)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--clients", nargs="+", type=int, default=[1, 50])
    parser.add_argument("--seconds", type=float, default=15, help="duration of each overload")
    parser.add_argument("--rounds", type=int, default=3, help="number of overloads of each kind")
    options = parser.parse_args()
    has_failed = False
    for kind in options.kinds:
        for clients in options.clients:
            for violation in _run(kind, clients, options.seconds, options.rounds):
                has_failed = True
                _print(f"VIOLATION: {violation}")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
