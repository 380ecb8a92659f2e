"""
Tests of how simulated members form or join a cluster.

They also cover members whose data is out of date or belongs to another cluster.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from coordlib.api.maps.base import _MapBase
from coordlib.cbor import decode
from coordlib.errors import StartError
from coordlib.machine import commands
from coordlib.machine.consequences import Applied
from coordlib.machine.sessions import Sessions
from coordlib.node.actions import Actions
from coordlib.node.disk_log.disk_identity import OwnDisk
from coordlib.node.disk_log.peers import DiskPeers
from coordlib.node.membership import Membership
from coordlib.raft.messages import Entry, EntryKind
from coordlib.storage.base import DiskIdentity
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.processes import WALL_MS
from coordlib.testing.simulation.surroundings import NetworkProfile
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import Announce, Form, Profile, Refusal
from tests.support.harnesses.node import (
    NOW,
    TIMEOUT_MS,
    all_have_leader,
    follower_of,
    leader_of,
    lose_frames,
    make_kernel,
    running,
    start_all,
)


@pytest.fixture
def world() -> Iterator[World]:
    with World(1) as world:
        yield world


def formed(world: World) -> set[bytes]:
    """Return the ids of all formed clusters."""
    return {p.kernel.peers.disk.identity.cluster_uuid for p in world.up_members if p.kernel.is_formed}


def event_names(process: MemberProcess) -> list[str]:
    return [event.name for event in process.events]


@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_empty_members_form_one_cluster(count: int) -> None:
    with running(3, members=count) as world:
        assert len(formed(world)) == 1
        disks = {dict(p.kernel.membership.disks)[name] for p in world.up_members for name in world.members}
        assert len(disks) == count


@pytest.mark.parametrize("sender", ["n1", "n2", "n3"])
def test_a_member_whose_announcement_was_lost_is_asked_again(world: World, sender: str) -> None:
    lost: list[str] = []

    def is_lost(receiver: str, messages: list[Any]) -> bool:
        if any(isinstance(m, Announce) and m.cluster_uuid for m in messages) and receiver not in lost:
            lost.append(receiver)
            return True
        return False

    world.start_all()
    # The connection stays open when the frame is lost, so no reconnection triggers another announcement.
    lose_frames(world.member(sender), is_lost)
    assert world.run(TIMEOUT_MS, lambda: all_have_leader(world))
    assert sorted(lost) == [name for name in world.members if name != sender]
    world.run(3000)
    for process in world.up_members:
        assert all(peer.is_trusted for peer in process.kernel.peers.known.values())


def test_bootstrap_forms_no_cluster_without_a_quorum(world: World) -> None:
    world.start_member("n2", bootstrap=True)
    world.run(TIMEOUT_MS)
    assert formed(world) == set()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_crashes_during_formation_still_result_in_one_cluster(seed: int) -> None:
    with World(seed) as world:
        chance = world.choices.stream("test")
        world.start_all()
        for _ in range(4):
            victim = chance.choice(world.up_members)
            victim.crash_within(12)
            world.run(chance.randint(1, 60))
            if victim.is_up:
                victim.crash()
            world.run(chance.randint(1, 100))
            world.start_member(victim.name)
        assert world.run(TIMEOUT_MS, lambda: all_have_leader(world)), [
            p.kernel.log.problems() for p in world.up_members
        ]
        assert len(formed(world)) == 1
        assert world.fatal == []


@pytest.mark.parametrize("is_away", [False, True])
def test_a_restarted_member_follows_a_leader_whose_disk_was_recorded_after_formation(
    world: World, is_away: bool
) -> None:
    for name in ("n1", "n2"):
        world.start_member(name, bootstrap=True)
    assert world.run(TIMEOUT_MS, lambda: all_have_leader(world))
    if is_away:
        # n1 was away when the disk of n3 was recorded, so only n2 and n3 know the record.
        world.member("n1").kill()
    world.start_member("n3")
    if is_away:
        world.run(2000)
        world.start_member("n1")
    assert world.run(TIMEOUT_MS, lambda: all_have_leader(world))
    assert world.run(TIMEOUT_MS, lambda: all(b"" not in _disks(p) for p in world.up_members))
    third = world.member("n3")
    if third is not world.leader:
        leader = world.leader
        assert leader is not None and leader.raft is not None
        leader.raft.transfer_leadership("n3")
        leader.wake()
        assert world.run(TIMEOUT_MS, lambda: third.is_leader)
    assert third.raft is not None
    term = third.raft.term
    world.member("n1").crash()
    world.run(100)
    back = world.start_member("n1")
    assert world.run(3000, lambda: back.kernel.has_usable_leader), back.kernel.status(back.clock())["problems"]
    assert third.is_leader and third.raft.term == term
    assert back.kernel.status(back.clock())["problems"] == []
    assert world.fatal == []


def test_a_disk_that_was_recorded_after_formation_is_known_when_all_members_restart() -> None:
    with World(1, members=4) as world:
        for name in ("n1", "n2", "n3"):
            world.start_member(name, bootstrap=True)
        assert world.run(TIMEOUT_MS, lambda: all_have_leader(world))
        world.start_member("n4")
        assert world.run(TIMEOUT_MS, lambda: all_have_leader(world))
        assert world.run(TIMEOUT_MS, lambda: all(b"" not in _disks(p) for p in world.up_members))
        assert [p.name for p in world.up_members if p.kernel.peers.disk.identity.recorded] == ["n1", "n2", "n3", "n4"]
        for process in world.up_members:
            process.crash()
        # Member n4 joined late. The others must recognise its disk, because they now need its vote.
        for name in ("n1", "n2", "n4"):
            world.start_member(name)
        assert world.run(TIMEOUT_MS, lambda: all_have_leader(world))
        assert world.fatal == []


def _disks(process: MemberProcess) -> list[bytes]:
    return [disk_id for _, _, disk_id in process.machine.members()]


def test_a_refusal_stops_a_member_whose_disk_the_sender_has_not_accepted(world: World) -> None:
    start_all(world)
    kernel = make_kernel(3, identity=world.member("n1").kernel.peers.disk.identity)
    with pytest.raises(StartError, match="member 'n2' refused this node: its data_dir was wiped"):
        kernel.peer_messages("n2", [(0, Refusal("disk-differs", "its data_dir was wiped"))], NOW)


def test_a_stale_refusal_does_not_stop_a_member_that_has_the_right_disk(world: World) -> None:
    start_all(world)
    member = world.member("n2")
    # This refusal was meant for an earlier run of the member, whose data directory had been wiped.
    member.kernel.peer_messages("n1", [(0, Refusal("disk-differs", "its data_dir was wiped"))], member.clock())
    assert member.kernel.counters["stale_refusals"] == 1


def test_a_member_of_another_cluster_is_reported_and_does_not_join(world: World) -> None:
    start_all(world)
    with running(2) as other:
        other.member("n3").kill()
        stranger = other.disks["n3"]
    world.member("n3").kill()
    world.disks["n3"] = stranger
    lost = world.start_member("n3")
    world.run(3000)
    assert world.fatal == []
    assert [process.name for process in world.up_members if process.kernel.has_usable_leader] == ["n1", "n2"]
    for process, peer in ((world.member("n1"), "n3"), (lost, "n1")):
        assert "belongs to another cluster" in process.kernel.peers.known[peer].problem


def test_members_with_different_member_lists_form_no_cluster_and_report_why(world: World) -> None:
    for name in ("n1", "n2"):
        world.start_member(name)
    names = world.members
    world.members = {**names, "n4": "memory://n4"}
    world.start_member("n3")
    world.members = names
    world.run(TIMEOUT_MS)
    assert formed(world) == set()
    assert "members.differ" in event_names(world.member("n1"))
    assert "a different list of members" in world.member("n1").kernel.log.problems()[-1]


def test_a_joining_newcomer_is_not_reported_for_having_a_different_member_list(world: World) -> None:
    """
    A node that is waiting to join must not be reported as misconfigured.

    Such a node announces the cluster's original member list. After a backup has been restored, it is normal for that
    list to differ from the configured one.
    """
    world.start_member("n1")
    peers = world.member("n1").kernel.peers
    announce = peers.announcement("n2")._replace(members_digest=bytes(16), known_disks=(("n3", b"d" * 16),))
    assert not peers.store_announcement("n2", announce)
    assert "waiting to join" in peers.known["n2"].problem


def test_a_member_on_an_old_copy_of_its_disk_is_detected_and_catches_up(world: World) -> None:
    """
    A member that restarts from an old copy of its disk has lost entries that it once acknowledged.

    If the loss went unnoticed, the member could help to elect a leader that is missing committed entries.
    """
    start_all(world)
    world.run(500)
    # The member must be a follower, because the leader remembers what followers acknowledged.
    member = follower_of(world)
    name = member.name
    old = world.disks[name].clone()
    client = world.start_client("c1")
    assert world.run(5000, lambda: client.kernel.has_usable_leader)
    world.run(500)
    member.kill()
    world.disks[name] = old
    world.start_member(name)
    assert world.run(TIMEOUT_MS, lambda: all_have_leader(world))
    others = [process for process in world.up_members if process.name != name]
    assert any("disk.behind" in event_names(process) for process in others)
    leader = leader_of(world)
    assert world.run(
        5000,
        lambda: (
            world.member(name).machine.applied_index == leader.machine.applied_index
            and not any(p.kernel.peers.known[name].is_behind for p in others)
        ),
    )
    assert world.fatal == []


@pytest.mark.parametrize("count", [2, 3])
def test_a_reconnection_is_not_mistaken_for_data_loss(count: int) -> None:
    """A member reports its log position when it connects. An outdated report must not be taken for lost entries."""
    with running(5, members=count, network=NetworkProfile(late_chance=0.0)) as world:
        leader = leader_of(world)
        other, *rest = [process for process in world.up_members if process is not leader]
        for process in rest:
            process.crash()
        application = leader.application
        world.run(1500)
        pairs = [(leader.name, other.name), (other.name, leader.name)]
        world.hold_all(pairs)
        for number in range(3):  # give the leader the longer log, so that only it can win the next election
            application.start_operation(_MapBase(application, "m")._put_gen("k", number))
        world.run(50)
        for link in world.links():
            if link.dialer.process is leader and link.endpoint == world.members[other.name]:
                link.dialer.reset(link)
        world.run(3000)
        world.release_all(pairs)
        assert world.run(5000, lambda: all_have_leader(world))
        assert not any(event_names(process).count("disk.behind") for process in world.up_members)


def test_the_first_commands_of_a_new_cluster_have_the_correct_date(world: World) -> None:
    for name in world.members:
        world.start_member(name)
        world.application(name)
    dates: list[int] = []

    def opened(name: str, entry: Entry, applied: Applied) -> None:
        if entry.kind == EntryKind.COMMAND:
            elapsed_ms, _, _, _, operation = commands.unpack_entry(entry.data)
            if decode(operation)[0] == Sessions.open.number:
                dates.append(elapsed_ms)

    world.on_applied = opened
    # Three members apply the opening of three sessions.
    assert world.run(TIMEOUT_MS, lambda: len(dates) >= 9)
    assert all(abs(date - WALL_MS) < 60_000 for date in dates), dates


@pytest.mark.parametrize("is_same_run", [True, False])
def test_only_a_restarted_member_is_suspected_of_losing_acknowledged_entries(is_same_run: bool) -> None:
    """A running member cannot lose entries. If it reports a shorter log, that report is just out of date."""
    out = Actions(0)
    identity = DiskIdentity(1, "n1", b"1" * 16, "shop", b"c" * 16, ())
    peers = DiskPeers(Membership("n1", dict.fromkeys(("n1", "n2"), "")), OwnDisk(identity, out), out)
    other = peers.known["n2"]
    other.acknowledged, other.acknowledged_by = (2, 86), 7
    other.incarnation = 7 if is_same_run else 8
    peers.detect_lost_entries("n2", peers.announcement("n2")._replace(last_term=0, last_index=0))
    assert other.is_behind is not is_same_run


def test_no_member_is_invited_before_the_cluster_id_is_on_disk() -> None:
    kernel = make_kernel(3, now=0, wants_bootstrap=True)
    theirs = Actions(0)
    backer = DiskIdentity(1, "n2", b"2" * 16, "shop", b"", (), "n1")
    other = DiskPeers(Membership("n2", kernel.membership.configured), OwnDisk(backer, theirs), theirs)
    kernel.peer_up("n2", 1, 0)
    kernel.peer_incarnation("n2", 1)
    kernel.tick(0)
    announce = (0, other.announcement("n1"))
    kernel.peer_messages("n2", [announce], 10)
    consequences = kernel.collect(10)
    assert consequences is not None
    consequences.sends, consequences.identity = {}, None
    kernel.tick(2000)
    kernel.peer_messages("n2", [announce, announce], 2000)
    consequences = kernel.collect(2000)
    assert consequences is not None and consequences.identity is not None and consequences.identity.cluster_uuid
    sent = [message for messages in consequences.sends.values() for _, message in messages]
    assert not any(isinstance(message, Form) or getattr(message, "cluster_uuid", b"") for message in sent), sent
    identity, consequences.identity, consequences.sends = consequences.identity, None, {}
    kernel.identity_stored(identity, 2000)
    consequences = kernel.collect(2000)
    assert consequences is not None
    assert [type(message) for _, message in consequences.sends["n2"]][:3] == [Form, Profile, Announce]
