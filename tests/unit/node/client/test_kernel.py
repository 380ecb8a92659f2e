"""Tests of how a client uses the members of a simulated cluster, including when it can reach only some of them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import pytest

import coordlib
from coordlib import cbor
from coordlib.api.maps.base import _MapBase
from coordlib.config.model import Timing, Tuning
from coordlib.errors import NoQuorum
from coordlib.node.client.kernel import DETOUR_MS, ClientKernel
from coordlib.node.client.session import RESEND_MS
from coordlib.operations.request import Request
from coordlib.testing import Simulation
from coordlib.testing.simulation.partial_nodes import ImpatientNode
from coordlib.testing.simulation.world import World
from coordlib.wire.messages import ClientInfo, LeaderInfo, LocalReply, LogLine, Refusal, RequestKind
from coordlib.wire.transport import RouteEnded
from tests.simulation.locks import acquire_gen
from tests.support.harnesses.node import NOW, all_have_leader, leader_of, make_kernel, run, running, separate
from tests.support.replicas import new_replica

SESSION_TTL = 2.0


class PartlyReachableCluster:
    """A simulated cluster that has elected a leader, and whose clients can reach only selected members."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.world = world = sim.world
        sim.run_until(lambda: all_have_leader(world), seconds=15)
        assert world.leader is not None
        self.leader = world.leader.name
        self.followers = [name for name in world.members if name != self.leader]

    def start_client_reaching(self, client: str, *names: str) -> None:
        separate(self.world, client, *(name for name in self.world.members if name not in names))
        self.world.start_client(client, [self.world.members[name] for name in names])


def count(cluster: coordlib.Cluster, seen: list[int], seconds: int) -> None:
    """
    Run a simple workload under a lock, and check that the lock is never lost.

    Once a second, write a key, read it back and increment a counter. Append each counter value to `seen`.
    """
    numbers, hits = cluster.map("numbers"), cluster.counter("hits")
    with cluster.lock("door", timeout=60) as grant:
        for number in range(seconds):
            numbers.put("last", number, guard=grant)
            assert numbers["last"] == number
            seen.append(hits.add(1))
            time.sleep(1)
        grant.ensure_held()


def test_a_client_that_reaches_only_a_follower_can_do_everything() -> None:
    with Simulation(1, session_ttl=SESSION_TTL) as sim:
        members = PartlyReachableCluster(sim)
        seen: list[int] = []
        for client, name in zip(("c1", "c2"), members.followers, strict=True):
            members.start_client_reaching(client, name)
            sim.start(client, count, seen, 6)
        sim.run_until(lambda: all(a.is_done for a in sim.applications.values()), seconds=14)
        assert seen == list(range(1, 13))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_session_that_is_relayed_by_a_follower_survives_a_leader_crash(seed: int) -> None:
    with Simulation(seed, session_ttl=SESSION_TTL) as sim:
        members = PartlyReachableCluster(sim)
        members.start_client_reaching("c1", members.followers[0])
        seen: list[int] = []
        application = sim.start("c1", count, seen, 8)
        sim.run_until(lambda: len(seen) == 3, seconds=6)
        sim.crash(members.leader)
        sim.run_until(lambda: application.is_done, seconds=9)
        assert seen == list(range(1, 9))


def test_an_idle_client_leaves_a_member_that_is_cut_off_from_the_others() -> None:
    with Simulation(1, session_ttl=SESSION_TTL) as sim:
        members = PartlyReachableCluster(sim)
        members.start_client_reaching("c1", *members.followers)

        def hold(cluster: coordlib.Cluster) -> None:
            with cluster.lock("door") as grant:
                time.sleep(10)
                grant.ensure_held()

        application = sim.start("c1", hold)
        sim.run(2)
        lost = sim.world.up_clients[0].kernel.session.member
        assert lost in members.followers
        separate(sim.world, lost, *sim.world.members)
        sim.run_until(lambda: application.is_done, seconds=9)


@pytest.fixture
def client() -> Iterator[Any]:
    """Yield a client that has a session in a cluster whose only member is n1."""
    with Simulation(1, members=1) as sim:
        client = sim.world.start_client("c1", list(sim.world.members.values()))
        sim.run_until(lambda: client.kernel.has_usable_leader, seconds=15)
        yield client


def test_a_client_logs_why_a_member_has_refused_it(client: Any) -> None:
    client.kernel.peer_messages("n1", [(0, Refusal("code", "the reason"))], client.clock())
    assert client.kernel.out.events[-1].message == "member 'n1' refused this client: the reason"


def test_a_client_that_finds_only_another_cluster_does_not_use_it(client: Any) -> None:
    """Another cluster's revisions are unrelated, so the client's watches and cached maps would silently go stale."""
    kernel = client.kernel
    kernel.peer_messages("n1", [(0, LeaderInfo(1, "n1", (), b"x" * 16))], client.clock())
    assert kernel.connected == []
    assert "belongs to another cluster" in str(kernel.out.events)


def test_a_client_without_a_session_logs_an_error_and_moves_to_the_only_cluster_it_finds() -> None:
    kernel = ClientKernel(
        name="c1",
        timing=Timing(),
        tuning=Tuning(),
        replica=new_replica(),
        random_bytes=bytes,
        now=NOW,
        wants_session=False,
    )
    kernel.peer_up("n1", 0, NOW)
    kernel.peer_messages("n1", [(0, LeaderInfo(9, "n1", (), b"a" * 16))], NOW)
    kernel.peer_down("n1")
    kernel.peer_up("n2", 0, NOW)
    kernel.peer_messages("n2", [(0, LeaderInfo(1, "n2", (), b"x" * 16))], NOW)
    assert (kernel.cluster_uuid, kernel.connected) == (b"x" * 16, ["n2"])
    assert (kernel._term, kernel._leader) == (1, "n2")
    assert "fencing tokens may have gone back" in str(kernel.out.events)


def test_a_client_ignores_answers_from_another_cluster(client: Any) -> None:
    """A client sends queries before it knows which cluster a member belongs to, so the wrong cluster may answer."""
    kernel, query = client.kernel, Request(RequestKind.LOCAL_QUERY, b"question")
    kernel.submit(query, client.clock())
    answer = LocalReply(kernel.local.outgoing[-1].number, cbor.encode((0,)))
    kernel.peer_messages("n1", [(0, LeaderInfo(1, "n1", (), b"x" * 16))], client.clock())
    kernel.peer_messages("n1", [(0, answer)], client.clock())
    assert query.reply is None


def test_a_member_runs_no_command_for_a_client_of_another_cluster(client: Any) -> None:
    """Session ids are only unique within a cluster, so the command could run in another client's session."""
    run(client, _MapBase(client, "m")._put_gen("k", 1))
    client.kernel.cluster_uuid = b"x" * 16
    client.kernel.peer_down("n1")
    client.kernel.peer_up("n1", 0, client.clock())
    with pytest.raises(coordlib.CommitTimeout):
        run(client, _MapBase(ImpatientNode(client.clock, 500), "m")._put_gen("k", 2))


@pytest.fixture
def world() -> Iterator[World]:
    with running(5) as world:
        yield world


def test_a_client_bypasses_an_unresponsive_leader_and_returns_to_it_later(world: World) -> None:
    client, leader = world.start_client("c1"), leader_of(world)
    world.run(500)
    # Only the traffic between the client and the leader stalls, so there is no disconnection and no election.
    pairs = [(leader.name, "c1"), ("c1", leader.name)]
    world.hold_all(pairs)
    began = world.now
    run(client, _MapBase(client, "m")._put_gen("k", 1))
    assert world.now - began < 2 * RESEND_MS
    world.release_all(pairs)
    assert not world.run(DETOUR_MS // 2, lambda: client.kernel.session.member == leader.name)
    assert world.run(DETOUR_MS, lambda: client.kernel.session.member == leader.name)


def test_a_client_tries_another_detour_if_a_member_has_sent_it_back_to_a_silent_leader(world: World) -> None:
    client, leader = world.start_client("c1"), leader_of(world)
    world.run(500)
    kernel = client.kernel
    world.hold_all([("c1", name) for name in world.members])
    client.start_operation(_MapBase(client, "m")._put_gen("k", 1))
    detours = set()
    for _ in range(4):
        assert world.run(2 * RESEND_MS, lambda: kernel.session.member != leader.name)
        detours.add(kernel.session.member)
        kernel._reroute_after_refusal(kernel.session.member, leader.name, client.clock())
    assert detours == world.members.keys() - {leader.name}


def test_the_leader_renews_a_session_whose_detour_is_even_slower(world: World) -> None:
    client = world.start_client("c1")
    leader = leader_of(world)
    session = client.kernel.session
    world.run(500)
    world.hold_all([("c1", leader.name)])
    run(client, _MapBase(client, "m")._put_gen("k", 1))
    world.release_all([("c1", leader.name)])
    detour = session.member
    world.hold_all([("c1", detour)])
    world.run(100)  # delivers the replies that were on their way
    valid_until_ms = session.view.valid_until_ms
    assert world.run(DETOUR_MS // 2, lambda: session.view.valid_until_ms > valid_until_ms)
    assert session.member == detour != leader.name


def test_a_leader_serves_the_watches_of_its_first_clients_only(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    leader = leader_of(world)
    monkeypatch.setattr("coordlib.node.member.kernel.FEW_CLIENTS_MAX", len(leader.kernel._clients) + 1)
    asked = []
    for name in ("c1", "c2"):
        client = world.start_client(name, list(world.members.values()))
        world.run(1000)
        asked.append(client.kernel.local.member)
    assert asked[0] == leader.name
    assert asked[1] not in (None, leader.name)


def test_waiting_for_a_lock_does_not_make_the_leader_seem_unresponsive(world: World) -> None:
    holder, waiter = world.start_client("c1"), world.start_client("c2")
    run(holder, acquire_gen(holder, "door", 5))
    waiter.start_operation(acquire_gen(waiter, "door", None))
    world.run(500)
    assert not world.run(5 * RESEND_MS, lambda: waiter.kernel.session.member != leader_of(world).name)


def test_a_command_is_not_sent_while_no_member_knows_a_leader(world: World) -> None:
    """If the command times out without having been sent, the caller knows for certain that it had no effect."""
    client = world.start_client("c1")
    world.run(500)
    down = world.up_members[:2]
    for member in down:
        member.kill()
    world.run(2000)
    with pytest.raises(NoQuorum, match="never sent"):
        run(client, _MapBase(ImpatientNode(client.clock, 500), "m")._put_gen("k", 1))
    world.start_member(down[0].name)
    run(client, _MapBase(client, "m")._put_gen("k", 1))


def test_a_member_forgets_a_client_whose_route_has_ended(world: World) -> None:
    world.start_client("c1")
    world.run(500)
    member = leader_of(world)
    (route,) = member.kernel._clients
    member._links.receive([RouteEnded(0, route), RouteEnded(0, b"unknown")], member.clock())
    assert member.kernel.status(member.clock())["clients"] == 0


def test_a_log_line_goes_only_to_the_oldest_client_on_the_same_host() -> None:
    kernel, line = make_kernel(1), LogLine(30, "text", b"\xa0")
    for route, is_here in ((b"far", False), (b"first", True), (b"second", True)):
        kernel.client_attached(route, "client")
        kernel.client_messages(route, [(0, ClientInfo(b"", 0, "", is_here))], 0)
    for route in (b"first", b"second"):
        kernel.out.client_sends.clear()
        kernel.forward_log(line)
        assert kernel.out.client_sends == {route: [(0, line)]}
        kernel.client_gone(route)
    assert not kernel.has_log_reader


def test_log_lines_are_kept_until_an_application_on_the_same_host_connects(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    member = leader_of(world)
    member.forward_log(LogLine(30, "the disk is slow", b"\xa0"))
    world.start_client("c1")
    world.run(500)
    assert "the disk is slow" not in caplog.messages
    world.application(member.name)
    world.run(500)
    assert caplog.messages.count("the disk is slow") == 1
