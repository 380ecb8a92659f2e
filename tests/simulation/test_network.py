"""Tests that nodes reject frames that the simulated network has duplicated, replayed or damaged."""

from __future__ import annotations

from collections import Counter

import pytest

from coordlib.api.maps.base import _MapBase
from coordlib.testing.simulation.surroundings import NetworkProfile
from coordlib.testing.simulation.world import World

TIMEOUT_MS = 15_000


def form_cluster(world: World) -> World:
    world.start_all()
    assert world.run(TIMEOUT_MS, lambda: all(p.kernel.has_usable_leader for p in world.up_members))
    return world


def put(world: World, name: str, value: int) -> bool:
    """Write a value from the application on host `name`, and return whether the write succeeded."""
    process = world.application(name)
    operation = process.start_operation(_MapBase(process, "m")._put_gen("k", value))
    return world.run(TIMEOUT_MS, lambda: operation.is_done) and operation.error is None


def keep_writing(world: World, duration_ms: int) -> None:
    """Make the application on each member's host write every 20 ms for `duration_ms`."""
    end = world.now + duration_ms
    count = 0
    while world.now < end:
        for member in world.up_members:
            count += 1
            process = member.application
            process.start_operation(_MapBase(process, "m")._put_gen("k", count))
        world.run(20)


def link_counters(world: World) -> Counter[str]:
    """Return the link layer's counters, each summed over the processes."""
    total: Counter[str] = Counter()
    for process in world.processes.values():
        total.update(process._links.counters)
    return total


@pytest.mark.slow
@pytest.mark.parametrize("is_sealed", [False, True])
def test_duplicated_and_replayed_frames_are_refused(is_sealed: bool) -> None:
    network = NetworkProfile(duplicate_chance=0.05, replay_chance=0.05)
    with World(1, network=network, is_sealed=is_sealed) as world:
        form_cluster(world)
        keep_writing(world, 2000)
        assert put(world, "n1", 0)
        counts, links = world.counts, link_counters(world)
        assert counts["frames_duplicated"] > 20
        assert counts["frames_replayed"] > 20
        # A duplicate is recognised by its counter, and a frame from an older session by its key id.
        assert links["replayed"] + links["unknown-session"] > 0.8 * (
            counts["frames_duplicated"] + counts["frames_replayed"]
        )
        assert world.fatal == []


@pytest.mark.slow
@pytest.mark.parametrize("is_sealed", [False, True])
def test_damaged_and_foreign_frames_are_refused(is_sealed: bool) -> None:
    with World(2, network=NetworkProfile(corrupt_chance=0.03), is_sealed=is_sealed) as world:
        form_cluster(world)
        keep_writing(world, 3000)
        links = link_counters(world)
        assert world.counts["frames_corrupted"] > 50
        assert links["auth-failed"] > 5
        assert links["malformed"] > 5
        assert links["wrong-cluster"] > 0
        assert "malformed-authenticated" not in links
        assert world.fatal == []
        world.interference_chance = 0.0
        assert put(world, "n2", 1)
