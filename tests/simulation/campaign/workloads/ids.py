"""
A workload that mints ids. `id_checks.py` checks them, and defines the terms *worker number* and *window*.

There are three layouts. The first has many worker numbers, the second has few worker numbers and short windows, and the
third has a clock that jumps. The first two are each used under two names. A process opens a `GeneratorClient` for each
generator that it uses. It then mints in a *series* of steps, with a random gap after each.

Minting normally sends no request, so a series is not a task. It runs on the world's timers, and only starts a task when
the generator has to wait.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from coordlib.api.ids.generators import _IdsBase
from coordlib.api.ids.windows import HeldLeases, WindowKeeper
from coordlib.errors import ClusterClosed, ConditionFailed, IdLeaseExpired, Overloaded, QuotaExceeded, UsageError
from coordlib.ids.inspecting import IdInfo
from coordlib.ids.layout import Layout
from coordlib.ids.minter import NeedsWait, NeedsWindow
from coordlib.machine import commands
from coordlib.machine.id_arguments import GeneratorLayout
from coordlib.machine.id_replies import LeasedWindow
from coordlib.machine.ids import IdWindows
from coordlib.operations.request import OpGen, Pause, Request
from coordlib.testing.simulation.choices import RandomStream
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.processes import WALL_MS
from coordlib.wire.messages import RequestKind
from tests.simulation.campaign.workloads.base import Outcome, Service, Task, Worker, WorkloadEnv
from tests.simulation.campaign.workloads.id_checks import (
    SANE_OFFSET_MS_MAX,
    GeneratorClient,
    GeneratorRecord,
    IdChecker,
    Window,
)

__all__ = ["Ids"]

EPOCH_MS: Final = 1_600_000_000_000
UNSET_EPOCH_MS: Final = 1
"""The epoch for runs whose wall clocks may be far off."""

# The probabilities of the actions other than minting.
CLOSE_SHARE: Final = 0.05
SCARCE_CLOSE_SHARE: Final = 0.2  # higher, so that the few worker numbers often pass from one process to another
INSPECT_SHARE: Final = 0.05
SKIP_SHARE: Final = 0.01
EXCLUDE_SHARE: Final = 0.15

RUNS_WITH_SKIP_SHARE: Final = 0.5
SKIPS_MS: Final = (-5000, 0, 2000, 60_000)
CLOCK_STEP_SHARE: Final = 0.5
CLOCK_STEPS_MS: Final = (-3_600_000, -5000, -800, -50, 50, 800, 5000, 3_600_000)

# The shape of a series.
SERIES_STEPS_MAX: Final = 30
GAPS_MS_MAX: Final = (0, 20, 100, 400)
SINGLE_IDS_SHARE: Final = 0.6
SINGLE_IDS_PER_STEP: Final = (1, 1, 1, 3, 20)
BLOCK_SIZES: Final = (1, 7, 100, 700, 5000)

BORROW_MS_MAX: Final = 1000
"""How far ahead of its clock a generator may mint when it runs out of sequence numbers."""
MARGIN_UNITS: Final = 2
"""A generator may have to wait if it is this close to the end of its window, or to the limit on borrowing."""

PAUSED_POLL_MS: Final = 50
RETURN_TIMEOUT_MS: Final = 1000
SKIP_TIMEOUT_MS: Final = 3000

# The final read.
FINAL_WAIT_MS_MAX: Final = 5000
"""The final read is left out if a window, or the amount by which the date was set back, is longer than this."""
FINAL_MARGIN_MS: Final = 5000
FINAL_TIMEOUT_MS: Final = 5000
FINAL_WINDOW_MS: Final = 30_000
FINAL_RETRY_SECONDS: Final = 0.1


@dataclass
class _Series:
    """A series of steps, each of which mints either a few single ids or one block of ids."""

    client: GeneratorClient
    stream: RandomStream
    steps_left: int
    gap_ms_max: int
    block_size: int | None  # None to mint single ids


class Ids(Service):
    """
    Mints ids and checks that they are unique, even when generators are closed or their clocks jump.

    It also excludes ids and worker numbers. In some runs it moves the ids' timestamps forward, as an operator does
    after restoring a backup.
    """

    name = "ids"
    weight = 1.2

    def __init__(self, env: WorkloadEnv) -> None:
        super().__init__(env)
        stream = env.world.choices.stream("ids")
        epoch_ms = EPOCH_MS if env.world.clock.wall_offset_ms_max <= SANE_OFFSET_MS_MAX else UNSET_EPOCH_MS
        wide = GeneratorRecord(
            "wide",
            Layout(time_bits=41, sequence_bits=12, worker_bits=10, epoch_ms=epoch_ms, name="wide"),
            window_ms=stream.choice((2000, 6000, 15_000)),
        )
        self._scarce = GeneratorRecord(  # the generator with few worker numbers
            "few",
            Layout(
                time_bits=39,
                sequence_bits=3,
                worker_bits=stream.choice((1, 2, 3)),
                unit_ms=10,
                epoch_ms=epoch_ms,
                worker_is_lowest=False,
                name="few",
                on_overflow=stream.choice(("borrow", "wait")),
            ),
            window_ms=stream.choice((800, 1500, 3000)),
        )
        unsteady = GeneratorRecord(
            "unsteady",
            Layout(time_bits=41, sequence_bits=6, worker_bits=6, epoch_ms=epoch_ms, name="unsteady"),
            window_ms=stream.choice((2000, 5000)),
            is_steady=False,
        )
        self._generators = (wide, wide.under_another_name(), self._scarce, self._scarce.under_another_name(), unsteady)
        self._checker = IdChecker(env)
        self._clients: dict[Worker, dict[GeneratorRecord, GeneratorClient]] = {}
        self._leases: dict[Worker, HeldLeases] = {}
        self._returning: set[tuple[Worker, GeneratorRecord]] = set()
        self._leaving: set[Worker] = set()
        self._may_skip = stream.random() < RUNS_WITH_SKIP_SHARE  # a run skips at most once

    def begin(self, worker: Worker) -> None:
        if worker in self._leaving:
            return
        stream = worker.stream(self.env, self.name)
        generator = stream.choice(self._generators)
        if (worker, generator) in self._returning:
            return  # a cluster object starts again only after it has closed, so no return overtakes its next lease
        client = self._clients[worker].get(generator) or self._open(worker, generator)
        close_share = SCARCE_CLOSE_SHARE if generator.layout is self._scarce.layout else CLOSE_SHARE
        # One number decides between three actions. The lowest values close, and the highest inspect or skip.
        drawn = stream.random()
        if drawn < close_share and client.window is not None:
            self._close(client)
        elif drawn > 1 - INSPECT_SHARE and client.recent_ids:
            self._inspect(client, stream)
        elif self._may_skip and (drawn > 1 - INSPECT_SHARE - SKIP_SHARE or self._is_taking_snapshot()):
            self._skip(worker, stream)
        elif stream.random() < EXCLUDE_SHARE:
            self._exclude(client, stream)
        else:
            if not generator.is_steady and stream.random() < CLOCK_STEP_SHARE:
                self._step_clock(client, stream)
            self._begin_series(client, stream)

    # -- opening and closing -----------------------------------------------------------------------------------------

    def _open(self, worker: Worker, generator: GeneratorRecord) -> GeneratorClient:
        client = GeneratorClient(worker, generator)
        self._clients[worker][generator] = client

        def run_in_background(operation: OpGen[None]) -> None:
            worker.process.start_operation(self._checker.record_windows(client, operation))

        keeper = WindowKeeper(
            worker.process,
            generator.name,
            generator.layout,
            generator.window_ms,
            self._leases[worker],
            clock_ns=client.clock_ns,
            run_in_background=run_in_background,
        )
        client.ids = _IdsBase(worker.process, keeper)
        return client

    def _close(self, client: GeneratorClient, on_returned: Callable[[Task], None] = lambda _: None) -> None:
        """Close a generator as `Cluster.close` does: stop minting, and return the unused part of its window."""
        worker = client.worker
        client.is_closed = True
        self._clients.get(worker, {}).pop(client.generator, None)
        client.ids._keeper.revoke()
        self._check_that_minting_is_refused(client)
        if client.ids.counters["borrowed"]:
            self.env.marks.hit("id_time_borrowed")
        if client.window is not None:
            self.env.marks.hit("id_window_given_back")
        deadline_ms = worker.process.clock() + RETURN_TIMEOUT_MS
        operation = self._checker.record_windows(client, client.ids._keeper.return_lease_gen(deadline_ms))
        self._returning.add((worker, client.generator))

        def finish(task: Task) -> None:
            self._returning.discard((worker, client.generator))
            on_returned(task)

        self.env.begin(worker, self.name, f"return of {client}", operation, finish)

    def _check_that_minting_is_refused(self, client: GeneratorClient) -> None:
        minter = client.ids._minter
        for mint in (minter.mint, lambda: minter.mint_many(3)):
            try:
                minted = mint()
            except ClusterClosed:
                continue
            self.env.fail("ids", f"{client} minted {minted} after it was closed")

    def _leave(self, worker: Worker, close_session: Callable[[int], None], patience_ms: int = 3000) -> None:
        """Shut down a process gracefully: return its windows, and then close its session."""
        if worker in self._leaving or not worker.process.is_up:
            return
        self._leaving.add(worker)
        holders = [client for client in self._clients.get(worker, {}).values() if client.window is not None]
        returning = set(holders)

        def close_session_if_done() -> None:
            if not returning and not worker.is_ended:
                close_session(patience_ms)

        def on_returned(client: GeneratorClient, _task: Task) -> None:
            returning.remove(client)
            close_session_if_done()

        close_session_if_done()
        for client in holders:
            self._close(client, partial(on_returned, client))

    # -- minting -----------------------------------------------------------------------------------------------------

    def _begin_series(self, client: GeneratorClient, stream: RandomStream) -> None:
        block_size = None
        if stream.random() >= SINGLE_IDS_SHARE:
            block_size = min(stream.choice(BLOCK_SIZES), client.ids._minter.block_max)
        client.worker.credit -= 1  # a series has no task, but still counts towards the load
        self.env.completed_operations += 1
        series = _Series(
            client,
            stream,
            steps_left=stream.randint(1, SERIES_STEPS_MAX),
            gap_ms_max=stream.choice(GAPS_MS_MAX),
            block_size=block_size,
        )
        self._take_step(series)

    def _take_step(self, series: _Series) -> None:
        client = series.client
        process = client.worker.process
        world = self.env.world
        if not self._is_usable(client) or not process.is_up:
            return
        if process.is_paused:
            world.after(PAUSED_POLL_MS, self._take_step, series)
            return
        series.steps_left -= 1
        call_count = series.stream.choice(SINGLE_IDS_PER_STEP) if series.block_size is None else 1
        for _ in range(call_count):
            try:
                self._mint_without_waiting(series)
            except (NeedsWindow, NeedsWait) as need:
                self._wait_and_mint(series, need)
                return
        if len(world.up_members) <= len(world.members) // 2:
            self.env.marks.hit("ids_minted_without_quorum")
        self._schedule_next_step(series)

    def _is_usable(self, client: GeneratorClient) -> bool:
        return not (client.is_closed or client.worker.is_ended or self.env.is_stopped)

    def _schedule_next_step(self, series: _Series) -> None:
        if series.steps_left > 0:
            gap_ms = 1 + series.stream.randint(0, series.gap_ms_max)
            self.env.world.after(gap_ms, self._take_step, series)

    def _mint_without_waiting(self, series: _Series) -> None:
        client = series.client
        minter = client.ids._minter
        ids = (minter.mint(),) if series.block_size is None else minter.mint_many(series.block_size)
        self._checker.check_ids(client, ids, above=client.highest_id)

    def _wait_and_mint(self, series: _Series, need: NeedsWindow | NeedsWait) -> None:
        """Start a task that mints as soon as the generator allows it. The series continues when that task finishes."""
        client = series.client
        if series.block_size is None and self._must_be_able_to_mint(client):
            self.env.fail("ids", f"{client} has to wait ({need!r}), but may mint: {client.ids._minter.info()}")
        if client.was_paused and client.window is not None and client.now_unit() >= client.window.until:
            self.env.marks.hit("id_window_ended_while_paused")
        client.was_paused = False
        count = series.block_size or 1
        awaited = "a window" if isinstance(need, NeedsWindow) else "time"
        self.env.begin(
            client.worker,
            self.name,
            f"{count} of {client.generator.name}, waiting for {awaited}",
            lambda _: client.ids._mint_many_gen(count),
            partial(self._continue_after_waiting, series, highest_id_before=client.highest_id),
            cost=0,
        )

    def _continue_after_waiting(self, series: _Series, task: Task, *, highest_id_before: int) -> None:
        client = series.client
        if task.outcome is Outcome.DONE:
            self._checker.check_ids(client, task.result, above=highest_id_before)
        elif isinstance(task.error, IdLeaseExpired):
            self.env.marks.hit("id_lease_expired")
        elif isinstance(task.error, QuotaExceeded):
            self.env.marks.hit("id_workers_exhausted")
        elif isinstance(task.error, UsageError) and not isinstance(task.error, ClusterClosed):
            self.env.fail("ids", f"{task}: a usage error for a valid request")
        elif isinstance(task.error, Overloaded) and not client.worker.is_ended and not client.is_closed:
            self._close(client)  # the generator's clock is too far behind
            return
        if not client.worker.is_ended:
            self._schedule_next_step(series)

    def _must_be_able_to_mint(self, client: GeneratorClient) -> bool:
        """Return True if the client's window guarantees that it can mint one id without waiting."""
        window = client.window
        layout = client.generator.layout
        info = client.ids._minter.info()
        if window is None or info.worker != window.worker_number or layout.on_overflow != "borrow":
            return False
        if info.shared_unit:
            return False  # another name of this process may have used up the time
        last_unit = client.generator.split(max(client.highest_id, 0)).unit
        # If the clock has stepped back since the request, the window starts in the future, which also counts as
        # borrowed time.
        earliest_unit = max(last_unit, window.begin)
        is_inside_window = max(info.now_unit, earliest_unit) + MARGIN_UNITS < window.until
        borrowed_units = earliest_unit - info.now_unit
        may_borrow = borrowed_units + MARGIN_UNITS < BORROW_MS_MAX // layout.unit_ms
        return is_inside_window and may_borrow

    # -- the other actions -------------------------------------------------------------------------------------------

    def _step_clock(self, client: GeneratorClient, stream: RandomStream) -> None:
        step_ms = stream.choice(CLOCK_STEPS_MS)
        client.shift_ms += step_ms
        if step_ms < 0 and client.window is not None:
            self.env.marks.hit("id_clock_stepped_back")

    def _inspect(self, client: GeneratorClient, stream: RandomStream) -> None:
        """Check that the cluster never attributes a recent id to the wrong process. The answer "unknown" is allowed."""
        minted = stream.choice(client.recent_ids)

        def check_owner(task: Task) -> None:
            if task.outcome is not Outcome.DONE:
                return
            info: IdInfo = task.result
            if info.node not in (None, client.worker.name):
                self.env.fail("ids", f"{task}: {info}, but it was minted by {client}")

        self.env.begin(client.worker, self.name, f"inspect {minted}", client.ids._inspect_gen(minted), check_owner)

    def _exclude(self, client: GeneratorClient, stream: RandomStream) -> None:
        """Exclude a worker number, preferably the client's own, and then close the generator, as a shell would."""
        generator = client.generator
        if client.window is None:
            worker_number = stream.randrange(generator.layout.workers)
        else:
            worker_number = client.window.worker_number
        has_spare_numbers = 2 * len(generator.excluded) < generator.layout.workers
        worker_numbers = [worker_number] if has_spare_numbers else []
        generator.excluded.update(worker_numbers)
        # Excluding ids moves the time of later ids, which is checked for the steady generators.
        up_to = None if generator.is_steady else stream.choice((None, *client.recent_ids))

        def exclude_gen() -> OpGen[None]:
            with suppress(ConditionFailed, UsageError):  # a lease conflicts, or the date has moved back by a day
                yield from client.ids._exclude_gen(up_to, worker_numbers)

        def close_afterwards(task: Task) -> None:
            if task.outcome is Outcome.DONE and self._is_usable(client) and client.window is not None:
                self._close(client)

        what = f"exclude worker numbers {worker_numbers} and ids up to {up_to} of {generator.name}"
        self.env.begin(client.worker, self.name, what, exclude_gen(), close_afterwards)

    def _is_taking_snapshot(self) -> bool:
        """Return True while any member is taking a snapshot. A run's only skip would rarely meet one by chance."""
        return any(member.machine._open_snapshot_count for member in self.env.world.up_members)

    def _skip(self, worker: Worker, stream: RandomStream) -> None:
        """Make the cluster skip all ids before a chosen time, as an operator does after restoring a backup."""
        ahead_ms = stream.choice(SKIPS_MS)
        self._may_skip = False
        self._checker.note_skip(ahead_ms)  # in advance, because the outcome may remain unknown
        command = IdWindows.skip.encode(floor_ms=WALL_MS + self.env.world.now + ahead_ms)

        def skip_gen() -> OpGen[bool]:
            try:
                yield Request(RequestKind.COMMAND, command, worker.process.clock() + SKIP_TIMEOUT_MS)
            except UsageError:
                return False  # the cluster's date is more than a year behind
            return True

        def count_skip(task: Task) -> None:
            if task.outcome is Outcome.DONE and task.result:
                self.env.marks.hit("id_time_skipped")

        self.env.begin(worker, self.name, f"skip to {ahead_ms} ms from now", skip_gen(), count_skip)

    # -- events of the run -------------------------------------------------------------------------------------------

    def worker_started(self, worker: Worker) -> None:
        self._clients[worker] = {}
        self._leases[worker] = HeldLeases()
        process = worker.process
        # `Cluster.close` returns the windows first, so a simulated process that leaves must do the same.
        process.leave = partial(self._leave, worker, process.leave)  # type: ignore[method-assign]

    def worker_ended(self, worker: Worker) -> None:
        self._checker.note_clock(worker.process)
        self._clients.pop(worker, None)
        self._leases.pop(worker, None)
        self._leaving.discard(worker)

    def member_ended(self, member: MemberProcess) -> None:
        self._checker.note_clock(member)

    def check(self) -> None:
        for member in self.env.world.up_members:
            self._checker.note_clock(member)
        for worker, clients in self._clients.items():
            self._checker.note_clock(worker.process)
            if worker.process.is_paused:
                for client in clients.values():
                    client.was_paused = True

    # -- the end of the run ------------------------------------------------------------------------------------------

    @property
    def is_quiet(self) -> bool:
        return not any(
            client.ids._keeper._in_flight for clients in self._clients.values() for client in clients.values()
        )

    def read_back(self, worker: Worker, client: str) -> OpGen[None]:
        """
        Check that no worker number has leaked.

        Lease every allowed worker number of the generator that has few. Then check that the cluster refuses another
        lease.
        """
        generator = self._scarce
        set_back_ms = self.env.world.observer.date_set_back_ms  # leases last longer by this amount
        if not generator.windows or max(generator.longest_window_ms, set_back_ms) > FINAL_WAIT_MS_MAX:
            return
        all_expired_ms = worker.process.clock() + 2 * generator.longest_window_ms + set_back_ms + FINAL_MARGIN_MS
        if generator.excluded:
            yield from self._repeat_exclusions_gen(worker, generator, all_expired_ms)
        yield from self._lease_everything_gen(worker, generator, all_expired_ms)

    def _repeat_exclusions_gen(self, worker: Worker, generator: GeneratorRecord, all_expired_ms: int) -> OpGen[None]:
        """Exclude the requested worker numbers again, because some requests were refused or have an unknown outcome."""
        while True:
            ranges = [(worker_number, worker_number + 1) for worker_number in sorted(generator.excluded)]
            exclude = IdWindows.exclude.encode(
                generator.name.encode(), _stored(generator.layout), floor=0, workers=ranges
            )
            try:
                yield _final_request(worker, exclude)
                return
            except ConditionFailed as error:
                if worker.process.clock() > all_expired_ms:
                    self.env.fail("id workers", f"an exclusion is refused, but all windows have ended: {error}")
                yield Pause(FINAL_RETRY_SECONDS)

    def _lease_everything_gen(self, worker: Worker, generator: GeneratorRecord, all_expired_ms: int) -> OpGen[None]:
        lease = IdWindows.lease.encode(generator.name.encode(), _stored(generator.layout), window_ms=FINAL_WINDOW_MS)
        allowed_count = generator.layout.workers - len(generator.excluded)
        leased: set[int] = set()
        while len(leased) < allowed_count:
            try:
                reply = yield _final_request(worker, lease)
            except QuotaExceeded as error:
                if error.details.get("limit") == "id_workers_max":
                    return  # other generators have used up the quota, which `LogModel` verifies
                if worker.process.clock() > all_expired_ms:
                    self.env.fail(
                        "id workers",
                        f"only {sorted(leased)} of {generator.name} are free, but all windows have ended: {error}",
                    )
                yield Pause(FINAL_RETRY_SECONDS)
                continue
            window = Window(client=None, leased=LeasedWindow(*commands.decode_reply(reply)))
            self._checker.record_window(generator, window)
            leased.add(window.worker_number)
        try:
            yield _final_request(worker, lease)
        except QuotaExceeded:
            return
        self.env.fail("id workers", f"{generator.name} has more than its {allowed_count} worker numbers")


def _final_request(worker: Worker, command: bytes) -> Request:
    return Request(RequestKind.COMMAND, command, worker.process.clock() + FINAL_TIMEOUT_MS)


def _stored(layout: Layout) -> GeneratorLayout:
    """Return the part of a layout that commands carry."""
    return GeneratorLayout(
        time_bits=layout.time_bits,
        sequence_bits=layout.sequence_bits,
        worker_bits=layout.worker_bits,
        unit_ms=layout.unit_ms,
        epoch_ms=layout.epoch,
        worker_is_lowest=int(layout.worker_is_lowest),
    )
