"""
Watches, which deliver every change to a range of keys once and in order.

A watch *begins* once it has its start, a revision that the cluster has confirmed. It then fetches the changes through a
`MapFeed`, and the application receives them in one of two ways:

* It iterates over the watch, and handles any errors itself.
* It passes a callback, which the watch calls from its own thread or task. There is no caller to receive an error, so
  such a watch waits for the end of an outage, and *reloads* if it may have missed changes. A reload reads the watched
  keys, and reports each of them to the callback as if it had just been written. It also reports the removal of each of
  the `known_keys` that no longer exists.

During an outage, `watch()` may return before a watch with a callback has begun. The watch would then miss the writes
that are made before it does begin, so it starts with an *initial reload*.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from datetime import UTC, datetime
from functools import lru_cache, partial
from inspect import isawaitable, iscoroutinefunction
from typing import Any, Final, Generic, NamedTuple, Self, TypeVar

from coordlib.api.activities import HUNG_MS, Activity, ActivityKind
from coordlib.api.base import ABSENT, Absent, Node, Revision, ask_gen, encode_name, ensure_running
from coordlib.api.block_exit import enclosing_locks, wait_while_gen
from coordlib.api.buffer.paging import scan_gen
from coordlib.api.encoding.codec import Span, decode_key
from coordlib.api.feeds.feed import RETRY_SECONDS
from coordlib.api.feeds.iterators import AsyncFeedIterator, FeedIterator, FeedIteratorBase
from coordlib.api.maps.changes import MapFeed, changes_query, check_callable, revision_gen
from coordlib.api.maps.known_keys import KnownKeys
from coordlib.api.owners import Owner, has_finished, runs_in_parallel
from coordlib.errors import (
    ClusterClosed,
    CoordError,
    FlavourError,
    ForkedError,
    NoQuorum,
    Overloaded,
    RevisionCompacted,
    UsageError,
    ValueUnreadable,
)
from coordlib.frameworks import like_a_request
from coordlib.machine import commands
from coordlib.machine.map_replies import ChangeRow
from coordlib.machine.maps import VALUE_AT
from coordlib.machine.transactions import Transactions
from coordlib.operations.aio import asyncio, running_loop
from coordlib.operations.isolation import in_own_context
from coordlib.operations.request import FOREVER_MS, OpGen, Pause, run
from coordlib.operations.special_requests import OrderedQuery
from coordlib.operations.tasks import arun
from coordlib.system.threads import DaemonThread, may_wait
from coordlib.wire.messages import RequestKind

__all__ = ["CLOSE_CHECK_MS", "AsyncWatch", "Change", "Watch", "WatchBase"]

log = logging.getLogger("coordlib")

K = TypeVar("K")
V = TypeVar("V")

START_WAIT_MS_MAX: Final = 10_000
"""
The longest that `watch()` waits for a watch with a callback to begin.

Such watches are often created while a worker starts, and gunicorn kills a worker that is silent for 30 seconds.
"""

ASYNC_BEGIN_WITHIN_MS: Final = 1000
"""The time in which an asyncio watch must begin to avoid an initial reload. `AsyncMap.watch` cannot wait for it."""

CLOSE_CHECK_MS: Final = 1000
"""The interval at which a waiting watch checks whether it or its cluster has been closed."""


class Change(NamedTuple, Generic[K, V]):
    """
    A change to one key of a map, as reported by a watch.

    `value` is `coordlib.ABSENT` if the key was removed, and `previous` is ABSENT if the key did not exist before.
    `previous` is also ABSENT, and a warning is logged, if the old value does not match the map's `value_type` or codec.

    All changes made by one command or transaction have the same revision. `time` is the cluster's time in UTC. It can
    move backwards, so use `revision` to order changes.

    ABSENT is falsy, so compare with `is` to distinguish it from a stored None or 0.
    """

    revision: Revision
    time: datetime
    key: K
    value: V | Absent
    previous: V | Absent


def _is_from_reload(row: ChangeRow) -> bool:
    """Return True if a reload made up `row`. Every change that comes from the cluster has a date."""
    return row.date_ms is None


@lru_cache(maxsize=1)  # the changes of one write have the same date
def _time_of(date_ms: int) -> datetime:
    return datetime.fromtimestamp(date_ms / 1000, UTC)


class _OverdueWatches(set[object]):
    """
    The watches that have not begun, although the application has stopped waiting for them.

    `Node.component` creates one instance for each cluster object and process, and dictates the methods' signatures.
    """

    def __init__(self, node: Node) -> None:
        super().__init__()

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        self.clear()


class _CallbackActivity(Activity):
    """A running callback of a watch, for which `Cluster.close` and the end of the watch's block wait."""

    def __init__(self, node: Node, map_name: str) -> None:
        super().__init__(node.activities, ActivityKind.HANDLER, f"a watch of map {map_name!r}")
        self._hung_at_ms = node.clock() + HUNG_MS

    def is_hung(self, now_ms: int) -> bool:
        return now_ms >= self._hung_at_ms

    @property
    def is_unfinished(self) -> bool:
        """True until the callback returns. It never does in a forked child, which lacks its thread."""
        owner = self.owner
        return self.is_recorded and owner is not None and not has_finished(owner)


class WatchBase(FeedIteratorBase[Change[K, V]], Generic[K, V]):
    """
    The base class of `Watch` and `AsyncWatch`.

    `FeedIteratorBase` provides the iteration: `_has_start` is True once the watch has begun, `_wait_gen` fetches
    changes into the queue `_found`, and `_take` returns the next one. This class adds the starting revision, the
    decoding of changes, and the loop that runs a callback (`_run_callbacks_gen`). The subclasses provide the thread or
    task for that loop.

    Args:
        span: The range of encoded keys to watch, as (start, stop).
        since: The revision after which to start, or None to start at the present.
        decode: Takes a key and its encoded value, and returns the value.
    """

    needs_loop: bool  # the callbacks run in an asyncio task
    _feed: MapFeed

    # The remaining attributes are only for watches with a callback.
    _on_change: Callable[[Change[K, V]], object]
    _on_reload: Callable[[], object] | None = None
    _known_keys: KnownKeys | None = None  # None for an eventual map too
    # The time at which the application stops waiting for the watch to begin. A later beginning needs an initial reload.
    _begin_by_ms = FOREVER_MS
    _needs_initial_reload = False
    _revision_before_reload = 0  # what `revision` returns until the callback has received all the keys of a reload
    # The change that the callback is handling. If the process forks during the call, the child delivers it again.
    _change_in_callback: Change[K, V] | None = None
    _latest_callback: _CallbackActivity | None = None

    def __init__(self, node: Node, name: str, span: Span, since: int | None, decode: Callable[[K, bytes], V]) -> None:
        if since is not None and (type(since) is not int or since < 0):
            raise UsageError(f"since must be a revision, as returned by `revision()`; got {since!r}")
        # If no revision was requested, 0 is a placeholder until `_set_start` sets the feed's cursor.
        feed = MapFeed(node, encode_name(name, "map"), span, since or 0)
        super().__init__(node, feed, has_start=False)
        self._requested_since = since
        self._name = name
        self._decode = decode
        self._overdue_watches = node.component(_OverdueWatches)

    def __repr__(self) -> str:
        return f"<coordlib: watch of map {self._name!r}>"

    def close(self) -> None:
        self._node.background.pop(self, None)
        self._overdue_watches.discard(self)
        super().close()
        if self._known_keys is not None:
            self._known_keys.stop_listing()

    @property
    def revision(self) -> Revision:
        """
        The revision up to which all changes have been delivered.

        Pass it as `since` to resume later or in another process.

        It advances even while the watched keys do not change. Do not use the revision of the last change instead,
        because further changes may share that revision. If you stop partway through the changes of one revision,
        resuming delivers all of them again.
        """
        try:
            next_change = ChangeRow(*self._found[0])
        except IndexError:  # everything that was fetched has been delivered
            # Before an initial reload, nothing has been delivered, although the feed is at the starting revision.
            return Revision(0 if self._needs_initial_reload else self._feed.since)
        if _is_from_reload(next_change):
            return Revision(self._revision_before_reload)
        return Revision(next_change.revision - 1)

    # -- beginning

    def _current_cursor_gen(self, deadline_ms: int) -> OpGen[int]:
        """Ask the cluster for its current revision, and return the revision after which the watch starts."""
        # This process's later writes wait for the reply to an `OrderedQuery`, so the watch cannot miss them.
        reply = yield OrderedQuery(RequestKind.QUERY, Transactions.read.encode(), deadline_ms)
        self._overdue_watches.discard(self)
        # The query is a transaction's read with nothing to read or check, so only its revision is of interest.
        _failed_condition, present, *_ = commands.decode_reply(reply)
        since = self._requested_since
        if since is None:
            return int(present)
        if since > present:
            raise UsageError(
                f"since={since} is in the future: the current revision is {present}. If it comes "
                "from another cluster or shard, read the map and start a new watch"
            )
        return since

    def _set_start(self, since: int) -> None:
        """Begin the watch after the revision `since`, and decide whether it is so late that it needs a reload."""
        # A watch with a requested starting revision misses nothing, however long it takes to begin.
        starts_at_present = self._requested_since is None
        self._needs_initial_reload = starts_at_present and self._node.clock() >= self._begin_by_ms
        super()._set_start(since)

    def _wait_briefly_for_start_gen(self) -> OpGen[None]:
        """
        Make the application wait a limited time for a watch with a callback to begin.

        If the cluster does not answer in that time, return anyway, so that an outage does not make `watch()` fail. Do
        not wait at all while another watch is overdue, so that the waits of an application's watches do not add up.

        Raises:
            NoQuorum: A setting seems to be wrong, so waiting would not help.
        """
        if self._has_start:
            return
        if not self._overdue_watches:
            self._begin_by_ms = self._start_deadline_ms()
            with suppress(NoQuorum, Overloaded):
                yield from self._fetch_start_gen(self._begin_by_ms)
        self._stop_waiting_for_start()

    def _start_deadline_ms(self) -> int:
        return self._node.clock() + min(self._node.request_timeout_ms, START_WAIT_MS_MAX)

    def _wait_briefly_for_keys_gen(self, deadline_ms: int) -> OpGen[None]:
        """
        Make the application wait a limited time for the listing of the known keys, if the watch has begun.

        Raises:
            RevisionCompacted: The keys at `since` cannot be listed, and there is no `on_reload` to make up for that.
        """
        known_keys = self._known_keys
        if known_keys is None or not self._has_start:
            return
        with suppress(NoQuorum, Overloaded):  # the callbacks' thread or task tries again
            yield from known_keys.wait_gen(deadline_ms)
        if known_keys.compacted is not None and self._on_reload is None:
            known_keys.compacted.add_note(
                f"The watch of map {self._name!r} could not report which keys have been removed since then. Read the "
                "map and watch from its current revision, or pass an on_reload= that discards what you have read."
            )
            raise known_keys.compacted

    def _wait_for_keys_gen(self) -> OpGen[None]:
        """Make the callbacks' thread or task wait until the known keys are listed, or the watch is closed."""
        known_keys = self._known_keys
        while known_keys is not None and not known_keys.is_listed and not self._is_closed:
            try:
                yield from known_keys.wait_gen(self._node.clock() + CLOSE_CHECK_MS)
            except NoQuorum, Overloaded:
                known_keys.start_listing()
                raise

    def _start_listing(self) -> None:
        if self._known_keys is not None:
            self._known_keys.start_listing()

    def _stop_waiting_for_start(self) -> None:
        """If the watch has not begun, mark it as overdue, or close it and raise NoQuorum if a setting seems wrong."""
        self._begin_by_ms = self._node.clock()  # any later start counts as late
        # Add the watch before checking `_has_start`, because the node thread may receive the answer at any time.
        self._overdue_watches.add(self)
        if self._has_start:
            self._overdue_watches.discard(self)
        elif problems := self._node.driver.setting_problems():
            self.close()
            raise NoQuorum(f"the watch of map {self._name!r} cannot begin: {'; '.join(problems)}")

    def _poll_for_start_gen(self) -> OpGen[None]:
        """
        Make the callbacks' thread or task wait for the watch to begin, or raise NoQuorum after `CLOSE_CHECK_MS`.

        The short deadline lets the caller notice that the watch has been closed. A slow cluster may never answer that
        quickly, so `_fetch_start_in_background` also keeps a query without a deadline running in the background.
        """
        try:
            yield from self._fetch_start_gen(self._node.clock() + CLOSE_CHECK_MS)
        except NoQuorum:
            if not self._is_fetching_start and not self._is_closed:
                self._fetch_start_in_background()
            raise

    # -- decoding changes

    def _to_item(self, found: Any) -> Change[K, V]:
        row = ChangeRow(*found)
        if self._known_keys is not None:
            self._known_keys.apply(row)  # even if the value turns out to be unreadable
        key: K = decode_key(row.key)
        new = None if row.new_record is None else row.new_record[VALUE_AT:]
        old = None if row.old_record is None else row.old_record[VALUE_AT:]
        time = datetime.now(UTC) if row.date_ms is None else _time_of(row.date_ms)  # a reload has no date
        value, previous = self._decode_values(key, new, old)
        return Change(Revision(row.revision), time, key, value, previous)

    def _decode_values(self, key: K, new: bytes | None, old: bytes | None) -> tuple[V | Absent, V | Absent]:
        """
        Decode the new and previous values of `key`.

        An unreadable previous value is returned as ABSENT, so that the change that repairs or removes it is still
        delivered.
        """
        value = ABSENT if new is None else self._decode(key, new)
        try:
            previous = ABSENT if old is None else self._decode(key, old)
        except ValueUnreadable as error:
            self._warn("watch.unreadable", "a change is delivered without its previous value", error)
            previous = ABSENT
        return value, previous

    # -- running the callbacks

    def _set_callbacks(
        self, on_change: Callable[[Change[K, V]], object] | None, on_reload: Callable[[], object] | None
    ) -> None:
        if on_change is None:
            if on_reload is not None:
                raise UsageError(
                    "on_reload needs on_change: iterating over a watch raises RevisionCompacted instead of reloading"
                )
            return
        self._check_callback(on_change, "on_change")
        if on_reload:
            self._check_callback(on_reload, "on_reload")
        self._has_callback = True
        self._on_change = on_change
        self._on_reload = on_reload
        self._known_keys = self._new_known_keys()

    def _new_known_keys(self) -> KnownKeys | None:
        return KnownKeys(self._node, self._feed.name, self._feed.span, self._requested_since)

    def _check_callback(self, function: object, name: str) -> None:
        check_callable(function, name)
        if iscoroutinefunction(function) and not self.needs_loop:
            raise FlavourError(f"{name} is a coroutine function: watch an AsyncMap, or pass a plain function")

    def _run_callbacks_gen(self) -> OpGen[None]:
        """Call `on_change` for each change until the watch or the node is closed."""
        has_missed_changes = False
        last_stalled_revision = None  # so that each outage is logged once
        while not self._is_closed:
            try:
                if not self._has_start:
                    yield from self._poll_for_start_gen()
                yield from self._wait_for_keys_gen()
                if has_missed_changes:
                    yield from self._reload_at_present_gen()
                    has_missed_changes = False
                elif self._needs_initial_reload:
                    yield from self._reload_at_start_gen()
                yield from self._deliver_batch_gen()
            except ClusterClosed, ForkedError:
                return
            except ValueUnreadable:
                self._log_exception("a change could not be read and was skipped")
            except RevisionCompacted as error:
                has_missed_changes = True
                self._warn("watch.reloaded", "changes were missed, so the current values are reported instead", error)
            except (NoQuorum, Overloaded) as error:
                if last_stalled_revision != self.revision and not self._is_closed:
                    self._warn("watch.stalled", "waiting until a member is reachable again", error)
                last_stalled_revision = self.revision
                yield Pause(RETRY_SECONDS)
            except CoordError:
                self._log_exception("the watch has stopped because of an error")
                return

    def _deliver_batch_gen(self) -> OpGen[None]:
        """Wait for changes and pass each to the callback. Raise `ClusterClosed` once closing has begun."""
        if self._change_in_callback is None:
            yield from self._wait_gen()
        while not self._is_closed and (self._found or self._change_in_callback is not None):
            # Entering the activity raises if the cluster object is closing. Take the change only afterwards, because
            # `revision` counts a change as delivered as soon as it has been taken.
            with self._new_callback_activity():
                if self._is_closed:
                    return
                if self._change_in_callback is None:
                    self._change_in_callback = self._take()
                yield from self._call_and_log_errors_gen(partial(self._on_change, self._change_in_callback))
                self._change_in_callback = None

    def _new_callback_activity(self) -> _CallbackActivity:
        """
        Return the activity for the next call of a callback. After entering it, check `_is_closed` again.

        The call is then either skipped or seen by `_leave_block_gen`, which closes the watch before it looks for one.
        """
        self._latest_callback = _CallbackActivity(self._node, self._name)
        return self._latest_callback

    def _leave_block_gen(self, *, can_wait: bool) -> OpGen[None]:
        """Close the watch, and wait for a running callback, which an enclosing lock or election may be protecting."""
        self.close()
        callback = self._latest_callback
        if callback is None or callback.encloses_caller or not callback.is_unfinished:
            return
        warn_at_ms = self._node.clock() + HUNG_MS

        def is_running() -> bool:
            nonlocal warn_at_ms
            if self._node.clock() >= warn_at_ms:
                warn_at_ms = FOREVER_MS
                why = f"it has waited for {HUNG_MS / 1000:g} s, and continues to wait"
                self._warn("watch.unfinished", "its block cannot end, because the callback is still running", why)
            return callback.is_unfinished

        try:
            if can_wait:
                yield from wait_while_gen(is_running)
        finally:
            if callback.is_unfinished:
                why = "the wait was interrupted" if can_wait else "it must not block this thread"
                self._warn("watch.unfinished", "its block has ended while the callback is still running", why)

    def _call_and_log_errors_gen(self, callback: Callable[[], object]) -> OpGen[None]:
        """Run an application callback, logging any error so that it does not stop the watch."""
        try:
            with like_a_request():
                yield in_own_context(callback, partial(_call_in_task, callback))
        except GeneratorExit:
            raise
        except BaseException as error:
            # A task must pass on cancellation and Ctrl-C. On a thread, raising would only stop the watch.
            if self.needs_loop and not isinstance(error, Exception | SystemExit):
                raise
            self._log_exception("the callback failed")

    # -- reloading

    def _reload_at_start_gen(self) -> OpGen[None]:
        start = self._feed.since
        _, keys_and_values = yield from self._scan_gen(revision=start)
        yield from self._report_reload_gen(start, keys_and_values, is_initial=True)

    def _reload_at_present_gen(self) -> OpGen[None]:
        present = yield from revision_gen(self._node)
        last_change, keys_and_values = yield from self._scan_gen(revision=None)
        # If the map has changed since `present` was read, the scan includes that, so the feed must not repeat it.
        yield from self._report_reload_gen(max(present, last_change), keys_and_values, is_initial=False)

    def _scan_gen(self, revision: int | None) -> OpGen[tuple[int, list[bytes]]]:
        """
        Read the watched keys at `revision`, or at the map's latest revision if `revision` is None.

        Return the revision that was read, and a list that alternates between keys and values.
        """
        ask = partial(ask_gen, self._node, RequestKind.QUERY)
        return scan_gen(ask, self._feed.name, self._feed.span, limit=None, keys_only=False, revision=revision)

    def _report_reload_gen(self, revision: int, keys_and_values: list[bytes], *, is_initial: bool) -> OpGen[None]:
        """Call `on_reload`, queue the changes that report a scan, and make the feed continue after `revision`."""
        known_keys = self._known_keys
        assert known_keys is not None
        if known_keys.compacted is not None and self._on_reload is None:
            text = "since= was beyond the history, so the removal of keys that existed then cannot be reported"
            self._warn("watch.reloaded", text, known_keys.compacted)
        # The listing may be newer than the start, so an initial reload would report keys as removed before they exist.
        may_be_removed = [] if is_initial and not known_keys.is_single_key else known_keys.sorted()
        rows = self._rows_of_reload(revision, keys_and_values, may_be_removed)
        if self._on_reload is not None and not self._is_closed:
            with self._new_callback_activity():
                if not self._is_closed:
                    yield from self._call_and_log_errors_gen(self._on_reload)
        self._revision_before_reload = self.revision
        self._feed.move_to(revision, rows)
        self._needs_initial_reload = False

    def _rows_of_reload(self, revision: int, keys_and_values: list[bytes], known_keys: list[bytes]) -> list[ChangeRow]:
        """Return a write for each item of a scan, and a removal for each of `known_keys` that the scan lacks."""
        records: dict[bytes, bytes | None] = dict.fromkeys(known_keys)  # None means that the key was removed
        for key, value in zip(keys_and_values[::2], keys_and_values[1::2], strict=True):
            records[key] = bytes(VALUE_AT) + value  # a record with a header of zeros, which a watch never reads
        return [
            ChangeRow(self._feed.name, revision, date_ms=None, key=key, new_record=record, old_record=None)
            for key, record in records.items()
        ]

    # -- the `Background` protocol, through which the cluster object manages watches with a callback

    def _register_as_background_work(self) -> None:
        """Have the cluster object call `_resume` after a fork or a restart."""
        self._node.background[self] = None  # the dict is an ordered set

    def _resume(self) -> None:
        """Start or restart the thread or task that runs the callbacks."""
        raise NotImplementedError

    @property
    def _was_cancelled(self) -> bool:
        """True if the callbacks' task has ended with its event loop. This never happens to a thread."""
        return False

    @property
    def _owner(self) -> Owner | None:
        """The thread or task that runs the callbacks."""
        raise NotImplementedError

    def _has_backlog(self) -> bool:
        """Return True if the callback has changes left to handle, and can do so while the calling thread waits."""
        owner = self._owner
        if owner is None or has_finished(owner) or not runs_in_parallel(owner):
            return False
        return self._has_unfetched_changes() or bool(self._found)

    def _has_unfetched_changes(self) -> bool:
        if not self._has_start or self._needs_initial_reload:
            return True
        query = changes_query(self._feed.name, *self._feed.span, self._feed.since)
        try:
            _up_to, rows = self._node.run(ask_gen(self._node, RequestKind.QUERY, query))
        except RevisionCompacted:
            return True  # the watch is about to reload
        return bool(rows)

    # -- logging

    def _log_exception(self, text: str) -> None:
        log.exception("watch of map %r: %s", self._name, text, extra={"event": "watch.failed", "map": self._name})

    def _warn(self, event: str, text: str, why: CoordError | str) -> None:
        log.warning("watch of map %r: %s (%s)", self._name, text, why, extra={"event": event, "map": self._name})


async def _call_in_task(callback: Callable[[], object]) -> None:
    """Call a plain or async callback. Raise CancelledError only if the watch's own task is being cancelled."""
    try:
        result = callback()
        if isawaitable(result):
            await result
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise RuntimeError("the callback awaited something that was cancelled") from error


class Watch(WatchBase[K, V], FeedIterator[Change[K, V]]):
    """
    An iterator over the changes to some keys of a map. Only one thread may use it at a time.

    Create a watch with `Map.watch`::

        with cluster.map("rates").watch("eur") as watch:
            for change in watch:
                print(change.value)

    Iteration blocks until the next change arrives, and stops when `close()` is called. Under a lock or an election,
    use `stop_with`. Iteration raises ClusterClosed if the cluster is closed. After Ctrl-C or another error, iterating
    again resumes after the last change that was returned. A forked child resumes at the same point, independently of
    its parent, unless the map is eventual, in which case it gets a ForkedError.

    Iteration raises RevisionCompacted if the watch has fallen so far behind that the map no longer retains the next
    changes, or if the revision `since` was lost in a restore. In that case, read the map again and start a new watch.
    It raises NoQuorum if no member has answered for `request_timeout` or 6 seconds, whichever is longer.

    Python does not exit while a non-daemon thread is waiting on a watch. A watch with `on_change=` runs on a daemon
    thread, and resumes automatically when a forked child first uses the cluster or when a closed cluster is restarted
    with `start()`.

    Leaving the `with` block closes the watch and waits for a running callback, so that the callback stays inside an
    enclosing lock or election. The wait has no limit, but logs a warning after 10 seconds, and Ctrl-C interrupts it.
    `close()` never waits. Nor does a `with` block in a coroutine, which must not block its event loop. Entering such a
    block under a lock or an election therefore raises FlavourError.

    A watch switches to another member if the one that it is using stops responding, is cut off or falls behind. A burst
    of writes that is larger than the whole history makes even an up-to-date watch fall behind. A watch with a callback
    keeps its keys in memory, so that it can report removals after a reload.
    """

    needs_loop = False
    _thread: threading.Thread | None = None  # runs the callbacks

    @property
    def _owner(self) -> Owner | None:
        return self._thread

    def _set_up(
        self, on_change: Callable[[Change[K, V]], object] | None, on_reload: Callable[[], object] | None = None
    ) -> Self:
        """Wait for the watch to begin, start its thread if it has a callback, and return it."""
        self._set_callbacks(on_change, on_reload)
        if on_change is None:
            self._node.run(self._fetch_start_gen())
        else:
            deadline_ms = self._start_deadline_ms()
            try:
                self._node.run(self._wait_briefly_for_start_gen())
                self._start_listing()
                self._node.run(self._wait_briefly_for_keys_gen(deadline_ms))
            except BaseException:
                self.close()
                raise
            self._register_as_background_work()
            self._resume()
        return self

    def __enter__(self) -> Self:
        if self._has_callback and running_loop() is not None and (locks := enclosing_locks()):
            self.close()
            raise FlavourError(
                f"the watch of map {self._name!r} was closed, because its callback could outlive the lock "
                f"{locks[-1]!r}: a plain `with` in a coroutine cannot wait for it. Use an "
                "AsyncCluster and `async with`, or run both blocks on a thread"
            )
        return self

    def __exit__(self, *_: object) -> None:
        run(self._node, self._leave_block_gen(can_wait=may_wait() and running_loop() is None))

    def _resume(self) -> None:
        self._fetch_start_in_background()
        self._start_listing()
        previous_runner = self._thread

        def work() -> None:
            if previous_runner is not None:
                previous_runner.join()  # one callback at a time
            with suppress(ClusterClosed):
                self._node.run(self._run_callbacks_gen())

        self._thread = DaemonThread(work, name="coordlib-watch")
        self._thread.start()


class AsyncWatch(WatchBase[K, V], AsyncFeedIterator[Change[K, V]]):
    """
    The asyncio version of `Watch`, returned by `AsyncMap.watch`.

    Cancelling the task loses no change, because the next iteration returns it.

    `watch()` requests the starting revision without waiting for the reply. Later writes through the same cluster object
    wait for that reply, so the watch sees all of them. To be sure of seeing another process's write, enter the watch
    with `async with` before asking that process to write.

    With `on_change=`, `async with` waits as `Map.watch` does. Without `async with`, such a watch reports every current
    key first if the reply takes more than a second, and only logs that `since` is beyond the history. Leaving the block
    waits for a running callback, even if the task is cancelled, and never cancels the callback.

    A callback starts with the context variables of the code that called `watch()`. This no longer applies once the
    watch has resumed after a restart.
    """

    needs_loop = True
    _task: asyncio.Task[None] | None = None  # runs the callbacks

    @property
    def _owner(self) -> Owner | None:
        return self._task

    def _set_up(
        self, on_change: Callable[[Change[K, V]], object] | None, on_reload: Callable[[], object] | None = None
    ) -> Self:
        """Request the starting revision without waiting, start a task if there is a callback, and return the watch."""
        self._set_callbacks(on_change, on_reload)
        if on_change is None:
            self._fetch_start_in_background()
        else:
            # Starting the node resumes all background work. Start it before this watch is registered, or the watch
            # would get a second task.
            ensure_running(self._node)
            self._begin_by_ms = self._node.clock() + ASYNC_BEGIN_WITHIN_MS
            self._resume()
            self._register_as_background_work()
        return self

    async def __aenter__(self) -> Self:
        if self._has_callback:
            deadline_ms = self._start_deadline_ms()
            try:
                await self._node.arun(self._wait_briefly_for_start_gen())
                await self._node.arun(self._wait_briefly_for_keys_gen(deadline_ms))
            except BaseException:
                await self.__aexit__()
                raise
        else:
            await self._node.arun(self._fetch_start_gen())
        return self

    async def __aexit__(self, *_: object) -> None:
        await arun(self._node, self._leave_block_gen(can_wait=True))

    @property
    def _was_cancelled(self) -> bool:
        return self._task is not None and (self._task.cancelled() or self._task.get_loop().is_closed())

    def _resume(self) -> None:
        previous_runner = self._task
        loop = asyncio.get_running_loop()
        self._fetch_start_in_background()
        self._start_listing()

        async def work() -> None:
            if previous_runner is not None and previous_runner.get_loop() is loop:
                await asyncio.wait([previous_runner])  # one callback at a time
            with suppress(ClusterClosed):
                await self._node.arun(self._run_callbacks_gen())

        # The first task inherits the context variables of the watch's creator. A later one must not inherit those of
        # whichever code happens to trigger the resumption.
        context = None if previous_runner is None else Context()
        self._task = loop.create_task(work(), context=context)
