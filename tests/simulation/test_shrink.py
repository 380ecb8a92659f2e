"""A failing plan is reduced to the parts that it needs, and still fails in the same way."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordlib.testing.simulation.fault_kinds import Fault
from coordlib.testing.simulation.surroundings import ClockProfile, DiskProfile, NetworkProfile
from tests.simulation.campaign.plan import Plan, draw_plan
from tests.simulation.campaign.shrink import shrink

CHECK = "commit quorum"
BASE = next(plan for plan in map(draw_plan, range(100)) if plan.clients == 3 and plan.members == 5)


def with_faults(count: int) -> Plan:
    return replace(BASE, faults=tuple(Fault(1000 * place, "reset", place, 0, 0.5) for place in range(count)))


def failing(needed: Callable[[Plan], bool], tried: list[Plan] | None = None) -> Callable[[Plan], str]:
    """Return an attempt that fails if the plan has the needed parts."""

    def attempt(plan: Plan) -> str:
        if tried is not None:
            tried.append(plan)
        return CHECK if needed(plan) else ""

    return attempt


@settings(max_examples=60)
@given(
    st.integers(2, 40).flatmap(
        lambda n: st.tuples(st.just(n), st.sets(st.integers(0, n - 1), min_size=2, max_size=2))
    )
)
def test_only_the_two_needed_faults_remain(drawn: tuple[int, set[int]]) -> None:
    """Their positions do not matter, and nothing else remains."""
    count, needed = drawn
    plan = with_faults(count)
    wanted = {plan.faults[place] for place in needed}
    reduction, runs = shrink(plan, CHECK, failing(lambda p: wanted <= set(p.faults)))
    assert reduction.faults == tuple(sorted(needed))
    assert set(reduction.calm) == {"settings", "forming", "network", "disk", "clock"}
    assert len(reduction.without) == len(plan.load.weights) - 1, "at least one service must remain"
    assert reduction.clients == 0
    assert runs <= 120


@pytest.mark.parametrize("needed", [0, 1])
def test_a_failure_without_faults_keeps_none(needed: int) -> None:
    """The reduced plan has as few faults as possible, also none."""
    reduction, _ = shrink(with_faults(30), CHECK, failing(lambda p: len(p.faults) >= needed))
    assert len(reduction.faults or ()) == needed


def test_needed_settings_are_kept() -> None:
    """The needed settings, services and clients stay."""
    plan = replace(with_faults(5), network=replace(NetworkProfile(), corrupt_chance=0.01))
    plan = replace(plan, disk=replace(DiskProfile(), write_ms_mean=10.0), clock=ClockProfile(1, 0))

    def needed(p: Plan) -> bool:
        return p.network != NetworkProfile() and p.clients >= 2 and "locks" in p.load.weights

    reduction, _ = shrink(plan, CHECK, failing(needed))
    assert reduction.calm == ("settings", "forming", "disk", "clock")
    assert reduction.clients == 2
    assert "locks" not in reduction.without
    assert needed(reduction.apply(plan))


def test_a_different_failure_does_not_count() -> None:
    """With fewer faults, something else fails. The result must still fail in the original way."""
    plan = with_faults(8)

    def attempt(p: Plan) -> str:
        return CHECK if set(p.faults) >= set(plan.faults[2:6]) else "liveness"

    reduction, _ = shrink(plan, CHECK, attempt)
    assert reduction.faults == (2, 3, 4, 5)
    assert attempt(reduction.apply(plan)) == CHECK


def test_a_plan_that_cannot_be_reduced_stays_the_same() -> None:
    """The result is the plan itself, or a reduction that was tried and failed."""
    plan = with_faults(6)
    tried: list[Plan] = []
    reduction, runs = shrink(plan, CHECK, failing(lambda p: p == plan, tried))
    assert reduction.apply(plan) == plan
    assert len(tried) == runs


def test_shrinking_ends() -> None:
    """It stops after a number of runs, and returns the best reduction so far, which fails."""
    tried: list[Plan] = []
    plan = with_faults(200)
    wanted = set(plan.faults[::2])
    reduction, runs = shrink(plan, CHECK, failing(lambda p: wanted <= set(p.faults), tried), attempts_max=30)
    assert runs == len(tried) == 30
    assert wanted <= set(reduction.apply(plan).faults)
