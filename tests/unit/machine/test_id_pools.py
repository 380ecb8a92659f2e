"""Tests of how names with one layout share its workers."""

from __future__ import annotations

import pytest

from coordlib.errors import NotHolder, QuotaExceeded
from coordlib.machine.id_replies import LeasedWindow
from coordlib.machine.ids import IdWindows
from coordlib.machine.limits import Limits
from coordlib.machine.members import MemberRegistry
from tests.support.harnesses.machine import MachineDriver, restore, snapshot

DATE_MS = 1_800_000_000_000
WINDOW_MS = 10_000


class Pool(MachineDriver):
    """A state machine whose generators all have one layout."""

    def __init__(self, worker_bits: int, limits: Limits | None = None, *, is_pooled: bool = True) -> None:
        super().__init__(limits)
        self.layout = (41, 12, worker_bits, 1, 0, 1)
        self.run(0, MemberRegistry.log_time.encode(DATE_MS))
        if is_pooled:
            self.run(0, IdWindows.pool_workers.encode())

    def lease(self, session: int, name: bytes) -> LeasedWindow:
        window = LeasedWindow(*self.run(session, IdWindows.lease.encode(name, self.layout, WINDOW_MS)))
        self.machine.check_invariants()
        return window

    def renew(self, session: int, name: bytes, window: LeasedWindow) -> None:
        self.run(session, IdWindows.renew.encode(name, window.worker, window.lease, 2 * WINDOW_MS))


def test_each_process_gets_its_own_worker_however_many_names_they_use() -> None:
    pool = Pool(worker_bits=3)
    sessions = [pool.open() for _ in range(8)]
    held = [{pool.lease(session, b"%d" % name)[:2] for name in range(20)} for session in sessions]
    assert [len(leases) for leases in held] == [1] * 8
    assert {worker for leases in held for worker, _lease in leases} == set(range(8))
    with pytest.raises(QuotaExceeded):
        pool.lease(pool.open(), b"0")


def test_the_names_of_one_process_take_an_eighth_of_the_workers_at_most() -> None:
    pool = Pool(worker_bits=6)
    session = pool.open()
    assert len({pool.lease(session, b"%d" % name).worker for name in range(100)}) == 8


def test_a_window_begins_after_those_that_any_name_had_before_the_workers_were_pooled() -> None:
    pool = Pool(worker_bits=0, is_pooled=False)
    ann = pool.open()
    now = pool.lease(ann, b"orders").from_unit
    pool.run(ann, IdWindows.exclude.encode(b"imports", pool.layout, now + 3_600_000, []))
    ahead = pool.lease(ann, b"imports")
    pool.run(0, IdWindows.pool_workers.encode())
    pool.now_ms += WINDOW_MS
    assert pool.lease(pool.open(), b"orders").from_unit == ahead.until_unit


def test_a_name_does_not_join_a_lease_that_it_has_excluded() -> None:
    pool = Pool(worker_bits=2)
    session = pool.open()
    first = pool.lease(session, b"orders")
    pool.run(session, IdWindows.exclude.encode(b"by worker", pool.layout, 0, [(0, 1)]))
    pool.run(session, IdWindows.exclude.encode(b"by time", pool.layout, first.from_unit + 5000, []))
    assert pool.lease(session, b"by worker").worker == 1
    assert pool.lease(session, b"by time")[:3] == (2, 3, first.from_unit + 5000)


def test_a_name_avoids_a_worker_whose_time_another_name_has_moved_ahead() -> None:
    pool = Pool(worker_bits=1)
    session = pool.open()
    now = pool.lease(session, b"orders").from_unit
    pool.run(session, IdWindows.exclude.encode(b"imports", pool.layout, now + 3_600_000, []))
    pool.lease(session, b"imports")
    pool.now_ms += WINDOW_MS
    assert pool.lease(session, b"refunds").from_unit == now + WINDOW_MS


def test_a_shared_worker_is_free_only_when_every_name_has_returned_it() -> None:
    pool = Pool(worker_bits=1)
    ann = pool.open()
    window = pool.lease(ann, b"orders")
    pool.lease(ann, b"refunds")
    pool.run(ann, IdWindows.return_.encode(b"orders", window.worker, window.lease, window.from_unit + 500))
    assert pool.lease(pool.open(), b"orders").worker == 1
    pool.run(ann, IdWindows.return_.encode(b"refunds", window.worker, window.lease, window.from_unit + 1))
    taken_over = pool.lease(pool.open(), b"refunds")
    assert (taken_over.worker, taken_over.from_unit) == (0, window.from_unit + 500)


def test_leases_that_overlap_are_renewed_only_until_a_worker_is_free() -> None:
    pool = Pool(worker_bits=1)
    ann, bob, eve = pool.open(), pool.open(), pool.open()
    first = pool.lease(ann, b"orders")
    second = pool.lease(bob, b"orders")
    extra = pool.lease(eve, b"refunds")
    assert extra.worker == first.worker
    pool.renew(eve, b"refunds", extra)
    pool.run(bob, IdWindows.return_.encode(b"orders", second.worker, second.lease, second.from_unit))
    with pytest.raises(NotHolder):
        pool.renew(eve, b"refunds", extra)
    assert pool.lease(eve, b"refunds").worker == second.worker


def test_an_expired_lease_does_not_grow_into_a_later_one_when_the_date_is_set_back() -> None:
    pool = Pool(worker_bits=1)
    ann, bob = pool.open(), pool.open()
    expired = pool.lease(ann, b"orders")
    pool.run(bob, IdWindows.exclude.encode(b"refunds", pool.layout, 0, [(1, 2)]))
    pool.now_ms += WINDOW_MS
    assert pool.lease(bob, b"refunds").worker == expired.worker
    pool.run(0, MemberRegistry.log_time.encode(DATE_MS - 5000))
    with pytest.raises(NotHolder):
        pool.renew(ann, b"orders", expired)


def test_names_take_over_stranded_workers_after_each_others_windows() -> None:
    pool = Pool(worker_bits=1)
    earlier = [pool.lease(pool.open(), name) for name in (b"orders", b"refunds")]
    pool.run(0, MemberRegistry.log_time.encode(DATE_MS - 3_600_000))
    later = [pool.lease(pool.open(), name) for name in (b"refunds", b"invoices")]
    assert {window.worker for window in later} == {0, 1}
    assert min(window.from_unit for window in later) >= max(window.until_unit for window in earlier)


def test_processes_that_come_and_go_do_not_use_up_the_records() -> None:
    pool = Pool(worker_bits=6, limits=Limits(id_workers_max=60))
    for _ in range(30):
        sessions = [pool.open(), pool.open()]
        first, second = [{pool.lease(session, b"%d" % name).worker for name in range(5)} for session in sessions]
        assert not first & second
        pool.now_ms += WINDOW_MS


def test_a_member_that_starts_from_a_snapshot_lets_the_same_session_join() -> None:
    pool = Pool(worker_bits=1)
    session = pool.open()
    first = pool.lease(session, b"orders")
    pool.machine = restore(snapshot(pool.machine))
    assert pool.lease(session, b"refunds")[:2] == first[:2]
