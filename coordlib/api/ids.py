"""Ids, minted by this process. The cluster grants it a worker number, and windows of time to use it.

A generator has one `Minter`, shared by all threads or tasks of this process, and one *lease*: a worker number and a
window of id time. The window is extended while ids are minted. Minting does not ask the cluster, and waits only if the
window has ended.

::

    NONE ──first mint: LEASE──▶ HELD ──a quarter of the window passed, and an id is minted: RENEW──▶ HELD
      ▲                           │
      └──the window lapsed, or another process has the lease: another worker──┘       close(): RETURN

Each generator has at most one request for a window at a time, in the background. All callers that need a window wait
for it together, each until its own deadline.

Elsewhere: the format of ids (`coordlib.ids`), and the grants of windows (`machine.ids`).
"""

from __future__ import annotations

import dataclasses
import logging
import threading
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple, Self, TypeVar, cast

from coordlib.api.core.base import Node, ask_gen
from coordlib.api.core.codec import encode_name
from coordlib.config import milliseconds, plain_name
from coordlib.errors import (
    CoordError,
    IdLeaseExpired,
    LeadershipLost,
    NoQuorum,
    NotHolder,
    Overloaded,
    SessionExpired,
    UsageError,
)
from coordlib.ids.inspecting import IdInfo, inspect
from coordlib.ids.layout import DEFAULT, Layout
from coordlib.ids.minter import Minter, NeedsWait, NeedsWindow
from coordlib.machine import commands
from coordlib.machine.ids import IdWindows
from coordlib.ops.request import FOREVER_MS, Join, OpGen, Pause, Request, wake_all
from coordlib.system import nanosecond_clock
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncIds", "Generators", "Ids", "deconstruct_default"]

log = logging.getLogger("coordlib")

FIRST_WINDOW_MS: Final = 10_000
"""Short, because a killed process blocks its worker number for so long."""

WINDOW_MS_MAX: Final = 600_000
"""Replicated as `ids_window_ms_max`: a restore from a backup skips so much time."""

AHEAD_MS: Final = 1000
"""How far ids may run ahead of the clock before minting waits."""

WINDOW_UNITS_MIN: Final = 8
"""The shortest window, in units. With fewer, a layout with long units would renew it for each id."""

RETRY_MS: Final = 1000
"""How soon to ask again after a refused renewal, while ids are minted."""

_ASKING: Final = "asking"


class _Lease(NamedTuple):
    """The latest grant of the cluster."""

    worker: int
    number: int
    from_unit: int
    until_unit: int


class _IdsBase:
    """
    What `Ids` and `AsyncIds` share.

    Args:
        clock_ns, fast_clock_ns: Of this process; see `Minter`.
        begin: Runs an operation in the background; raises if the node is closed.
        on_exhausted: See `Minter`.
    """

    def __init__(
        self,
        node: Node,
        name: str,
        layout: Layout,
        window_ms: int,
        *,
        clock_ns: Callable[[], int],
        fast_clock_ns: Callable[[], int] | None = None,
        begin: Callable[[OpGen[None]], None],
        on_exhausted: Callable[[NeedsWindow | NeedsWait], None] | None = None,
    ) -> None:
        self._node = node
        self.name = plain_name(name)
        self.layout = layout
        self._generator_name = encode_name(name, "generator of ids")
        shortest_ms = WINDOW_UNITS_MIN * layout.unit_ms
        self._first_window_ms = max(shortest_ms, min(FIRST_WINDOW_MS, window_ms))
        self._window_ms_max = max(shortest_ms, window_ms)
        self._window_ms = self._first_window_ms
        self._begin = begin
        self._minter = Minter(
            layout,
            clock_ns=clock_ns,
            fast_clock_ns=fast_clock_ns,
            max_ahead_ms=max(AHEAD_MS, layout.unit_ms),
            on_exhausted=on_exhausted,
            on_renewal_due=self._renewal_due,
            on_forked=self._begin_without_lease,
        )
        # No window of this process has reached beyond this unit.
        self._reached_unit = 0
        self._is_revoked = False
        self._begin_without_lease()
        self._leases = self._renewals = 0

    def _begin_without_lease(self) -> None:
        """At first, and in a forked child, since the lease is its parent's."""
        self._lease: _Lease | None = None
        # Each use is one step for the interpreter. So there is no lock, which a signal handler could find taken.
        self._asking: dict[str, object] = {}
        self._waiting: dict[Request, bool] = {}

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self.name!r}, worker {self.worker}>"

    @property
    def worker(self) -> int | None:
        """The current worker number of this process's ids; None before the first id."""
        return self._minter.info().worker

    @property
    def window_ends(self) -> datetime | None:
        """Until when ids can be minted without asking the cluster (UTC, by the ids' own time); None before the first."""
        info = self._minter.info()
        return None if info.worker is None else self.layout.start_of(info.until_unit)

    @property
    def counters(self) -> dict[str, int]:
        """
        Counts of this process. Keys are stable, more may come.

        `leases` taken and `renewals`; units `borrowed` because more ids were asked for than their time has;
        `regressions` of the clock; how often a mint had to wait for its time (`waits`).
        """
        info = self._minter.info()
        return {
            "leases": self._leases,
            "renewals": self._renewals,
            "borrowed": info.borrowed,
            "regressions": info.regressions,
            "waits": info.waits,
        }

    # -- minting

    def _mint_gen(self) -> OpGen[int]:
        return (yield from self._mint_many_gen(1))[0]

    def _mint_many_gen(self, count: int) -> OpGen[Sequence[int]]:
        deadline = self._node.clock() + self._node.request_timeout_ms
        while True:
            try:
                return self._minter.mint_many(count)
            except (NeedsWindow, NeedsWait) as need:
                wanted = need
            yield from self._await_gen(wanted, deadline)

    def _await_gen(self, need: NeedsWindow | NeedsWait, deadline: int) -> OpGen[None]:
        """Wait until the minter can mint again."""
        if isinstance(need, NeedsWindow):
            yield from self._await_window_gen(deadline)
        else:
            left_seconds = (deadline - self._node.clock()) / 1000
            if left_seconds > 0:
                yield Pause(min(need.seconds, left_seconds))
            if need.seconds <= left_seconds:
                return
            # Or the clock has gone back by more than the request timeout.
            raise Overloaded(
                f"ids {self.name!r}: more are minted than the layout {self.layout.name!r} has time for; no id was "
                "minted. Mint less, or under several names"
            )

    def _await_window_gen(self, deadline: int) -> OpGen[None]:
        """Wait until the request for a window is granted or refused."""
        wait = Join(self._join, deadline)
        try:
            yield wait
        except NoQuorum as silence:
            problem = "has no window yet" if self._lease is None else "has used up its window"
            raise IdLeaseExpired(
                f"this process {problem} for ids {self.name!r}, and the cluster granted none within "
                f"{self._node.request_timeout_ms / 1000:g} s; no id was minted. Look at `coordlib status`",
                name=self.name,
            ) from silence
        finally:
            self._waiting.pop(wait, None)

    def _join(self, wait: Request) -> None:
        # Add first: a request that is on its way wakes `wait`, or has ended already and is made again.
        self._waiting[wait] = True
        self._ask()

    # -- the lease

    def _renewal_due(self) -> None:
        try:
            self._ask()
        except CoordError:
            pass  # the cluster was just closed: this id is still good, and the next call raises

    def _ask(self) -> None:
        """Begin a request for a window, unless one is under way. Does not block."""
        mine = object()
        if self._asking.setdefault(_ASKING, mine) is not mine:
            return
        try:
            self._begin(self._window_gen())
        except BaseException:
            # Ctrl-C, or the node is closed. If the request was sent, a second one does no harm.
            self._asking.pop(_ASKING, None)
            raise

    def _window_gen(self) -> OpGen[None]:
        """Ask for a window until it is granted or refused, then wake all that wait for it."""
        error: CoordError | None = None
        try:
            yield from self._extend_or_lease_gen()
        except CoordError as refusal:
            error = refusal
            # Minting goes on until the old window ends. A later id tries again.
            self._minter.retry_renewal(RETRY_MS)
            if not self._is_revoked:
                # Callers that wait get the error. A warning for each could be thousands of lines in a second.
                log.log(
                    logging.DEBUG if self._waiting else logging.WARNING,
                    "ids %r: no new window: %s",
                    self.name,
                    refusal,
                    extra={"event": "ids.refused", "generator": self.name, "code": refusal.code},
                )
        except BaseException:
            self._asking.pop(_ASKING, None)
            raise
        self._asking.pop(_ASKING, None)
        self._wake(error)

    def _wake(self, error: CoordError | None) -> None:
        """Let all waiting callers try again, or fail."""
        ended = [wait for wait in list(self._waiting) if self._waiting.pop(wait, False)]
        for wait in ended:
            wait.reply, wait.error = (b"", None) if error is None else (None, error)
        wake_all(ended)

    def _extend_or_lease_gen(self) -> OpGen[None]:
        while True:
            lease = self._lease
            try:
                if lease is None:
                    yield from self._lease_gen()
                else:
                    yield from self._renew_gen(lease, min(2 * self._window_ms, self._window_ms_max))
                return
            except NotHolder:
                self._lease = None
            except (SessionExpired, LeadershipLost):
                # Leases outlive sessions. If the answer with a new lease was lost, its first window is lost, too.
                pass

    def _lease_gen(self) -> OpGen[None]:
        layout = self.layout
        fields = (
            layout.time_bits,
            layout.sequence_bits,
            layout.worker_bits,
            layout.unit_ms,
            layout.epoch,
            int(layout.worker_is_lowest),
        )
        window_ms = self._first_window_ms
        body = IdWindows.lease.encode(self._generator_name, fields, window_ms)
        reply = yield Request(RequestKind.COMMAND, body, FOREVER_MS)
        worker, number, from_unit, until_unit, now_unit, _ = commands.decode_reply(reply)
        from_unit = max(1, from_unit)  # no id is 0
        if from_unit >= until_unit:
            raise IdLeaseExpired(
                f"the time of ids {self.name!r} begins now, at their epoch; no id was minted. Ask again",
                name=self.name,
            )
        lease = _Lease(worker, number, from_unit, until_unit)
        if self._is_revoked:
            yield from self._give_back_gen(lease, from_unit, FOREVER_MS)
            return
        if now_unit == 0:
            # Minting stops after the longest window, unless the clocks reach the epoch. Warn in time.
            log.warning(
                "ids %r: the time of the cluster is before their epoch, %s, which its clocks must reach within %d s: set "
                "the clocks, or use another name with an earlier epoch",
                self.name,
                layout.start_of(0),
                WINDOW_MS_MAX // 1000,
                extra={"event": "ids.before_epoch", "generator": self.name},
            )
        self._leases += 1
        self._window_ms = window_ms
        info = self._minter.info()
        # Id time never goes back, even if the date has.
        now_unit = max(now_unit, min(info.now_unit, info.until_unit))
        reached, self._reached_unit = self._reached_unit, max(self._reached_unit, until_unit)
        self._lease = lease
        self._minter.install(worker, from_unit, until_unit, now_unit)
        log.debug(
            "ids %r: worker %d",
            self.name,
            worker,
            extra={"event": "ids.leased", "generator": self.name, "worker": worker},
        )
        if until_unit <= reached:
            # The whole window is before ids that were already minted. Ask for a later end.
            yield from self._renew_gen(lease, window_ms, reached)

    def _renew_gen(self, lease: _Lease, window_ms: int, reached_unit: int | None = None) -> OpGen[None]:
        reached = lease.until_unit if reached_unit is None else reached_unit
        wanted_ms = window_ms
        for _ in range(2):
            id_unit = max(0, self._minter.info().now_unit)
            body = IdWindows.renew.encode(
                self._generator_name, lease.worker, lease.number, wanted_ms, id_unit
            )
            reply = yield Request(RequestKind.COMMAND, body, FOREVER_MS)
            until_unit, now_unit = commands.decode_reply(reply)
            self._renewals += 1
            self._window_ms = window_ms
            self._reached_unit = max(self._reached_unit, until_unit)
            self._lease = lease = lease._replace(until_unit=until_unit)
            self._minter.extend(until_unit, now_unit)
            if until_unit > reached or until_unit >= self.layout.units_max:
                return
            # The date is behind id time by a whole window, because it was corrected. Ask for no more than is needed:
            # a killed process blocks its worker number for so long.
            wanted_ms = min(window_ms + (reached - now_unit) * self.layout.unit_ms, WINDOW_MS_MAX)
        if now_unit == 0:
            raise IdLeaseExpired(
                f"the time of ids {self.name!r} begins at their epoch, {self.layout.start_of(0)}, which the cluster's time has "
                "not reached; no id was minted. Set the clocks, or use another name with an earlier epoch",
                name=self.name,
            )
        raise IdLeaseExpired(
            f"ids {self.name!r} of this process are ahead of the cluster's date by more than {WINDOW_MS_MAX} ms, the longest "
            "window; no id was minted. Wait, or start this process again",
            name=self.name,
        )

    # -- the end

    def _revoke(self) -> None:
        """Stop minting. Callers that wait for a window get an error."""
        self._is_revoked = True
        self._minter.revoke()
        self._wake(None)

    def _restart(self) -> None:
        self._is_revoked = False
        self._begin_without_lease()
        self._minter.restart()

    def _return_gen(self, deadline_ms: int) -> OpGen[None]:
        """After `_revoke`: return the rest of the window, so that another process can use the worker number."""
        lease, self._lease = self._lease, None
        if lease is not None:
            yield from self._give_back_gen(lease, self._minter.revoke(), deadline_ms)

    def _give_back_gen(self, lease: _Lease, used_until_unit: int, deadline_ms: int) -> OpGen[None]:
        body = IdWindows.return_.encode(self._generator_name, lease.worker, lease.number, used_until_unit)
        try:
            yield Request(RequestKind.COMMAND, body, deadline_ms)
        except CoordError as error:
            # The window expires, and frees the worker number.
            log.debug("ids %r: the rest of the window was not given back: %s", self.name, error)

    # -- reading

    def _inspect_gen(self, number: int) -> OpGen[IdInfo]:
        info = inspect(number, self.layout)
        unit, _, worker = self.layout.decompose(number)
        body = IdWindows.owner.encode(self._generator_name, worker, unit)
        (owner,) = yield from ask_gen(self._node, RequestKind.QUERY, body)
        return dataclasses.replace(info, node=owner)


def deconstruct_default(name: str, layout: Layout) -> tuple[str, tuple[str], dict[str, Any]]:
    """The call that Django writes into a migration for `default=ids.mint`. It asks the default's `deconstruct()`."""
    return (
        "coordlib.contrib.django.id_default",
        (name,),
        {} if layout == DEFAULT else dataclasses.asdict(layout),
    )


class Ids(_IdsBase):
    """
    A generator of ids: 64 bits, positive, unique in the cluster under this name, for threads. Thread-safe.

    Ids of one process rise strictly: if one call ends before another begins, its ids are smaller. Those of different
    processes are roughly in the order of time. An iterator without an end, too: `next(ids)`.

    Minting does not ask the cluster and takes a fraction of a microsecond. Only the first id waits for a window of
    time. After that, windows are extended in the background while ids are minted. Without a quorum, minting goes on
    until the window ends: 10 seconds at first, `window` after some minutes of minting. If nothing was minted for so
    long, the next id waits for a new window, mostly of another worker.

    .. versionadded:: 0.1
    """

    def __init__(self, node: Node, name: str, layout: Layout, window_ms: int) -> None:
        super().__init__(
            node,
            name,
            layout,
            window_ms,
            clock_ns=nanosecond_clock(),
            fast_clock_ns=time.monotonic_ns,
            begin=node.run_in_background,
            on_exhausted=self._wait_for,
        )
        self._in_blocks: dict[int, bool] = {}  # threads that are in mint_many()
        # Directly the minter's method: a method in between would take a fifth longer.
        self.mint = self.next = self._minter.mint  # type: ignore[method-assign]
        vars(self.mint)["deconstruct"] = partial(deconstruct_default, self.name, layout)

    def _wait_for(self, need: NeedsWindow | NeedsWait) -> None:
        if threading.get_ident() in self._in_blocks:
            raise need  # mint_many() waits itself, with one deadline for the whole block
        self._node.run(self._await_gen(need, self._node.clock() + self._node.request_timeout_ms))

    def mint(self) -> int:
        """
        A new id. This method can be the default of a Django field or of a SQLAlchemy column.

        Raises:
            IdLeaseExpired: The window has ended, and no other was granted within the cluster's `request_timeout`.
            QuotaExceeded: All workers of the layout are in use; the message says when the first becomes free.
            ConditionFailed: The cluster knows this name with another layout.
            IdOverflow: The layout's time is used up.
            Overloaded: More ids were asked for, by all threads, than the layout has time for.
            ClusterClosed: The cluster was closed.
            UsageError: Called by a signal handler or a finaliser that interrupted a mint of the same generator. After
                none of these errors was an id minted.
        """
        return self._minter.mint()

    def next(self) -> int:
        """The same as `mint`."""
        return self.mint()

    def mint_many(self, count: int) -> Sequence[int]:
        """
        So many new ids at once, in order: all or none. Costs little more than one id.

        A `range` where the layout's worker is lowest, as in the default one; else a sequence that is as cheap to
        hold. At most what the layout has in a second.

        Raises:
            UsageError: `count` is negative, or more than that.
            CoordError: As for `mint`.
        """
        self._in_blocks[threading.get_ident()] = True
        try:
            return self._minter.mint_many(count)
        except (NeedsWindow, NeedsWait):
            return self._node.run(self._mint_many_gen(count))
        finally:
            self._in_blocks.pop(threading.get_ident(), None)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> int:
        return self.mint()

    def inspect(self, number: int) -> IdInfo:
        """
        The time, worker and sequence of an id of this generator, and the process that minted it.

        `node` is the name of the client that had the worker then. It is None if the cluster does not know any
        more: it remembers the last 8 windows of each worker.

        Raises:
            UsageError: It is no id of this layout.
            NoQuorum: The cluster could not be asked.
        """
        return self._node.run(self._inspect_gen(number))


class AsyncIds(_IdsBase):
    """
    `Ids` for tasks: nothing blocks the event loop, and an id that needs no new window is there without suspending.

    An iterator without an end, too: `async for number in ids`.

    .. versionadded:: 0.1
    """

    def __init__(self, node: Node, name: str, layout: Layout, window_ms: int) -> None:
        super().__init__(
            node,
            name,
            layout,
            window_ms,
            clock_ns=nanosecond_clock(),
            fast_clock_ns=time.monotonic_ns,
            begin=node.run_in_background,
        )

    async def mint(self) -> int:
        """See `Ids.mint`. A task that is cancelled while it waits takes no window from others who wait."""
        try:
            return self._minter.mint()
        except (NeedsWindow, NeedsWait):
            return await self._node.arun(self._mint_gen())

    async def next(self) -> int:
        """The same as `mint`."""
        return await self.mint()

    async def mint_many(self, count: int) -> Sequence[int]:
        """See `Ids.mint_many`."""
        try:
            return self._minter.mint_many(count)
        except (NeedsWindow, NeedsWait):
            return await self._node.arun(self._mint_many_gen(count))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> int:
        return await self.mint()

    async def inspect(self, number: int) -> IdInfo:
        """See `Ids.inspect`."""
        return await self._node.arun(self._inspect_gen(number))


AnyIds = TypeVar("AnyIds", Ids, AsyncIds)


class Generators:
    """A `PersistentComponent` with the generators by name, so that all callers who use a name share one worker."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._generators: dict[str, Any] = {}  # all of them Ids, or all AsyncIds
        self._is_closed = False

    def get(self, handle: type[AnyIds], name: str, layout: Layout | None, window: float) -> AnyIds:
        """
        Raises:
            UsageError: The name is in use with another layout.
            ConfigError: The window is not 0.1 to 600 seconds long.
        """
        window_ms = milliseconds(window, "window", low=100, high=WINDOW_MS_MAX)
        if layout is not None and not isinstance(layout, Layout):
            raise UsageError(f"layout is a coordlib.ids.Layout; got {layout!r}")
        found = self._generators.get(name) if isinstance(name, str) else None
        if found is None:
            found = self._generators.setdefault(name, handle(self._node, name, layout or DEFAULT, window_ms))
            if self._is_closed:
                found._revoke()
        if layout is not None and found.layout != layout:
            raise UsageError(
                f"ids {name!r} of this cluster are in use here with the layout {found.layout}, not {layout}: take another "
                "name"
            )
        return cast(AnyIds, found)

    def close(self, run: Callable[[OpGen[Any]], Any], timeout_seconds: float) -> None:
        """Give all windows back, so that their workers are free at once. Otherwise they lapse by themselves."""
        self._is_closed = True
        generators = list(self._generators.values())
        for ids in generators:
            ids._revoke()
        deadline_ms = self._node.clock() + round(timeout_seconds * 1000)
        for ids in generators:
            run(ids._return_gen(deadline_ms))

    def restart(self) -> None:
        self._is_closed = False
        for ids in list(self._generators.values()):
            ids._restart()
