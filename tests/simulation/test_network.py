"""Nodes refuse the frames that the simulated network copies, replays or damages."""

from __future__ import annotations

from collections import Counter

import pytest

from coordlib.api.maps.base import _MapBase
from coordlib.testing.simulation.surroundings import NetworkProfile
from coordlib.testing.simulation.world import World

TIMEOUT_MS = 15_000


def formed(world: World) -> World:
    world.start_all()
    assert world.run(TIMEOUT_MS, lambda: all(p.kernel.has_usable_leader for p in world.up_members))
    return world


def put(world: World, name: str, value: int) -> bool:
    """Write a value as the application of a member. Return whether it worked."""
    process = world.application(name)
    operation = process.start_operation(_MapBase(process, "m")._put_gen("k", value, None))
    return world.run(TIMEOUT_MS, lambda: operation.is_done) and operation.error is None


def work(world: World, duration_ms: int) -> None:
    """Let the application of every member write all the time."""
    end = world.now + duration_ms
    count = 0
    while world.now < end:
        for member in world.up_members:
            count += 1
            process = member.application
            process.start_operation(_MapBase(process, "m")._put_gen("k", count, None))
        world.run(20)


def counted(world: World) -> Counter[str]:
    """Return the sum of all link counters."""
    total: Counter[str] = Counter()
    for process in world.processes.values():
        total.update(process._links.counters)
    return total


@pytest.mark.parametrize("is_sealed", [False, True])
def test_copies_and_replays_are_refused(is_sealed: bool) -> None:
    """Every copy is counted and refused, with checksums as well as with the real cipher."""
    network = NetworkProfile(duplicate_chance=0.05, replay_chance=0.05)
    with World(1, network=network, is_sealed=is_sealed) as world:
        formed(world)
        work(world, 2000)
        assert put(world, "n1", 0)
        counts, links = world.counts, counted(world)
        assert counts["frames_duplicated"] > 20
        assert counts["frames_replayed"] > 20
        # The key id shows that a frame belongs to an older session, the counter that it is a repetition.
        assert links["replayed"] + links["unknown-session"] > 0.8 * (
            counts["frames_duplicated"] + counts["frames_replayed"]
        )
        assert world.fatal == []


@pytest.mark.parametrize("is_sealed", [False, True])
def test_damaged_and_foreign_frames_are_refused(is_sealed: bool) -> None:
    """Flipped bits, cuts, noise and frames of another cluster are counted, and the cluster continues."""
    with World(2, network=NetworkProfile(corrupt_chance=0.03), is_sealed=is_sealed) as world:
        formed(world)
        work(world, 3000)
        links = counted(world)
        assert world.counts["frames_corrupted"] > 50
        assert links["auth-failed"] > 5
        assert links["malformed"] > 5
        assert links["wrong-cluster"] > 0
        assert "malformed-authenticated" not in links
        assert world.fatal == []
        world.rare_chance = 0.0
        assert put(world, "n2", 1)
