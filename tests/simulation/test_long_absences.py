"""Members and clients return after the cluster has forgotten the deletions that they missed in its eventual maps."""

from __future__ import annotations

import random
from itertools import combinations
from typing import Any, cast

import pytest

from coordlib.api.base import Node
from coordlib.config.model import Timing, Tuning
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.surroundings import ClockProfile
from coordlib.testing.simulation.world import World
from tests.simulation.campaign.workloads.eventual_maps import _Map, _Node

MEMORY_MS = 30_000
KEYS = ("reused", "deleted", "kept")


def maps_of(client: ClientProcess) -> dict[str, Any]:
    strategies = ("last-writer-wins", "keep-all", "set", "max", "min", "counter")
    return {name: _Map(cast(Node, _Node(client)), name, name) for name in strategies}


def write(client: ClientProcess, key: str, value: int) -> None:
    for name, map in maps_of(client).items():
        if name in ("set", "counter"):
            map.add(key, value)
        else:
            map[key] = {"keep-all": [value], "min": -value}.get(name, value)


def contents(client: ClientProcess) -> dict[str, dict[str, Any]]:
    return {name: map.snapshot() for name, map in maps_of(client).items()}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(9))
def test_nothing_is_revived_or_lost_however_the_absent_ones_return(seed: int) -> None:
    chance = random.Random(seed)
    timing = Timing(heartbeat_ms=300, election_ms_min=1200, election_ms_max=1800)
    clock = ClockProfile(wall_offset_ms_max=0)
    with World(seed, members=5, timing=timing, tuning=Tuning(eventual_memory_ms=MEMORY_MS), clock=clock) as world:
        world.start_all()
        present, absent = world.start_client("present"), world.start_client("absent")
        contents(present)
        for key in KEYS:
            write(absent, key, 100)
        world.run(5000)

        absent_members = ["n4", "n5"][: seed % 3]
        away = [*absent_members, "absent"]
        for name in away:
            world.isolate(name)
        stopped = [name for name in absent_members if chance.random() < 0.5]
        for name in stopped:
            world.member(name).kill()
        for map in maps_of(present).values():
            del map["reused"], map["deleted"]
        world.run(2 * MEMORY_MS)
        assert all(len(map.entries) == 1 for map in world.member("n1").replica.maps.values())
        write(present, "reused", 1)
        for key in KEYS:
            maps_of(absent)["counter"].add(key, 10)
            maps_of(absent)["set"].add(key, 10)

        # The links return a few at a time, and some of them break again.
        for name in stopped:
            world.start_member(name)
        links = [link for link in combinations([*world.members, "present", "absent"], 2) if set(link) & set(away)]
        for _ in range(10):
            world.heal()
            broken = chance.sample(links, len(links) - chance.randrange(1, 6))
            world.cut_all([*broken, *(link[::-1] for link in broken)])
            world.run(chance.choice([20, 200, 1500]))
        world.heal()
        world.run(20_000)

        newcomer = world.start_client("newcomer")
        contents(newcomer)
        world.run(3000)
        for client in (present, absent, newcomer):
            assert contents(client) == {
                "last-writer-wins": {"reused": 1, "kept": 100},
                "keep-all": {"reused": [1], "kept": [100]},
                "set": {"reused": [1, 10], "deleted": [10], "kept": [10, 100]},
                "max": {"reused": 1, "kept": 100},
                "min": {"reused": -1, "kept": -100},
                "counter": {"reused": 11, "deleted": 10, "kept": 110},
            }
