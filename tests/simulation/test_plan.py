"""The plan of a seed: reproducible random numbers, varied plans, and their reduction."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import asdict, fields

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordlib.config import Tuning
from coordlib.raft import RaftConfig
from coordlib.testing.simulation.choices import Choices, Stream
from coordlib.testing.simulation.fault_kinds import ETCD_KINDS, FAULT_KINDS
from coordlib.testing.simulation.surroundings import ClockProfile, DiskProfile, NetworkProfile
from tests.simulation.campaign import campaign
from tests.simulation.campaign.plan import SAFETY_MS, Reduction, draw_plan, loaded_plan
from tests.simulation.campaign.workload import SERVICES

PLANS = [draw_plan(seed) for seed in range(300)]
SERVICE_NAMES = [service.name for service in SERVICES]


# -- random numbers ----------------------------------------------------------------------------------------------


def test_a_stream_depends_only_on_its_seed_and_its_name() -> None:
    """Other streams do not affect it. Another name or seed gives another stream."""
    one, other = Choices(7), Choices(7)
    other.stream("network").random()
    drawn = [one.stream("disk").random() for _ in range(5)]
    assert [other.stream("disk").random() for _ in range(5)] == drawn
    assert [Stream(7, "disk").random() for _ in range(1)] == drawn[:1]
    assert Stream(7, "network").random() != drawn[0] != Stream(8, "disk").random()
    assert one.stream("disk") is one.stream("disk")


def test_a_seed_gives_the_same_plan_in_every_process() -> None:
    """PYTHONHASHSEED does not change the plan."""
    program = "from tests.simulation.campaign.plan import draw_plan; print(draw_plan(5))"
    shown = [
        subprocess.run(
            [sys.executable, "-c", program],
            env={"PYTHONHASHSEED": hash_seed, "PYTHONPATH": ":".join(sys.path)},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    ]
    assert shown == [f"{draw_plan(5)}\n"] * 2


def test_random_numbers_are_recorded() -> None:
    """The numbers are in order, and part of the checksum."""
    choices = Choices(1)
    stream = choices.stream("a")
    drawn = [stream.random(), stream.random()]
    assert list(stream.drawn) == drawn
    before = choices.digest()
    assert choices.digest() == before
    stream.randrange(10)
    assert choices.digest() != before


@given(st.integers(), st.integers(-50, 50), st.integers(0, 100))
def test_random_numbers_are_within_their_bounds(seed: int, low: int, width: int) -> None:
    """Both ends of an integer range are possible."""
    stream = Stream(seed, "x")
    assert low <= stream.randint(low, low + width) <= low + width
    assert 0 <= stream.randrange(width + 1) <= width
    assert low <= stream.uniform(low, low + width) <= low + width
    assert 0 <= stream.getrandbits(width) < 1 << width
    assert len(stream.randbytes(width)) == width
    options = list(range(width + 1))
    assert stream.choice(options) in options
    chosen = stream.sample(options, width // 2)
    assert len(set(chosen)) == width // 2
    assert set(chosen) <= set(options)


def test_random_integers_include_both_ends() -> None:
    """A die shows all its faces about equally often."""
    stream = Stream(1, "die")
    throws = [stream.randint(1, 6) for _ in range(6000)]
    assert sorted(set(throws)) == [1, 2, 3, 4, 5, 6]
    assert all(850 < throws.count(face) < 1150 for face in range(1, 7))


# -- plans -------------------------------------------------------------------------------------------------------


def test_plans_are_varied() -> None:
    """
    The seeds of a campaign cover all sizes, faults and kinds of reads, runs with and without encryption, and unbounded clocks.
    """
    assert {plan.members for plan in PLANS} == set(range(1, 8))
    assert {plan.clients for plan in PLANS} == {0, 1, 2, 3}
    assert {plan.is_sealed for plan in PLANS} == {plan.reads_by_lease for plan in PLANS} == {True, False}
    assert {plan.clock.is_bounded(1) for plan in PLANS} == {True, False}
    assert {fault.kind for plan in PLANS for fault in plan.faults} == {*FAULT_KINDS, *ETCD_KINDS}
    for name in ("corrupt_chance", "duplicate_chance", "replay_chance"):
        shares = [bool(getattr(plan.network, name)) for plan in PLANS]
        assert 0.3 < sum(shares) / len(shares) < 0.7, name
    for name in SERVICE_NAMES:
        used = [plan.load.weights[name] > 0 for plan in PLANS]
        assert any(used)
        assert not all(used) or name == SERVICE_NAMES[0]
    for name in [field.name for field in fields(Tuning)]:
        assert len({getattr(tuning, name) for plan in PLANS for tuning in plan.tunings}) > 1, name
    assert {len(plan.timings) for plan in PLANS} == {1, 3}


def test_members_differ_in_their_election_timeouts_no_more_than_leases_allow() -> None:
    """
    A leader's lease is half of its own shortest timeout, which is shorter than the timeouts of all others, even with drift.
    """
    for plan in PLANS:
        shortest = min(timing.election_ms_min for timing in plan.timings)
        for timing in plan.timings:
            config = RaftConfig(
                node_id="n1",
                election_ticks_min=timing.election_ms_min,
                election_ticks_max=timing.election_ms_max,
            )
            assert config.lease_ticks < 0.9 * shortest


def test_plans_are_consistent() -> None:
    """Faults come in their phase. A single member has a client, and at least one service runs."""
    for plan in PLANS:
        assert all(2000 <= fault.at_ms <= SAFETY_MS for fault in plan.faults)
        assert plan.members > 1 or plan.clients
        assert any(plan.load.weights.values())
        assert plan.safety_ms + plan.liveness_ms < plan.total_ms
        json.dumps(asdict(plan))


def test_the_loaded_plan_has_a_fixed_size_and_load() -> None:
    """Five members and 50 operations a second, for every seed."""
    for seed in range(20):
        plan = loaded_plan(seed)
        assert (plan.members, plan.load.operations_per_second, plan.is_sealed) == (5, 50, False)
        assert plan.faults
        assert plan == loaded_plan(seed)


# -- reductions --------------------------------------------------------------------------------------------------


def test_a_reduction_removes_only_the_given_parts() -> None:
    """It can remove faults by position, services and clients, and use mild settings."""
    plan = next(plan for plan in PLANS if plan.clients == 3 and len(plan.faults) > 8)
    assert Reduction().apply(plan) == plan
    reduced = Reduction((1, 5), ("network", "disk", "clock"), ("locks",), 1).apply(plan)
    assert reduced.faults == (plan.faults[1], plan.faults[5])
    assert (reduced.network, reduced.disk, reduced.clock) == (NetworkProfile(), DiskProfile(), ClockProfile())
    assert reduced.load.weights == {name: w for name, w in plan.load.weights.items() if name != "locks"}
    assert reduced.clients == 1
    assert (reduced.seed, reduced.members, reduced.timings) == (plan.seed, plan.members, plan.timings)
    assert Reduction(faults=()).apply(plan).faults == ()


reductions = st.builds(
    Reduction,
    faults=st.none() | st.lists(st.integers(0, 60), unique=True).map(lambda places: tuple(sorted(places))),
    calm=st.lists(st.sampled_from(("settings", "forming", "network", "disk", "clock")), unique=True).map(
        tuple
    ),
    without=st.lists(st.sampled_from(SERVICE_NAMES), unique=True).map(tuple),
    clients=st.none() | st.integers(0, 3),
)


@given(reductions)
def test_the_command_line_of_a_reduction_repeats_it(reduction: Reduction) -> None:
    """The command printed for a failing seed gives the same reduction."""
    asked: list[Reduction] = []

    def take(options: object) -> int:
        asked.append(
            Reduction(*(getattr(options, name) for name in ("faults", "calm", "without", "clients")))
        )
        return 0

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(campaign, "_single", take)
        assert campaign.main(["--seed", "17", *reduction.arguments().split()]) == 0
    assert asked == [reduction]
