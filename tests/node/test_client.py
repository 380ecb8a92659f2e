"""A client that cannot reach every member. In simulated time, on a cluster of three."""

from __future__ import annotations

import time

import pytest

import coordlib
from coordlib.node.client import ClientKernel
from coordlib.node.request import SessionState
from coordlib.testing import Simulation
from coordlib.wire.messages import LeaderInfo

SESSION_TTL = 2.0


class Members:
    """A simulation with a leader, and a client that reaches only the followers that `let_reach` names."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.world = world = sim.world
        sim.run_until(lambda: all(p.kernel.has_usable_leader for p in world.up_members), seconds=15)
        assert world.leader is not None
        self.leader = world.leader.name
        self.followers = [name for name in world.members if name != self.leader]

    def separate(self, one: str, *others: str) -> None:
        self.world.cut_all([pair for other in others for pair in ((one, other), (other, one))])

    def let_reach(self, client: str, *names: str) -> None:
        self.separate(client, *(name for name in self.world.members if name not in names))
        self.world.start_client(client, [self.world.members[name] for name in names])


def count(cluster: coordlib.Cluster, seen: list[int], seconds: int) -> None:
    """Write, read and count each second, under one grant that must last."""
    numbers, hits = cluster.map("numbers"), cluster.counter("hits")
    with cluster.lock("door", timeout=60) as grant:
        for number in range(seconds):
            numbers.put("last", number, guard=grant)
            assert numbers["last"] == number
            seen.append(hits.add(1))
            time.sleep(1)
        grant.ensure_held()


def test_a_client_that_reaches_only_a_follower_can_do_everything() -> None:
    """The follower passes on its commands, reads, keep-alives, and the wait for a lock that another client holds."""
    with Simulation(1, session_ttl=SESSION_TTL) as sim:
        members = Members(sim)
        seen: list[int] = []
        for client, name in zip(("c1", "c2"), members.followers, strict=True):
            members.let_reach(client, name)
            sim.start(client, count, seen, 6)
        sim.run_until(lambda: all(a.is_done for a in sim.applications.values()), seconds=14)
        assert seen == list(range(1, 13))


@pytest.mark.parametrize("seed", range(4))
def test_a_session_behind_a_follower_survives_the_leader(seed: int) -> None:
    """The follower passes requests on to the next leader, or becomes the leader itself."""
    with Simulation(seed, session_ttl=SESSION_TTL) as sim:
        members = Members(sim)
        members.let_reach("c1", members.followers[0])
        seen: list[int] = []
        application = sim.start("c1", count, seen, 8)
        sim.run_until(lambda: len(seen) == 3, seconds=6)
        sim.crash(members.leader)
        sim.run_until(lambda: application.is_done, seconds=9)
        assert seen == list(range(1, 9))


def test_a_client_leaves_a_member_that_has_lost_the_others() -> None:
    """Even if it waits for nothing but its next keep-alive. It asks each member that it reaches, in turn."""
    with Simulation(1, session_ttl=SESSION_TTL) as sim:
        members = Members(sim)
        members.let_reach("c1", *members.followers)

        def hold(cluster: coordlib.Cluster) -> None:
            with cluster.lock("door") as grant:
                time.sleep(10)
                grant.ensure_held()

        application = sim.start("c1", hold)
        sim.run(2)
        lost = sim.world.processes["c1"].kernel.session.leader
        assert lost in members.followers
        members.separate(lost, *(name for name in sim.world.members if name != lost))
        sim.run_until(lambda: application.is_done, seconds=9)


def test_a_client_that_finds_only_another_cluster_loses_its_session() -> None:
    with Simulation(1, members=1) as sim:
        client = sim.world.start_client("c1", list(sim.world.members.values()))
        kernel = client.kernel
        assert isinstance(kernel, ClientKernel)
        sim.run_until(lambda: kernel.has_usable_leader, seconds=15)
        view = kernel.session.view
        kernel.peer_messages("n1", [(0, LeaderInfo(1, "n1", (), b"x" * 16))], client.clock())
        assert view.state is SessionState.LOST
        assert "tokens may have gone back" in str(kernel.out.events)
