"""
Projections, which keep data such as a table of balances up to date with the events.

This module has the objects that `Cluster.projection` returns. While one of them runs, `runner` calls its
`ProjectionWorker` in a loop. The other methods only read the checkpoint that is stored with the data (see `views`), so
they work in any process.
"""

from __future__ import annotations

import inspect
import re
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from functools import partial
from typing import Any, Final

from coordlib.api.base import Node, deadline_of, retry_in_outage_gen
from coordlib.api.consumers.handlers import Handler, Handlers, check_handler
from coordlib.api.consumers.projection_metrics import PositionProbe, RunningProjections
from coordlib.api.consumers.projection_worker import ProjectionWorker
from coordlib.api.consumers.runner import Runner, TaskRunner, ThreadRunner, in_thread
from coordlib.api.consumers.views import ProjectionSpec
from coordlib.api.consumers.worker import Worker
from coordlib.api.context.independence import IndependentBlock
from coordlib.api.feeds.positions import distance, reaches
from coordlib.api.maps.async_map import AsyncMap
from coordlib.api.maps.base import _MapBase
from coordlib.api.maps.map import Map
from coordlib.api.routing import root_of, shard_for
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.transactions.options import Options
from coordlib.errors import FlavourError, UsageError
from coordlib.operations.request import Do, OpGen

__all__ = ["AsyncProjection", "Projection"]

POLL_SECONDS: Final = 0.01
"""The interval at which `Projection.wait` reads the checkpoint."""

POLL_MS_MAX: Final = 500
"""How long `Projection.wait` uses one connection to the view, before it opens the next."""


class _ProjectionBase(Runner):
    """The base class of `Projection` and `AsyncProjection`. See `Cluster.projection` for the arguments."""

    _kind = "projection"

    def __init__(
        self,
        node: Node,
        name: str,
        handlers: Mapping[Any, Handler],
        into: Map | AsyncMap | Callable[[], Any] | None = None,
        on_live: Handler | None = None,
        timeout: float | None = None,
        *,
        accept_dropped: bool = False,
    ) -> None:
        if not re.fullmatch(r"[\w.-]{1,200}", name):
            raise UsageError(
                f"the name of a projection may only contain letters, digits, '_', '-' and '.'; got {name!r}"
            )
        # A sqlite3 connection is callable too, so it is told apart from a function by its `cursor` method.
        is_factory = callable(into) and not hasattr(type(into), "cursor")
        if not (into is None or isinstance(into, _MapBase) or is_factory):
            raise UsageError(
                "into must be a replicated map, or a function that opens a new connection, such as "
                f"`lambda: sqlite3.connect(path)`; got {type(into).__name__}"
            )
        if inspect.iscoroutinefunction(on_live):
            raise FlavourError("on_live is async, and nothing would await it. Use a plain function")
        if on_live is not None:
            check_handler(on_live)
        super().__init__(node, name)
        if isinstance(into, _MapBase):
            shard = shard_for(node, into.name)
            into = Map(node, into.name, into._codec)  # handlers run on a thread, even for an AsyncCluster
        else:
            shard = shard_for(node, name)
        options = Options.of(node) if timeout is None else Options.of(node, timeout)
        self._spec = ProjectionSpec(
            node, shard, self.name, Handlers(node, handlers), into, on_live, accept_dropped, options
        )
        self._blocked_seconds = self._spec.timeout_seconds  # the runner reports a handler that takes longer as hung

    def _new_worker(self) -> Worker:
        return ProjectionWorker(self._spec, self._warn)

    def _work(self, worker: Worker) -> None:
        """Run `worker` until it stops, and make its position available to the metrics in the meantime."""
        assert isinstance(worker, ProjectionWorker)
        probes = root_of(self._node).component(RunningProjections).probes
        probe = PositionProbe(self.name, worker, self._position)
        probes.add(probe)
        try:
            super()._work(worker)
        finally:
            probes.remove(probe)

    def _position(self) -> int:
        with closing(self._spec.open_view()) as view:
            return view.read().valid_position

    def _lag(self) -> int:
        applied_count, appended_count = self._node.run(ReplicatedStreams(self._node).counts_gen(self._position()))
        return distance(applied_count, appended_count)

    def _wait_gen(self, position: int, timeout: float | None) -> OpGen[bool]:
        """Wait until the stored checkpoint reaches `position`. See `Projection.wait`."""
        node = self._node
        deadline_ms = deadline_of(node, timeout)

        def poll() -> bool:
            """
            Poll the view briefly, and return True if it reaches `position`.

            The time is limited so that the thread exits soon after the waiting task is cancelled.
            """
            end_ms = min(deadline_ms, node.clock() + POLL_MS_MAX)
            with IndependentBlock(), closing(self._spec.open_view()) as view:
                while not reaches(view.read().position, position):
                    if node.clock() >= end_ms:
                        return False
                    time.sleep(POLL_SECONDS)
            return True

        def poll_gen() -> OpGen[bool]:
            # `poll` blocks, so an asyncio caller runs it on another thread.
            has_reached = yield Do(poll, partial(in_thread, poll))
            return bool(has_reached)

        # First raise RevisionCompacted if the position was lost in a restore.
        check_gen = partial(ReplicatedStreams(node).check_position_gen, position)
        yield from retry_in_outage_gen(node, deadline_ms, check_gen)
        while True:
            has_reached = yield from retry_in_outage_gen(node, deadline_ms, poll_gen)
            if has_reached:
                return True
            if node.clock() >= deadline_ms:
                return False


class Projection(_ProjectionBase, ThreadRunner):
    """
    A consumer that calls a handler for each of the cluster's events in order, usually to maintain a view.

    Create one with `Cluster.projection`::

        def count_payment(event, totals):
            totals.add(event.stream, event.data["amount"])

        totals = cluster.map("totals")
        cluster.projection("totals", {"Paid": count_payment}, into=totals).run()

    Any number of processes may run the same projection. One of them does the work, and another takes over when it
    stops. If a handler raises an exception, the view stays at the previous event and the failed event is retried with
    increasing delays.

    In a rolling deployment, a worker leaves the work to one that has additional handlers. If the view has already
    skipped events of such a type, the projection stops and reports that in `error`, until the view is rebuilt or the
    projection is started with `accept_dropped=True`. Remove that argument afterwards, or the projection will accept the
    next gap too. If each of two releases has a handler that the other lacks, the worker that started last does the
    work.

    A projection also stops if events after its position are dropped, or if the view has events that were lost in a
    restore. After a restore, build a new view, or empty its tables and delete its row from `coordlib_projections`.

    Events are applied in batches of up to 1,000, or up to 100 if the view is a map. Batches get smaller after a failure
    or a timeout. A handler that hangs keeps holding the projection's lock. If the whole process freezes, its successor
    is blocked until the timeout or, with SQLite, until the frozen process exits.

    If the view is in a database:

    * With SQLAlchemy, pass `engine.raw_connection` as `into`.
    * A handler cannot commit or roll back, nor run a statement that commits implicitly in MariaDB, such as `CREATE
      VIEW`. Except in SQLite, a failed statement fails the batch, unless it ran in a savepoint.
    * A handler can read through a registered ORM, but does not see the batch's changes there. Writing through the ORM
      is refused, as is calling a stored routine of MySQL or MariaDB, unless you use `coordlib.independent()`.
    * Other writes are not checked, and are repeated whenever the batch is retried. This applies to writes to maps and
      streams, writes on unregistered connections or a driver's own connection, writes in `on_live`, and writes in
      threads that lack the handler's context.

    If the view is a map and the handlers write through an ORM, `wait` can return just before the rows are visible.
    If the process crashes, the batch's rows stay locked until recovery has finished the batch's transaction.
    """

    def position(self) -> int:
        """Return the position up to which all events have been applied to the view. This works in any process."""
        return self._position()

    def lag(self) -> int:
        """Return the number of events of any type appended after the view's position. This works in any process."""
        return self._lag()

    def wait(self, position: int, *, timeout: float | None = 10.0) -> bool:
        """
        Wait until the view includes all events up to `position`.

        For example, to read your own write, pass the position of an aggregate that you have just changed.

        During an outage, the call can overrun `timeout` by up to `request_timeout`, and raises instead of returning
        False.

        Args:
            timeout: The maximum time to wait, in seconds, or None to wait indefinitely.

        Returns:
            True if the view has reached the position, or False if the timeout expired.

        Raises:
            NoQuorum, Overloaded: The timeout has expired, and the cluster has not answered.
            RevisionCompacted: The position was lost in a restore.
        """
        return self._node.run(self._wait_gen(position, timeout), "projections.wait", self.name)


class AsyncProjection(_ProjectionBase, TaskRunner):
    """
    The asyncio version of `Projection`. Its handlers are plain functions, and run on a dedicated thread.

    If the projection is cancelled, that thread still finishes its current batch. Only a caller that holds a lock or
    leads an election waits for that.
    """

    async def _awork(self, worker: Worker) -> None:
        try:
            await in_thread(partial(self._work, worker))
        finally:
            worker.stop()  # cancelling the task does not stop the thread

    async def position(self) -> int:
        """Return the position up to which all events have been applied to the view. See `Projection.position`."""
        return await in_thread(self._position)

    async def lag(self) -> int:
        """Return the number of events that have been appended after the view's position. See `Projection.lag`."""
        return await in_thread(self._lag)

    async def wait(self, position: int, *, timeout: float | None = 10.0) -> bool:
        """Wait until the view includes all events up to `position`. Return False on timeout. See `Projection.wait`."""
        return await self._node.arun(self._wait_gen(position, timeout), "projections.wait", self.name)
