"""
A workload that mints ids and checks that they are unique.

To mint ids, a process leases a *worker number* from the cluster for a period of time, called a *window*. Each id
contains that worker number and a timestamp within the window. The workload learns the windows from the cluster's
replies, so it can check each id immediately. `tests.simulation.checks.log_model` checks the replies themselves.

There are three id generators. The first has many worker numbers, the second has few worker numbers and short windows,
and the third has a clock that jumps. A process opens a `GeneratorClient` for each generator that it uses. It then makes
a *series* of calls, each of which mints either one id or a block of ids.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NoReturn

from coordlib.api.id_windows import WindowKeeper
from coordlib.api.ids import _IdsBase
from coordlib.cbor import decode
from coordlib.errors import (
    ClusterClosed,
    ConditionFailed,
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
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.processes import WALL_MS
from coordlib.testing.simulation.world import Process
from coordlib.wire.messages import RequestKind
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv

__all__ = ["GeneratorClient", "GeneratorRecord", "Ids"]

EPOCH_MS: Final = 1_600_000_000_000
UNSET_EPOCH_MS: Final = 1
"""The epoch for runs whose wall clocks may be far off."""

SANE_OFFSET_MS_MAX: Final = 3000
AHEAD_MS_MAX: Final = 3000
"""How far an id's time may be ahead: one second of borrowed time, plus a margin for clocks and late replies."""

BEHIND_MS_MAX: Final = 62_000
"""
How far a window may lag behind. Wall clock reports can be delayed by a minute, which sets the cluster's date back.
"""

CLOSE_MS: Final = 1000
PAUSED_MS: Final = 50
SERIES_MAX: Final = 30
RECENT_MAX: Final = 20
SKIP_SHARE: Final = 0.01
EXCLUDE_SHARE: Final = 0.15
CLOCK_STEPS_MS: Final = (-3_600_000, -5000, -800, -50, 50, 800, 5000, 3_600_000)


class _Window:
    """The period during which a process may mint ids with a leased worker number."""

    def __init__(self, client: GeneratorClient | None, worker: int, number: int, begin: int, until: int) -> None:
        self.client = client
        self.worker = worker
        self.number = number
        self.begin = begin
        self.until = until
        self.extended_at = begin
        self.is_returned = False

    def __str__(self) -> str:
        who = "the final read" if self.client is None else self.client.worker.name
        return f"lease {self.number} of worker {self.worker}, {self.begin} to {self.until}, of {who}"


class _UsedTicks:
    """
    The ids that have been minted with one worker number, stored as sorted, disjoint ranges of ticks.

    A *tick* is an id without its worker bits: the timestamp followed by the sequence number.
    """

    def __init__(self) -> None:
        self.starts: list[int] = []
        self.ends: list[int] = []
        self.who: list[GeneratorClient] = []

    def add(self, start: int, end: int, who: GeneratorClient) -> GeneratorClient | None:
        """
        Record that the client `who` has minted a range of ids.

        If the range overlaps an earlier one, record nothing and return the client that minted the earlier range.
        """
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


class GeneratorRecord:
    """The settings of an id generator, and a record of all ids and windows that it has issued."""

    def __init__(self, name: str, layout: Layout, window_ms: int, *, is_steady: bool = True) -> None:
        self.name = name
        self.layout = layout
        self.window_ms = window_ms
        self.is_steady = is_steady  # False if the workload makes this generator's clock jump
        self.longest_window_ms = window_ms  # the longest requested window
        self.runs: dict[int, _UsedTicks] = {}  # by worker
        self.windows: dict[int, list[_Window]] = {}
        self.excluded: set[int] = set()  # the workers in all requested exclusions, whatever their outcome

    def parts(self, number: int) -> tuple[int, int]:
        """Split an id into (tick, worker number). The tick is the id's timestamp followed by its sequence number."""
        layout = self.layout
        if layout.worker_is_lowest:
            return number >> layout.worker_bits, number & ((1 << layout.worker_bits) - 1)
        high, sequence = number >> layout.sequence_bits, number & ((1 << layout.sequence_bits) - 1)
        unit, worker = high >> layout.worker_bits, high & ((1 << layout.worker_bits) - 1)
        return unit << layout.sequence_bits | sequence, worker

    def time_ms(self, unit: int) -> int:
        return self.layout.epoch + unit * self.layout.unit_ms


class GeneratorClient:
    """An id generator that one process has opened. Remembers the ids that the process minted most recently."""

    def __init__(self, worker: Worker, generator: GeneratorRecord) -> None:
        self.worker = worker
        self.generator = generator
        self.ids: _IdsBase
        self.window: _Window | None = None
        self.last = -1  # the highest id minted so far
        self.recent: deque[int] = deque(maxlen=RECENT_MAX)  # the most recent ids
        self.shift_ms = 0
        self.was_paused = False
        self.is_closed = False

    def __str__(self) -> str:
        return f"{self.worker.name} ({self.generator.name}, {self.window})"

    def clock_ns(self) -> int:
        return (self.worker.process.clock() + self.shift_ms) * 1_000_000


class _Series:
    def __init__(self, client: GeneratorClient, left: int, gap_ms: int, block: int) -> None:
        self.client = client
        self.left = left
        self.gap_ms = gap_ms
        self.block = block  # the number of ids per call, or 0 to mint single ids


class Ids(Service):
    """
    Mints ids and checks that they are unique, even when generators are closed or their clocks jump.

    It also excludes ids and workers. In some runs it moves the ids' timestamps forward, as an operator does after
    restoring a backup.
    """

    name = "ids"
    weight = 1.2

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        chance = env.world.choices.stream("ids")
        offset_ms = env.world.clock.wall_offset_ms_max
        epoch = EPOCH_MS if offset_ms <= SANE_OFFSET_MS_MAX else UNSET_EPOCH_MS
        self._generators = (
            GeneratorRecord(
                "wide",
                Layout(time_bits=41, sequence_bits=12, worker_bits=10, epoch_ms=epoch, name="wide"),
                chance.choice((2000, 6000, 15_000)),
            ),
            GeneratorRecord(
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
            GeneratorRecord(
                "unsteady",
                Layout(time_bits=41, sequence_bits=6, worker_bits=6, epoch_ms=epoch, name="unsteady"),
                chance.choice((2000, 5000)),
                is_steady=False,
            ),
        )
        self._clients: dict[Worker, dict[GeneratorRecord, GeneratorClient]] = {}
        self._leaving: dict[Worker, None] = {}
        self._has_sane_clocks = env.are_clocks_bounded and offset_ms <= SANE_OFFSET_MS_MAX
        self._skipped_ms = 0  # how far a skip has moved ids ahead of the true time
        self._may_skip = chance.random() < 0.5  # a run skips at most once
        self._has_skipped = False

    # -- operations --------------------------------------------------------------------------------------------------

    def begin(self, worker: Worker) -> None:
        if worker in self._leaving:
            return
        stream = worker.stream(self.env, self.name)
        generator = stream.choice(self._generators)
        client = self._clients[worker].get(generator) or self._open(worker, generator)
        chance = stream.random()
        if client.window is not None and chance < (0.2 if generator.layout.workers < 16 else 0.05):
            self._close_client(client, lambda: None)
        elif chance > 0.95 and client.recent:
            self._inspect(client, stream)
        elif chance > 0.95 - SKIP_SHARE and self._may_skip:
            self._skip(worker, stream)
        elif stream.random() < EXCLUDE_SHARE:
            self._exclude(client, stream)
        else:
            if not generator.is_steady and stream.random() < 0.5:
                self._step_clock(client, stream)
            block = 0 if stream.random() < 0.6 else stream.choice((1, 7, 100, 700, 5000))
            block = min(block, client.ids._minter.block_max)
            worker.credit -= 1  # a series has no task, but still counts towards the load
            self.env.completed_operations += 1
            series = _Series(client, stream.randint(1, SERIES_MAX), stream.choice((0, 20, 100, 400)), block)
            self._continue(series, stream)

    def _open(self, worker: Worker, generator: GeneratorRecord) -> GeneratorClient:
        client = self._clients[worker][generator] = GeneratorClient(worker, generator)

        def begin(operation: OpGen[None]) -> None:
            worker.process.start_operation(self._record_windows(client, operation))

        keeper = WindowKeeper(
            worker.process,
            generator.name,
            generator.layout,
            generator.window_ms,
            clock_ns=client.clock_ns,
            run_in_background=begin,
        )
        client.ids = _IdsBase(worker.process, keeper)
        return client

    def _step_clock(self, client: GeneratorClient, stream: RandomStream) -> None:
        step_ms = stream.choice(CLOCK_STEPS_MS)
        client.shift_ms += step_ms
        if step_ms < 0 and client.window is not None:
            self.env.marks.hit("id_clock_stepped_back")

    # -- minting -----------------------------------------------------------------------------------------------------

    def _continue(self, series: _Series, stream: RandomStream) -> None:
        client = series.client
        process, world = client.worker.process, self.env.world
        if self.env.is_stopped or client.is_closed or client.worker.is_ended or not process.is_up:
            return
        if process.is_paused:
            world.after(PAUSED_MS, self._continue, series, stream)
            return
        series.left -= 1
        for _ in range(stream.choice((1, 1, 1, 3, 20)) if not series.block else 1):
            if not self._mint(series, stream):
                return  # the series resumes when the wait is over
        if len(world.up_members) <= len(world.members) // 2:
            self.env.marks.hit("ids_minted_without_quorum")
        self._schedule_next(series, stream)

    def _schedule_next(self, series: _Series, stream: RandomStream) -> None:
        if series.left > 0:
            self.env.world.after(1 + stream.randint(0, series.gap_ms), self._continue, series, stream)

    def _mint(self, series: _Series, stream: RandomStream) -> bool:
        """
        Try to mint the next id or block of ids without waiting, and return True on success.

        If the generator has to wait, start an operation that mints the ids later, and return False.
        """
        client, count = series.client, series.block
        minter = client.ids._minter
        try:
            numbers = minter.mint_many(count) if count else (minter.mint(),)
        except (NeedsWindow, NeedsWait) as need:
            if not count and self._has_window(client):
                self.env.fail("ids", f"{client} has to wait ({need!r}), but may mint: {minter.info()}")
            self._check_pause(client)
            self._wait(series, stream, isinstance(need, NeedsWindow))
            return False
        self._check_ids(client, numbers, client.last)
        return True

    def _has_window(self, client: GeneratorClient) -> bool:
        """Return whether the client's leased time window guarantees that it can mint an id without waiting."""
        window, info, layout = client.window, client.ids._minter.info(), client.generator.layout
        if window is None or info.worker != window.worker or layout.on_overflow != "borrow":
            return False
        last = client.generator.parts(max(client.last, 0))[0] >> layout.sequence_bits
        # If the clock has stepped back since the request, the window starts in the future, which also counts as
        # borrowed time.
        first = max(last, window.begin)
        is_within = max(info.now_unit, first) + 2 < window.until
        return is_within and first - info.now_unit < 1000 // layout.unit_ms - 2

    def _check_pause(self, client: GeneratorClient) -> None:
        window = client.window
        if client.was_paused and window is not None and client.ids._minter.info().now_unit >= window.until:
            self.env.marks.hit("id_window_ended_while_paused")
        client.was_paused = False

    def _wait(self, series: _Series, stream: RandomStream, is_for_window: bool) -> None:
        client, worker = series.client, series.client.worker
        floor = client.last
        count = series.block

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE:
                self._check_ids(client, task.result, floor)
            elif isinstance(task.error, IdLeaseExpired):
                self.env.marks.hit("id_lease_expired")
            elif isinstance(task.error, QuotaExceeded):
                self.env.marks.hit("id_workers_exhausted")
            elif isinstance(task.error, UsageError) and not isinstance(task.error, ClusterClosed):
                self.env.fail("ids", f"{task}: a usage error for a valid request")
            elif isinstance(task.error, Overloaded) and not worker.is_ended and not client.is_closed:
                self._close_client(client, lambda: None)  # the generator's clock is too far behind
                return
            if not worker.is_ended:
                self._schedule_next(series, stream)

        what = f"{count or 1} of {client.generator.name}, waiting for {'a window' if is_for_window else 'time'}"
        self.env.begin(worker, self.name, what, lambda _: client.ids._mint_many_gen(count or 1), ended, cost=0)

    def _check_ids(self, client: GeneratorClient, numbers: Sequence[int], floor: int) -> None:
        """
        Check that newly minted ids are unique and increasing.

        They must all be greater than `floor`, which is the client's previous highest id.
        """
        generator = client.generator
        first, last = numbers[0], numbers[-1]
        start, worker = generator.parts(first)
        end, worker_of_last = generator.parts(last)

        def fail(check: str, why: str) -> NoReturn:
            self.env.fail(check, f"{len(numbers)} ids from {first} to {last} of {client}: {why}")

        if not 0 <= first <= last < 1 << 63 or worker != worker_of_last or end - start != len(numbers) - 1:
            fail("ids", f"not a block of one worker: ticks {start} to {end}, workers {worker} and {worker_of_last}")
        if first <= floor:
            fail("ids", f"not above {floor}, which this process minted before")
        client.last = max(client.last, last)
        client.recent.append(last)
        runs = generator.runs.get(worker)
        if runs is None:
            runs = generator.runs[worker] = _UsedTicks()
        other = runs.add(start, end + 1, client)
        if other is not None:
            fail("unique ids", f"{other} has already minted one of them")
        bits = generator.layout.sequence_bits
        start, end = start >> bits, end >> bits
        window = client.window
        if window is None or window.worker != worker or not window.begin <= start <= end < window.until:
            fail("ids", f"units {start} to {end} of worker {worker} are outside its window")
        if generator.is_steady and self._has_sane_clocks:
            ahead_ms = generator.time_ms(end) - (WALL_MS + self.env.world.now) - self._skipped_ms
            if self._has_skipped:
                ahead_ms -= generator.longest_window_ms  # allow for the remainder of a lease that the skip cut short
            if ahead_ms > SANE_OFFSET_MS_MAX + AHEAD_MS_MAX:
                fail("id time", f"{ahead_ms} ms ahead of time")

    # -- windows -----------------------------------------------------------------------------------------------------

    def _record_windows(self, client: GeneratorClient, operation: OpGen[None]) -> OpGen[None]:
        """Run `operation`, and record each time window that the client leases, renews or gives back as a result."""
        try:
            step = next(operation)
            while True:
                assert isinstance(step, Request)
                args = decode(step.body) if step.kind == RequestKind.COMMAND else [0]
                asked_ms = self.env.world.now
                if args[0] == IdWindows.return_.number:
                    self._record_return(client, args)
                elif args[0] in (IdWindows.lease.number, IdWindows.renew.number):
                    client.worker.credit -= 1
                    window_ms = args[3 if args[0] == IdWindows.lease.number else 4]
                    client.generator.longest_window_ms = max(client.generator.longest_window_ms, window_ms)
                try:
                    reply = yield step
                except GeneratorExit:
                    operation.close()
                    raise
                except BaseException as error:
                    self.env.completed_operations += args[0] != IdWindows.return_.number and isinstance(
                        error, DefiniteError
                    )
                    if args[0] == IdWindows.renew.number and isinstance(error, NotHolder):
                        self.env.marks.hit("id_lease_lapsed")
                    step = operation.throw(error)
                else:
                    self.env.completed_operations += args[0] in (IdWindows.lease.number, IdWindows.renew.number)
                    if args[0] == IdWindows.lease.number:
                        self._record_grant(client, commands.decode_reply(reply), asked_ms)
                    elif args[0] == IdWindows.renew.number:
                        self._record_extension(client, args, commands.decode_reply(reply))
                    step = operation.send(reply)
        except StopIteration:
            pass

    def _record_grant(self, client: GeneratorClient, results: list[Any], asked_ms: int) -> None:
        worker, number, begin, until, _, _ = results
        env, generator = self.env, client.generator
        window = _Window(client, worker, number, begin, until)
        self._record_window(generator, window)
        if not client.is_closed:
            client.window = window
        if self._has_sane_clocks:
            behind_ms = WALL_MS + asked_ms - generator.time_ms(begin)
            if behind_ms > SANE_OFFSET_MS_MAX + BEHIND_MS_MAX:
                env.fail("id time", f"{window} begins {behind_ms} ms before its request")

    def _record_window(self, generator: GeneratorRecord, window: _Window) -> None:
        """Record a granted window, and check that it overlaps no other window of the same worker number."""
        others = generator.windows.setdefault(window.worker, [])
        for other in others:
            if other.begin < window.until and window.begin < other.until:
                self.env.fail("id windows", f"{window} overlaps with {other}")
        if others and others[-1].client is not None and window.client is not None:
            last, new = others[-1].client, window.client
            if last.worker is not new.worker:
                self.env.marks.hit("id_worker_passed_on")
        others.append(window)

    def _record_extension(self, client: GeneratorClient, args: list[Any], results: list[Any]) -> None:
        _, _, worker, number, *_ = args
        until, _ = results
        generator = client.generator
        windows = generator.windows.get(worker, [])
        window = next((w for w in windows if w.number == number and w.client is client), None)
        if window is None:
            self.env.fail("id windows", f"{client} got an extension of lease {number}, which it never had")
        if window.is_returned:
            return
        if until < window.until:
            self.env.fail("id windows", f"{window} was shortened to {until} by its renewal")
        now = client.ids._minter.info().now_unit
        if now > (window.extended_at + window.until) // 2:
            self.env.marks.hit("id_renewal_late")
        window.extended_at = now
        window.until = until
        for other in windows:
            if other is not window and other.begin < until and window.begin < other.until:
                self.env.fail("id windows", f"{window} was extended and overlaps with {other}")

    def _record_return(self, client: GeneratorClient, args: list[Any]) -> None:
        """
        Record that a client is giving back the unused part of its time window.

        Other processes may mint ids in that part as soon as the request has been sent.
        """
        _, _, worker, number, used_until = args
        generator = client.generator
        for window in generator.windows.get(worker, []):
            if window.number == number and window.client is client:
                window.is_returned = True
                used = [end for end, who in self._ends(generator, worker) if who is client]
                last = (max(used) - 1) >> generator.layout.sequence_bits if used else -1
                if last >= max(used_until, window.begin):
                    self.env.fail("ids", f"{window} is returned from {used_until} on, but was used until {last}")
                window.until = max(window.begin, min(window.until, used_until))

    @staticmethod
    def _ends(generator: GeneratorRecord, worker: int) -> list[tuple[int, GeneratorClient]]:
        runs = generator.runs.get(worker)
        return [] if runs is None else list(zip(runs.ends, runs.who, strict=True))

    # -- closing -------------------------------------------------------------------------------------------------------

    def _close_client(self, client: GeneratorClient, then: Callable[[], None]) -> None:
        """Close a generator as `Cluster.close` does: stop minting, and give back the unused part of its time window."""
        env, worker = self.env, client.worker
        client.is_closed = True
        self._clients.get(worker, {}).pop(client.generator, None)
        client.ids._keeper.revoke()
        for mint in (client.ids._minter.mint, lambda: client.ids._minter.mint_many(3)):
            try:
                number = mint()
            except ClusterClosed:
                continue
            env.fail("ids", f"{client} minted {number} after it was closed")
        if client.ids.counters["borrowed"]:
            env.marks.hit("id_time_borrowed")
        if client.window is not None:
            env.marks.hit("id_window_given_back")
        deadline = worker.process.clock() + CLOSE_MS
        operation = self._record_windows(client, client.ids._keeper.return_lease_gen(deadline))
        env.begin(worker, self.name, f"return of {client}", operation, lambda _: then())

    def _leave(self, worker: Worker, leave: Callable[[int], None], patience_ms: int) -> None:
        """Shut down a process gracefully: close its id generators, then close its session."""
        if worker in self._leaving or not worker.process.is_up:
            return
        self._leaving[worker] = None
        clients = [client for client in self._clients.get(worker, {}).values() if client.window is not None]
        left = len(clients)

        def returned() -> None:
            nonlocal left
            left -= 1
            if left <= 0 and not worker.is_ended:
                leave(patience_ms)

        for client in clients:
            self._close_client(client, returned)
        if not clients:
            returned()

    def worker_started(self, worker: Worker) -> None:
        self._clients[worker] = {}
        process = worker.process
        leave = process.leave

        def leave_in_order(patience_ms: int = 3000) -> None:
            self._leave(worker, leave, patience_ms)

        process.leave = leave_in_order  # type: ignore[method-assign]  # `Cluster.close` returns windows too

    def worker_ended(self, worker: Worker) -> None:
        self._check_clock(worker.process)
        self._clients.pop(worker, None)
        self._leaving.pop(worker, None)

    # -- checks from outside -----------------------------------------------------------------------------------------

    def member_ended(self, member: MemberProcess) -> None:
        self._check_clock(member)

    def check(self) -> None:
        for member in self.env.world.up_members:
            self._check_clock(member)
        for worker, clients in self._clients.items():
            self._check_clock(worker.process)
            if worker.process.is_paused:
                for client in clients.values():
                    client.was_paused = True

    def _check_clock(self, process: Process) -> None:
        if process.wall_rate != 1000 or abs(process.wall_offset) > SANE_OFFSET_MS_MAX:
            self._has_sane_clocks = False

    def _inspect(self, client: GeneratorClient, stream: RandomStream) -> None:
        """Check that the cluster never attributes a recent id to the wrong process. The answer "unknown" is allowed."""
        env, number = self.env, client.recent[stream.randrange(len(client.recent))]

        def ended(task: Task) -> None:
            if task.outcome is not Outcome.DONE:
                return
            info: IdInfo = task.result
            if info.node not in (None, client.worker.name):
                env.fail("ids", f"{task}: {info}, but it was minted by {client}")

        env.begin(client.worker, self.name, f"inspect {number}", client.ids._inspect_gen(number), ended)

    def _exclude(self, client: GeneratorClient, stream: RandomStream) -> None:
        """Exclude a worker, preferably the client's own, and then close the generator, as a shell would."""
        generator = client.generator
        number = stream.randrange(generator.layout.workers) if client.window is None else client.window.worker
        has_spare_workers = 2 * len(generator.excluded) < generator.layout.workers
        workers = [number] if has_spare_workers else []
        generator.excluded.update(workers)
        # A floor moves the time of later ids, which is checked for the steady generators.
        up_to = None if generator.is_steady else stream.choice((None, *client.recent))

        def exclude() -> OpGen[None]:
            with suppress(ConditionFailed, UsageError):  # a lease conflicts, or the date has moved back by a day
                yield from client.ids._exclude_gen(up_to, workers)

        def ended(task: Task) -> None:
            is_open = not (client.is_closed or client.worker.is_ended or self.env.is_stopped)
            if task.outcome is Outcome.DONE and is_open and client.window is not None:
                self._close_client(client, lambda: None)

        what = f"exclude workers {workers} and ids up to {up_to} of {generator.name}"
        self.env.begin(client.worker, self.name, what, exclude(), ended)

    def _skip(self, worker: Worker, stream: RandomStream) -> None:
        """Make the cluster skip all ids before a chosen time, as an operator does after restoring a backup."""
        env = self.env
        ahead_ms = stream.choice((-5000, 0, 2000, 60_000))
        self._may_skip, self._has_skipped = False, True
        self._skipped_ms = max(0, ahead_ms)  # set in advance, because the outcome may remain unknown
        body = IdWindows.skip.encode(WALL_MS + env.world.now + ahead_ms)

        def skip() -> OpGen[bool]:
            try:
                yield Request(RequestKind.COMMAND, body, worker.process.clock() + 3000)
            except UsageError:
                return False  # the cluster's date is more than a year behind
            return True

        def ended(task: Task) -> None:
            if task.outcome is Outcome.DONE and task.result:
                env.marks.hit("id_time_skipped")

        env.begin(worker, self.name, f"skip to {ahead_ms} ms from now", skip(), ended)

    # -- the end of the run --------------------------------------------------------------------------------------------

    @property
    def is_quiet(self) -> bool:
        return not any(
            client.ids._keeper._in_flight for clients in self._clients.values() for client in clients.values()
        )

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        """
        Check that no worker number has leaked.

        Lease every allowed worker number of one id generator. Then check that the cluster refuses another lease.
        """
        # This generator has only a few worker numbers.
        generator = self._generators[1]
        set_back_ms = self.env.world.observer.date_set_back_ms  # leases last longer by this amount
        if not generator.windows or max(generator.longest_window_ms, set_back_ms) > 5000:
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
        limit = process.clock() + 2 * generator.longest_window_ms + set_back_ms + 5000
        taken: dict[int, None] = {}
        while generator.excluded:  # repeat the exclusions, because some were refused or have an unknown outcome
            ranges = [(number, number + 1) for number in sorted(generator.excluded)]
            exclusion = IdWindows.exclude.encode(generator.name.encode(), fields, 0, ranges)
            try:
                yield Request(RequestKind.COMMAND, exclusion, process.clock() + 5000)
                break
            except ConditionFailed as error:
                if process.clock() > limit:
                    self.env.fail("id workers", f"an exclusion is refused, but all windows have ended: {error}")
                yield Pause(0.1)
        allowed = layout.workers - len(generator.excluded)
        while len(taken) < allowed:
            try:
                reply = yield Request(RequestKind.COMMAND, body, process.clock() + 5000)
            except QuotaExceeded as error:
                if error.details.get("limit") == "id_workers_max":
                    return  # other generators have used up the quota, which `LogModel` verifies
                if process.clock() > limit:
                    self.env.fail(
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
        self.env.fail("id workers", f"{generator.name} has more than its {allowed} workers")
