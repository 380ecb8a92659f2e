"""
The loads that run in the worker processes.

A load takes the worker's object as its first argument, calls one of that object's operations, and returns the measured
figures. A failed call aborts the measurement, so that failures are never silently left out of a figure.
"""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count, pairwise
from time import monotonic, process_time, sleep, thread_time
from typing import Any, Final

Figures = list[float]
Side = Callable[[float], Figures]
"""A function that runs one round for the given number of seconds, and returns a figure for each row."""
Turn = tuple[float, float, float]
"""The monotonic times at which a process asked for a lock, began its block, and finished the block."""

CALLS_PER_SECOND: Final = 100
"""The rate at which a paced load starts calls."""
HOLD_SECONDS: Final = 0.01
"""How long a contended lock is held, which gives the previous holder time to join the queue again."""
SHORT_HOLD_SECONDS: Final = 0.0002
"""How long a lock is held when its rate is measured, which is just long enough to notice a second holder."""
WORK_SECONDS: Final = 0.005
"""How long a lock is held in `lock_around_work`."""
PAUSE_SECONDS: Final = 0.015
"""The pause before each lock in `lock_around_work`, during which the servers become idle."""


def percentiles(times: Iterable[float]) -> Figures:
    """Return the median and the 99th percentile."""
    ordered = sorted(times)
    return [ordered[len(ordered) // 2], ordered[len(ordered) * 99 // 100]]


def time_calls(call: Callable[[int], object], seconds: float) -> Figures:
    """Call `call` repeatedly for `seconds`, and at least once. Return the median and 99th percentile of the latency."""
    times: list[float] = []
    deadline = monotonic() + seconds
    while (began := monotonic()) < deadline or not times:
        call(len(times))
        times.append(monotonic() - began)
    return percentiles(times)


def in_loop(client: object, operation: str, seconds: float) -> Figures:
    """Call the client's `operation` repeatedly for `seconds`. Return the median and 99th percentile of the latency."""
    return time_calls(getattr(client, operation), seconds)


def lock_around_work(client: Any, seconds: float) -> Figures:
    """
    Hold a free lock for a short time after each pause, for `seconds` and at least once.

    Return the percentiles of the time that the lock adds, which includes neither the work nor the pause.
    """
    times: list[float] = []
    deadline = monotonic() + seconds
    while monotonic() < deadline or not times:
        sleep(PAUSE_SECONDS)
        asked = monotonic()
        with client.free_lock():
            began = monotonic()
            sleep(WORK_SECONDS)
            worked = monotonic() - began
        times.append(monotonic() - asked - worked)
    return percentiles(times)


async def paced(client: object, operation: str, seconds: float) -> Figures:
    """Start calls at a fixed rate, so that a slow call does not delay the next. Return the latency percentiles."""
    call = getattr(client, operation)
    calls = []

    async def timed(number: int, began: float) -> float:
        await call(number)
        return monotonic() - began

    start = monotonic()
    for number in range(1 + int(seconds * CALLS_PER_SECOND)):
        await asyncio.sleep(start + number / CALLS_PER_SECOND - monotonic())
        calls.append(asyncio.create_task(timed(number, monotonic())))
    return percentiles(await asyncio.gather(*calls))


def in_threads(client: object, operation: str, threads: int, seconds: float) -> Figures:
    """
    Call `operation` from several threads, and return the total number of calls per second.

    The number passed to each call, modulo `threads`, identifies the calling thread.
    """
    call, ready = getattr(client, operation), threading.Barrier(threads + 1)

    def work(thread: int) -> int:
        ready.wait()
        deadline = monotonic() + seconds
        calls = 0
        while not calls or monotonic() < deadline:
            call(thread + calls * threads)
            calls += 1
        return calls

    with ThreadPoolExecutor(threads) as pool:
        counts = pool.map(work, range(threads))
        start = monotonic()
        ready.wait()
        return [sum(counts) / (monotonic() - start)]


async def in_tasks(client: object, operation: str, tasks: int, seconds: float) -> Figures:
    """Call `operation` from several asyncio tasks, and return the total number of calls per second."""
    call, numbers, start = getattr(client, operation), count(), monotonic()

    async def work() -> None:
        await call(next(numbers))
        while monotonic() < start + seconds:
            await call(next(numbers))

    await asyncio.gather(*(work() for _ in range(tasks)))
    return [next(numbers) / (monotonic() - start)]


def hold_in_turns(client: Any, turns: int) -> list[tuple[float, float]]:
    """Take the contended lock `turns` times, and return the monotonic times at which each block began and ended."""
    spans = []
    for _ in range(turns):
        with client.contended_lock():
            began = monotonic()
            sleep(HOLD_SECONDS)
            spans.append((began, monotonic()))
    return spans


def _gaps(spans: Iterable[tuple[float, float]]) -> list[float]:
    gaps = [began - ended for (_, ended), (began, _) in pairwise(sorted(spans))]
    if min(gaps) < 0:
        raise RuntimeError("two clients held the contended lock at the same time")
    return gaps


def hand_over_times(spans: Iterable[tuple[float, float]]) -> Figures:
    """
    Return the percentiles of the gaps between the blocks of all holders.

    Raise RuntimeError if two blocks overlap.
    """
    return percentiles(_gaps(spans))


def contend(client: Any, seconds: float) -> list[Turn]:
    """Take the contended lock repeatedly for `seconds`, and at least once."""
    turns: list[Turn] = []
    deadline = monotonic() + seconds
    while (asked := monotonic()) < deadline or not turns:
        with client.contended_lock():
            began = monotonic()
            sleep(SHORT_HOLD_SECONDS)
            turns.append((asked, began, monotonic()))
    return turns


def rate_and_longest_wait(processes: Sequence[Sequence[Turn]]) -> Figures:
    """
    Return the number of blocks per second and the longest wait for the lock, given the turns of each process.

    The rate is measured until the first process stops. After that, a lock whose waiters poll would lie unused until
    they woke up. Raise RuntimeError if two blocks overlap.
    """
    turns = [turn for process in processes for turn in process]
    _gaps((began, ended) for _, began, ended in turns)
    start = min(asked for asked, _, _ in turns)
    stop = min(ended for *_, (_, _, ended) in processes)
    blocks = sum(ended <= stop for _, _, ended in turns)
    return [blocks / (stop - start), max(began - asked for asked, began, _ in turns)]


def put_in_outage(client: Any) -> None:
    """Put a value during a failover, and return once the put has succeeded."""
    client.put_in_outage(0)


class Holders:
    """A set of idle clients, each of which holds one lock."""

    def __init__(self, connect: Callable[[], Any], clients: int) -> None:
        self._clients = [connect() for _ in range(clients)]
        self._is_held = [client.hold() for client in self._clients]

    def check(self) -> None:
        """Raise RuntimeError if any client has lost its lock, because that would understate the load on the servers."""
        if not all(is_held() for is_held in self._is_held):
            raise RuntimeError("an idle client has lost its lock")


def begin_scene(_: object, scene: Callable[[], None]) -> None:
    """Run `scene` in a background thread of the application until the process exits."""
    threading.Thread(target=scene, daemon=True).start()


def busy() -> None:
    """Compute in Python for 30 ms of every 100 ms, like a web worker."""
    while True:
        end = thread_time() + 0.03
        while thread_time() < end:
            [str(number) for number in range(200)]
        sleep(random.uniform(0.04, 0.10))


def pauses() -> None:
    """Spend about 0.7 s of every 4 s in one C call, like `json.loads` or a garbage collection."""
    began = process_time()
    sample = 3_000_000
    sum(range(sample))
    per_second = sample / (process_time() - began)
    while True:
        sleep(random.uniform(2.3, 4.3))
        sum(range(int(0.7 * per_second)))
