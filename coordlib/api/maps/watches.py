"""Watches: all changes of some keys of a map, each once and in order. `core.feed` resumes them."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from datetime import UTC, datetime
from functools import lru_cache, partial
from inspect import isawaitable, iscoroutinefunction
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, Self, TypeVar, cast

from coordlib.api.core.base import ABSENT, Absent, Node, Revision, ask_gen, deadline_of, look_gen
from coordlib.api.core.codec import Span, decode_key, encode_name
from coordlib.api.core.feed import AsyncFeedIterator, Feed, FeedIterator, FeedIteratorBase
from coordlib.errors import (
    ClusterClosed,
    CoordError,
    FlavourError,
    ForkedError,
    RevisionCompacted,
    UsageError,
    ValueUnreadable,
    WaitTimeout,
)
from coordlib.machine.maps import VALUE_AT, Maps
from coordlib.machine.transactions import Transactions
from coordlib.ops.request import Do, OpGen
from coordlib.wire.messages import RequestKind

if TYPE_CHECKING:
    from asyncio import Task

__all__ = ["AsyncWatch", "Change", "Watch", "feed_of", "only", "revision_gen", "wait_for_gen"]

log = logging.getLogger("coordlib")

K = TypeVar("K")
V = TypeVar("V")

FETCH_BYTES: Final = 256 * 1024
RETRY_SECONDS: Final = 0.1


class Change(NamedTuple, Generic[K, V]):
    """
    A change of one key. `coordlib.ABSENT` stands for no value: the key was removed, or was not there before.

    All changes of one command or transaction have the same revision. `time` is the cluster's, in UTC. It never goes back, but
    may be up to a minute behind after the cluster was without a leader. It then catches up slowly.
    """

    revision: Revision
    time: datetime
    key: K
    value: V | Absent
    previous: V | Absent


def only(key: bytes) -> Span:
    return key, key + b"\0"


def revision_gen(node: Node) -> OpGen[Revision]:
    """The present revision of the cluster: all writes that have returned have an earlier one, or this one."""
    _, revision = yield from ask_gen(node, RequestKind.QUERY, Transactions.read.encode())
    return Revision(revision)


@lru_cache(maxsize=4)
def _question(name: bytes, start: bytes, stop: bytes | None, since: int) -> bytes:
    """Encode a question once for all watches of the same keys."""
    return Maps.changes.encode([(name, since, start, stop)], FETCH_BYTES)


def feed_of(node: Node, name: bytes, span: Span, since: int) -> Feed:
    """The changes of some keys of a map after a revision, as `Maps.changes` returns them."""
    return Feed(node, partial(_question, name, *span), since)


def _check_callable(function: object, name: str) -> None:
    if not callable(function):
        raise UsageError(f"{name} is a function, for example `lambda x: x == 3`; got {function!r:.50}")


def wait_for_gen(
    node: Node,
    name: bytes,
    key: bytes,
    decode: Callable[[bytes], V],
    predicate: Callable[[V], object] | Absent | None,
    timeout: float | None,
) -> OpGen[V]:
    """See `Map.wait_for`."""
    if predicate is not None and not isinstance(predicate, Absent):
        _check_callable(predicate, "predicate")
    until_ms = deadline_of(node, timeout)
    question = Transactions.read.encode((), Maps.get.part(name, key))
    feed: Feed | None = None
    while True:
        found: list[bytes | None] = []
        try:
            if feed is None:
                _, revision, data = yield from look_gen(
                    node, until_ms, partial(ask_gen, node, RequestKind.QUERY, question)
                )
                feed = feed_of(node, name, only(key), revision)
                found = [data]
            else:
                changes = yield from feed.fetch_gen(until_ms)
                found = [None if record is None else record[VALUE_AT:] for *_, record, _ in changes]
        except RevisionCompacted:
            feed = None  # read the key again
        for data in found:
            if isinstance(predicate, Absent):
                if data is None:
                    return cast(V, ABSENT)
            elif data is not None:
                value = decode(data)
                if predicate is None or predicate(value):
                    return value
        if node.clock() >= until_ms:
            raise WaitTimeout(
                f"key {decode_key(key)!r} did not become what was waited for within {timeout:g} s"
            )


class _WatchBase(FeedIteratorBase[Change[K, V]], Generic[K, V]):
    """What `Watch` and `AsyncWatch` share."""

    needs_loop: bool
    _on_change: Callable[[Change[K, V]], object]
    _unfinished: Change[K, V] | None = None  # its callback has not returned, so a forked child repeats it

    def __init__(
        self, node: Node, name: str, span: Span, since: int | None, decode: Callable[[K, bytes], V]
    ) -> None:
        if since is not None and (type(since) is not int or since < 0):
            raise UsageError(f"since is a revision, as `revision()` returns it; got {since!r}")
        super().__init__(node, partial(_question, encode_name(name, "map"), *span), since)
        self._name = name
        self._decode = decode

    def close(self) -> None:
        self._node.background.pop(self, None)
        super().close()

    def resume(self) -> None:
        """Call back from now on, see `Background`."""
        raise NotImplementedError

    def __repr__(self) -> str:
        return f"<coordlib: watch of map {self._name!r}>"

    @property
    def revision(self) -> Revision:
        """
        All changes up to this revision have been returned. To go on later, or in another process, watch `since` it.

        It also rises while these keys do not change. The revision of the last change is no substitute: there may be more
        changes at it.
        """
        return Revision(self._found[0][1] - 1 if self._found else self._feed.since)

    def _now_gen(self) -> OpGen[int]:
        return revision_gen(self._node)

    def _show(self, found: Any) -> Change[K, V]:
        _, revision, time_ms, key_data, *records = found
        key: K = decode_key(key_data)
        value, previous = [
            ABSENT if record is None else self._decode(key, record[VALUE_AT:]) for record in records
        ]
        time = datetime.fromtimestamp(time_ms / 1000, UTC)
        return Change(Revision(revision), time, key, value, previous)

    def _call_back_gen(self) -> OpGen[None]:
        """Call back for each change. An error of one call does not end the others."""
        while True:
            try:
                change = self._unfinished = self._unfinished or (yield from self._next_gen())
            except (ClusterClosed, ForkedError):
                return
            except ValueUnreadable:
                self._log("a change could not be read, and is left out")
                continue
            except CoordError as error:
                self._log("the watch has ended")
                if isinstance(error, RevisionCompacted):  # a new runtime would not help
                    self.close()
                return
            if change is None:
                return
            try:
                yield Do(partial(self._on_change, change), partial(_call_in_task, self._on_change, change))
            except Exception:
                self._log("the callback failed")
            self._unfinished = None

    def _log(self, text: str) -> None:
        log.exception(
            "watch of map %r: %s", self._name, text, extra={"event": "watch.failed", "map": self._name}
        )


async def _call_in_task(on_change: Callable[[Change[K, V]], object], change: Change[K, V]) -> None:
    result = on_change(change)
    if isawaitable(result):
        await result


class Watch(_WatchBase[K, V], FeedIterator[Change[K, V]]):
    """
    The changes of some keys of a map, from `Map.watch`. For one thread at a time.

    `for change in watch` waits for the next change, until `close()` is called. It raises ClusterClosed when the cluster is
    closed. After Ctrl-C or another error, the next iteration goes on after the last change that was returned. So does a forked
    child, beside its parent; for an eventual map it gets a ForkedError.

    It raises RevisionCompacted if it was so slow that the map no longer keeps the next changes. Then read the map again, and
    begin a new watch.

    Python does not exit while a thread waits here, unless it is a daemon thread. `on_change=` makes one. Such a watch goes on
    by itself: in a forked child from the child's first use of the cluster, and after `start()` of a cluster that was closed.

    .. versionadded:: 0.1
    """

    needs_loop = False
    _thread: threading.Thread | None = None  # calls back

    def _begin(self, on_change: Callable[[Change[K, V]], object] | None) -> Self:
        if on_change is not None:
            _check_callable(on_change, "on_change")
        self._node.run(self._begin_gen())
        if on_change is not None:
            if iscoroutinefunction(on_change):
                raise FlavourError(
                    "on_change is a coroutine function: watch an AsyncMap, or give a plain function"
                )
            self._on_change = on_change
            self._node.background[self] = None
            self.resume()
        return self

    def resume(self) -> None:
        earlier = self._thread

        def work() -> None:
            if earlier is not None:
                earlier.join()  # one callback at a time
            with suppress(ClusterClosed):
                self._node.run(self._call_back_gen())

        self._thread = threading.Thread(target=work, name="coordlib-watch", daemon=True)
        self._thread.start()


class AsyncWatch(_WatchBase[K, V], AsyncFeedIterator[Change[K, V]]):
    """
    `Watch` for tasks, from `AsyncMap.watch`. A cancelled task loses no change: the next iteration returns it.

    Without `since` it begins when it is first awaited, by `async for` or `async with`.

    .. versionadded:: 0.1
    """

    needs_loop = True
    _task: Task[None] | None = None  # calls back

    def _begin(self, on_change: Callable[[Change[K, V]], object] | None) -> Self:
        if on_change is not None:
            _check_callable(on_change, "on_change")
            self._node.driver  # noqa: B018  # starts the handle, which would resume the watch a second time
            self._on_change = on_change
            self.resume()
            self._node.background[self] = None
        return self

    def resume(self) -> None:
        from asyncio import get_running_loop, wait

        earlier, loop = self._task, get_running_loop()

        async def work() -> None:
            if earlier is not None and earlier.get_loop() is loop:
                await wait([earlier])  # one callback at a time
            with suppress(ClusterClosed):
                await self._node.arun(self._call_back_gen())

        self._task = loop.create_task(work(), context=Context() if earlier else None)
