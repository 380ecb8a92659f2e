"""
The runner that executes operations in asyncio tasks.

A step of an operation is a `Request` to the cluster, a `Pause`, application I/O (`Do`), or several of those at once
(`Together`). `arun` awaits each step, and sends its result back into the generator. The module `request` defines the
steps, and has the blocking counterpart of this runner.

Requests are carried out by the node thread, which talks to the members and wakes the task when a request completes. A
detached request is only submitted, and not waited for.

`wait_in_loop` and `in_thread` cross between threads and event loops, one in each direction. `in_task` and `in_thread`
can give an operation time to finish when its caller is cancelled.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import closing, nullcontext, suppress
from functools import partial
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

from coordlib.operations.aio import asyncio
from coordlib.operations.pool import start_thread
from coordlib.operations.request import (
    Do,
    Failure,
    Join,
    OpGen,
    Pause,
    Request,
    RequestDriver,
    Step,
    StepResult,
    Success,
    run,
)
from coordlib.system.threads import check_may_wait

__all__ = ["Patience", "arun", "in_task", "in_thread", "wait_in_loop"]

T = TypeVar("T")

Patience = Callable[[], float]
"""A function that is called when a task is cancelled, and returns how many more seconds its operation may run."""

WATCH_SECONDS: Final = 0.25
"""How often an event loop checks for overdue requests, and how far past its deadline a request must be to count."""


async def arun(driver: RequestDriver, operation: OpGen[T]) -> T:
    """
    Run an operation in the current task, and return its result.

    If the task is cancelled, this raises CancelledError, and the operation withdraws its request in the background.
    """
    # `resume(result)` continues the operation: with `send` after a step has succeeded, or `throw` after it has failed.
    resume: Callable[[Any], Step] = operation.send
    result: Any = None
    while True:
        try:
            step = resume(result)
        except StopIteration as stop:
            returned: T = stop.value
            return returned
        finally:
            result = None  # an exception kept here would form a reference cycle with this frame, via its traceback
        try:
            if isinstance(step, Request) and not step.is_detached:
                result = await _submit_and_wait(driver, step)
            else:
                result = await _perform(driver, step)
            resume = operation.send
        except GeneratorExit:  # this coroutine is being closed, and may not await anything more
            _abandon(driver, operation)
            raise
        except BaseException as error:
            resume = operation.throw
            result = error


def wait_in_loop(coroutine: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop, timeout: float | None = None) -> T:
    """
    Run a coroutine in another thread's event loop, with the calling thread's context, and return its result.

    Raises:
        RuntimeError: The loop was closed.
        TimeoutError: The coroutine took longer than `timeout` seconds, and has been cancelled.
    """
    try:
        future = asyncio.run_coroutine_threadsafe(coroutine, loop)
    except RuntimeError:
        coroutine.close()
        raise
    try:
        return future.result(timeout)
    finally:
        future.cancel()  # does nothing if it has finished


def in_thread(
    driver: RequestDriver, operation: OpGen[Any], blocking_seconds: float = 0, patience: Patience | None = None
) -> Do:
    """
    Return a step that runs all of `operation` without the help of the calling task's event loop.

    The operation then makes progress even while other tasks block that loop. It gets a thread with an event loop of its
    own, so that cancelling the calling task has the same effect as in `arun`.

    Args:
        blocking_seconds: How long the calling task blocks its event loop while it waits for the operation. If the
            operation takes longer, the task awaits the rest, so that other tasks can run.
        patience: As for `in_task`. By default, a cancellation is passed on at once.
    """
    return Do(partial(run, driver, operation), partial(_arun_in_thread, driver, operation, blocking_seconds, patience))


async def _arun_in_thread(
    driver: RequestDriver, operation: OpGen[T], blocking_seconds: float, patience: Patience | None
) -> T:
    """Run `operation` as a task in a new thread's event loop, and wait until it has finished, even if cancelled."""

    def run_loop() -> None:
        with closing(loop), suppress(BaseException):  # the exception is read from `task` below
            loop.run_until_complete(task)

    def cancel() -> None:
        with suppress(RuntimeError):  # the loop has just been closed
            loop.call_soon_threadsafe(task.cancel)

    try:
        loop = asyncio.new_event_loop()
        task = loop.create_task(arun(driver, operation))
        loop_finished = start_thread(run_loop, "coordlib-io")
    except OSError, RuntimeError:
        # No descriptors or threads are left. Run the operation in this task instead, because it still has to clean up.
        return await arun(driver, operation)
    with suppress(TimeoutError):
        loop_finished.result(blocking_seconds)  # this deliberately blocks the caller's event loop
    if loop_finished.done():
        return task.result()
    return await _outlast_cancellation(task, asyncio.wrap_future(loop_finished), cancel, patience)


def in_task(driver: RequestDriver, operation: OpGen[Any], patience: Patience) -> Do:
    """
    Return a step that lets `operation` finish if the calling task is cancelled, and raises the cancellation afterwards.

    The operation runs in a task of its own, because it may cancel its task itself, as `asyncio.timeout` does. If it has
    not finished within `patience`, it is cancelled too.
    """
    return Do(partial(run, driver, operation), partial(_arun_in_task, driver, operation, patience))


async def _arun_in_task(driver: RequestDriver, operation: OpGen[T], patience: Patience) -> T:
    async def run_to_end() -> T | KeyboardInterrupt | SystemExit:
        try:
            return await arun(driver, operation)
        except (KeyboardInterrupt, SystemExit) as interrupt:
            return interrupt  # a task that raised it would stop the event loop, past the caller's clean-up

    task = asyncio.create_task(run_to_end())
    outcome = await _outlast_cancellation(task, task, task.cancel, patience)
    if isinstance(outcome, KeyboardInterrupt | SystemExit):
        raise outcome
    return outcome


async def _outlast_cancellation(
    task: asyncio.Task[T], finished: asyncio.Future[Any], cancel: Callable[[], object], patience: Patience | None
) -> T:
    """
    Return the result of `task`. If the caller is cancelled, raise that instead, but only once the task has finished.

    Args:
        finished: A future of the caller's event loop that is done when `task` is.
        cancel: Cancels `task`.
    """
    try:
        await asyncio.wait([finished])
    except asyncio.CancelledError as cancellation:
        if patience is not None:
            await _wait_uncancelled(finished, patience())
        while not finished.done():
            # Pass each cancellation on, and continue to wait while the operation cleans up.
            cancel()
            with suppress(asyncio.CancelledError):
                await asyncio.wait([finished])
        cause = None if task.cancelled() else task.exception()
        raise cancellation from cause
    return task.result()


async def _wait_uncancelled(future: asyncio.Future[Any], timeout_seconds: float) -> None:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_seconds
    # anyio repeats its cancellation in every turn of the loop, which would keep a processor busy.
    anyio = sys.modules.get("anyio")
    with nullcontext() if anyio is None else anyio.CancelScope(shield=True):
        while not future.done() and loop.time() < deadline:
            with suppress(asyncio.CancelledError):
                await asyncio.wait([future], timeout=deadline - loop.time())


def _abandon(driver: RequestDriver, operation: OpGen[Any]) -> None:
    """
    Cancel an operation whose asyncio task is being destroyed.

    The event loop is closed, so the operation can only clean up with requests that do not wait for a reply.
    """
    try:
        step = operation.throw(asyncio.CancelledError())
        while isinstance(step, Request) and step.is_detached:
            driver.submit(step)
            step = operation.send(b"")
        operation.close()
    except StopIteration, asyncio.CancelledError:
        pass


async def _perform(driver: RequestDriver, step: Step) -> Any:
    """Execute any step other than a request that waits for a reply, and return the step's result."""
    if isinstance(step, Request):  # it is detached, so there is no reply to wait for
        driver.submit(step)
        return b""
    if isinstance(step, Pause):
        return await asyncio.sleep(step.seconds)
    if isinstance(step, Do):
        if step.arun is not None:
            return await step.arun()  # not in a new task, because the step may need locks that this task owns
        # The step has only a blocking implementation, which `_perform_together` runs on a thread.
        (outcome,) = await _perform_together(driver, (step,))
        if isinstance(outcome, Failure):
            raise outcome.error
        return outcome.value
    return await _perform_together(driver, step.steps)


async def _submit_and_wait(driver: RequestDriver, request: Request) -> bytes:
    """Submit a request and wait for its reply. Raise the request's error if it fails or times out."""
    check_may_wait()
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[None] = loop.create_future()
    wake = partial(_resolve, ended)
    request.loop = loop
    request.wake = wake
    watch = _watches.get(loop)
    if watch is None:
        watch = _DeadlineWatch()
        _watches[loop] = watch
    watch.add(request, driver.clock)
    try:
        if isinstance(request, Join):  # it waits for another operation's request, and is not sent itself
            request.add(request)
        else:
            driver.submit(request)
        await ended
    finally:
        watch.discard(request)
    if request.error is not None:
        raise request.error
    if request.reply is None:  # the watch has woken this task, because the request is overdue
        raise request.give_up()
    return request.reply


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class _DeadlineWatch:
    """
    A watchdog that times out the overdue requests of one event loop if the node thread is too stalled to do so.

    It uses a single timer for the whole loop, because a timer per request would cost more than the request itself.
    """

    __slots__ = ("_is_running", "_requests")

    def __init__(self) -> None:
        # Each waiting request, with the clock on which its deadline is measured. A request refers to its loop, and
        # would keep the loop alive in `_watches`, so it must be removed when its task stops waiting.
        self._requests: dict[Request, Callable[[], int]] = {}
        self._is_running = False  # a call of `_wake_overdue` is scheduled

    def add(self, request: Request, clock: Callable[[], int]) -> None:
        self._requests[request] = clock
        if not self._is_running:
            self._is_running = True
            asyncio.get_running_loop().call_later(WATCH_SECONDS, self._wake_overdue)

    def discard(self, request: Request) -> None:
        self._requests.pop(request, None)

    def _wake_overdue(self) -> None:
        for request, clock in list(self._requests.items()):
            is_overdue = request.deadline_ms < clock() - WATCH_SECONDS * 1000
            if is_overdue and request.wake is not None:
                request.wake()
        self._is_running = bool(self._requests)
        if self._is_running:
            asyncio.get_running_loop().call_later(WATCH_SECONDS, self._wake_overdue)


_watches: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, _DeadlineWatch]] = WeakKeyDictionary()


async def _perform_together(driver: RequestDriver, steps: Sequence[Request | Do]) -> list[StepResult]:
    """
    Run `steps` concurrently, and return their outcomes in order.

    Raises:
        BaseException: This task or one of the steps was interrupted. This is only raised once all steps have finished,
            so that the caller can safely reuse the same connections.
    """
    loop = asyncio.get_running_loop()  # fail early if a destroyed task is unwinding without a loop
    if not steps:
        await asyncio.sleep(0)  # deliver a pending cancellation, as any step would
    tasks = [asyncio.ensure_future(_awaitable_of(driver, step), loop=loop) for step in steps]

    # Wait for all steps. If this task is cancelled, cancel the steps that allow it, and continue to wait.
    interrupt: BaseException | None = None
    pending = set(tasks)
    while pending:
        try:
            _, pending = await asyncio.wait(pending)
        except asyncio.CancelledError as error:
            interrupt = error
            for step, task in zip(steps, tasks, strict=True):
                if isinstance(step, Request) or step.arun is not None:  # a thread cannot be cancelled
                    task.cancel()
            pending = {task for task in pending if not task.done()}

    # Collect the outcomes. A cancellation or a KeyboardInterrupt is not an outcome, and is raised instead.
    outcomes: list[StepResult] = []
    for task in tasks:
        failure = asyncio.CancelledError() if task.cancelled() else task.exception()
        if failure is None:
            outcomes.append(Success(task.result()))
        elif isinstance(failure, Exception):
            outcomes.append(Failure(failure))
        else:
            interrupt = interrupt or failure
    if interrupt is not None:
        raise interrupt
    return outcomes


def _awaitable_of(driver: RequestDriver, step: Request | Do) -> Awaitable[Any]:
    if isinstance(step, Request):
        return _submit_and_wait(driver, step)
    if step.arun is not None:
        return step.arun()
    # Start a new thread instead of using the loop's executor. The executor has few threads, and all of them may be
    # waiting for a database row or a connection that this step would free.
    return asyncio.wrap_future(start_thread(step.run, "coordlib-io"))
