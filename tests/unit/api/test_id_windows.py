"""
Tests of how an id generator leases, renews and gives back its windows.

A window is a range of timestamps that the generator may use in its ids. The tests supply the cluster's replies and
control the clock.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import pytest

import coordlib
from coordlib.api.ids.generators import _IdsBase
from coordlib.api.ids.windows import AHEAD_MS, FIRST_WINDOW_MS, WINDOW_MS_MAX, HeldLeases, WindowKeeper
from coordlib.cbor import decode, encode
from coordlib.ids.layout import DEFAULT, Layout
from coordlib.ids.minter import NeedsWait
from coordlib.machine.ids import IdWindows
from coordlib.operations.request import FOREVER_MS, OpGen, Pause, Request
from coordlib.testing.simulation.partial_nodes import ImpatientNode
from coordlib.wire.messages import RequestKind
from tests.support.forking import in_child
from tests.support.harnesses.ids import needs_fork

NAME = b"orders"
START = 1_000_000  # in time units of 1 ms


class ScriptedIds(_IdsBase):
    """An id generator whose replies and clock are controlled by the test."""

    def __init__(self, layout: Layout = DEFAULT, window_ms: int = 60_000) -> None:
        self.now_ms = 500
        self.operation: Generator[Any, bytes] | None = None
        self.asked: Request | None = None
        node = ImpatientNode(lambda: self.now_ms, 1000)
        keeper = WindowKeeper(
            node,
            NAME.decode(),
            layout,
            window_ms,
            HeldLeases(),
            clock_ns=lambda: self.now_ms * 1_000_000,
            run_in_background=self._start_operation,
        )
        super().__init__(node, keeper)

    def _start_operation(self, operation: OpGen[None]) -> None:
        self.operation = operation
        self._advance(lambda: next(operation))

    def _advance(self, resume: Any) -> None:
        try:
            self.asked = resume()
        except StopIteration:
            self.operation = self.asked = None

    def body(self) -> list[Any]:
        """Return the decoded body of the pending request."""
        assert self.asked is not None
        body = decode(self.asked.body)
        assert isinstance(body, list)
        return body

    def answer(self, *fields: int) -> None:
        operation = self.operation
        assert operation is not None
        self._advance(lambda: operation.send(encode([0, *fields])))

    def refuse(self, error: coordlib.CoordError) -> None:
        operation = self.operation
        assert operation is not None
        self._advance(lambda: operation.throw(error))

    def lease(self, worker: int, number: int, begin: int, until: int) -> None:
        """Make the generator request a window, and grant the request."""
        self._keeper._request_window()
        assert self.body()[0] == IdWindows.lease.number
        self.answer(worker, number, begin, until, begin, DEFAULT.epoch)

    def mint(self) -> tuple[int, int]:
        """Mint an id, and return its timestamp and worker number."""
        unit, _, worker = self.layout.decompose(self._minter.mint())
        return unit, worker


@pytest.fixture
def ids() -> ScriptedIds:
    return ScriptedIds()


def test_callers_share_one_first_request_for_a_small_window(ids: ScriptedIds) -> None:
    ids._keeper._request_window()
    operation = ids.operation
    ids._keeper._request_window()
    assert ids.operation is operation
    assert ids.asked is not None and ids.asked.deadline_ms == FOREVER_MS
    assert ids.body() == [IdWindows.lease.number, NAME, [41, 12, 10, 1, DEFAULT.epoch, 1], FIRST_WINDOW_MS]
    ids.answer(5, 77, START, START + FIRST_WINDOW_MS, START, DEFAULT.epoch)
    assert ids.operation is None
    assert ids.mint() == (START, 5)


def test_renewal_starts_after_a_quarter_of_the_window_and_doubles_it_up_to_the_limit(ids: ScriptedIds) -> None:
    ids.lease(5, 77, START, START + 10_000)
    ids.now_ms += 2499
    ids.mint()
    assert ids.operation is None
    until = START + 10_000
    wanted: list[int] = []
    for _ in range(4):
        while ids.operation is None:
            ids.now_ms += 100
            ids.mint()
        assert ids.body()[:4] == [IdWindows.renew.number, NAME, 5, 77]
        wanted.append(ids.body()[4])
        now = ids.mint()[0]
        until = max(until, now + wanted[-1])
        ids.answer(until, now)
    assert wanted == [20_000, 40_000, 60_000, 60_000]
    assert ids.counters["renewals"] == 4


def test_a_lost_lease_is_replaced_while_the_old_window_stays_usable(ids: ScriptedIds) -> None:
    ids.lease(5, 77, START, START + 10_000)
    ids._keeper._request_window()
    ids.refuse(coordlib.NotHolder("it has ended"))
    assert ids.body()[0] == IdWindows.lease.number
    assert ids.mint()[1] == 5
    ids.answer(9, 78, START + 20_000, START + 30_000, START + 20_000, DEFAULT.epoch)
    assert ids.mint() == (START + 20_000, 9)


@pytest.mark.parametrize("error", [coordlib.SessionExpired("it ended"), coordlib.errors.LeadershipLost("it ended")])
def test_a_request_is_repeated_after_losing_the_session_or_the_leader(
    ids: ScriptedIds, error: coordlib.CoordError
) -> None:
    ids._keeper._request_window()
    ids.refuse(error)
    assert ids.body()[0] == IdWindows.lease.number
    ids.answer(5, 77, START, START + 10_000, START, DEFAULT.epoch)
    ids._keeper._request_window()
    ids.refuse(error)
    assert ids.body()[:4] == [IdWindows.renew.number, NAME, 5, 77]


def test_a_new_window_is_extended_if_it_ends_before_the_last_id(ids: ScriptedIds) -> None:
    """
    Ids must keep increasing after the cluster's clock is set back.

    The generator is then granted a time window that ends before the timestamp of its last id. It has to extend that
    window before it can mint again.
    """
    ids.lease(5, 77, START, START + 10_000)
    ids.now_ms += 9000
    last = ids.mint()[0]
    ids.refuse(coordlib.NotHolder("it has ended"))
    ids.answer(9, 78, START - 60_000, START - 50_000, START - 60_000, DEFAULT.epoch)
    assert ids.body()[:5] == [IdWindows.renew.number, NAME, 9, 78, FIRST_WINDOW_MS]
    ids.answer(START - 49_900, START - 59_900)
    wanted = ids.body()[4]
    # The request exceeds the old window by at most FIRST_WINDOW_MS, because a restore skips all granted time.
    assert 60_000 + 10_000 <= wanted <= 60_000 + 10_000 + FIRST_WINDOW_MS
    ids.answer(START - 59_800 + wanted, START - 59_800)
    assert ids.operation is None
    unit, worker = ids.mint()
    assert worker == 9
    assert last < unit <= last + AHEAD_MS


def test_a_renewal_that_ends_before_the_last_id_is_repeated() -> None:
    ids = ScriptedIds(window_ms=10_000)
    ids.lease(3, 1, 50_000, 60_000)
    ids._keeper._request_window()
    assert ids.body()[4] == 10_000
    # The cluster's clock is behind, so this renewal adds no usable time. The next request must ask for more.
    ids.answer(60_000, 45_000)
    ids._keeper._request_window()
    assert ids.body()[4] == 25_000


def test_a_mint_times_out_at_its_deadline_if_the_clock_goes_back(ids: ScriptedIds) -> None:
    ids.lease(5, 77, START, START + 20_000)
    ids.mint()
    ids.now_ms -= 3_600_000
    operation = ids._mint_gen()
    assert next(operation) == Pause(1.0)
    ids.now_ms += 1000
    with pytest.raises(coordlib.Overloaded, match="no id was minted"):
        operation.send(b"")
    with pytest.raises(NeedsWait):
        ids.mint()
    assert ids.operation is None


def test_callers_get_an_error_if_ids_are_far_ahead_of_cluster_time(ids: ScriptedIds) -> None:
    ids.lease(5, 77, START, START + 10_000)
    waiting = Request(RequestKind.QUERY, b"")
    ids._keeper._add_waiter(waiting)
    ids.refuse(coordlib.NotHolder("it has ended"))
    ids.answer(9, 78, 1, 10_001, 1, DEFAULT.epoch)
    ids.answer(10_101, 101)
    ids.answer(600_201, 201)
    assert ids.operation is None
    assert isinstance(waiting.error, coordlib.IdLeaseExpired)

    # The window grows with every renewal. If that counted as success, the next caller would keep asking.
    waiting = Request(RequestKind.QUERY, b"")
    ids._keeper._add_waiter(waiting)
    ids.answer(600_201, 301)
    ids.answer(600_401, 401)
    assert isinstance(waiting.error, coordlib.IdLeaseExpired)


@needs_fork
def test_a_forked_child_uses_the_clusters_date_although_its_parent_is_far_ahead(ids: ScriptedIds) -> None:
    def check() -> None:
        ids.lease(9, 78, 1, 10_001)
        assert ids.operation is None
        assert ids.mint() == (1, 9)

    ids.lease(5, 77, START, START + 10_000)
    ids.mint()
    in_child(check)


def test_a_refusal_is_raised_in_all_waiting_callers_and_retried_later(ids: ScriptedIds) -> None:
    ids.lease(5, 77, START, START + 10_000)
    waiting = [Request(RequestKind.QUERY, b"") for _ in range(3)]
    for call in waiting:
        ids._keeper._add_waiter(call)
    ids.refuse(coordlib.NotHolder("it has ended"))
    error = coordlib.QuotaExceeded("all workers are leased")
    ids.refuse(error)
    assert [call.error for call in waiting] == [error] * 3
    ids.mint()
    assert ids.operation is None
    ids.now_ms += 1001
    assert ids.mint()[1] == 5
    assert ids.body()[0] == IdWindows.lease.number


def test_a_refusal_is_logged_only_if_no_caller_is_waiting(ids: ScriptedIds, caplog: pytest.LogCaptureFixture) -> None:
    ids._keeper._add_waiter(Request(RequestKind.QUERY, b""))
    ids.refuse(coordlib.QuotaExceeded("all workers are leased"))
    assert caplog.records == []
    ids._keeper._request_window()
    ids.refuse(coordlib.QuotaExceeded("all workers are leased"))
    assert [record.__dict__["event"] for record in caplog.records] == ["ids.refused"]


def test_a_clock_before_the_epoch_is_logged_and_later_causes_an_error(
    ids: ScriptedIds, caplog: pytest.LogCaptureFixture
) -> None:
    """
    The user must be told if the cluster's clock is set to a date before the id generator's epoch.

    Timestamps in ids count from the epoch, so such a clock cannot advance them. The generator logs the problem when it
    gets its first lease. Once that lease has run out, callers get `IdLeaseExpired`.
    """
    ids.lease(5, 77, 0, WINDOW_MS_MAX)
    assert [record.__dict__["event"] for record in caplog.records] == ["ids.before_epoch"]
    assert ids.mint() == (1, 5)
    ids.now_ms += WINDOW_MS_MAX
    waiting = Request(RequestKind.QUERY, b"")
    ids._keeper._add_waiter(waiting)
    ids.answer(WINDOW_MS_MAX, 0)
    ids.answer(WINDOW_MS_MAX, 0)
    assert isinstance(waiting.error, coordlib.IdLeaseExpired)
    assert "2025-01-01" in waiting.error.message


def test_no_id_is_zero(ids: ScriptedIds) -> None:
    """The generator never uses timestamp 0, because the first id of worker 0 would then be 0."""
    ids.lease(0, 77, 0, 10_000)
    assert ids._minter.mint() >> 22 == 1
    slow = ScriptedIds(Layout(time_bits=20, sequence_bits=0, worker_bits=1, unit_ms=10_000))
    waiting = Request(RequestKind.QUERY, b"")
    slow._keeper._add_waiter(waiting)
    assert slow.body()[3] == 80_000  # at least eight units
    slow.answer(0, 78, 0, 1, 0, DEFAULT.epoch)
    assert isinstance(waiting.error, coordlib.IdLeaseExpired)


def test_a_window_granted_after_the_close_is_returned(ids: ScriptedIds) -> None:
    ids._keeper._request_window()
    ids._keeper.revoke()
    ids.answer(5, 77, START, START + 10_000, START, DEFAULT.epoch)
    assert ids.body() == [IdWindows.return_.number, NAME, 5, 77, START]
    ids.refuse(coordlib.ClusterClosed("it is closing"))
    assert ids.operation is None
    with pytest.raises(coordlib.ClusterClosed):
        ids._minter.mint()


def test_closing_returns_the_unused_part_of_the_window(ids: ScriptedIds) -> None:
    assert list(ScriptedIds()._keeper.return_lease_gen(0)) == []
    ids.lease(5, 77, START, START + 10_000)
    ids.now_ms += 100
    assert ids.mint() == (START + 100, 5)
    ids._keeper.revoke()
    (step,) = ids._keeper.return_lease_gen(4711)
    assert isinstance(step, Request)
    assert step.deadline_ms == 4711
    assert decode(step.body) == [IdWindows.return_.number, NAME, 5, 77, START + 101]
    assert list(ids._keeper.return_lease_gen(0)) == []
