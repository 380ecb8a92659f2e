"""Tests of how a member evaluates its peers' announcements and member lists.

`test_formation.py` covers whole clusters.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import pytest

from coordlib.errors import MemberRemoved, StartError
from coordlib.machine.members import MemberRecord
from coordlib.node.actions import Actions, Redirect
from coordlib.node.disk_log.disk_identity import OwnDisk
from coordlib.node.disk_log.endpoint_search import SEARCH_SECONDS, EndpointSearch
from coordlib.node.disk_log.peers import DiskPeers
from coordlib.node.membership import Membership
from coordlib.storage.base import DiskIdentity
from coordlib.wire.messages import Announce, Form, MemberList, Refusal

OURS, OTHER = b"our cluster", b"other cluster"
FOUNDERS = (("a", b"A"), ("b", b"B"), ("c", b""))
A, B, C = (MemberRecord(name, "", disk) for name, disk in FOUNDERS)
LIST = MemberList(OURS, FOUNDERS, 5, (A, B, C), (("a", "at a"), ("b", "at b"), ("c", "at c")))


def member(*records: MemberRecord, identity: DiskIdentity | None = None, names: str = "abc") -> DiskPeers:
    """Return the `DiskPeers` with which member "a" tracks the others. `records` overrides the initial membership."""
    out, identity = Actions(0), identity or DiskIdentity(1, "a", b"A", "shop", OURS, FOUNDERS)
    peers = DiskPeers(Membership("a", {name: f"at {name}" for name in names}), OwnDisk(identity, out), out)
    if identity.cluster_uuid:
        peers.enter_cluster()
    if records:
        peers.membership.learn(5, records)
        peers.match_member_list()
    return peers


def announcement(disk: bytes, cluster: bytes = OURS, mine: bytes = b"A") -> Announce:
    """
    Build a peer's announcement to member "a".

    `disk` is the peer's own disk id, and `mine` is the disk id that the peer has on record for "a".
    """
    return Announce(cluster, disk, b"digest", False, 0, 0, (("a", mine),), 0, 0, False, "")


@pytest.mark.parametrize(
    ("records", "announce", "answer", "is_trusted", "knows_this_disk"),
    [
        ((), announcement(b"B"), type(None), True, True),
        ((), announcement(b"wiped"), Refusal, False, True),
        ((), announcement(b"B", OTHER), type(None), False, False),
        ((), announcement(b"B", b"", b"old"), Form, False, False),
        ((A, B), announcement(b"B", b""), MemberList, False, False),
        ((A, B), announcement(b"B", OURS, b"old"), type(None), True, False),  # the peer has missed a disk replacement
    ],
)
def test_a_peer_is_trusted_with_the_right_cluster_and_disk(
    records: tuple[MemberRecord, ...], announce: Announce, answer: type, is_trusted: bool, knows_this_disk: bool
) -> None:
    peers = member(*records)
    assert not peers.knows_this_disk("b")
    assert peers.store_announcement("b", announce), "the lists of members may differ once there is a cluster"
    assert type(peers.decide_trust("b")) is answer
    assert (peers.known["b"].is_trusted, peers.knows_this_disk("b")) == (is_trusted, knows_this_disk)


def test_a_member_stops_if_its_cluster_knows_it_by_another_disk() -> None:
    peers = member()
    peers.store_announcement("b", announcement(b"B", OURS, b"old"))
    with pytest.raises(StartError, match="wiped, copied or swapped"):
        peers.decide_trust("b")


@pytest.mark.parametrize(("disk", "since", "is_removed"), [(b"", 0, False), (b"", 4, True), (b"new", 0, True)])
def test_only_a_founder_stays_a_member_if_its_record_has_no_disk(disk: bytes, since: int, is_removed: bool) -> None:
    with pytest.raises(MemberRemoved) if is_removed else nullcontext():
        member(MemberRecord("a", "", disk, since), B).check_membership()


def test_an_offered_disk_is_accepted_only_for_a_member_without_a_recorded_disk() -> None:
    peers = member()
    assert not peers.accept_offered_disk("b", announcement(b"new")) and not peers.accept_offered_disk(
        "c", announcement(b"C", OTHER)
    )
    assert peers.unrecorded_disks() == []
    assert [peers.accept_offered_disk("c", announcement(b"C")) for _ in range(2)] == [True, False]
    assert peers.unrecorded_disks() == [("c", b"C")]
    news = [("b", b""), ("c", b"C"), ("stranger", b"S")]
    assert [peers.membership.learn_disks(news) for _ in range(2)] == [True, False]
    assert (peers.unrecorded_disks(), peers.membership.disks) == ([], {"a": b"A", "b": b"B", "c": b"C"})


def test_a_disk_that_has_been_in_the_cluster_is_not_accepted_for_a_new_member() -> None:
    peers = member(A, B, MemberRecord("c", "at c", b"", since=4, role=""))
    assert not peers.accept_offered_disk("c", announcement(b"C"))
    assert peers.accept_offered_disk("c", announcement(b"new", b""))


@pytest.mark.parametrize(
    ("change", "version", "is_answered"),
    [({"version": 6}, 6, False), ({"version": 4}, 5, True), ({"version": 6, "cluster_uuid": OTHER}, 5, False)],
)
def test_the_newest_member_list_of_this_cluster_wins(change: dict[str, Any], version: int, is_answered: bool) -> None:
    peers = member(A, B, C)
    assert (peers.merge_member_list(LIST._replace(**change)), peers.membership.version) == (is_answered, version)


def test_a_newcomer_stays_with_the_first_cluster_that_it_learns_of() -> None:
    peers = member(identity=DiskIdentity(1, "a", b"A", "shop", b"", ()))
    assert peers.store_announcement("b", announcement(b"B")), "a newcomer's member list may differ from the cluster's"
    peers.store_announcement("b", announcement(b"B", b""))
    assert not peers.knows_this_disk("b")
    for cluster, version in ((b"", 9), (OURS, 5), (OTHER, 9), (OURS, 4)):
        assert not peers.merge_member_list(LIST._replace(cluster_uuid=cluster, version=version))
    assert (peers.membership.cluster_uuid, peers.membership.version) == (OURS, 5)


def test_a_member_that_is_persisting_its_cluster_id_ignores_another_cluster() -> None:
    peers = member(identity=DiskIdentity(1, "a", b"A", "shop", b"", ()))
    peers.disk.change(cluster_uuid=OURS)
    peers.merge_member_list(LIST._replace(cluster_uuid=OTHER))
    assert peers.membership.cluster_uuid == b""


def test_an_endpoint_learned_from_a_peer_is_written_once_and_survives_a_restart() -> None:
    peers = member(names="ab")
    peers.merge_member_list(LIST._replace(version=0))
    peers.membership.learn_endpoints([("c", "elsewhere")])
    peers.save_members()
    identity = peers.disk.identity
    peers.save_members()
    assert peers.disk.identity is identity
    assert member(identity=identity, names="ab").known["c"].endpoint == "at c"


@pytest.mark.parametrize("is_up", [False, True])
def test_a_members_other_endpoint_is_tried_only_while_it_stays_unreachable(is_up: bool) -> None:
    peers = member(A, B._replace(endpoint="moved", since=4), C)
    peers.known["b"].is_up = is_up
    peers._out.links.clear()
    endpoints = EndpointSearch(peers, peers._out)
    for _ in range(SEARCH_SECONDS + 1):
        assert peers._out.links == {}
        endpoints.search()
        peers.match_member_list()
    assert peers._out.links == ({} if is_up else {"b": Redirect("moved", is_new_member=False)})


@pytest.mark.parametrize(("reached_incarnation", "endpoint"), [(6, "behind a proxy"), (7, "at b")])
def test_a_members_own_endpoint_is_tried_only_if_it_has_not_answered_since_its_start(
    reached_incarnation: int, endpoint: str
) -> None:
    peers = member()
    peers.known["b"].incarnation, peers.known["b"].reached_incarnation = 7, reached_incarnation
    endpoints = EndpointSearch(peers, peers._out)
    endpoints.note_reported_endpoints("b", LIST._replace(endpoints=(("b", "behind a proxy"),)))
    for _ in range(SEARCH_SECONDS):
        endpoints.search()
    assert (peers.membership.dialed["b"], peers.membership.endpoints["b"]) == (endpoint, "at b")


def test_a_member_still_counts_as_new_if_its_endpoint_changes_before_the_links_are_updated() -> None:
    peers = member(A, B._replace(endpoint="moved", since=4))
    peers.membership.dial("b", "moved")
    peers.match_member_list()
    assert peers._out.links["b"] == Redirect("moved", is_new_member=True)


@pytest.mark.parametrize("cluster", [b"", OURS])
def test_a_founders_decision_is_announced_only_when_it_is_durable(cluster: bytes) -> None:
    """
    A member must save its choice of who forms the cluster before announcing it, like a vote in Raft.

    Once the cluster has formed, announcements no longer wait for the disk.
    """
    peers = member(identity=DiskIdentity(1, "a", b"A", "shop", cluster, FOUNDERS))
    peers.known["b"].is_up = True
    peers.disk.change(backs="b")
    peers.announce_to_all()
    assert peers._out.sends == ({"b": [(0, peers.announcement("b"))]} if cluster else {})
