"""
Reads, writes and watches of maps at each level of consistency, beside etcd on the same machine in the same run.

coordlib's three members and etcd's run one after the other. Without etcd its lines say so.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from time import perf_counter_ns, sleep
from typing import Final

from benchmarks.application import open_fleet
from benchmarks.etcd import Etcd
from benchmarks.figures import Line, Report, quantile, quantiles
from coordlib.testing.databases import ServerMissing
from tests.fleet import Application

__all__ = ["LINES", "lateness", "measure", "measure_etcd"]

LINES: Final = (
    "read_linearizable",
    "read_linearizable_client",
    "read_sequential",
    "read_sequential_client",
    "put_linearizable",
    "put_linearizable_client",
    "put_eventual",
    "put_eventual_client",
    "watch",
    "put_1000_watchers",
    "put_watched_1000",
    "etcd_read_linearizable",
    "etcd_read_serializable",
    "etcd_put",
    "etcd_watch",
)
"""What `measure` reports."""

ROUNDS: Final = 5


def measure(report: Report, directory: str, *, count: int) -> None:
    """Add the lines. `count` is the number of samples of each."""
    with open_fleet(directory) as fleet:
        leader = fleet.leader()
        member, watcher = fleet.followers(leader)  # most members are followers
        _calls(report, member, fleet.client(), count)
        _lateness_of_watches(report, member, watcher, count)
        _cost_of_watches(report, leader, fleet.client("asyncio"), count)
    measure_etcd(report, directory, count=count)


def _add(
    report: Report,
    name: str,
    samples: Sequence[float],
    *,
    to: float | None = None,
    at_most: float | None = None,
) -> None:
    """Add a line. The limit is for the p50, or for its ratio `to` another time."""
    figures = quantiles(samples)
    shown = f"p50 {figures['p50_us']:.4g}  p99 {figures['p99_us']:.4g} us"
    value = None if at_most is None else figures["p50_us"]
    if to is not None:
        value = figures["ratio"] = round(figures["p50_us"] / to, 3)
    unit = "us" if to is None else "x"
    report.add(Line(name, figures, shown=shown, value=value, at_most=at_most, unit=unit))


def _calls(report: Report, member: Application, client: Application, count: int) -> None:
    for name, do, at_most in (
        ("read_linearizable", "read", None),
        ("read_sequential", "read_sequential", 2.0),
        ("put_linearizable", "put", None),
        ("put_eventual", "put_eventual", 30.0),
    ):
        for who, caller in {"": member, "_client": client}.items():
            caller.do(do, count=200)
            _add(report, name + who, caller.do(do, count=count)["samples_us"], at_most=at_most)


def _lateness_of_watches(report: Report, writer: Application, watcher: Application, count: int) -> None:
    late: list[float] = []
    reads: list[float] = []
    for _ in range(ROUNDS):
        watcher.do("watch", watchers=1)
        returned_ns = writer.do("put_slowly", count=count // 20)["returned_ns"]
        sleep(0.2)
        late += lateness(returned_ns, watcher.do("unwatch")["heard_ns"])
        reads += writer.do("read", count=count // 20)["samples_us"]
    # A read at a follower is a message to the leader and one back. So half of it is a hop.
    _add(report, "watch", late, to=quantile(reads, 0.5) / 2, at_most=1.0)


def _cost_of_watches(report: Report, writer: Application, client: Application, count: int) -> None:
    """Writes while a thousand tasks of a client watch one key: writes of other keys, and of this one."""
    samples: dict[str, list[float]] = {"quiet": [], "put_1000_watchers": [], "put_watched_1000": []}
    for turn in range(ROUNDS):
        samples["quiet"] += writer.do("put", count=count // ROUNDS)["samples_us"]
        # The watchers would have processors of their own on another machine. Here they only get what others leave.
        client.do("watch", watchers=1000, nice=0 if turn else 19)
        samples["put_1000_watchers"] += writer.do("put", count=count // ROUNDS)["samples_us"]
        samples["put_watched_1000"] += writer.do("put", count=count // ROUNDS, keys=1)["samples_us"]
        client.do("unwatch")
    quiet = quantile(samples.pop("quiet"), 0.5)
    for name, own in samples.items():
        _add(report, name, own, to=quiet, at_most=1.2)


def lateness(returned_ns: Sequence[int], heard_ns: Sequence[int]) -> list[float]:
    """How long after its writer the watcher heard of each change, in microseconds. It may be before."""
    assert len(returned_ns) == len(heard_ns), "a watch returns every change"
    return [(heard - returned) / 1000 for returned, heard in zip(returned_ns, heard_ns, strict=True)]


def measure_etcd(report: Report, directory: str, *, count: int) -> None:
    """Add etcd's lines."""
    try:
        with Etcd(directory) as etcd:
            calls: dict[str, Callable[[], object]] = {
                "etcd_put": lambda: etcd.put("key-0", b"v" * 100),
                "etcd_read_linearizable": lambda: etcd.get("key-0", is_serializable=False),
                "etcd_read_serializable": lambda: etcd.get("key-0", is_serializable=True),
            }
            for name, call in calls.items():
                samples = []
                for _ in range(count):
                    start = perf_counter_ns()
                    call()
                    samples.append((perf_counter_ns() - start) / 1000)
                _add(report, name, samples)
            _add(report, "etcd_watch", lateness(*_watch_etcd(etcd, count // 4)))
    except ServerMissing as error:
        print(f"etcd is not measured: {error}", flush=True)


def _watch_etcd(etcd: Etcd, count: int) -> tuple[list[int], list[int]]:
    returned_ns: list[int] = []
    heard_ns: list[int] = []
    changes = etcd.watch("key-0")

    def listen() -> None:
        for _ in range(count):
            next(changes)
            heard_ns.append(perf_counter_ns())

    listener = threading.Thread(target=listen)
    listener.start()
    for number in range(count):
        etcd.put("key-0", b"%d" % number)
        returned_ns.append(perf_counter_ns())
        sleep(0.01)
    listener.join()
    return returned_ns, heard_ns
