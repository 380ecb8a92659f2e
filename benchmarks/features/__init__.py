"""
The operations of each feature, written once for both threads and asyncio.

An operation is a method of a client, and an asynchronous generator::

    async def get(self, name: str, size: int) -> Steps:
        values = self.map(name)                      # `name` is new for each row
        await done(values.put("key", "v" * size))    # the first step is not timed, so it prepares
        while True:
            yield await done(values.get("key"))      # each further step is one timed call

A `Caller` runs it either in an event loop or without one. The client chooses its library's asyncio or blocking
interface to match, and the helpers in this module hide the difference. They cost a few microseconds per call.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from importlib import import_module
from inspect import isawaitable
from statistics import median
from time import monotonic
from typing import Any, Self

import coordlib
from benchmarks.clients import LONG_LEASE_SECONDS

Steps = AsyncGenerator[object]
Connect = Callable[[], object]
"""A picklable function that creates a client inside a worker. It may be a coroutine function."""


def in_asyncio() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


async def done(result: Any) -> Any:
    """Return the result of a call to either interface."""
    return await result if isawaitable(result) else result


async def repeat(count: int, function: Callable[..., Any], *arguments: object) -> list[Any]:
    """Return the results of `count` calls. This is for calls so short that `done` would distort their time."""
    first = function(*arguments)
    if isawaitable(first):
        return [await first, *[await function(*arguments) for _ in range(count - 1)]]
    return [first, *[function(*arguments) for _ in range(count - 1)]]


@asynccontextmanager
async def entered(manager: Any) -> AsyncIterator[Any]:
    """Enter a context manager of either interface."""
    if in_asyncio():
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


async def each(items: Any) -> AsyncIterator[Any]:
    """Iterate over an iterable of either interface."""
    if in_asyncio():
        async for item in items:
            yield item
    else:
        for item in items:
            yield item


class CoordlibClient:
    """The base of the clients that use coordlib."""

    def __init__(self, cluster: Any) -> None:
        self.cluster = cluster

    @classmethod
    async def open(cls, address: dict[str, Any]) -> Self:
        cluster = coordlib.connect_async(**address) if in_asyncio() else coordlib.connect(**address)
        await done(cluster.start())
        return cls(cluster)


class EtcdClient:
    """The base of the clients that use etcd, through grpcio's stubs. It has one lease for all its locks."""

    lease: int

    def __init__(self, address: str) -> None:
        grpc = import_module("grpc.aio" if in_asyncio() else "grpc")
        self.rpc = import_module("aetcd.rpc")
        self.channel = grpc.insecure_channel(address)
        self.kv = self.rpc.KVStub(self.channel)
        self._leases = self.rpc.LeaseStub(self.channel)

    @classmethod
    async def open(cls, address: str) -> Self:
        client = cls(address)
        client.lease = await client.grant(LONG_LEASE_SECONDS)
        return client

    async def grant(self, seconds: int) -> int:
        lease = await done(self._leases.LeaseGrant(self.rpc.LeaseGrantRequest(TTL=seconds)))
        return int(lease.ID)

    async def transact(self, *requests: object, conditions: object = ()) -> Any:
        """Run `requests` in one transaction, and return their responses. Raise RuntimeError if a condition fails."""
        result = await done(self.kv.Txn(self.rpc.TxnRequest(compare=conditions, success=requests)))
        if not result.succeeded:
            raise RuntimeError("a condition of an etcd transaction has failed")
        return result.responses


def under(name: str) -> dict[str, bytes]:
    """Return the fields of an etcd request that select all keys that start with `name` and a slash."""
    return {"key": f"{name}/".encode(), "range_end": f"{name}0".encode()}


async def _connected(connect: Connect) -> object:
    return await done(connect())


class Caller:
    """The object of a worker, which runs one operation of a client at a time."""

    _steps: Steps

    def __init__(self, connect: Connect, is_async: bool) -> None:
        self._runner = asyncio.Runner() if is_async else None
        self._client = self._run(_connected(connect))

    def _run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        if self._runner is not None:
            return self._runner.run(coroutine)
        try:
            coroutine.send(None)
        except StopIteration as finished:
            return finished.value
        raise RuntimeError("an operation on the blocking interface needs an event loop")

    def begin(self, operation: str, *arguments: object) -> object:
        """Run the first step of `operation`, and return its result."""
        self._steps = getattr(self._client, operation)(*arguments)
        return self._run(done(anext(self._steps)))

    def time(self, seconds: float) -> list[float]:
        """Run steps for `seconds`, and at least once. Return their median time."""

        async def steps() -> list[float]:
            times: list[float] = []
            deadline = monotonic() + seconds
            while (began := monotonic()) < deadline or not times:
                await anext(self._steps)
                times.append(monotonic() - began)
            return times

        return [median(self._run(steps()))]

    def end(self) -> None:
        self._run(done(self._steps.aclose()))
