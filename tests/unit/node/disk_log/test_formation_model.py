"""
Check that members form exactly one cluster, even if messages are lost or delayed.

These tests run `Formation` on its own, without the rest of a node. Messages stay in transit for a random time, and disk
writes are atomic.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Any

import pytest

from coordlib.node.actions import Actions
from coordlib.node.disk_log.disk_identity import OwnDisk
from coordlib.node.disk_log.formation import Formation
from coordlib.node.disk_log.peers import DiskPeers
from coordlib.node.membership import Membership
from coordlib.storage.base import FORMAT_VERSION, DiskIdentity
from coordlib.wire.messages import Announce, Form

SCHEDULES = 80
STEPS = 150


class Founder:
    """A member that tries to form a cluster."""

    def __init__(self, names: Iterable[str], identity: DiskIdentity, rng: random.Random, *, bootstrap: bool) -> None:
        self.out = Actions(0)
        self.disk = OwnDisk(identity, self.out)
        self.peers = DiskPeers(Membership(identity.node_id, dict.fromkeys(names, "")), self.disk, self.out)
        self.known = self.peers.known
        self.formation = Formation(self.peers, self.out, rng.randbytes, wants_bootstrap=bootstrap)
        self.announcement = self.peers.announcement
        if identity.cluster_uuid:
            self.peers.enter_cluster()

    def receive(self, name: str, message: Announce | Form) -> None:
        self.formation.receive(name, message, 0)


class Founders:
    """Members that try to form a cluster, and the messages between them."""

    def __init__(self, rng: random.Random, count: int) -> None:
        self.rng = rng
        self.names = [f"n{number}" for number in range(1, count + 1)]
        self.disks = {
            name: DiskIdentity(FORMAT_VERSION, name, name.encode() * 8, "shop", b"", ()) for name in self.names
        }
        self.runs = dict.fromkeys(self.names, 0)
        self.running: dict[str, Founder] = {}
        self.in_transit: list[tuple[str, int, str, int, Announce | Form]] = []
        self.clusters: set[bytes] = set()
        self.can_crash = True  # whether a member may lose power just before or after a write

    def start(self, name: str, *, bootstrap: bool) -> None:
        self.runs[name] += 1
        self.running[name] = Founder(self.names, self.disks[name], self.rng, bootstrap=bootstrap)
        self.write(name)

    def stop(self, name: str) -> None:
        self.running.pop(name, None)
        for founder in self.running.values():
            founder.known[name].is_up = False

    def advance(self, name: str, *, has_waited: bool = False) -> None:
        """Let a member take its next step towards forming a cluster. It may crash before or after saving that step."""
        self.running[name].formation.try_to_form(has_waited=has_waited)
        self.write(name)

    def write(self, name: str) -> None:
        founder = self.running[name]
        identity, founder.out.identity = founder.out.identity, None
        if identity is None:
            return None
        dies_at = self.rng.randrange(40) if self.can_crash else -1
        if dies_at == 0:
            return self.stop(name)
        assert not self.disks[name].cluster_uuid
        self.disks[name] = identity
        if identity.cluster_uuid:
            self.clusters.add(identity.cluster_uuid)
        if dies_at == 1:
            return self.stop(name)
        if identity.cluster_uuid:
            founder.peers.enter_cluster()
            self.answer(name, founder.known)
        return self.announce(name, self.names)

    def answer(self, name: str, askers: Iterable[str]) -> None:
        """Make the member `name` reply to the announcements that it has received from `askers`."""
        founder = self.running[name]
        for asker in askers:
            if founder.known[asker].announce is not None:
                answer = founder.peers.decide_trust(asker)
                if answer is not None:
                    self.send(name, asker, answer)

    def announce(self, name: str, receivers: Iterable[str]) -> None:
        for receiver in receivers:
            if receiver != name:
                self.send(name, receiver, self.running[name].announcement(receiver))

    def send(self, name: str, receiver: str, message: Any) -> None:
        self.in_transit.append((name, self.runs[name], receiver, self.runs[receiver], message))

    def deliver(self, place: int) -> None:
        sender, sender_run, receiver, receiver_run, message = self.in_transit.pop(place)
        if receiver not in self.running or receiver_run != self.runs[receiver]:
            return
        founder = self.running[receiver]
        peer = founder.known[sender]
        peer.is_up = sender in self.running
        if sender_run < peer.incarnation:
            return  # the links drop messages of earlier runs
        if sender_run > peer.incarnation:
            peer.incarnation, peer.announce = sender_run, None
        if founder.peers.is_formed:
            if isinstance(message, Announce):
                founder.peers.store_announcement(sender, message)
                self.answer(receiver, (sender,))
            return
        founder.receive(sender, message)
        self.write(receiver)

    def deliver_all(self) -> None:
        while self.in_transit:
            self.deliver(0)


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3, 4, 5])
@pytest.mark.parametrize("bootstrap_share", [0.0, 0.5, 1.0])
def test_exactly_one_cluster_forms_despite_lost_and_reordered_messages_and_restarts(
    count: int, bootstrap_share: float
) -> None:
    formed_early = 0
    for seed in range(SCHEDULES):
        rng = random.Random(f"{count} {bootstrap_share} {seed}")
        founders = Founders(rng, count)
        for _ in range(STEPS):
            name = rng.choice(founders.names)
            if name not in founders.running:
                founders.start(name, bootstrap=rng.random() < bootstrap_share)
            elif rng.random() < 0.03:
                founders.stop(name)
            elif rng.random() < 0.2:
                founders.advance(name, has_waited=True)
            elif rng.random() < 0.2:
                founders.announce(name, [rng.choice(founders.names)])
            elif founders.in_transit:
                place = rng.randrange(len(founders.in_transit))
                if rng.random() < 0.8:
                    founders.deliver(place)
                else:
                    del founders.in_transit[place]
            assert len(founders.clusters) <= 1, f"schedule {seed}: two clusters"
        formed_early += len(founders.clusters)
        founders.can_crash = False
        for name in founders.names:
            if name not in founders.running:
                founders.start(name, bootstrap=False)
        for _ in range(12):
            for name in founders.names:
                founders.announce(name, founders.names)
            founders.deliver_all()
            if all(identity.cluster_uuid for identity in founders.disks.values()):
                break  # these disks are not written again
        assert len({identity.cluster_uuid for identity in founders.disks.values()}) == 1, f"schedule {seed}"
        assert founders.clusters == {founders.disks["n1"].cluster_uuid}, f"schedule {seed}"
    assert formed_early or bootstrap_share == 0.0


def settle(founders: Founders) -> None:
    """Start all members, and let them exchange several rounds of announcements."""
    for _ in range(4):
        for name in founders.names:
            if name not in founders.running:
                founders.start(name, bootstrap=False)
            founders.announce(name, founders.names)
        founders.deliver_all()


def with_missing_candidate(candidate: str) -> Founders:
    """
    Return three members whose attempt to form a cluster has stalled because `candidate` is down.

    The candidate proposed forming the cluster, and one other member agreed. The candidate was stopped before that reply
    arrived.
    """
    founders = Founders(random.Random(1), 3)
    founders.can_crash = False
    other = "n2" if candidate == "n1" else "n1"
    for name in (other, candidate):
        founders.start(name, bootstrap=name == candidate)
    founders.announce(other, [candidate])
    founders.deliver_all()
    founders.advance(candidate, has_waited=True)
    assert founders.disks[candidate].backs == candidate
    while founders.disks[other].backs != candidate:
        founders.deliver(0)
    founders.stop(candidate)
    founders.in_transit.clear()
    return founders


@pytest.mark.parametrize("candidate", ["n1", "n2"])
def test_members_wait_for_a_missing_candidate_that_has_a_backer_and_report_its_name(candidate: str) -> None:
    founders = with_missing_candidate(candidate)
    other = "n2" if candidate == "n1" else "n1"
    (line,) = founders.running[other].formation.awaited()
    words = (
        f"member {candidate!r} cannot be reached from here. "
        f"It may have formed the cluster, backed by {other!r}: start it"
    )
    assert line.startswith(words)
    founders.stop(other)
    for name in (other, "n3"):
        founders.start(name, bootstrap=True)
    for name in (other, "n3"):
        founders.announce(name, founders.names)
    founders.deliver_all()
    for name in (other, "n3", other, "n3"):
        founders.advance(name, has_waited=True)
        founders.deliver_all()
    assert not founders.clusters
    assert [founders.running[name].formation.awaited() for name in (other, "n3")] == [[line], [line]]
    assert line in founders.running["n3"].formation.problems()


@pytest.mark.parametrize("candidate", ["n1", "n2"])
def test_a_cluster_forms_if_a_backed_candidate_returns_with_an_empty_disk(candidate: str) -> None:
    founders = with_missing_candidate(candidate)
    founders.disks[candidate] = founders.disks[candidate]._replace(disk_id=b"new", backs="")
    settle(founders)
    assert len(founders.clusters) == 1
    assert {identity.cluster_uuid for identity in founders.disks.values()} == founders.clusters


def test_a_disconnected_member_does_not_count_as_empty() -> None:
    """A member that last reported an empty disk may have joined a cluster while it was disconnected.

    Trusting the old report could lead to a second cluster being formed.
    """
    founders = Founders(random.Random(1), 3)
    founders.can_crash = False
    for name in founders.names:
        founders.start(name, bootstrap=name == "n2")
    founders.announce("n3", ["n1"])
    founders.deliver_all()
    founders.announce("n3", ["n2"])
    founders.deliver_all()
    founders.advance("n2", has_waited=True)
    while founders.in_transit:
        if "n1" in (founders.in_transit[0][0], founders.in_transit[0][2]):
            del founders.in_transit[0]  # n1 is cut off
        else:
            founders.deliver(0)
    assert founders.disks["n1"].cluster_uuid == b""
    assert founders.disks["n2"].cluster_uuid == founders.disks["n3"].cluster_uuid != b""
    founders.stop("n2")
    founders.stop("n3")
    founders.disks["n2"] = DiskIdentity(FORMAT_VERSION, "n2", b"new", "shop", b"", ())
    founders.start("n2", bootstrap=False)
    for _ in range(3):
        founders.announce("n1", ["n2"])
        founders.announce("n2", ["n1"])
        founders.deliver_all()
    assert len(founders.clusters) == 1
    assert founders.running["n1"].formation.problems() == ["member 'n3' is away, or cannot be reached from here"]


def test_only_a_member_that_may_have_formed_the_cluster_is_awaited() -> None:
    founders = Founders(random.Random(1), 4)
    for name in founders.names:
        founders.start(name, bootstrap=False)
    n3 = founders.running["n3"]
    empty = founders.running["n2"].announcement("n3")
    n3.receive("n2", empty._replace(backs="n1"))
    n3.receive("n4", empty._replace(backs="n2"))
    n3.known["n4"].is_up = True
    (line,) = n3.formation.awaited()
    assert line.startswith("member 'n1' cannot be reached from here. It may have formed the cluster, backed by 'n4'")
    n3.receive("n1", empty._replace(cluster_uuid=b"u" * 16))
    assert n3.formation.awaited() == []


def test_a_wiped_candidate_does_not_bootstrap_with_its_former_backers() -> None:
    """
    Members n1 and n2 must wait for n3, which is down, or they risk forming a second cluster.

    Earlier, n1 agreed to let n2 form the cluster. Since n2 has lost its disk, neither can tell whether n2 has already
    formed one with n3.
    """
    founders = with_missing_candidate("n2")
    founders.stop("n1")
    founders.disks["n2"] = founders.disks["n2"]._replace(disk_id=b"new", backs="")
    founders.start("n2", bootstrap=False)
    founders.start("n1", bootstrap=True)
    for _ in range(3):
        for name in ("n1", "n2"):
            founders.announce(name, founders.names)
        founders.deliver_all()
        for name in ("n1", "n2"):
            founders.advance(name, has_waited=True)
    assert not founders.clusters


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(150))
def test_a_cluster_still_forms_after_a_disk_is_wiped_or_a_member_is_removed_during_formation(seed: int) -> None:
    rng = random.Random(f"lost {seed}")
    founders = Founders(rng, rng.choice((3, 4, 5)))
    for _ in range(40):
        name = rng.choice(founders.names)
        if name not in founders.running:
            founders.start(name, bootstrap=rng.random() < 0.5)
        elif rng.random() < 0.05:
            founders.stop(name)
        elif rng.random() < 0.3:
            founders.advance(name, has_waited=True)
        elif founders.in_transit and rng.random() < 0.7:
            founders.deliver(rng.randrange(len(founders.in_transit)))
        else:
            founders.announce(name, founders.names)
        if founders.clusters:
            return
    gone = rng.choice(founders.names)
    for name in list(founders.running):
        founders.stop(name)
    founders.in_transit.clear()
    if seed % 2:
        founders.names.remove(gone)
        del founders.disks[gone]
    else:
        founders.disks[gone] = founders.disks[gone]._replace(disk_id=b"new", backs="")
    founders.can_crash = False
    settle(founders)
    assert len(founders.clusters) == 1
    assert {identity.cluster_uuid for identity in founders.disks.values()} == founders.clusters


def test_a_late_announcement_from_before_a_candidacy_does_not_release_its_backer() -> None:
    founders = Founders(random.Random(1), 3)
    for name in founders.names:
        founders.start(name, bootstrap=name != "n2")
    early = {name: founders.running[name].announcement("n2") for name in ("n1", "n3")}
    n2 = founders.running["n2"]
    for peer in n2.known.values():
        peer.is_up = True
    n2.receive("n3", early["n3"]._replace(backs="n3"))
    founders.advance("n2")
    n2.receive("n3", early["n3"])
    n2.receive("n1", early["n1"]._replace(backs="n1"))
    founders.advance("n2")
    assert founders.disks["n2"].backs == "n3"
    n2.receive("n3", early["n3"]._replace(backs="n1"))
    founders.advance("n2")
    assert founders.disks["n2"].backs == "n1"


def test_a_backed_candidate_that_is_no_longer_in_the_member_list_is_not_awaited() -> None:
    identity = DiskIdentity(FORMAT_VERSION, "n1", b"1" * 16, "shop", b"", (), "n9")
    founder = Founder(("n1",), identity, random.Random(1), bootstrap=False)
    assert founder.out.identity is not None and founder.out.identity.cluster_uuid
