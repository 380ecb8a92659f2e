"""
Id generators that create (*mint*) unique ids locally, without asking the cluster for each one.

An id consists of a time, a *worker* number and a sequence number, and the generator's *layout* says how many bits each
has. The time is counted in *units*, whose length the layout sets, since the layout's *epoch*. Ids are unique because
the cluster gives each process a *lease*: a worker number, together with a *window*, which is the range of units in
which no other process may use that number. It is unrelated to the leases of `Cluster.lease`.

A generator has one lease and one `Minter`, which produces the ids for all threads or tasks of the process. This module
keeps the minter supplied with windows. It renews the lease in the background as long as ids are being minted, so
minting only has to wait for the cluster at the start, and when the window has expired.

::

    no lease ──the first mint sends `lease`──▶ leased ──a mint after a quarter of the window sends `renew`──▶ leased
       ▲                                         │
       └──`renew` finds that the lease has ended─┘      `close()` gives the rest of the window back with `return_`

Each generator has at most one window request in flight. That request has no deadline. All callers that need a window
wait for it, each until its own deadline.

Two clocks are involved. The *date* is the cluster's wall-clock time, from which windows are granted. *Id time* is the
time that the minter puts into ids, and advances with the local monotonic clock. The two normally agree. If the date is
set back, id time stays ahead of it, because the ids of a process must keep increasing.

The id format is defined in `coordlib.ids`, and windows are granted by `machine.ids`.
"""

from __future__ import annotations

import dataclasses
import logging
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple, Self, TypeVar, cast

from coordlib.api.base import Node, ask_gen, encode_name
from coordlib.config.model import milliseconds, plain_name
from coordlib.databases.django.migrations import deconstruct_default
from coordlib.errors import (
    ConditionFailed,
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
from coordlib.machine.id_replies import LeasedWindow
from coordlib.machine.id_workers import merge_ranges
from coordlib.machine.ids import IdWindows
from coordlib.operations.request import FOREVER_MS, Join, OpGen, Pause, Request, wake_all
from coordlib.system import nanosecond_clock
from coordlib.wire.messages import RequestKind

__all__ = ["AsyncIds", "Generators", "Ids"]

log = logging.getLogger("coordlib")

FIRST_WINDOW_MS: Final = 10_000
"""
The length of the first window of a lease. Each renewal doubles the length, up to the generator's `window` setting.

The first window is short because a killed process blocks its worker number until the window expires.
"""

WINDOW_MS_MAX: Final = 600_000
"""
The maximum length of a window.

The replicated state enforces the same limit, `ids_window_ms_max`. A restored backup does not know the windows that were
granted after it was taken, so the timestamps of new ids have to skip ahead by this amount.
"""

AHEAD_MS: Final = 1000
"""How far the timestamps in ids may run ahead of the clock before minting has to wait."""

WINDOW_UNITS_MIN: Final = 8
"""The shortest window, in time units. Without this minimum, a layout with long units would renew for every id."""

RETRY_MS: Final = 1000
"""The delay before a refused renewal is retried, provided that ids are still being minted."""

_ASKING: Final = "asking"  # the only key in `_IdsBase._asking`


class _Lease(NamedTuple):
    """The worker number and time window that the cluster granted most recently."""

    worker: int
    number: int  # identifies the lease in later commands
    from_unit: int  # the first unit of the window
    until_unit: int  # the first unit after the window


def _replicated_fields(layout: Layout) -> tuple[int, ...]:
    """Return the part of `layout` that the cluster stores, in the order of the machine's `GeneratorLayout`."""
    return (
        layout.time_bits,
        layout.sequence_bits,
        layout.worker_bits,
        layout.unit_ms,
        layout.epoch,
        int(layout.worker_is_lowest),
    )


class _IdsBase:
    """
    The base class of `Ids` and `AsyncIds`, which manages the lease.

    Args:
        window_ms: The length to which windows may grow.
        clock_ns: The monotonic clock with which id time advances.
        fast_clock_ns: A cheaper clock, which the minter reads for every id.
        begin: A function that runs an operation in the background, and raises if the node is closed.
        on_exhausted: A function that blocks until minting is possible again. Without it, the minter raises
            `NeedsWindow` if it has no usable window, and `NeedsWait` if its ids are too far ahead of the clock.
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
        self._window_ms = self._first_window_ms  # the length that the next renewal doubles
        self._begin = begin
        self._minter = Minter(
            layout,
            clock_ns=clock_ns,
            fast_clock_ns=fast_clock_ns,
            max_ahead_ms=max(AHEAD_MS, layout.unit_ms),
            on_exhausted=on_exhausted,
            on_renewal_due=self._renewal_due,
            on_forked=self._forget_parent,
        )
        # The latest end of any window that this process has held. Ids may have been minted up to there, and must keep
        # increasing, so a new window has to reach further.
        self._reached_unit = 0
        self._is_revoked = False  # True from the closing of the cluster object until it is restarted
        self._reset_lease_state()
        self._lease_count = 0
        self._renewal_count = 0

    def _forget_parent(self) -> None:
        """Start afresh in a forked child. It needs its own lease, and its ids may be smaller than its parent's."""
        self._reached_unit = 0
        self._reset_lease_state()

    def _reset_lease_state(self) -> None:
        self._lease: _Lease | None = None
        # Each operation on these dicts is atomic. We avoid a lock because a signal handler could deadlock on it.
        self._asking: dict[str, object] = {}  # has an entry while a request for a window is in flight
        # The callers that wait for that request. The values are all True, so that `pop` shows whether a key was there.
        self._waiting: dict[Request, bool] = {}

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
            "leases": self._lease_count,
            "renewals": self._renewal_count,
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
            yield from self._await_gen(wanted, deadline_ms)

    def _await_gen(self, need: NeedsWindow | NeedsWait, deadline_ms: int) -> OpGen[None]:
        """Wait until ids can be minted again, either for a new time window or for the clock, as `need` specifies."""
        if isinstance(need, NeedsWindow):
            yield from self._await_window_gen(deadline_ms)
            return
        left_seconds = (deadline_ms - self._node.clock()) / 1000
        if left_seconds > 0:
            yield Pause(min(need.seconds, left_seconds))
        if need.seconds > left_seconds:
            # This also happens if the clock has stepped back by more than the request timeout.
            raise Overloaded(
                f"ids {self.name!r} are requested faster than the layout {self.layout.name!r} allows; no "
                "id was minted. Mint more slowly, or spread the load over several generators"
            )

    def _await_window_gen(self, deadline_ms: int) -> OpGen[None]:
        """Wait until the cluster grants or refuses a new time window for minting ids."""
        # A `Join` sends nothing itself. It is passed to `_join`, and then waits until `_wake` completes it. If the
        # deadline passes first, it raises `NoQuorum`.
        wait = Join(self._join, deadline_ms)
        try:
            yield wait
        except NoQuorum as silence:
            problem = "has no window yet" if self._lease is None else "has used up its window"
            raise IdLeaseExpired(
                f"this process {problem} for ids {self.name!r}, and the cluster granted none within "
                f"{self._node.request_timeout_ms / 1000:g} s; no id was minted. Check `coordlib status`",
                name=self.name,
            ) from silence
        finally:
            self._waiting.pop(wait, None)

    def _join(self, wait: Request) -> None:
        """Add a caller to those that are waiting for a window, and make sure that one has been requested."""
        # Register first. In the other order, the request could finish in between, and nothing would wake the caller.
        self._waiting[wait] = True
        self._request_window()

    # -- the lease

    def _renewal_due(self) -> None:
        """Start a renewal. The minter calls this while it is minting an id, so it must not block."""
        try:
            self._request_window()
        except CoordError:
            pass  # the cluster was just closed; this id is still valid, and the next call raises

    def _request_window(self) -> None:
        """Request a new time window for minting ids in the background, unless a request is already in flight."""
        # An atomic test-and-set: only the caller whose marker is stored sends the request.
        marker = object()
        if self._asking.setdefault(_ASKING, marker) is not marker:
            return
        try:
            self._begin(self._window_gen())
        except BaseException:
            # We were interrupted, or the node is closed. If the request was already sent, a second one is harmless.
            self._asking.pop(_ASKING, None)
            raise

    def _window_gen(self) -> OpGen[None]:
        """Request a time window for minting ids until the cluster grants or refuses it, then wake all waiters."""
        error: CoordError | None = None
        try:
            yield from self._extend_or_lease_gen()
        except CoordError as refusal:
            error = refusal
            # Minting continues until the old window expires, and a later mint triggers a retry.
            self._minter.retry_renewal(RETRY_MS)
            if not self._is_revoked:
                # Waiting callers receive the error anyway, and a warning for each one could flood the log.
                level = logging.DEBUG if self._waiting else logging.WARNING
                log.log(
                    level,
                    "ids %r: no new window: %s",
                    self.name,
                    refusal,
                    extra={"event": "ids.refused", "generator": self.name, "code": refusal.code},
                )
        except BaseException:
            self._asking.pop(_ASKING, None)
            raise
        # Clear the entry first, so that a caller that arrives too late to be woken sends a new request.
        self._asking.pop(_ASKING, None)
        self._wake(error)

    def _wake(self, error: CoordError | None) -> None:
        """Wake all callers that are waiting for a window. They raise `error` if it is given, and retry otherwise."""
        # A caller that times out removes its own entry, so wake only those that are removed here.
        ended = [wait for wait in list(self._waiting) if self._waiting.pop(wait, False)]
        reply = b"" if error is None else None
        for wait in ended:
            wait.reply = reply
            wait.error = error
        wake_all(ended)

    def _extend_or_lease_gen(self) -> OpGen[None]:
        """Renew the lease with a window that is up to twice as long as before, or get a new lease if there is none."""
        while True:
            lease = self._lease
            try:
                if lease is None:
                    yield from self._lease_gen()
                else:
                    yield from self._renew_gen(lease, min(2 * self._window_ms, self._window_ms_max))
                return
            except NotHolder:  # the lease has expired, or another process has the worker number by now
                self._lease = None
            except (SessionExpired, LeadershipLost):
                # A lease does not depend on the session, so retry. If the command took effect and only its reply was
                # lost, the worst result is a window that goes unused.
                pass

    def _lease_gen(self) -> OpGen[None]:
        """Lease a worker number, and install its first window in the minter."""
        window_ms = self._first_window_ms
        body = IdWindows.lease.encode(self._generator_name, _replicated_fields(self.layout), window_ms)
        try:
            reply = yield Request(RequestKind.COMMAND, body, FOREVER_MS)
            fields = commands.decode_reply(reply)
        except ConditionFailed as error:
            error.extend_message("But to continue the existing ids, keep the name and pass their layout=")
            raise
        granted = LeasedWindow(*fields)
        from_unit = max(1, granted.from_unit)  # so that no id is 0
        if from_unit >= granted.until_unit:  # the window consisted of unit 0 alone
            raise IdLeaseExpired(
                f"the time of ids {self.name!r} begins now, at their epoch; no id was minted. Try again", name=self.name
            )
        lease = _Lease(granted.worker, granted.lease, from_unit, granted.until_unit)
        if self._is_revoked:  # the cluster object was closed while the request was in flight
            yield from self._give_back_gen(lease, from_unit, FOREVER_MS)
            return
        if granted.now_unit == 0:  # the cluster reports any date before the epoch as unit 0
            self._warn_before_epoch()
        self._lease_count += 1
        self._window_ms = window_ms
        info = self._minter.info()
        # Id time must not go backwards, even if the date has. The minter's clock keeps running while the generator is
        # idle, but no id was minted after the end of the old window, so it only counts up to there.
        now_unit = max(granted.now_unit, min(info.now_unit, info.until_unit))
        previous_end_unit = self._reached_unit
        self._reached_unit = max(previous_end_unit, lease.until_unit)
        self._lease = lease
        self._minter.install(lease.worker, lease.from_unit, lease.until_unit, now_unit)
        log.debug(
            "ids %r: worker %d",
            self.name,
            lease.worker,
            extra={"event": "ids.leased", "generator": self.name, "worker": lease.worker},
        )
        if lease.until_unit <= previous_end_unit:
            # The new window ends no later than an earlier one, so it may have no room above the ids already minted.
            yield from self._renew_gen(lease, window_ms)

    def _warn_before_epoch(self) -> None:
        """Warn that minting will stop after the longest window, unless the cluster's clocks reach the epoch by then."""
        log.warning(
            "ids %r: the time of the cluster is before their epoch, %s, which its clocks must reach within %d s: "
            "set the clocks, or use another name with an earlier epoch",
            self.name,
            self.layout.start_of(0),
            WINDOW_MS_MAX // 1000,
            extra={"event": "ids.before_epoch", "generator": self.name},
        )

    def _renew_gen(self, lease: _Lease, window_ms: int) -> OpGen[None]:
        """
        Extend the window of `lease`, so that it ends later than every window that this process has held.

        One request is normally enough. If the cluster's date has moved backwards, a second one asks for more time.

        Raises:
            IdLeaseExpired: Even the second request did not extend the window far enough.
            NotHolder: The lease has ended.
        """
        previous_end_unit = self._reached_unit
        wanted_ms = window_ms
        for _ in range(2):
            # Send id time, from which the cluster extends the window if the date has fallen far behind it.
            id_unit = max(0, self._minter.info().now_unit)
            body = IdWindows.renew.encode(self._generator_name, lease.worker, lease.number, wanted_ms, id_unit)
            reply = yield Request(RequestKind.COMMAND, body, FOREVER_MS)
            until_unit, now_unit = commands.decode_reply(reply)
            self._renewal_count += 1
            self._window_ms = window_ms
            self._reached_unit = max(self._reached_unit, until_unit)
            lease = lease._replace(until_unit=until_unit)
            self._lease = lease
            self._minter.extend(until_unit, now_unit)
            # Stop if the window has grown, or if it cannot grow because the layout has no later units.
            if until_unit > previous_end_unit or until_unit >= self.layout.units_max:
                return
            # The date was corrected and is now a whole window behind id time. Ask for no more than we need, because a
            # killed process blocks its worker number until its window expires.
            behind_ms = (previous_end_unit - now_unit) * self.layout.unit_ms
            wanted_ms = min(window_ms + behind_ms, WINDOW_MS_MAX)
        if now_unit == 0:  # the date is before the epoch
            raise IdLeaseExpired(
                f"the time of ids {self.name!r} begins at their epoch, {self.layout.start_of(0)}, which the cluster's "
                "time has not reached; no id was minted. Set the clocks, or use another name with an earlier epoch",
                name=self.name,
            )
        raise IdLeaseExpired(
            f"ids {self.name!r} of this process are ahead of the cluster's date by more than "
            f"{WINDOW_MS_MAX} ms, the longest window; no id was minted. Wait, or restart this process",
            name=self.name,
        )

    # -- shutdown

    def _revoke(self) -> None:
        """Stop minting, and fail the callers that are waiting for a window."""
        self._is_revoked = True
        self._minter.revoke()
        self._wake(None)  # the callers try to mint again, and the revoked minter raises `ClusterClosed`

    def _restart(self) -> None:
        self._is_revoked = False
        self._reset_lease_state()
        self._minter.restart()

    def _return_gen(self, deadline_ms: int) -> OpGen[None]:
        """
        Return the unused part of the time window to the cluster, so that another process can use the worker number.

        `_revoke` must have been called first.
        """
        lease, self._lease = self._lease, None
        if lease is not None:
            used_until_unit = self._minter.revoke()  # a repeated call only reports how much of the window was used
            yield from self._give_back_gen(lease, used_until_unit, deadline_ms)

    def _give_back_gen(self, lease: _Lease, used_until_unit: int, deadline_ms: int) -> OpGen[None]:
        """Tell the cluster that `lease` has ended, and that its window is unused from `used_until_unit` onwards."""
        body = IdWindows.return_.encode(self._generator_name, lease.worker, lease.number, used_until_unit)
        try:
            yield Request(RequestKind.COMMAND, body, deadline_ms)
        except CoordError as error:
            # The worker number will be freed when the window expires.
            log.debug("ids %r: the rest of the window was not given back: %s", self.name, error)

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
            self._generator_name, _replicated_fields(layout), first_allowed_unit, merge_ranges(ranges)
        )
        yield from ask_gen(self._node, RequestKind.COMMAND, body)

    # -- inspection

    def _inspect_gen(self, number: int) -> OpGen[IdInfo]:
        info = inspect(number, self.layout)
        unit, _sequence, worker = self.layout.decompose(number)
        body = IdWindows.owner.encode(self._generator_name, worker, unit)
        (owner,) = yield from ask_gen(self._node, RequestKind.QUERY, body)
        return dataclasses.replace(info, node=owner)


class Ids(_IdsBase):
    """
    A thread-safe generator of positive 64-bit ids, which are unique across the cluster for the generator's name.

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
        self._threads_in_mint_many: dict[int, bool] = {}  # used as a set of thread identifiers, for `_wait_for`
        # Bind the minter's method directly, because a wrapper would add 20% to each call.
        self.mint = self._minter.mint  # type: ignore[method-assign]
        # Django calls `deconstruct` to write a field's default into a migration.
        vars(self.mint)["deconstruct"] = partial(deconstruct_default, self.name, layout)

    def _wait_for(self, need: NeedsWindow | NeedsWait) -> None:
        """Block until the minter can mint again. The minter calls this instead of raising `need`."""
        if threading.get_ident() in self._threads_in_mint_many:
            raise need  # mint_many() does its own waiting, with one deadline for the whole call
        deadline_ms = self._node.clock() + self._node.request_timeout_ms
        self._node.run(self._await_gen(need, deadline_ms), "ids.await", self.name)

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
                generator.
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
        except (NeedsWindow, NeedsWait):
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
            up_to: The highest existing id, or None if there is none. All new ids will be greater.
            workers: The worker numbers of a generator that is still running, including any data centre bits. Its
                layout must have the worker number in the same bits as this one.

        Raises:
            UsageError: An argument is invalid, no worker would be left, or the timestamp of `up_to` in this layout is
                more than a day ahead of the cluster's date.
            IdOverflow: The layout has no room above `up_to`.
            ConditionFailed: The name has a different layout, or a process is already minting ids that would be
                excluded. The message names that process.
            UpgradeNeeded, RemoteProtocolError: A member runs a version before 0.4.
            NoQuorum: The cluster could not be reached.
            CommitTimeout, LeadershipLost: The outcome is unknown, so repeat the call. After the other errors, nothing
                has changed.

        .. versionadded:: 0.4
        """
        self._node.run(self._exclude_gen(up_to, workers), "ids.exclude", self.name)

    def inspect(self, number: int) -> IdInfo:
        """
        Return the time, worker and sequence number of an id from this generator, and the process that minted it.

        The result's `node` is the name of the client that held the worker number at that time. The cluster only
        remembers the last 8 windows of each worker, so `node` is None for older ids.

        Raises:
            UsageError: `number` is not a valid id in this layout.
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
        """
        Return a new id, like `Ids.mint`.

        Cancelling this call does not affect other tasks that are waiting for ids.
        """
        try:
            return self._minter.mint()
        except (NeedsWindow, NeedsWait):
            return await self._node.arun(self._mint_gen(), "ids.mint", self.name)

    async def mint_many(self, count: int) -> Sequence[int]:
        """Return `count` new ids in ascending order. See `Ids.mint_many`."""
        try:
            return self._minter.mint_many(count)
        except (NeedsWindow, NeedsWait):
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
            created = kind(self._node, name, layout or DEFAULT, window_ms)
            ids = self._generators.setdefault(name, created)  # another thread may have been faster
            if self._is_closed:
                ids._revoke()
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
            ids._revoke()
        deadline_ms = self._node.clock() + round(timeout_seconds * 1000)
        for ids in generators:
            run(ids._return_gen(deadline_ms))

    def restart(self) -> None:
        self._is_closed = False
        for ids in list(self._generators.values()):
            ids._restart()
