"""The rows of the comparison, and how each is measured."""

from __future__ import annotations

from bisect import bisect
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from time import clock_gettime, monotonic, sleep
from typing import Any, Final

from benchmarks.figures import median
from benchmarks.peers.systems import Running
from tests.fleet import Application

__all__ = ["ROWS", "Measurement", "Row"]

CONTENDERS: Final = 8


@dataclass(frozen=True)
class Row:
    title: str
    unit: str = "s"

    def cost(self, value: float) -> float:
        """Return a figure for which less is better."""
        return 1 / value if self.unit in ("/s", "index") else value


# In the order of measurement. Watches and local copies stay, and would slow down the rows before them.
ROWS: Final = {
    "put_leader": Row("Put at the leader"),
    "put_follower": Row("Put at a follower"),
    "lock": Row("Lock and unlock"),
    "lock_again": Row("The same lock again, keep=True"),
    "tasks": Row("64 puts in flight, asyncio", "/s"),
    "threads": Row("64 puts in flight, threads", "/s"),
    "read_leader": Row("Read the latest value at the leader"),
    "read_follower": Row("Read the latest value at a follower"),
    "read_stale": Row("Read a value that may be old"),
    "ids": Row("Make a unique id"),
    "watch": Row("From a put to its watcher"),
    "idle": Row("CPU of an idle server", "%"),
    "memory": Row("Memory of a server after the work", "MiB"),
    "contended": Row(f"One lock, {CONTENDERS} processes, keep=True", "/s"),
    "fairness": Row("Fairness of that lock (1 is even)", "index"),
    "outage": Row("No writes after kill -9 of the leader"),
}


def _cpu_seconds(pid: int) -> float:
    # Linux has a CPU clock for each process. This is the id that clock_getcpuclockid(3) returns.
    return clock_gettime(~pid << 3 | 2)


def _memory_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split("VmRSS:")[1].split()[0]) / 1024


class Measurement:
    """One method for each row. It returns a figure for each round, or none if the system lacks the operation."""

    def __init__(self, running: Running, *, rounds: int, seconds: float) -> None:
        self._running = running
        self._rounds = rounds
        self._seconds = seconds
        self._is_replicated = running.system.servers > 1

    def warm_up(self) -> None:
        seconds = self._seconds * self._running.system.warm_up / 4
        worker = self._running.at_follower()
        worker.do("threads", seconds=2 * seconds)
        for operation in ("lock", "get"):
            worker.do("latency", operation=operation, seconds=seconds)

    def _repeat(self, worker: Application, request: str, **arguments: Any) -> list[float]:
        return [worker.do(request, seconds=self._seconds, **arguments)["value"] for _ in range(self._rounds)]

    def _at_leader(self, operation: str) -> list[float]:
        return self._repeat(self._running.at_leader(), "latency", operation=operation)

    def _at_follower(self, operation: str) -> list[float]:
        if not self._is_replicated:
            return []
        return self._repeat(self._running.at_follower(), "latency", operation=operation)

    def _can(self, operation: str) -> bool:
        return bool(self._running.workers[0].do("can", operation=operation)["value"])

    def put_leader(self) -> list[float]:
        return self._at_leader("put")

    def put_follower(self) -> list[float]:
        return self._at_follower("put")

    def read_leader(self) -> list[float]:
        return self._at_leader("get")

    def read_follower(self) -> list[float]:
        return self._at_follower("get")

    def read_stale(self) -> list[float]:
        return self._at_leader("get_stale")

    def lock(self) -> list[float]:
        return self._at_leader("lock")

    def lock_again(self) -> list[float]:
        return self._at_leader("lock_again")

    def ids(self) -> list[float]:
        return self._at_leader("mint")

    def tasks(self) -> list[float]:
        return self._repeat(self._running.at_leader(), "tasks") if self._can("put_async") else []

    def threads(self) -> list[float]:
        return self._repeat(self._running.at_leader(), "threads")

    def watch(self) -> list[float]:
        if not self._can("watch"):
            return []
        watcher, writer = self._running.at_follower(), self._running.at_leader()
        watcher.do("watch")
        sleep(0.1)
        rounds = [writer.do("change", seconds=self._seconds)["value"] for _ in range(self._rounds)]
        writer.do("change", seconds=0.2)  # so that the watcher has heard of the last round
        heard = watcher.do("heard")["value"]
        return [median([heard[bisect(heard, began)] - began for began in puts]) for puts in rounds]

    def idle(self) -> list[float]:
        """The busiest server, in percent of one core."""
        sleep(2 * self._seconds)
        before = {pid: _cpu_seconds(pid) for pid in self._running.server_pids()}
        sleep(seconds := 2 * self._rounds * self._seconds)
        return [100 * max(_cpu_seconds(pid) - used for pid, used in before.items()) / seconds]

    def memory(self) -> list[float]:
        return [median([_memory_mib(pid) for pid in self._running.server_pids()])]

    @cached_property
    def _turns(self) -> list[list[int]]:
        """For each round, how often each process got the lock."""
        running, rounds = self._running, []
        extras = range(running.system.servers, CONTENDERS)
        for number in extras:
            running.start(number)
        running.leader()
        for _ in range(1 + self._rounds):
            start = monotonic() + 0.05
            for worker in running.workers.values():
                worker.begin("contend", start=start, seconds=2 * self._seconds)
            rounds.append([worker.reply()["value"] for worker in running.workers.values()])
        for number in extras:
            running.stop(number)
        return rounds[1:]  # the first one warms up

    def contended(self) -> list[float]:
        return [sum(turns) / (2 * self._seconds) for turns in self._turns if any(turns)]

    def fairness(self) -> list[float]:
        """Jain's index: 1 if all had as many turns, 1/8 if one process had them all."""
        return [
            sum(turns) ** 2 / (CONTENDERS * sum(n * n for n in turns)) for turns in self._turns if any(turns)
        ]

    def outage(self) -> list[float]:
        running, gaps = self._running, []
        for _ in range(self._rounds if self._is_replicated else 0):
            leader = running.leader()
            gaps.append(running.at_follower().do("outage", pids=running.pids(leader))["value"])
            running.stop(leader)
            running.start(leader)
        return gaps
