"""
Every feature that runs the application's code, written once for threads and once for asyncio.

A `Worker` uses one of them to do numbered jobs, and reports what it sees. The same code runs in simulated and in real
processes. `tests/contract/cluster/test_starting_and_stopping.py` has the tests.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from logging.handlers import BufferingHandler
from typing import Any

import coordlib
from coordlib import AsyncCluster, Cluster, ClusterClosed, CoordError

Work = Callable[..., None]
AsyncWork = Callable[..., Coroutine[Any, Any, None]]

POLL_SECONDS = 0.2
TURN_SECONDS = 0.5
HUGE_TIMEOUT = 3600


@dataclass
class Feature:
    """
    One way to run the application's work, and what it promises.

    Attributes:
        is_exclusive: Only one process works at a time.
        is_fenced: Work that has outlived its session cannot commit.
        redelivers: Another process receives a job that was cut off.
        needs_an_answer: Without a quorum, it raises an error instead of waiting.
        is_admitted: It may begin while `close()` is waiting for a lock block, which it might be helping.
    """

    is_exclusive: bool = False
    is_fenced: bool = False
    redelivers: bool = False
    needs_an_answer: bool = False
    is_admitted: bool = False

    @property
    def name(self) -> str:
        return type(self).__name__

    def use(self, cluster: Cluster, work: Work) -> None:
        raise NotImplementedError

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        raise NotImplementedError


class Block(Feature):
    """A feature that the application enters repeatedly. `work()` does the next job in its queue, if there is one."""


class Handler(Feature):
    """A feature that the application starts once, and that then calls `work(job)` for each job that is sent to it."""

    def send(self, cluster: Cluster, job: int) -> None:
        cluster.stream(self.name).append((self.name, {"job": job}))


class LockBlock(Block):
    def use(self, cluster: Cluster, work: Work) -> None:
        with cluster.lock(self.name):
            work()

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        async with cluster.lock(self.name):
            await work()


class SemaphoreBlock(Block):
    def use(self, cluster: Cluster, work: Work) -> None:
        with cluster.semaphore(self.name):
            work()

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        async with cluster.semaphore(self.name):
            await work()


class ElectionBlock(Block):
    def use(self, cluster: Cluster, work: Work) -> None:
        with cluster.election(self.name):
            work()

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        async with cluster.election(self.name):
            await work()


class Locked(Block):
    def use(self, cluster: Cluster, work: Work) -> None:
        cluster.locked(self.name)(work)()

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        await cluster.locked(self.name)(work)()


class LeaderOnly(Block):
    def use(self, cluster: Cluster, work: Work) -> None:
        cluster.leader_only(self.name)(work)()

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        await cluster.leader_only(self.name)(work)()


class Transaction(Block):
    def use(self, cluster: Cluster, work: Work) -> None:
        with cluster.transaction():
            cluster.map("settings").get("any")
            work()

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        async with cluster.transaction():
            await cluster.map("settings").get("any")
            await work()


class CommitHook(Block):
    def use(self, cluster: Cluster, work: Work) -> None:
        with cluster.transaction():
            cluster.map("settings").get("any")
            cluster.on_commit(work)

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        async with cluster.transaction():
            await cluster.map("settings").get("any")
            cluster.on_commit(work)


class Service(Handler):
    def use(self, cluster: Cluster, work: Work) -> None:
        @cluster.participant(self.name)
        class Jobs:
            def do(self, job: int) -> None:
                with coordlib.independent():  # a callee cannot write to maps in its caller's transaction
                    work(job)

        cluster.host_services(wait=False)

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        @cluster.participant(self.name)
        class Jobs:
            async def do(self, job: int) -> None:
                with coordlib.independent():
                    await work(job)

        await cluster.host_services(wait=False)

    def send(self, cluster: Cluster, job: int) -> None:
        cluster.service(self.name).do(job)


class ServiceInTransaction(Service):
    def send(self, cluster: Cluster, job: int) -> None:
        with cluster.transaction():
            super().send(cluster, job)


class ConsumerGroup(Handler):
    def use(self, cluster: Cluster, work: Work) -> None:
        cluster.consumer_group(self.name, {self.name: lambda event: work(event.data["job"])}).start()

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        await cluster.consumer_group(self.name, {self.name: lambda event: work(event.data["job"])}).start()


def _from_thread(work: AsyncWork) -> Work:
    """Wrap `work` for a projection, which runs plain functions on a thread even with an `AsyncCluster`."""
    loop = asyncio.get_running_loop()
    return lambda job: asyncio.run_coroutine_threadsafe(work(job), loop).result()


class Projection(Handler):
    def use(self, cluster: Cluster, work: Work) -> None:
        cluster.projection(self.name, {self.name: lambda event: work(event.data["job"])}).start()

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        plain_work = _from_thread(work)
        await cluster.projection(self.name, {self.name: lambda event: plain_work(event.data["job"])}).start()


class ProjectionIntoMap(Handler):
    def use(self, cluster: Cluster, work: Work) -> None:
        handlers = {self.name: lambda event, view: work(event.data["job"])}
        cluster.projection(self.name, handlers, into=cluster.map("view")).start()

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        plain_work = _from_thread(work)
        handlers = {self.name: lambda event, view: plain_work(event.data["job"])}
        await cluster.projection(self.name, handlers, into=cluster.map("view")).start()


class Watch(Handler):
    consistency: Any = "linearizable"

    def use(self, cluster: Cluster, work: Work) -> None:
        cluster.map(self.name, consistency=self.consistency).watch(on_change=lambda change: work(change.key))

    async def use_async(self, cluster: AsyncCluster, work: AsyncWork) -> None:
        cluster.map(self.name, consistency=self.consistency).watch(on_change=lambda change: work(change.key))

    def send(self, cluster: Cluster, job: int) -> None:
        cluster.map(self.name, consistency=self.consistency).put(job, "to do")


class SequentialWatch(Watch):
    consistency = "sequential"


class EventualWatch(Watch):
    consistency = "eventual"


FEATURES = [
    LockBlock(is_exclusive=True, is_fenced=True),
    SemaphoreBlock(is_exclusive=True, is_fenced=True),
    ElectionBlock(is_exclusive=True, is_fenced=True),
    Locked(is_exclusive=True, is_fenced=True),
    LeaderOnly(is_exclusive=True, is_fenced=True, needs_an_answer=True),
    Transaction(needs_an_answer=True, is_admitted=True),
    CommitHook(needs_an_answer=True, is_admitted=True),
    Service(),
    ServiceInTransaction(),
    ConsumerGroup(is_exclusive=True, redelivers=True),
    Projection(is_exclusive=True, redelivers=True),
    ProjectionIntoMap(is_exclusive=True, is_fenced=True, redelivers=True),
    Watch(),
    SequentialWatch(),
    EventualWatch(),
]


def host_echo(cluster: Cluster) -> None:
    """Host the service that every job calls."""

    @cluster.participant("echo")
    class Echo:
        def echo(self, value: int) -> int:
            return value

    cluster.host_services()


def committed_jobs(cluster: Cluster, feature: Feature) -> list[int]:
    """Return the jobs whose transactions have committed, in ascending order and including any repetitions."""
    return sorted(cluster.map(f"{feature.name}-results").values())


@dataclass
class Worker:
    """
    An application that uses one feature. Each job takes a lock, mints an id, calls a service and commits a transaction.

    Attributes:
        queue: The jobs that are waiting for a `Block`.
        report: Receives "began 1", "finished 1", "raised LockLost" and so on.
        is_held_up: A job that has begun does not continue while this returns True.
    """

    feature: Feature
    queue: list[int]
    report: Callable[[str], object]
    is_held_up: Callable[[], bool]

    def run(self, cluster: Cluster) -> None:
        """Start a handler, or enter a block repeatedly until the cluster object refuses."""

        def do(job: int) -> None:
            self.report(f"began {job}")
            while self.is_held_up():
                time.sleep(POLL_SECONDS)
            with cluster.lock(f"{self.feature.name}-{job}"), cluster.transaction():
                result = cluster.service("echo").echo(job)
                cluster.map(f"{self.feature.name}-results").put(cluster.ids().mint(), result)
            self.report(f"finished {job}")

        def do_next() -> None:
            if self.queue:
                do(self.queue.pop(0))

        with suppress(ClusterClosed):
            if isinstance(self.feature, Handler):
                self.feature.use(cluster, do)
                return
            while True:
                with self._reporting_errors():
                    self.feature.use(cluster, do_next)
                time.sleep(TURN_SECONDS)

    async def run_async(self, cluster: AsyncCluster) -> None:
        async def do(job: int) -> None:
            self.report(f"began {job}")
            while self.is_held_up():
                await asyncio.sleep(POLL_SECONDS)
            async with cluster.lock(f"{self.feature.name}-{job}"), cluster.transaction():
                result = await cluster.service("echo").echo(job)
                await cluster.map(f"{self.feature.name}-results").put(await cluster.ids().mint(), result)
            self.report(f"finished {job}")

        async def do_next() -> None:
            if self.queue:
                await do(self.queue.pop(0))

        with suppress(ClusterClosed):
            if isinstance(self.feature, Handler):
                await self.feature.use_async(cluster, do)
                return
            while True:
                with self._reporting_errors():
                    await self.feature.use_async(cluster, do_next)
                await asyncio.sleep(TURN_SECONDS)

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except ClusterClosed:
            raise
        except CoordError as error:
            self.report(f"raised {type(error).__name__}")


# -- a real process that uses all the features at once


def _print(*words: str) -> None:
    os.write(1, f"{' '.join(words)}\n".encode())  # a single write, so that the lines of different threads do not mix


def _workers(is_first: bool) -> tuple[list[Worker], list[Worker]]:
    """
    Return the workers of the handlers, and those of the blocks.

    The first process stays in the middle of job 1 until `close()` logs that it is waiting. Its successor does job 2.
    """
    job = 1 if is_first else 2
    records = BufferingHandler(capacity=1000)
    records.addFilter(lambda record: getattr(record, "event", None) == "cluster.close-waiting")
    logging.basicConfig(handlers=[records, logging.StreamHandler()])

    def is_held_up() -> bool:
        return is_first and not records.buffer

    def of_kind(kind: type[Feature]) -> list[Worker]:
        return [
            Worker(each, [job], partial(_print, each.name), is_held_up) for each in FEATURES if isinstance(each, kind)
        ]

    return of_kind(Handler), of_kind(Block)


def serve_with_threads(is_first: bool) -> None:
    """Serve until SIGTERM, with the guide's signal handler. The signal interrupts a block in the main thread."""
    handlers, blocks = _workers(is_first)
    cluster = Cluster.from_env()
    signal.signal(signal.SIGTERM, lambda *_: cluster.close(timeout=HUGE_TIMEOUT, wait=False))
    cluster.start(wait=False)
    for worker in handlers:
        worker.run(cluster)
    _print("started")
    for worker in blocks[1:]:
        threading.Thread(target=worker.run, args=[cluster]).start()
    blocks[0].run(cluster)


def serve_with_asyncio(is_first: bool) -> None:
    """Serve until SIGTERM, and then close the cluster object as the lifespan of a web server would."""
    handlers, blocks = _workers(is_first)

    async def main() -> None:
        cluster = AsyncCluster.from_env()
        terminated = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
        await cluster.start(wait=False)
        for worker in handlers:
            await worker.run_async(cluster)
        if not is_first:
            await cluster.counter("starts").add()  # a write waits until this process's watches have begun
        _print("started")
        async with asyncio.TaskGroup() as tasks:
            for worker in blocks:
                tasks.create_task(worker.run_async(cluster))
            await terminated.wait()
            await cluster.close(timeout=HUGE_TIMEOUT)

    asyncio.run(main())
