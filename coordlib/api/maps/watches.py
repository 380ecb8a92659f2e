"""
Watches, which deliver every change to a range of keys once and in order.

`feeds.feed` resumes them after failures.

A watch with a callback is background work, so an outage does not make its creation fail. If it begins *late*, it may
have missed writes of other processes. It then reports every key as of its starting revision, and the changes after it.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import Context
from datetime import UTC, datetime
from functools import lru_cache, partial
from inspect import isawaitable, iscoroutine, iscoroutinefunction
from typing import Any, Final, Generic, NamedTuple, Self, TypeVar, cast

from coordlib.api.activities import HUNG_MS, Activity, ActivityKind
from coordlib.api.base import (
    ABSENT,
    Absent,
    Node,
    Revision,
    ask_gen,
    deadline_of,
    encode_name,
    ensure_running,
    retry_in_outage_gen,
)
from coordlib.api.context.write_buffer import scan_gen
from coordlib.api.encoding.codec import Span, decode_key, encode_key
from coordlib.api.feeds.feed import RETRY_SECONDS, AsyncFeedIterator, Feed, FeedIterator, FeedIteratorBase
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
    WaitTimeout,
)
from coordlib.frameworks import like_a_request
from coordlib.machine import commands
from coordlib.machine.history import split_page
from coordlib.machine.maps import VALUE_AT, Maps
from coordlib.machine.transactions import Transactions
from coordlib.operations.aio import asyncio
from coordlib.operations.request import FOREVER_MS, Do, OpGen, OrderedQuery, Pause
from coordlib.system.threads import DaemonThread
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncWatch", "Change", "MapFeed", "Watch", "only", "revision_gen", "wait_for_gen"]

log = logging.getLogger("coordlib")

K = TypeVar("K")
V = TypeVar("V")

FETCH_BYTES: Final = 256 * 1024

START_WAIT_MS_MAX: Final = 10_000
"""The longest that the creator of a watch with a callback waits for it to begin. gunicorn allows a worker 30 s."""

AT_ONCE_MS: Final = 1000
"""The time after which a watch is late if its creator does not wait for it, as in asyncio."""

CLOSE_CHECK_MS: Final = 1000
"""The interval at which a waiting watch checks whether it or its cluster has been closed."""


class Change(NamedTuple, Generic[K, V]):
    """
    A change to one key of a map, as reported by a watch.

    `value` is `coordlib.ABSENT` if the key was removed, and `previous` is ABSENT if the key did not exist before.
    `previous` is also ABSENT, and a warning is logged, if the old value does not match the map's `value_type` or codec.

    All changes made by one command or transaction have the same revision. `time` is the cluster's time in UTC. It can
    move backwards, so use `revision` to order changes.
    """

    revision: Revision
    time: datetime
    key: K
    value: V | Absent
    previous: V | Absent


def only(key: bytes) -> Span:
    return key, key + b"\0"


def revision_gen(node: Node) -> OpGen[Revision]:
    """Return the cluster's current revision, which is at least that of every write that has already returned."""
    _, revision = yield from ask_gen(node, RequestKind.QUERY, Transactions.read.encode())
    return Revision(revision)


@lru_cache(maxsize=4)
def _question(name: bytes, start: bytes, stop: bytes | None, since: int, skip: int = 0) -> bytes:
    """Encode a query for changes. The result is cached so that watches of the same keys can share it."""
    return Maps.changes.encode(name, since, start, stop, skip, None, FETCH_BYTES)


class MapFeed(Feed):
    """
    A feed of the changes to a range of keys after a given revision, in the format returned by `Maps.changes`.

    `found` only ever contains the changes of complete log entries.
    """

    def __init__(self, node: Node, name: bytes, span: Span, since: int) -> None:
        super().__init__(node, partial(_question, name, *span), since)
        self.name = name
        self.span = span
        self._partial: list[Any] = []  # the changes received so far of an entry that spans several pages

    def move_to(self, revision: int, found: Iterable[Any] = ()) -> None:
        """Reposition the feed so that it delivers `found` and then continues after `revision`."""
        self.since, self.found, self._partial = revision, deque(found), []

    def _next_question(self) -> bytes:
        return _question(self.name, *self.span, self.since, len(self._partial))

    def _accept(self, up_to: int, rows: list[Any]) -> None:
        whole, rest = split_page(self._partial + rows, up_to)
        self.since, self.found, self._partial = up_to, deque(whole), rest


def _check_callable(function: object, name: str) -> None:
    if not callable(function):
        raise UsageError(f"{name} must be a function, for example `lambda x: x == 3`; got {function!r:.50}")


def wait_for_gen(
    node: Node,
    name: bytes,
    key: bytes,
    decode: Callable[[bytes], V],
    predicate: Callable[[V], object] | Absent | None,
    timeout: float | None,
) -> OpGen[V]:
    """Wait until `key` exists and satisfies `predicate`, then return its value. This implements `Map.wait_for`."""
    if predicate is not None and not isinstance(predicate, Absent):
        _check_callable(predicate, "predicate")
    until_ms = deadline_of(node, timeout)
    question = Transactions.read.encode((), Maps.get.part(name, key))
    feed: Feed | None = None
    while True:
        found: list[bytes | None] = []
        try:
            if feed is None:
                _, revision, data = yield from retry_in_outage_gen(
                    node, until_ms, partial(ask_gen, node, RequestKind.QUERY, question)
                )
                feed = MapFeed(node, name, only(key), revision)
                found = [data]
            else:
                changes = yield from feed.fetch_gen(until_ms)
                found = [None if record is None else record[VALUE_AT:] for *_, record, _ in changes]
        except RevisionCompacted as error:
            log.warning("wait_for() may have missed a value: %s", error, extra={"event": "watch.reloaded"})
            feed = None  # read the key again
        for data in found:
            if isinstance(predicate, Absent):
                if data is None:
                    return cast(V, ABSENT)
            elif data is not None:
                value = decode(data)
                if predicate is None or _is_true(predicate(value)):
                    return value
        if node.clock() >= until_ms:
            raise WaitTimeout(f"key {decode_key(key)!r} did not reach the expected state within {timeout:g} s")


def _is_true(result: object) -> bool:
    """Convert a predicate's result to bool. Reject awaitables, which are always truthy."""
    if isawaitable(result):
        if iscoroutine(result):
            result.close()
        raise FlavourError("the predicate of wait_for() is not awaited: pass a plain function, without `async`")
    return bool(result)


class _OverdueWatches(set[object]):
    """A `Node.component` with the watches whose creators have stopped waiting, and that still have no answer."""

    def __init__(self, node: Node) -> None:
        super().__init__()

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        self.clear()


class _WatchBase(FeedIteratorBase[Change[K, V]], Generic[K, V]):
    """The base class of `Watch` and `AsyncWatch`."""

    needs_loop: bool
    _feed: MapFeed
    _on_change: Callable[[Change[K, V]], object]
    _on_reload: Callable[[], object] | None = None
    _reported_keys: set[K]  # keys reported to the callback, so that a reload can report their removal
    _late_at_ms = FOREVER_MS  # the watch is late unless it begins before this time
    _is_late = False  # it began late, and has yet to load the keys
    _gap = 0  # the revision before the last reload
    _unfinished: Change[K, V] | None = None  # its callback has not returned yet, so a forked child repeats it

    def __init__(self, node: Node, name: str, span: Span, since: int | None, decode: Callable[[K, bytes], V]) -> None:
        if since is not None and (type(since) is not int or since < 0):
            raise UsageError(f"since must be a revision, as returned by `revision()`; got {since!r}")
        super().__init__(node, MapFeed(node, encode_name(name, "map"), span, since or 0), False)
        self._since = since
        self._name = name
        self._decode = decode
        self._overdue = node.component(_OverdueWatches)

    def close(self) -> None:
        self._node.background.pop(self, None)
        self._overdue.discard(self)
        super().close()

    @property
    def _was_cancelled(self) -> bool:
        return False

    def resume(self) -> None:
        """Start or restart delivering changes to the callback. See `Background`."""
        raise NotImplementedError

    @property
    def _owner(self) -> Owner | None:
        """The thread or task that runs the callbacks."""
        raise NotImplementedError

    def _has_backlog(self) -> bool:
        owner = self._owner
        if owner is None or has_finished(owner) or not runs_in_parallel(owner):
            return False
        return self._has_unfetched_changes() or bool(self._found)

    def _has_unfetched_changes(self) -> bool:
        if not self._has_begun or self._is_late:
            return True
        question = _question(self._feed.name, *self._feed.span, self._feed.since)
        try:
            _, rows = self._node.run(ask_gen(self._node, RequestKind.QUERY, question))
        except RevisionCompacted:
            return True  # it is about to reload
        return bool(rows)

    def __repr__(self) -> str:
        return f"<coordlib: watch of map {self._name!r}>"

    @property
    def revision(self) -> Revision:
        """
        The revision up to which all changes have been delivered.

        Pass it as `since` to resume later or in another process.

        It advances even while the watched keys do not change. Do not use the revision of the last change instead,
        because further changes may share that revision.
        """
        try:
            _, revision, time_ms, *_ = self._found[0]
        except IndexError:
            return Revision(0 if self._is_late else self._feed.since)
        return Revision(self._gap if time_ms is None else revision - 1)

    def _now_gen(self, deadline_ms: int) -> OpGen[int]:
        reply = yield OrderedQuery(RequestKind.QUERY, Transactions.read.encode(), deadline_ms)
        self._overdue.discard(self)
        present = int(commands.decode_reply(reply)[1])
        if self._since is not None and self._since > present:
            raise UsageError(
                f"since={self._since} is in the future: the current revision is {present}. If it comes "
                "from another cluster or shard, read the map and start a new watch"
            )
        return present if self._since is None else self._since

    def _begin_at(self, since: int) -> None:
        self._is_late = self._since is None and self._node.clock() >= self._late_at_ms
        super()._begin_at(since)

    def _try_to_begin_gen(self) -> OpGen[None]:
        """
        Wait a limited time for a watch with a callback to begin. If it does not, it will be late.

        Do not wait while another watch is overdue, so that the waits of an application's watches do not add up.

        Raises:
            NoQuorum: A setting seems to be wrong, so waiting would not help.
        """
        if self._has_begun:
            return
        node = self._node
        if not self._overdue:
            self._late_at_ms = node.clock() + min(node.request_timeout_ms, START_WAIT_MS_MAX)
            with suppress(NoQuorum, Overloaded):
                yield from self._begin_gen(self._late_at_ms)
        self._late_at_ms = node.clock()
        self._overdue.add(self)  # before the check, because the node thread may receive the answer at any time
        if self._has_begun:
            self._overdue.discard(self)
        elif problems := node.driver.setting_problems():
            self.close()
            raise NoQuorum(f"the watch of map {self._name!r} cannot begin: {'; '.join(problems)}")

    def _await_start_gen(self) -> OpGen[None]:
        """Wait briefly for the watch to begin. The query in the background has no deadline, so it can take longer."""
        try:
            yield from self._begin_gen(self._node.clock() + CLOSE_CHECK_MS)
        except NoQuorum:
            if not self._is_asking and not self._is_closed:
                self._begin_soon()
            raise

    def _show(self, found: Any) -> Change[K, V]:
        _, revision, time_ms, key_data, *records = found
        key: K = decode_key(key_data)
        new, old = [None if record is None else record[VALUE_AT:] for record in records]
        time = datetime.now(UTC) if time_ms is None else datetime.fromtimestamp(time_ms / 1000, UTC)
        return Change(Revision(revision), time, key, *self._values(key, new, old))

    def _values(self, key: K, new: bytes | None, old: bytes | None) -> tuple[V | Absent, V | Absent]:
        """
        Decode the new and previous values of `key`.

        An unreadable previous value is returned as ABSENT, so that the change that repairs or removes it is still
        delivered.
        """
        value = ABSENT if new is None else self._decode(key, new)
        try:
            return value, ABSENT if old is None else self._decode(key, old)
        except ValueUnreadable as error:
            self._warn("watch.unreadable", "a change is delivered without its previous value", error)
            return value, ABSENT

    def _set_callbacks(
        self, on_change: Callable[[Change[K, V]], object] | None, on_reload: Callable[[], object] | None
    ) -> None:
        if on_change is None:
            if on_reload is not None:
                raise UsageError(
                    "on_reload needs on_change: iterating over a watch raises RevisionCompacted instead of reloading"
                )
            return
        for name, function in (("on_change", on_change), ("on_reload", on_reload or on_change)):
            _check_callable(function, name)
            if iscoroutinefunction(function) and not self.needs_loop:
                raise FlavourError(f"{name} is a coroutine function: watch an AsyncMap, or pass a plain function")
        self._on_change, self._on_reload, self._reported_keys = on_change, on_reload, set()

    def _call_back_gen(self) -> OpGen[None]:
        """Call `on_change` for each change until the watch or the node is closed."""
        is_compacted = False
        stalled_at = None
        while not self._is_closed:
            try:
                if not self._has_begun:
                    yield from self._await_start_gen()
                if is_compacted or self._is_late:
                    yield from self._reload_gen(None if is_compacted else self._feed.since)
                    is_compacted = False
                yield from self._deliver_next_gen()
            except (ClusterClosed, ForkedError):
                return
            except ValueUnreadable:
                self._log("a change could not be read and was skipped")
            except RevisionCompacted as error:
                is_compacted = True
                self._warn("watch.reloaded", "changes were missed, so the current values are reported instead", error)
            except (NoQuorum, Overloaded) as error:
                if stalled_at != self.revision and not self._is_closed:
                    self._warn("watch.stalled", "waiting until a member is reachable again", error)
                stalled_at = self.revision
                yield Pause(RETRY_SECONDS)
            except CoordError:
                self._log("the watch has stopped because of an error")
                return

    def _deliver_next_gen(self) -> OpGen[None]:
        """Wait for the next change and pass it to the callback. Raise `ClusterClosed` once closing has begun."""
        if self._unfinished is None:
            yield from self._wait_gen()
        if self._is_closed:
            return
        with self._new_activity():  # first, because `revision` counts a change as delivered once it has been taken
            change = self._unfinished = self._unfinished or self._take()
            self._track_reported_key(change)
            yield from self._call_gen(partial(self._on_change, change))
            self._unfinished = None

    def _new_activity(self) -> Activity:
        name = f"a watch of map {self._name!r}"
        return Activity(self._node.activities, ActivityKind.HANDLER, name, self._node.clock() + HUNG_MS)

    def _track_reported_key(self, change: Change[K, V]) -> None:
        (self._reported_keys.discard if change.value is ABSENT else self._reported_keys.add)(change.key)

    def _reload_gen(self, at: int | None) -> OpGen[None]:
        """
        Reload the watched keys as of the revision `at`, or of the present, because the watch has missed changes.

        The values are queued as synthetic changes without timestamps.
        """
        feed = self._feed
        start, stop = self._feed.span
        before = at
        if before is None:
            before = yield from revision_gen(self._node)
        ask = partial(ask_gen, self._node, RequestKind.QUERY)
        changed, flat = yield from scan_gen(ask, feed.name, feed.span, None, keys_only=False, revision=at)
        records: dict[bytes, bytes | None] = dict.fromkeys(
            [start] if (start, stop) == only(start) else sorted(map(encode_key, self._reported_keys))
        )
        records.update(zip(flat[::2], [bytes(VALUE_AT) + value for value in flat[1::2]], strict=True))
        if self._on_reload is not None and not self._is_closed:
            with self._new_activity():
                yield from self._call_gen(self._on_reload)
        self._gap = self.revision
        revision = max(before, changed)
        feed.move_to(revision, [(feed.name, revision, None, *item, None) for item in records.items()])
        self._is_late = False

    def _call_gen(self, callback: Callable[[], object]) -> OpGen[None]:
        """Run an application callback, logging any error so that it does not stop the watch."""
        try:
            with like_a_request():
                yield Do(callback, partial(_call_in_task, callback))
        except GeneratorExit:
            raise
        except BaseException as error:  # on a thread, sys.exit() or a cancellation would only stop the watch
            if self.needs_loop and not isinstance(error, Exception | SystemExit):
                raise
            self._log("the callback failed")

    def _log(self, text: str) -> None:
        log.exception("watch of map %r: %s", self._name, text, extra={"event": "watch.failed", "map": self._name})

    def _warn(self, event: str, text: str, error: CoordError) -> None:
        log.warning("watch of map %r: %s (%s)", self._name, text, error, extra={"event": event, "map": self._name})


async def _call_in_task(callback: Callable[[], object]) -> None:
    try:
        result = callback()
        if isawaitable(result):
            await result
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise RuntimeError("the callback awaited something that was cancelled") from error


class Watch(_WatchBase[K, V], FeedIterator[Change[K, V]]):
    """
    An iterator over the changes to some keys of a map. Only one thread may use it at a time.

    Create a watch with `Map.watch`::

        with cluster.map("rates").watch("eur") as watch:
            for change in watch:
                print(change.value)

    Iteration blocks until the next change arrives, and stops when `close()` is called. It raises ClusterClosed if the
    cluster is closed. After Ctrl-C or another error, iterating again resumes after the last change that was returned. A
    forked child resumes at the same point, independently of its parent, unless the map is eventual, in which case it
    gets a ForkedError.

    Iteration raises RevisionCompacted if the watch has fallen so far behind that the map no longer retains the next
    changes, or if the revision `since` was lost in a restore. In that case, read the map again and start a new watch.
    It raises NoQuorum if no member has answered for `request_timeout` or 6 seconds, whichever is longer.

    Python does not exit while a non-daemon thread is waiting on a watch. A watch with `on_change=` runs on a daemon
    thread, and resumes automatically when a forked child first uses the cluster or when a closed cluster is restarted
    with `start()`.

    .. versionadded:: 0.1
    """

    needs_loop = False
    _thread: threading.Thread | None = None  # runs the callbacks

    @property
    def _owner(self) -> Owner | None:
        return self._thread

    def _begin(
        self, on_change: Callable[[Change[K, V]], object] | None, on_reload: Callable[[], object] | None = None
    ) -> Self:
        self._set_callbacks(on_change, on_reload)
        if on_change is None:
            self._node.run(self._begin_gen())
        else:
            self._node.run(self._try_to_begin_gen())
            self._node.background[self] = None
            self.resume()
        return self

    def resume(self) -> None:
        self._begin_soon()
        earlier = self._thread

        def work() -> None:
            if earlier is not None:
                earlier.join()  # one callback at a time
            with suppress(ClusterClosed):
                self._node.run(self._call_back_gen())

        self._thread = DaemonThread(work, name="coordlib-watch")
        self._thread.start()


class AsyncWatch(_WatchBase[K, V], AsyncFeedIterator[Change[K, V]]):
    """
    The asyncio version of `Watch`, returned by `AsyncMap.watch`.

    Cancelling the task loses no change, because the next iteration returns it.

    `watch()` requests the starting revision without waiting for the reply. Later writes through the same cluster object
    wait for that reply, so the watch sees all of them. To be sure of seeing another process's write, enter the watch
    with `async with` before asking that process to write.

    With `on_change=`, `async with` waits as `Map.watch` does. Without `async with`, such a watch reports every current
    key first if the reply takes more than a second.

    .. versionadded:: 0.1
    """

    needs_loop = True
    _task: asyncio.Task[None] | None = None  # runs the callbacks

    @property
    def _owner(self) -> Owner | None:
        return self._task

    def _begin(
        self, on_change: Callable[[Change[K, V]], object] | None, on_reload: Callable[[], object] | None = None
    ) -> Self:
        self._set_callbacks(on_change, on_reload)
        if on_change is None:
            self._begin_soon()
        else:
            ensure_running(self._node)  # a later start would resume the watch a second time
            self._late_at_ms = self._node.clock() + AT_ONCE_MS
            self.resume()
            self._node.background[self] = None
        return self

    async def __aenter__(self) -> Self:
        await self._node.arun(self._begin_gen() if self._task is None else self._try_to_begin_gen())
        return self

    @property
    def _was_cancelled(self) -> bool:
        return self._task is not None and (self._task.cancelled() or self._task.get_loop().is_closed())

    def resume(self) -> None:
        earlier, loop = self._task, asyncio.get_running_loop()
        self._begin_soon()

        async def work() -> None:
            if earlier is not None and earlier.get_loop() is loop:
                await asyncio.wait([earlier])  # one callback at a time
            with suppress(ClusterClosed):
                await self._node.arun(self._call_back_gen())

        self._task = loop.create_task(work(), context=Context() if earlier else None)
