"""Log time never goes back, and slowly approaches the right time."""

from __future__ import annotations

import random

from coordlib.node.member.log_clock import GAP_MS_MAX, LogClock

SET_MS = 1_700_000_000_000


def test_it_advances_with_the_leaders_clock() -> None:
    """Log time advances without any member's wall clock."""
    clock = LogClock(5000, 100, 2)
    assert [clock.read(now) for now in (100, 150, 150, 1100)] == [5000, 5050, 5050, 6000]


def test_it_never_goes_back() -> None:
    """Log time does not go back when a voter's clock or the local clock is set back."""
    rng = random.Random(1)
    clock, now, last = LogClock(10_000, 0, 2), 0, 0
    for _ in range(2000):
        now += rng.randint(-5, 300)
        clock.observe(rng.choice("abc"), rng.choice((0, 10_000 + now, 10**13)), now)
        read = clock.read(now)
        assert read >= last
        last = read


def test_it_is_slewed_toward_the_median_by_a_tenth_at_most() -> None:
    """Log time is corrected by at most a tenth, and one voter's wrong clock does not change it."""
    clock = LogClock(SET_MS, 0, 2)
    for voter, wall in (("a", SET_MS + 5000), ("b", SET_MS + 5000), ("c", 10**13)):
        clock.observe(voter, wall, 0)
    assert clock.read(1000) == SET_MS + 1100
    clock = LogClock(SET_MS + 5000, 0, 2)
    for voter in "abc":
        clock.observe(voter, SET_MS, 0)
    assert clock.read(1000) == SET_MS + 5900


def test_a_jump_forward_needs_a_quorum() -> None:
    """Log time jumps forward only if a quorum agrees, for example after a long stop of the whole cluster."""
    target = SET_MS + 2 * GAP_MS_MAX
    clock = LogClock(SET_MS, 0, 2)
    clock.observe("a", target, 0)
    assert clock.read(0) == SET_MS
    clock.observe("b", target, 0)
    assert clock.read(0) == target


def test_a_leader_goes_on_from_what_is_in_the_log_once_it_has_applied_it() -> None:
    """A leader elected with an empty state follows the time in its log as soon as it has applied it."""
    clock = LogClock(0, 100, 2)
    clock.observe("a", 10**13, 100)
    assert clock.read(150) == 50
    clock.follow(29_597)
    assert clock.read(1150) == 30_597
    clock.follow(20_000)
    assert clock.read(1151) == 30_598


def test_a_new_cluster_begins_at_the_time_of_a_quorum() -> None:
    """The log time of a new cluster is the time of a quorum's clocks, not 1970."""
    clock = LogClock(0, 0, 2)
    clock.observe("a", 1_700_000_000_000, 0)
    clock.observe("b", 1_700_000_000_100, 0)
    assert clock.read(0) >= 1_700_000_000_000


def test_a_new_cluster_begins_at_the_earlier_time_when_its_clocks_disagree() -> None:
    """
    The earlier clock counts, also under a second leader: log time near 1970 would grant no windows of ids.
    """
    clock = LogClock(0, 0, 2)
    clock.observe("a", 1_700_003_600_000, 0)
    assert clock.read(500) == 500
    clock.observe("b", 1_700_000_000_000, 0)
    assert clock.read(1000) == 1_700_000_001_000
    second = LogClock(500, 0, 2)
    for voter, wall_ms in (("a", 1_700_003_600_000), ("b", 1_700_000_000_000), ("c", 1_700_007_200_000)):
        second.observe(voter, wall_ms, 0)
    assert second.read(0) == 1_700_003_600_000
