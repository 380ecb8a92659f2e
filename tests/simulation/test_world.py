"""Tests of how the simulated world handles pauses, process exits and endless loops."""

from __future__ import annotations

import pytest

from coordlib.api.maps.base import _MapBase
from coordlib.errors import StorageFailed
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.violation import Violation
from coordlib.testing.simulation.world import World

TIMEOUT_MS = 15_000


def all_connected(world: World) -> bool:
    return all(process.kernel.has_usable_leader for process in world.up_members)


def form_cluster(world: World) -> MemberProcess:
    """Start all members, and return the leader."""
    world.start_all()
    assert world.run(TIMEOUT_MS, lambda: all_connected(world) and world.leader is not None)
    assert world.leader is not None
    return world.leader


def follower(world: World) -> MemberProcess:
    return next(process for process in world.up_members if process is not world.leader)


def test_a_member_reports_the_length_of_its_pause_to_the_leader() -> None:
    with World(3) as world:
        leader = form_cluster(world)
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


def test_expected_and_unexpected_errors_of_a_member_are_told_apart() -> None:
    with World(9) as world:
        form_cluster(world)
        first, second = (process for process in world.up_members if process is not world.leader)
        # Both disks fail, but only the first member's error is announced as expected.
        world.expect(first.name, StorageFailed)
        for process in (first, second):
            process.fs.fail("datasync")
        operation = first.application.start_operation(_MapBase(first.application, "m")._put_gen("k", 1))
        assert world.run(TIMEOUT_MS, lambda: not first.is_up and not second.is_up)
        assert [name for _, name, _ in world.stopped] == [first.name]
        assert [name for name, _ in world.fatal] == [second.name]
        assert first.application is operation.process, "the application should outlive its member"
        for process in (first, second):
            world.start_member(process.name)
        assert world.run(TIMEOUT_MS, lambda: all_connected(world) and len(world.up_members) == 3)


@pytest.mark.parametrize(("fault", "is_early"), [("kill", True), ("pause", False), ("disconnect", False)])
def test_a_session_expires_early_only_if_its_process_has_exited(fault: str, is_early: bool) -> None:
    with World(1) as world:
        leader = form_cluster(world)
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


def test_an_endless_loop_in_which_no_time_passes_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulated time stands still if a process wakes itself on every turn, so only an event limit can stop the run."""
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
