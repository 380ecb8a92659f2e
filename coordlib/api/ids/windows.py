"""
Keeping the minter of an id generator supplied with time windows.

Ids are unique because the cluster (`machine.ids`) gives each process a *lease*: a worker number, together with a window
for it. It is unrelated to the leases of `Cluster.lease`. Windows are measured in the time *units* of the generator's
layout.

The lease is renewed in the background as long as ids are being minted, so minting only has to wait for the cluster at
the start, and when the window has expired::

    no lease ──the first mint sends `lease`──▶ leased ──a mint after a quarter of the window sends `renew`──▶ leased
       ▲                                         │
       └──`renew` finds that the lease has ended─┘      `close()` gives the rest of the window back with `return_`
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final, NamedTuple

from coordlib.api.base import Node, encode_name
from coordlib.config.model import plain_name
from coordlib.errors import (
    ConditionFailed,
    CoordError,
    IdLeaseExpired,
    LeadershipLost,
    NoQuorum,
    NotHolder,
    SessionExpired,
)
from coordlib.ids.layout import LAYOUTS, Layout
from coordlib.ids.minter import Minter, NeedsWait, NeedsWindow
from coordlib.ids.ticks import LeaseTicks
from coordlib.machine import commands
from coordlib.machine.id_arguments import GeneratorLayout
from coordlib.machine.id_replies import LeasedWindow
from coordlib.machine.ids import IdWindows
from coordlib.operations.request import FOREVER_MS, Join, OpGen, Request, wake_all
from coordlib.wire.messages import RequestKind

__all__ = ["WINDOW_MS_MAX", "HeldLeases", "WindowKeeper", "layout_of", "replicated_fields"]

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

_REQUEST: Final = "request"  # the only key in `WindowKeeper._in_flight`

_UNIT_BEFORE_EPOCH: Final = 0
"""The unit that the cluster reports for any date before the layout's epoch."""


class _Lease(NamedTuple):
    """The worker number and time window that the cluster granted most recently."""

    worker: int
    number: int  # identifies the lease in later commands
    from_unit: int  # the first unit of the window
    until_unit: int  # the first unit after the window


def replicated_fields(layout: Layout) -> tuple[int, ...]:
    """Return the part of `layout` that the cluster stores, in the order of the machine's `GeneratorLayout`."""
    return (
        layout.time_bits,
        layout.sequence_bits,
        layout.worker_bits,
        layout.unit_ms,
        layout.epoch,
        int(layout.worker_is_lowest),
    )


def layout_of(stored: GeneratorLayout) -> Layout:
    """Return the layout that the cluster has stored for a generator, as one of the presets if it matches one."""
    for preset in LAYOUTS.values():
        if stored == replicated_fields(preset):
            return preset
    return Layout(
        time_bits=stored.time_bits,
        sequence_bits=stored.sequence_bits,
        worker_bits=stored.worker_bits,
        unit_ms=stored.unit_ms,
        epoch_ms=stored.epoch_ms,
        worker_is_lowest=bool(stored.worker_is_lowest),
    )


class HeldLeases:
    """
    The ticks of the latest lease of each worker that the generators of one cluster object have held.

    The cluster can grant one lease to several names of a session, and their minters must then share its ticks. A forked
    child has its own session, so it is never granted a lease that it has inherited here.
    """

    def __init__(self) -> None:
        self._by_worker: dict[tuple[tuple[int, ...], int], dict[int, LeaseTicks]] = {}  # each by lease number

    def ticks_of(self, layout: Layout, worker: int, lease: int) -> LeaseTicks:
        """Return the ticks of a lease that has just been granted."""
        by_lease = self._by_worker.setdefault((replicated_fields(layout), worker), {})
        for number in list(by_lease):
            if number < lease:  # only a worker's newest lease can be joined
                by_lease.pop(number, None)
        return by_lease.setdefault(lease, LeaseTicks())


class WindowKeeper:
    """
    The owner of one generator's lease, and of the `Minter` that produces its ids for all threads or tasks.

    At most one request for a window is in flight. That request has no deadline. All callers that need a window wait for
    it, each until its own deadline.

    Args:
        window_ms: The length to which windows may grow.
        leases: The object that all generators of `node` share.
        clock_ns: The monotonic clock with which the time in the ids advances.
        fast_clock_ns: A cheaper clock, which the minter reads for every id.
        run_in_background: A function that runs an operation in the background, and raises if the node is closed.
        on_exhausted: A function that blocks until minting is possible again. Without it, the minter raises
            `NeedsWindow` if it has no usable window, and `NeedsWait` if its ids are too far ahead of the clock.
    """

    def __init__(
        self,
        node: Node,
        name: str,
        layout: Layout,
        window_ms: int,
        leases: HeldLeases,
        *,
        clock_ns: Callable[[], int],
        fast_clock_ns: Callable[[], int] | None = None,
        run_in_background: Callable[[OpGen[None]], None],
        on_exhausted: Callable[[NeedsWindow | NeedsWait], None] | None = None,
    ) -> None:
        self._node = node
        self.name = plain_name(name)
        self.layout = layout
        self.encoded_name = encode_name(name, "generator of ids")
        shortest_ms = WINDOW_UNITS_MIN * layout.unit_ms
        self._first_window_ms = max(shortest_ms, min(FIRST_WINDOW_MS, window_ms))
        self._window_ms_max = max(shortest_ms, window_ms)
        self._last_window_ms = self._first_window_ms  # the length that the next renewal doubles
        self._leases = leases
        self._run_in_background = run_in_background
        self.minter = Minter(
            layout,
            clock_ns=clock_ns,
            fast_clock_ns=fast_clock_ns,
            max_ahead_ms=max(AHEAD_MS, layout.unit_ms),
            on_exhausted=on_exhausted,
            on_renewal_due=self._start_renewal,
            on_forked=self._forget_parent,
        )
        # The latest end of any window that this process has held. Ids may have been minted up to there, and must keep
        # increasing, so a new window has to reach further.
        self._latest_end_unit = 0
        self._is_revoked = False  # True from the closing of the cluster object until it is restarted
        self._reset_lease_state()
        self.lease_count = 0
        self.renewal_count = 0

    def _forget_parent(self) -> None:
        """Start afresh in a forked child. It needs its own lease, and its ids may be smaller than its parent's."""
        self._latest_end_unit = 0
        self._reset_lease_state()

    def _reset_lease_state(self) -> None:
        self._lease: _Lease | None = None
        # These dicts stand in for a flag and a set, because `setdefault` and `pop` test and change a dict atomically.
        # We avoid a lock because a signal handler could deadlock on it.
        self._in_flight: dict[str, object] = {}  # has an entry while a request for a window is in flight
        self._waiters: dict[Request, bool] = {}  # the callers that wait for that request; every value is True

    # -- waiting for a window

    def wait_for_window_gen(self, deadline_ms: int) -> OpGen[None]:
        """Wait until the cluster grants or refuses a new time window for minting ids."""
        # A `Join` sends nothing itself. It is passed to `_add_waiter`, and then waits until `_wake_waiters` completes
        # it. If the deadline passes first, it raises `NoQuorum`.
        wait = Join(self._add_waiter, deadline_ms)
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
            self._waiters.pop(wait, None)

    def _add_waiter(self, wait: Request) -> None:
        """Add a caller to those that are waiting for a window, and make sure that one has been requested."""
        # Register first. In the other order, the request could finish in between, and nothing would wake the caller.
        self._waiters[wait] = True
        self._request_window()

    def _wake_waiters(self, error: CoordError | None) -> None:
        """Wake all callers that are waiting for a window. They raise `error` if it is given, and retry otherwise."""
        # A caller that times out removes its own entry, so wake only those that are removed here.
        removed = [wait for wait in list(self._waiters) if self._waiters.pop(wait, False)]
        reply = b"" if error is None else None  # a completed request has either a reply or an error
        for wait in removed:
            wait.reply = reply
            wait.error = error
        wake_all(removed)

    # -- requesting a window in the background

    def _start_renewal(self) -> None:
        """Start a renewal. The minter calls this while it is minting an id, so it must not block."""
        try:
            self._request_window()
        except CoordError:
            pass  # the cluster was just closed; this id is still valid, and the next call raises

    def _request_window(self) -> None:
        """Request a new time window for minting ids in the background, unless a request is already in flight."""
        # An atomic test-and-set: only the caller whose marker is stored sends the request.
        marker = object()
        if self._in_flight.setdefault(_REQUEST, marker) is not marker:
            return
        try:
            self._run_in_background(self._obtain_window_gen())
        except BaseException:
            # We were interrupted, or the node is closed. If the request was already sent, a second one is harmless.
            self._in_flight.pop(_REQUEST, None)
            raise

    def _obtain_window_gen(self) -> OpGen[None]:
        """Request a time window for minting ids until the cluster grants or refuses it, then wake all waiters."""
        error: CoordError | None = None
        try:
            yield from self._renew_or_lease_gen()
        except CoordError as refusal:
            error = refusal
            # Minting continues until the old window expires, and a later mint triggers a retry.
            self.minter.retry_renewal(RETRY_MS)
            if not self._is_revoked:
                self._log_refusal(refusal)
        except BaseException:
            self._in_flight.pop(_REQUEST, None)
            raise
        # Clear the entry first, so that a caller that arrives too late to be woken sends a new request.
        self._in_flight.pop(_REQUEST, None)
        self._wake_waiters(error)

    def _log_refusal(self, refusal: CoordError) -> None:
        # Waiting callers receive the error anyway, and a warning for each one could flood the log.
        level = logging.DEBUG if self._waiters else logging.WARNING
        extra = {"event": "ids.refused", "generator": self.name, "code": refusal.code}
        log.log(level, "ids %r: no new window: %s", self.name, refusal, extra=extra)

    # -- the commands that lease and renew a window
    #
    # Two clocks are involved. The *date* is the cluster's wall-clock time, from which windows are granted. *Id time* is
    # the time that the minter puts into ids, and advances with the local monotonic clock. The two normally agree. If
    # the date is set back, id time stays ahead of it, because the ids of a process must keep increasing.

    def _renew_or_lease_gen(self) -> OpGen[None]:
        """Renew the lease with a window that is up to twice as long as before, or get a new lease if there is none."""
        while True:
            lease = self._lease
            try:
                if lease is None:
                    yield from self._lease_gen()
                else:
                    yield from self._renew_gen(lease, min(2 * self._last_window_ms, self._window_ms_max))
                return
            except NotHolder:  # the lease has expired, or another process has the worker number by now
                self._lease = None
            except SessionExpired, LeadershipLost:
                # A lease does not depend on the session, so retry. If the command took effect and only its reply was
                # lost, the worst result is a window that goes unused.
                pass

    def _lease_gen(self) -> OpGen[None]:
        """Lease a worker number, and install its first window in the minter."""
        window_ms = self._first_window_ms
        body = IdWindows.lease.encode(self.encoded_name, replicated_fields(self.layout), window_ms)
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
            yield from self._send_return_gen(lease, from_unit, FOREVER_MS)
            return
        if granted.now_unit == _UNIT_BEFORE_EPOCH:
            self._warn_before_epoch()
        self.lease_count += 1
        self._last_window_ms = window_ms
        previous_end_unit = self._latest_end_unit
        self._install(lease, date_unit=granted.now_unit)
        if lease.until_unit <= previous_end_unit:
            # The new window ends no later than an earlier one, so it may have no room above the ids already minted.
            yield from self._renew_gen(lease, window_ms)

    def _install(self, lease: _Lease, date_unit: int) -> None:
        """Give the minter a new lease. Its id time continues from the date, unless that would set it back."""
        minter_state = self.minter.info()
        # The minter's clock keeps running while the generator is idle, but no id was minted after the old window's end.
        id_unit = min(minter_state.now_unit, minter_state.until_unit)
        self._latest_end_unit = max(self._latest_end_unit, lease.until_unit)
        self._lease = lease
        ticks = self._leases.ticks_of(self.layout, lease.worker, lease.number)
        self.minter.install(lease.worker, lease.from_unit, lease.until_unit, max(date_unit, id_unit), ticks)
        log.debug(
            "ids %r: worker %d",
            self.name,
            lease.worker,
            extra={"event": "ids.leased", "generator": self.name, "worker": lease.worker},
        )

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
        # The window must also reach beyond the ticks of the other names that share the lease.
        previous_end_unit = max(self._latest_end_unit, self.minter.info().shared_unit)
        wanted_ms = window_ms
        for _attempt in range(2):
            # Send id time, from which the cluster extends the window if the date has fallen far behind it.
            id_unit = max(0, self.minter.info().now_unit)
            body = IdWindows.renew.encode(self.encoded_name, lease.worker, lease.number, wanted_ms, id_unit)
            reply = yield Request(RequestKind.COMMAND, body, FOREVER_MS)
            until_unit, date_unit = commands.decode_reply(reply)
            self.renewal_count += 1
            self._last_window_ms = window_ms
            self._latest_end_unit = max(self._latest_end_unit, until_unit)
            lease = lease._replace(until_unit=until_unit)
            self._lease = lease
            self.minter.extend(until_unit, date_unit)
            # Stop if the window has grown, or if it cannot grow because the layout has no later units.
            if until_unit > previous_end_unit or until_unit >= self.layout.units_max:
                return
            # The date was corrected and is now a whole window behind id time. Ask for no more than we need, because a
            # killed process blocks its worker number until its window expires.
            behind_ms = (previous_end_unit - date_unit) * self.layout.unit_ms
            wanted_ms = min(window_ms + behind_ms, WINDOW_MS_MAX)
        raise self._date_too_early_error(date_unit)

    def _date_too_early_error(self, date_unit: int) -> IdLeaseExpired:
        """Return the error for a window that cannot grow, because the cluster's date `date_unit` is too far behind."""
        if date_unit == _UNIT_BEFORE_EPOCH:
            return IdLeaseExpired(
                f"the time of ids {self.name!r} begins at their epoch, {self.layout.start_of(0)}, which the cluster's "
                "time has not reached; no id was minted. Set the clocks, or use another name with an earlier epoch",
                name=self.name,
            )
        return IdLeaseExpired(
            f"ids {self.name!r} of this process are ahead of the cluster's date by more than "
            f"{WINDOW_MS_MAX} ms, the longest window; no id was minted. Wait, or restart this process",
            name=self.name,
        )

    # -- shutdown

    def revoke(self) -> None:
        """Stop minting, and fail the callers that are waiting for a window."""
        self._is_revoked = True
        self.minter.revoke()
        self._wake_waiters(None)  # the callers try to mint again, and the revoked minter raises `ClusterClosed`

    def restart(self) -> None:
        """Allow minting again after `revoke`. The next id needs a new lease."""
        self._is_revoked = False
        self._reset_lease_state()
        self.minter.restart()

    def return_lease_gen(self, deadline_ms: int) -> OpGen[None]:
        """
        Return the unused part of the time window to the cluster, so that another process can use the worker number.

        `revoke` must have been called first.
        """
        lease, self._lease = self._lease, None
        if lease is not None:
            used_until_unit = self.minter.revoke()  # a repeated call only reports how much of the window was used
            yield from self._send_return_gen(lease, used_until_unit, deadline_ms)

    def _send_return_gen(self, lease: _Lease, used_until_unit: int, deadline_ms: int) -> OpGen[None]:
        """Tell the cluster that `lease` has ended, and that its window is unused from `used_until_unit` onwards."""
        body = IdWindows.return_.encode(self.encoded_name, lease.worker, lease.number, used_until_unit)
        try:
            yield Request(RequestKind.COMMAND, body, deadline_ms)
        except CoordError as error:
            # The worker number will be freed when the window expires.
            log.debug("ids %r: the rest of the window was not given back: %s", self.name, error)
