"""
The client processes of a simulated cluster, and the API operations that run in them.

Applications run only in clients. A member's host may have one client (`application_on`). Every other client has a host
of its own. See `processes` for how a process runs in simulated time.
"""

from __future__ import annotations

import math
from asyncio import CancelledError
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Protocol

from coordlib.api.activities import Activities
from coordlib.api.map_levels import MapLevels
from coordlib.api.stored_names import StoredNames
from coordlib.errors import CoordError, NoQuorum
from coordlib.node.actions import Actions
from coordlib.node.client.driver import ClientDriver, KnownCluster
from coordlib.node.client.kernel import ClientKernel
from coordlib.operations.instruments import Instruments
from coordlib.operations.request import (
    FOREVER_MS,
    Do,
    Failure,
    Join,
    Pause,
    Request,
    SessionListener,
    StepResult,
    Success,
    Together,
)
from coordlib.testing.simulation.network import Network, application_name
from coordlib.testing.simulation.partial_nodes import PartialNode
from coordlib.testing.simulation.processes import SimulatedProcess
from coordlib.testing.simulation.unencrypted import CLUSTER
from coordlib.wire.messages import RequestKind

__all__ = ["ClientProcess", "Guest", "RunningOperation", "application_on"]

PAUSED_POLL_MS = 10  # how often a waiting operation checks whether its paused process has resumed


class ClientProcess(SimulatedProcess, ClientDriver, PartialNode):
    """
    A simulated client process that connects to the given member endpoints.

    `ClientDriver` is the production code of a client, and `SimulatedProcess` gives it a simulated clock, network and
    source of randomness. The class implements enough of `coordlib.api.base.Node` for API operations to run on it.

    Args:
        host: The member whose host the client shares, or "" to give it a host of its own. The cluster identifies the
            client by its host's name.
        group: The number of the Raft group, or shard, to connect to. It is passed on to `ClientKernel`.
    """

    def __init__(
        self, world: Network, name: str, endpoints: Sequence[str], group: int | None = 0, *, host: str = ""
    ) -> None:
        self._init_process(world, name)
        self.host = host or name
        self._kernel = ClientKernel(
            name=self.host,
            timing=self.timing,
            tuning=self.tuning,
            replica=self.replica,
            random_bytes=self.chance.randbytes,
            now=self.clock(),
            group=group,
            process=self.identity,
        )
        self.kernel: ClientKernel = self._kernel  # for tests; the driver's `_kernel` is private, and may be None
        if self.observer is None:
            self._links = self._make_links(self.kernel, CLUSTER)
        else:
            lifetimes = self.observer.lifetimes
            self._links = self._make_links(_ObservedKernel(self.kernel, partial(lifetimes.received, self)), CLUSTER)
            self._links.on_send = partial(lifetimes.sending, self)
        for endpoint in endpoints:
            self._links.connect(endpoint)
        self.kernel.set_host_member(host, self.clock())
        self.kernel.open_session(self.clock())
        self.replica.wake = self.wake
        self.wake()

    def _init_process(self, world: Network, name: str) -> None:
        """Set up the state that a real client gets from its constructors, which a simulation does not call."""
        super()._init_process(world, name)
        self.stored_names = StoredNames()
        self.map_levels = MapLevels()
        self.instruments = Instruments()
        self.identity = f"{name} {self.start_number}"  # unique to this start, like `system.identify_process()`
        self.supervisor = None  # a real client may start its host's member, but here the world does that
        self._known = KnownCluster({})
        self._submitted = deque()
        self._listeners: list[SessionListener] = []
        self.operations: dict[RunningOperation, None] = {}  # the running operations, as an ordered set
        self.request_timeout_ms = self.timing.request_timeout_ms
        self.activities = Activities(self.clock)
        self.drift_percent = self.timing.drift_percent
        self.guest: Guest | None = None  # the application's code, if there is any

    def submit(self, request: Request) -> None:
        """Queue `request` for the process's next turn, without waiting for its reply."""
        self._submitted.append(request)
        self.wake()

    def start_operation(
        self, generator: Generator[Any, Any, Any], done: Callable[[], None] | None = None
    ) -> RunningOperation:
        """Run an API operation until it first has to wait. It continues as simulated time passes."""
        return RunningOperation(self, generator, done)

    def _deliver(self, out: Actions) -> None:
        """Pass the kernel's results and notifications on, which may call the application's callbacks."""
        if self.guest is None:
            super()._deliver(out)
        else:
            with self.guest.visited():
                super()._deliver(out)

    def _record_failure(self, error: CoordError) -> None:
        """Fail all outstanding requests with `error`, and then stop the process."""
        self.fatal = error
        self._deliver(self.kernel.fail(error))
        super()._record_failure(error)

    def resume(self) -> None:
        was_paused = self.is_paused and self.is_up
        super().resume()
        if was_paused and self.guest is not None:
            self.guest.resumed()

    def _discard_unfinished_work(self) -> None:
        for operation in list(self.operations):
            operation.abandon()
        self.operations.clear()


def application_on(world: Network, host: str) -> ClientProcess:
    """Return the application process on a member's host, starting it if it is not already running."""
    name = application_name(host)
    process: ClientProcess | None = world.processes.get(name)
    if process is None or not process.is_up:
        endpoints = list(world.members.values())
        process = ClientProcess(world, name, endpoints, world.group, host=host)
        world.processes[name] = process
    return process


class Guest(Protocol):
    """The interface to application code that runs on its own threads in a simulated process (see application.py)."""

    def visited(self) -> AbstractContextManager[None]:
        """Return a context manager that marks the caller as running in the application, for calling its callbacks."""

    def resumed(self) -> None:
        """Notify the application that its process has resumed after a pause."""


class _ObservedKernel:
    """A proxy between a client's links and its kernel, which reports incoming messages to an observer."""

    def __init__(self, kernel: ClientKernel, on_messages: Callable[[Sequence[tuple[int, Any]]], None]) -> None:
        self._kernel = kernel
        self._on_messages = on_messages

    def __getattr__(self, name: str) -> Any:
        return getattr(self._kernel, name)

    def peer_messages(self, name: str, messages: Sequence[tuple[int, Any]], now: int) -> None:
        self._on_messages(messages)
        self._kernel.peer_messages(name, messages, now)


# -- operations ----------------------------------------------------------------------------------------------


class RunningOperation:
    """
    An API operation that is running in a simulated process. Either `result` or `error` is set when it finishes.

    A step of an operation is a `Request` to the cluster, a `Pause`, a `Do` that calls the application's own I/O, a
    `Together` with several steps that run in parallel, or a `Join`, which sends nothing and waits for another
    operation's request.

    This class replaces `coordlib.operations.request.run`. Instead of blocking a thread, it resumes the generator
    whenever a step completes. The constructor starts the operation, and `done` is called when it finishes.
    """

    def __init__(self, process: ClientProcess, generator: Generator[Any, Any, Any], done: Callable[[], None] | None):
        self.process = process
        self.result: Any = None
        self.error: CoordError | CancelledError | None = None
        self.is_done = False
        self.request: Request | None = None  # the request that it waits for, unless it waits for a `Together`
        self._together_unanswered: dict[Request, int] = {}  # each request with its position in the `Together`
        self._together_results: list[StepResult] = []  # by position
        self._generator = generator
        self._on_done = done
        process.operations[self] = None  # add it to the running operations
        self._advance(lambda: next(generator))

    def abandon(self) -> None:
        """Unwind the operation after its process has stopped, without sending any of its clean-up requests."""
        # The generator's `finally` blocks may yield more steps. Pretend that requests and pauses have completed, and
        # interrupt any other step, until the generator finishes.
        try:
            step = self._generator.throw(KeyboardInterrupt)
            while True:
                if isinstance(step, Request | Pause):
                    step = self._generator.send(b"")
                else:
                    step = self._generator.throw(KeyboardInterrupt)
        except CoordError, KeyboardInterrupt, StopIteration:
            pass

    def cancel(self) -> None:
        """
        Cancel the operation, simulating a cancelled task or Ctrl-C. Do nothing if it has already finished.

        The operation fails with CancelledError once its `with` blocks have exited, unless it catches the error and
        continues.
        """
        if not self.is_done:
            self.request = None
            self._together_unanswered = {}
            self._advance(lambda: self._generator.throw(CancelledError()))

    def _on_request_done(self, request: Request) -> None:
        """Pass a request's reply or error to the generator. A `Together` continues only after its last request."""
        error = request.error
        reply = request.reply or b""
        if request in self._together_unanswered:
            index = self._together_unanswered.pop(request)
            self._together_results[index] = Success(reply) if error is None else Failure(error)
            if not self._together_unanswered:
                outcomes = self._together_results
                self._advance(lambda: self._generator.send(outcomes))
        elif request is self.request:  # otherwise it was cancelled
            if error is None:
                self._advance(lambda: self._generator.send(reply))
            else:
                self._advance(lambda: self._generator.throw(error))

    def _advance(self, resume: Callable[[], Any]) -> None:
        """Call `resume` to get the generator's next step, and run steps until the operation has to wait or finishes."""
        process = self.process
        try:
            step = resume()
            while True:
                if isinstance(step, Together):
                    self._start_together(step)
                    if self._together_unanswered:
                        return
                    step = self._generator.send(self._together_results)
                elif isinstance(step, Do):
                    step = self._do(step)
                elif isinstance(step, Request) and step.is_detached:  # the operation does not wait for its reply
                    process.submit(step)
                    step = self._generator.send(b"")
                else:
                    self._start_waiting(step)
                    return
        except StopIteration as stop:
            self._finish(stop.value, None)
        except (CoordError, CancelledError) as error:
            self._finish(None, error)

    def _start_waiting(self, step: Request | Pause) -> None:
        """Start a step, and arrange for `_on_request_done` to be called when it completes."""
        if isinstance(step, Pause):
            stand_in = Request(RequestKind.QUERY, b"")  # never sent; it lets a pause be awaited like a request
            self.request = stand_in
            pause_ms = math.ceil(round(step.seconds * 1000, 6))  # `round` removes floating-point error
            self._complete_at(stand_in, self.process.clock() + max(1, pause_ms))
            return
        self.request = step
        step.wake = partial(self._on_request_done, step)
        if isinstance(step, Join):
            # `add` is a callback that registers its argument as a waiter for the other operation's request.
            step.add(step)
            # The kernel only times out the requests that are submitted to it, so a `Join` needs its own timer.
            self._complete_at(step, step.deadline_ms)
        else:
            self.process.submit(step)

    def _do(self, step: Do) -> Any:
        """Run the application's I/O for a `Do` step in zero simulated time, and return the operation's next step."""
        try:
            result = step.run()
        except Exception as error:
            return self._generator.throw(error)
        return self._generator.send(result)

    def _start_together(self, together: Together) -> None:
        """Run the `Do` steps of `together`, and submit its requests."""
        self._together_unanswered = {}
        self.request = None
        # These placeholders are all replaced before the generator sees them.
        self._together_results = [Failure(CoordError("not yet"))] * len(together.steps)
        for index, step in enumerate(together.steps):
            if isinstance(step, Do):
                try:
                    self._together_results[index] = Success(step.run())
                except Exception as error:
                    self._together_results[index] = Failure(error)
            else:
                step.wake = partial(self._on_request_done, step)
                self._together_unanswered[step] = index
        for request in list(self._together_unanswered):
            self.process.submit(request)

    def _complete_at(self, request: Request, at_ms: int) -> None:
        """End a pause, or time out a `Join`, when the process's clock reaches `at_ms`, unless it has ended by then."""
        process = self.process
        world = process.world

        def on_timer() -> None:
            if request is not self.request or not process.is_up:  # it was answered, cancelled or abandoned
                return
            if process.is_paused or process.clock() < at_ms:  # too early, so set the timer again
                self._complete_at(request, at_ms)
                return
            has_timed_out = request.deadline_ms <= at_ms  # never true of a pause, which has no deadline
            if has_timed_out:
                request.error = NoQuorum("no answer in time; nothing was changed")
            self._on_request_done(request)

        if at_ms < FOREVER_MS:
            delay_ms_min = PAUSED_POLL_MS if process.is_paused else 1
            world.at(max(world.now + delay_ms_min, process.world_time(at_ms)), on_timer)

    def _finish(self, result: Any, error: CoordError | CancelledError | None) -> None:
        self.result = result
        self.error = error
        self.is_done = True
        self.process.operations.pop(self, None)
        if self._on_done is not None:
            self._on_done()
