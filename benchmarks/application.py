"""An application that starts a member, or a client, that executes requests from its standard input.

Requests and replies are JSON objects, one a line. The measuring loops run in this process, because it holds
the handle, so they measure the same as an application would. Only the results cross the pipe. The process
ends with its input, so it never outlives the benchmark.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from operator import attrgetter
from time import monotonic, perf_counter_ns, process_time, sleep
from typing import Any

import coordlib
from coordlib.errors import CoordError
from tests.fleet import Fleet, Requests

__all__ = ["open_fleet"]

MAP = "bench"

open_fleet = partial(Fleet, program="benchmarks.application")


def _event() -> tuple[str, dict[str, Any]]:
    return "Placed", {"text": "v" * 190}


def _counted(operation: Callable[[int], object], count: int, deadline: float | None = None) -> dict[str, Any]:
    samples: list[int] = []
    began = perf_counter_ns()
    for number in range(count):
        start = perf_counter_ns()
        operation(number)
        samples.append((perf_counter_ns() - start) // 1000)
        if deadline is not None and monotonic() > deadline:
            break
    return {"samples_us": samples, "seconds": (perf_counter_ns() - began) / 1e9}


class _Writer:
    """A thread that writes one value after another, and records the time of each acknowledgement."""

    def __init__(self, cluster: coordlib.Cluster) -> None:
        self._map = cluster.map(MAP)
        self._stop = threading.Event()
        self._times: list[float] = []
        self._errors: list[str] = []
        self._thread = threading.Thread(target=self._write, daemon=True)
        self._thread.start()

    def _write(self) -> None:
        value, key, number = "w" * 100, f"writer-{os.getpid()}", 0
        while not self._stop.is_set():
            number += 1
            try:
                self._map.put(f"{key}-{number % 100}", value)
            except CoordError as error:
                self._errors.append(f"{type(error).__name__}: {error}")
                sleep(0.002)
            else:
                self._times.append(monotonic())

    def stop(self) -> dict[str, Any]:
        self._stop.set()
        self._thread.join(15)
        return {"acknowledged_at": self._times, "errors": self._errors[:20]}


class _ThreadApplication(Requests):
    def __init__(self, given: dict[str, Any]) -> None:
        super().__init__(given)
        self._map = self._cluster.map(MAP)
        self._writer: _Writer | None = None
        self._tellers: Any = None

    def put(self, request: dict[str, Any]) -> dict[str, Any]:
        put, value, keys = self._map.put, "v" * request.get("size", 100), request.get("keys", 1000)
        seconds = request.get("seconds")
        deadline = None if seconds is None else monotonic() + seconds
        return _counted(lambda number: put(f"key-{number % keys}", value), request["count"], deadline)

    def fill(self, request: dict[str, Any]) -> dict[str, Any]:
        """Put `count` keys. Each has 100 bytes, together with its value."""
        names = (f"key-{number:07}" for number in range(request["count"]))
        while pairs := dict.fromkeys(islice(names, 1000), "v" * 89):
            self._map.update(pairs)
        return {}

    def read(self, request: dict[str, Any]) -> dict[str, Any]:
        get = self._map.get
        self._map.put("key-0", "v" * 100)
        return _counted(lambda _: get("key-0"), request["count"])

    def append(self, request: dict[str, Any]) -> dict[str, Any]:
        """Append events of 200 bytes to a thousand streams, one at a time."""
        streams, event = self._streams, _event()
        return _counted(lambda number: streams[number % 1000].append(event), request["count"])

    def append_batches(self, request: dict[str, Any]) -> dict[str, Any]:
        """Append `count` such events in batches of 100, on eight threads."""
        streams, batch = self._streams, [_event()] * 100
        began = perf_counter_ns()
        with ThreadPoolExecutor(8) as pool:
            list(
                pool.map(lambda number: streams[number % 1000].append(batch), range(request["count"] // 100))
            )
        return {"seconds": (perf_counter_ns() - began) / 1e9}

    @property
    def _streams(self) -> list[coordlib.Stream]:
        return [self._cluster.stream(f"order-{number}") for number in range(1000)]

    def replay(self, request: dict[str, Any]) -> dict[str, Any]:
        """Read a `field` of the first `count` events. Return how long that took, and the processor time of this process."""
        began, cpu_seconds = perf_counter_ns(), process_time()
        with self._cluster.subscribe(after=0) as events:
            deque(map(attrgetter(request["field"]), islice(events, request["count"])), maxlen=0)
        return {
            "seconds": (perf_counter_ns() - began) / 1e9,
            "cpu_seconds": process_time() - cpu_seconds,
        }

    def listen(self, request: dict[str, Any]) -> dict[str, Any]:
        """Subscribe `after` a position. Return when each of the next `count` events came."""
        with self._cluster.subscribe(after=request["after"]) as events:
            return {"heard_ns": [perf_counter_ns() for _ in islice(events, request["count"])]}

    def append_slowly(self, request: dict[str, Any]) -> dict[str, Any]:
        """Append a hundred events a second. Return when each call returned."""
        returned_ns = []
        for _ in range(request["count"]):
            sleep(0.01)
            self._cluster.stream("order-0").append(_event())
            returned_ns.append(perf_counter_ns())
        return {"returned_ns": returned_ns}

    def burn(self, _: dict[str, Any]) -> dict[str, Any]:
        """Start a thread that computes in Python without a pause, until the process ends."""

        def compute() -> None:
            number = 0
            while True:
                number = (number * 31 + 7) & 0xFFFFFFFF

        threading.Thread(target=compute, daemon=True).start()
        return {}

    def write(self, request: dict[str, Any]) -> dict[str, Any]:
        """{"on": true} starts writing in the background. false stops it, and returns the times of the acknowledgements."""
        if request["on"]:
            self._writer = _Writer(self._cluster)
            return {}
        assert self._writer is not None
        return self._writer.stop()

    def tellers(self, request: dict[str, Any]) -> dict[str, Any]:
        """Open the databases of `benchmarks.transacting`. Its driver is imported only here."""
        from benchmarks.transacting import Tellers

        self._tellers = Tellers(self._cluster, request["dsns"])
        return {}

    def transfer(self, request: dict[str, Any]) -> dict[str, Any]:
        """Make transfers. Return their times, and the number of log entries that they waited for."""
        counters = self._cluster._coordinator.counters
        before = counters.get("log_entries", 0)
        result = self._tellers.run(request["way"], threads=request["threads"], count=request["count"])
        return {**result, "log_entries": counters.get("log_entries", 0) - before}

    def put_in_transaction(self, request: dict[str, Any]) -> dict[str, Any]:
        """Like `put`, with a transaction for each."""
        cluster, state, value = self._cluster, self._map, "v" * 100

        def once(number: int) -> None:
            with cluster.transaction():
                state.put(f"key-{number % 1000}", value)

        return _counted(once, request["count"])

    def wake_up(self, request: dict[str, Any]) -> dict[str, Any]:
        """Measure how late a thread wakes up after a sleep of 1 ms: the wait for a core and the GIL, without coordlib."""
        return _counted(lambda _: sleep(0.001), request["count"])


class _AsyncApplication:
    def __init__(self, cluster: coordlib.AsyncCluster) -> None:
        self._cluster = cluster
        self._map = cluster.map(MAP)

    async def start(self, _: dict[str, Any]) -> dict[str, Any]:
        await self._cluster.start()
        return {}

    async def stats(self, _: dict[str, Any]) -> dict[str, Any]:
        return await self._cluster.stats()

    async def put_in_flight(self, request: dict[str, Any]) -> dict[str, Any]:
        """`tasks` tasks put at the same time, `count` values in all, over `keys` keys of `maps`."""
        maps, value, keys = request.get("maps", [MAP]), "v" * 100, request.get("keys", 1000)
        tasks = request["tasks"]
        each = request["count"] // tasks
        samples: list[int] = []

        async def work(number: int) -> None:
            put = self._cluster.map(maps[number % len(maps)]).put
            for turn in range(each):
                start = perf_counter_ns()
                await put(f"key-{(number + turn * tasks) % keys}", value)
                samples.append((perf_counter_ns() - start) // 1000)

        began = perf_counter_ns()
        await asyncio.gather(*(work(number) for number in range(tasks)))
        seconds = (perf_counter_ns() - began) / 1e9
        return {"samples_us": samples if len(samples) <= 100_000 else samples[::20], "seconds": seconds}

    async def stand_in_queue(self, request: dict[str, Any]) -> dict[str, Any]:
        from benchmarks.locks import stand_in_queue

        return await stand_in_queue(self._cluster, request["tasks"], request["waiters"])

    async def serve(self) -> None:
        while line := await asyncio.to_thread(sys.stdin.readline):
            request = json.loads(line)
            try:
                answer = await getattr(self, request["do"])(request)
            except CoordError as error:
                answer = {"error": f"{type(error).__name__}: {error}"}
            sys.stdout.write(json.dumps(answer) + "\n")
            sys.stdout.flush()


def _main() -> None:
    line = sys.stdin.readline()
    if not line:
        return
    given = json.loads(line)
    arguments = given["arguments"]
    if given["api"] == "asyncio":
        make = coordlib.connect_async if given["kind"] == "client" else coordlib.AsyncCluster
        handle = make(*given["positional"], **arguments)
        asyncio.run(_AsyncApplication(handle).serve())
        return
    _ThreadApplication(given).serve()


if __name__ == "__main__":
    _main()
