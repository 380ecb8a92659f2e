"""
The adapter between an application's cluster object and its simulated process.

It takes the place of the production driver, which would run the process's kernel on a real thread with real sockets.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from coordlib.api.cluster.node import ClusterNode
from coordlib.errors import ClusterClosed, CoordError
from coordlib.node.actions import InboundCall
from coordlib.node.client.copied_maps import CopiedMaps
from coordlib.node.network.calls import CallHandler
from coordlib.operations.request import Request, SessionListener, SessionView, wake_all
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.threads import ThreadScheduler
from coordlib.testing.simulation.world import Process
from coordlib.wire.keys import Claims

__all__ = ["SimulatedDriver", "SimulatedNode"]

POLL_SECONDS: Final = 0.005  # the simulated time between checks while a node is starting or stopping


class SimulatedNode(ClusterNode):
    """The node of a simulated cluster object. Only its class distinguishes it from a real one."""


class SimulatedDriver:
    """
    An adapter through which an application's threads and cluster object use a simulated process.

    It implements three protocols, which document its attributes and methods: `ThreadHost` for the scheduler of the
    application's threads, `Guest` for the simulated process, and `NodeDriver` for the cluster object.
    """

    def __init__(self, scheduler: ThreadScheduler, process: ClientProcess) -> None:
        self.name = process.host
        self.start_error: CoordError | None = None
        self.fatal: CoordError | None = None
        self.replica = process.replica
        self.read_only_claims: Claims | None = None
        self._scheduler = scheduler
        self._process = process
        # Whether the application has left the cluster by closing its cluster object. That stops the simulated process,
        # but unlike after a crash, the application's threads continue to run.
        self.has_left = False
        self._is_stopping = False  # whether `stop` has begun

    # -- used by the application's threads; see `ThreadHost`

    @property
    def is_running(self) -> bool:
        return self._process.is_up or self.has_left

    @property
    def is_paused(self) -> bool:
        return self._process.is_paused

    def clock(self) -> int:
        return self._process.clock()

    def wall_clock(self) -> int:
        return self._process.wall_clock()

    def world_time(self, clock_ms: int) -> int:
        """Return the simulation's time at which this process's own clock will show `clock_ms`."""
        return self._process.world_time(clock_ms)

    def thread_failed(self, error: BaseException) -> BaseException | None:
        """Handle a thread's uncaught `error`. Return the exception that fails the simulation, or None to continue."""
        return error

    # -- used by the simulated process; see `Guest`

    @contextmanager
    def visited(self) -> Iterator[None]:
        """Make the block count as this process's code. The simulation's own thread runs callbacks in such a block."""
        scheduler = self._scheduler
        previous_host = scheduler.callback_host
        scheduler.callback_host = self
        try:
            yield
        finally:
            scheduler.callback_host = previous_host

    def resumed(self) -> None:
        """Let the application's threads continue after their process was paused."""
        self._scheduler.unpark(self)

    # -- used by the cluster object; see `coordlib.api.base.NodeDriver`

    def begin(self) -> None:
        pass  # the process is already running

    def start(self) -> None:
        # There is no timeout, because application tests are not about how quickly a cluster forms.
        while not self._process.kernel.has_usable_leader:
            self._scheduler.wait(POLL_SECONDS)

    def stop(self, timeout_seconds: float) -> None:
        """Leave the cluster, and then stop the member on the same host, if there is one."""
        # Stopping involves waiting in simulated time, which only a simulated thread can do.
        if self._is_stopping or not self._process.is_up or self._scheduler.calling_thread() is None:
            return
        self._is_stopping = True
        process = self._process
        kernel = process.kernel

        # Let the kernel leave the cluster in an orderly way.
        now = process.clock()
        deadline_ms = now + max(0, round(timeout_seconds * 1000))
        kernel.begin_close(now, deadline_ms)
        process.wake()
        while process.is_up and not kernel.has_left(process.clock()):
            self._scheduler.wait(POLL_SECONDS)
            process.wake()

        # Fail the requests that are still waiting, and end the process. The application's threads keep running.
        self.has_left = True
        process._deliver(kernel.fail(ClusterClosed("the node is closed")))
        process.end()

        # As in production, a member stops when its last cluster object is closed.
        for member in self._others_on_host():
            member.leave()
            while member.is_up:
                self._scheduler.wait(POLL_SECONDS)
                member.wake()

    def _others_on_host(self) -> list[Process]:
        """Return the other running processes on this host, which means its member, if it has one."""
        process = self._process
        return [other for other in process.world.on_host(process.host) if other is not process and other.is_up]

    def setting_problems(self) -> list[str]:
        return []

    def add_listener(self, listener: SessionListener) -> None:
        self._process.add_listener(listener)

    @property
    def view(self) -> SessionView:
        return self._process.view

    def submit(self, request: Request) -> None:
        if self._process.is_up:
            self._process.submit(request)
            return
        request.error = ClusterClosed("the node has stopped; the request was not sent")
        wake_all([request])

    def set_call_handler(self, handler: CallHandler | None) -> None:
        self._process.set_call_handler(handler)

    def answer(self, inbound: InboundCall, status: int, body: bytes) -> None:
        self._process.answer(inbound, status, body)

    @property
    def cluster_uuid(self) -> bytes:
        return self._process.kernel.cluster_uuid

    @property
    def shard_count(self) -> int:
        return self._process.shard_count

    @property
    def maps(self) -> CopiedMaps:
        return self._process.maps

    @property
    def fresh_ms(self) -> int | None:
        return self._process.fresh_ms

    def stats(self) -> dict[str, Any]:
        """Return the status of this host's member with the client's under "client", or else only the client's."""
        own = _status(self._process)
        # A client that does not share a member's host runs on a host that is named after the client.
        if self._process.host == self._process.name:
            return own
        members = self._others_on_host()
        member_status = _status(members[0]) if members else {}
        return {**member_status, "client": own}

    def make_node(self, **more: Any) -> ClusterNode:
        """Return the node for a cluster object that uses this driver. `more` is passed on to `ClusterNode`."""
        return SimulatedNode(
            lambda _: self,
            self._process.timing,
            clock=self.clock,
            journal_directory=None,
            closes_at_exit=False,  # `atexit` would keep the whole world in memory
            **more,
        )


def _status(process: Process) -> dict[str, Any]:
    return {**process.kernel.status(process.clock()), "wire": dict(process._links.counters)}
