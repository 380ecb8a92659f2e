"""
Lets a test that is written for `Cluster` drive an `AsyncCluster`.

An event loop runs on a thread of its own. `BlockingAdapter.wrap` gives a handle for asyncio the looks of the one for threads: a
call runs in the loop, and its result is awaited there. `with` becomes `async with`, and `for` becomes `async for`.

Each calling thread has one task, because a task owns a lock as a thread does. Each call sees and changes the context
variables of its caller, because the current transaction is one of them.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import threading
import types
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from typing import Any

import coordlib
import coordlib.types

Job = tuple[Callable[[], Any], contextvars.Context, Future[Any]]
DECORATORS = {"locked", "leader_only", "transactional"}
AWAIT_THEIR_FUNCTIONS = {"before_commit", "on_commit", "on_abort", "barrier", "consumer_group"}
_MISSING = object()


class BlockingAdapter:
    """The event loop of one test."""

    def __init__(self) -> None:
        self._started: Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = Future()
        self._own = threading.local()
        self._tasks: list[asyncio.Task[None]] = []
        self._proxies: dict[int, Proxy] = {}
        self._thread = threading.Thread(target=lambda: asyncio.run(self._main()), name="blocking-adapter")
        self._thread.start()
        self._loop, self._stop = self._started.result()

    async def _main(self) -> None:
        loop, stop = asyncio.get_running_loop(), asyncio.Event()
        loop.set_default_executor(ThreadPoolExecutor(64))  # callbacks of a test may wait for each other
        self._started.set_result((loop, stop))
        await stop.wait()

    def close(self) -> None:
        """Cancel all tasks, and end the loop."""
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join()

    def run_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run it in a new task, and wait for its end."""
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def run(self, function: Callable[[], Any]) -> Any:
        """Call the function in the task of this thread, and await its result if that is possible."""
        if threading.current_thread() is self._thread:
            raise RuntimeError("a plain function that runs in the event loop cannot wait for the cluster")
        if not hasattr(self._own, "jobs"):
            self._own.jobs = asyncio.Queue[Job]()
            self._loop.call_soon_threadsafe(self._begin, self._own.jobs, threading.current_thread().name)
        context, done = contextvars.copy_context(), Future[Any]()
        self._loop.call_soon_threadsafe(self._own.jobs.put_nowait, (function, context, done))
        done.exception()
        for variable, value in context.items():
            variable.set(value)
        return done.result()

    def _begin(self, jobs: asyncio.Queue[Job], name: str) -> None:
        self._tasks.append(asyncio.create_task(self._serve(jobs), name=name))

    async def _serve(self, jobs: asyncio.Queue[Job]) -> None:
        while not self._stop.is_set():
            function, context, done = await jobs.get()
            try:
                done.set_result(await _within(context, _call(function)))
            except BaseException as error:
                done.set_exception(error)

    def wrap(self, value: Any) -> Any:
        """A proxy for a handle for asyncio, always the same one. Any other value stays as it is."""
        is_async = type(value).__name__.lstrip("_").startswith("Async")
        if not (is_async or isinstance(value, AsyncIterator | AbstractAsyncContextManager)):
            return value
        kind = Proxy
        if isinstance(value, coordlib.AsyncMap | coordlib.types.AsyncPastMap):
            kind = MapProxy
        elif isinstance(value, coordlib.types.AsyncEventualMap):
            kind = EventualMapProxy
        return self._proxies.setdefault(id(value), kind(self, value))

    def call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """`run` with arguments. Proxies among them become handles, and a handle that is returned becomes a proxy."""
        kwargs = {name: _unwrap(value) for name, value in kwargs.items()}
        return self.wrap(self.run(functools.partial(function, *map(_unwrap, args), **kwargs)))

    def decorate(self, decorator: Callable[..., Any], function: Any) -> Any:
        """Give a plain function to a decorator for `async def`, and make the result a plain function again."""
        decorated = decorator(_as_async(function))
        return functools.wraps(decorated)(functools.partial(self.call, decorated))


async def _call(function: Callable[[], Any]) -> Any:
    result = function()
    return await result if inspect.isawaitable(result) else result


@types.coroutine
def _within(context: contextvars.Context, coroutine: Coroutine[Any, Any, Any]) -> Generator[Any, None, Any]:
    """Await the coroutine in the present task, but with another context."""
    step: Callable[[], Any] = functools.partial(coroutine.send, None)
    while True:
        try:
            awaited = context.run(step)
        except StopIteration as end:
            return end.value
        try:
            yield awaited
            step = functools.partial(coroutine.send, None)
        except BaseException as error:
            step = functools.partial(coroutine.throw, error)


def _unwrap(value: Any) -> Any:
    return value._wrapped if isinstance(value, Proxy) else value


def _as_async(value: Any) -> Any:
    """
    Turn a plain function, or each one in a dict, into an `async def` that runs it on a thread, where it may use
    proxies.
    """
    if type(value) is dict:
        return {key: _as_async(function) for key, function in value.items()}
    if not callable(value) or inspect.iscoroutinefunction(value) or inspect.isgeneratorfunction(value):
        return value

    @functools.wraps(value)
    async def on_a_thread(*args: Any, **kwargs: Any) -> Any:
        return await asyncio.to_thread(value, *args, **kwargs)

    return on_a_thread


class Proxy:
    """A handle for asyncio that is used as one for threads. Private attributes are those of the handle."""

    _adapter: BlockingAdapter
    _wrapped: Any

    def __init__(self, adapter: BlockingAdapter, wrapped: Any) -> None:
        vars(self).update(_adapter=adapter, _wrapped=wrapped)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """So that the library accepts a proxy within another object, as in `Put(proxy, key, value)`."""
        return type(self._wrapped)

    def __getattr__(self, name: str) -> Any:
        adapter, found = self._adapter, getattr(self._wrapped, name)
        if name.startswith("_"):
            return found
        if inspect.isawaitable(found):
            return adapter.run(lambda: found)
        if not (inspect.isroutine(found) or isinstance(found, functools.partial)):
            return adapter.wrap(found)

        def method(*args: Any, **kwargs: Any) -> Any:
            if name == "transactional" and args:
                return adapter.decorate(found, *args)
            if name in DECORATORS and isinstance(self._wrapped, coordlib.AsyncCluster):
                return functools.partial(adapter.decorate, found(*args, **kwargs))
            if name in AWAIT_THEIR_FUNCTIONS:
                args = tuple(map(_as_async, args))
            return adapter.call(found, *args, **kwargs)

        return method

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._wrapped, name, value)

    def __repr__(self) -> str:
        return repr(self._wrapped)

    def __enter__(self) -> Any:
        return self._adapter.call(self._wrapped.__aenter__)

    def __exit__(self, *exception: Any) -> Any:
        return self._adapter.call(self._wrapped.__aexit__, *exception)

    def __iter__(self) -> Iterator[Any]:
        iterator: Iterator[Any] = self._adapter.call(self._wrapped.__aiter__)
        return iterator

    def __next__(self) -> Any:
        found = self._adapter.call(anext, self._wrapped, _MISSING)
        if found is _MISSING:
            raise StopIteration
        return found


class MapProxy(Proxy):
    """An `AsyncMap` has methods where a `Map` has operators."""

    def __getitem__(self, key: Any) -> Any:
        found = self.get(key, _MISSING)
        if found is _MISSING:
            raise coordlib.KeyMissing(f"{key!r} is not in the map")
        return found

    def __setitem__(self, key: Any, value: Any) -> None:
        self.put(key, value)

    def __delitem__(self, key: Any) -> None:
        self.pop(key)

    def __contains__(self, key: Any) -> bool:
        return bool(self.contains(key))

    def __len__(self) -> int:
        return int(self.size())

    def __eq__(self, other: object) -> bool:
        return bool(self.snapshot() == other)

    __hash__ = None  # type: ignore[assignment]


class EventualMapProxy(Proxy):
    """An `AsyncEventualMap` has the operators itself, because they do not wait."""

    def __getitem__(self, key: Any) -> Any:
        return self._adapter.call(self._wrapped.__getitem__, key)

    def __setitem__(self, key: Any, value: Any) -> None:
        self._adapter.call(self._wrapped.__setitem__, key, value)

    def __delitem__(self, key: Any) -> None:
        self._adapter.call(self._wrapped.__delitem__, key)

    def __contains__(self, key: Any) -> bool:
        return bool(self._adapter.call(self._wrapped.__contains__, key))

    def __len__(self) -> int:
        return int(self._adapter.call(len, self._wrapped))

    def __iter__(self) -> Iterator[Any]:
        keys: list[Any] = self._adapter.call(list, self._wrapped)
        return iter(keys)
