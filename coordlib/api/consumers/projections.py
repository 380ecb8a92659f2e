"""
Projections: views that follow the events, such as a table of balances.

A projection keeps the position up to which it has read. If the view is a table or a replicated map, both change in one
transaction, so each event counts exactly once. The lock only saves work: a process that has lost it without knowing finds
another position than it expects, and changes nothing.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import re
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import zip_longest
from typing import Any, Final, NamedTuple, Protocol, Self

from coordlib.api.consumers.handlers import Background, Handler, Handlers
from coordlib.api.core.base import AsyncBlock, Node, deadline_of, look_gen
from coordlib.api.core.positions import distance, latest, parts_of, reaches, storable, with_part
from coordlib.api.core.routing import root_of, shard_for
from coordlib.api.locks.grants import Grant
from coordlib.api.locks.lock import Lock
from coordlib.api.maps.map import AsyncMap, Map, _MapBase
from coordlib.api.streams.backends import ReplicatedStreams
from coordlib.api.streams.stream import Event
from coordlib.api.streams.subscriptions import Subscription
from coordlib.api.transactions.transaction import Options, Transaction
from coordlib.backoff import backoff
from coordlib.config import plain_name
from coordlib.errors import ClusterClosed, ConditionFailed, FlavourError, UsageError
from coordlib.ops.request import Do, OpGen

__all__ = ["AsyncProjection", "Projection"]

log = logging.getLogger("coordlib")

ROWS_MAX: Final = 1000
KEYS_MAX: Final = 100
"""So many events share a transaction: one of a database, whose commits take long, or one of the cluster."""

NOTE_SECONDS: Final = 1.0
"""While there are only events that the projection does not want, their position is stored so often."""

PAUSE_SECONDS: Final = 0.1
PAUSE_SECONDS_MAX: Final = 30.0
"""After an error, the projection waits for the first time, then twice as long each time, up to the second."""

LOCK_SECONDS: Final = 1.0
"""So long `close` may take while another process has the lock."""

POLL_SECONDS: Final = 0.01
POLL_MS_MAX: Final = 500


class Mark(NamedTuple):
    """How far a projection is."""

    position: int = 0  # negated if the cluster has lost events that the view has
    is_live: bool = False  # whether `on_live` was called


class View(Protocol):
    """Where a projection has its view and its mark."""

    batch_events: int

    def read(self) -> Mark: ...

    def prepare(self) -> None:
        """Make it ready for `advance`."""

    def advance(self, before: Mark, after: Mark, change: Callable[..., object], grant: Grant) -> None:
        """
        Call `change` with the view, and set the mark.

        Raises:
            ConditionFailed: The mark was not `before`. Nothing was changed.
        """

    def close(self) -> None:
        """Give up what `advance` has not finished."""


def _overtaken(name: str) -> ConditionFailed:
    return ConditionFailed(f"another process goes on with the projection {name!r}; nothing was changed")


def _ahead(name: str, position: int) -> UsageError:
    return UsageError(
        f"the projection {name!r} was at position {position}, ahead of its cluster. The cluster was restored, or is "
        "another one. The view would skip events, so it stays as it is. To rebuild it, empty its tables and delete its "
        f"row in coordlib_projections. If it only ran with a wrong cluster, set the row's position to {position}"
    )


class DatabaseView:
    """
    Tables of a database, together with the mark.

    Statements have no parameters, because each driver has its own syntax for them.
    """

    batch_events = ROWS_MAX

    def __init__(self, name: str, connection: Any) -> None:
        self._name = name
        self._connection = connection

    def _execute(self, sql: str) -> Any:
        cursor = self._connection.cursor()
        cursor.execute(sql)
        return cursor

    def _insert(self, name: str) -> None:
        self._execute(f"INSERT INTO coordlib_projections VALUES ('{name}', 0, 0)")

    def _select(self, name: str) -> Mark | None:
        found = self._execute(f"SELECT position, is_live FROM coordlib_projections WHERE name = '{name}'")
        row = found.fetchone()
        return None if row is None else Mark(int(row[0]), bool(row[1]))

    def _other_parts(self) -> dict[int, int]:
        """The parts of the position for the shards after the first, by index. Each has a row "<name>@<index>"."""
        rows = self._execute("SELECT name, position FROM coordlib_projections").fetchall()
        prefix = f"{self._name}@"
        return {int(row[0].removeprefix(prefix)): int(row[1]) for row in rows if row[0].startswith(prefix)}

    def read(self) -> Mark:
        try:
            mark = self._select(self._name)
            if mark is None:
                return Mark()
            others = sum(with_part(0, index, part) for index, part in self._other_parts().items())
            return mark._replace(position=mark.position + others)
        except Exception:  # of the driver: there is no such table yet
            return Mark()
        finally:
            self._connection.rollback()

    def prepare(self) -> None:
        try:
            self._select(self._name)
        except Exception:  # of the driver: there is no such table yet
            self._connection.rollback()
            self._execute(
                "CREATE TABLE coordlib_projections "
                "(name VARCHAR(255) NOT NULL PRIMARY KEY, position BIGINT NOT NULL, is_live INTEGER NOT NULL)"
            )
            self._connection.commit()
        probe = f"{self._name}?"
        self._insert(probe)
        self._connection.rollback()
        if self._select(probe) is not None:
            self._execute(f"DELETE FROM coordlib_projections WHERE name = '{probe}'")
            raise UsageError(
                f"the projection {self._name!r} needs transactions, and its connection commits each statement: turn autocommit "
                "off"
            )
        if self._select(self._name) is None:
            self._insert(self._name)
            for index in self._other_parts():  # the view is being rebuilt
                self._execute(f"DELETE FROM coordlib_projections WHERE name = '{self._name}@{index}'")
        self._connection.commit()

    def advance(self, before: Mark, after: Mark, change: Callable[..., object], grant: Grant) -> None:
        (old, new), *others = zip_longest(parts_of(before.position), parts_of(after.position), fillvalue=0)
        # This comes first, because it locks the row: nobody else changes the view before the commit.
        if (old, before.is_live) == (new, after.is_live):  # MariaDB would count no row
            updated = self._execute(
                f"UPDATE coordlib_projections SET is_live = is_live WHERE name = '{self._name}'"
            )
        else:
            updated = self._move(self._name, Mark(old, before.is_live), Mark(new, after.is_live))
        for index, (old, new) in enumerate(others, 1):
            if old != new:
                if not old and self._select(f"{self._name}@{index}") is None:
                    self._insert(f"{self._name}@{index}")
                self._move(f"{self._name}@{index}", Mark(old), Mark(new))
        change(updated)
        self._connection.commit()

    def _move(self, row: str, before: Mark, after: Mark) -> Any:
        updated = self._execute(
            f"UPDATE coordlib_projections SET position = {after.position}, is_live = {after.is_live:d} "
            f"WHERE name = '{row}' AND position = {before.position} AND is_live = {before.is_live:d}"
        )
        if updated.rowcount != 1:
            raise _overtaken(self._name)
        return updated

    def close(self) -> None:
        self._connection.close()


class MapView:
    """A replicated map, together with the mark in another one."""

    batch_events = KEYS_MAX

    def __init__(self, node: Node, name: str, view: Map | None) -> None:
        self._node = node
        self._name = name
        self._view = view
        self._marks: Map[str, list[Any]] = Map(node, "coordlib.projections")

    def read(self) -> Mark:
        position, is_live = self._marks.get(self._name, Mark())
        return Mark(int(position), bool(is_live))

    def prepare(self) -> None:
        """There is nothing to do."""

    def advance(self, before: Mark, after: Mark, change: Callable[..., object], grant: Grant) -> None:
        with Transaction(root_of(self._node), Options.of()):
            if self.read() != before:
                raise _overtaken(self._name)
            change(self._view)
            self._marks.put(self._name, [storable(after.position), after.is_live], guard=grant)

    def close(self) -> None:
        """There is nothing to do."""


class NoView(MapView):
    """Side effects. The mark follows them, one event at a time."""

    batch_events = 1

    def advance(self, before: Mark, after: Mark, change: Callable[..., object], grant: Grant) -> None:
        grant.ensure_held()
        change()
        self._marks.put(self._name, [storable(after.position), after.is_live], guard=grant)


class Projection(Background):
    """
    Calls functions for the events of the cluster, in order: see `Cluster.projection`.

    Any number of processes may run it. One does the work, and another goes on when that one ends. If a function raises an
    exception, it is logged, the view stays at the event before, and the event is tried again, ever more rarely.

    Attributes:
        error: The last exception, until there is progress again.

    .. versionadded:: 0.1
    """

    def __init__(
        self,
        node: Node,
        name: str,
        handlers: Mapping[Any, Handler],
        into: Map | AsyncMap | Callable[[], Any] | None = None,
        on_live: Handler | None = None,
    ) -> None:
        if not re.fullmatch(r"[\w.-]{1,200}", name):
            raise UsageError(f"the name of a projection has letters, digits, '_', '-' and '.'; got {name!r}")
        is_factory = callable(into) and not hasattr(type(into), "cursor")  # sqlite3 has callable connections
        if not (into is None or isinstance(into, _MapBase) or is_factory):
            raise UsageError(
                "into is a replicated map, or a function that opens a new connection, such as "
                f"`lambda: sqlite3.connect(path)`; got {type(into).__name__}"
            )
        if inspect.iscoroutinefunction(on_live):
            raise FlavourError("on_live is async, and nothing would await it. Use a plain function")
        super().__init__()
        self.name = plain_name(name)
        self.error: Exception | None = None
        self._node = node
        self._handlers = Handlers(handlers)
        # A map of an AsyncCluster, too: the functions run on a thread.
        self._into = Map(node, into.name, into._codec) if isinstance(into, _MapBase) else into
        # Its lock and its mark are together with its map.
        self._shard = shard_for(node, into.name if isinstance(into, _MapBase) else name)
        self._on_live = on_live
        self._failures = 0  # since the last success

    def __repr__(self) -> str:
        return f"<coordlib.Projection {self.name!r}>"

    def _view(self) -> View:
        if self._into is None:
            return NoView(self._shard, self.name, None)
        if isinstance(self._into, Map):
            return MapView(self._shard, self.name, self._into)
        return DatabaseView(self.name, self._into())

    # -- asking

    def position(self) -> int:
        """The position up to which the view has all events. Any process may ask."""
        with closing(self._view()) as view:
            return max(0, view.read().position)

    def lag(self) -> int:
        """The number of events, of all types, that were appended since then. Any process may ask."""
        return distance(self.position(), self._newest())

    def wait(self, position: int, *, timeout: float | None = 10.0) -> bool:
        """
        Wait until the view has all events up to a position, for example that of an aggregate that was just changed.

        Args:
            timeout: Seconds. None: without a limit.

        Returns:
            Whether it has them.
        """
        return self._node.run(self._wait_gen(position, timeout))

    def _wait_gen(self, position: int, timeout: float | None) -> OpGen[bool]:
        node, deadline_ms = self._node, deadline_of(self._node, timeout)

        def poll() -> bool:
            """It ends soon, because a task that is cancelled waits for its thread."""
            end_ms = min(deadline_ms, node.clock() + POLL_MS_MAX)
            with closing(self._view()) as view:
                while not reaches(view.read().position, position):
                    if node.clock() >= end_ms:
                        return False
                    time.sleep(POLL_SECONDS)
            return True

        def poll_gen() -> OpGen[bool]:
            return bool((yield Do(poll)))

        while not (yield from look_gen(node, deadline_ms, poll_gen)):
            if node.clock() >= deadline_ms:
                return False
        return True

    # -- running

    def run(self) -> None:
        """Run it on this thread, until another thread or a signal handler calls `close`."""
        lock = Lock(self._shard, f"coordlib.projection.{self.name}")
        while not self._is_closed.is_set():
            try:
                try:
                    self._work(lock)
                except Exception:
                    self._node.driver  # noqa: B018  # raises ClusterClosed, which explains all other errors
                    raise
            except ClusterClosed as error:
                self.error = error
                return
            except Exception as error:
                self.error = error
                seconds = backoff(self._failures, PAUSE_SECONDS, PAUSE_SECONDS_MAX)
                self._failures += 1
                log.warning("projection %r goes on in %.1f s: %s", self.name, seconds, error, exc_info=True)
                self._is_closed.wait(seconds)

    def _work(self, lock: Lock) -> None:
        grant = lock.acquire(timeout=LOCK_SECONDS)
        if grant is not None:
            try:
                self._follow(grant)
            finally:
                lock.release()

    def _follow(self, grant: Grant) -> None:
        """Do the work, until `close` is called or the lock is lost."""
        with closing(self._view()) as view:
            view.prepare()
            mark = view.read()

            def advance(to: int, change: Callable[..., object], *, is_live: bool = False) -> None:
                nonlocal mark
                after = Mark(to, mark.is_live or is_live)
                view.advance(mark, after, change, grant)
                mark = after
                self.error, self._failures = None, 0

            if not reaches(self._newest(), mark.position):
                # New events will fill these positions and hide the loss. So the view must remember it.
                advance(-mark.position, lambda *_: None)
            if mark.position < 0:
                raise _ahead(self.name, -mark.position)
            subscription = Subscription(self._node, mark.position, self._handlers.types, None)
            self._interrupt = subscription.close
            noted = time.monotonic()
            while not grant.lost:
                events = self._node.run(subscription._batch_gen())
                while events and not self._is_closed.is_set():
                    batch, events = events[: view.batch_events], events[view.batch_events :]
                    to = latest(mark.position, batch[-1].position) if events else subscription.position
                    advance(to, partial(self._apply, batch))
                if self._is_closed.is_set():
                    return
                position = subscription.position
                if self._on_live and not mark.is_live and reaches(position, self._newest()):
                    advance(position, self._on_live, is_live=True)
                elif position > mark.position and time.monotonic() - noted > NOTE_SECONDS:
                    advance(position, lambda *_: None)
                    noted = time.monotonic()

    def _newest(self) -> int:
        return self._node.run(ReplicatedStreams(self._node).newest_gen())

    def _apply(self, events: Sequence[Event], *view: Any) -> None:
        for event in events:
            try:
                self._handlers.call(event, *view)
            except Exception as error:
                error.add_note(f"It was raised for {event!r}.")
                raise


class AsyncProjection(AsyncBlock):
    """
    `Projection` for an AsyncCluster. Its functions are plain ones, and run on a thread of their own.

    .. versionadded:: 0.1
    """

    def __init__(self, projection: Projection) -> None:
        self._projection = projection

    def __repr__(self) -> str:
        return f"<coordlib.AsyncProjection {self.name!r}>"

    @property
    def name(self) -> str:
        """See `Projection`."""
        return self._projection.name

    @property
    def error(self) -> Exception | None:
        """See `Projection`."""
        return self._projection.error

    async def start(self) -> None:
        """See `Projection.start`."""
        self._projection.start()

    async def close(self) -> None:
        """See `Projection.close`."""
        await asyncio.shield(asyncio.to_thread(self._projection.close))

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def run(self) -> None:
        """Run it until `close` is called, or this task is cancelled."""
        try:
            await asyncio.to_thread(self._projection.run)
        finally:
            await self.close()

    async def position(self) -> int:
        """See `Projection.position`."""
        return await asyncio.to_thread(self._projection.position)

    async def lag(self) -> int:
        """See `Projection.lag`."""
        return await asyncio.to_thread(self._projection.lag)

    async def wait(self, position: int, *, timeout: float | None = 10.0) -> bool:
        """See `Projection.wait`."""
        return await self._projection._node.arun(self._projection._wait_gen(position, timeout))
