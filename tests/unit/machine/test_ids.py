"""Tests of leases for id generation. Each lease grants a worker number and a range of timestamps, called a window.

Two windows of the same worker never overlap. To keep this true after a backup is restored, the `skip` command sets a
time (the floor) before which no new window may begin.
"""

from __future__ import annotations

import copy
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from coordlib.errors import ConditionFailed, IdOverflow, NotHolder, QuotaExceeded, UsageError
from coordlib.machine.id_arguments import DEFAULT_EPOCH_MS
from coordlib.machine.id_workers import WINDOWS_KEPT_MAX
from coordlib.machine.ids import SKIP_MS_MAX, IdWindows
from coordlib.machine.limits import Limits
from coordlib.machine.members import MemberRegistry
from coordlib.machine.sessions import Sessions
from tests.support.harnesses.machine import MachineDriver, restore, snapshot
from tests.support.situations import Situations, run_model

NAME = b"orders"
LAYOUT = (41, 12, 10, 1, 1, 1)  # the epoch is at 1 ms, so the current time unit is `driver.now_ms - 1`
TWO_WORKERS = (41, 12, 1, 1, 1, 1)


def ready(limits: Limits | None = None, now_ms: int = 1001) -> tuple[MachineDriver, int]:
    driver = MachineDriver(limits)
    driver.now_ms = now_ms
    return driver, driver.open("one")


def lease(
    driver: MachineDriver, session: int, window_ms: int = 100, layout: Any = LAYOUT, name: bytes = NAME
) -> list[Any]:
    """Lease a worker. Return [worker, lease number, window start, window end, current time unit, epoch]."""
    return driver.run(session, IdWindows.lease.encode(name, layout, window_ms))


# --- granting ---------------------------------------------------------------------------------------------


def test_a_stranded_worker_is_leased_last_and_its_windows_never_go_back() -> None:
    day_ms = 86_400_000
    driver, session = ready()
    driver.run(0, MemberRegistry.log_time.encode(day_ms))
    stranded, number, _, until, _, _ = lease(driver, session, layout=TWO_WORKERS)
    # Setting the clock back strands the worker: its leased time range now lies far in the future.
    driver.run(0, MemberRegistry.log_time.encode(0))
    assert driver.machine.kind(IdWindows).lead_ms() >= day_ms
    assert driver.run(session, IdWindows.renew.encode(NAME, stranded, number, 100, until)) == [until + 100, until]
    worker, _, begin, *_ = lease(driver, session, layout=TWO_WORKERS)
    assert (worker, begin) == (1 - stranded, 1000)
    driver.now_ms += 100
    assert lease(driver, session, layout=TWO_WORKERS)[0] == worker
    worker, _, begin, *_ = lease(driver, session, layout=TWO_WORKERS)
    assert (worker, begin) == (stranded, until + 100)
    assert driver.machine.kind(IdWindows).lead_ms() >= day_ms


def test_the_start_of_a_window_is_rounded_up_to_a_whole_unit() -> None:
    driver, session = ready(now_ms=1001)
    assert lease(driver, session, 95, (39, 8, 16, 10, 500, 1)) == [0, 1, 51, 60, 51, 500]
    assert lease(driver, session, 3, (39, 8, 16, 10, 501, 1), b"other") == [0, 2, 50, 51, 50, 501]


def test_an_epoch_of_zero_means_the_default_epoch() -> None:
    driver, session = ready(now_ms=DEFAULT_EPOCH_MS + 5)
    assert lease(driver, session, layout=(41, 12, 10, 1, 0, 1)) == [0, 1, 5, 105, 5, DEFAULT_EPOCH_MS]
    assert lease(driver, session, layout=(41, 12, 10, 1, DEFAULT_EPOCH_MS, 1))[0] == 1


def test_time_before_the_epoch_is_unit_zero() -> None:
    driver, session = ready()
    assert lease(driver, session, layout=(41, 12, 10, 1, 0, 1))[2:5] == [0, 100, 0]


def test_a_worker_is_leased_again_only_when_its_window_has_ended() -> None:
    driver, session = ready()
    lease(driver, session, 100, TWO_WORKERS)
    lease(driver, session, 70, TWO_WORKERS)
    driver.now_ms += 69
    with pytest.raises(QuotaExceeded) as caught:
        lease(driver, session, 100, TWO_WORKERS)
    assert (caught.value.details["maximum"], caught.value.details["free_in_ms"]) == (2, 1)
    assert "all 2 workers" in caught.value.message
    driver.now_ms += 1
    assert lease(driver, session, 100, TWO_WORKERS)[:4] == [1, 3, 1070, 1170]


def test_generators_do_not_share_workers_even_if_their_names_share_a_prefix() -> None:
    driver, session = ready()
    names = (b"n", b"n\x00", b"n" + bytes(8), b"n" + bytes(16))
    assert [lease(driver, session, name=name)[0] for name in names] == [0, 0, 0, 0]
    driver.machine.check_invariants()


def test_the_layout_of_a_name_never_changes() -> None:
    """Two layouts under one name could produce the same id twice."""
    driver, session = ready()
    lease(driver, session)
    for other in ((41, 12, 9, 1, 1, 1), (41, 12, 10, 1, 2, 1), (41, 12, 10, 1, 1, 0), (41, 12, 10, 10, 1, 1)):
        with pytest.raises(ConditionFailed) as caught:
            lease(driver, session, layout=other)
        assert caught.value.details["present"] in caught.value.message
        assert caught.value.details["wanted"] in caught.value.message
        assert caught.value.details["present"] != caught.value.details["wanted"]


def test_a_lease_outlives_its_session() -> None:
    """The holder mints ids without contacting the cluster, so the worker is not free until the window ends."""
    driver, session = ready()
    worker, number, *_ = lease(driver, session)
    other = driver.open("two")
    driver.run(0, Sessions.expire.encode([session]))
    assert lease(driver, other)[0] == 1
    driver.now_ms += 50
    assert driver.run(other, IdWindows.renew.encode(NAME, worker, number, 100)) == [1150, 1050]


# --- renewing and returning -------------------------------------------------------------------------------


def test_a_lease_ends_at_the_end_of_its_window() -> None:
    driver, session = ready()
    lease(driver, session)
    driver.now_ms += 99
    assert driver.run(session, IdWindows.renew.encode(NAME, 0, 1, 1)) == [1100, 1099]
    driver.now_ms += 1
    with pytest.raises(NotHolder) as caught:
        driver.run(session, IdWindows.renew.encode(NAME, 0, 1, 1000))
    assert (caught.value.details["worker"], caught.value.details["lease"]) == (0, 1)


@pytest.mark.parametrize("place", [(b"other", 0, 1), (NAME, 1, 1), (NAME, 0, 2), (NAME, 1 << 62, 1)])
def test_a_renewal_or_return_must_name_the_right_generator_worker_and_lease(place: tuple[bytes, int, int]) -> None:
    driver, session = ready()
    lease(driver, session)
    for operation in (IdWindows.renew.encode(*place, 500), IdWindows.return_.encode(*place, 1000)):
        with pytest.raises(NotHolder):
            driver.run(session, operation)
    assert driver.run(session, IdWindows.renew.encode(NAME, 0, 1, 1)) == [1100, 1000]


@pytest.mark.parametrize(
    ("used_until", "expected"), [(1030, 1030), (0, 1000), (1000, 1000), (1100, 1100), (9999, 1100)]
)
def test_the_unused_part_of_a_returned_window_can_be_leased_again(used_until: int, expected: int) -> None:
    driver, session = ready()
    lease(driver, session, 100, (41, 12, 0, 1, 1, 1))
    assert driver.run(session, IdWindows.return_.encode(NAME, 0, 1, used_until)) == [expected]
    driver.now_ms = 1001 + max(0, expected - 1000)
    assert lease(driver, session, 100, (41, 12, 0, 1, 1, 1))[2] == expected


def test_a_return_is_final_and_may_be_repeated() -> None:
    driver, session = ready()
    lease(driver, session)
    for used_until in (1060, 1060, 1010, 1090):
        assert driver.run(session, IdWindows.return_.encode(NAME, 0, 1, used_until)) == [1060]
    with pytest.raises(NotHolder):
        driver.run(session, IdWindows.renew.encode(NAME, 0, 1, 100))


def test_thousands_of_short_leases_do_not_leak_memory() -> None:
    """Pre-fork servers lease and return workers frequently."""
    driver, session = ready()
    for number in range(1, 2001):
        worker, _, begin, *_ = lease(driver, session, layout=TWO_WORKERS)
        driver.run(
            session, IdWindows.return_.encode(NAME, worker, number, begin + 1), acknowledged=driver.last(session)
        )
        driver.now_ms += 1
    driver.machine.check_invariants()
    assert len(driver.machine.kind(IdWindows)._generators[NAME].heap) <= 2 * 2 + 64


# --- the end of time --------------------------------------------------------------------------------------


def test_the_last_window_is_truncated_and_later_leases_overflow() -> None:
    driver, session = ready(now_ms=1001)
    layout = (10, 12, 10, 1, 1, 1)
    assert lease(driver, session, 100, layout)[2:4] == [1000, 1024]
    assert driver.run(session, IdWindows.renew.encode(NAME, 0, 1, 500)) == [1024, 1000]
    driver.now_ms = 1025
    for name in (NAME, b"new"):
        with pytest.raises(IdOverflow) as caught:
            lease(driver, session, 100, layout, name)
        assert caught.value.details["units"] == 1024
    assert driver.machine.counters["id_generators"] == 1


def test_bit_63_is_never_reached() -> None:
    driver, session = ready(now_ms=(1 << 41) - 9)
    # With 22 bits for the sequence and the worker, only 41 of the layout's 42 time bits are usable.
    assert lease(driver, session, 100, (42, 12, 10, 1, 1, 0))[2:4] == [(1 << 41) - 10, 1 << 41]


# --- limits -----------------------------------------------------------------------------------------------


def test_generators_are_limited_before_append_and_when_applied() -> None:
    driver, session = ready(Limits(id_generators_max=1))
    lease(driver, session)
    lease(driver, session)
    new = IdWindows.lease.encode(b"new", LAYOUT, 100)
    assert driver.refusal(session, new, QuotaExceeded).limit == "id_generators_max"
    driver.machine.check(session, 4, 0, IdWindows.lease.encode(NAME, LAYOUT, 100))


def test_workers_are_reused_once_id_workers_max_is_reached() -> None:
    driver, session = ready(Limits(id_workers_max=3))
    wide = (41, 0, 20, 1, 1, 1)
    assert [lease(driver, session, 100, wide)[0] for _ in range(3)] == [0, 1, 2]
    for name in (NAME, b"new"):
        with pytest.raises(QuotaExceeded) as caught:
            lease(driver, session, 100, wide, name)
        assert caught.value.limit == "id_workers_max"
    driver.now_ms += 100
    assert lease(driver, session, 100, wide)[0] == 0
    driver.machine.check_invariants()


def test_short_lived_processes_leave_workers_for_new_generators() -> None:
    driver, session = ready(Limits(id_workers_max=6))
    wide = (41, 0, 20, 1, 1, 1)
    for expected in (0, 1, 2, 0, 1, 2, 0):
        assert lease(driver, session, 100, wide)[0] == expected
        driver.now_ms += 100
    assert [lease(driver, session, 100, wide, b"new")[0] for _ in range(3)] == [0, 1, 2]


# --- skipping ---------------------------------------------------------------------------------------------


def test_after_a_skip_no_window_begins_before_the_floor() -> None:
    driver, session = ready()
    lease(driver, session, 100)
    assert driver.run(session, IdWindows.skip.encode(5001)) == [5001, True]
    for operation in (IdWindows.renew.encode(NAME, 0, 1, 10), IdWindows.return_.encode(NAME, 0, 1, 1000)):
        with pytest.raises(NotHolder):
            driver.run(session, operation)
    worker, number, *window = lease(driver, session)
    assert (worker, window) == (1, [5000, 5100, 5000, 1])
    assert number > 5001 << 15
    assert lease(driver, session, name=b"new")[2] == 5000
    assert lease(driver, session, 100, (41, 12, 10, 10, 1, 1), b"coarse")[2] == 500
    driver.machine.check_invariants()


def test_a_lease_that_runs_ahead_is_renewed_by_its_own_clock() -> None:
    """
    A renewal must grant the full duration even if the lease's timestamps are ahead of the cluster's clock.

    Such leases are granted after the cluster is restored from a backup.
    """
    driver, session = ready()
    driver.run(session, IdWindows.skip.encode(5001))
    _, number, begin, until, now, _ = lease(driver, session, 100, TWO_WORKERS)
    assert (begin, until, now) == (5000, 5100, 5000)
    driver.now_ms += 60
    assert driver.run(session, IdWindows.renew.encode(NAME, 0, number, 100)) == [5160, 5060]
    driver.now_ms += 100
    with pytest.raises(NotHolder):
        driver.run(session, IdWindows.renew.encode(NAME, 0, number, 100))
    # The worker's clock has reached the end of its window, so the worker is free to be leased again.
    assert lease(driver, session, 100, TWO_WORKERS)[0] == 1
    assert lease(driver, session, 100, TWO_WORKERS)[:1] == [0]
    assert driver.ask(IdWindows.owner.encode(NAME, 0, 5160)) == ["one"]


def test_a_skip_frees_all_workers_without_reusing_their_windows() -> None:
    driver, session = ready()
    for window_ms in (500, 300):
        lease(driver, session, window_ms, TWO_WORKERS)
    driver.run(session, IdWindows.skip.encode(1002))
    windows = [lease(driver, session, 50, TWO_WORKERS) for _ in range(2)]
    assert [(found[0], found[2], found[3]) for found in windows] == [(0, 1500, 1550), (1, 1300, 1350)]


def test_a_skip_that_does_not_raise_the_floor_changes_nothing() -> None:
    driver, session = ready()
    driver.run(session, IdWindows.skip.encode(5001))
    _, number, *_ = lease(driver, session)
    for floor in (5001, 4000, 0):
        assert driver.run(session, IdWindows.skip.encode(floor)) == [5001, False]
    assert driver.run(session, IdWindows.renew.encode(NAME, 0, number, 200)) == [5200, 5000]


def test_a_floor_too_far_in_the_future_is_refused() -> None:
    """
    A mistake in a `skip` command, such as passing microseconds instead of milliseconds, must not use up all ids.

    The command sets the floor, which is the earliest timestamp that new ids may have.
    """
    driver, session = ready()
    with pytest.raises(UsageError):
        driver.run(session, IdWindows.skip.encode(driver.now_ms + SKIP_MS_MAX + 1))
    assert driver.run(session, IdWindows.skip.encode(driver.now_ms + SKIP_MS_MAX))[1] is True


# --- excluding --------------------------------------------------------------------------------------------


def exclude(driver: MachineDriver, session: int, floor: int = 0, workers: Any = (), layout: Any = LAYOUT) -> None:
    driver.run(session, IdWindows.exclude.encode(NAME, layout, floor, workers))


def test_exclusions_add_up_and_survive_a_snapshot_and_a_skip() -> None:
    eight_workers = (41, 12, 3, 1, 1, 1)
    driver, session = ready()
    assert [lease(driver, session, layout=eight_workers)[0] for _ in range(2)] == [0, 1]
    driver.now_ms += 100
    exclude(driver, session, 5000, [(0, 1), (3, 5)], eight_workers)
    exclude(driver, session, 4000, [(4, 6)], eight_workers)
    driver.machine.check_invariants()
    driver.machine = restore(snapshot(driver.machine))
    driver.run(session, IdWindows.skip.encode(2000))
    granted = [lease(driver, session, layout=eight_workers) for _ in range(4)]
    assert [(worker, begin) for worker, _, begin, *_ in granted] == [(2, 5000), (6, 5000), (7, 5000), (1, 5000)]
    with pytest.raises(QuotaExceeded, match="all 4 workers"):
        lease(driver, session, layout=eight_workers)
    driver.machine.check_invariants()


def test_returning_an_excluded_worker_does_not_make_it_available() -> None:
    driver, session = ready()
    worker, number, _, until, _, _ = lease(driver, session, layout=TWO_WORKERS)
    driver.now_ms += 100
    exclude(driver, session, 0, [(0, 1)], TWO_WORKERS)
    driver.run(session, IdWindows.return_.encode(NAME, worker, number, until))
    assert lease(driver, session, layout=TWO_WORKERS)[0] == 1
    with pytest.raises(QuotaExceeded):
        lease(driver, session, layout=TWO_WORKERS)


@pytest.mark.parametrize("gaps", [[0], [0, 1, 2], [1, 3]], ids=str)
def test_the_workers_that_version_0_4_0_passed_over_are_leased_instead_of_a_held_one(gaps: list[int]) -> None:
    eight_workers = (41, 12, 3, 1, 1, 1)
    driver, session = ready()
    for _ in range(5):
        lease(driver, session, layout=eight_workers)
    for worker in gaps:
        driver.machine.kind(IdWindows).workers.delete(NAME + worker.to_bytes(8))
    driver.machine = restore(snapshot(driver.machine))
    unused = [*gaps, 5, 6, 7]
    assert sorted(lease(driver, session, layout=eight_workers)[0] for _ in unused) == unused


def test_a_snapshot_without_exclusions_has_no_field_that_older_members_would_refuse() -> None:
    driver, session = ready()
    lease(driver, session)
    assert b"exclusions" not in snapshot(driver.machine)


def test_a_restore_skips_past_a_floor_that_no_lease_had_used_at_the_backup() -> None:
    driver, session = ready()
    exclude(driver, session, 1000 + 3_600_000)
    assert driver.machine.kind(IdWindows).lead_ms() >= 3_600_000


def test_an_exclusion_is_refused_only_while_a_lease_conflicts_with_it() -> None:
    driver, session = ready()
    worker, number, *_ = lease(driver, session)
    exclude(driver, session, 1000, [(1, 2)])
    for floor, workers in (1001, []), (0, [(0, 1)]):
        with pytest.raises(ConditionFailed, match=r"'one' holds worker 0.* 100 ms"):
            exclude(driver, session, floor, workers)
    driver.run(0, MemberRegistry.log_time.encode(100))
    exclude(driver, session, 2000, [(0, 1)])
    driver.run(0, MemberRegistry.log_time.encode(0))
    with pytest.raises(NotHolder):
        driver.run(session, IdWindows.renew.encode(NAME, worker, number, 100))
    assert lease(driver, session)[0] == 2
    exclude(driver, session, 2000, [(0, 1)])


@pytest.mark.parametrize(
    ("floor", "workers", "error", "message"),
    [
        (1 << 41, [], IdOverflow, "no room"),
        (1000 + 25 * 3_600_000, [], UsageError, "25 hours ahead"),
        (0, [(0, 1025)], UsageError, "0 to 1023"),
        (0, [(0, 512), (512, 1024)], UsageError, "no worker left"),
        (0, [(start, start + 1) for start in range(0, 1024, 2)], UsageError, "256 separate ranges"),
    ],
)
def test_an_impossible_exclusion_does_not_create_the_generator(
    floor: int, workers: Any, error: type[Exception], message: str
) -> None:
    driver, session = ready()
    with pytest.raises(error, match=message):
        exclude(driver, session, floor, workers)
    assert lease(driver, session, layout=TWO_WORKERS)[0] == 0


# --- queries ----------------------------------------------------------------------------------------------


def test_the_owner_of_a_worker_is_remembered_for_its_last_windows() -> None:
    driver, _ = ready()
    one = (41, 12, 0, 1, 1, 1)
    for number in range(WINDOWS_KEPT_MAX + 2):
        lease(driver, driver.open(f"node-{number}"), 100, one)
        driver.now_ms += 150
    found = [
        driver.ask(IdWindows.owner.encode(NAME, 0, 1000 + 150 * number))[0] for number in range(WINDOWS_KEPT_MAX + 2)
    ]
    assert found == [None, None, *[f"node-{number}" for number in range(2, WINDOWS_KEPT_MAX + 2)]]
    assert driver.ask(IdWindows.owner.encode(NAME, 0, 2350 + 99)) == ["node-9"]
    assert driver.ask(IdWindows.owner.encode(NAME, 0, 2350 + 100)) == [None]
    assert driver.ask(IdWindows.owner.encode(NAME, 1, 2350)) == [None]
    assert driver.ask(IdWindows.owner.encode(b"other", 0, 2350)) == [None]


def test_the_listing_reports_how_far_ahead_leases_may_be() -> None:
    """
    A cluster that is restored from a backup must skip all timestamps that the original cluster may have leased.

    Those timestamps can be ahead of the clock, so `IdWindows.listing` reports how much extra time to skip.
    """
    driver, _ = ready(now_ms=1_000_000)
    assert driver.ask(IdWindows.listing.encode())[-1] == 0
    driver.run(driver.open("operator"), IdWindows.skip.encode(driver.now_ms + 600_000))
    # The backup is older than all leases, so it cannot show what the original cluster did next.
    backup = snapshot(driver.machine)
    session = driver.open("two")
    worker, _, _, _, _, _ = lease(driver, session, 600_000)
    driver.now_ms += 300_000
    granted = lease(driver, session, 600_000)
    original_ms = granted[3]
    restored = MachineDriver(machine=restore(backup))
    restored.now_ms = driver.now_ms + 60_000
    ahead_ms = restored.ask(IdWindows.listing.encode())[-1]
    floor_ms = restored.now_ms + ahead_ms + 600_000
    restored.opened = 500
    restored.run(restored.open("operator"), IdWindows.skip.encode(floor_ms))
    assert floor_ms >= original_ms + LAYOUT[4]
    assert lease(restored, restored.open("three"))[2] >= original_ms
    assert worker == 0


def test_info_and_listing_describe_the_generators() -> None:
    driver, session = ready()
    assert driver.ask(IdWindows.info.encode(NAME)) == [None, 0, 0, 0, 0, 0]
    for window_ms in (100, 200, 300):
        lease(driver, session, window_ms)
    lease(driver, session, layout=TWO_WORKERS, name=b"a")
    driver.now_ms += 200
    driver.run(session, IdWindows.skip.encode(7))
    assert driver.ask(IdWindows.info.encode(NAME)) == [list(LAYOUT), 1024, 3, 0, 1200, 7]
    lease(driver, session)
    assert driver.ask(IdWindows.info.encode(NAME)) == [list(LAYOUT), 1024, 4, 1, 1200, 7]
    # A skip frees workers before their windows have ended, so their next leases may start in the future.
    assert driver.ask(IdWindows.listing.encode()) == [
        [[b"a", list(TWO_WORKERS), 1], [NAME, list(LAYOUT), 4]],
        False,
        600_000,
    ]
    assert driver.ask(IdWindows.listing.encode(None, 1)) == [[[b"a", list(TWO_WORKERS), 1]], True, 600_000]
    assert driver.ask(IdWindows.listing.encode(b"a", 1)) == [[[NAME, list(LAYOUT), 4]], False, 600_000]


# --- against a simple model -------------------------------------------------------------------------------

LAYOUTS = {b"x": (41, 12, 2, 1, 1, 1), b"y": (41, 8, 1, 10, 400, 0)}


class Model(RuleBasedStateMachine):
    """
    A model of id leases. It checks that no timestamp is granted twice for the same worker.

    Timestamps that were granted after a backup still count as used when the machine is restored from that backup.
    """

    def __init__(self, situations: Situations) -> None:
        super().__init__()
        self.situations = situations
        self.driver, self.session = ready()
        self.used: set[tuple[bytes, int, int]] = set()
        self.last_ms = 0  # the end of the latest window, including windows lost in a restore
        # The state in a backup: (name, worker) -> [lease, clock offset, begin, end, whether it was returned].
        self.state: dict[tuple[bytes, int], list[Any]] = {}
        self.given: list[tuple[bytes, int, int]] = []  # all leases, including those lost in a restore
        self.backup: tuple[bytes, int, Any] | None = None

    def run(self, operation: bytes) -> list[Any]:
        acknowledged = self.driver.sequences.get(self.session, 0)
        return self.driver.run(self.session, operation, acknowledged=acknowledged)

    def now(self, name: bytes) -> int:
        _, _, _, unit_ms, epoch_ms, _ = LAYOUTS[name]
        return max(0, -((epoch_ms - self.driver.now_ms) // unit_ms))

    def take(self, name: bytes, worker: int, units: range) -> None:
        wanted = {(name, worker, unit) for unit in units}
        assert not wanted & self.used
        self.used |= wanted
        self.last_ms = max(self.last_ms, LAYOUTS[name][4] + units.stop * LAYOUTS[name][3])

    @rule(
        name=st.sampled_from(sorted(LAYOUTS)), window_ms=st.integers(1, 90), skip_ms=st.none() | st.integers(-50, 200)
    )
    def lease(self, name: bytes, window_ms: int, skip_ms: int | None) -> None:
        if skip_ms is not None:
            self.skip(skip_ms)
        operation = IdWindows.lease.encode(name, LAYOUTS[name], window_ms)
        now, workers = self.now(name), 1 << LAYOUTS[name][2]
        unused = [worker for worker in range(workers) if (name, worker) not in self.state]
        free = sorted(
            (0 if lease is None else until - offset, worker)
            for (other, worker), (lease, offset, _, until, _) in self.state.items()
            if other == name and (lease is None or until - offset <= now)
        )
        if not unused and not free:
            with pytest.raises(QuotaExceeded):
                self.run(operation)
            self.situations.note("no worker is free")
            return
        worker, lease, begin, until, clock, _ = self.run(operation)
        assert worker == (unused[0] if unused else free[0][1])
        self.situations.note("a worker is leased again", not unused)
        assert (clock, until - begin) == (begin, max(1, window_ms // LAYOUTS[name][3]))
        assert begin >= now
        assert (name, worker, lease) not in self.given
        self.take(name, worker, range(begin, until))
        self.state[name, worker] = [lease, begin - now, begin, until, False]
        self.given.append((name, worker, lease))

    @precondition(lambda self: self.given)
    @rule(
        pick=st.integers(0, 1000), steps=st.lists(st.tuples(st.booleans(), st.integers(1, 90)), min_size=1, max_size=3)
    )
    def use(self, pick: int, steps: list[tuple[bool, int]]) -> None:
        """Pick a lease, and renew or return it once for each item of `steps`. Advance the clock after each step."""
        for is_return, number in steps:
            (self.give_back if is_return else self.renew)(self.given[-1 - pick % len(self.given)], number)
            self.driver.now_ms += number

    def renew(self, given: tuple[bytes, int, int], window_ms: int) -> None:
        name, worker, lease = given
        operation = IdWindows.renew.encode(name, worker, lease, window_ms)
        held = self.state.get((name, worker), [None, 0, 0, 0, False])
        clock = self.now(name) + held[1]
        if held[0] != lease or held[4] or clock >= held[3]:
            with pytest.raises(NotHolder):
                self.run(operation)
            self.situations.note("a lease that was followed by another is renewed", held[0] not in (None, lease))
            self.situations.note("a lease that has run out is renewed", held[0] == lease and not held[4])
            self.situations.note("a lease that was returned is renewed", held[0] == lease and held[4])
            return
        self.situations.note("a lease that is ahead of the date is renewed", held[1] > 0)
        until = max(held[3], clock + max(1, window_ms // LAYOUTS[name][3]))
        assert [until, clock] == self.run(operation)
        self.take(name, worker, range(held[3], until))
        held[3] = until

    def give_back(self, given: tuple[bytes, int, int], used: int) -> None:
        name, worker, lease = given
        held = self.state.get((name, worker), [None, 0, 0, 0, False])
        used_until = max(0, held[2] + used - 5)
        operation = IdWindows.return_.encode(name, worker, lease, used_until)
        if held[0] != lease:
            with pytest.raises(NotHolder):
                self.run(operation)
            self.situations.note("a lease that was followed by another is returned", held[0] is not None)
            return
        self.situations.note("a lease is returned twice", held[4])
        if not held[4]:
            until = max(held[2], min(held[3], used_until))
            self.used -= {(name, worker, unit) for unit in range(until, held[3])}
            held[3:] = [until, True]
        assert [held[3]] == self.run(operation)

    @rule(delta_ms=st.integers(1, 60))
    def wait(self, delta_ms: int) -> None:
        self.driver.now_ms += delta_ms

    def skip(self, delta_ms: int) -> None:
        if self.run(IdWindows.skip.encode(self.driver.now_ms + delta_ms))[1]:
            for held in self.state.values():
                held[0] = None

    @rule()
    def back_up(self) -> None:
        self.backup = (snapshot(self.driver.machine), len(self.driver.log), copy.deepcopy(self.state))

    @precondition(lambda self: self.backup is not None)
    @rule(delta_ms=st.integers(0, 50))
    def lose(self, delta_ms: int) -> None:
        """Simulate losing the cluster: restore the backup, and skip all timestamps that may have been leased since."""
        assert self.backup is not None
        data, entries, state = self.backup
        self.driver.machine = restore(data)
        self.driver.index = self.driver.machine.applied_index
        del self.driver.log[entries:]
        self.state = copy.deepcopy(state)
        floor_ms = max(self.last_ms, self.driver.machine.kind(IdWindows).floor_ms + 1) + delta_ms
        assert self.run(IdWindows.skip.encode(floor_ms)) == [floor_ms, True]
        for held in self.state.values():
            held[0] = None
        self.backup = None
        self.situations.note("a history is lost")

    @rule()
    def restart(self) -> None:
        """Replace the machine with one that was restored from its snapshot."""
        old, self.driver.machine = self.driver.machine, restore(snapshot(self.driver.machine))
        assert old.digest() == self.driver.machine.digest()

    @invariant()
    def agrees(self) -> None:
        self.driver.machine.check_invariants()

    def teardown(self) -> None:
        assert self.driver.replay().digest() == self.driver.machine.digest()


def reach_every_situation(model: Model) -> None:
    """Run a fixed sequence of steps, so that the important edge cases are covered even if the random runs miss them."""
    for _ in range(3):
        model.lease(b"y", 50, None)
    model.wait(60)
    model.lease(b"y", 50, None)
    model.use(2, [(False, 10), (True, 10)])
    model.wait(60)
    model.use(0, [(False, 10)])
    model.lease(b"x", 50, None)
    model.use(0, [(True, 20), (True, 10), (False, 10)])
    model.lease(b"x", 50, 100)
    model.use(0, [(False, 10)])
    model.back_up()
    model.lose(0)
    model.agrees()


@pytest.mark.slow
def test_no_unit_of_time_is_granted_twice() -> None:
    run_model(
        Model,
        reach_every_situation,
        "no worker is free",
        "a worker is leased again",
        "a lease that was followed by another is renewed",
        "a lease that has run out is renewed",
        "a lease that was returned is renewed",
        "a lease that is ahead of the date is renewed",
        "a lease that was followed by another is returned",
        "a lease is returned twice",
        "a history is lost",
        examples=50,
        steps=50,
    )


def test_a_restored_machine_chooses_the_same_workers_as_the_original() -> None:
    driver, session = ready()
    for number in range(300):
        worker, lease_number, begin, *_ = lease(driver, session, 1 + number * 37 % 90, (41, 12, 8, 1, 1, 1))
        if number % 3 == 0:
            driver.run(
                session,
                IdWindows.return_.encode(NAME, worker, lease_number, begin + 1),
                acknowledged=driver.last(session),
            )
        driver.now_ms += 1
    other = MachineDriver(machine=restore(snapshot(driver.machine)))
    other.sequences = dict(driver.sequences)
    driver.now_ms = other.now_ms = driver.now_ms + 200
    for _ in range(256):
        operation = IdWindows.lease.encode(NAME, (41, 12, 8, 1, 1, 1), 100)
        assert driver.apply(session, operation) == other.apply(session, operation)
    assert driver.machine.digest() == other.machine.digest()
