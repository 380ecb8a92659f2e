"""Applications in the simulator: they produce the planned load, and their checks find every broken promise."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import asdict, replace
from typing import Any
from unittest.mock import patch
from uuid import UUID

import pytest

from coordlib.api.core.feed import Feed
from coordlib.api.ids import _IdsBase
from coordlib.api.locks.grants import Grant
from coordlib.api.locks.lock import LockInfo, _LockBase
from coordlib.api.maps.counters import _CounterBase
from coordlib.api.maps.map import _MapBase
from coordlib.api.streams.stream import ANY, Appended, _Reading, _StreamBase
from coordlib.config import Timing
from coordlib.errors import CommitTimeout, CoordError, LockLost, NoQuorum, VersionConflict
from coordlib.ids.layout import Layout
from coordlib.ids.minter import Minter, NeedsWindow
from coordlib.machine.ids import IdWindows
from coordlib.machine.ids import _Generator as IdGenerator
from coordlib.node.member.group import LogClock
from coordlib.ops.request import FOREVER_MS, OpGen, Request
from coordlib.testing.history import HistoryWriter
from coordlib.testing.simulation.choices import Choices
from coordlib.testing.simulation.invariants import Invariants
from coordlib.testing.simulation.marks import Marks as SimulationMarks
from coordlib.testing.simulation.processes import Process
from coordlib.testing.simulation.world import ClockProfile, World
from coordlib.wire.messages import RequestKind
from tests.simulation.campaign.workload import SERVICES, Load, PromiseBroken, Workload, draw_load
from tests.simulation.campaign.workload.ids import Ids
from tests.simulation.campaign.workload.keys import CONCURRENT_MAX, OPERATIONS_MAX

TIMING = Timing(session_ttl_ms=3000, request_timeout_ms=3000)
LOAD = Load(
    operations_per_second=20,
    outstanding_max=16,
    # Meetings begin several operations at once, so they have no exact rate. They have a test of their own.
    weights={service.name: service.weight for service in SERVICES if service.name != "meetings"},
    keys=2,
    hot_share=0.3,
    key_life_ms=2000,
    counters=1,
    locks=2,
    groups=1,
    group_keys=4,
    padding_size_bytes=0,
    hold_ms_max=300,
    share_long_holds=0.0,
    share_short_timeouts=0.0,
    share_cancelled=0.0,
)


class Marks:
    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()

    def hit(self, name: str) -> None:
        self.counts[name] += 1


class Run:
    """A world with a workload, from the start of the processes to the verdict."""

    def __init__(
        self, load: Load, *, seed: int = 1, members: int = 1, clients: int = 2, **world: Any
    ) -> None:
        self.world = World(seed, members=members, timing=TIMING, **world)
        self.clients = clients
        self.marks = Marks()
        self.history = HistoryWriter()
        self.workload = Workload(self.world, load, history=self.history, marks=self.marks)

    def begin(self) -> None:
        world = self.world
        world.start_all()
        assert world.run(10_000, lambda: all(p.kernel.has_usable_leader for p in world.up_members))
        for name in world.members:
            world.application(name)
        for number in range(self.clients):
            world.start_client(f"c{number}")
        assert world.run(10_000, lambda: all(p.kernel.has_usable_leader for p in world.up_clients))
        for process in list(world.processes.values()):
            self.workload.start(process)

    def run_for(self, duration_ms: int) -> None:
        for _ in range(duration_ms // 50):
            self.world.run(50)
            self.workload.check()

    def end(self, host: str, *restarts: Callable[[], Process]) -> None:
        """Crash a host, and start new processes later."""
        for process in self.world.on_host(host):
            process.crash()
            self.workload.process_ended(process)
        for restart in restarts:
            self.world.after(1000, lambda restart: self.workload.start(restart()), restart)

    def finish(self) -> None:
        world, workload = self.world, self.workload
        workload.stop()
        if not world.run(20_000, lambda: workload.is_quiet):
            raise PromiseBroken("rest", workload.describe())
        assert world.leader is not None
        reader = world.leader.application
        operation = reader.start_operation(workload.finish(reader))
        assert world.run(30_000, lambda: operation.is_done), "the final state cannot be read"
        assert operation.error is None
        workload.judge()

    def run_completely(self, duration_ms: int) -> None:
        with self.world:
            self.begin()
            self.run_for(duration_ms)
            self.finish()


def run_with_faults(seed: int, duration_ms: int = 20_000) -> Run:
    """Run three members and two clients with crashes, pauses and cancellations."""
    load = replace(LOAD, share_cancelled=0.1, share_short_timeouts=0.1, share_long_holds=0.1)
    run = Run(load, seed=seed, members=3)
    world = run.world

    def crash_leader() -> None:
        leader = world.leader
        if leader is not None:
            run.end(leader.name, lambda: world.start_member(leader.name), lambda: leader.application)

    def pause(name: str, duration_ms: int) -> None:
        process = world.processes[name]
        process.pause()
        world.after(duration_ms, process.resume)

    with world:
        run.begin()
        world.after(4000, crash_leader)
        world.after(6000, lambda: pause("c1", 4500))
        world.after(9000, lambda: run.end("c0", lambda: world.start_client("c2")))
        if duration_ms > 12_000:  # later it would kill the process that reads the final state
            world.after(12_000, crash_leader)
        run.run_for(duration_ms)
        run.finish()
    return run


def test_promises_hold_through_crashes_and_pauses() -> None:
    """Twenty seconds with two crashes of the leader, a crash of a client and a long pause. All promises hold."""
    run = run_with_faults(2)
    workload, marks = run.workload, run.marks.counts
    assert workload.started >= 300
    assert workload.operations < workload.started, "after two crashes some outcomes are unknown"
    for mark in (
        "cas_failed",
        "cancelled_operation",
        "acquire_timed_out",
        "acquire_granted_after_waiting",
        "unknown_outcome_later_seen",
        "session_lost",
    ):
        assert marks[mark], f"{mark} never happened: {marks}"


def test_a_seed_repeats_a_run() -> None:
    """The same seed gives the same operations and replies at the same times."""
    one, same, other = run_with_faults(5, 7000), run_with_faults(5, 7000), run_with_faults(6, 7000)
    assert one.history.operations == same.history.operations
    assert one.marks.counts == same.marks.counts
    assert one.history.operations != other.history.operations


def test_in_a_calm_world_the_rate_is_exact_and_no_session_is_lost() -> None:
    """Every operation has a known outcome, and no lock is lost."""
    run = Run(replace(LOAD, operations_per_second=50), members=3)
    with run.world:
        run.begin()
        run.run_for(10_000)
        assert 495 <= run.workload.started <= 505
        run.finish()
    assert run.workload.operations == run.workload.started
    assert not {"session_lost", "session_suspended", "grant_lost", "holder_crashed"} & run.marks.counts.keys()


def test_barriers_are_passed_and_broken() -> None:
    run = Run(replace(LOAD, weights={"meetings": 1.0}, share_cancelled=0.1))
    run.run_completely(8000)
    assert {"barrier_passed", "barrier_broken"} <= run.marks.counts.keys()


def test_large_groups_are_scanned_in_pages_at_one_revision() -> None:
    """Large values need several pages, while other processes write them."""
    load = replace(
        LOAD, weights={"groups": 1.0}, group_keys=8, padding_size_bytes=45_000, operations_per_second=8
    )
    run = Run(load)
    run.run_completely(3000)
    assert run.marks.counts["scan_of_several_pages"]


def test_histories_stay_short_enough_for_the_checker() -> None:
    """Each key has few operations, and even fewer at the same time, however often it is used."""
    load = replace(
        LOAD, operations_per_second=50, keys=1, hot_share=1.0, key_life_ms=60_000, weights={"registers": 1.0}
    )
    run = Run(load)
    run.run_completely(8000)
    keys = Counter(operation.key for operation in run.history.operations)
    assert len(keys) > 3
    assert max(keys.values()) <= OPERATIONS_MAX + CONCURRENT_MAX


def test_a_load_is_json_and_draws_every_service() -> None:
    """The load survives a conversion to JSON. Most seeds use each service, and some leave it out."""
    used: Counter[str] = Counter()
    rates = set()
    for seed in range(60):
        load = draw_load(Choices(seed).stream("load"))
        assert Load(**json.loads(json.dumps(asdict(load)))) == load
        assert 5 <= load.operations_per_second <= 50
        rates.add(load.operations_per_second)
        used.update(name for name, weight in load.weights.items() if weight)
    assert used["registers"] == 60
    assert all(40 <= used[service.name] <= 60 for service in SERVICES)
    assert len(rates) > 4
    assert draw_load(Choices(1).stream("load"), operations_per_second=50).operations_per_second == 50


def test_unfinished_operations_of_an_ended_process_have_an_unknown_outcome() -> None:
    """Its operations stay open in the history, its grants end, and the workload is quiet."""
    run = Run(replace(LOAD, hold_ms_max=5000, weights={"locks": 1.0, "registers": 1.0}))
    with run.world:
        run.begin()
        run.run_for(2000)
        assert not run.workload.is_quiet
        for name in ("c0", "c1"):
            process = run.world.processes[name]
            process.crash()
            run.workload.process_ended(process)
        assert any(operation.status is None for operation in run.history.operations)
        assert run.marks.counts["holder_crashed"]
        run.finish()


def test_beyond_the_drift_bound_only_fencing_is_checked() -> None:
    """With unbounded clocks, two processes may rely on the same lock."""
    for is_bounded in (True, False):
        clock = ClockProfile() if is_bounded else ClockProfile(rate_error_permille_max=100)
        run = Run(replace(LOAD, hold_ms_max=5000, weights={"locks": 1.0}), clock=clock)
        with run.world, patch.object(_LockBase, "_acquire_gen", granting_without_asking()):
            run.begin()
            if is_bounded:
                with pytest.raises(PromiseBroken, match="both rely on") as caught:
                    run.run_for(3000)
                assert caught.value.check == "lock holders"
            else:
                run.run_for(3000)


# -- wrong replies -----------------------------------------------------------------------------------------------

Method = Callable[..., Generator[Any, bytes, Any]]


class Nth:
    """True at every n-th call: an error at every call would be found too easily."""

    def __init__(self, n: int) -> None:
        self.n = n
        self.calls = 0

    def __call__(self) -> bool:
        self.calls += 1
        return self.calls % self.n == 0


def patched(
    kind: type, method: str, broken: Callable[[Method, Any, tuple[Any, ...]], Any], n: int = 5
) -> Any:
    """Patch a method: every n-th call runs `change(method, self, arguments)` instead."""
    true: Method = getattr(kind, method)
    is_due = Nth(n)

    def replaced(self: Any, *arguments: Any, **more: Any) -> Generator[Any, bytes, Any]:
        if is_due():
            return (yield from broken(true, self, arguments))
        return (yield from true(self, *arguments, **more))

    return patch.object(kind, method, replaced)


@contextmanager
def skipping_releases() -> Iterator[None]:
    """Only a late write shows that a release was skipped, so each holder makes one."""
    with (
        patched(_LockBase, "_release_gen", without_release),
        patch("tests.simulation.campaign.workload.locks.LATE_SHARE", 1),
    ):
        yield


def granting_without_asking() -> Method:
    """Grant every acquisition at once, with rising tokens."""
    tokens = iter(range(1 << 40, 1 << 41))

    def granted(self: Any, timeout: float | None) -> Generator[Any, bytes, Grant]:
        ask = yield from _MapBase(self._node, "other")._len_gen()
        assert ask >= 0
        return Grant(self, self._node._kernel.session.view, 1, next(tokens))

    return granted


def instead(answer: Any) -> Callable[..., OpGen[Any]]:
    """Do nothing, and return `answer`. It may be a function of the arguments, or an error to raise."""

    def broken(_: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
        yield from _MapBase(self._node, "other")._len_gen()
        if isinstance(answer, Exception):
            raise answer
        return answer(self, *arguments) if callable(answer) else answer

    return broken


def on_another_map(true: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
    """Execute the operation on another map."""
    return (yield from true(_MapBase(self._node, "other"), *arguments))


def with_result(answer: Any) -> Callable[..., OpGen[Any]]:
    """Execute the operation, but return `answer`: a function of the real result, or an error to raise."""

    def broken(true: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
        result = yield from true(self, *arguments)
        if isinstance(answer, Exception):
            raise answer
        return answer(result)

    return broken


def with_first_value(true: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
    """Return the first value of each key again and again."""
    now = yield from true(self, *arguments)
    return STALE.setdefault(arguments[0], now)


STALE: dict[str, Any] = {}


def appended_again(true: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
    """Append the same events once more, with other ids."""
    events, _, id, *more = arguments
    yield from true(self, events, ANY, UUID(int=id.int + (1 << 100)), *more)
    return (yield from true(self, events, ANY, id, *more))


def twice(true: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
    yield from true(self, *arguments)
    return (yield from true(self, *arguments))


def in_halves(true: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
    """Execute one update as two commands."""
    pairs, more = arguments
    half = dict(list(pairs.items())[: len(pairs) // 2])
    yield from true(self, half, more)
    for _ in range(20):
        yield from _MapBase(self._node, "other")._len_gen()
    return (yield from true(self, pairs, more))


def without_guard(true: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
    return (yield from true(self, *arguments[:-1], None))


def same_token_again(true: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
    grant = yield from true(self, *arguments)
    grant._token -= 1
    return grant


def without_release(true: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
    """Acknowledge a release without sending it."""
    (grant,) = arguments
    grant._released()
    yield from _MapBase(self._node, "other")._len_gen()
    return True


def without_withdrawal(true: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
    """Acquire the lock, but report a timeout without a withdrawal."""
    yield from true(self, *arguments)
    raise CommitTimeout("given up")


def released_again(true: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
    """Release the lock in the background, as if another process did it."""
    grant = yield from true(self, *arguments)
    yield Request(
        RequestKind.COMMAND,
        self._release_body(grant._sequence),
        FOREVER_MS,
        view=grant._view,
        is_detached=True,
    )
    return grant


def without_session(true: Method, self: Any, arguments: tuple[Any, ...]) -> OpGen[Any]:
    """End the session long before its time."""
    grant = yield from true(self, *arguments)
    process = self._node
    process._kernel.session._lose(process.clock())
    return grant


def same_window_for_all(*, is_checked: bool) -> AbstractContextManager[Any]:
    """Grant the same window of worker 0 to everybody. Without `is_checked`, the checks of windows are switched off."""
    true = IdWindows.lease.function

    def lease(self: Any, name: bytes, layout: Any, window_ms: int) -> Any:
        now_ms = self.context.now_ms
        begin = self._generators[name].layout.unit_at(now_ms) if name in self._generators else 0
        _, number, since, until, _, epoch = true(self, name, layout, window_ms)
        return 0, number, begin or since, until, begin or since, epoch

    stack = ExitStack()
    stack.enter_context(patch.object(IdWindows.lease, "function", lease))
    if not is_checked:
        stack.enter_context(patch.object(Ids, "_record_window", lambda self, name, window: None))
        stack.enter_context(patch.object(Ids, "_record_extension", lambda self, handle, args, results: None))
        stack.enter_context(patch.object(Ids, "_inspect", lambda self, handle, stream: None))
    return stack


def a_late_stop(minter: Minter) -> int:
    """Return the used time, but continue to mint."""
    return max(minter._from_unit, minter._used_units())


def an_early_stop(minter: Minter) -> int:
    return REVOKE(minter) and minter._from_unit


def an_hour_ahead(clock: LogClock, now_ms: int) -> int:
    return READ_LOG_TIME(clock, now_ms) + 3_600_000


READ_LOG_TIME, REVOKE = LogClock.read, Minter.revoke

BROKEN_PROMISES: dict[str, tuple[str, str, Callable[[], AbstractContextManager[Any]]]] = {
    "a read returns an earlier value": (
        "registers", "history", lambda: patched(_MapBase, "_get_gen", with_first_value, 2),
    ),
    "a read returns a value that nobody wrote": (
        "registers", "values", lambda: patched(_MapBase, "_get_gen", with_result(lambda _: 999_999)),
    ),
    "an acknowledged put is missing": (
        "registers", "history", lambda: patched(_MapBase, "_put_gen", on_another_map, 1),
    ),
    "a put is refused, but has happened": (
        "registers", "definite errors", lambda: patched(_MapBase, "_put_gen", with_result(NoQuorum("never sent"))),
    ),
    "a cas reports no change, but has changed the value": (
        "registers", "definite errors", lambda: patched(_MapBase, "_compare_and_set_gen", with_result(lambda _: False), 1),
    ),
    "a cas reports a change, but has changed nothing": (
        "registers", "history", lambda: patched(_MapBase, "_compare_and_set_gen", with_result(lambda _: True), 1),
    ),
    "a delete removes nothing": (
        "registers", "history", lambda: patched(_MapBase, "_delete_gen", instead(True), 1),
    ),
    "a pop returns a value that is not there": (
        "registers", "values", lambda: patched(_MapBase, "_pop_gen", instead(999_999)),
    ),
    "a revision is returned twice": (
        "registers", "registers", lambda: patched(_MapBase, "_put_gen", with_result(lambda _: 1)),
    ),
    "a value has another revision than its put": (
        "registers",
        "registers",
        lambda: patched(
            _MapBase, "_get_versioned_gen", with_result(lambda v: v and v._replace(mod_revision=1 << 40)), 1
        ),
    ),
    "an insert of an existing key succeeds": (
        "inserts", "inserts", lambda: patched(_MapBase, "_insert_gen", instead(1), 2),
    ),
    "an insert is executed twice": (
        "inserts", "inserts", lambda: patched(_MapBase, "_insert_gen", twice),
    ),
    "an acknowledged insert is missing": (
        "inserts", "inserts", lambda: patched(_MapBase, "_contains_gen", with_result(lambda _: False)),
    ),
    "an acknowledged increment was never sent": (
        "counters", "counters", lambda: patched(_MapBase, "_compare_and_set_gen", instead(True), 3),
    ),
    "an increment is refused, but has happened": (
        "counters", "definite errors", lambda: patched(_MapBase, "_compare_and_set_gen", with_result(lambda _: False)),
    ),
    "a counter falls": (
        "counters", "counters", lambda: patched(_MapBase, "_get_gen", with_first_value, 2),
    ),
    "an add is executed twice": (
        "sums", "sums", lambda: patched(_CounterBase, "_add_gen", twice),
    ),
    "an acknowledged add was never sent": (
        "sums", "sums", lambda: patched(_CounterBase, "_add_gen", instead(1), 2),
    ),
    "an acknowledged event was never appended": (
        "journals", "events", lambda: patched(_StreamBase, "_append_gen", instead(Appended(1, 1))),
    ),
    "events that were appended are refused": (
        "journals", "definite errors",
        lambda: patched(_StreamBase, "_append_gen", with_result(VersionConflict("no", version=1))),
    ),
    "events are appended twice": (
        "journals", "events", lambda: patched(_StreamBase, "_append_gen", appended_again),
    ),
    "a subscription misses an event": (
        "journals", "events", lambda: patched(Feed, "fetch_gen", with_result(lambda found: found[1:]), 2),
    ),
    "a stream lacks its newest events": (
        "journals", "events", lambda: patched(_Reading, "next_gen", with_result(lambda found: found[2:]), 2),
    ),
    "a ticket is removed twice": (
        "tickets", "tickets", lambda: patched(_MapBase, "_popitem_gen", instead(lambda *_: (1, 1)), 2),
    ),
    "one call removes two tickets": (
        "tickets", "tickets", lambda: patched(_MapBase, "_popitem_gen", twice),
    ),
    "an update is two commands": (
        "groups", "groups", lambda: patched(_MapBase, "_update_gen", in_halves, 1),
    ),
    "a clear leaves a key": (
        "groups", "groups", lambda: patched(_MapBase, "_clear_gen", with_result(lambda count: count and 1), 1),
    ),
    "a lock is released behind its holder's back": (
        "locks", "locks", lambda: patched(_LockBase, "_acquire_gen", released_again, 1),
    ),
    "a token is granted twice": (
        "locks", "lock tokens", lambda: patched(_LockBase, "_acquire_gen", same_token_again),
    ),
    "guards are not checked": (
        "locks", "guards", lambda: patched(_MapBase, "_put_gen", without_guard, 1),
    ),
    "a holder's guarded write is refused": (
        "locks", "locks", lambda: patched(_MapBase, "_put_gen", instead(LockLost("not yours")), 1),
    ),
    "the cluster names another holder": (
        "locks", "locks", lambda: patched(_LockBase, "_info_gen", instead(LockInfo("x", 77, 0)), 1),
    ),
    "a release reports that a held lock was lost": (
        "locks", "locks", lambda: patched(_LockBase, "_release_gen", with_result(lambda _: False)),
    ),
    "an acknowledged release was never sent": (
        "locks", "guards", skipping_releases,
    ),
    "an acquisition that timed out stays": (
        "locks", "rest", lambda: patched(_LockBase, "_acquire_gen", without_withdrawal),
    ),
    "a session ends before its time": (
        "locks", "session promises", lambda: patched(_LockBase, "_acquire_gen", without_session),
    ),
    "two processes are granted one window": (
        "ids", "id windows", lambda: same_window_for_all(is_checked=True),
    ),
    "two processes mint ids in one window": (
        "ids", "unique ids", lambda: same_window_for_all(is_checked=False),
    ),
    "ids are minted twice": (
        "ids", "ids", lambda: patch.object(Minter, "_reserve", lambda self, first, end, now: None),
    ),
    "ids name another worker": (
        "ids", "ids", lambda: patch.object(Layout, "compose", lambda self, unit, sequence, worker: unit << 22 | 1023),
    ),
    "a valid window seems to have ended": (
        "ids", "ids", lambda: patch.object(Minter, "_check_unit", lambda self, unit, now: NeedsWindow("ended")),
    ),
    "ids are minted after the window was returned": (
        "ids", "ids", lambda: patch.object(Minter, "revoke", a_late_stop),
    ),
    "a used part of the window is returned": (
        "ids", "ids", lambda: patch.object(Minter, "revoke", an_early_stop),
    ),
    "an id seems to belong to another node": (
        "ids", "ids", lambda: patched(_IdsBase, "_inspect_gen", with_result(lambda info: replace(info, node="n9")), 1),
    ),
    "ids are an hour ahead": (
        "ids", "id time", lambda: patch.object(LogClock, "read", an_hour_ahead),
    ),
    "workers never become free": (
        "ids", "id workers", lambda: patch.object(IdGenerator, "first_free", lambda self: (1 << 40, 0)),
    ),
    "an error does not tell the outcome": (
        "registers", "outcomes", lambda: patched(_MapBase, "_get_gen", instead(CoordError("hm"))),
    ),
}  # fmt: skip


@pytest.mark.parametrize("broken", BROKEN_PROMISES)
@pytest.mark.patches_core
def test_a_broken_promise_is_found(broken: str) -> None:
    """The same run passes without the wrong replies. With them, it fails with the name of the broken promise."""
    service, check, patch_promise = BROKEN_PROMISES[broken]
    STALE.clear()
    run = Run(replace(LOAD, weights={service: 1.0}))
    with patch_promise(), pytest.raises(PromiseBroken) as caught:
        run.run_completely(6000)
    assert caught.value.check == check, caught.value


@pytest.mark.parametrize(
    "change",
    [lambda rows: rows[1:], lambda rows: [*rows, *rows[-1:]], lambda rows: rows[::-1]],
    ids=["lost", "twice", "out of order"],
)
def test_a_watch_that_differs_from_the_log_is_found(change: Callable[[list[Any]], list[Any]]) -> None:
    run = Run(replace(LOAD, weights={"registers": 10.0, "followers": 1.0}, operations_per_second=50))
    run.world.observer = Invariants(["n1"], SimulationMarks(), are_clocks_bounded=True)  # it knows the log
    with patched(Feed, "fetch_gen", with_result(change), 1), pytest.raises(PromiseBroken) as caught:
        run.run_completely(6000)
    assert caught.value.check == "watches", caught.value


def test_a_lock_that_is_never_released_is_found_at_the_end() -> None:
    """All holders have released their locks, and the sessions of ended processes have expired."""
    run = Run(replace(LOAD, weights={"locks": 1.0}))
    with run.world:
        run.begin()
        run.run_for(1000)
        run.workload.stop()
        process = run.world.application("n1")
        lock = _LockBase(process, "lock-0.0")
        forgotten = process.start_operation(lock._acquire_gen(None))
        assert run.world.run(5000, lambda: forgotten.is_done and run.workload.is_quiet)
        with pytest.raises(PromiseBroken, match="is not free") as caught:
            run.finish()
    assert caught.value.check == "lock release"


def test_every_service_passes_alone() -> None:
    """This is the baseline for the wrong replies."""
    for service in SERVICES:
        Run(replace(LOAD, weights={service.name: 1.0})).run_completely(6000)
