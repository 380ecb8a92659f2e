"""
An adapter that lets a test written for `Cluster` drive an `AsyncCluster`.

An event loop runs on a separate thread. `BlockingAdapter.wrap` gives an async object the interface of its blocking
counterpart: each call is sent to the loop and awaited there. `with` becomes `async with`, and `for` becomes `async
for`.

Each calling thread gets its own task, because locks are owned by tasks in the async API and by threads in the blocking
one. Context variables are copied to the task and back, because one of them holds the current transaction.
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
TAKE_ASYNC_CALLBACKS = {"before_commit", "on_commit", "on_abort", "barrier", "consumer_group"}
_MISSING = object()


class BlockingAdapter:
    """Runs an event loop for one test, and executes blocking calls in that loop."""

    def __init__(self) -> None:
        self._started: Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = Future()
        self._thread_state = threading.local()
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
        """Cancel all tasks and stop the loop."""
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join()

    def run_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run `coroutine` in a new task, and wait for it to finish."""
        asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def run(self, function: Callable[[], Any]) -> Any:
        """
        Call `function` in the event loop, await its result if necessary, and return the result.

        All calls from one thread run in the same asyncio task. Async locks belong to a task, so this lets a thread
        release a lock that it acquired in an earlier call.
        """
        if threading.current_thread() is self._thread:
            raise RuntimeError("a plain function that runs in the event loop cannot wait for the cluster")
        if not hasattr(self._thread_state, "jobs"):
            self._thread_state.jobs = asyncio.Queue[Job]()
            self._loop.call_soon_threadsafe(self._start_task, self._thread_state.jobs, threading.current_thread().name)
        context, done = contextvars.copy_context(), Future[Any]()
        self._loop.call_soon_threadsafe(self._thread_state.jobs.put_nowait, (function, context, done))
        done.exception()
        for variable, value in context.items():
            variable.set(value)
        return done.result()

    def _start_task(self, jobs: asyncio.Queue[Job], name: str) -> None:
        self._tasks.append(asyncio.create_task(self._serve(jobs), name=name))

    async def _serve(self, jobs: asyncio.Queue[Job]) -> None:
        while not self._stop.is_set():
            function, context, done = await jobs.get()
            try:
                done.set_result(await _await_in_context(context, _call(function)))
            except BaseException as error:
                done.set_exception(error)

    def wrap(self, value: Any) -> Any:
        """
        Return a blocking proxy for `value` if it is an async object, and otherwise `value` itself.

        The same object always gets the same proxy.
        """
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
        """Call `function` in the event loop, unwrapping any proxies in the arguments and wrapping the result."""
        kwargs = {name: _unwrap(value) for name, value in kwargs.items()}
        return self.wrap(self.run(functools.partial(function, *map(_unwrap, args), **kwargs)))

    def decorate(self, decorator: Callable[..., Any], function: Any) -> Any:
        """Decorate a blocking function with an async-only decorator. The result is also a blocking function."""
        decorated = decorator(_as_async(function))
        return functools.wraps(decorated)(functools.partial(self.call, decorated))


async def _call(function: Callable[[], Any]) -> Any:
    result = function()
    return await result if inspect.isawaitable(result) else result


@types.coroutine
def _await_in_context(context: contextvars.Context, coroutine: Coroutine[Any, Any, Any]) -> Generator[Any, None, Any]:
    """Await `coroutine` with the context variables of `context`, without creating a new task."""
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
    Convert a blocking function, or each function in a dict, to an `async def`.

    The original function runs on a worker thread, where it can use proxies without blocking the event loop.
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
    """A blocking view of an async object. Private attributes are passed through unchanged."""

    _adapter: BlockingAdapter
    _wrapped: Any

    def __init__(self, adapter: BlockingAdapter, wrapped: Any) -> None:
        vars(self).update(_adapter=adapter, _wrapped=wrapped)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """
        The class of the wrapped object, so that the proxy passes the library's `isinstance` checks.

        This matters when a proxy reaches the library inside another object, as in `Put(proxy, key, value)`.
        """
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
            if name in TAKE_ASYNC_CALLBACKS:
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
    """A proxy that gives an `AsyncMap` the operators of a blocking `Map`, such as `map[key]`."""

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
    """A proxy for an `AsyncEventualMap`. Operators such as `map[key]` never block, so they are simply forwarded."""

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
