"""
Flows: database code that is written once for both the blocking and the asynchronous version of a driver.

A *flow* is a generator that yields whatever the driver's methods return, and is sent the result of each. `arun` runs a
flow on an asynchronous driver. On a blocking driver, `PostgreSQLBase.run` runs it to its end, and `stages_of` runs it
one operation at a time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from typing import Any, TypeVar

from coordlib.operations.parallel import Stages

__all__ = ["Flow", "Rows", "arun", "stages_of"]

T = TypeVar("T")

Flow = Generator[Any, Any, T]
"""A generator that yields what a driver's methods return: results if the driver blocks, and awaitables otherwise."""

Rows = list[list[str]]
"""The result of a query as text. NULL is the empty string."""


def stages_of(flow: Flow[Any]) -> Stages:
    """
    Wrap a flow on a blocking driver so that it can be advanced one operation, or *stage*, at a time.

    This lets one thread interleave the work of several databases. A blocking call has already completed when the flow
    yields its result, so that result is simply sent back. The wrapper returns the result of `flow`.
    """
    value = None
    while True:
        try:
            value = flow.send(value)
        except StopIteration as stop:
            return stop.value
        yield


async def arun(flow: Flow[T], wait: Callable[[Any], Awaitable[Any]] = lambda awaitable: awaitable) -> T:
    """Run a flow on an asynchronous driver, awaiting `wait` of whatever it yields, and return its result."""
    resume: Callable[[Any], Any] = flow.send
    value = None
    while True:
        try:
            yielded = resume(value)
        except StopIteration as stop:
            result: T = stop.value
            return result
        try:
            value = await wait(yielded)
            resume = flow.send
        except BaseException as error:
            # Pass on every error, including a cancellation, so that the flow can clean up.
            resume = flow.throw
            value = error
