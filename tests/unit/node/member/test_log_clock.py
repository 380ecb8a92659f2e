"""
Tests of the clock that timestamps log entries.

Elapsed time comes from the leader's monotonic clock. The date comes from the wall clocks of a quorum of voters.
"""

from __future__ import annotations

import pytest

from coordlib.node.member.log_clock import AHEAD_MS_MAX, BEHIND_MS_MAX, LogClock, logging_interval_ms

DATE_MS = 1_700_000_000_000
HOUR_MS = 3_600_000


def clock_with(*errors_ms: int) -> LogClock:
    """Return the leader's clock in a three-voter cluster. `errors_ms` gives the error of each voter's wall clock."""
    clock = LogClock(2)
    for voter, error_ms in zip("abc", errors_ms, strict=False):
        clock.observe(voter, DATE_MS + error_ms, 0)
    assert clock.start(DATE_MS, 0)
    return clock


def test_elapsed_time_continues_from_the_arrival_of_the_last_command() -> None:
    """A new leader must count the time since the last command arrived, so that elections do not stop the clock."""
    clock = LogClock(2)
    assert clock.start(5000, 100)
    assert [clock.read(now) for now in (8100, 8150)] == [13_000, 13_050]


def test_wall_clocks_do_not_affect_elapsed_time() -> None:
    assert clock_with(HOUR_MS, HOUR_MS, HOUR_MS).read(10) == DATE_MS + 10


@pytest.mark.parametrize(
    ("errors_ms", "offset_ms"),
    [
        ((HOUR_MS,), 0),
        ((0, HOUR_MS), 0),
        ((0, -HOUR_MS), 0),
        ((0, 0, HOUR_MS), 0),
        ((-HOUR_MS, 0, HOUR_MS), 0),
        ((BEHIND_MS_MAX, BEHIND_MS_MAX), 0),
        ((-AHEAD_MS_MAX, -AHEAD_MS_MAX), 0),
        ((5000, HOUR_MS), 5000),
        ((-5000, -HOUR_MS), -5000),
        ((-HOUR_MS, -HOUR_MS, 0), -HOUR_MS),
    ],
)
def test_the_date_moves_only_as_far_as_a_quorum_agrees(errors_ms: tuple[int, ...], offset_ms: int) -> None:
    assert clock_with(*errors_ms).corrected(0) == offset_ms


def test_the_clock_of_a_former_voter_does_not_count() -> None:
    clock = clock_with(0, HOUR_MS, HOUR_MS)
    clock.keep_voters(["a"])
    assert clock.corrected(HOUR_MS) == 0


@pytest.mark.parametrize("offset_ms", [0, HOUR_MS])
def test_the_date_does_not_alternate_between_the_only_voter_and_its_successor(offset_ms: int) -> None:
    clock = clock_with(0)
    clock.keep_voters(["a"])
    clock.observe("successor", DATE_MS + HOUR_MS, 0)
    assert clock.corrected(offset_ms) == offset_ms


def test_a_new_cluster_starts_at_the_earlier_date_if_the_clocks_of_its_quorum_disagree() -> None:
    clock = LogClock(2)
    clock.observe("a", DATE_MS + HOUR_MS, 0)
    assert not clock.start(0, 0)
    clock.observe("b", DATE_MS, 0)
    assert clock.start(0, 0)
    assert (clock.read(1000), clock.corrected(0)) == (DATE_MS + 1000, 0)


def test_a_delayed_report_does_not_set_the_first_date_back() -> None:
    clock = LogClock(2)
    clock.observe("a", DATE_MS, 0)
    clock.observe("b", DATE_MS, 500)
    assert clock.start(0, 0)
    assert clock.read(500) == DATE_MS + 500


def test_the_time_is_logged_more_often_when_something_is_due_soon() -> None:
    assert [logging_interval_ms(left_ms) for left_ms in (0, 60_000, HOUR_MS, 1 << 62)] == [500, 500, 3600, 60_000]
