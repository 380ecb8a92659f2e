"""
The records and checks of the workload in `ids.py`.

To mint ids, a process leases a *worker number* from the cluster for a period of time, called a *window*. Each id
contains that worker number and a timestamp within the window. `IdChecker` learns the windows from the cluster's
replies, so it can check each id immediately. `tests.simulation.checks.log_model` checks the replies themselves.

The library calls a worker number a "worker". Here, as in the other workloads, a `Worker` is the application in one
process, and the number is always a `worker_number`. Timestamps are in the time units of the generator's layout.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any, Final, NamedTuple, NoReturn

from coordlib.api.ids.generators import _IdsBase
from coordlib.api.ids.windows import replicated_fields
from coordlib.cbor import decode
from coordlib.errors import DefiniteError, NotHolder
from coordlib.ids.layout import Layout
from coordlib.machine import commands
from coordlib.machine.id_replies import LeasedWindow
from coordlib.machine.ids import IdWindows
from coordlib.operations.request import OpGen, Request
from coordlib.testing.simulation.processes import WALL_MS
from coordlib.testing.simulation.world import Process
from coordlib.wire.messages import RequestKind
from tests.simulation.campaign.workloads.base import Worker, WorkloadEnv

__all__ = ["SANE_OFFSET_MS_MAX", "GeneratorClient", "GeneratorRecord", "IdChecker", "Window"]

SANE_OFFSET_MS_MAX: Final = 3000
"""How far a wall clock may be off before the times of ids and windows are no longer checked."""

AHEAD_MS_MAX: Final = 3000
"""How far an id's time may be ahead: one second of borrowed time, plus a margin for clocks and late replies."""

BEHIND_MS_MAX: Final = 62_000
"""
How far a window may lag behind. Wall clock reports can be delayed by a minute, which sets the cluster's date back.
"""

TRUE_WALL_RATE: Final = 1000  # in ms per second
RECENT_MAX: Final = 20


# -- records ---------------------------------------------------------------------------------------------------------


class Window:
    """The period during which a client may mint ids with a leased worker number. It excludes the unit `until`."""

    def __init__(self, client: GeneratorClient | None, leased: LeasedWindow) -> None:
        self.client = client  # None for the leases of the final read
        self.worker_number = leased.worker
        self.lease = leased.lease
        self.begin = leased.from_unit
        self.until = leased.until_unit
        self.extended_at = leased.from_unit
        self.is_returned = False

    def __str__(self) -> str:
        holder = "the final read" if self.client is None else self.client.worker.name
        return f"lease {self.lease} of worker number {self.worker_number}, {self.begin} to {self.until}, of {holder}"

    def overlaps(self, other: Window) -> bool:
        return other.begin < self.until and self.begin < other.until


class IdParts(NamedTuple):
    """The fields of an id."""

    worker_number: int
    unit: int  # the timestamp
    tick: int  # the id without its worker number: the timestamp, followed by the sequence number


@dataclass
class _TickRange:
    """Consecutive ids that one client has minted."""

    start: int
    stop: int  # exclusive
    client: GeneratorClient


class _UsedTicks:
    """The ids that have been minted with one worker number, stored as sorted, disjoint ranges of ticks."""

    def __init__(self) -> None:
        self._ranges: list[_TickRange] = []

    def add(self, new: _TickRange) -> GeneratorClient | None:
        """Record a range. If it overlaps an earlier one, record nothing and return the client that minted that one."""
        position = bisect_right(self._ranges, new.start, key=attrgetter("start"))
        before = self._ranges[position - 1] if position > 0 else None
        after = self._ranges[position] if position < len(self._ranges) else None
        if before is not None and before.stop > new.start:
            return before.client
        if after is not None and after.start < new.stop:
            return after.client
        if before is not None and before.stop == new.start and before.client is new.client:
            before.stop = new.stop
        else:
            self._ranges.insert(position, new)
        return None

    def last_of(self, client: GeneratorClient) -> int | None:
        """Return the highest tick that `client` has used, or None if it has used none."""
        return max((used.stop - 1 for used in self._ranges if used.client is client), default=None)


class GeneratorRecord:
    """
    The settings of an id generator, and a record of all ids and windows that it has issued.

    Attributes:
        is_steady: False if the workload makes this generator's clock jump.
        longest_window_ms: The longest window that any client has requested.
        used_ticks: The ids that have been minted, by worker number.
        ticks_of_layout: The same for all names with this layout.
        windows: The windows that have been granted, by worker number.
        excluded: The worker numbers in all requested exclusions, whatever their outcome.
    """

    def __init__(self, name: str, layout: Layout, *, window_ms: int, is_steady: bool = True) -> None:
        self.name = name
        self.layout = layout
        self.window_ms = window_ms
        self.is_steady = is_steady
        self.longest_window_ms = window_ms
        self.used_ticks: defaultdict[int, _UsedTicks] = defaultdict(_UsedTicks)
        self.windows: dict[int, list[Window]] = {}
        self.excluded: set[int] = set()
        self.ticks_of_layout: defaultdict[int, _UsedTicks] = defaultdict(_UsedTicks)

    def under_another_name(self) -> GeneratorRecord:
        other = GeneratorRecord(f"{self.name} too", self.layout, window_ms=self.window_ms, is_steady=self.is_steady)
        other.ticks_of_layout = self.ticks_of_layout
        return other

    def split(self, minted: int) -> IdParts:
        """Split an id into its fields. This avoids `Layout.decompose`, so that a bug there cannot hide another."""
        layout = self.layout
        if layout.worker_is_lowest:
            tick, worker_number = divmod(minted, 1 << layout.worker_bits)
            return IdParts(worker_number, unit=tick >> layout.sequence_bits, tick=tick)
        high_bits, sequence = divmod(minted, 1 << layout.sequence_bits)
        unit, worker_number = divmod(high_bits, 1 << layout.worker_bits)
        return IdParts(worker_number, unit=unit, tick=unit << layout.sequence_bits | sequence)

    def time_ms(self, unit: int) -> int:
        return self.layout.epoch + unit * self.layout.unit_ms


class GeneratorClient:
    """
    An id generator that one process has opened.

    Attributes:
        ids: The library's object, which mints the ids.
        window: The window that was granted most recently.
        highest_id: The highest id minted so far, or -1.
        recent_ids: The last id of each of the most recent calls.
        shift_ms: How far the workload has moved this client's clock away from that of its process.
        was_paused: True if the process has been paused since the client last had to wait.
    """

    ids: _IdsBase

    def __init__(self, worker: Worker, generator: GeneratorRecord) -> None:
        self.worker = worker
        self.generator = generator
        self.window: Window | None = None
        self.highest_id = -1
        self.recent_ids: deque[int] = deque(maxlen=RECENT_MAX)
        self.shift_ms = 0
        self.was_paused = False
        self.is_closed = False

    def __str__(self) -> str:
        return f"{self.worker.name} ({self.generator.name}, {self.window})"

    def clock_ns(self) -> int:
        return (self.worker.process.clock() + self.shift_ms) * 1_000_000

    def now_unit(self) -> int:
        """Return the current time on the clock of the client's lease."""
        return self.ids._minter.info().now_unit

    def window_of(self, worker_number: int, lease: int) -> Window | None:
        """Return the window that this client was granted under a lease, or None if it never had that lease."""
        for window in reversed(self.generator.windows.get(worker_number, [])):  # a name can join a lease again
            if window.lease == lease and window.client is self:
                return window
        return None


# -- the arguments of the commands that change a window ----------------------------------------------------------------


class _Lease(NamedTuple):
    generator_name: bytes
    layout: list[int]
    window_ms: int


class _Renewal(NamedTuple):
    generator_name: bytes
    worker_number: int
    lease: int
    window_ms: int
    id_unit: int


class _Return(NamedTuple):
    generator_name: bytes
    worker_number: int
    lease: int
    used_until: int


def _decode_command(request: Request) -> _Lease | _Renewal | _Return | None:
    """Return the arguments of a command that leases, renews or returns a window, or None for any other request."""
    if request.kind != RequestKind.COMMAND:
        return None
    number, *arguments = decode(request.body)
    if number == IdWindows.lease.number:
        return _Lease(*arguments)
    if number == IdWindows.renew.number:
        return _Renewal(*arguments)
    if number == IdWindows.return_.number:
        return _Return(*arguments)
    return None


# -- checks ----------------------------------------------------------------------------------------------------------


class IdChecker:
    """Checks that ids are unique and inside their windows, that windows never overlap, and that both are on time."""

    def __init__(self, env: WorkloadEnv) -> None:
        self._env = env
        self._has_sane_clocks = env.are_clocks_bounded and env.world.clock.wall_offset_ms_max <= SANE_OFFSET_MS_MAX
        self._skipped_ms: int | None = None  # how far a skip has moved ids ahead of the true time, if there was one

    def note_clock(self, process: Process) -> None:
        """Stop checking the times of ids and windows if the process's wall clock has become unreliable."""
        if process.wall_rate != TRUE_WALL_RATE or abs(process.wall_offset) > SANE_OFFSET_MS_MAX:
            self._has_sane_clocks = False

    def note_skip(self, ahead_ms: int) -> None:
        """Allow for a request to skip all ids up to `ahead_ms` from now."""
        self._skipped_ms = max(0, ahead_ms)

    # -- ids

    def check_ids(self, client: GeneratorClient, ids: Sequence[int], *, above: int) -> None:
        """
        Record and check the ids that one call has minted.

        Args:
            above: The client's highest id when the call began. All the new ids must be greater.
        """

        def fail(check: str, reason: str) -> NoReturn:
            self._env.fail(check, f"{len(ids)} ids from {ids[0]} to {ids[-1]} of {client}: {reason}")

        generator = client.generator
        first = generator.split(ids[0])
        last = generator.split(ids[-1])
        is_in_range = 0 <= ids[0] <= ids[-1] < 1 << 63
        is_block = first.worker_number == last.worker_number and last.tick - first.tick == len(ids) - 1
        if not (is_in_range and is_block):
            fail("ids", f"not a block with one worker number: {first} to {last}")
        if ids[0] <= above:
            fail("ids", f"not above {above}, which this process minted before")
        client.highest_id = max(client.highest_id, ids[-1])
        client.recent_ids.append(ids[-1])

        ticks = _TickRange(start=first.tick, stop=last.tick + 1, client=client)
        earlier_client = generator.used_ticks[first.worker_number].add(ticks)
        if earlier_client is not None:
            fail("unique ids", f"{earlier_client} has already minted one of them")
        earlier_client = generator.ticks_of_layout[first.worker_number].add(replace(ticks))
        if earlier_client is not None and not self._was_overbooked(generator, first.worker_number):
            fail("unique ids", f"{earlier_client} has already minted one of them under its name")

        window = client.window
        if (
            window is None
            or window.worker_number != first.worker_number
            or not window.begin <= first.unit <= last.unit < window.until
        ):
            fail("ids", f"{first} to {last} are outside its window")

        if generator.is_steady and self._has_sane_clocks:
            ahead_ms = self._ahead_ms(generator, last.unit)
            if ahead_ms > SANE_OFFSET_MS_MAX + AHEAD_MS_MAX:
                fail("id time", f"{ahead_ms} ms ahead of time")

    def _was_overbooked(self, generator: GeneratorRecord, worker_number: int) -> bool:
        """Return True if two processes were given the worker number at once, because the layout had no free one."""
        return (
            replicated_fields(generator.layout),
            worker_number,
        ) in self._env.world.observer._model.windows.overbooked

    def _ahead_ms(self, generator: GeneratorRecord, unit: int) -> int:
        """Return how far a timestamp is ahead of the true time, beyond what a skip explains."""
        ahead_ms = generator.time_ms(unit) - (WALL_MS + self._env.world.now)
        if self._skipped_ms is not None:
            ahead_ms -= self._skipped_ms
            ahead_ms -= generator.longest_window_ms  # allow for the remainder of a lease that the skip cut short
        return ahead_ms

    # -- windows

    def record_windows(self, client: GeneratorClient, operation: OpGen[None]) -> OpGen[None]:
        """Run `operation`, and record each window that the client leases, renews or returns as a result."""
        try:
            step = next(operation)
            while True:
                assert isinstance(step, Request)
                command = _decode_command(step)
                sent_ms = self._env.world.now
                self._record_request(client, command)
                try:
                    reply = yield step
                except GeneratorExit:
                    operation.close()
                    raise
                except BaseException as error:
                    self._record_error(command, error)
                    step = operation.throw(error)
                else:
                    if isinstance(command, _Lease):
                        self._record_grant(client, commands.decode_reply(reply), sent_ms)
                    elif isinstance(command, _Renewal):
                        self._record_extension(client, command, commands.decode_reply(reply))
                    step = operation.send(reply)
        except StopIteration:
            pass

    def _record_request(self, client: GeneratorClient, command: _Lease | _Renewal | _Return | None) -> None:
        if isinstance(command, _Return):
            self._record_return(client, command)
        elif command is not None:
            client.worker.credit -= 1  # a lease or a renewal has no task, but still counts towards the load
            generator = client.generator
            generator.longest_window_ms = max(generator.longest_window_ms, command.window_ms)

    def _record_error(self, command: _Lease | _Renewal | _Return | None, error: BaseException) -> None:
        if isinstance(error, DefiniteError) and not isinstance(command, _Return):  # a return is counted by its task
            self._env.completed_operations += 1
        if isinstance(error, NotHolder) and isinstance(command, _Renewal):
            self._env.marks.hit("id_lease_lapsed")

    def _record_grant(self, client: GeneratorClient, results: list[Any], sent_ms: int) -> None:
        self._env.completed_operations += 1
        window = Window(client, LeasedWindow(*results))
        self.record_window(client.generator, window)
        if not client.is_closed:
            client.window = window
        behind_ms = WALL_MS + sent_ms - client.generator.time_ms(window.begin)
        if self._has_sane_clocks and behind_ms > SANE_OFFSET_MS_MAX + BEHIND_MS_MAX:
            self._env.fail("id time", f"{window} begins {behind_ms} ms before its request")

    def record_window(self, generator: GeneratorRecord, window: Window) -> None:
        """Record a granted window, and check that it overlaps no other window of the same worker number."""
        earlier_windows = generator.windows.setdefault(window.worker_number, [])
        for earlier in earlier_windows:
            if window.overlaps(earlier):
                self._env.fail("id windows", f"{window} overlaps with {earlier}")
        previous_client = earlier_windows[-1].client if earlier_windows else None
        if previous_client and window.client and previous_client.worker is not window.client.worker:
            self._env.marks.hit("id_worker_passed_on")
        earlier_windows.append(window)

    def _record_extension(self, client: GeneratorClient, renewal: _Renewal, results: list[Any]) -> None:
        self._env.completed_operations += 1
        until, _extended_from = results
        window = client.window_of(renewal.worker_number, renewal.lease)
        if window is None:
            self._env.fail("id windows", f"{client} got an extension of lease {renewal.lease}, which it never had")
        if window.is_returned:
            return
        if until < window.until:
            self._env.fail("id windows", f"{window} was shortened to {until} by its renewal")
        now = client.now_unit()
        halfway = (window.extended_at + window.until) // 2
        if now > halfway:
            self._env.marks.hit("id_renewal_late")
        window.extended_at = now
        window.until = until
        for other in client.generator.windows[window.worker_number]:
            if other is not window and window.overlaps(other):
                self._env.fail("id windows", f"{window} was extended and overlaps with {other}")

    def _record_return(self, client: GeneratorClient, returned: _Return) -> None:
        """
        Record that a client is returning the unused part of its window, and check that this part really is unused.

        Other processes may mint ids in that part as soon as the request has been sent.
        """
        window = client.window_of(returned.worker_number, returned.lease)
        if window is None:
            return
        window.is_returned = True
        generator = client.generator
        free_from = max(returned.used_until, window.begin)
        last_tick = generator.used_ticks[window.worker_number].last_of(client)
        if last_tick is not None:
            last_unit = last_tick >> generator.layout.sequence_bits
            if last_unit >= free_from:
                self._env.fail("ids", f"{window} is returned from {free_from} on, but was used until {last_unit}")
        window.until = max(window.begin, min(window.until, returned.used_until))
