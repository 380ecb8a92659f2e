"""
How operations on maps, counters and streams stay atomic among the tasks and threads of one transaction.

**Invariant: an operation examines and changes the transaction's buffered writes in one uninterrupted stretch.**
Concurrent operations therefore give the same results as if they had run one by one, in the order of those stretches.

* A task is only interrupted at a request. So an operation that writes first fetches what it needs from the snapshot,
  which is the same for all tasks, and only decides on the buffered writes as they are after its last request.
* A thread can be interrupted anywhere. `atomic` makes it behave like a task, by holding the buffer's mutex from one
  request to the next. The mutex is free during each request, so that requests still overlap.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, Any, TypeVar, cast

from coordlib.operations.request import OpGen, Step

if TYPE_CHECKING:
    from coordlib.api.buffer.write_buffer import WriteBuffer

__all__ = ["atomic"]

Method = TypeVar("Method", bound=Callable[..., OpGen[Any]])


def atomic(method: Method) -> Method:
    """Make an operation of a backend hold the mutex of the backend's `buffer`, except while it waits at a `yield`."""

    @wraps(method)
    def locked_gen(backend: Any, /, *args: Any, **kwargs: Any) -> OpGen[Any]:
        buffer: WriteBuffer = backend.buffer
        operation = method(backend, *args, **kwargs)
        resume: Callable[[Any], Step] = operation.send
        result: Any = None
        while True:
            try:
                with buffer.mutex:
                    step = resume(result)
            except StopIteration as stop:
                return stop.value
            finally:
                result = None  # an exception kept here would form a reference cycle with this frame
            try:
                result = yield step
                resume = operation.send
            except BaseException as error:
                result = error
                resume = operation.throw

    return cast("Method", locked_gen)
