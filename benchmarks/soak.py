"""
Run a mixed load against three members, and check that their memory, descriptors and disk use level off.

The peak of the last third of the run may exceed the earlier peak only slightly. The history, the log and the files of
events take about ten minutes to fill, so a run of less than twenty minutes can fail without a leak.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path
from threading import Event
from time import monotonic, sleep
from typing import Final, NamedTuple

import psutil
from matplotlib.figure import Figure

import coordlib
from benchmarks import plots
from benchmarks.stage import CoordlibServers, Stage
from examples.demo.hosts import holder_of

__all__ = ["Sample", "main", "plot", "problems"]

ROOT: Final = Path(__file__).parents[1]
SAMPLE_SECONDS: Final = 5.0
MEMORY_MB_MAX: Final = 256


class Sample(NamedTuple):
    """The resource usage of one member at one point in time."""

    memory_mb: float
    descriptors: float
    disk_mb: float


TITLES: Final = ("Resident memory (MB)", "Open descriptors", "Disk (MB)")
TOLERANCES: Final = Sample(memory_mb=10, descriptors=5, disk_mb=40)
"""
The growth that is not counted as a leak.

Peaks vary, because samples catch snapshots and connections only by chance.
"""

Series = dict[str, list[Sample]]


def _sample(pid: int, directory: Path) -> Sample:
    process = psutil.Process(pid)
    disk_bytes = 0
    for path in directory.iterdir():
        with suppress(FileNotFoundError):
            disk_bytes += path.stat().st_blocks * 512
    return Sample(process.memory_info().rss / 1e6, process.num_fds(), disk_bytes / 1e6)


def _operations(
    cluster: coordlib.Cluster, connect: Callable[[], coordlib.Cluster]
) -> Iterator[tuple[float, Callable[[int], object]]]:
    """Yield each operation of the load with its rate per second. An operation takes its serial number."""
    small, large = cluster.map("small"), cluster.map("large")
    expiring, accounts = cluster.map("expiring"), cluster.map("accounts")
    copy = cluster.map("small", consistency="sequential")
    eventual = cluster.map("eventual", consistency="eventual")
    cluster.admin.keep_events(count=5000)

    def lock(number: int) -> None:
        with cluster.lock(f"lock-{number}"):
            pass

    def transfer(number: int) -> None:
        with cluster.transaction():
            accounts["from"] = accounts.get("from", 0) - number
            accounts["to"] = accounts.get("to", 0) + number

    def visit(number: int) -> None:
        with connect() as visitor:
            visitor.map("visitors").put(f"visitor-{number}", True, ephemeral=True)
            visitor.ids("orders").mint()

    yield 50, lambda number: small.put(f"key-{number % 1000}", "x" * 200)
    yield 5, lambda _: large.put("key", os.urandom(100_000))
    yield 10, lambda number: expiring.put(f"key-{number}", number, ttl=10)
    yield 20, lambda number: small.get(f"key-{number % 1000}")
    yield 5, lambda number: copy.get(f"key-{number % 1000}")
    yield 5, lambda number: eventual.update({f"key-{number % 100}": number})
    yield (20, lambda number: cluster.stream(f"order-{number % 100}").append([("Placed", {"note": "x" * 8000})]))
    yield 10, lock
    yield 5, transfer
    yield 0.5, visit


def _repeat(per_second: float, operation: Callable[[int], object], stop: Event) -> tuple[int, int]:
    """Call `operation` at the given rate until `stop` is set. Return the number of calls and the number of failures."""
    failed = 0
    began = monotonic()
    for number in count():
        if stop.wait(began + number / per_second - monotonic()):
            break
        try:
            operation(number)
        except coordlib.NoQuorum, coordlib.IndeterminateError:
            failed += 1  # a busy machine causes elections
    return number, failed


def _run(minutes: float) -> Series:
    with Stage() as stage:
        servers = CoordlibServers(stage)

        def connect() -> coordlib.Cluster:
            return coordlib.connect(**servers.address)

        # A restart could hide a leak. The pids are read only once, so that sampling fails if a member restarts.
        pids = {name: holder_of(directory) for name, directory in servers.directories.items()}
        series: Series = {name: [] for name in pids}
        operations = list(_operations(stage.enter_context(connect()), connect))
        stop = Event()
        pool = stage.enter_context(ThreadPoolExecutor(len(operations)))
        stage.callback(stop.set)
        loads = [pool.submit(_repeat, *operation, stop) for operation in operations]
        began = monotonic()
        for number in range(1, round(minutes * 60 / SAMPLE_SECONDS) + 1):
            sleep(max(0, began + number * SAMPLE_SECONDS - monotonic()))
            if any(load.done() for load in loads):
                break  # its `result` raises the error
            for name, pid in pids.items():
                series[name].append(_sample(pid, servers.directories[name]))
            if (seconds := number * SAMPLE_SECONDS) % 60 == 0:
                _report(f"minute {seconds / 60:.0f}", [samples[-1] for samples in series.values()])
        stop.set()
        calls, failed = map(sum, zip(*[load.result() for load in loads], strict=True))
        _say(f"{calls} operations, of which {failed} failed")
        return series


def problems(series: Series) -> list[str]:
    """Describe each resource that has not levelled off, and each member that used too much memory."""
    found = []
    for name, samples in series.items():
        split = len(samples) * 2 // 3
        for title, tolerance, values in zip(TITLES, TOLERANCES, zip(*samples, strict=True), strict=True):
            earlier = max(values[:split])
            later = max(values[split:])
            if later > earlier + tolerance:
                found.append(f"{name}: {title} grew from {earlier:.0f} to {later:.0f} in the last third")
        if (peak_mb := max(sample.memory_mb for sample in samples)) >= MEMORY_MB_MAX:
            found.append(f"{name}: used {peak_mb:.0f} MB of memory, and should stay below {MEMORY_MB_MAX}")
    return found


def plot(series: Series) -> Figure:
    """Return a figure with a panel for each resource, and a line in it for each member."""
    sample_count = max(map(len, series.values()))
    minutes = [number * SAMPLE_SECONDS / 60 for number in range(1, sample_count + 1)]
    return plots.panels(TITLES, "minutes", minutes, {f"member {name}": samples for name, samples in series.items()})


def _say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def _report(label: str, samples: list[Sample]) -> None:
    """Print the highest use of each resource among these samples."""
    memory_mb, descriptors, disk_mb = map(max, zip(*samples, strict=True))
    _say(f"{label}: {memory_mb:.0f} MB of memory, {descriptors} descriptors, {disk_mb:.0f} MB of disk")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30)
    options = parser.parse_args()
    if options.minutes < 0.25:
        parser.error("--minutes must be at least 0.25")
    series = _run(options.minutes)
    _report("peak", [sample for samples in series.values() for sample in samples])
    path = ROOT / "build/soak.svg"
    plots.save(plot(series), path)
    _say(f"the plot is in {path}")
    found = problems(series)
    _say("\n".join(found) or "memory, descriptors and disk have levelled off")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
