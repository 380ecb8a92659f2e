"""
An asyncio event loop that runs in virtual time, on a simulated thread and without sockets.

`Simulation` runs each `async def` application on such a loop. A *simulated thread* is a real thread that only runs when
the `ThreadScheduler` lets it, and whose waits take virtual time.

Tasks, timers, timeouts, task groups, `to_thread` and `call_soon_threadsafe` are asyncio's own. Only the wait for the
next event is simulated. Calls that would reach outside the simulation raise `NotSimulated`.

The loop also remembers each task that has failed, so that the simulation can fail if the exception is *forgotten*,
which means that the application never retrieves it. asyncio itself would only log such an exception.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import itertools
import threading
import warnings
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Final, NoReturn, ParamSpec, TypeVar

from coordlib.testing.simulation.threads import NotSimulated, SimulatedThread, SimulationOver, ThreadScheduler

__all__ = ["SimulatedEventLoop"]

P = ParamSpec("P")
T = TypeVar("T")
# Virtual time only passes while the loop waits, so a task that calls `sleep(0)` forever would freeze it. The loop is
# therefore made to wait for a millisecond after this number of iterations without a wait.
TURNS_MAX: Final = 200
FORGOTTEN_MS: Final = 1000  # an exception that is not retrieved within this time counts as forgotten


class _Task(asyncio.Task[T]):
    """
    A task with a hash that depends on its creation order, not on its memory address.

    A set of tasks, such as the result of `asyncio.wait`, then has the same order in every run.
    """

    def __init__(self, *arguments: Any, hash_value: int, **more: Any) -> None:
        self._hash_value = hash_value
        super().__init__(*arguments, **more)

    def __hash__(self) -> int:
        return self._hash_value


class _Future(asyncio.Future[T]):
    """A future with a repeatable hash, for the same reason as `_Task`."""

    def __init__(self, *, hash_value: int, loop: asyncio.AbstractEventLoop) -> None:
        self._hash_value = hash_value
        super().__init__(loop=loop)

    def __hash__(self) -> int:
        return self._hash_value


class _ThreadPerCall(concurrent.futures.Executor):
    """An executor that starts a new thread for each call, so that its behaviour does not depend on the CPU count."""

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> concurrent.futures.Future[T]:
        future: concurrent.futures.Future[T] = concurrent.futures.Future()

        def run() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                future.set_result(function(*args, **kwargs))
            except BaseException as error:
                future.set_exception(error)
                if not isinstance(error, Exception):
                    raise  # for example `SimulationOver`, which must unwind the thread

        threading.Thread(target=run).start()
        return future


class _Selector:
    """A replacement for the event loop's selector, which waits only for a timeout or a call to `wake`."""

    def __init__(self, scheduler: ThreadScheduler) -> None:
        self._scheduler = scheduler
        self._waiter: SimulatedThread | None = None  # the loop's thread, while it waits in `select`
        self._is_woken = False  # whether `wake` has been called since `select` last returned
        self._turns = 0  # the number of calls of `select` since it last waited

    def select(self, timeout: float | None) -> tuple[()]:
        """Wait for `timeout` seconds, unless the loop has work to do now. The result, the I/O events, is empty."""
        self._turns += 1
        has_work = self._is_woken or (timeout is not None and timeout <= 0)
        if not has_work:
            self._wait(timeout)
        elif self._turns >= TURNS_MAX:
            self._wait(timeout_seconds=0.001)  # let virtual time pass, although the loop is busy
        self._is_woken = False
        return ()

    def _wait(self, timeout_seconds: float | None) -> None:
        self._turns = 0
        self._waiter = self._scheduler.calling_thread()
        try:
            self._scheduler.wait(timeout_seconds)
        finally:
            self._waiter = None

    def wake(self) -> None:
        self._is_woken = True
        if self._waiter is not None:
            self._scheduler.wake(self._waiter)

    def close(self) -> None:
        """Do nothing, because this selector holds no resources."""


class SimulatedEventLoop(asyncio.BaseEventLoop):
    """An event loop that runs on the calling simulated thread, and takes its time from that thread's process."""

    _clock_resolution: float

    def __init__(self, scheduler: ThreadScheduler) -> None:
        super().__init__()
        self._scheduler = scheduler
        self._selector = _Selector(scheduler)
        self._clock_resolution = 1e-6  # in seconds; asyncio runs a timer that is due within this time
        self._default_executor: concurrent.futures.Executor | None = _ThreadPerCall()
        self._serials = itertools.count()  # the hashes for new tasks and futures
        self._unfinished: dict[asyncio.Task[Any], None] = {}  # used as an ordered set
        self._failed: list[tuple[int, asyncio.Task[Any]]] = []  # (simulated time in ms, task) for each failure
        self.set_task_factory(self._make_task)
        host = scheduler.calling_host()
        assert host is not None, "create a simulated loop inside a simulated process"
        scheduler.loops.append((host, self))

    # -- methods that the base class calls

    def _process_events(self, events: tuple[()]) -> None:
        """Do nothing, because a simulated loop has no I/O events."""

    def _write_to_self(self) -> None:
        """Wake the loop for `call_soon_threadsafe`. A real loop does this by writing to a socket of its own."""
        self._selector.wake()

    def create_future(self) -> asyncio.Future[Any]:
        return _Future(hash_value=next(self._serials), loop=self)

    def _make_task(
        self,
        loop: asyncio.AbstractEventLoop,
        coroutine: Coroutine[Any, Any, T] | Generator[Any, None, T],
        context: contextvars.Context | None = None,
        **more: Any,
    ) -> asyncio.Task[T]:
        if context is not None:
            more["context"] = context
        task: asyncio.Task[T] = _Task(coroutine, hash_value=next(self._serials), loop=loop, **more)
        self._unfinished[task] = None
        task.add_done_callback(self._finished)
        return task

    # -- the end of tasks and of the loop

    def _finished(self, task: asyncio.Task[Any]) -> None:
        self._unfinished.pop(task, None)
        if task._log_traceback:  # asyncio sets this while a task has an exception that has not been retrieved
            self._failed.append((self._scheduler.world.now, task))

    def forgotten_error(self) -> BaseException | None:
        """Return an exception that no code has retrieved within `FORGOTTEN_MS` or before the loop closed, or None."""
        now = self._scheduler.world.now
        for failed_at_ms, task in self._failed:
            if task._log_traceback and (now - failed_at_ms >= FORGOTTEN_MS or self.is_closed()):
                return task.exception()
        return None

    def run_until_complete(self, future: Any) -> Any:
        """Run `future` as usual, but once the simulation is over, stop all tasks and raise `SimulationOver`."""
        if self._scheduler.is_over:
            if asyncio.iscoroutine(future):
                future.close()  # avoid the warning that it was never awaited
            raise SimulationOver
        try:
            return super().run_until_complete(future)
        except SimulationOver:
            self._end_tasks()
            raise

    def _end_tasks(self) -> None:
        """Stop all unfinished tasks wherever they are suspended, as if the process had been killed."""
        with warnings.catch_warnings():
            # Closing a task also discards the coroutines that it has created but not yet awaited.
            warnings.filterwarnings("ignore", message="coroutine .* was never awaited", category=RuntimeWarning)
            for task in list(self._unfinished):
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                coroutine = task.get_coro()
                try:
                    if coroutine is not None:
                        coroutine.close()
                except BaseException:
                    pass  # the coroutine refused to stop
        # Keep asyncio from logging these exceptions when the tasks are garbage-collected.
        for _, task in self._failed:
            task._log_traceback = False
        self._unfinished.clear()

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Do nothing, because each executor call has its own thread, which exits when the call returns."""

    def close(self) -> None:
        self._default_executor = None
        super().close()


# -- calls that would leave the simulation


def _refusal(name: str) -> Callable[..., Any]:
    """Return a replacement for the event loop's method `name`, which raises `NotSimulated`."""

    def refuse(self: SimulatedEventLoop, *_: Any, **__: Any) -> NoReturn:
        raise NotSimulated(
            f"{name}() is not possible in a simulated application, because it would leave the simulation. Replace it "
            "by code that takes simulated time, for example `await asyncio.sleep()`."
        )

    refuse.__name__ = name
    return refuse


for _name in (
    *("add_reader", "remove_reader", "add_writer", "remove_writer", "getaddrinfo", "getnameinfo"),
    *("create_connection", "create_server", "create_datagram_endpoint", "create_unix_connection"),
    *("create_unix_server", "connect_accepted_socket", "start_tls", "sendfile"),
    *("sock_connect", "sock_accept", "sock_recv", "sock_recv_into", "sock_recvfrom", "sock_recvfrom_into"),
    *("sock_sendall", "sock_sendto", "sock_sendfile"),
    *("connect_read_pipe", "connect_write_pipe", "subprocess_shell", "subprocess_exec"),
):
    setattr(SimulatedEventLoop, _name, _refusal(_name))
