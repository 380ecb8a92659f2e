"""The simulated world: time, random numbers, clocks, and faults of processes."""

from __future__ import annotations

import pytest

from coordlib.api.maps.map import _MapBase
from coordlib.errors import StorageFailed
from coordlib.testing.simulation.model import Violation
from coordlib.testing.simulation.network import AT_ONCE_MAX
from coordlib.testing.simulation.processes import MemberProcess
from coordlib.testing.simulation.surroundings import ClockProfile, NetworkProfile
from coordlib.testing.simulation.world import World

TIMEOUT_MS = 15_000


def all_connected(world: World) -> bool:
    return all(process.kernel.has_usable_leader for process in world.up_members)


def formed(world: World) -> MemberProcess:
    """Start all members, and return the leader."""
    world.start_all()
    assert world.run(TIMEOUT_MS, lambda: all_connected(world) and world.leader is not None)
    assert world.leader is not None
    return world.leader


def follower(world: World) -> MemberProcess:
    return next(process for process in world.up_members if process is not world.leader)


def test_the_same_seed_gives_the_same_run() -> None:
    """Another seed gives another run."""

    def trace(seed: int) -> tuple[int, bytes]:
        network = NetworkProfile(duplicate_chance=0.02, replay_chance=0.02, corrupt_chance=0.02)
        with World(seed, network=network) as world:
            formed(world).crash()
            world.run(3000)
            return world.trace, world.choices.digest()

    assert trace(1) == trace(1)
    assert trace(1) != trace(2)


def test_all_events_of_a_moment_come_before_the_turns_that_they_cause() -> None:
    """A process that is woken twice has one turn, after both events."""
    with World(1) as world:
        leader = formed(world)
        order: list[str] = []
        turn = leader.take_turn

        def watched() -> None:
            order.append("turn")
            turn()

        leader.take_turn = watched  # type: ignore[method-assign]  # adds an observer

        def happen(event: str) -> None:
            order.append(event)
            leader.wake()

        world.after(5, happen, "first")
        world.after(5, happen, "second")
        world.run(5)
        place = order.index("first")
        assert order[place : place + 3] == ["first", "second", "turn"]


def test_after_a_pause_messages_come_before_timers() -> None:
    """A follower that was paused for a minute under a living leader does not campaign."""
    with World(2) as world:
        formed(world)
        member = follower(world)
        assert member.raft is not None
        term = member.raft.term
        member.pause()
        world.run(60_000)
        assert len(member.transport.inbox) > 100
        member.resume()
        world.run(2000)
        assert member.raft.term == term
        assert member.raft.counters.get("pre_campaigns", 0) == 0
        assert all_connected(world)


def test_a_pause_is_reported_to_the_leader() -> None:
    """As in production, a member reports to the leader how long it was kept from running."""
    with World(3) as world:
        leader = formed(world)
        member = follower(world)
        seen: list[int] = []
        member.pause()
        world.run(700)
        member.resume()
        for _ in range(30):
            world.run(100)
            status = leader.kernel.peers.known[member.name].status
            seen.append(status.late_ms if status is not None else 0)
        assert 700 <= max(seen) <= 710
        assert seen[-1] == 0


def test_a_paused_leader_is_replaced_and_steps_down() -> None:
    """It learns of its successor before it acts as a leader."""
    with World(4) as world:
        old = formed(world)
        old.pause()
        assert world.run(5000, lambda: world.leader is not None and world.leader is not old)
        world.run(30_000)
        old.resume()
        assert world.run(2000, lambda: not old.is_leader)
        assert all_connected(world)
        assert world.fatal == []


@pytest.mark.parametrize("rate", [996, 1004, 1150])
def test_a_clock_keeps_its_time_when_its_rate_changes(rate: int) -> None:
    """The clock never goes back or jumps, and then runs at its new rate."""
    with World(5) as world:
        member = formed(world)
        before = member.clock()
        member.set_rate(rate)
        assert member.clock() == before
        world.run(10_000)
        assert abs(member.clock() - before - 10 * rate) <= 1


def test_a_wall_clock_may_jump_and_drift_without_harm() -> None:
    """The wall clock only dates entries. No timeout uses it."""
    with World(6) as world:
        formed(world)
        for step, rate in ((365 * 86_400_000, 1100), (-365 * 86_400_000, 900), (1, 1000)):
            member = follower(world)
            before = member.wall_clock()
            member.wall_offset += step
            member.set_wall_rate(rate)
            assert abs(member.wall_clock() - before - step) <= 1
            world.run(2000)
        assert all_connected(world)
        assert world.fatal == []


def test_drawn_clocks_stay_within_the_drift_bound() -> None:
    """Otherwise tests could not check the promises of leases."""
    with World(7) as world:
        percent = world.timing.drift_percent
        for seed in range(50):
            with World(seed) as other:
                assert ClockProfile.draw(other.choices.stream("plan")).is_bounded(percent)
        assert not ClockProfile.unbounded().is_bounded(percent)


def test_a_slow_process_takes_time_for_every_turn() -> None:
    """It has fewer turns, and the cluster still works."""
    with World(8) as world:
        formed(world)
        member = follower(world)
        member.slow_ms_max = 100
        turns = 0
        turn = member.take_turn

        def counted() -> None:
            nonlocal turns
            turns += 1
            turn()

        member.take_turn = counted  # type: ignore[method-assign]  # adds an observer
        world.run(5000)
        assert 5000 / 100 - 5 < turns < 5000 / 100 * 4
        assert world.fatal == []


def test_expected_and_unexpected_errors_of_a_member_are_told_apart() -> None:
    """Only the effects of a fault are expected. The process releases its disk in both cases."""
    with World(9) as world:
        formed(world)
        first, second = (process for process in world.up_members if process is not world.leader)
        world.expect(first.name, StorageFailed)
        for process in (first, second):
            process.fs.fail("datasync")
        operation = first.application.start_operation(_MapBase(first.application, "m")._put_gen("k", 1, None))
        assert world.run(TIMEOUT_MS, lambda: not first.is_up and not second.is_up)
        assert [name for _, name, _ in world.stopped] == [first.name]
        assert [name for name, _ in world.fatal] == [second.name]
        assert first.application is operation.process, "its application goes on"
        for process in (first, second):
            world.start_member(process.name)
        assert world.run(TIMEOUT_MS, lambda: all_connected(world) and len(world.up_members) == 3)


def test_only_a_power_cut_ends_the_application_with_its_member() -> None:
    """It keeps its session while its member is killed."""
    with World(1) as world:
        formed(world)
        member = follower(world)
        application = member.application
        assert world.run(TIMEOUT_MS, lambda: application.kernel.has_usable_leader)
        view = application.view
        member.kill()
        world.run(2 * world.timing.session_ttl_ms)
        assert view.is_valid(application.clock())
        world.start_member(member.name).crash()
        assert not application.is_up


@pytest.mark.parametrize(("fault", "is_early"), [("kill", True), ("pause", False), ("disconnect", False)])
def test_a_member_proves_only_the_end_of_its_application(fault: str, is_early: bool) -> None:
    with World(1) as world:
        leader = formed(world)
        application = follower(world).application
        world.run(1000)
        session = application.view.session_id
        assert leader.machine.sessions.is_alive(session)
        if fault == "disconnect":
            world.isolate(application.name)
        else:
            getattr(application, fault)()
        world.run(world.timing.session_ttl_ms // 2)
        assert leader.machine.sessions.is_alive(session) != is_early


def test_the_end_of_a_process_is_reported_once() -> None:
    """Each way to end a process is reported, and only once."""
    with World(10) as world:
        leader = formed(world)
        ended: list[str] = []
        world.on_end = lambda process: ended.append(process.name)
        leader.crash()
        leader.kill()
        leader.end()
        assert ended == [leader.name]


def test_a_power_cut_is_noticed_later_than_a_kill() -> None:
    """After a kill, the operating system closes the connections. After a power cut, nobody does."""
    with World(11) as world:
        formed(world)
        one, other = (process for process in world.up_members if process is not world.leader)
        leader = world.leader
        assert leader is not None
        one.kill()
        world.run(70)
        assert not leader._links.is_connected(one.name)
        other.crash()
        world.run(10)
        assert leader._links.is_connected(other.name)
        assert world.run(2000, lambda: not leader._links.is_connected(other.name))


def test_an_endless_loop_at_one_moment_is_a_violation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each turn of a process wakes it again, so time stands still. A limit on the number of events ends the run."""
    with World(1, members=1) as world:
        process = world.start_member("n1")
        world.run(500)
        turn = process.take_turn

        def again() -> None:
            turn()
            world.at(world.now, process.wake)

        monkeypatch.setattr(process, "take_turn", again)
        process.wake()
        now = world.now
        with pytest.raises(Violation) as caught:
            world.run(1000)
        assert caught.value.check == "no progress"
        assert "a turn of n1, SimulatedProcess.wake" in str(caught.value)
        assert world.now == now


def test_the_limit_on_events_is_for_one_moment() -> None:
    """The limit is for one moment, not for the whole run."""
    with World(1, members=1) as world:
        seen: list[int] = []
        for moment in range(3):
            for _ in range(AT_ONCE_MAX * 2 // 3):
                world.at(moment, seen.append, moment)
        world.run(10)
        assert len(seen) == 3 * (AT_ONCE_MAX * 2 // 3)
