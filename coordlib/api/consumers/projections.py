"""
Projections, which keep data such as a table of balances up to date with the events. `Cluster.projection` creates them.

* The *view* is the data that the application's handlers maintain, in SQL tables or in a replicated map. A projection
  whose handlers only have side effects has no view.
* A *position* identifies a point in the sequence of all events. Each shard numbers its own events, so positions are
  compared with functions such as `reaches` and `latest`.
* The *checkpoint* (a `Mark`) stores the position up to which the projection has read, and whether the view is live.
* A view goes *live* when it first catches up with the events, which is when the application's `on_live` is called.
* A *worker* runs the projection in one process. The worker that holds the projection's lock applies the events, and any
  others are *standbys* that wait for the lock.

If there is a view, it changes in the same transaction as the checkpoint, so each event is applied exactly once. The
lock then only avoids duplicate work: a process that has unknowingly lost the lock finds an unexpected checkpoint and
changes nothing. Without a view, the checkpoint is stored after the handler has returned, so a handler may be repeated.

Before a worker applies events, it checks for three rare cases in which the view would become wrong:

* The checkpoint is ahead of the newest event, because the view was built from another cluster (`_check_not_ahead`).
* The checkpoint covers events that were lost when the cluster was restored from a backup (`_resume_position`).
* The cluster's retention limit has *dropped* the first events before the view read them (`_check_has_first_events`).

The file has four parts: the views, the positions for the metrics, `_ProjectionBase` with its `_Worker`, and the public
classes. The loop that calls the worker is in `runner`.
"""

from __future__ import annotations

import inspect
import logging
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext, suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from coordlib.api.base import Node, deadline_of, ensure_running, retry_in_outage_gen
from coordlib.api.consumers.handlers import Handler, Handlers, call, check_handler
from coordlib.api.consumers.interests import Interest, PublishedInterest
from coordlib.api.consumers.runner import Runner, TaskRunner, ThreadRunner, in_thread
from coordlib.api.consumers.tables import DatabaseView, Mark, overtaken
from coordlib.api.consumers.worker import Warn, Worker
from coordlib.api.feeds.positions import distance, earliest, latest, reaches, storable
from coordlib.api.locks.acquisition import Acquisition
from coordlib.api.locks.grants import Grant
from coordlib.api.locks.lock import Lock
from coordlib.api.locks.spec import LockSpec, lock_spec
from coordlib.api.maps.async_map import AsyncMap
from coordlib.api.maps.base import _MapBase
from coordlib.api.maps.map import Map
from coordlib.api.owners import Owner
from coordlib.api.recipes.prefixes import KeyPrefix
from coordlib.api.routing import root_of, shard_for
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.stream import Event
from coordlib.api.streams.subscriptions import BatchSubscription
from coordlib.api.transactions.options import Options
from coordlib.api.transactions.transaction import Transaction, new_transaction
from coordlib.errors import ClusterClosed, CoordError, FlavourError, ForkedError, RevisionCompacted, UsageError
from coordlib.frameworks import like_a_request
from coordlib.operations.request import Do, OpGen
from coordlib.system.threads import DaemonThread
from coordlib.timeouts import timeout_note_of

__all__ = ["AsyncProjection", "Projection", "RunningProjections"]

log = logging.getLogger("coordlib")

MAP_BATCH_EVENTS_MAX: Final = 100
"""The maximum number of events that are applied to a map in one transaction."""

BATCH_SHARE: Final = 0.2
"""The fraction of the transaction timeout that one batch of events should take."""

GROWTH: Final = 8.0
"""The maximum factor by which a batch may be larger than the previous one. The first batch has one event."""

GROWTH_AFTER_FAILURE: Final = 1.1
"""The factor that replaces `GROWTH` once one of the worker's batches has failed."""

IDLE_CHECKPOINT_SECONDS: Final = 1.0
"""The interval at which the position is stored while the projection only encounters events that it ignores."""

LIVE_SECONDS: Final = 1.0
"""The largest delay at which a view counts as live. While events keep arriving, a view never catches up completely."""

LOCK_SECONDS: Final = 1.0
"""
How long a worker waits for the lock before it concludes that another process does the work, and becomes a standby.

The first wait is limited so that the worker can stop reporting an error from when it held the lock. A standby then
waits without a timeout, because each attempt that times out writes two entries to the Raft log.
"""

POLL_SECONDS: Final = 0.01
"""The interval at which `Projection.wait` reads the checkpoint."""

POLL_MS_MAX: Final = 500
"""How long `Projection.wait` uses one connection to the view, before it opens the next."""

PROBE_SECONDS: Final = 1.0
"""How long a scrape of the metrics waits for the positions that it has to read from views."""

_CHECKPOINTS_MAP: Final = "coordlib.projections"  # the map with the checkpoints that are not stored in a database

_REBUILD_ADVICE: Final = (
    "The view stays as it is. Build a new one under another name, or empty its tables and delete its row in "
    "coordlib_projections."
)


# -- views


class View(Protocol):
    """The storage for a projection's data and for its checkpoint (`Mark`), which records how far it has read."""

    batch_events: int  # the maximum number of events in one call of `advance`

    def read(self) -> Mark:
        """Return the stored checkpoint, or one at position 0 if there is none."""

    def prepare(self) -> None:
        """Create any storage that `advance` needs."""

    def advance(self, before: Mark, after: Mark, change: Callable[..., object], grant: Grant) -> None:
        """
        Call `change` to update the view, and move the projection's checkpoint from `before` to `after`.

        Args:
            change: Receives the map or a database cursor. It gets no argument if the projection has no view.
            grant: The worker's hold on the projection's lock.

        Raises:
            ConditionFailed: The stored checkpoint was not `before`. Nothing was changed.
        """

    def around_handlers(self) -> AbstractContextManager[None]:
        """Return the context manager in which the handlers of one batch run."""

    def close(self) -> None:
        """Release the view's resources, abandoning any work that `advance` has not finished."""


def _valid_position(checkpoint: Mark) -> int:
    """
    Return the position up to which a view has this cluster's events.

    A negative position in a checkpoint means that the view was built from another cluster, so the result is then 0.
    `_Worker._check_not_ahead` stores such positions.
    """
    return max(0, checkpoint.position)


def _ahead_error(name: str, position: int) -> UsageError:
    return UsageError(
        f"the projection {name!r} was at position {position}, ahead of its cluster. The view has the events of another "
        "cluster. The view would skip events, so it stays as it is. To rebuild it, empty its tables and delete its row "
        f"in coordlib_projections. If it only ran with a wrong cluster, set the row's position to {position}"
    )


def _incomplete_error(name: str, dropped: int) -> RevisionCompacted:
    return RevisionCompacted(
        f"the projection {name!r} does not go live, because the events up to position {dropped} are no longer kept and "
        "its view may lack them. If the view does not need them, pass accept_dropped=True",
        revision=0,
        oldest=dropped + 1,
    )


class MapView:
    """A projection's view that is stored in a replicated map. The checkpoint is kept in a separate map."""

    batch_events = MAP_BATCH_EVENTS_MAX

    def __init__(self, node: Node, name: str, view: Map | None, options: Options) -> None:
        self._options = options
        self._node = node
        self._name = name
        # This key is stored on disk, so its format must not change. It includes the map's name so that a
        # projection into a different map starts from the first event.
        self._key = name if view is None else f"{name}@{view.name}"
        self._view = view
        self._checkpoints: Map[str, list[Any]] = Map(node, _CHECKPOINTS_MAP)

    def read(self) -> Mark:
        position, is_live = self._checkpoints.get(self._key, Mark())
        return Mark(int(position), bool(is_live))

    def prepare(self) -> None:
        """Do nothing, because a map needs no preparation."""

    def advance(self, before: Mark, after: Mark, change: Callable[..., object], grant: Grant) -> None:
        with new_transaction(Transaction, root_of(self._node), self._options):
            if self.read() != before:
                raise overtaken(self._name)
            change(self._view)
            self._checkpoints.put(self._key, [storable(after.position), after.is_live], guard=grant)

    def around_handlers(self) -> AbstractContextManager[None]:
        return nullcontext()

    def close(self) -> None:
        """Do nothing, because a map holds no resources."""


class NoView(MapView):
    """A placeholder view for a projection that only has side effects. It stores a checkpoint after each event."""

    batch_events = 1

    def advance(self, before: Mark, after: Mark, change: Callable[..., object], grant: Grant) -> None:
        grant.ensure_held()
        change()
        self._checkpoints.put(self._key, [storable(after.position), after.is_live], guard=grant)


class _Spec(NamedTuple):
    """The validated arguments of a projection."""

    node: Node
    shard: Node  # holds the projection's lock, and also its map and checkpoint unless the view is in a database
    name: str
    handlers: Handlers
    into: Map | Callable[[], Any] | None  # a map, a function that connects to a database, or None for no view
    on_live: Handler | None
    accept_dropped: bool
    options: Options  # for the transactions that change the view

    @property
    def map_name(self) -> str:
        """The name of the map that stores the view, or "" if the view is not in a map."""
        return self.into.name if isinstance(self.into, Map) else ""

    @property
    def timeout_seconds(self) -> float:
        return self.options.timeout_ms / 1000

    def open_view(self) -> View:
        if self.into is None:
            return NoView(self.shard, self.name, None, self.options)
        if isinstance(self.into, Map):
            return MapView(self.shard, self.name, self.into, self.options)
        return DatabaseView(self.name, self.into, self.timeout_seconds)


class _Tenure(NamedTuple):
    """What a worker has while it holds the projection's lock."""

    grant: Grant
    view: View
    subscription: BatchSubscription


def _no_change(*_: object) -> None:
    """Leave a view as it is, when only its checkpoint has to move."""


# -- positions for the metrics


class _PositionProbe:
    """
    The position of a running projection, as the metrics report it.

    The worker that holds the lock knows the position. A standby, or a worker that is backing off after an error, has to
    read it from the view. That may hang, so it happens on a thread of its own, with at most one read at a time.

    Attributes:
        position: The last known position, or None if it has never been read.
    """

    def __init__(self, name: str, worker: _Worker, read: Callable[[], int]) -> None:
        self.name = name
        self.position: int | None = None
        self._worker = worker
        self._read = read
        self._reading = threading.Lock()

    def refresh(self) -> threading.Thread | None:
        """Update `position`. If a thread has been started to read the view, return it so that the caller can wait."""
        if (position := self._worker.position) is not None:
            self.position = position
            return None
        if not self._reading.acquire(blocking=False):
            return None
        thread = DaemonThread(self._read_view, name=f"coordlib-position-{self.name}")
        thread.start()
        return thread

    def _read_view(self) -> None:
        try:
            self.position = self._read()
        except Exception as error:  # raised by the application's database
            extra = {"event": "consumer.position-unknown"}
            log.warning("projection %r cannot read its position for the metrics: %r", self.name, error, extra=extra)
        finally:
            self._reading.release()


class RunningProjections:
    """The projections that run in this process, including the standbys. Each cluster object has one instance."""

    def __init__(self, node: Node) -> None:
        self.probes: set[_PositionProbe] = set()

    def positions(self) -> dict[str, int]:
        """Return the last known position of each projection by name, after waiting up to `PROBE_SECONDS` for views."""
        probes = self.probes.copy()
        end = time.monotonic() + PROBE_SECONDS
        threads = [probe.refresh() for probe in probes]
        for thread in filter(None, threads):
            thread.join(max(0, end - time.monotonic()))
        positions: dict[str, int] = {}
        for probe in probes:
            if (position := probe.position) is not None:
                # Projections into different maps may share a name. Report the one that is furthest behind.
                positions[probe.name] = earliest([position, positions.get(probe.name, position)])
        return positions

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Do nothing, because the workers stop automatically when the cluster is closed."""


# -- running a projection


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
        self._spec = _Spec(node, shard, self.name, Handlers(node, handlers), into, on_live, accept_dropped, options)
        self._blocked_seconds = self._spec.timeout_seconds  # the runner reports a handler that takes longer as hung

    def _new_worker(self) -> Worker:
        return _Worker(self._spec, self._warn)

    def _work(self, worker: Worker) -> None:
        """Run `worker` until it stops, and make its position available to the metrics in the meantime."""
        assert isinstance(worker, _Worker)
        probes = root_of(self._node).component(RunningProjections).probes
        probe = _PositionProbe(self.name, worker, self._position)
        probes.add(probe)
        try:
            super()._work(worker)
        finally:
            probes.remove(probe)

    def _position(self) -> int:
        with closing(self._spec.open_view()) as view:
            return _valid_position(view.read())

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
            with closing(self._spec.open_view()) as view:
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


class _Worker:
    """
    The worker of a projection, which acquires the lock and applies one batch of events per round.

    It implements `worker.Worker` with blocking calls, and always runs on the same thread. After any error it gives up
    the lock, so that the next round starts again from the stored checkpoint.

    Attributes:
        current: What the application's code is being called for, or None. It is an event, or a phrase such as
            "on_live". If it stays the same for too long, the runner names it in a warning about a hung call.
        failure: The error of the event that is going to be retried, or None.
        is_busy: True while `Cluster.close` has to wait for this worker. It is set before the last check of
            `is_stopped`, so that a concurrent `close` either waits for the application's code or prevents the call.
    """

    def __init__(self, projection: _Spec, warn: Warn) -> None:
        self.current: object = None
        self.failure: Exception | None = None
        self.is_stopped = False
        self.is_busy = False
        self._projection = projection
        self._warn = warn
        self._node = projection.node
        self._streams = ReplicatedStreams(projection.node)
        internal_name = f"coordlib.projection.{projection.name}"
        self._interest = PublishedInterest(
            Interest(f"projection {projection.name!r}", projection.handlers.labels),
            KeyPrefix(projection.shard, "consumers", internal_name),
            projection.map_name,
        )

        # The lock, and what the worker has while it holds the lock.
        self._lock = Lock(lock_spec(projection.shard, internal_name), self._new_acquisition)
        self._acquisition: Acquisition | None = None  # the latest attempt to acquire the lock
        self._is_standby = False  # the previous attempt found the lock held by another worker
        self._held = ExitStack()  # closes the view and releases the lock
        self._tenure: _Tenure | None = None

        # The progress through the events.
        self._checkpoint = Mark()  # the checkpoint as this worker last read or wrote it
        self._events: list[Event] = []  # fetched but not yet applied
        self._batch_size = 1  # the number of events in the next batch
        self._growth = GROWTH
        self._idle_checkpoint_at = 0.0  # when the checkpoint was last stored or checked with no events to apply

        # For `_has_caught_up`.
        self._newest = 0  # the position of the cluster's newest event, when it was last read
        self._newest_read_at = -LIVE_SECONDS  # long enough ago that the initial 0 does not count as recent

    @property
    def subscription(self) -> BatchSubscription | None:
        tenure = self._tenure  # read only once, because other threads use this property
        return None if tenure is None else tenure.subscription

    @property
    def position(self) -> int | None:
        """The position of the view, or None unless this worker holds the lock."""
        tenure = self._tenure
        if tenure is None or tenure.grant.lost:
            return None
        return _valid_position(self._checkpoint)

    def stop(self) -> None:
        self.is_stopped = True
        if (subscription := self.subscription) is not None:
            subscription.close()
        if self._acquisition is not None:
            self._acquisition.cancel()

    def _new_acquisition(self, spec: LockSpec, timeout: float | None, owner: Owner) -> Acquisition:
        """Return an acquisition that `stop` cancels. `Lock.cancel` would miss a wait that is just about to begin."""
        self._acquisition = Acquisition(spec, timeout, owner)
        if self.is_stopped:
            self._acquisition.cancel()
        return self._acquisition

    def round_gen(self) -> OpGen[None]:
        yield Do(self._round)

    def leave_gen(self) -> OpGen[None]:
        yield from self._interest.withdraw_gen()
        yield Do(self.close)

    def close(self) -> None:
        self._give_up_lock()

    def _give_up_lock(self) -> None:
        """Close the view, release the lock and discard the fetched events. The next round, if any, starts over."""
        self._tenure = None
        self._events = []
        self.current = None
        with suppress(CoordError):  # if releasing the lock fails, it continues in the background
            self._held.close()

    def _round(self) -> None:
        try:
            self._interest.refresh()
            if self._tenure is not None and self._tenure.grant.lost:
                self._give_up_lock()
            if self._tenure is None:
                self._tenure = self._take_over()
            if self._tenure is not None and not self.is_stopped:
                grant, view, subscription = self._tenure
                self._apply_next(grant, view, subscription)
        except BaseException:
            # A commit may have succeeded despite the error, so the next round must read the checkpoint again.
            self._give_up_lock()
            raise
        finally:
            self.is_busy = False

    # -- taking over the work

    def _take_over(self) -> _Tenure | None:
        """
        Acquire the projection's lock, open its view and subscribe to the events after its checkpoint.

        Return None if another process holds the lock.
        """
        projection = self._projection
        timeout = None if self._is_standby else LOCK_SECONDS
        self._is_standby = False
        grant = self._lock.acquire(timeout=timeout)
        if grant is None:
            self._is_standby = True
            self.failure = None  # the failed event is now up to the worker that holds the lock
            return None
        self._held.callback(self._lock.release)

        self.current = "the connection to its view"
        view = self._held.enter_context(closing(projection.open_view()))
        view.prepare()
        checkpoint = view.read()
        self.current = None
        if checkpoint != self._checkpoint:
            self._checkpoint = checkpoint
            self.failure = None  # the checkpoint has moved, so the event that failed may no longer be the next one

        self._check_not_ahead(grant, view)
        after = self._resume_position(self._checkpoint.position)
        # A view may only go live if it has seen every event, unless the application accepts dropped ones.
        will_go_live = projection.on_live is not None and not checkpoint.is_live
        needs_all_events = will_go_live and not projection.accept_dropped
        self._check_has_first_events(grant, needs_all_events=needs_all_events)
        # If the first events have been dropped, a subscription after position 0 skips them, unless `is_whole` is true.
        types = projection.handlers.types
        subscription = BatchSubscription(self._node, after, types, category=None, is_whole=needs_all_events)
        return _Tenure(grant, view, subscription)

    def _check_not_ahead(self, grant: Grant, view: View) -> None:
        """
        Raise `UsageError` if the view is, or has ever been, ahead of the cluster's newest event.

        Suppose that the checkpoint is at 500, but the cluster has only 20 events. The view must have been built from
        another cluster. Once this cluster has 500 events, the checkpoint would look valid, and the view would skip them
        all. The position is therefore stored as -500, which keeps the projection stopped until an operator intervenes.
        """
        # Compare numbers of events instead of positions, because restoring a backup leaves gaps in the positions.
        applied_count, appended_count = self._node.run(self._streams.counts_gen(_valid_position(self._checkpoint)))
        if not reaches(appended_count, applied_count):
            self._advance(grant, view, Mark(-self._checkpoint.position, self._checkpoint.is_live), _no_change)
        if self._checkpoint.position < 0:
            raise _ahead_error(self._projection.name, -self._checkpoint.position)

    def _check_has_first_events(self, grant: Grant, *, needs_all_events: bool) -> None:
        """
        Raise `RevisionCompacted` if the view needs all events, but may lack some that the cluster has dropped.

        The checkpoint alone cannot tell. If it is at 900 and the events up to 100 are gone, the view may have read them
        in time, or it may have begun at 101. A separate key, the *marker*, therefore records that no event has been
        skipped. It is written while the cluster still has all events, and deleted by any worker that may skip some.
        """
        projection = self._projection
        markers: Map[str, bool] = Map(projection.shard, _CHECKPOINTS_MAP)
        key = f"whole:{projection.name}@{projection.map_name}"  # stored on disk, so its format must not change
        has_marker = key in markers
        if not needs_all_events:
            if has_marker:
                markers.delete(key, guard=grant)
            return
        dropped_up_to = self._node.run(self._streams.dropped_gen())  # 0 if no event has been dropped
        # A view at position 0 is new or has been reset. It has read nothing, even if the marker exists.
        has_first_events = has_marker and self._checkpoint.position != 0
        if dropped_up_to and not has_first_events:
            raise _incomplete_error(projection.name, dropped_up_to)
        if not has_marker:
            markers.put(key, True, guard=grant)

    def _resume_position(self, position: int) -> int:
        """
        Return the position from which to resume reading, given the stored checkpoint `position`.

        Raise `RevisionCompacted` if the view includes events that were lost when the cluster was restored from a
        backup.
        """
        try:
            self._node.run(self._streams.check_position_gen(position))
        except RevisionCompacted as error:
            if self._projection.into is not None:
                error.add_note(_REBUILD_ADVICE)
                raise
            # Without a view, the checkpoint is in the cluster and was restored too. It can still cover lost events, if
            # the backup copied the checkpoint's shard later than the shard with the events. There is no view that could
            # be wrong, so the projection continues with the first event after the restore.
            self._warn("has handled events that were lost in a restore, and continues with the new ones", error)
            # Check again, because another shard may have lost events too.
            return self._resume_position(error.oldest - 1)
        return position

    # -- applying events

    def _apply_next(self, grant: Grant, view: View, subscription: BatchSubscription) -> None:
        """Apply one batch, first fetching events if none are left. If none remain afterwards, update the checkpoint."""
        if not self._events:
            self._events = self._node.run(subscription.batch_gen())
        self.is_busy = bool(self._events)
        if self._events and not self.is_stopped:
            self._apply_batch(grant, view, subscription.position)
        # A batch that has failed also leaves `_events` empty, but then the worker has given up the lock.
        if self._events or self.is_stopped or self._tenure is None:
            return
        self._update_checkpoint(grant, view, subscription.position)

    def _update_checkpoint(self, grant: Grant, view: View, position: int) -> None:
        """
        Go live if the view has caught up. Otherwise, store from time to time that it has read up to `position`.

        This is called when all fetched events have been applied. `position` can still be ahead of the checkpoint,
        because the subscription also moves past the events that have no handler.
        """
        projection = self._projection
        checkpoint = self._checkpoint
        if projection.on_live and not checkpoint.is_live and self._has_caught_up(position):
            self.is_busy = True
            if not self.is_stopped:
                self.current = "on_live"
                self._advance(grant, view, Mark(position, is_live=True), partial(call, projection.on_live))
        elif time.monotonic() - self._idle_checkpoint_at > IDLE_CHECKPOINT_SECONDS:
            if position > checkpoint.position:
                self._advance(grant, view, Mark(position, checkpoint.is_live), _no_change)
            elif projection.into is not None and view.read() != checkpoint:
                # The stored checkpoint has changed, for example because an operator has reset the view to rebuild it.
                self._give_up_lock()
            self._idle_checkpoint_at = time.monotonic()

    def _has_caught_up(self, position: int) -> bool:
        """
        Return True if `position` covers the newest event, or the one that was the newest within `LIVE_SECONDS`.

        `_newest` is a target that is read again whenever the view reaches it. A view that reaches its target within
        `LIVE_SECONDS` has caught up, even if more events have arrived in the meantime.
        """
        if not reaches(position, self._newest):
            return False
        now = time.monotonic()
        is_recent = now - self._newest_read_at < LIVE_SECONDS
        self._newest = self._node.run(self._streams.newest_gen())
        self._newest_read_at = now
        return is_recent or reaches(position, self._newest)

    def _advance(self, grant: Grant, view: View, checkpoint: Mark, change: Callable[..., object]) -> None:
        """Call `change` to update the view, and store the new `checkpoint`."""
        with like_a_request():  # frameworks such as Django manage their connections as they do around a request
            view.advance(self._checkpoint, checkpoint, change, grant)
        self._checkpoint = checkpoint
        self.current = None

    def _apply_batch(self, grant: Grant, view: View, fetched_up_to: int) -> None:
        """
        Apply the next batch of events to the view, and adjust the batch size.

        If a batch fails, the next round retries with a smaller one. The error is only raised for a batch of one event.

        Args:
            fetched_up_to: The position that the view reaches once all the fetched events have been applied.
        """
        batch = self._events[: self._batch_size]
        if len(batch) == len(self._events):
            position = fetched_up_to
        else:
            position = latest(self._checkpoint.position, batch[-1].position)
        began = time.monotonic()
        try:
            checkpoint = Mark(position, self._checkpoint.is_live)
            self._advance(grant, view, checkpoint, partial(self._call_handlers, view, batch))
        except Exception as error:
            ensure_running(self._node)  # if the cluster object has been closed, raise that instead of blaming the batch
            self._batch_size = max(1, len(batch) // 2)
            self._growth = GROWTH_AFTER_FAILURE
            if len(batch) == 1:
                error.add_note(f"It was raised for {batch[0]!r}.")
                self.failure = error
                raise
            name = self._projection.name
            note = timeout_note_of(error)
            where = "" if self.current is None else f", at {self.current!r}"
            log.warning("projection %r continues with a smaller batch: %r%s%s", name, error, where, note)
            self._give_up_lock()
            return
        self._events = self._events[len(batch) :]
        self.failure = None

        # At the speed of this batch, the next one should take `BATCH_SHARE` of the timeout.
        seconds = max(time.monotonic() - began, 1e-6)  # never 0, because it is a divisor
        size_by_time = len(batch) * BATCH_SHARE * self._projection.timeout_seconds / seconds
        size_by_growth = self._batch_size * self._growth + 1  # without the 1, rounding could prevent any growth
        self._batch_size = max(1, int(min(size_by_time, size_by_growth, view.batch_events)))

    def _call_handlers(self, view: View, events: Sequence[Event], *target: Any) -> None:
        """Call the handler of each event. `target` is the map or the cursor that the view passes, if any."""
        handlers = self._projection.handlers
        with view.around_handlers():
            for event in events:
                self.current = event
                try:
                    handlers.call(event, *target)
                except (ClusterClosed, ForkedError) as error:
                    # These errors would make the runner stop for good, but the handler may have used another cluster
                    # object. The runner checks separately whether the projection's own cluster object is closed.
                    raise RuntimeError(f"the function has raised {error!r}") from error


# -- the public classes


class Projection(_ProjectionBase, ThreadRunner):
    """
    A consumer that calls a handler for each of the cluster's events in order, usually to maintain a view.

    Create one with `Cluster.projection`::

        def count_payment(event, totals):
            totals.add(event.stream, event.data["amount"])

        totals = cluster.map("totals")
        cluster.projection("totals", {"Paid": count_payment}, into=totals).run()

    Any number of processes may run the same projection. One of them does the work, and another takes over when it
    stops. That process skips the events for which it has no handler, so all of them need the same handlers. If a
    handler raises an exception, the view stays at the previous event and the failed event is retried with increasing
    delays.

    .. versionadded:: 0.1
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

        Args:
            timeout: The maximum time to wait, in seconds, or None to wait indefinitely.

        Returns:
            True if the view has reached the position, or False if the timeout expired.

        Raises:
            RevisionCompacted: The position was lost in a restore.
        """
        return self._node.run(self._wait_gen(position, timeout), "projections.wait", self.name)


class AsyncProjection(_ProjectionBase, TaskRunner):
    """
    The asyncio version of `Projection`. Its handlers are plain functions, and run on a dedicated thread.

    If the projection is cancelled, that thread still finishes its current batch.

    .. versionadded:: 0.1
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
