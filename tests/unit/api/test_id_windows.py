"""The requests of a generator to the cluster, reply by reply, on a clock of the test."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import pytest

import coordlib
from coordlib.api.ids import AHEAD_MS, FIRST_WINDOW_MS, WINDOW_MS_MAX, _IdsBase
from coordlib.cbor import decode, encode
from coordlib.ids.layout import DEFAULT, Layout
from coordlib.ids.minter import NeedsWait
from coordlib.machine.ids import IdWindows
from coordlib.operations.request import FOREVER_MS, OpGen, Pause, Request
from coordlib.testing.simulation.processes import ImpatientNode
from coordlib.wire.messages import RequestKind

NAME = b"orders"
START = 1_000_000  # a unit; 1 ms each


class Desk(_IdsBase):
    """A generator whose requests the test answers, and whose clock it sets."""

    def __init__(self, layout: Layout = DEFAULT, window_ms: int = 60_000) -> None:
        self.now_ms = 500
        self.operation: Generator[Any, bytes, None] | None = None
        self.asked: Request | None = None
        super().__init__(
            ImpatientNode(lambda: self.now_ms, 1000),
            NAME.decode(),
            layout,
            window_ms,
            clock_ns=lambda: self.now_ms * 1_000_000,
            begin=self._began,
        )

    def _began(self, operation: OpGen[None]) -> None:
        self.operation = operation
        self._go_on(lambda: next(operation))

    def _go_on(self, go_on: Any) -> None:
        try:
            self.asked = go_on()
        except StopIteration:
            self.operation = self.asked = None

    def body(self) -> list[Any]:
        """The body of the current request."""
        assert self.asked is not None
        body = decode(self.asked.body)
        assert isinstance(body, list)
        return body

    def answer(self, *fields: int) -> None:
        operation = self.operation
        assert operation is not None
        self._go_on(lambda: operation.send(encode([0, *fields])))

    def refuse(self, error: coordlib.CoordError) -> None:
        operation = self.operation
        assert operation is not None
        self._go_on(lambda: operation.throw(error))

    def lease(self, worker: int, number: int, begin: int, until: int) -> None:
        """Ask for a window, and grant it."""
        self._ask()
        assert self.body()[0] == IdWindows.lease.number
        self.answer(worker, number, begin, until, begin, DEFAULT.epoch)

    def mint(self) -> tuple[int, int]:
        """Unit and worker of a new id."""
        unit, _, worker = self.layout.decompose(self._minter.mint())
        return unit, worker


@pytest.fixture
def desk() -> Desk:
    return Desk()


def test_the_first_request_has_the_layout_and_a_small_window(desk: Desk) -> None:
    """There is only one request, however many callers wait."""
    desk._ask()
    operation = desk.operation
    desk._ask()
    assert desk.operation is operation
    assert desk.asked is not None and desk.asked.deadline_ms == FOREVER_MS
    assert desk.body() == [IdWindows.lease.number, NAME, [41, 12, 10, 1, DEFAULT.epoch, 1], FIRST_WINDOW_MS]
    desk.answer(5, 77, START, START + FIRST_WINDOW_MS, START, DEFAULT.epoch)
    assert desk.operation is None
    assert desk.mint() == (START, 5)


def test_a_window_is_doubled_after_a_quarter_of_it(desk: Desk) -> None:
    """By the first id after that time, which does not wait. It grows up to the wanted length."""
    desk.lease(5, 77, START, START + 10_000)
    desk.now_ms += 2499
    desk.mint()
    assert desk.operation is None
    until = START + 10_000
    wanted: list[int] = []
    for _ in range(4):
        while desk.operation is None:
            desk.now_ms += 100
            desk.mint()
        assert desk.body()[:4] == [IdWindows.renew.number, NAME, 5, 77]
        wanted.append(desk.body()[4])
        now = desk.mint()[0]
        until = max(until, now + wanted[-1])
        desk.answer(until, now)
    assert wanted == [20_000, 40_000, 60_000, 60_000]
    assert desk.counters["renewals"] == 4


def test_a_lost_lease_is_replaced(desk: Desk) -> None:
    """The old window stays valid until then."""
    desk.lease(5, 77, START, START + 10_000)
    desk._ask()
    desk.refuse(coordlib.NotHolder("it has ended"))
    assert desk.body()[0] == IdWindows.lease.number
    assert desk.mint()[1] == 5
    desk.answer(9, 78, START + 20_000, START + 30_000, START + 20_000, DEFAULT.epoch)
    assert desk.mint() == (START + 20_000, 9)


@pytest.mark.parametrize("error", [coordlib.SessionExpired("it ended"), coordlib.errors.LeadershipLost("it ended")])
def test_a_lease_outlives_its_session(desk: Desk, error: coordlib.CoordError) -> None:
    """The request is made again in the next session."""
    desk._ask()
    desk.refuse(error)
    assert desk.body()[0] == IdWindows.lease.number
    desk.answer(5, 77, START, START + 10_000, START, DEFAULT.epoch)
    desk._ask()
    desk.refuse(error)
    assert desk.body()[:4] == [IdWindows.renew.number, NAME, 5, 77]


def test_a_new_window_before_the_last_id_is_extended(desk: Desk) -> None:
    """The date was corrected backwards. Ids still rise, with the new worker."""
    desk.lease(5, 77, START, START + 10_000)
    desk.now_ms += 9000
    last = desk.mint()[0]
    desk.refuse(coordlib.NotHolder("it has ended"))
    desk.answer(9, 78, START - 60_000, START - 50_000, START - 60_000, DEFAULT.epoch)
    assert desk.body()[:5] == [IdWindows.renew.number, NAME, 9, 78, FIRST_WINDOW_MS]
    desk.answer(START - 49_900, START - 59_900)
    wanted = desk.body()[4]
    # Beyond the last window by the length of a first one, and no more: a restore skips all granted time.
    assert 60_000 + 10_000 <= wanted <= 60_000 + 10_000 + FIRST_WINDOW_MS
    desk.answer(START - 59_800 + wanted, START - 59_800)
    assert desk.operation is None
    unit, worker = desk.mint()
    assert worker == 9
    assert last < unit <= last + AHEAD_MS


def test_a_renewal_that_ends_before_the_last_id_is_repeated() -> None:
    """The second one is longer by the lag of the date, so the window ends just after the last id."""
    desk = Desk(window_ms=10_000)
    desk.lease(3, 1, 50_000, 60_000)
    desk._ask()
    assert desk.body()[4] == 10_000
    desk.answer(60_000, 45_000)
    desk._ask()
    assert desk.body()[4] == 25_000


def test_a_mint_ends_at_its_deadline_if_the_clock_goes_back(desk: Desk) -> None:
    """If the clock goes back by an hour, the call still takes only the request timeout."""
    desk.lease(5, 77, START, START + 20_000)
    desk.mint()
    desk.now_ms -= 3_600_000
    operation = desk._mint_gen()
    assert next(operation) == Pause(1.0)
    desk.now_ms += 1000
    with pytest.raises(coordlib.Overloaded, match="no id was minted"):
        operation.send(b"")
    with pytest.raises(NeedsWait):
        desk.mint()
    assert desk.operation is None


def test_ids_far_ahead_of_the_cluster_s_time_fail(desk: Desk) -> None:
    """The callers get an error, instead of endless requests."""
    desk.lease(5, 77, START, START + 10_000)
    waiting = Request(RequestKind.QUERY, b"")
    desk._join(waiting)
    desk.refuse(coordlib.NotHolder("it has ended"))
    desk.answer(9, 78, 1, 10_001, 1, DEFAULT.epoch)
    desk.answer(10_101, 101)
    desk.answer(600_201, 201)
    assert desk.operation is None
    assert isinstance(waiting.error, coordlib.IdLeaseExpired)


def test_a_refusal_is_raised_in_all_waiting_callers(desk: Desk) -> None:
    """A later id tries again. The old window stays valid meanwhile."""
    desk.lease(5, 77, START, START + 10_000)
    waiting = [Request(RequestKind.QUERY, b"") for _ in range(3)]
    for call in waiting:
        desk._join(call)
    desk.refuse(coordlib.NotHolder("it has ended"))
    error = coordlib.QuotaExceeded("all workers are leased")
    desk.refuse(error)
    assert [call.error for call in waiting] == [error] * 3
    desk.mint()
    assert desk.operation is None
    desk.now_ms += 1001
    assert desk.mint()[1] == 5
    assert desk.body()[0] == IdWindows.lease.number


def test_a_refusal_without_waiting_callers_is_logged(desk: Desk, caplog: pytest.LogCaptureFixture) -> None:
    """With waiting callers, a line for each could be thousands."""
    desk._join(Request(RequestKind.QUERY, b""))
    desk.refuse(coordlib.QuotaExceeded("all workers are leased"))
    assert caplog.records == []
    desk._ask()
    desk.refuse(coordlib.QuotaExceeded("all workers are leased"))
    assert [record.__dict__["event"] for record in caplog.records] == ["ids.refused"]


def test_a_clock_before_the_epoch_is_logged_and_then_an_error(desk: Desk, caplog: pytest.LogCaptureFixture) -> None:
    """Id time stands still until the epoch, so there are ids for one window only."""
    desk.lease(5, 77, 0, WINDOW_MS_MAX)
    assert [record.__dict__["event"] for record in caplog.records] == ["ids.before_epoch"]
    assert desk.mint() == (1, 5)
    desk.now_ms += WINDOW_MS_MAX
    waiting = Request(RequestKind.QUERY, b"")
    desk._join(waiting)
    desk.answer(WINDOW_MS_MAX, 0)
    desk.answer(WINDOW_MS_MAX, 0)
    assert isinstance(waiting.error, coordlib.IdLeaseExpired)
    assert "2025-01-01" in waiting.error.message


def test_no_id_is_zero(desk: Desk) -> None:
    """A window at the epoch begins one unit later. A window of only this unit is refused."""
    desk.lease(0, 77, 0, 10_000)
    assert desk._minter.mint() >> 22 == 1
    slow = Desk(Layout(time_bits=20, sequence_bits=0, worker_bits=1, unit_ms=10_000))
    waiting = Request(RequestKind.QUERY, b"")
    slow._join(waiting)
    assert slow.body()[3] == 80_000  # at least eight units
    slow.answer(0, 78, 0, 1, 0, DEFAULT.epoch)
    assert isinstance(waiting.error, coordlib.IdLeaseExpired)


def test_a_window_granted_after_the_close_is_returned(desk: Desk) -> None:
    """No id is minted from it."""
    desk._ask()
    desk._revoke()
    desk.answer(5, 77, START, START + 10_000, START, DEFAULT.epoch)
    assert desk.body() == [IdWindows.return_.number, NAME, 5, 77, START]
    desk.refuse(coordlib.ClusterClosed("it is closing"))
    assert desk.operation is None
    with pytest.raises(coordlib.ClusterClosed):
        desk._minter.mint()


def test_closing_returns_the_unused_part_of_the_window(desk: Desk) -> None:
    """Once. A generator without a window returns nothing."""
    assert list(Desk()._return_gen(0)) == []
    desk.lease(5, 77, START, START + 10_000)
    desk.now_ms += 100
    assert desk.mint() == (START + 100, 5)
    desk._revoke()
    (step,) = desk._return_gen(4711)
    assert isinstance(step, Request)
    assert step.deadline_ms == 4711
    assert decode(step.body) == [IdWindows.return_.number, NAME, 5, 77, START + 101]
    assert list(desk._return_gen(0)) == []
