"""The simulated network: its effects on frames, and the detection of damage by the production code."""

from __future__ import annotations

from collections import Counter

import pytest

from coordlib.api.maps.map import _MapBase
from coordlib.testing.simulation.network import Wire
from coordlib.testing.simulation.surroundings import NetworkProfile, quantiles
from coordlib.testing.simulation.world import World
from coordlib.transport.base import FrameReceived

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


def wire_between(world: World, one: str, other: str) -> Wire:
    return next(
        link.wire for link in world.links() if link.wire is not None and link.wire.pairs[0] == (one, other)
    )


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


def test_frames_of_one_connection_stay_in_order_through_a_cut() -> None:
    """Frames that wait for the end of a cut arrive in the order of sending."""
    with World(3, network=NetworkProfile(delay_ms_mean=10, delay_ms_max=40)) as world:
        formed(world)
        one, other = world.member("n1").transport, world.member("n2").transport
        wire = wire_between(world, "n1", "n2")
        world.member("n2").pause()  # so that its inbox is not emptied
        for number in range(50):
            if number == 20:
                world.cut("n1", "n2")
            assert one.send(wire.link.id, b"frame %d" % number)
            world.run(2)
        world.mend_all([("n1", "n2")])
        world.run(200)
        frames = [event.frame for event in other.inbox if isinstance(event, FrameReceived)]
        assert [frame for frame in frames if frame.startswith(b"frame")] == [
            b"frame %d" % number for number in range(50)
        ]


def test_a_cut_that_lasts_ends_the_connection_and_a_hold_does_not() -> None:
    """A hold loses nothing and then delivers everything at once. After a cut, the transport dials again."""
    with World(4) as world:
        formed(world)
        held, cut = wire_between(world, "n1", "n2"), wire_between(world, "n1", "n3")
        world.hold_all([("n1", "n2")])
        world.cut_all([("n1", "n3")])
        world.run(5000)
        assert held.is_up
        assert len(held.held[0]) > 0
        assert not cut.is_up
        world.member("n2").pause()
        before = len(world.member("n2").transport.inbox)
        count = sum(len(wire.held[0]) for wire in world.held if wire.pairs[0] == ("n1", "n2"))
        world.release_all([("n1", "n2")])
        world.member("n2").resume()
        assert len(world.member("n2").transport.inbox) - before >= count
        assert world.held == {}


def test_a_connection_that_is_cut_twice_must_be_restored_twice() -> None:
    """Faults overlap, and the end of one does not end another."""
    with World(5) as world:
        world.cut_all([("n1", "n2")])
        world.cut_all([("n1", "n2"), ("n2", "n3")])
        world.hold_all([("n1", "n2")])
        world.mend_all([("n1", "n2")])
        assert world.is_apart("n1", "n2") and world.is_apart("n2", "n3") and not world.is_apart("n1", "n3")
        world.mend_all([("n1", "n2"), ("n2", "n3")])
        assert world.blocked == {(one, other) for one in ("n1", "n1-app") for other in ("n2", "n2-app")}
        world.release_all([("n1", "n2")])
        assert world.blocked == set()


def test_a_full_queue_refuses_frames_and_empties_again() -> None:
    """The sender learns this at once, and no accepted frame is lost."""
    with World(6, network=NetworkProfile(queue_frames_max=20)) as world:
        formed(world)
        wire = wire_between(world, "n1", "n2")
        transport = world.member("n1").transport
        world.hold_all([("n1", "n2")])
        taken = [transport.send(wire.link.id, b"x") for _ in range(50)]
        assert sum(taken) <= 20
        assert world.counts["frames_refused"] >= 30
        world.release_all([("n1", "n2")])
        world.run(300)
        assert wire.in_transit[0] < 5
        assert transport.send(wire.link.id, b"x")


def test_some_frames_of_a_lost_connection_arrive_late() -> None:
    """All or none of them, depending on the profile."""
    for chance in (0.0, 1.0):
        with World(7, network=NetworkProfile(late_chance=chance, delay_ms_min=5, delay_ms_mean=8)) as world:
            formed(world)
            for _ in range(20):
                world.run(50)
                world.reset_links_of(world.up_members[0].name)
            assert (world.counts["frames_late"] > 0) == (chance > 0)
            assert world.fatal == []


def test_delays_follow_their_profile() -> None:
    """Most delays are near the mean, none is above the maximum, except for a few very long ones."""
    table = quantiles(2, 5.0, 20, 0.02, 500)
    usual = [delay for delay in table if delay <= 20]
    assert table == sorted(table)
    assert table[0] == 2
    assert table[-1] == 500
    assert len(table) - len(usual) == round(0.02 * len(table))
    assert 4.5 < sum(usual) / len(usual) < 5.2
    assert set(quantiles(3, 3.0, 3, 0.0, 0)) == {3}
