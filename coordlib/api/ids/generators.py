"""
Id generators that mint unique ids locally, without asking the cluster for each one.

An id consists of a time, a worker number and a sequence number, and the generator's *layout* (see `coordlib.ids`) says
how many bits each has. A generator has two parts. Its `Minter` produces the ids. Its `WindowKeeper` obtains from the
cluster a worker number, and a window for it.
"""

from __future__ import annotations

import dataclasses
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Self, TypeVar, cast

from coordlib.api.base import Node, ask_gen
from coordlib.api.ids.windows import WINDOW_MS_MAX, HeldLeases, WindowKeeper, layout_of, replicated_fields
from coordlib.config.model import milliseconds
from coordlib.databases.django.migrations import deconstruct_default
from coordlib.errors import (
    Overloaded,
    UsageError,
)
from coordlib.ids.inspecting import IdInfo, inspect
from coordlib.ids.layout import DEFAULT, Layout
from coordlib.ids.minter import NeedsWait, NeedsWindow
from coordlib.machine.id_replies import GeneratorReport
from coordlib.machine.id_workers import merge_ranges
from coordlib.machine.ids import IdWindows
from coordlib.operations.request import OpGen, Pause
from coordlib.system import nanosecond_clock
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncIds", "Generators", "Ids"]


class _IdsBase:
    """The properties and operations that `Ids` and `AsyncIds` have in common."""

    def __init__(self, node: Node, keeper: WindowKeeper) -> None:
        self._node = node
        self._keeper = keeper
        self._minter = keeper.minter
        self.name = keeper.name
        self.layout = keeper.layout

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}, worker {self.worker}>"

    @property
    def worker(self) -> int | None:
        """The worker number that this process currently uses, or None before the first id is minted."""
        return self._minter.info().worker

    @property
    def window_ends(self) -> datetime | None:
        """The time (UTC) until which ids can be minted without contacting the cluster, or None before the first id."""
        until_unit = self._minter.info().until_unit
        return self.layout.start_of(until_unit) if until_unit else None

    @property
    def counters(self) -> dict[str, int]:
        """
        Statistics about this generator in this process. Existing keys are stable, but new ones may be added.

        `leases` and `renewals` count the windows that were granted and extended. `borrowed` counts the time units that
        were used early because demand exceeded the layout's rate. `regressions` counts how often the clock stepped
        back, and `waits` how often minting had to wait for the clock.
        """
        info = self._minter.info()
        return {
            "leases": self._keeper.lease_count,
            "renewals": self._keeper.renewal_count,
            "borrowed": info.borrowed,
            "regressions": info.regressions,
            "waits": info.waits,
        }

    # -- minting

    def _mint_gen(self) -> OpGen[int]:
        numbers = yield from self._mint_many_gen(1)
        return numbers[0]

    def _mint_many_gen(self, count: int) -> OpGen[Sequence[int]]:
        deadline_ms = self._node.clock() + self._node.request_timeout_ms
        while True:
            try:
                return self._minter.mint_many(count)
            except (NeedsWindow, NeedsWait) as need:
                wanted = need
            yield from self._wait_until_mintable_gen(wanted, deadline_ms)

    def _wait_until_mintable_gen(self, need: NeedsWindow | NeedsWait, deadline_ms: int) -> OpGen[None]:
        """Wait until ids can be minted again, either for a new time window or for the clock, as `need` specifies."""
        if isinstance(need, NeedsWindow):
            yield from self._keeper.wait_for_window_gen(deadline_ms)
            return
        left_seconds = (deadline_ms - self._node.clock()) / 1000
        if left_seconds > 0:
            yield Pause(min(need.seconds, left_seconds))
        if need.seconds > left_seconds:
            # This also happens if the clock has stepped back by more than the request timeout.
            raise Overloaded(
                f"ids {self.name!r} are requested faster than the layout {self.layout.name!r} allows; no "
                "id was minted. Mint more slowly, or spread the load over several processes"
            )

    # -- taking over from another system's generator

    def _exclude_gen(self, up_to: int | None, workers: Iterable[int]) -> OpGen[None]:
        """Tell the cluster never to grant these workers, or a window that could repeat an id up to `up_to`."""
        layout = self.layout
        if up_to is not None and (type(up_to) is not int or not 0 <= up_to < 1 << 63):
            raise UsageError(f"up_to must be an int from 0 to 2**63 - 1, or None; got {up_to!r}")
        if not isinstance(workers, Iterable):
            raise UsageError(f"workers must be a collection of worker numbers, such as range(32); got {workers!r}")
        ranges = []
        for worker in workers:
            if type(worker) is not int or not 0 <= worker < layout.workers:
                raise UsageError(
                    f"the layout {layout.name!r} has the workers 0 to {layout.workers - 1}; got {worker!r}"
                )
            ranges.append((worker, worker + 1))
        first_allowed_unit = 0
        if up_to is not None:
            last_excluded_unit = up_to >> (layout.sequence_bits + layout.worker_bits)
            first_allowed_unit = last_excluded_unit + 1
        body = IdWindows.exclude.encode(
            self._keeper.encoded_name, replicated_fields(layout), first_allowed_unit, merge_ranges(ranges)
        )
        yield from ask_gen(self._node, RequestKind.COMMAND, body)

    # -- inspection

    def _inspect_gen(self, number: int) -> OpGen[IdInfo]:
        fields = yield from ask_gen(self._node, RequestKind.QUERY, IdWindows.info.encode(self._keeper.encoded_name))
        stored = GeneratorReport.from_fields(fields).layout
        layout = self.layout
        if stored is not None and stored != replicated_fields(layout):
            layout = layout_of(stored)
        info = inspect(number, layout)
        unit, _sequence, worker = layout.decompose(number)
        body = IdWindows.owner.encode(self._keeper.encoded_name, worker, unit)
        (owner,) = yield from ask_gen(self._node, RequestKind.QUERY, body)
        return dataclasses.replace(info, node=owner)


class Ids(_IdsBase):
    """
    A thread-safe generator of positive 64-bit ids, which are unique across the cluster's names with one layout.

    Get a generator from `Cluster.ids`::

        order_ids = cluster.ids("orders")
        order_id = order_ids.mint()
        batch = order_ids.mint_many(100)

    Within a process, ids are strictly increasing: if one call returns before another starts, its ids are smaller. Ids
    from different processes are roughly ordered by time. The generator is also an infinite iterator, so `next(ids)`
    works.

    Minting is a local operation that takes a fraction of a microsecond. Only the first call waits for the cluster to
    grant a time window, which is then extended in the background as long as ids are being minted. If the cluster loses
    its quorum, minting continues until the window expires. The window is 10 seconds long at first, and grows to
    `window` seconds after a few minutes of use. If it expires while the generator is idle, the next call waits for a
    new window, usually with a different worker number.

    Each generator name gets its own worker number until an eighth of the layout's worker numbers are in use. From then
    on, a process's generators share the numbers that the process already has, and so also share the rate at which the
    layout can mint ids. A forked child obtains its own worker number.

    If no number is free, a process gets one that is in use only under other names, and moves to a free one when it can.
    Until then, generators with different names can mint the same id. An id is never repeated under the same name.

    Timestamps start from the cluster's date and advance with this process's monotonic clock, so a jump of the wall
    clock does not affect them.
    """

    def __init__(self, node: Node, name: str, layout: Layout, window_ms: int, leases: HeldLeases) -> None:
        keeper = WindowKeeper(
            node,
            name,
            layout,
            window_ms,
            leases,
            clock_ns=nanosecond_clock(),
            fast_clock_ns=time.monotonic_ns,
            run_in_background=node.run_in_background,
            on_exhausted=self._block_until_mintable,
        )
        super().__init__(node, keeper)
        self._threads_in_mint_many: dict[int, bool] = {}  # used as a set of thread identifiers
        # Bind the minter's method directly, because a wrapper would add 20% to each call.
        self.mint = self._minter.mint  # type: ignore[method-assign]
        # Django calls `deconstruct` to write a field's default into a migration.
        vars(self.mint)["deconstruct"] = partial(deconstruct_default, self.name, layout)

    def _block_until_mintable(self, need: NeedsWindow | NeedsWait) -> None:
        """Wait for a window or for the clock on this thread. The minter calls this instead of raising `need`."""
        if threading.get_ident() in self._threads_in_mint_many:
            raise need  # mint_many() does its own waiting, with one deadline for the whole call
        deadline_ms = self._node.clock() + self._node.request_timeout_ms
        self._node.run(self._wait_until_mintable_gen(need, deadline_ms), "ids.await", self.name)

    def mint(self) -> int:
        """
        Return a new id.

        This method can be used as the default of a Django field or a SQLAlchemy column. If it raises, no id was minted.

        Raises:
            IdLeaseExpired: The window has expired, and no new one was granted within the cluster's `request_timeout`.
            QuotaExceeded: All worker numbers of the layout are in use. The message says when the next one becomes free.
            ConditionFailed: This name is registered in the cluster with a different layout.
            IdOverflow: The layout has run out of time bits.
            Overloaded: The threads of this process requested ids faster than the layout allows.
            ClusterClosed: The cluster was closed.
            UsageError: The call came from a signal handler or finaliser that interrupted another call on this
                generator, or on one that has the same worker number.
        """
        return self._minter.mint()

    def mint_many(self, count: int) -> Sequence[int]:
        """
        Return `count` new ids in ascending order, at little more than the cost of minting one.

        Either all of the ids are minted or none are. The result is a `range` if the layout has the worker in its lowest
        bits, as the default layout does, and an equally compact sequence otherwise.

        Raises:
            UsageError: `count` is negative, or exceeds the number of ids that the layout provides per second.
            CoordError: As for `mint`.
        """
        self._threads_in_mint_many[threading.get_ident()] = True
        try:
            return self._minter.mint_many(count)
        except NeedsWindow, NeedsWait:
            return self._node.run(self._mint_many_gen(count), "ids.mint_many", self.name)
        finally:
            self._threads_in_mint_many.pop(threading.get_ident(), None)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> int:
        return self.mint()

    def exclude(self, *, up_to: int | None = None, workers: Iterable[int] = ()) -> None:
        """
        Prevent every process from minting the ids of another generator under this name.

        Call this once, before any process mints an id. The cluster stores the exclusion permanently, together with the
        layout. Further calls can only exclude more, so it is safe to repeat one. See docs/guide/ids.md.

        Args:
            up_to: The highest existing id, or None if there is none. All new ids will be greater. If it is ahead of the
                clock, ids from different processes are not ordered by time until the clock has caught up.
            workers: The worker numbers of a generator that is still running, including any data centre bits. Its
                layout must have the worker number in the same bits as this one. For Twitter's layout, a number is
                `32 * datacenter + worker`, and for Discord's `32 * worker + process`. For Instagram's it is the shard,
                and for Sonyflake's the machine id.

        Raises:
            UsageError: An argument is invalid, no worker would be left, or the timestamp of `up_to` in this layout is
                more than a day ahead of the cluster's date.
            IdOverflow: The layout has no room above `up_to`.
            ConditionFailed: The name has a different layout, or a process is already minting ids that would be
                excluded. The message names that process.
            NoQuorum: The cluster could not be reached.
            CommitTimeout, LeadershipLost: The outcome is unknown, so repeat the call. After the other errors, nothing
                has changed.
        """
        self._node.run(self._exclude_gen(up_to, workers), "ids.exclude", self.name)

    def inspect(self, number: int) -> IdInfo:
        """
        Return the time, worker and sequence number of an id from this generator, and the process that minted it.

        The id is decoded with the layout that the name's first use has fixed, or with this object's if there was none.
        The result's `node` is the name of the client that held the worker number at that time. The cluster only
        remembers the last 8 windows of each worker, so `node` is None for older ids.

        Raises:
            UsageError: `number` is not a valid id in that layout.
            NoQuorum: The cluster could not be reached.
        """
        return self._node.run(self._inspect_gen(number), "ids.inspect", self.name)


class AsyncIds(_IdsBase):
    """
    The asyncio version of `Ids`.

    Get a generator from `AsyncCluster.ids`::

        order_id = await cluster.ids("orders").mint()

    Minting never blocks the event loop, and only suspends the task when it has to wait for a window or for the clock.
    The generator is also an infinite asynchronous iterator, so `async for number in ids` works.
    """

    def __init__(self, node: Node, name: str, layout: Layout, window_ms: int, leases: HeldLeases) -> None:
        keeper = WindowKeeper(
            node,
            name,
            layout,
            window_ms,
            leases,
            clock_ns=nanosecond_clock(),
            fast_clock_ns=time.monotonic_ns,
            run_in_background=node.run_in_background,
        )
        super().__init__(node, keeper)

    async def mint(self) -> int:
        """
        Return a new id, like `Ids.mint`.

        Cancelling this call does not affect other tasks that are waiting for ids.
        """
        try:
            return self._minter.mint()
        except NeedsWindow, NeedsWait:
            return await self._node.arun(self._mint_gen(), "ids.mint", self.name)

    async def mint_many(self, count: int) -> Sequence[int]:
        """Return `count` new ids in ascending order. See `Ids.mint_many`."""
        try:
            return self._minter.mint_many(count)
        except NeedsWindow, NeedsWait:
            return await self._node.arun(self._mint_many_gen(count), "ids.mint_many", self.name)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> int:
        return await self.mint()

    async def exclude(self, *, up_to: int | None = None, workers: Iterable[int] = ()) -> None:
        """Prevent every process from minting the ids of another generator under this name. See `Ids.exclude`."""
        await self._node.arun(self._exclude_gen(up_to, workers), "ids.exclude", self.name)

    async def inspect(self, number: int) -> IdInfo:
        """Return the parts of an id and the process that minted it. See `Ids.inspect`."""
        return await self._node.arun(self._inspect_gen(number), "ids.inspect", self.name)


AnyIds = TypeVar("AnyIds", Ids, AsyncIds)


class Generators:
    """
    The id generators of a cluster object, cached by name so that all users of a name share one worker number.

    This is a `PersistentComponent`: the generators survive forks and `close()`, because the application keeps them.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._generators: dict[str, Any] = {}  # either all Ids or all AsyncIds
        self._leases = HeldLeases()
        self._is_closed = False

    def get(self, kind: type[AnyIds], name: str, layout: Layout | None, window: float) -> AnyIds:
        """
        Return the generator called `name`, creating it on first use.

        Raises:
            UsageError: The name is already in use with a different layout.
            ConfigError: `window` is not between 0.1 and 600 seconds.
        """
        window_ms = milliseconds(window, "window", low=100, high=WINDOW_MS_MAX)
        if layout is not None and not isinstance(layout, Layout):
            raise UsageError(f"layout must be a coordlib.ids.Layout; got {layout!r}")
        ids = self._generators.get(name) if isinstance(name, str) else None  # the constructor rejects other names
        if ids is None:
            created = kind(self._node, name, layout or DEFAULT, window_ms, self._leases)
            ids = self._generators.setdefault(name, created)  # another thread may have been faster
            if self._is_closed:
                ids._keeper.revoke()
        if layout is not None and ids.layout != layout:
            raise UsageError(
                f"ids {name!r} are already in use in this process with the layout {ids.layout}, not "
                f"{layout}: use another name"
            )
        return cast(AnyIds, ids)

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Stop all id generators, and release their worker numbers instead of leaving them to expire."""
        self._is_closed = True
        generators = list(self._generators.values())
        # Stop all generators before waiting for the cluster on behalf of any of them.
        for ids in generators:
            ids._keeper.revoke()
        deadline_ms = self._node.clock() + round(timeout_seconds * 1000)
        for ids in generators:
            run(ids._keeper.return_lease_gen(deadline_ms))

    def restart(self) -> None:
        self._is_closed = False
        for ids in list(self._generators.values()):
            ids._keeper.restart()
