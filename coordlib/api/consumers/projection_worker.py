"""
The worker that runs a projection in one process.

The worker that holds the projection's lock applies the events in batches. Any others are standbys that wait for the
lock. Each shard numbers its own events, so positions are compared with functions such as `reaches` and `latest`.

If there is a view, it changes in the same transaction as the checkpoint, so each event is applied exactly once. The
lock then only avoids duplicate work: a process that has unknowingly lost the lock finds an unexpected checkpoint and
changes nothing. Without a view, the checkpoint is stored after the handler has returned, so a handler may be repeated.

If the workers have different handlers, `interests` decides which of them may hold the lock, and `view_types` stops
one whose view has skipped events that it handles.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final, NamedTuple

from coordlib.api.base import ensure_running
from coordlib.api.consumers.handlers import call
from coordlib.api.consumers.interests import Interest
from coordlib.api.consumers.tables import Checkpoint
from coordlib.api.consumers.view_checks import check_has_first_events, check_not_ahead, resume_position
from coordlib.api.consumers.view_types import record_types
from coordlib.api.consumers.views import ProjectionSpec, View
from coordlib.api.consumers.worker import Warn
from coordlib.api.feeds.positions import distance, latest, reaches
from coordlib.api.locks.acquisition import Acquisition, FindHolds
from coordlib.api.locks.grants import Grant
from coordlib.api.locks.lock import Lock
from coordlib.api.locks.spec import LockSpec, lock_spec
from coordlib.api.owners import Owner
from coordlib.api.recipes.prefixes import KeyPrefix
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.events import Event
from coordlib.api.streams.subscriptions import BatchSubscription
from coordlib.errors import ClusterClosed, CoordError, ForkedError
from coordlib.frameworks import like_a_request
from coordlib.operations.request import Do, OpGen
from coordlib.txn.timeouts import timeout_note_of

__all__ = ["ProjectionWorker"]

log = logging.getLogger("coordlib")

BATCH_SHARE: Final = 0.2
"""The fraction of the transaction timeout that one batch of events should take."""

GROWTH: Final = 8.0
"""The maximum factor by which a batch may be larger than the previous one. The first batch has one event."""

GROWTH_AFTER_FAILURE: Final = 1.1
"""The factor that replaces `GROWTH` once one of the worker's batches has failed."""

IDLE_CHECKPOINT_SECONDS: Final = 1.0
"""The interval at which the position is stored while the projection only encounters events that it ignores."""

INTERESTS_SECONDS: Final = 0.5
"""The interval at which a worker checks whether it must stand aside, unless it is about to skip events."""

LIVE_SECONDS: Final = 1.0
"""
The largest delay at which a view counts as having caught up. While events keep arriving, it never does so completely.

A view goes *live* when it first catches up, which is when the application's `on_live` is called.
"""

LOCK_SECONDS: Final = 1.0
"""
How long a worker waits for the lock before it concludes that another process does the work, and becomes a standby.

A worker whose handler has failed keeps reporting that error until it becomes a standby, so the first wait has to end. A
standby then waits without a timeout, because each attempt that times out writes two entries to the Raft log.
"""


class _Tenure(NamedTuple):
    """What a worker has while it holds the projection's lock."""

    grant: Grant
    view: View
    subscription: BatchSubscription
    labels: frozenset[str]  # the types that `record_types` has recorded


def _no_change(*_: object) -> None:
    """Leave a view as it is, when only its checkpoint has to move."""


class ProjectionWorker:
    """
    The worker of a projection, which acquires the lock and applies one batch of events per round.

    It implements `worker.Worker` with blocking calls, and always runs on the same thread. After any error it gives up
    the lock, so that the next round starts again from the stored checkpoint.

    Attributes:
        current: What the application's code is being called for, or None. It is an event, or a phrase such as
            "on_live". If it stays the same for too long, the runner names it in a warning about a hung call.
        failure: The error of the event that is going to be retried, or None.
        is_busy: True while `Cluster.close` has to wait for this worker. The worker sets it first, and then checks
            `is_stopped`. In the other order, a handler could start after `Cluster.close` had found the worker idle.
    """

    def __init__(self, projection: ProjectionSpec, warn: Warn) -> None:
        self.current: object = None
        self.failure: Exception | None = None
        self.is_stopped = False
        self.is_busy = False
        self._projection = projection
        self._warn = warn
        self._node = projection.node
        self._streams = ReplicatedStreams(projection.node)
        internal_name = f"coordlib.projection.{projection.name}"
        interests = KeyPrefix(projection.shard, "consumers", internal_name)
        self._interest = Interest(projection.name, projection.handlers.labels, interests, projection.map_name)
        self._interests_read_at = -math.inf

        # The lock, and what the worker has while it holds the lock.
        self._lock = Lock(lock_spec(projection.shard, internal_name), self._new_acquisition)
        self._acquisition: Acquisition | None = None  # the latest attempt to acquire the lock
        self._is_standby = False  # the previous attempt found the lock held by another worker
        self._tenure_cleanup = ExitStack()  # closes the view and releases the lock
        self._tenure: _Tenure | None = None

        # The progress through the events.
        self._checkpoint = Checkpoint()  # the checkpoint as this worker last read or wrote it
        self._events: list[Event] = []  # fetched but not yet applied
        self._batch_size = 1  # the number of events in the next batch
        self._growth = GROWTH
        self._idle_checkpoint_at = 0.0  # when the checkpoint was last stored or checked with no events to apply

        # For `_has_caught_up`.
        self._target_position = 0  # the position of the cluster's newest event, when it was last read
        self._target_read_at = -math.inf

    @property
    def subscription(self) -> BatchSubscription | None:
        tenure = self._tenure  # read only once, because other threads use this property
        return None if tenure is None else tenure.subscription

    @property
    def is_announced(self) -> bool:
        """True once the other workers can see which types this one handles."""
        return self._interest.is_announced

    @property
    def position(self) -> int | None:
        """The position of the view, or None unless this worker holds the lock."""
        tenure = self._tenure
        if tenure is None or tenure.grant.lost:
            return None
        return self._checkpoint.valid_position

    def stop(self) -> None:
        self.is_stopped = True
        if (subscription := self.subscription) is not None:
            subscription.close()
        if self._acquisition is not None:
            self._acquisition.cancel()

    def _new_acquisition(
        self, spec: LockSpec, timeout: float | None, owner: Owner, context_holds: FindHolds, **options: bool
    ) -> Acquisition:
        """Return an acquisition that `stop` cancels. `Lock.cancel` would miss a wait that is just about to begin."""
        self._acquisition = Acquisition(spec, timeout, owner, context_holds, **options)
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
            self._tenure_cleanup.close()

    def _round(self) -> None:
        try:
            self._interest.refresh()
            if self._tenure is not None and self._tenure.grant.lost:
                self._give_up_lock()
            if self._tenure is None:
                self._tenure = self._take_over()
            if self._tenure is not None and not self.is_stopped:
                self._apply_next(self._tenure)
        except BaseException:
            # A commit may have succeeded despite the error, so the next round must read the checkpoint again.
            self._give_up_lock()
            raise
        finally:
            self.is_busy = False

    # -- taking over the work

    def _take_over(self) -> _Tenure | None:
        """Prepare to apply events, or return None if the work is up to another process."""
        if not self._is_leading():
            self.failure = None
            time.sleep(INTERESTS_SECONDS)
            return None
        grant = self._acquire_lock()
        if grant is None:
            return None
        if not self._is_leading():  # a newer worker has started during the wait
            self._give_up_lock()
            return None
        labels = frozenset(self._projection.handlers.labels)
        view = self._open_view()
        subscription = self._check_and_subscribe(grant, view, labels)
        return _Tenure(grant, view, subscription, labels)

    def _is_leading(self) -> bool:
        self._interests_read_at = time.monotonic()
        return self._node.run(self._interest.is_leading_gen())

    def _acquire_lock(self) -> Grant | None:
        """Wait for the projection's lock and return the grant, or become a standby and return None."""
        timeout = None if self._is_standby else LOCK_SECONDS
        self._is_standby = False  # if `acquire` raises, the next wait has a timeout again
        grant = self._lock.acquire(timeout=timeout)
        if grant is None:
            self._is_standby = True
            self.failure = None  # the failed event is now up to the worker that holds the lock
            return None
        self._tenure_cleanup.callback(self._lock.release)
        return grant

    def _open_view(self) -> View:
        """Open the projection's view, and read its stored checkpoint into `_checkpoint`."""
        self.current = "the connection to its view"
        view = self._tenure_cleanup.enter_context(closing(self._projection.open_view()))
        view.prepare()
        checkpoint = view.read()
        self.current = None
        if checkpoint != self._checkpoint:
            self._checkpoint = checkpoint
            self.failure = None  # the checkpoint has moved, so the event that failed may no longer be the next one
        return view

    def _check_and_subscribe(self, grant: Grant, view: View, labels: frozenset[str]) -> BatchSubscription:
        """Subscribe to the events after the checkpoint. Raise if the view cannot continue there (see `view_checks`)."""
        projection = self._projection
        checkpoint = self._checkpoint
        check_not_ahead(projection, checkpoint, store=partial(self._advance, grant, view, change=_no_change))
        after = resume_position(projection, checkpoint.position, self._warn)
        # A view may only go live if it has seen every event, unless the application accepts dropped ones.
        will_go_live = projection.on_live is not None and not checkpoint.is_live
        needs_all_events = will_go_live and not projection.accept_dropped
        check_has_first_events(projection, checkpoint, grant, needs_all_events=needs_all_events)
        record_types(projection, labels, checkpoint.position, grant)
        types = projection.handlers.types
        # With `is_whole`, reading from position 0 raises if the first events have been dropped, and does not skip them.
        return BatchSubscription(self._node, after, types, category=None, is_whole=needs_all_events)

    # -- applying events

    def _apply_next(self, tenure: _Tenure) -> None:
        """Apply one batch, first fetching events if none are left. If none remain afterwards, update the checkpoint."""
        grant, view, subscription, labels = tenure
        if not self._events:
            fetched_after = subscription.position
            self._events = self._node.run(subscription.batch_gen())
            has_skipped = distance(fetched_after, subscription.position) > len(self._events)
            if not self.is_stopped and not self._may_continue(labels, has_skipped=has_skipped):
                self._give_up_lock()
                return
        self.is_busy = bool(self._events)
        if self._events and not self.is_stopped:
            is_applied = self._apply_batch(grant, view, subscription.position)
            if not is_applied:
                return
        if not self._events and not self.is_stopped:
            self._go_live_or_checkpoint(grant, view, subscription.position)

    def _may_continue(self, labels: frozenset[str], *, has_skipped: bool) -> bool:
        """Return False if the events that have just been fetched must be left to another worker, or another tenure."""
        if labels != frozenset(self._projection.handlers.labels):  # a subclass of an aggregate has been imported
            return False
        is_check_due = has_skipped or time.monotonic() - self._interests_read_at > INTERESTS_SECONDS
        return not is_check_due or self._is_leading()

    def _go_live_or_checkpoint(self, grant: Grant, view: View, position: int) -> None:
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
                self._advance(grant, view, Checkpoint(position, is_live=True), partial(call, projection.on_live))
        elif time.monotonic() - self._idle_checkpoint_at > IDLE_CHECKPOINT_SECONDS:
            if position > checkpoint.position:
                self._advance(grant, view, Checkpoint(position, checkpoint.is_live), _no_change)
            elif projection.into is not None and view.read() != checkpoint:
                # The stored checkpoint has changed, for example because an operator has reset the view to rebuild it.
                self._give_up_lock()
            self._idle_checkpoint_at = time.monotonic()

    def _has_caught_up(self, position: int) -> bool:
        """
        Return True if the view, which is at `position`, has caught up with the events.

        While events keep arriving, the view may never reach the newest one. So it chases a target: the event that was
        the newest when it reached its previous target. It has caught up if it reaches a target within `LIVE_SECONDS`,
        or if there is no newer event.
        """
        if not reaches(position, self._target_position):
            return False
        now = time.monotonic()
        was_reached_in_time = now - self._target_read_at < LIVE_SECONDS
        self._target_position = self._node.run(self._streams.newest_gen())
        self._target_read_at = now
        return was_reached_in_time or reaches(position, self._target_position)

    def _advance(self, grant: Grant, view: View, checkpoint: Checkpoint, change: Callable[..., object]) -> None:
        """Call `change` to update the view, and store the new `checkpoint`."""

        def change_if_held(*target: Any) -> None:
            # A successor may have other handlers, so it must know the final checkpoint. If it gets the lock after this
            # check, either its `View.prepare` waits for this commit, or the guard of the checkpoint prevents it.
            grant.ensure_held()
            change(*target)

        with like_a_request():  # frameworks such as Django manage their connections as they do around a request
            # Each handler has its own context, but the hooks that it registers only run when the batch commits.
            copy_context().run(view.advance, self._checkpoint, checkpoint, change_if_held, grant)
        self._checkpoint = checkpoint
        self.current = None

    def _apply_batch(self, grant: Grant, view: View, fetched_up_to: int) -> bool:
        """
        Apply the next batch of events to the view, adjust the batch size, and return True.

        If a batch of several events fails, give up the lock and return False, so that the next round retries with a
        smaller one. If a batch of one event fails, raise the error.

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
            checkpoint = Checkpoint(position, self._checkpoint.is_live)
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
            return False
        self._events = self._events[len(batch) :]
        self.failure = None

        # At the speed of this batch, the next one should take `BATCH_SHARE` of the timeout.
        seconds = max(time.monotonic() - began, 1e-6)  # never 0, because it is a divisor
        size_by_time = len(batch) * BATCH_SHARE * self._projection.timeout_seconds / seconds
        size_by_growth = self._batch_size * self._growth + 1  # without the 1, rounding could prevent any growth
        self._batch_size = max(1, int(min(size_by_time, size_by_growth, view.batch_events)))
        return True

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
