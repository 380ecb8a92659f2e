"""Minting: making ids from granted windows, each id at most once, in any number of threads.

**Speed.** Ids come from a *chunk*, an iterator over a range. Taking its next element is one call into C that
no other thread can interrupt, so no id of a chunk is taken twice, and `mint` needs no lock. Chunks are made
under a lock, from ticks above all those reserved before. So ids never repeat. And a mint that begins after
another has ended uses the same chunk or a later one, so its id is larger. The clock only decides when a chunk
is too old. Interpreters without a global lock take each element under the lock.

::

    install() --> chunk --mint()--> chunk used up, or its unit over --> next chunk
                                        |                  |
                          window ended: NeedsWindow   too far ahead of time: NeedsWait

Invariants: the unit of each id lies in an installed window. The ids of one minter rise strictly, across
windows, workers and clocks that step back. After `revoke()`, and in a forked child, no id is minted.

This module neither grants windows nor waits. `NeedsWindow` and `NeedsWait` ask the caller for both.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import length_hint
from typing import Final, Literal, TypeVar, TypeVarTuple, Unpack, overload

from coordlib import fork, system
from coordlib.errors import ClusterClosed, ForkedError, IdOverflow, UsageError
from coordlib.ids.layout import Layout

__all__ = ["IdBlock", "Minter", "MinterInfo", "NeedsWait", "NeedsWindow", "local_clock_ns"]

# Ids in a chunk. Making one takes a microsecond, which is little for each id. Returning the rest of one, as
# mint_many() does, takes a list of them, which must be short. Measured: 64 to 1024 are equally fast.
_CHUNK: Final = 256
# Every clock is after this time. So a chunk with this deadline is checked before its next use.
_LONG_AGO: Final = -(1 << 127)
# Renew a window after a quarter of it. This leaves time for three more attempts before half of it has passed.
_RENEW_AFTER: Final = 4
# A reported time is late by its way over the network. Ignore differences up to a quarter of `max_ahead_ms`.
_TIME_TOLERANCE: Final = 4

# A chunk without ids. All minters share it.
_EMPTY: Final[Iterator[int]] = iter(range(0))

_T = TypeVar("_T")
_Arguments = TypeVarTuple("_Arguments")

local_clock_ns: Final = system.nanosecond_clock()
"""Nanoseconds of a clock that never steps back and also runs during suspend. Its origin is arbitrary."""


class NeedsWindow(Exception):
    """
    No id can be minted before `install()` or `extend()`. Nothing was minted.

    `reason` is "none" before the first window, "ended" after the window's time, or "used" if its ids are used
    up earlier.
    """

    def __init__(self, reason: Literal["none", "ended", "used"]) -> None:
        super().__init__(reason)
        self.reason = reason


class NeedsWait(Exception):
    """The next id would be too far ahead of time. Try again after about `seconds`. Nothing was minted."""

    def __init__(self, seconds: float) -> None:
        super().__init__(seconds)
        self.seconds = seconds


@dataclass(frozen=True, slots=True)
class MinterInfo:
    """
    The state and the counters of a minter.

    `worker` and the window, `from_unit` to `until_unit` (excluded), are those of the last `install()`; `worker` is
    None before the first. `now_unit` is the current id time, even outside the window. `borrowed` counts units that
    were used early, `regressions` the times that the clock had stepped back, and `waits` the mints that had to wait.
    """

    worker: int | None
    from_unit: int
    until_unit: int
    now_unit: int
    borrowed: int
    regressions: int
    waits: int


class IdBlock(Sequence[int]):
    """
    Consecutive ids of a layout whose worker is not lowest. Takes as little memory as a `range`.

    Immutable and hashable. Slices are blocks. Two blocks are equal if they hold the same ids in the same order.
    """

    __slots__ = ("_base", "_mask", "_shift", "_ticks")

    def __init__(self, ticks: range, sequence_bits: int, worker_bits: int, worker: int) -> None:
        self._ticks = ticks
        self._shift = worker_bits
        self._mask = (1 << sequence_bits) - 1
        self._base = worker << sequence_bits

    def _id(self, tick: int) -> int:
        sequence = tick & self._mask
        return (tick ^ sequence) << self._shift | self._base | sequence

    def __len__(self) -> int:
        return len(self._ticks)

    @overload
    def __getitem__(self, index: int) -> int: ...
    @overload
    def __getitem__(self, index: slice) -> IdBlock: ...
    def __getitem__(self, index: int | slice) -> int | IdBlock:
        if isinstance(index, slice):
            part = IdBlock.__new__(IdBlock)
            part._ticks, part._shift = self._ticks[index], self._shift
            part._mask, part._base = self._mask, self._base
            return part
        return self._id(self._ticks[index])

    def __iter__(self) -> Iterator[int]:
        return map(self._id, self._ticks)

    def __contains__(self, value: object) -> bool:
        if not isinstance(value, int):
            return False
        sequence = value & self._mask
        tick = (value >> self._shift) & ~self._mask | sequence
        return tick in self._ticks and self._id(tick) == value

    def _key(self) -> tuple[object, ...]:
        return (self._ticks, self._shift, self._mask, self._base) if self._ticks else ()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, IdBlock) and self._key() == other._key()

    def __hash__(self) -> int:
        return hash(self._key())

    def __repr__(self) -> str:
        return f"<IdBlock of {len(self)} ids from {self[0]} to {self[-1]}>" if self else "<IdBlock, empty>"


def _interpreter_needs_lock() -> bool:
    """Whether threads can run at the same time here, so that a shared iterator needs a lock."""
    return sys.implementation.name != "cpython" or not getattr(sys, "_is_gil_enabled", lambda: True)()


_Publish = Callable[[Iterator[int], int], None]


def _make_unlocked_mint(minter: Minter) -> tuple[Callable[[], int], _Publish]:
    """Return `mint` and `publish` for interpreters where a call into C is atomic for threads."""
    fast_clock_ns, refill = minter._fast_clock_ns, minter._refill
    chunk = _EMPTY
    deadline_ns = _LONG_AGO

    def mint() -> int:
        if fast_clock_ns() < deadline_ns:
            for number in chunk:  # take the next one, if any. This is the fastest way
                return number
        while True:
            refill()
            # Do not check the time again, or a slow thread might never get an id. Other threads may have emptied the
            # chunk.
            for number in chunk:
                return number

    def publish(new: Iterator[int], new_deadline_ns: int) -> None:
        nonlocal chunk, deadline_ns
        chunk = new
        deadline_ns = new_deadline_ns

    return mint, publish


def _make_locked_mint(minter: Minter) -> tuple[Callable[[], int], _Publish]:
    """Return `mint` and `publish` for interpreters where threads run at the same time."""
    fast_clock_ns, refill = minter._fast_clock_ns, minter._refill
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


class Minter:
    """
    Mints the ids of one process, from the windows that it is given. Any thread may call any method at any time.

    Id time starts with the granted time and advances with the clock. The ids of one minter rise strictly: if
    one call ends before another begins, its ids are smaller.

    Args:
        layout: The structure of the ids.
        clock_ns: Nanoseconds of a steady clock with any origin. If it steps back, ids continue from the last one until they are
            `max_ahead_ms` ahead.
        fast_clock_ns: A cheaper clock, read for every id to detect the end of a unit; `clock_ns` is read once
            for each chunk. None: `clock_ns` itself; for the default clock, the cheapest one.
        max_ahead_ms: How far ids may be ahead of time, if a program asks for more than the layout has. With
            the layout's `on_overflow="wait"` they are never ahead.
        on_exhausted: Called without locks, with a NeedsWindow or NeedsWait, instead of raising it. When it
            returns, the mint is repeated; if it raises, the mint raises the same.
        on_renewal_due: Called without locks, once for each window and extension, by the first mint after a
            quarter of it. Must not block. If it raises, the mint raises the same and mints nothing.
        on_forked: Called in a forked child, which can mint again after `install()`. None: a forked child never can.
        lock_every_call: Whether to take each id under the lock. None: only if the interpreter needs it.

    Raises:
        UsageError: `max_ahead_ms` is less than a unit of the layout.
    """

    mint: Callable[[], int]
    """
    Return a new id, 0 <= id < 2**63. It is larger than every id whose mint ended before this one began.

    Raises:
        NeedsWindow, NeedsWait: Nothing was minted; see `on_exhausted`.
        IdOverflow: The layout has no ids left.
        ClusterClosed: After `revoke()`.
        ForkedError: In a forked child, without `on_forked`.
        UsageError: A signal handler or a finalizer interrupted this minter and called it.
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
        # It may stand still while the machine is suspended. This matters at most until the end of the chunk.
        self._fast_clock_ns = fast_clock_ns or (time.monotonic_ns if clock_ns is local_clock_ns else clock_ns)
        self._on_exhausted = on_exhausted
        self._on_renewal_due = on_renewal_due
        self._on_forked = on_forked
        self._unit_ns = layout.unit_ms * 1_000_000
        self._bits = layout.sequence_bits
        self._borrows = layout.on_overflow == "borrow"
        self._ahead_max = max_ahead_ms // layout.unit_ms if self._borrows else 0
        self._block_max = max(1, self._ahead_max) << self._bits

        # Reentrant, to tell an interrupting call of the same thread from a call of another one: see _run_locked.
        self._lock = threading.RLock()
        self._is_running = False
        self._renewal_due = False
        self._stop_error: Callable[[], Exception] | None = None
        self._is_stopped = False  # for ever, not only until the next window

        self._worker: int | None = None
        self._from_unit = self._until_unit = 0
        # Id time: the unit _base_unit began when the clock showed _base_ns.
        self._base_unit = self._base_ns = 0
        self._latest_ns = self._latest_fast_ns = _LONG_AGO
        self._renew_at_unit: int | None = None
        # Invariant: no tick from _next_tick on was ever reserved. The rest of _chunk ends at _next_tick and
        # belongs to _chunk_unit. All other ticks below _next_tick are used, or will never be.
        self._next_tick = 0
        self._chunk = _EMPTY
        self._chunk_unit = 0
        self._borrowed = self._regressions = self._waits = 0

        locked = _interpreter_needs_lock() if lock_every_call is None else lock_every_call
        self.mint, self._publish = (_make_locked_mint if locked else _make_unlocked_mint)(self)
        fork.register(self, is_kept=False)

    # -- windows ---------------------------------------------------------------------------------------------

    def install(self, worker: int, from_unit: int, until_unit: int, now_unit: int) -> None:
        """
        Mint from a new window, the units [from_unit, until_unit) of `worker`. The rest of the last window is dropped.

        The window must be granted to this process, and never to another one. Id time becomes `now_unit`, or
        `from_unit` if that is later. After `revoke()`, and in a forked child without `on_forked`, this does nothing.

        Raises:
            UsageError: The layout does not have this worker or these units.
        """
        layout = self.layout
        if not 0 <= worker < layout.workers or not 0 <= from_unit < min(until_unit, layout.units_max):
            raise UsageError(
                f"worker {worker}, units {from_unit} to {until_unit}: not a window of the layout {layout.name!r}"
            )
        self._run_locked(self._install, worker, from_unit, min(until_unit, layout.units_max), now_unit)

    def _install(self, worker: int, from_unit: int, until_unit: int, now_unit: int) -> None:
        if self._is_stopped:
            return
        self._stop_error = None
        self._return_chunk()
        if worker != self._worker:
            # Within a unit, a smaller worker number can give smaller ids. So start with the next unit.
            self._next_tick = self._used_units() << self._bits
        self._next_tick = max(self._next_tick, from_unit << self._bits)
        self._worker = worker
        self._from_unit, self._until_unit = from_unit, until_unit
        self._set_time(max(now_unit, from_unit), self._clock_ns())

    def extend(self, until_unit: int, now_unit: int) -> None:
        """
        Extend the window to `until_unit` (never shorten it), and set id time to `now_unit`.

        If id time was behind, it follows at once. If it was ahead, it goes back by at most a quarter of
        `max_ahead_ms`, so that no mint has to wait. After `revoke()` and in a forked child this does nothing.

        Raises:
            UsageError: There is no window.
        """
        self._run_locked(self._extend, until_unit, now_unit)

    def _extend(self, until_unit: int, now_unit: int) -> None:
        if self._stop_error is not None:
            return
        if self._worker is None:
            raise UsageError("there is no window to extend: call install() first")
        self._until_unit = max(self._until_unit, min(until_unit, self.layout.units_max))
        clock_ns = self._clock_ns()
        estimate = self._unit_at(clock_ns)
        slack = self._ahead_max // _TIME_TOLERANCE
        if estimate - slack <= now_unit <= estimate:
            self._set_time(self._base_unit, self._base_ns)
        else:
            self._set_time(max(now_unit, estimate - slack, self._from_unit), clock_ns)
        self._schedule_renewal(self._unit_at(clock_ns))

    def retry_renewal(self, after_ms: int = 0) -> None:
        """Have `on_renewal_due` called again by the first mint after `after_ms`, because the renewal has failed."""
        self._run_locked(self._retry_renewal, after_ms // self.layout.unit_ms)

    def _retry_renewal(self, after_units: int) -> None:
        if self._stop_error is None and self._worker is not None:
            self._renew_at_unit = self._unit_at(self._clock_ns()) + after_units
            self._publish(self._chunk, _LONG_AGO)

    def revoke(self) -> int:
        """
        Stop until `restart`. Every mint that begins from now on raises ClusterClosed.

        A signal handler may call this. A repeated call returns the same.

        Returns: The first unit of the window that is not used and never will be, so that the rest can be
            returned. It is not below `from_unit`. 0 if there was no window.
        """
        # Not through _run_locked: a mint that this call interrupts checks _stop_error before it returns an id.
        with self._lock:
            if not self._is_stopped:
                self._is_stopped = True
                self._stop(
                    lambda: ClusterClosed(
                        "this generator of ids was closed with its cluster: start that again"
                    )
                )
            return self._used_units()

    def restart(self) -> None:
        """After `revoke`: mint again, as soon as a new window is installed."""
        with self._lock:
            self._stop(lambda: NeedsWindow("none"))
            self._is_stopped = False
        fork.register(self, is_kept=False)

    def after_fork_in_child(self) -> None:
        """
        Stop in a forked child, permanently or until it has a window of its own. Every fork calls this.

        The parent continues with the present window.
        """
        # A thread of the parent may have held the old lock.
        self._lock = threading.RLock()
        self._is_running = False
        if self._on_forked is not None and not self._is_stopped:
            self._stop(lambda: NeedsWindow("none"))
            fork.register(self, is_kept=False)  # for the children of this child
            self._on_forked()
            return
        self._is_stopped = True
        self._stop(
            lambda: ForkedError(
                "this generator of ids belongs to the parent process, which continues to mint with the same worker number. "
                "Create a new one in this process: coordlib.ids.standalone(worker=...) needs a worker number that no other "
                "process uses, and the generators of a cluster get one by themselves"
            )
        )

    def _stop(self, error: Callable[[], Exception]) -> None:
        self._stop_error = error
        self._return_chunk()

    def info(self) -> MinterInfo:
        """Return the window and the counters, all of the same moment."""
        with self._lock:
            return MinterInfo(
                self._worker,
                self._from_unit,
                self._until_unit,
                self._unit_at(self._clock_ns()) if self._worker is not None else 0,
                self._borrowed,
                self._regressions,
                self._waits,
            )

    # -- minting ---------------------------------------------------------------------------------------------

    @property
    def block_max(self) -> int:
        """Most ids of one `mint_many()`: those of `max_ahead_ms`, or of one unit if the layout waits."""
        return self._block_max

    def mint_many(self, count: int) -> Sequence[int]:
        """
        Return `count` new consecutive ids, in order: a `range` if the layout's worker is lowest, else an `IdBlock`.

        It mints all of them or none. They are larger than every id whose mint ended before this call began.
        The call takes little more time than `mint`.

        Raises:
            UsageError: `count` is negative or above `block_max`; and as for `mint`.
            NeedsWindow, NeedsWait, IdOverflow, ClusterClosed, ForkedError: As for `mint`.
        """
        if isinstance(count, bool) or not isinstance(count, int) or not 0 <= count <= self._block_max:
            raise UsageError(
                f"mint_many() gives 0 to {self._block_max} ids of the layout {self.layout.name!r} at once, not {count!r}: "
                "call it several times"
            )
        while True:
            outcome = self._run_locked(self._take_block, count)
            if not isinstance(outcome, Exception):
                return outcome
            self._handle_need(outcome)

    def _refill(self) -> None:
        """Publish a new chunk, or let `on_exhausted` help. Raises if neither is possible."""
        outcome = self._run_locked(self._next_chunk)
        if outcome is not None:
            self._handle_need(outcome)

    def _handle_need(self, need: Exception) -> None:
        if self._on_exhausted is None or not isinstance(need, NeedsWindow | NeedsWait):
            raise need
        self._on_exhausted(need)

    def _run_locked(self, step: Callable[[Unpack[_Arguments]], _T], *arguments: *_Arguments) -> _T:
        fork.process()  # notices a fork without hooks; once for each chunk, because `mint` has no time for it
        with self._lock:
            # With a lock that is not reentrant, this call and the interrupted one would wait for each other.
            if self._is_running:
                raise UsageError(
                    "a signal handler or a finalizer asked for an id while it interrupted another mint: mint ids outside "
                    "the handler"
                )
            self._is_running = True
            try:
                outcome = step(*arguments)
            finally:
                self._is_running = False
            if not self._renewal_due:
                return outcome
            self._renewal_due = False
        if self._on_renewal_due is not None:
            self._on_renewal_due()
        return outcome

    def _next_chunk(self) -> Exception | None:
        # Read the fast clock first. A pause between the two then ends the chunk too early, never too late.
        self._latest_fast_ns = self._fast_clock_ns()
        now = self._now()
        if isinstance(now, Exception):
            return now
        if self._chunk_unit >= now and length_hint(self._chunk):
            # Another thread has made this chunk, or the time was set.
            self._publish(self._chunk, self._deadline_ns())
            return None
        self._drop_chunk()
        bits = self._bits
        first = max(self._next_tick, now << bits)
        unit = first >> bits
        problem = self._check_unit(unit, now)
        if problem is not None:
            return problem
        end = min(first + _CHUNK, (unit + 1) << bits)
        # Reserve first. After an interruption, these ticks are lost, but never reserved again.
        self._reserve(first, end, now)
        assert self._worker is not None
        low = self.layout.compose(unit, first & ((1 << bits) - 1), self._worker)
        step = self.layout.workers if self.layout.worker_is_lowest else 1
        self._chunk_unit = unit
        self._chunk = iter(range(low, low + (end - first) * step, step))
        self._publish(self._chunk, self._deadline_ns())
        # A signal handler may have interrupted this method, and called revoke() or forked.
        if self._stop_error is not None:
            self._return_chunk()
            return self._stop_error()
        return None

    def _take_block(self, count: int) -> Sequence[int] | Exception:
        now = self._now()
        if isinstance(now, Exception):
            return now
        # Few calls, because the time matters even for a block of a thousand ids.
        if self._chunk is not _EMPTY:
            if self._chunk_unit >= now:
                self._return_chunk()
            else:
                self._drop_chunk()
        bits = self._bits
        first = now << bits
        if first < self._next_tick:
            first = self._next_tick
        if not self._borrows and (first & ((1 << bits) - 1)) + count > 1 << bits:
            first = ((first >> bits) + 1) << bits
        end = first + count
        last = (end - 1 if count else first) >> bits
        if last > now or last >= self._until_unit:
            problem = self._check_unit(last, now)
            if problem is not None:
                return problem
        self._reserve(first, end, now)
        layout, worker = self.layout, self._worker
        assert worker is not None
        if layout.worker_is_lowest:
            shift = layout.worker_bits
            block: Sequence[int] = range(first << shift | worker, end << shift | worker, 1 << shift)
        else:
            block = IdBlock(range(first, end), bits, layout.worker_bits, worker)
        return block if self._stop_error is None else self._stop_error()

    # -- bookkeeping, always under the lock ------------------------------------------------------------------

    def _now(self) -> int | Exception:
        """Return the current unit, or the reason why nothing can be minted. Also detects clock steps and due renewals."""
        if self._stop_error is not None:
            return self._stop_error()
        if self._worker is None:
            return NeedsWindow("none")
        clock_ns = self._clock_ns()
        if clock_ns < self._latest_ns:
            self._regressions += 1
        self._latest_ns = clock_ns
        now = self._base_unit + (clock_ns - self._base_ns) // self._unit_ns
        if self._renew_at_unit is not None and now >= self._renew_at_unit:
            self._renew_at_unit = None
            self._renewal_due = True
        return now

    def _check_unit(self, unit: int, now: int) -> Exception | None:
        """Return the reason why no id of `unit` can be minted now, or None."""
        until = self._until_unit
        if unit >= until:
            if until == self.layout.units_max:
                return IdOverflow(
                    f"the layout {self.layout.name!r} has no ids left: it ends at {self.layout.expires_at}. "
                    "Use a generator with another name and a later epoch"
                )
            return NeedsWindow("ended" if now >= until else "used")
        if unit - now > self._ahead_max:
            self._waits += 1
            return NeedsWait((self._start_ns(unit - self._ahead_max) - self._latest_ns) / 1e9)
        return None

    def _reserve(self, first: int, end: int, now: int) -> None:
        last = (end - 1) >> self._bits
        if last > now:
            self._borrowed += max(0, last - max(now, (first - 1) >> self._bits))
        self._next_tick = end

    def _return_chunk(self) -> None:
        """
        Return the rest of the chunk. `list` is one call into C, or all takes happen under the lock, so nobody
        takes from it meanwhile.
        """
        self._next_tick -= len(list(self._chunk))
        self._drop_chunk()

    def _drop_chunk(self) -> None:
        """Replace the chunk by an empty one. Publish that first: if this is interrupted, the next call drops `_chunk` again."""
        self._publish(_EMPTY, _LONG_AGO)
        self._chunk = _EMPTY

    def _used_units(self) -> int:
        return -(-self._next_tick >> self._bits)

    def _unit_at(self, clock_ns: int) -> int:
        return self._base_unit + (clock_ns - self._base_ns) // self._unit_ns

    def _start_ns(self, unit: int) -> int:
        return self._base_ns + (unit - self._base_unit) * self._unit_ns

    def _deadline_ns(self) -> int:
        """Return the end of the chunk's unit, by the fast clock."""
        return self._latest_fast_ns + self._start_ns(self._chunk_unit + 1) - self._latest_ns

    def _set_time(self, base_unit: int, base_ns: int) -> None:
        self._base_unit, self._base_ns = base_unit, base_ns
        self._latest_ns = _LONG_AGO
        self._schedule_renewal(base_unit)
        # The next mint checks the chunk against the new time.
        self._publish(self._chunk, _LONG_AGO)

    def _schedule_renewal(self, now: int) -> None:
        self._renew_at_unit = now + max(0, self._until_unit - now) // _RENEW_AFTER
