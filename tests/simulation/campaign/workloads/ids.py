"""Ids: each process mints them in windows that the cluster grants. Every id is compared with all earlier ones.

Each process has handles for some of three generators: one with many workers, one with few workers and short windows,
and one with a wrong clock. Ids are minted in *series*, one by one or in blocks, most of them without a request. Handles
are closed, and end with their processes.

The replies to a process tell which windows it has, so each id can be checked at once. The model of the log is in
`tests.simulation.checks.log_model`.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

from coordlib.api.ids import _IdsBase
from coordlib.cbor import decode
from coordlib.errors import (
    ClusterClosed,
    DefiniteError,
    IdLeaseExpired,
    NotHolder,
    Overloaded,
    QuotaExceeded,
    UsageError,
)
from coordlib.ids.inspecting import IdInfo
from coordlib.ids.layout import Layout
from coordlib.ids.minter import NeedsWait, NeedsWindow
from coordlib.machine import commands
from coordlib.machine.ids import IdWindows
from coordlib.operations.request import OpGen, Pause, Request
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.processes import WALL_MS, MemberProcess, Process
from coordlib.wire.messages import RequestKind
from tests.simulation.campaign.workloads.base import Outcome, Service, Site, Task, Worker

__all__ = ["Handle", "Ids", "Name"]

EPOCH_MS: Final = 1_600_000_000_000
UNSET_EPOCH_MS: Final = 1
"""The epoch if wall clocks differ much."""

SANE_OFFSET_MS_MAX: Final = 3000
AHEAD_MS_MAX: Final = 3000
"""Ids may be a second ahead if many are needed. The rest is for clocks and late replies."""

BEHIND_MS_MAX: Final = 62_000
"""The reports of wall clocks may be held back for a minute. Then the date follows them back."""

CLOSE_MS: Final = 1000
PAUSED_MS: Final = 50
SERIES_MAX: Final = 30
KEPT_MAX: Final = 20
SKIP_SHARE: Final = 0.01
CLOCK_STEPS_MS: Final = (-3_600_000, -5000, -800, -50, 50, 800, 5000, 3_600_000)


class _Window:
    """A window, as its holder knows it."""

    def __init__(self, handle: Handle | None, worker: int, number: int, begin: int, until: int) -> None:
        self.handle = handle
        self.worker = worker
        self.number = number
        self.begin = begin
        self.until = until
        self.extended_at = begin
        self.is_given_back = False

    def __str__(self) -> str:
        who = "the final read" if self.handle is None else self.handle.worker.name
        return f"lease {self.number} of worker {self.worker}, {self.begin} to {self.until}, of {who}"


class _UsedTicks:
    """The used ticks of one worker, as ordered ranges without overlaps."""

    def __init__(self) -> None:
        self.starts: list[int] = []
        self.ends: list[int] = []
        self.who: list[Handle] = []

    def add(self, start: int, end: int, who: Handle) -> Handle | None:
        """Add a range. Return the handle that has already used a part of it, if any."""
        starts, ends = self.starts, self.ends
        place = bisect_right(starts, start)
        if place and ends[place - 1] > start:
            return self.who[place - 1]
        if place < len(starts) and starts[place] < end:
            return self.who[place]
        if place and ends[place - 1] == start and self.who[place - 1] is who:
            ends[place - 1] = end
        else:
            starts.insert(place, start)
            ends.insert(place, end)
            self.who.insert(place, who)
        return None


class Name:
    """A generator with its layout, and all ids and windows so far."""

    def __init__(self, name: str, layout: Layout, window_ms: int, *, is_steady: bool = True) -> None:
        self.name = name
        self.layout = layout
        self.window_ms = window_ms
        self.is_steady = is_steady  # uses the clock of its process
        self.stretch_ms = window_ms  # the longest requested window
        self.runs: dict[int, _UsedTicks] = {}  # by worker
        self.windows: dict[int, list[_Window]] = {}

    def parts(self, number: int) -> tuple[int, int]:
        """Return the tick and the worker of an id, according to the documented order of bits."""
        layout = self.layout
        if layout.worker_is_lowest:
            return number >> layout.worker_bits, number & ((1 << layout.worker_bits) - 1)
        high, sequence = number >> layout.sequence_bits, number & ((1 << layout.sequence_bits) - 1)
        unit, worker = high >> layout.worker_bits, high & ((1 << layout.worker_bits) - 1)
        return unit << layout.sequence_bits | sequence, worker

    def time_ms(self, unit: int) -> int:
        return self.layout.epoch + unit * self.layout.unit_ms


class Handle:
    """The handle of one process for a generator."""

    def __init__(self, worker: Worker, generator: Name) -> None:
        self.worker = worker
        self.generator = generator
        self.ids: _IdsBase
        self.window: _Window | None = None
        self.last = -1  # its greatest id
        self.kept: deque[int] = deque(maxlen=KEPT_MAX)  # its latest ids
        self.shift_ms = 0
        self.was_paused = False
        self.is_closed = False

    def __str__(self) -> str:
        return f"{self.worker.name} ({self.generator.name}, {self.window})"

    def clock_ns(self) -> int:
        return (self.worker.process.clock() + self.shift_ms) * 1_000_000


class _Series:
    def __init__(self, handle: Handle, left: int, gap_ms: int, block: int) -> None:
        self.handle = handle
        self.left = left
        self.gap_ms = gap_ms
        self.block = block  # size of the blocks; 0: single ids


class Ids(Service):
    """Series of ids, closed handles, clock steps, and sometimes an operator who skips time."""

    name = "ids"
    weight = 1.2

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        chance = site.world.choices.stream("ids")
        offset_ms = site.world.clock.wall_offset_ms_max
        epoch = EPOCH_MS if offset_ms <= SANE_OFFSET_MS_MAX else UNSET_EPOCH_MS
        self._generators = (
            Name(
                "wide",
                Layout(time_bits=41, sequence_bits=12, worker_bits=10, epoch_ms=epoch, name="wide"),
                chance.choice((2000, 6000, 15_000)),
            ),
            Name(
                "few",
                Layout(
                    time_bits=39,
                    sequence_bits=3,
                    worker_bits=chance.choice((1, 2, 3)),
                    unit_ms=10,
                    epoch_ms=epoch,
                    worker_is_lowest=False,
                    name="few",
                    on_overflow=chance.choice(("borrow", "wait")),
                ),
                chance.choice((800, 1500, 3000)),
            ),
            Name(
                "unsteady",
                Layout(time_bits=41, sequence_bits=6, worker_bits=6, epoch_ms=epoch, name="unsteady"),
                chance.choice((2000, 5000)),
                is_steady=False,
            ),
        )
        self._handles: dict[Worker, dict[Name, Handle]] = {}
        self._leaving: dict[Worker, None] = {}
        self._has_sane_clocks = site.are_clocks_bounded and offset_ms <= SANE_OFFSET_MS_MAX
        self._skipped_ms = 0  # by how much a skip has put ids ahead of time
        self._may_skip = chance.random() < 0.5  # at most once
        self._has_skipped = False

    # -- operations --------------------------------------------------------------------------------------------------

    def begin(self, worker: Worker) -> None:
        if worker in self._leaving:
            return
        stream = worker.stream(self.site, self.name)
        generator = stream.choice(self._generators)
        handle = self._handles[worker].get(generator) or self._open(worker, generator)
        chance = stream.random()
        if handle.window is not None and chance < (0.2 if generator.layout.workers < 16 else 0.05):
            self._close_handle(handle, lambda: None)
        elif chance > 0.95 and handle.kept:
            self._inspect(handle, stream)
        elif chance > 0.95 - SKIP_SHARE and self._may_skip:
            self._skip(worker, stream)
        else:
            if not generator.is_steady and stream.random() < 0.5:
                self._step_clock(handle, stream)
            block = 0 if stream.random() < 0.6 else stream.choice((1, 7, 100, 700, 5000))
            block = min(block, handle.ids._minter.block_max)
            worker.credit -= 1  # it has no task, but counts for the load
            self.site.known += 1
            series = _Series(handle, stream.randint(1, SERIES_MAX), stream.choice((0, 20, 100, 400)), block)
            self._continue(series, stream)

    def _open(self, worker: Worker, generator: Name) -> Handle:
        handle = self._handles[worker][generator] = Handle(worker, generator)

        def begin(operation: OpGen[None]) -> None:
            worker.process.start_operation(self._watched(handle, operation))

        handle.ids = _IdsBase(
            worker.process, generator.name, generator.layout, generator.window_ms, clock_ns=handle.clock_ns, begin=begin
        )
        return handle

    def _step_clock(self, handle: Handle, stream: RandomStream) -> None:
        step_ms = stream.choice(CLOCK_STEPS_MS)
        handle.shift_ms += step_ms
        if step_ms < 0 and handle.window is not None:
            self.site.marks.hit("id_clock_stepped_back")

    # -- minting -----------------------------------------------------------------------------------------------------

    def _continue(self, series: _Series, stream: RandomStream) -> None:
        handle = series.handle
        process, world = handle.worker.process, self.site.world
        if self.site.is_stopped or handle.is_closed or handle.worker.is_ended or not process.is_up:
            return
        if process.is_paused:
            world.after(PAUSED_MS, self._continue, series, stream)
            return
        series.left -= 1
        for _ in range(stream.choice((1, 1, 1, 3, 20)) if not series.block else 1):
            if not self._mint(series, stream):
                return  # it continues after the wait
        if len(world.up_members) <= len(world.members) // 2:
            self.site.marks.hit("ids_minted_without_quorum")
        self._later(series, stream)

    def _later(self, series: _Series, stream: RandomStream) -> None:
        if series.left > 0:
            self.site.world.after(1 + stream.randint(0, series.gap_ms), self._continue, series, stream)

    def _mint(self, series: _Series, stream: RandomStream) -> bool:
        """
        Mint as the API does: at once if possible, otherwise by an operation that waits.

        Return whether it was at once.
        """
        handle, count = series.handle, series.block
        minter = handle.ids._minter
        try:
            numbers = minter.mint_many(count) if count else (minter.mint(),)
        except (NeedsWindow, NeedsWait) as need:
            if not count and self._has_window(handle):
                self.site.broken("ids", f"{handle} has to wait ({need!r}), but may mint: {minter.info()}")
            self._check_pause(handle)
            self._wait(series, stream, isinstance(need, NeedsWindow))
            return False
        self._check_ids(handle, numbers, handle.last)
        return True

    def _has_window(self, handle: Handle) -> bool:
        """Whether an id must be available now without a wait, according to the granted window and the time."""
        window, info, layout = handle.window, handle.ids._minter.info(), handle.generator.layout
        if window is None or info.worker != window.worker or layout.on_overflow != "borrow":
            return False
        last = handle.generator.parts(max(handle.last, 0))[0] >> layout.sequence_bits
        # If the clock stepped back after the request, it is before the window. Time is borrowed from the window as
        # well.
        first = max(last, window.begin)
        is_within = max(info.now_unit, first) + 2 < window.until
        return is_within and first - info.now_unit < 1000 // layout.unit_ms - 2

    def _check_pause(self, handle: Handle) -> None:
        window = handle.window
        if handle.was_paused and window is not None and handle.ids._minter.info().now_unit >= window.until:
            self.site.marks.hit("id_window_ended_while_paused")
        handle.was_paused = False

    def _wait(self, series: _Series, stream: RandomStream, is_for_window: bool) -> None:
        handle, worker = series.handle, series.handle.worker
        floor = handle.last
        count = series.block

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                self._check_ids(handle, task.result, floor)
            elif isinstance(task.error, IdLeaseExpired):
                self.site.marks.hit("id_lease_expired")
            elif isinstance(task.error, QuotaExceeded):
                self.site.marks.hit("id_workers_exhausted")
            elif isinstance(task.error, UsageError) and not isinstance(task.error, ClusterClosed):
                self.site.broken("ids", f"{task}: a usage error for a valid request")
            elif isinstance(task.error, Overloaded) and not worker.is_ended and not handle.is_closed:
                self._close_handle(handle, lambda: None)  # its clock is too far behind
                return
            if not worker.is_ended:
                self._later(series, stream)

        what = f"{count or 1} of {handle.generator.name}, for want of {'a window' if is_for_window else 'time'}"
        self.site.begin(worker, self.name, what, lambda _: handle.ids._mint_many_gen(count or 1), ended, cost=0)

    def _check_ids(self, handle: Handle, numbers: Sequence[int], floor: int) -> None:
        """Compare new ids with all earlier ones. `floor` is the greatest id that was complete when this call began."""
        generator = handle.generator
        first, last = numbers[0], numbers[-1]
        start, worker = generator.parts(first)
        end, worker_of_last = generator.parts(last)

        def broken(check: str, why: str) -> NoReturn:
            self.site.broken(check, f"{len(numbers)} ids from {first} to {last} of {handle}: {why}")

        if not 0 <= first <= last < 1 << 63 or worker != worker_of_last or end - start != len(numbers) - 1:
            broken("ids", f"not a block of one worker: ticks {start} to {end}, workers {worker} and {worker_of_last}")
        if first <= floor:
            broken("ids", f"not above {floor}, which this process minted before")
        handle.last = max(handle.last, last)
        handle.kept.append(last)
        runs = generator.runs.get(worker)
        if runs is None:
            runs = generator.runs[worker] = _UsedTicks()
        other = runs.add(start, end + 1, handle)
        if other is not None:
            broken("unique ids", f"{other} has already minted one of them")
        bits = generator.layout.sequence_bits
        start, end = start >> bits, end >> bits
        window = handle.window
        if window is None or window.worker != worker or not window.begin <= start <= end < window.until:
            broken("ids", f"units {start} to {end} of worker {worker} are outside its window")
        if generator.is_steady and self._has_sane_clocks:
            ahead_ms = generator.time_ms(end) - (WALL_MS + self.site.world.now) - self._skipped_ms
            if self._has_skipped:
                ahead_ms -= generator.stretch_ms  # the planned end of a lease that a skip has ended
            if ahead_ms > SANE_OFFSET_MS_MAX + AHEAD_MS_MAX:
                broken("id time", f"{ahead_ms} ms ahead of time")

    # -- windows -----------------------------------------------------------------------------------------------------

    def _watched(self, handle: Handle, operation: OpGen[None]) -> OpGen[None]:
        """Run the same operation, and record the granted windows."""
        try:
            step = next(operation)
            while True:
                assert isinstance(step, Request)
                args = decode(step.body) if step.kind == RequestKind.COMMAND else [0]
                asked_ms = self.site.world.now
                if args[0] == IdWindows.return_.number:
                    self._record_return(handle, args)
                elif args[0] in (IdWindows.lease.number, IdWindows.renew.number):
                    handle.worker.credit -= 1
                    window_ms = args[3 if args[0] == IdWindows.lease.number else 4]
                    handle.generator.stretch_ms = max(handle.generator.stretch_ms, window_ms)
                try:
                    reply = yield step
                except GeneratorExit:
                    operation.close()
                    raise
                except BaseException as error:
                    self.site.known += args[0] != IdWindows.return_.number and isinstance(error, DefiniteError)
                    if args[0] == IdWindows.renew.number and isinstance(error, NotHolder):
                        self.site.marks.hit("id_lease_lapsed")
                    step = operation.throw(error)
                else:
                    self.site.known += args[0] in (IdWindows.lease.number, IdWindows.renew.number)
                    if args[0] == IdWindows.lease.number:
                        self._record_grant(handle, commands.decode_reply(reply), asked_ms)
                    elif args[0] == IdWindows.renew.number:
                        self._record_extension(handle, args, commands.decode_reply(reply))
                    step = operation.send(reply)
        except StopIteration:
            pass

    def _record_grant(self, handle: Handle, results: list[Any], asked_ms: int) -> None:
        worker, number, begin, until, _, _ = results
        site, generator = self.site, handle.generator
        window = _Window(handle, worker, number, begin, until)
        self._record_window(generator, window)
        if not handle.is_closed:
            handle.window = window
        if self._has_sane_clocks:
            behind_ms = WALL_MS + asked_ms - generator.time_ms(begin)
            if behind_ms > SANE_OFFSET_MS_MAX + BEHIND_MS_MAX:
                site.broken("id time", f"{window} begins {behind_ms} ms before its request")

    def _record_window(self, generator: Name, window: _Window) -> None:
        """Record a granted window. It must not overlap with others of its worker."""
        others = generator.windows.setdefault(window.worker, [])
        for other in others:
            if other.begin < window.until and window.begin < other.until:
                self.site.broken("id windows", f"{window} overlaps with {other}")
        if others and others[-1].handle is not None and window.handle is not None:
            last, new = others[-1].handle, window.handle
            if last.worker is not new.worker:
                self.site.marks.hit("id_worker_passed_on")
        others.append(window)

    def _record_extension(self, handle: Handle, args: list[Any], results: list[Any]) -> None:
        _, _, worker, number, *_ = args
        until, _ = results
        generator = handle.generator
        windows = generator.windows.get(worker, [])
        window = next((w for w in windows if w.number == number and w.handle is handle), None)
        if window is None:
            self.site.broken("id windows", f"{handle} got an extension of lease {number}, which it never had")
        if window.is_given_back:
            return
        if until < window.until:
            self.site.broken("id windows", f"{window} was shortened to {until} by its renewal")
        now = handle.ids._minter.info().now_unit
        if now > (window.extended_at + window.until) // 2:
            self.site.marks.hit("id_renewal_late")
        window.extended_at = now
        window.until = until
        for other in windows:
            if other is not window and other.begin < until and window.begin < other.until:
                self.site.broken("id windows", f"{window} was extended and overlaps with {other}")

    def _record_return(self, handle: Handle, args: list[Any]) -> None:
        """Record the return of a window. Once it is sent, others may use the rest."""
        _, _, worker, number, used_until = args
        generator = handle.generator
        for window in generator.windows.get(worker, []):
            if window.number == number and window.handle is handle:
                window.is_given_back = True
                used = [end for end, who in self._ends(generator, worker) if who is handle]
                last = (max(used) - 1) >> generator.layout.sequence_bits if used else -1
                if last >= max(used_until, window.begin):
                    self.site.broken("ids", f"{window} is returned from {used_until} on, but was used until {last}")
                window.until = max(window.begin, min(window.until, used_until))

    @staticmethod
    def _ends(generator: Name, worker: int) -> list[tuple[int, Handle]]:
        runs = generator.runs.get(worker)
        return [] if runs is None else list(zip(runs.ends, runs.who, strict=True))

    # -- the end of a handle -----------------------------------------------------------------------------------------

    def _close_handle(self, handle: Handle, then: Callable[[], None]) -> None:
        """Close a handle as `close` of the cluster does: stop minting, and return the rest of the window."""
        site, worker = self.site, handle.worker
        handle.is_closed = True
        self._handles.get(worker, {}).pop(handle.generator, None)
        handle.ids._revoke()
        for mint in (handle.ids._minter.mint, lambda: handle.ids._minter.mint_many(3)):
            try:
                number = mint()
            except ClusterClosed:
                continue
            site.broken("ids", f"{handle} minted {number} after it was closed")
        if handle.ids.counters["borrowed"]:
            site.marks.hit("id_time_borrowed")
        if handle.window is not None:
            site.marks.hit("id_window_given_back")
        deadline = worker.process.clock() + CLOSE_MS
        operation = self._watched(handle, handle.ids._return_gen(deadline))
        site.begin(worker, self.name, f"return of {handle}", operation, lambda _: then())

    def _leave(self, worker: Worker, leave: Callable[[int], None], patience_ms: int) -> None:
        """Close a process: return its windows, then end its session."""
        if worker in self._leaving or not worker.process.is_up:
            return
        self._leaving[worker] = None
        handles = [handle for handle in self._handles.get(worker, {}).values() if handle.window is not None]
        left = len(handles)

        def given_back() -> None:
            nonlocal left
            left -= 1
            if left <= 0 and not worker.is_ended:
                leave(patience_ms)

        for handle in handles:
            self._close_handle(handle, given_back)
        if not handles:
            given_back()

    def worker_started(self, worker: Worker) -> None:
        self._handles[worker] = {}
        process = worker.process
        leave = process.leave

        def leave_in_order(patience_ms: int = 3000) -> None:
            self._leave(worker, leave, patience_ms)

        process.leave = leave_in_order  # type: ignore[method-assign]  # the API closes more than the node

    def worker_ended(self, worker: Worker) -> None:
        self._check_clock(worker.process)
        self._handles.pop(worker, None)
        self._leaving.pop(worker, None)

    # -- checks from outside -----------------------------------------------------------------------------------------

    def member_ended(self, member: MemberProcess) -> None:
        self._check_clock(member)

    def check(self) -> None:
        for member in self.site.world.up_members:
            self._check_clock(member)
        for worker, handles in self._handles.items():
            self._check_clock(worker.process)
            if worker.process.is_paused:
                for handle in handles.values():
                    handle.was_paused = True

    def _check_clock(self, process: Process) -> None:
        if process.wall_rate != 1000 or abs(process.wall_offset) > SANE_OFFSET_MS_MAX:
            self._has_sane_clocks = False

    def _inspect(self, handle: Handle, stream: RandomStream) -> None:
        """Inspect an id. The cluster may have forgotten its process, but must not name another one."""
        site, number = self.site, handle.kept[stream.randrange(len(handle.kept))]

        def ended(task: Task) -> None:
            if task.outcome is not Outcome.DONE:
                return
            info: IdInfo = task.result
            if info.node not in (None, handle.worker.name):
                site.broken("ids", f"{task}: {info}, but it was minted by {handle}")

        site.begin(handle.worker, self.name, f"inspect {number}", handle.ids._inspect_gen(number), ended)

    def _skip(self, worker: Worker, stream: RandomStream) -> None:
        """Set a floor for new windows, as an operator does after a restore. Harmless if nothing was lost."""
        site = self.site
        ahead_ms = stream.choice((-5000, 0, 2000, 60_000))
        self._may_skip, self._has_skipped = False, True
        self._skipped_ms = max(0, ahead_ms)  # whether it succeeds or not
        body = IdWindows.skip.encode(WALL_MS + site.world.now + ahead_ms)

        def skip() -> OpGen[bool]:
            try:
                yield Request(RequestKind.COMMAND, body, worker.process.clock() + 3000)
            except UsageError:
                return False  # the date is more than a year behind
            return True

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE and task.result:
                site.marks.hit("id_time_skipped")

        site.begin(worker, self.name, f"skip to {ahead_ms} ms from now", skip(), ended)

    # -- the end -----------------------------------------------------------------------------------------------------

    @property
    def is_quiet(self) -> bool:
        return not any(handle.ids._asking for handles in self._handles.values() for handle in handles.values())

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        """
        Check the generator with few workers: after all windows have ended, all workers are free, and there are no more.
        """
        generator = self._generators[1]
        set_back_ms = self.site.world.observer.date_set_back_ms  # leases last so much longer
        if not generator.windows or max(generator.stretch_ms, set_back_ms) > 5000:
            return  # the wait would be too long
        layout = generator.layout
        fields = (
            layout.time_bits,
            layout.sequence_bits,
            layout.worker_bits,
            layout.unit_ms,
            layout.epoch,
            int(layout.worker_is_lowest),
        )
        body = IdWindows.lease.encode(generator.name.encode(), fields, 30_000)
        process = worker.process
        limit = process.clock() + 2 * generator.stretch_ms + set_back_ms + 5000
        taken: dict[int, None] = {}
        while len(taken) < layout.workers:
            try:
                reply = yield Request(RequestKind.COMMAND, body, process.clock() + 5000)
            except QuotaExceeded as error:
                if error.details.get("limit") == "id_workers_max":
                    return  # other generators use the rest, which the log's model checks
                if process.clock() > limit:
                    self.site.broken(
                        "id workers",
                        f"only {sorted(taken)} of {generator.name} are free, but all windows have ended: {error}",
                    )
                yield Pause(0.1)
                continue
            number, lease, begin, until, _, _ = commands.decode_reply(reply)
            self._record_window(generator, _Window(None, number, lease, begin, until))
            taken[number] = None
        try:
            yield Request(RequestKind.COMMAND, body, process.clock() + 5000)
        except QuotaExceeded:
            return
        self.site.broken("id workers", f"{generator.name} has more than its {layout.workers} workers")
