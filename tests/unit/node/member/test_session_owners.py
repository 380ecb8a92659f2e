"""Check that a member closes a local process's session early, but only if it has proof that the process has exited."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from coordlib.api.maps.base import _MapBase
from coordlib.config.model import Timing
from coordlib.machine.sessions import Sessions
from coordlib.node.member.session_owners import REPORT_AGAIN_MS, SessionOwners
from coordlib.testing.simulation.client_process import ClientProcess
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import ClientInfo, SessionsEnded
from tests.simulation.locks import acquire_gen
from tests.support.harnesses.machine import MachineDriver
from tests.support.harnesses.node import TIMEOUT_MS, follower_of, leader_of, run, running

TTL_MS = 20_000
SOON_MS = 500


def test_a_session_is_reported_until_its_end_is_applied() -> None:
    member, owners = MachineDriver(), SessionOwners(lambda process: process != "elsewhere")
    sessions = {process: member.open() for process in ("ends", "runs", "elsewhere")}
    for process, session in [*sessions.items()] * 2:
        owners.add(session, process, member.machine)
    assert owners.take_due(member.machine, 0) == ()
    owners.process_ended("ends", 1000)
    owners.process_ended("elsewhere", 1000)
    for now in (1000, 1000 + REPORT_AGAIN_MS):
        assert owners.timer.at == now
        assert owners.take_due(member.machine, now) == (sessions["ends"],)
    member.run(sessions["ends"], Sessions.close.encode())
    assert owners.take_due(member.machine, 2000) == ()
    assert owners.timer.at > 1 << 60


def test_a_session_is_reported_although_this_member_has_not_applied_its_opening() -> None:
    member, owners = MachineDriver(), SessionOwners(lambda process: True)
    session = member.machine.applied_index + 1
    owners.add(session, "ends", member.machine)
    owners.process_ended("ends", 0)
    assert owners.take_due(member.machine, 0) == (session,)
    assert member.open() == session
    assert owners.take_due(member.machine, REPORT_AGAIN_MS) == (session,)


@pytest.fixture
def world() -> Iterator[World]:
    with running(5, timing=Timing(session_ttl_ms=TTL_MS)) as world:
        yield world


def holder_on(member: MemberProcess, **options: Any) -> tuple[ClientProcess, int]:
    """Make the application on the member's host acquire a lock. Return the application and its session id."""
    application = member.application
    run(application, acquire_gen(application, "door", 5, **options))
    member.world.run(SOON_MS)
    return application, application.kernel.session.id


def is_alive(world: World, session: int) -> bool:
    return any(member.machine.sessions.is_alive(session) for member in world.up_members)


@pytest.mark.parametrize("is_on_leader", [False, True])
def test_a_session_ends_with_its_process(world: World, is_on_leader: bool) -> None:
    application, session = holder_on(leader_of(world) if is_on_leader else follower_of(world))
    application.kill()
    assert world.run(SOON_MS, lambda: not is_alive(world, session))


def test_a_process_exit_is_reported_to_the_next_leader(world: World) -> None:
    application, session = holder_on(follower_of(world))
    leader_of(world).crash()
    application.kill()
    assert world.run(TTL_MS // 4, lambda: not is_alive(world, session))


def test_closed_connections_alone_do_not_end_a_session(world: World) -> None:
    application, session = holder_on(follower_of(world))
    application.pause()
    application.transport.close()
    assert not world.run(TTL_MS // 2, lambda: not is_alive(world, session))


def test_a_process_on_another_host_is_not_watched(world: World) -> None:
    client = world.start_client("c1")
    world.run(SOON_MS)
    session = client.kernel.session.id
    client.kill()
    world.run(TTL_MS // 2)
    assert is_alive(world, session)


def test_a_client_of_another_cluster_cannot_claim_a_session(world: World) -> None:
    """Two clusters can use the same session id. A client's exit must not close a session in the other cluster."""
    _, session = holder_on(leader_of(world))
    member = follower_of(world)
    application = member.application
    claim = ClientInfo(b"x" * 16, session, application.identity, False)
    member.kernel.client_messages(b"route", [(0, claim)], member.clock())
    application.kill()
    world.run(SOON_MS)
    assert is_alive(world, session)


def test_a_client_cannot_report_the_end_of_a_session(world: World) -> None:
    leader = leader_of(world)
    _, session = holder_on(leader)
    leader.kernel.client_messages(b"route", [(0, SessionsEnded((session,)))], leader.clock())
    world.run(SOON_MS)
    assert is_alive(world, session)


def test_a_lock_delay_is_not_prolonged_by_a_backlog_of_expired_keys(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordlib.machine.maps.TIDY_KEYS_MAX", 1)
    application, _ = holder_on(follower_of(world), delay=0.1)
    leader = leader_of(world)
    other = leader.application
    waiting = other.start_operation(acquire_gen(other, "door", None))
    run(other, _MapBase(other, "cache")._update_gen(dict.fromkeys(range(1000)), {}, ttl=0.001))
    application.kill()
    assert world.run(TIMEOUT_MS, lambda: waiting.is_done)
    assert leader.machine.counters["keys_ending"] > 0


def test_a_lock_delay_still_applies_when_the_holder_has_exited(world: World) -> None:
    """The delay is still needed, because work that the holder started on other systems may be running."""
    application, _ = holder_on(follower_of(world), delay=3)
    other = leader_of(world).application
    waiting = other.start_operation(acquire_gen(other, "door", None))
    application.kill()
    assert not world.run(2900, lambda: waiting.is_done)
    assert world.run(2000, lambda: waiting.is_done)
    assert waiting.error is None
