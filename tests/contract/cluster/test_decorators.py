"""Check that `@locked`, `@transactional` and `@leader_only` protect a function's whole body or raise an error."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import io
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import coordlib

DECORATORS: dict[str, Callable[[Any], Any]] = {
    "locked": lambda cluster: cluster.locked("a"),
    "transactional": lambda cluster: cluster.transactional,
    "leader_only": lambda cluster: cluster.leader_only("a"),
}
every_decorator = pytest.mark.parametrize("decorator", DECORATORS.values(), ids=list(DECORATORS))


async def coroutine() -> None:
    raise AssertionError("this coroutine must never run")


def generator() -> Iterator[None]:
    yield


async def async_generator() -> AsyncIterator[None]:
    yield


@every_decorator
def test_a_function_that_returns_a_coroutine_generator_or_context_manager_is_refused(
    cluster: coordlib.Cluster, decorator: Any
) -> None:
    managers = contextlib.contextmanager(generator), contextlib.asynccontextmanager(async_generator)
    for function in (coroutine, generator, async_generator, *managers):
        with pytest.raises(coordlib.errors.FlavourError, match="without protection"):
            # The lambda makes the function look like a plain one, as another decorator might.
            decorator(cluster)(lambda function=function: function())()
    assert not cluster.lock("a").locked()


@every_decorator
def test_a_function_may_return_a_value_that_supports_with(cluster: coordlib.Cluster, decorator: Any) -> None:
    for result in (io.StringIO(), Path(), iter([1]), memoryview(b""), threading.Lock()):
        assert decorator(cluster)(lambda result=result: result)() is result
    assert decorator(cluster)(lambda: cluster.lock("b"))().name == "b"


@every_decorator
def test_a_wrapped_coroutine_function_is_protected_or_refused(decorator: Any) -> None:
    class Job:
        async def __call__(self) -> bool:
            return await cluster.lock("a").locked()

    @functools.wraps(coroutine)
    def in_a_task() -> asyncio.Task[None]:
        return asyncio.create_task(coroutine())

    async def main() -> None:
        async with cluster:
            assert await decorator(cluster)(Job())() == (decorator is DECORATORS["locked"])
            with coordlib.local() as plain, pytest.raises(coordlib.errors.FlavourError, match="an awaitable"):
                decorator(plain)(in_a_task)()

    cluster = coordlib.AsyncCluster.local()
    asyncio.run(main())


def test_locked_refuses_invalid_arguments_immediately() -> None:
    wrong: list[dict[str, Any]] = [{"name": ""}, {"name": 5}, {"name": "a", "ttl": -1}]
    for arguments in wrong:
        with pytest.raises(coordlib.UsageError):
            coordlib.local().locked(**arguments)


@every_decorator
def test_decorating_a_class_or_the_wrong_kind_of_function_is_refused(decorator: Any) -> None:
    for cluster in (coordlib.local(), coordlib.AsyncCluster.local()):
        # On a class, the decorator would protect only the constructor.
        with pytest.raises(coordlib.UsageError, match="decorate each method"):
            decorator(cluster)(contextlib.ExitStack)
        # A generator would run after the protection had ended.
        for function in (generator, async_generator):
            with pytest.raises(coordlib.errors.FlavourError, match="is a generator"):
                decorator(cluster)(function)
    # With an `AsyncCluster`, a sync function would block the event loop.
    with pytest.raises(coordlib.errors.FlavourError, match="async def"):
        decorator(coordlib.AsyncCluster.local())(print)


def test_the_transactions_of_a_former_leader_do_not_commit(cluster: coordlib.Cluster) -> None:
    @cluster.leader_only("a")
    def work(is_deposed: bool) -> None:
        if is_deposed:
            cluster.lock("coordlib.election.a").break_()
        with cluster.transaction():
            cluster.map("m").add("runs")

    work(False)
    with pytest.raises(coordlib.TransactionAborted, match="lock-lost"):
        work(True)
    work(False)
    assert cluster.map("m")["runs"] == 2
