"""Tests of a three-member cluster and its clients, using real sockets and files."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import pytest

import coordlib
from coordlib.api.base import ask_gen
from coordlib.config.model import Tuning
from coordlib.machine.members import MemberRegistry
from coordlib.wire.messages import RequestKind
from tests.support.clusters import OTHER_SECRET, SECRET, ThreeMembers, assert_start_fails
from tests.support.programs import until


def test_reads_see_all_earlier_writes_of_every_node(three_members: ThreeMembers) -> None:
    with three_members.connect(name="visitor") as client:
        clusters = {**three_members.nodes, "client": client}
        for writer, cluster in clusters.items():
            cluster.map("m")["writer"] = writer
            assert [other.map("m")["writer"] for other in clusters.values()] == [writer] * 4
        with client.lock("a") as grant:
            assert three_members.nodes["n1"].lock("a").info() == ("visitor", grant.token, 0, "holding")
            assert three_members.nodes["n2"].lock("a").acquire(timeout=0) is None


@pytest.mark.slow
def test_the_cluster_survives_requests_to_add_invalid_members(three_members: ThreeMembers) -> None:
    # Encode the requests directly, because the public API would reject most of them.
    node = three_members.nodes["n1"]._node

    def add(*members: tuple[str, str]) -> None:
        request = MemberRegistry.request.encode(
            add=[(*member, True) for member in members], remove=[], replace=[], promote=[]
        )
        node.run(ask_gen(node, RequestKind.COMMAND, request))

    with pytest.raises(coordlib.UsageError, match="63 characters"):
        add(("x" * 256, "tcp://127.0.0.1:1"))
    endpoints = ["\0", "tcp://\0:1", "ipc://\0", "ipc:///" + "x" * 240, "tcp://\U0010ffff:0", "memory://x"]
    add(*[(f"\0\n\U0010ffff{number}", endpoint) for number, endpoint in enumerate(endpoints)])
    names = list(three_members.nodes)
    three_members.close()
    three_members.restart(names)
    with three_members.connect() as client:
        client.map("m")["k"] = 1
        assert [each.map("m")["k"] for each in three_members.nodes.values()] == [1, 1, 1]


@pytest.mark.slow
def test_a_closing_leader_hands_over_leadership_and_releases_its_locks(three_members: ThreeMembers) -> None:
    leader = three_members.leader
    rest = [node for name, node in three_members.nodes.items() if name != leader]
    with three_members.connect() as client:
        client.map("m")["k"] = 1
        three_members.nodes[leader].lock("a").acquire()
        three_members.nodes.pop(leader).close()
        rest[0].map("m")["k"] = 2
        with client.lock("a", timeout=1):
            assert client.map("m")["k"] == 2
    assert rest[0].stats()["leader"] != leader


@pytest.mark.slow
def test_the_whole_cluster_restarts_from_its_disks(three_members: ThreeMembers) -> None:
    three_members.nodes["n1"].map("m")["k"] = "kept"
    with three_members.nodes["n2"].lock("a") as grant:
        token = grant.token
    names = list(three_members.nodes)
    with three_members.connect() as client:
        uuids = {node._node.cluster_uuid for node in (*three_members.nodes.values(), client)}
    three_members.close()
    three_members.restart(names)
    assert {node._node.cluster_uuid for node in three_members.nodes.values()} == uuids
    assert len(uuids) == 1
    assert three_members.nodes["n3"].map("m")["k"] == "kept"
    with three_members.nodes["n1"].lock("a") as grant:
        assert grant.token > token


@pytest.mark.slow
def test_a_follower_that_is_far_behind_catches_up_from_a_snapshot(
    start_three_members: Callable[..., ThreeMembers],
) -> None:
    three_members = start_three_members(tuning=Tuning(snapshot_entries=40, entries_retained=5, chunk_size_bytes=5000))
    stopped = next(name for name in three_members.nodes if name != three_members.leader)
    three_members.nodes.pop(stopped).close()
    writer = next(iter(three_members.nodes.values()))
    expected = {}
    for i in range(100):
        expected[i] = "x" * 500
        writer.map("m")[i] = expected[i]
    assert three_members.nodes[three_members.leader].stats()["first_index"] > 50
    three_members.restart([stopped])
    restarted = three_members.nodes[stopped]
    # Ask the member itself, because other members may answer the reads of its application.
    committed = three_members.nodes[three_members.leader].stats()["commit_index"]
    until(lambda: restarted.stats().get("applied_index", 0) >= committed)
    until(lambda: restarted.map("m", consistency="sequential").get(99) == expected[99])
    assert restarted.map("m").snapshot() == expected
    assert restarted.stats()["snapshot_index"] > 0


@pytest.mark.slow
def test_a_client_keeps_its_lock_through_a_change_of_leader(three_members: ThreeMembers) -> None:
    with three_members.connect() as client:
        client.map("m")["k"] = 0
        with client.lock("a") as grant:
            three_members.nodes.pop(three_members.leader).close()
            for i in range(1, 20):
                client.map("m").put("k", i, guard=grant)
            grant.ensure_held()
        assert client.map("m")["k"] == 19


@pytest.mark.slow
def test_a_client_needs_the_address_of_only_one_member(three_members: ThreeMembers) -> None:
    for endpoint in three_members.members.values():
        with coordlib.connect(endpoint, cluster="three_members", secret=SECRET) as client:
            client.map("m")["k"] = endpoint


@pytest.mark.slow
def test_a_wrong_secret_is_reported_on_both_sides(
    three_members: ThreeMembers, caplog: pytest.LogCaptureFixture
) -> None:
    stopped = next(name for name in three_members.nodes if name != three_members.leader)
    three_members.nodes.pop(stopped).close()
    misconfigured = three_members.make(stopped, secret=OTHER_SECRET, start_timeout=2.0)
    with caplog.at_level(logging.WARNING, "coordlib"):
        assert_start_fails(misconfigured, "COORDLIB_SECRET")
    texts = [record.getMessage() for record in caplog.records if "secret" in record.getMessage()]
    assert any(text.startswith(name) for text in texts for name in three_members.nodes), texts
    assert len(texts) < 12, "the same warning was logged too often"
    node = next(iter(three_members.nodes.values()))
    node.map("m")["k"] = 1
    assert any(key.startswith("refused") for key in node.stats()["wire"])
    assert_start_fails(three_members.connect(secret=OTHER_SECRET, start_timeout=0.2), "COORDLIB_SECRET")


def test_a_request_without_a_quorum_ends_at_its_deadline(start_three_members: Callable[..., ThreeMembers]) -> None:
    # With this short election timeout, every read lease expires before the first request times out.
    three_members = start_three_members(request_timeout=1.0, election_timeout=(0.3, 0.6))
    last = next(name for name in three_members.nodes if name != three_members.leader)
    node = three_members.nodes[last]
    for name in list(three_members.nodes):
        if name != last:
            three_members.nodes.pop(name).close()
    with pytest.raises((coordlib.NoQuorum, coordlib.CommitTimeout)):
        node.map("m")["k"] = 1
    with pytest.raises(coordlib.NoQuorum):
        node.map("m").get("k")


@pytest.mark.slow
def test_members_and_clients_report_why_there_is_no_leader(
    three_members: ThreeMembers, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordlib.node.loop.NO_QUORUM_MS", 1000)
    last, *others = three_members.nodes
    with three_members.connect(name="visitor") as client, caplog.at_level(logging.WARNING, "coordlib"):
        clusters = {last: three_members.nodes[last], "visitor": client}
        assert [cluster.stats()["problems"] for cluster in clusters.values()] == [[], []]
        for name in others:
            three_members.nodes.pop(name).close(timeout=1)

        def logged() -> dict[str, str]:
            records = [r for r in caplog.records if getattr(r, "event", "") == "node.no-quorum"]
            return {getattr(record, "node", ""): record.getMessage() for record in records}

        until(lambda: logged().keys() >= clusters.keys())
        for name, cluster in clusters.items():
            assert all(text in logged()[name] for text in cluster.stats()["problems"])
        for name in others:
            assert f"member {name!r} at {three_members.members[name]} does not answer" in logged()[last]
        assert f"connected to {last}, but" in logged()["visitor"]


def test_stats_have_stable_keys(three_members: ThreeMembers) -> None:
    leader = three_members.leader

    def leader_stats() -> dict[str, Any]:
        return three_members.nodes[leader].stats()

    stats = leader_stats()
    assert stats["role"] == "leader"
    assert {"term", "commit_index", "applied_index", "sessions", "members", "counters", "wire"} <= set(stats)
    assert set(stats["members"]) == set(three_members.members)
    until(lambda: all("lag" in entry for entry in leader_stats()["members"].values()))
