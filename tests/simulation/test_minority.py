"""Tests that applications keep working while a minority of the members is faulty, and that a stall is detected."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from coordlib.config.model import Timing
from coordlib.testing.simulation.faults.injector import FaultInjector
from coordlib.testing.simulation.faults.kinds import MINORITY_KINDS
from coordlib.testing.simulation.violation import Violation
from coordlib.testing.simulation.world import World
from tests.simulation.campaign import minority
from tests.simulation.checks.marks import Marks


def run_phase(ttl_ms: int = 5000, before_phase: Callable[[World], None] = lambda world: None) -> Marks:
    """
    Check that applications keep working while one of three members is faulty, and return the coverage marks.

    This runs the campaign's `FaultyMinority` phase on its own. `before_phase` is called once the cluster is ready.
    """
    marks = Marks()
    with World(1, timing=Timing(session_ttl_ms=ttl_ms)) as world:
        world.start_all()
        applications = [world.application(name) for name in world.members]
        assert world.run(10_000, lambda: all(each.kernel.has_usable_leader for each in applications))

        def run_until(end_ms: int) -> None:
            world.run(end_ms - world.now)

        before_phase(world)
        minority.FaultyMinority(world, FaultInjector(world, ()), marks).run(run_until)
    return marks


@pytest.mark.slow
@pytest.mark.parametrize("leader_share", [0, 1])
@pytest.mark.parametrize("kind", MINORITY_KINDS)
def test_applications_keep_working_while_a_minority_is_faulty(
    monkeypatch: pytest.MonkeyPatch, kind: str, leader_share: int
) -> None:
    monkeypatch.setattr(minority, "MINORITY_KINDS", (kind,))
    monkeypatch.setattr(minority, "LEADER_SHARE", leader_share)
    assert run_phase().counts[f"minority_{kind}"] == 1


@pytest.mark.parametrize(("ttl_ms", "check"), [(3000, "session kept"), (20_000, "progress")])
def test_a_stalled_application_is_detected(monkeypatch: pytest.MonkeyPatch, ttl_ms: int, check: str) -> None:
    monkeypatch.setattr(minority, "MINORITY_KINDS", ("kill",))
    with pytest.raises(Violation) as caught:
        run_phase(ttl_ms, lambda world: world.isolate("n1-app"))
    assert caught.value.check == check
