"""
The thread-safe minter, which generates ("mints") unique ids without asking the cluster for each one.

An id consists of a time unit, a sequence number and a worker number. The cluster grants each process a window, which is
a range of units in which only this process may use a certain worker number. `coordlib.api.ids.windows` obtains the
windows, passes them to the minter, and *renews* a window by having the cluster extend it before it ends.

The minter counts in ticks (see `block`). With 12 sequence bits, tick 4096 is the first id of unit 1. Ticks are reserved
in ascending order, so ids never repeat. For speed, `mint` takes its ids from a *chunk*, which is an iterator over the
ids of up to 256 reserved ticks.

::

    install() --> chunk --mint()--> chunk used up, or its unit over --> next chunk
                                        |                  |
                          window ended: NeedsWindow   too far ahead of time: NeedsWait

Minters of different names may have joined one lease, and then have the same worker. They reserve their ticks from the
same `LeaseTicks`, and follow the latest of their clocks.

Invariants: the unit of each id lies in an installed window. Within a process, the ids of one minter are strictly
increasing, even when the window or worker changes or the clock steps back. No id is minted after `revoke()`, or from
the parent's window in a forked child.

This module neither obtains windows nor waits. It raises `NeedsWindow` or `NeedsWait` to ask the caller to do so.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from operator import length_hint
from typing import Final, Literal, TypeVar, TypeVarTuple, Unpack

from coordlib import system
from coordlib.errors import ClusterClosed, ForkedError, IdOverflow, UsageError
from coordlib.ids.block import IdBlock
from coordlib.ids.layout import Layout
from coordlib.ids.ticks import LeaseTicks
from coordlib.system import fork

__all__ = ["Minter", "MinterInfo", "NeedsWait", "NeedsWindow", "local_clock_ns"]

# The number of ids in a chunk. Creating a chunk takes a microsecond, which is negligible per id. Chunks must stay short
# because mint_many() builds a list of the unused ids to give them back. Any size from 64 to 1024 is equally fast.
_CHUNK_SIZE: Final = 256
# A time before any clock reading. A chunk with this deadline is checked before its next use.
_LONG_AGO: Final = -(1 << 127)
# Renew a window after a quarter of it has passed, so that a failed renewal can be retried long before the window ends.
_RENEWAL_DIVISOR: Final = 4
# The cluster's time is out of date when it arrives, because of network latency. So `extend` lets id time be ahead of it
# by up to a quarter of `max_ahead_ms`, and never moves id time back by more than that.
_TOLERANCE_DIVISOR: Final = 4

# An empty chunk, shared by all minters.
_EMPTY: Final[Iterator[int]] = iter(range(0))

_T = TypeVar("_T")
_Arguments = TypeVarTuple("_Arguments")

local_clock_ns: Final = system.nanosecond_clock()
"""A monotonic clock in nanoseconds that keeps running while the machine is suspended. Its origin is arbitrary."""


class NeedsWindow(Exception):
    """
    Raised when the minter needs `install()` or `extend()` to be called before it can mint. Nothing was minted.

    `reason` is "none" if there is no window yet, "ended" if the window has expired, and "used" if its ids ran out
    early.
    """

    def __init__(self, reason: Literal["none", "ended", "used"]) -> None:
        super().__init__(reason)
        self.reason = reason


class NeedsWait(Exception):
    """Raised when the next id would be too far ahead of the clock. Nothing was minted; retry after about `seconds`."""

    def __init__(self, seconds: float) -> None:
        super().__init__(seconds)
        self.seconds = seconds


@dataclass(frozen=True, slots=True)
class MinterInfo:
    """
    A snapshot of a minter's state and counters.

    Attributes:
        worker: The worker number of the last `install()`, or None if there has been none.
        from_unit, until_unit: The start (inclusive) and the end (exclusive) of the window.
        now_unit: The current time unit on the minter's clock, which may lie outside the window.
        shared_unit: The id time that the minters of a shared lease have reached, or 0 if the lease is not shared.
        borrowed: The number of time units that were used early.
        regressions: The number of times that the clock stepped back.
        waits: The number of times that minting had to wait for the clock.
    """

    worker: int | None
    from_unit: int
    until_unit: int
    now_unit: int
    shared_unit: int
    borrowed: int
    regressions: int
    waits: int


class _StopReason(Enum):
    """Why a minter has stopped minting."""

    AWAITS_WINDOW = auto()  # after `restart`, or in a forked child with `on_forked`. The next `install` ends this.
    REVOKED = auto()
    FORKED = auto()  # this is a forked child that may not mint

    def error(self) -> Exception:
        """Return the error with which an attempt to mint fails."""
        if self is _StopReason.AWAITS_WINDOW:
            return NeedsWindow("none")
        if self is _StopReason.REVOKED:
            return ClusterClosed(
                "this id generator was closed together with its cluster: start the cluster again to use it"
            )
        return ForkedError(
            "this generator of ids belongs to the parent process, which continues to mint with the "
            "same worker number. Use cluster.ids(), which gives each process its own number"
        )


# A minter that has stopped for one of these reasons ignores `install`.
_STOPPED_UNTIL_RESTART: Final = (_StopReason.REVOKED, _StopReason.FORKED)


class Minter:
    """
    A thread-safe source of ids for one process, which mints from the time windows that it is given.

    The timestamps in the ids follow *id time*, which is the time that the cluster sent with the window, advanced by the
    local clock. If the sequence numbers of a unit run out, the minter can *borrow*: it starts on the next unit early.

    The ids of one minter are strictly increasing: if one call returns before another starts, its ids are smaller.

    Args:
        layout: The bit layout of the ids.
        clock_ns: A monotonic clock in nanoseconds, with any origin. If it does step back, ids continue from the last
            one until they are `max_ahead_ms` ahead.
        fast_clock_ns: A cheaper clock that is read for every id to detect the end of a unit, whereas `clock_ns` is read
            once per chunk. Defaults to `clock_ns`, or to `time.monotonic_ns` when the default clock is used.
        max_ahead_ms: How far ids may run ahead of the clock when they are requested faster than the layout allows. They
            never run ahead if the layout has `on_overflow="wait"`.
        on_exhausted: Called with a NeedsWindow or NeedsWait instead of raising it, with no lock held. If the callback
            returns, minting is retried. If it raises, the exception propagates.
        on_renewal_due: Called once per window or extension, by the first mint after a quarter of it has passed, with no
            lock held. It must not block. If it raises, the exception propagates and nothing is minted.
        on_forked: Called in a forked child, which can then mint again after `install()`. If this is None, a forked
            child can never mint.
        lock_every_call: Whether to take every id under the lock. By default, this is only done if the interpreter needs
            it.

    Raises:
        UsageError: `max_ahead_ms` is less than one time unit of the layout.
    """

    mint: Callable[[], int]
    """
    Return a new id, with 0 <= id < 2**63. It is larger than every id that was returned before this call started.

    Raises:
        NeedsWindow, NeedsWait: Nothing was minted. See `on_exhausted`.
        IdOverflow: The layout has no ids left.
        ClusterClosed: `revoke()` has been called.
        ForkedError: This is a forked child, and `on_forked` was not given.
        UsageError: The call came from a signal handler or finaliser that interrupted another call on this minter.
    """

    def __init__(
        self,
        layout: Layout,
        *,
        clock_ns: Callable[[], int] = local_clock_ns,
        fast_clock_ns: Callable[[], int] | None = None,
        max_ahead_ms: int = 1000,
        on_exhausted: Callable[[NeedsWindow | NeedsWait], None] | None = None,
        on_renewal_due: Callable[[], None] | None = None,
        on_forked: Callable[[], None] | None = None,
        lock_every_call: bool | None = None,
    ) -> None:
        if max_ahead_ms < layout.unit_ms:
            raise UsageError(
                f"max_ahead_ms must be at least {layout.unit_ms}, a unit of the layout, not {max_ahead_ms}"
            )
        self.layout = layout
        self._clock_ns = clock_ns
        # The fast clock may stop while the machine is suspended, but that only affects the rest of the current chunk.
        default_fast_clock_ns = time.monotonic_ns if clock_ns is local_clock_ns else clock_ns
        self._fast_clock_ns = fast_clock_ns or default_fast_clock_ns
        self._on_exhausted = on_exhausted
        self._on_renewal_due = on_renewal_due
        self._on_forked = on_forked
        self._unit_ns = layout.unit_ms * 1_000_000
        self._sequence_bits = layout.sequence_bits
        self._borrows = layout.on_overflow == "borrow"
        self._ahead_units_max = max_ahead_ms // layout.unit_ms if self._borrows else 0
        # The largest count that `mint_many` accepts: the number of ids in `_ahead_units_max` units, or at least in one.
        self.block_max = max(1, self._ahead_units_max) << self._sequence_bits

        # Reentrant, so that _run_locked can detect a signal handler that interrupts a call in the same thread.
        self._lock = threading.RLock()
        self._is_in_step = False  # whether _run_locked is running its `step` function
        self._is_renewal_due = False  # set by a step, so that _run_locked calls on_renewal_due after unlocking
        self._stop_reason: _StopReason | None = None  # nothing is minted while this is set

        # The window. The worker is None until the first one is installed.
        self._worker: int | None = None
        self._from_unit = 0
        self._until_unit = 0
        self._ticks = LeaseTicks()
        # Id time is defined by this pair: unit _base_unit began when the clock read _base_ns.
        self._base_unit = 0
        self._base_ns = 0
        # The latest readings of clock_ns and fast_clock_ns.
        self._latest_clock_ns = _LONG_AGO
        self._latest_fast_clock_ns = _LONG_AGO
        self._renew_at_unit: int | None = None  # None if no renewal is scheduled, as after one has been requested
        # Invariant: no tick at or above _next_tick was ever reserved. The rest of _chunk ends at _next_tick and belongs
        # to _chunk_unit. All other ticks below _next_tick have either been used or never will be.
        self._next_tick = 0
        self._chunk = _EMPTY
        self._chunk_unit = 0
        # The counters of `MinterInfo`.
        self._borrowed = 0
        self._regressions = 0
        self._waits = 0

        if lock_every_call is None:
            lock_every_call = _interpreter_needs_lock()
        make_mint = _make_locked_mint if lock_every_call else _make_unlocked_mint
        # `mint` keeps its own reference to the chunk, with a deadline. `_publish(chunk, deadline_ns)` replaces both.
        self.mint, self._publish = make_mint(self)
        fork.register(self, is_kept=False)

    def info(self) -> MinterInfo:
        """Return a consistent snapshot of the window and the counters."""
        with self._lock:
            return MinterInfo(
                worker=self._worker,
                from_unit=self._from_unit,
                until_unit=self._until_unit,
                now_unit=0 if self._worker is None else max(self._unit_at(self._clock_ns()), self._ticks.now_unit),
                shared_unit=self._ticks.now_unit,
                borrowed=self._borrowed,
                regressions=self._regressions,
                waits=self._waits,
            )

    # -- windows ---------------------------------------------------------------------------------------------

    def install(
        self, worker: int, from_unit: int, until_unit: int, now_unit: int, ticks: LeaseTicks | None = None
    ) -> None:
        """
        Start minting ids as `worker` in the time window [from_unit, until_unit), abandoning any previous window.

        The window must have been granted exclusively to this process. The minter's clock is set to `now_unit`, or to
        `from_unit` if that is later. This does nothing after `revoke()`, or in a forked child without `on_forked`.

        Args:
            ticks: The object that all minters of this process with the same lease are given.

        Raises:
            UsageError: The worker number or the units are outside the range of the layout.
        """
        layout = self.layout
        if not 0 <= worker < layout.workers or not 0 <= from_unit < min(until_unit, layout.units_max):
            raise UsageError(
                f"worker {worker}, units {from_unit} to {until_unit}: not a window of the layout {layout.name!r}"
            )
        ticks = ticks or LeaseTicks()
        ticks.minters.add(id(self))
        self._run_locked(self._install, worker, from_unit, min(until_unit, layout.units_max), now_unit, ticks)

    def _install(self, worker: int, from_unit: int, until_unit: int, now_unit: int, ticks: LeaseTicks) -> None:
        if self._stop_reason in _STOPPED_UNTIL_RESTART:
            return
        self._stop_reason = None
        self._unreserve_chunk()
        if worker != self._worker:
            # Within a unit, a smaller worker number could produce smaller ids, so skip to the next unit.
            self._next_tick = self._first_unused_unit() << self._sequence_bits
        self._next_tick = max(self._next_tick, from_unit << self._sequence_bits)
        self._ticks = ticks
        self._worker = worker
        self._from_unit = from_unit
        self._until_unit = until_unit
        start_unit = max(now_unit, from_unit)
        self._set_id_time(start_unit, self._clock_ns())
        self._note_window_change(start_unit)

    def extend(self, until_unit: int, now_unit: int) -> None:
        """
        Extend the time window to `until_unit`, and adjust the minter's clock towards `now_unit`.

        The window is never shortened. If the clock was behind, it jumps forward immediately. If it was ahead, it moves
        back by at most a quarter of `max_ahead_ms`, so that minting does not have to wait. This does nothing after
        `revoke()` or in a forked child.

        Raises:
            UsageError: No window has been installed.
        """
        self._run_locked(self._extend, until_unit, now_unit)

    def _extend(self, until_unit: int, now_unit: int) -> None:
        if self._stop_reason is not None:
            return
        if self._worker is None:
            raise UsageError("there is no window to extend: call install() first")
        self._until_unit = max(self._until_unit, min(until_unit, self.layout.units_max))
        clock_ns = self._clock_ns()
        own_unit = self._unit_at(clock_ns)
        lowest_unit = own_unit - self._ahead_units_max // _TOLERANCE_DIVISOR
        is_close_enough = lowest_unit <= now_unit <= own_unit
        if not is_close_enough:
            # Jump forward to the cluster's time, or move back towards it as far as `lowest_unit`.
            self._set_id_time(max(now_unit, lowest_unit, self._from_unit), clock_ns)
        self._note_window_change(self._unit_at(clock_ns))

    def _note_window_change(self, now_unit: int) -> None:
        """Schedule the next renewal, and make the next mint check its chunk against the time."""
        self._latest_clock_ns = _LONG_AGO  # the next reading of the clock does not count as a step back
        remaining_units = max(0, self._until_unit - now_unit)
        self._renew_at_unit = now_unit + remaining_units // _RENEWAL_DIVISOR
        self._expire_chunk()

    def _expire_chunk(self) -> None:
        """Make the next mint call `_next_chunk`, which checks the chunk against the time and may keep it."""
        self._publish(self._chunk, _LONG_AGO)

    def retry_renewal(self, after_ms: int = 0) -> None:
        """
        Schedule another attempt to renew the time window after a failure.

        `on_renewal_due` is called again by the first mint after `after_ms` milliseconds.
        """
        self._run_locked(self._retry_renewal, after_ms // self.layout.unit_ms)

    def _retry_renewal(self, after_units: int) -> None:
        if self._stop_reason is None and self._worker is not None:
            self._renew_at_unit = self._unit_at(self._clock_ns()) + after_units
            self._expire_chunk()  # makes the next mint check whether the renewal is due

    # -- stopping and restarting ---------------------------------------------------------------------------

    def revoke(self) -> int:
        """
        Stop minting until `restart` is called. All later attempts to mint raise ClusterClosed.

        This is safe to call from a signal handler, and calling it again returns the same result.

        Returns:
            The first unit of the window that will never be used, so that the rest of the window can be given back. This
            is at least `from_unit`, or 0 if there was no window.
        """
        # Bypass _run_locked. If this call interrupts a mint, that mint checks _stop_reason before it returns an id.
        with self._lock:
            if self._stop_reason not in _STOPPED_UNTIL_RESTART:
                self._stop_minting(_StopReason.REVOKED)
            return self._first_unused_unit()

    def restart(self) -> None:
        """Undo `revoke`, so that minting resumes as soon as a new window is installed."""
        with self._lock:
            self._stop_minting(_StopReason.AWAITS_WINDOW)
        fork.register(self, is_kept=False)

    def after_fork_in_child(self) -> None:
        """
        Stop minting in a forked child, because the parent continues to use the current window.

        This is called automatically after every fork. If `on_forked` was given, minting resumes once the child has its
        own window.
        """
        # A thread of the parent may have held the old lock.
        self._lock = threading.RLock()
        self._is_in_step = False
        self._ticks = LeaseTicks()
        if self._on_forked is not None and self._stop_reason not in _STOPPED_UNTIL_RESTART:
            self._stop_minting(_StopReason.AWAITS_WINDOW)
            # Start counting again. If the date was once wrong, the parent's ticks may be ahead of any window that the
            # child can get, and the child could then not mint at all.
            self._next_tick = 0
            self._from_unit = 0
            self._until_unit = 0
            fork.register(self, is_kept=False)  # for the children of this child
            self._on_forked()
        else:
            self._stop_minting(_StopReason.FORKED)

    def _stop_minting(self, reason: _StopReason) -> None:
        """Make each attempt to mint fail, and take the chunk away from `mint`."""
        self._stop_reason = reason
        self._unreserve_chunk()

    # -- minting ---------------------------------------------------------------------------------------------

    def mint_many(self, count: int) -> Sequence[int]:
        """
        Return `count` new consecutive ids.

        The result is a `range` if the layout has the worker number in its lowest bits, and an `IdBlock` otherwise.

        Either all of the ids are minted or none are. They are larger than every id that was returned before this call
        started. The call takes little longer than `mint`.

        Raises:
            UsageError: `count` is negative or greater than `block_max`, or as for `mint`.
            NeedsWindow, NeedsWait, IdOverflow, ClusterClosed, ForkedError: As for `mint`.
        """
        if isinstance(count, bool) or not isinstance(count, int) or not 0 <= count <= self.block_max:
            raise UsageError(
                f"mint_many() gives 0 to {self.block_max} ids of the layout {self.layout.name!r} at once, not "
                f"{count!r}: call it several times"
            )
        while True:
            outcome = self._run_locked(self._reserve_block, count)
            if not isinstance(outcome, Exception):
                return outcome
            self._remedy_or_raise(outcome)

    def _refill(self) -> None:
        """
        Reserve the next range of ids for `mint` to hand out.

        If that fails, pass a `NeedsWindow` or `NeedsWait` to `on_exhausted` if that callback is set, and otherwise
        raise the error.
        """
        outcome = self._run_locked(self._next_chunk)
        if outcome is not None:
            self._remedy_or_raise(outcome)

    def _remedy_or_raise(self, problem: Exception) -> None:
        """Let `on_exhausted` obtain a window or wait, so that the caller can retry. Otherwise, raise `problem`."""
        if self._on_exhausted is None or not isinstance(problem, NeedsWindow | NeedsWait):
            raise problem
        self._on_exhausted(problem)

    def _run_locked(self, step: Callable[[Unpack[_Arguments]], _T], *arguments: *_Arguments) -> _T:
        """
        Run `step` under the lock and return its result, after calling `on_renewal_due` if a renewal has become due.

        A step that cannot mint returns its exception instead of raising it, so that the renewal is still requested.
        """
        # This notices a fork that has bypassed Python's fork hooks, and then calls `after_fork_in_child`. It is too
        # slow to do for every id, so it is done once per chunk.
        fork.process()
        while True:
            ticks = self._ticks
            with ticks.lock, self._lock:
                if ticks is not self._ticks:
                    continue  # a new lease was installed while this thread waited
                # With a non-reentrant lock, this call would deadlock with the call that it interrupted.
                if self._is_in_step or ticks.is_in_step:
                    raise UsageError(
                        "a signal handler or a finalizer asked for an id while it interrupted another mint: mint ids "
                        "outside the handler"
                    )
                try:
                    self._is_in_step = True
                    ticks.is_in_step = True
                    outcome = step(*arguments)
                finally:
                    self._is_in_step = False
                    ticks.is_in_step = False
                if not self._is_renewal_due:
                    return outcome
                self._is_renewal_due = False
                break
        if self._on_renewal_due is not None:
            self._on_renewal_due()
        return outcome

    def _next_chunk(self) -> Exception | None:
        """Give `mint` a chunk that it may use now, or return an exception that explains why there is none."""
        # Read the fast clock first, so that a pause between the two readings expires the chunk early rather than late.
        self._latest_fast_clock_ns = self._fast_clock_ns()
        stop_reason = self._stop_reason
        if stop_reason is not None:
            return stop_reason.error()
        if self._worker is None:
            return NeedsWindow("none")
        now_unit = self._observe_time()
        if self._chunk_unit >= now_unit and length_hint(self._chunk):
            # The chunk is still usable: either another thread has just created it, or id time was adjusted.
            self._publish(self._chunk, self._chunk_deadline_ns())
            return None
        self._drop_chunk()
        sequence_bits = self._sequence_bits
        first_tick = max(self._next_tick, self._ticks.next_tick, now_unit << sequence_bits)
        unit = first_tick >> sequence_bits
        problem = self._obstacle_to_unit(unit, now_unit)
        if problem is not None:
            return problem
        next_unit_tick = (unit + 1) << sequence_bits
        # Minters that share a lease take smaller chunks, so that one unit has a chunk for each of them.
        share = max(1, (1 << sequence_bits) // max(1, len(self._ticks.minters)))
        end_tick = min(first_tick + _CHUNK_SIZE, first_tick + share, next_unit_tick)  # a chunk stays within one unit
        # Reserve first, so that an interruption loses these ticks instead of letting them be reserved twice.
        self._reserve(first_tick, end_tick, now_unit)
        first_sequence = first_tick & ((1 << sequence_bits) - 1)
        first_id = self.layout.compose(unit, first_sequence, self._worker)
        stride = self.layout.workers if self.layout.worker_is_lowest else 1  # the difference between consecutive ids
        self._chunk_unit = unit
        end_id = first_id + (end_tick - first_tick) * stride
        self._chunk = iter(range(first_id, end_id, stride))
        self._publish(self._chunk, self._chunk_deadline_ns())
        # A signal handler may have interrupted this method, and called revoke() or forked.
        if self._stop_reason is not None:
            self._unreserve_chunk()
            return self._stop_reason.error()
        return None

    def _reserve_block(self, count: int) -> Sequence[int] | Exception:
        """
        Reserve `count` consecutive ticks and return their ids, or return an exception that explains why not.

        This method avoids function calls, such as `max`, because their cost is noticeable even for a thousand ids.
        """
        stop_reason = self._stop_reason
        if stop_reason is not None:
            return stop_reason.error()
        if self._worker is None:
            return NeedsWindow("none")
        now_unit = self._observe_time()
        # Take the chunk away from `mint`, which would otherwise return smaller ids after the block.
        if self._chunk is not _EMPTY:
            if self._chunk_unit >= now_unit:
                # The chunk's ids are still current, so let the block start with the unused ones.
                is_last_reserved = self._ticks.next_tick == self._next_tick
                self._unreserve_chunk()
                if is_last_reserved:
                    self._ticks.next_tick = self._next_tick
            else:
                self._drop_chunk()
        sequence_bits = self._sequence_bits
        first_tick = now_unit << sequence_bits
        if first_tick < self._next_tick:
            first_tick = self._next_tick
        if first_tick < self._ticks.next_tick:
            first_tick = self._ticks.next_tick
        if not self._borrows:
            # The block must lie within one unit. If it does not fit into the rest of this one, it begins with the next.
            first_unit = first_tick >> sequence_bits
            next_unit_tick = (first_unit + 1) << sequence_bits
            if first_tick + count > next_unit_tick:
                first_tick = next_unit_tick
        end_tick = first_tick + count
        last_tick = end_tick - 1 if count else first_tick
        last_unit = last_tick >> sequence_bits
        if last_unit > now_unit or last_unit >= self._until_unit:
            problem = self._obstacle_to_unit(last_unit, now_unit)
            if problem is not None:
                return problem
        self._reserve(first_tick, end_tick, now_unit)
        layout = self.layout
        worker = self._worker
        if layout.worker_is_lowest:
            worker_bits = layout.worker_bits
            first_id = (first_tick << worker_bits) | worker
            end_id = (end_tick << worker_bits) | worker
            block: Sequence[int] = range(first_id, end_id, 1 << worker_bits)
        else:
            block = IdBlock(range(first_tick, end_tick), sequence_bits, layout.worker_bits, worker)
        # A signal handler may have interrupted this method, and called revoke() or forked.
        if self._stop_reason is not None:
            return self._stop_reason.error()
        return block

    # -- reserving ticks, always under the lock ------------------------------------------------------------

    def _obstacle_to_unit(self, unit: int, now_unit: int) -> Exception | None:
        """Return an exception that explains why ids of `unit` cannot be minted yet or at all, or None if they can."""
        until_unit = self._until_unit
        if unit >= until_unit:
            if until_unit == self.layout.units_max:
                return IdOverflow(
                    f"the layout {self.layout.name!r} has no ids left: it ends at {self.layout.expires_at}. "
                    "Use a generator with another name and a later epoch"
                )
            return NeedsWindow("ended" if now_unit >= until_unit else "used")
        if unit - now_unit > self._ahead_units_max:
            self._waits += 1
            allowed_at_ns = self._start_ns(unit - self._ahead_units_max)
            return NeedsWait((allowed_at_ns - self._latest_clock_ns) / 1e9)
        return None

    def _reserve(self, first_tick: int, end_tick: int, now_unit: int) -> None:
        """Reserve the ticks [first_tick, end_tick), and count the future units that they are the first to use."""
        last_unit = (end_tick - 1) >> self._sequence_bits
        if last_unit > now_unit:
            previous_unit = (first_tick - 1) >> self._sequence_bits
            self._borrowed += max(0, last_unit - max(now_unit, previous_unit))
        self._ticks.next_tick = end_tick
        self._next_tick = end_tick

    def _unreserve_chunk(self) -> None:
        """
        Give the unused ids of the current chunk back, so that they can be reserved again.

        No other thread can take an id while the chunk is drained, because either `list` is one atomic call into C or
        every id is taken under the lock.
        """
        self._next_tick -= len(list(self._chunk))
        self._drop_chunk()

    def _drop_chunk(self) -> None:
        """
        Replace the current chunk with an empty one, without giving its unused ids back.

        Publish first. If `_chunk` were emptied first and an exception such as KeyboardInterrupt followed, `mint` would
        keep the old chunk. `mint_many` would not know of it, so `mint` could return smaller ids after a block.
        """
        self._publish(_EMPTY, _LONG_AGO)
        self._chunk = _EMPTY

    def _first_unused_unit(self) -> int:
        """Return the first unit in which no tick has been reserved."""
        ticks_per_unit = 1 << self._sequence_bits
        return (self._next_tick + ticks_per_unit - 1) // ticks_per_unit  # rounded up

    # -- id time, always under the lock --------------------------------------------------------------------

    def _observe_time(self) -> int:
        """Return the current unit of id time. Also count a backward step of the clock, and flag a due renewal."""
        clock_ns = self._clock_ns()
        if clock_ns < self._latest_clock_ns:
            self._regressions += 1
        self._latest_clock_ns = clock_ns
        now_unit = self._base_unit + (clock_ns - self._base_ns) // self._unit_ns
        ticks = self._ticks
        if len(ticks.minters) > 1:
            # Otherwise a minter whose clock is behind would find the others' ticks too far ahead, and wait for ever.
            now_unit = max(now_unit, ticks.now_unit)
            if now_unit < self._until_unit:  # a time at which this minter cannot mint must not hold up the others
                ticks.now_unit = now_unit
        if self._renew_at_unit is not None and now_unit >= self._renew_at_unit:
            self._renew_at_unit = None
            self._is_renewal_due = True
        return now_unit

    def _unit_at(self, clock_ns: int) -> int:
        """Return the unit of id time at a given reading of `clock_ns`."""
        return self._base_unit + (clock_ns - self._base_ns) // self._unit_ns

    def _start_ns(self, unit: int) -> int:
        """Return the reading of `clock_ns` at which `unit` begins."""
        return self._base_ns + (unit - self._base_unit) * self._unit_ns

    def _chunk_deadline_ns(self) -> int:
        """Return the reading of `fast_clock_ns` at which the chunk expires, because its unit ends."""
        # The two clocks have different origins, so measure the remaining time on one and add it to the other.
        remaining_ns = self._start_ns(self._chunk_unit + 1) - self._latest_clock_ns
        return self._latest_fast_clock_ns + remaining_ns

    def _set_id_time(self, base_unit: int, base_ns: int) -> None:
        """Set id time, such that `base_unit` begins when `clock_ns` reads `base_ns`."""
        self._base_unit = base_unit
        self._base_ns = base_ns


# -- the two implementations of `Minter.mint` ------------------------------------------------------------------


def _interpreter_needs_lock() -> bool:
    """Return True if this interpreter runs threads in parallel, so that a shared iterator needs a lock."""
    return sys.implementation.name != "cpython" or not sys._is_gil_enabled()


_Publish = Callable[[Iterator[int], int], None]
"""A function that gives `mint` a chunk, and the time on the fast clock until which it may take ids from that chunk."""


def _make_unlocked_mint(minter: Minter) -> tuple[Callable[[], int], _Publish]:
    """
    Return lock-free `mint` and `publish` functions, for interpreters on which a call into C is atomic.

    Advancing the chunk is a single call into C that no other thread can interrupt, so no id is taken twice. Only
    creating the next chunk needs the lock. A call that starts after another has returned uses the same chunk or a later
    one, and therefore gets a larger id.

    `mint` takes the next id from the chunk, and `publish` replaces the chunk and its deadline. They are closures, so
    that `mint` does not have to look up any attribute.
    """
    fast_clock_ns = minter._fast_clock_ns
    refill = minter._refill
    chunk = _EMPTY
    deadline_ns = _LONG_AGO

    def mint() -> int:
        if fast_clock_ns() < deadline_ns:
            for number in chunk:  # the fastest way to take the next element, if there is one
                return number
        while True:
            refill()
            # Do not check the time again, or a slow thread might never get an id. We loop because other threads may
            # have emptied the chunk.
            for number in chunk:
                return number

    def publish(new: Iterator[int], new_deadline_ns: int) -> None:
        nonlocal chunk, deadline_ns
        chunk = new
        deadline_ns = new_deadline_ns

    return mint, publish


def _make_locked_mint(minter: Minter) -> tuple[Callable[[], int], _Publish]:
    """Return `mint` and `publish` functions that use the minter's lock, for interpreters with parallel threads."""
    fast_clock_ns = minter._fast_clock_ns
    refill = minter._refill
    chunk = _EMPTY
    deadline_ns = _LONG_AGO

    def mint() -> int:
        with minter._lock:
            if fast_clock_ns() < deadline_ns:
                for number in chunk:
                    return number
        while True:
            refill()
            with minter._lock:
                for number in chunk:
                    return number

    def publish(new: Iterator[int], new_deadline_ns: int) -> None:
        nonlocal chunk, deadline_ns
        chunk = new
        deadline_ns = new_deadline_ns

    return mint, publish
