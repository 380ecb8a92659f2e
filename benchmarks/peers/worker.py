"""A process that holds one client and times its operations. It is controlled as a `tests.fleet.Application`."""

from __future__ import annotations

import asyncio
import faulthandler
import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, pairwise
from time import monotonic, perf_counter, sleep
from typing import Any, Final

from benchmarks.figures import median
from benchmarks.peers import clients
from benchmarks.peers.clients import KEYS

REQUEST_SECONDS_MAX: Final = 30


def _retried(operation: Callable[[], Any]) -> Any:
    """Repeat an operation until it succeeds. The alarm in `main` ends the wait."""
    while True:
        try:
            return operation()
        except Exception as error:  # each library has its own errors
            print(repr(error), file=sys.stderr)
            sleep(0.01)


class Worker:
    """All times are seconds."""

    def __init__(self, client: str, **place: Any) -> None:
        self._client = _retried(lambda: getattr(clients, client)(clients.Place(**place)))
        self._names = (f"lock-{os.getpid()}-{number}" for number in count())
        self._loop = asyncio.new_event_loop()
        self._heard: list[float] = []

    def is_leader(self) -> bool:
        _retried(partial(self._client.put, KEYS[0]))
        return bool(_retried(self._client.is_leader))

    def can(self, operation: str) -> bool:
        return hasattr(self._client, operation)

    def latency(self, operation: str, seconds: float) -> float:
        """Return the median time of an operation. Very fast ones are timed in groups, because the clock takes time too."""
        method = getattr(self._client, operation)
        once = {
            "mint": method,
            "lock": lambda: method(next(self._names)),
            "lock_again": partial(method, next(self._names)),
        }.get(operation, partial(method, KEYS[0]))
        once()
        samples: list[float] = []
        group, deadline = 1, monotonic() + seconds
        while not samples or monotonic() < deadline:
            began = perf_counter()
            for _ in range(group):
                once()
            samples.append((perf_counter() - began) / group)
            group = 100 if samples[-1] < 20e-6 else 1
        return median(samples)

    def threads(self, seconds: float) -> float:
        """Return the puts a second of one thread for each key."""
        began: list[float] = []
        ready = threading.Barrier(len(KEYS), lambda: began.append(monotonic()))

        def work(key: str) -> int:
            ready.wait()
            done = 0
            while monotonic() < began[0] + seconds:
                self._client.put(key)
                done += 1
            return done

        with ThreadPoolExecutor(len(KEYS)) as pool:
            return sum(pool.map(work, KEYS)) / (monotonic() - began[0])

    def tasks(self, seconds: float) -> float:
        """Return the puts a second of one task for each key."""

        async def work(key: str, deadline: float) -> int:
            done = 0
            while monotonic() < deadline:
                await self._client.put_async(key)
                done += 1
            return done

        async def run() -> float:
            await self._client.put_async(KEYS[0])
            began = monotonic()
            done = await asyncio.gather(*(work(key, began + seconds) for key in KEYS))
            return sum(done) / (monotonic() - began)

        return self._loop.run_until_complete(run())

    def contend(self, start: float, seconds: float) -> int:
        """Return how often this process got a shared lock."""
        sleep(max(0.0, start - monotonic()))
        turns = 0
        while monotonic() < start + seconds:
            with self._client.held("contended"):
                turns += monotonic() < start + seconds
        return turns

    def watch(self) -> None:
        self._client.watch(KEYS[-1], lambda *_: self._heard.append(monotonic()))

    def heard(self) -> list[float]:
        return self._heard

    def change(self, seconds: float) -> list[float]:
        """Put the watched key, with pauses. Return when each put began."""
        began = []
        deadline = monotonic() + seconds
        while monotonic() < deadline:
            began.append(monotonic())
            self._client.put(KEYS[-1])
            sleep(0.02)
        return began

    def outage(self, pids: list[int]) -> float:
        """Put without a pause while processes are killed. Return the longest time between two acknowledgements."""
        killer = threading.Timer(0.2, _kill, (pids,))
        killer.start()
        times, puts_afterwards = [monotonic()], 0
        while puts_afterwards < 50:
            _retried(partial(self._client.put_in_outage, KEYS[0]))
            times.append(monotonic())
            puts_afterwards += not killer.is_alive()
        return max(later - earlier for earlier, later in pairwise(times))


def _kill(pids: list[int]) -> None:
    for pid in pids:
        os.kill(pid, signal.SIGKILL)


def main() -> None:
    faulthandler.register(signal.SIGALRM, all_threads=False, chain=True)  # shows where it hangs, and ends it
    signal.alarm(REQUEST_SECONDS_MAX)
    worker = Worker(**json.loads(sys.stdin.readline()))
    for line in sys.stdin:
        signal.alarm(REQUEST_SECONDS_MAX)
        request = json.loads(line)
        print(json.dumps({"value": getattr(worker, request.pop("do"))(**request)}), flush=True)
        signal.alarm(0)


if __name__ == "__main__":
    main()
