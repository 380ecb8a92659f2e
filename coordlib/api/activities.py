"""
The work in progress of a cluster object, which `close()` lets finish before it releases anything.

Without this, closing would release a lock while another thread is still inside its `with` block. Each piece of work is
therefore an `Activity`, and is listed in the *record*, which is the `Activities` of its cluster object. These terms
are used below:

* A *handler* is an application's function that coordlib calls for an event, a change to a map or a call to a service.
* The *owner* of an activity is the thread or asyncio task that does its work.
* An activity *encloses* the code that runs in its owner, or that has inherited the owner's context variables.

Closing refuses new activities, because a thread that works in a loop would otherwise never be idle. Code that a running
activity encloses may still begin others, since it may need them in order to finish. Closing then waits for the running
activities, except for those that are overdue and those that cannot finish while the closing thread is blocked.

A thread pool does not pass on context variables, so its jobs cannot be told from unrelated work. While work from before
`close()` is running, closing therefore *admits* whatever may be helping it, from any thread. Admitted work is waited
for, but does not extend the period of admission. The exception is a lock that was admitted for a handler, because its
block may use a pool too. Such a block admits no further locks, so the period still ends. At exit, nothing is admitted,
because Python has already stopped its pools.

Invariant: an activity is either refused or seen by `close()`. `Activities.try_add` adds the activity to the record and
then checks again that it is accepted, while `close()` ends the period of admission and then reads the record. Neither
takes a lock, because a signal handler may close the cluster object at any moment.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterator, Set
from contextvars import ContextVar
from enum import Enum, IntEnum, auto
from typing import Final, Self
from weakref import ref

from coordlib.api.owners import (
    Owner,
    current_owner,
    describe_owner,
    has_finished,
    loop_runs_in_parallel,
    runs_in_parallel,
)
from coordlib.errors import ClusterClosed
from coordlib.operations.aio import asyncio, running_loop
from coordlib.operations.request import FOREVER_MS, OpGen, Pause
from coordlib.system.shutdown import QUIET_SECONDS

__all__ = ["ANY_WORK", "HUNG_MS", "POLL_SECONDS", "Activities", "Activity", "ActivityKind", "closing_error"]

log = logging.getLogger("coordlib")

HUNG_MS: Final = 10_000
"""How long the handler of a consumer group or a watch may run before it counts as hung."""

POLL_SECONDS: Final = 0.01
"""How often a caller that is waiting for activities checks whether they have finished."""
LISTED_MAX: Final = 10
"""The maximum number of activities that a log message names."""

# The activities that the current thread or task is part of. The references are weak, because an activity can end in
# another context than the one that entered it.
_entered: Final = ContextVar[tuple["ref[Activity]", ...]]("coordlib_activities", default=())


class ActivityKind(Enum):
    APPLICATION = auto()
    """Begun by the application's own thread or task: a lock block, a transaction, or an outgoing call."""

    HANDLER = auto()
    """Begun by coordlib for an event, a change to a map, or a call to a hosted service."""

    JOINED = auto()
    """A transaction that was joined over HTTP, until its outcome has been applied."""

    HOOK = auto()
    """Hooks or background tasks that run after the request that registered them."""


ANY_WORK: Final = frozenset(ActivityKind)


class _Origin(Enum):
    """Why an activity was allowed to begin."""

    EARLIER = auto()  # `close()` had not been called
    CONTINUING = auto()  # it belongs to work that was already accepted
    ADMITTED = auto()  # it may be helping earlier work, or only admitted activities enclose it


class _Phase(IntEnum):
    """The steps of stopping. The phase only moves forward."""

    OPEN = auto()
    HANDLERS_STOPPED = auto()  # the web server was told to terminate: no new handlers, but other work is still accepted
    ADMITTING = auto()  # `close()` is waiting for earlier work, and refuses new work unless it may be helping with that
    FINISHING = auto()  # `close()` refuses all new work, and is waiting for the remaining activities
    DRAINED = auto()  # `close()` has stopped waiting


def closing_error(what: str) -> ClusterClosed:
    return ClusterClosed(
        f"{what} was refused, because the cluster object is closing and accepts no new work. "
        "docs/guide/frameworks.md explains which threads and tasks count as work in progress"
    )


class Activity:
    """
    A piece of work that `close()` waits for. As a context manager, it calls `begin` and `end`.

    `begin` has two parts. Adding the activity to the record makes `close()` wait for it, and `enter` gives it an owner.
    Work that is accepted in one thread and done in another performs these parts separately.

    Args:
        name: A noun phrase for messages, such as "a transaction".
        expires_ms: The time, on the node's clock, at which the work is overdue and `close()` stops waiting for it.
        gtid: The id of the transaction that cannot finish before this activity does, or b"" if there is none.
        may_help: During closing, this activity is admitted while earlier work of one of these kinds is running.

    Attributes:
        loop: The event loop that runs a coroutine for which the owner is waiting, if any. The work cannot finish while
            that loop is blocked.
        origin: Set by the record if the activity begins during closing.
        is_admitted_for_handler: True for a lock that was admitted only because a handler was running.
    """

    loop: asyncio.AbstractEventLoop | None = None
    origin = _Origin.EARLIER
    is_admitted_for_handler = False
    _owner: ref[Owner] | None = None  # weak, so that an abandoned task can still be destroyed

    def __init__(
        self,
        record: Activities,
        kind: ActivityKind,
        name: str,
        expires_ms: int = FOREVER_MS,
        gtid: bytes = b"",
        *,
        may_help: Collection[ActivityKind] = (),
    ) -> None:
        self.kind = kind
        self.name = name
        self.may_help = may_help
        self._record = record
        self._expires_ms = expires_ms
        self._gtid = gtid

    def begin(self) -> None:
        """Add this activity to the record and enter it. Raise `ClusterClosed` if the record refuses it."""
        if not self._record.try_add(self):
            raise closing_error(self.name)
        self.enter()

    def begin_accepted(self) -> None:
        """Do the same as `begin`, but even during closing. This is for continuing work that was already accepted."""
        self._record.add(self)
        self.enter()

    def enter(self) -> None:
        """Make the current thread or task the owner. Whatever inherits its context is part of this activity too."""
        self._owner = ref(current_owner())
        outer = []  # the activities that this context has entered earlier, without those that have ended
        for reference in _entered.get():
            activity = reference()
            if activity is not None and activity.is_recorded:
                outer.append(reference)
        _entered.set((*outer, ref(self)))

    def end(self) -> None:
        """Remove this activity from the record. Any thread may call this, any number of times."""
        self._record.discard(self)

    def __enter__(self) -> Self:
        self.begin()
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    @property
    def is_recorded(self) -> bool:
        return self in self._record

    @property
    def admits_helpers(self) -> bool:
        """True if, during closing, this activity keeps the period of admission open while it runs."""
        return self.origin is _Origin.EARLIER or self.is_admitted_for_handler

    # -- what `Activities` asks while it is stopping; subclasses override these to report the state of their work

    @property
    def owner(self) -> Owner | None:
        return None if self._owner is None else self._owner()

    @property
    def gtid(self) -> bytes:
        return self._gtid

    @property
    def is_running(self) -> bool:
        """False while there is nothing to finish, as when a consumer is waiting for events."""
        return True

    @property
    def is_awaited_at_exit(self) -> bool:
        """
        True if `close()` should wait for this activity even when it is called by an exit handler.

        By then, Python has joined the application's threads. Any work of the application that remains is in a daemon
        thread, and may never finish.
        """
        return self.kind is not ActivityKind.APPLICATION

    @property
    def encloses_caller(self) -> bool:
        """True if the current thread or task owns this activity, or has inherited it through its context."""
        return ref(self) in _entered.get() or self.owner is current_owner()

    @property
    def runs_in_parallel(self) -> bool:
        """True if the work can continue while the current thread is blocked."""
        if self.loop is not None and not loop_runs_in_parallel(self.loop):
            return False
        if self._owner is None:
            return True  # the activity has not been entered: it is waiting for a message or a thread of coordlib
        owner = self._owner()
        return owner is not None and not has_finished(owner) and runs_in_parallel(owner)

    def is_overdue(self, now_ms: int) -> bool:
        return now_ms >= self._expires_ms

    def is_hung(self, now_ms: int) -> bool:
        """Return True for a handler that is taking suspiciously long. Unlike overdue work, it may still succeed."""
        return False

    def depends_on(self, others: Collection[Activity]) -> bool:
        """Return True if this activity needs one of `others` to continue, because they are in the same transaction."""
        return bool(self.gtid) and any(other.gtid == self.gtid for other in others)

    def describe(self) -> str:
        owner = self.owner
        return self.name if owner is None else f"{self.name} ({describe_owner(owner)})"

    def ask_to_stop(self) -> None:
        """Make a worker that runs in a loop stop after its current step. This must not block."""

    def needs_lock(self, *, is_exiting: bool) -> bool:
        """Return True if this is a lock under which code may still be running, so that it must not pass on."""
        return False

    def revoke_lock(self, *, is_exiting: bool) -> None:
        """If this is a lock, tell its holder that it is lost, and release it unless `needs_lock`."""

    def warn_of_lost_hooks(self) -> None:
        """Log a warning if stopping the process now may lose hooks."""
        if self.kind is ActivityKind.HOOK:
            log.warning(
                "the cluster object is closing while %s are running, so they may be cut short",
                self.name,
                extra={"event": "transaction.hook-failed"},
            )


class Activities:
    """
    The work that a cluster object has in progress in this process, on all shards. Thread-safe.

    There are three ways to wait for that work, from the mildest to the strictest:

    * `wait_for_outcomes` refuses nothing. It is for a web server that stops in a process that may continue.
    * `stop_handlers` refuses new handlers. It is for a web server that was told to terminate.
    * `drain` refuses all new work except hooks and admitted work. It is for `close()`.
    """

    def __init__(self, clock: Callable[[], int]) -> None:
        self._clock = clock
        self._phase = _Phase.OPEN
        self._all: dict[Activity, None] = {}  # an ordered set, which is copied before iteration
        self._waiting_in_close: set[Activity] = set()  # the activities from which `close()` was called
        self._yielding: set[Activity] = set()  # the same for `wait_for_others`, whose callers may continue
        self._awaits_hung_handlers = False

    def __contains__(self, activity: Activity) -> bool:
        return activity in self._all

    def __iter__(self) -> Iterator[Activity]:
        return iter(self._all.copy())

    def add(self, activity: Activity) -> None:
        """Add `activity`, even if new work is being refused."""
        if self.is_closing:
            activity.origin = _Origin.CONTINUING
        self._all[activity] = None

    def try_add(self, activity: Activity) -> bool:
        """Add `activity` and return True, unless it is new work and that is being refused."""
        if not self.try_accept(activity):
            # Refuse without adding the activity even briefly, or a caller that retries could keep `close()` waiting.
            return False
        self._all[activity] = None
        if self.try_accept(activity):  # `close()` may have begun in the meantime: see the module's invariant
            return True
        self.discard(activity)
        return False

    def try_accept(self, activity: Activity) -> bool:
        """Return True if the caller may begin `activity`, and set its `origin`. Unlike `accepts`, this admits work."""
        if activity.kind is not ActivityKind.APPLICATION:
            return self.accepts(activity.kind)
        if not self.is_closing:
            return True
        outer = [other for other in self.enclosing() if other is not activity]
        if any(other.origin is not _Origin.ADMITTED for other in outer):
            activity.origin = _Origin.CONTINUING
            return True
        if not activity.may_help:
            return False
        activity.origin = _Origin.ADMITTED
        if outer:
            return True
        # Set this first, so that `close()` cannot end the period of admission between the check and the assignment.
        activity.is_admitted_for_handler = ActivityKind.APPLICATION not in activity.may_help
        if self._is_admitting_for(activity.may_help):
            return True
        activity.is_admitted_for_handler = False
        return False

    def _is_admitting_for(self, kinds: Collection[ActivityKind]) -> bool:
        """Return True if `close()` is still waiting for work of one of these kinds that admits helpers."""
        if self._phase is not _Phase.ADMITTING:
            return False
        candidates = self._all.copy().keys() - self._waiting_in_close.copy()
        helped = [activity for activity in candidates if activity.admits_helpers and activity.kind in kinds]
        return any(activity.is_running and not self._has_given_up_on(activity) for activity in helped)

    def discard(self, activity: Activity) -> None:
        self._all.pop(activity, None)

    def accepts(self, kind: ActivityKind) -> bool:
        """
        Return True if the caller may begin work of this kind.

        Hooks are always accepted, because they complete earlier work. Handlers are refused as soon as stopping begins.
        Other work is refused once `close()` has been called, unless the caller is part of a running activity that was
        not merely admitted.
        """
        if self._phase is _Phase.OPEN or kind is ActivityKind.HOOK:
            return True
        if kind is ActivityKind.HANDLER:
            return False
        return not self.is_closing or any(activity.origin is not _Origin.ADMITTED for activity in self.enclosing())

    def check_accepts(self, what: str) -> None:
        """Raise `ClusterClosed` for the work `what`, unless the caller may begin new work."""
        if not self.accepts(ActivityKind.APPLICATION):
            raise closing_error(what)

    def enclosing(self) -> list[Activity]:
        """
        Return the running activities that the caller is part of.

        An activity that has called `close()` does not count. The list is empty once `close()` has stopped waiting.
        """
        if self._phase is _Phase.DRAINED:
            return []
        candidates = self._all.copy().keys() - self._waiting_in_close.copy()
        return [activity for activity in candidates if activity.is_running and activity.encloses_caller]

    # -- stopping

    @property
    def is_closing(self) -> bool:
        return self._phase >= _Phase.ADMITTING

    def begin_closing(self) -> None:
        """Refuse new work and ask the workers and the holders of locks to stop, without waiting."""
        self._advance(_Phase.ADMITTING)

    def include_hung_handlers(self) -> None:
        """Make every wait include hung handlers, so that a second `close()`, as at exit, does not give up on them."""
        self._awaits_hung_handlers = True

    def needs_locks(self, *, is_exiting: bool = False) -> bool:
        return any(activity.needs_lock(is_exiting=is_exiting) for activity in self._all.copy())

    def revoke_locks(self, *, is_exiting: bool) -> None:
        for activity in self._all.copy():
            activity.revoke_lock(is_exiting=is_exiting)

    def may_block_a_holder(self) -> bool:
        """Return True if a lock is in use, and the caller is part of some work or would block an event loop."""
        return self.needs_locks() and (running_loop() is not None or bool(self.enclosing()))

    def wait_for_others(self, timeout_seconds: float) -> bool:
        """
        Refuse new work, and wait for the earlier work that the caller does not hold up. Return False on a timeout.

        Unlike `drain`, this lets the caller's own work continue afterwards.
        """
        self._advance(_Phase.ADMITTING)
        self._yielding.update(self.enclosing())
        return self._wait(lambda activity: activity.origin is not _Origin.ADMITTED, timeout_seconds, self._yielding)

    def drain(self, timeout_seconds: float, *, is_exiting: bool) -> None:
        """
        Refuse new work, and wait for the activities that can finish while the caller is waiting.

        Args:
            is_exiting: True in an exit handler. See `Activity.is_awaited_at_exit`.
        """

        def is_wanted(activity: Activity) -> bool:
            return not is_exiting or activity.is_awaited_at_exit

        try:
            self._advance(_Phase.FINISHING if is_exiting else _Phase.ADMITTING)
            self._waiting_in_close.update(self.enclosing())
            self._wait(is_wanted, timeout_seconds, ends_admission=True)
            self._warn_of_lost_hooks()
        finally:
            self._phase = _Phase.DRAINED

    def stop_handlers(self, timeout_seconds: float) -> None:
        """Refuse new handlers, and wait for all activities except those of the kind `APPLICATION`."""
        self._advance(_Phase.HANDLERS_STOPPED)
        self._wait(lambda activity: activity.kind is not ActivityKind.APPLICATION, timeout_seconds)
        self._warn_of_lost_hooks()

    def wait_for_outcomes(self, timeout_seconds: float) -> None:
        """Wait for the transactions that have been joined over HTTP so far, and for hooks. Nothing is refused."""
        joined = {activity for activity in self._all.copy() if activity.kind is ActivityKind.JOINED}
        self._wait(lambda activity: activity in joined or activity.kind is ActivityKind.HOOK, timeout_seconds)

    def wait_until_drained_gen(self, should_return: Callable[[], bool]) -> OpGen[None]:
        """Wait while `close()` is waiting for work that the caller is not part of, or until `should_return()`."""
        while self.is_closing and self._phase is not _Phase.DRAINED and not self.enclosing() and not should_return():
            yield Pause(POLL_SECONDS)

    def _advance(self, phase: _Phase) -> None:
        self._phase = max(self._phase, phase)
        for activity in self._all.copy():
            activity.ask_to_stop()

    def _wait(
        self,
        is_wanted: Callable[[Activity], bool],
        timeout_seconds: float,
        paused: Collection[Activity] = (),
        *,
        ends_admission: bool = False,
    ) -> bool:
        """Poll until no activity that matches `is_wanted` is worth waiting for. Return False on a timeout."""
        began = time.monotonic()
        has_logged = False
        while self._phase is not _Phase.DRAINED:  # a concurrent `close()` may stop waiting, which ends this wait too
            unfinished = list(filter(is_wanted, self._able_to_finish(paused)))
            may_need_help = any(activity.admits_helpers for activity in unfinished)
            if ends_admission and self._phase is _Phase.ADMITTING and not may_need_help:
                self._phase = _Phase.FINISHING
                continue  # more work may have been admitted since the record was read
            if not unfinished:
                return True
            waited = time.monotonic() - began
            if waited >= timeout_seconds:
                message = "stopping without waiting any longer for %s, after %g s"
                log.warning(message, _describe(unfinished), timeout_seconds, extra={"event": "cluster.close-timeout"})
                return False
            if waited >= QUIET_SECONDS and not has_logged:
                has_logged = True
                message = "waiting for %s before stopping"
                log.warning(message, _describe(unfinished), extra={"event": "cluster.close-waiting"})
            time.sleep(POLL_SECONDS)
        return True

    def _able_to_finish(self, paused: Collection[Activity]) -> list[Activity]:
        """Return the running activities that are not overdue, and need nothing that the caller is holding up."""
        activities = self._all.copy()
        running = [activity for activity in activities if activity.is_running]
        blocked = {activity for activity in running if activity in paused or self._is_blocked_by_caller(activity)}
        stuck = _with_dependents(blocked, activities.keys(), running)  # waiting for these would deadlock
        return [activity for activity in running if activity not in stuck and not self._has_given_up_on(activity)]

    def _has_given_up_on(self, activity: Activity) -> bool:
        now_ms = self._clock()
        return activity.is_overdue(now_ms) or (activity.is_hung(now_ms) and not self._awaits_hung_handlers)

    def _is_blocked_by_caller(self, activity: Activity) -> bool:
        """Return True if the work of `activity` cannot continue while the caller is waiting."""
        is_blocked = activity in self._waiting_in_close or not activity.runs_in_parallel
        # `runs_in_parallel` is also False if the activity has just ended and its thread has exited. If that counted as
        # blocked, the caller would not wait for the other activities of the same transaction.
        return is_blocked and activity in self

    def _warn_of_lost_hooks(self) -> None:
        for activity in self._all.copy():
            if activity not in self._waiting_in_close:
                activity.warn_of_lost_hooks()


def _with_dependents(blocked: set[Activity], activities: Set[Activity], running: list[Activity]) -> set[Activity]:
    """
    Return the `blocked` activities, and all others that cannot finish until those continue.

    `activities` is the whole record, including the idle activities that `running` leaves out.
    """
    stuck = set(blocked)
    while dependents := {activity for activity in activities - stuck if activity.depends_on(stuck)}:
        # The owner of a dependent activity never gets to its other activities, so those are stuck as well.
        blocked_owners = {activity.owner for activity in dependents} - {None}
        stuck |= dependents
        stuck |= {activity for activity in running if activity.owner in blocked_owners}
    return stuck


def _describe(activities: list[Activity]) -> str:
    descriptions = list(dict.fromkeys(activity.describe() for activity in activities))
    text = ", ".join(descriptions[:LISTED_MAX])
    if len(descriptions) > LISTED_MAX:
        text += " and more"
    return text
