"""Tests of adding, removing and replacing members, while the simulator checks the cluster's invariants."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, cast

import pytest

from coordlib.api.admin.members import _MembersBase
from coordlib.api.maps.base import _MapBase
from coordlib.config.model import Tuning
from coordlib.errors import CommitTimeout, ConditionFailed, MemberRemoved, StartError, UsageError
from coordlib.machine.features import known_features
from coordlib.machine.members import MemberRegistry
from coordlib.node.member import profiles
from coordlib.node.membership import Membership
from coordlib.operations.request import OpGen
from coordlib.testing.disk import SimulatedFileSystem
from coordlib.testing.simulation.member_process import MemberProcess
from coordlib.testing.simulation.world import NetworkProfile, World
from tests.simulation.campaign.workloads.eventual_maps import _Map, _Node
from tests.simulation.checks.invariants import Invariants
from tests.simulation.checks.marks import Marks
from tests.support.harnesses.node import leader_of, run

TIMEOUT_MS = 20_000


def endpoints(*names: str) -> dict[str, str]:
    return {name: f"memory://{name}" for name in names}


class ChangingCluster(World):
    """A running cluster, and a client that was given only the endpoint of n1."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(1, **settings)
        self.observer = self.invariants = Invariants(list(self.members), Marks())
        self.tolerated = (MemberRemoved,)
        self.start_all()
        self.client = self.start_client("client", ["memory://n1"])
        self.api, self.map = _MembersBase(self.client), _MapBase(self.client, "m")
        self.do(self.map._put_gen("first", 1))

    def until(self, condition: Callable[[], Any]) -> None:
        assert self.run(TIMEOUT_MS, lambda: bool(condition()))

    def do(self, generator: OpGen[Any], process: Any = None) -> Any:
        return run(process or self.client, generator)

    def start(self, name: str, members: dict[str, str], *, is_new: bool = True) -> MemberProcess:
        """Start a node whose settings list itself and `members`. Give it an empty disk if `is_new`."""
        if is_new:
            self.disks[name] = SimulatedFileSystem()
            self.invariants.new_disk(name)
        all_members, self.members = self.members, endpoints(name) | members
        try:
            return self.start_member(name)
        finally:
            self.members = all_members

    def change(self, add: str = "", remove: str = "", *, learner: bool = False, timeout: float = 10) -> None:
        self.do(self.api._change_gen(endpoints(*add.split()), remove.split(), learner, timeout))

    def states(self) -> dict[str, str]:
        return {member.name: member.state for member in self.do(self.api._list_gen())}

    def voters(self) -> str:
        self.do(self.api._wait_gen(10))
        return " ".join(name for name, state in self.states().items() if state == "voter")

    def move(self, name: str, place: str) -> None:
        """Restart a member with its own disk at a new address, which only its own settings have."""
        member = self.member(name)
        member.kill()
        self.start(name, member.kernel.membership.configured | {name: f"memory://{place}"}, is_new=False)

    def shown(self, name: str) -> set[str]:
        """Return all the addresses that `members list` and the members' statuses show for `name` within 10 seconds."""
        found = set()
        for _ in range(10):
            found |= {member.endpoint for member in self.do(self.api._list_gen()) if member.name == name}
            found |= {process.kernel.status(self.now)["members"][name]["endpoint"] for process in self.up_members}
            self.run(1000)
        return found

    def is_connected(self) -> bool:
        """Return True if all running members can reach each other."""
        return all(len(each.kernel.reachable_members()) == len(self.up_members) - 1 for each in self.up_members)

    def recorded(self, name: str) -> str:
        return str(leader_of(self).machine.kind(MemberRegistry).records()[name].endpoint)

    def write_ms(self) -> int:
        """Write a key, and return how many simulated milliseconds that took."""
        began = self.now
        self.do(self.map._put_gen("k", began))
        return self.now - began

    def lead(self, name: str) -> None:
        assert self.leader is not None
        self.leader.raft.transfer_leadership(name)
        self.leader.wake()
        self.until(lambda: self.member(name).service.is_ready)


@pytest.fixture
def cluster() -> Iterator[ChangingCluster]:
    with ChangingCluster() as cluster:
        yield cluster
        assert cluster.fatal == []


@pytest.mark.slow
@pytest.mark.parametrize("tuning", [Tuning(), Tuning(snapshot_entries=2, entries_retained=0)], ids=["log", "snapshot"])
def test_all_members_can_be_replaced_without_interrupting_writes(tuning: Tuning) -> None:
    with ChangingCluster(tuning=tuning) as cluster:
        # The new members and the client know only the address of n1, which is about to be removed.
        for name in ("n4", "n5", "n6"):
            cluster.start(name, endpoints("n1"))
        cluster.change("n4 n5 n6", "n1 n2 n3", timeout=0)
        while len(cluster.stopped) < 3:
            assert cluster.write_ms() < cluster.timing.election_ms_min
            assert cluster.now < TIMEOUT_MS
            cluster.run(10)
        for name in ("n4", "n5", "n6"):
            cluster.member(name).crash()
        # The new members must still find each other after a restart.
        for name in ("n4", "n5"):
            cluster.start(name, endpoints("n1"), is_new=False)
        assert (cluster.voters(), cluster.do(cluster.map._get_gen("first", None))) == ("n4 n5 n6", 1)
        assert {link.endpoint for link in cluster.client.transport.links.values()} == {
            *endpoints("n1", "n4", "n5", "n6").values()
        }
        assert cluster.fatal == []


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["n1", "n2", "n3", "n4"])
def test_the_cluster_keeps_its_quorum_if_any_one_member_dies_during_a_change(victim: str) -> None:
    # The cluster grows from three members to five, and then removes n2 and the leader n1. Each iteration kills the
    # victim one log entry later.
    for entries in range(1, 100):
        with ChangingCluster() as cluster:
            cluster.lead("n1")
            for name in ("n4", "n5"):
                cluster.start(name, endpoints("n1", "n2"))

            def changes(api: _MembersBase = cluster.api) -> OpGen[None]:
                yield from api._change_gen(endpoints("n4", "n5"), (), False, 60)
                yield from api._change_gen(None, ["n1", "n2"], False, 60)

            index = cluster.member("n1").raft.last_index + entries
            operation = cluster.client.start_operation(changes())
            while not operation.is_done and all(p.kernel.log.last_index < index for p in cluster.up_members):
                cluster.run(1)
            if operation.is_done:
                assert entries > 10
                return
            cluster.member(victim).kill()
            for _ in range(3):
                cluster.write_ms()
                cluster.run(300)
            if victim == "n4":  # the change may wait for a newcomer
                cluster.start(victim, endpoints("n1", "n3"), is_new=False)
            cluster.until(lambda operation=operation: operation.is_done)  # type: ignore[misc]  # mypy cannot infer it
            assert (operation.error, cluster.voters(), cluster.fatal) == (None, "n3 n4 n5", [])


def test_the_last_old_member_stays_until_a_new_one_has_the_eventual_maps() -> None:
    """Eventual maps are not replicated through the log, and copying them takes many messages."""
    with ChangingCluster(
        members=1, network=NetworkProfile(delay_ms_min=20, delay_ms_mean=21, delay_ms_max=22)
    ) as cluster:

        def notes(process: MemberProcess) -> _Map:
            return _Map(cast(Any, _Node(process)), "notes", None)

        notes(cluster.member("n1")).update({str(number): bytes(130_000) for number in range(60)})
        newcomer = cluster.start("n2", endpoints("n1"))
        cluster.change("n2", "n1")
        assert len(notes(newcomer)) == 60


def test_a_newcomer_that_has_formed_its_own_cluster_is_reported(cluster: ChangingCluster) -> None:
    cluster.observer = None  # the invariants allow only one cluster
    # The newcomer forms its own cluster because its settings list no other member.
    cluster.start("n4", {})
    cluster.change("n4", timeout=0)
    cluster.run(2000)
    assert "'n4' belongs to another cluster" in cluster.member("n1").kernel.log.problems()[0]
    assert cluster.states()["n4"] == "joining"


def test_clients_ignore_a_wiped_member_that_has_formed_its_own_cluster(cluster: ChangingCluster) -> None:
    """A wiped member can lead its own cluster in the same Raft term as the real leader.

    A client that compared only terms could mistake it for the real leader and read from an empty cluster.
    """
    name = next(process.name for process in cluster.up_members if not process.is_leader)
    cluster.member(name).kill()
    cluster.observer = None
    cluster.start(name, {})
    cluster.run(3000)
    assert name not in cluster.client.kernel.connected
    assert cluster.do(cluster.map._get_gen("first", None)) == 1


def test_a_learner_counts_towards_the_quorum_only_after_its_promotion(cluster: ChangingCluster) -> None:
    newcomer = cluster.start("n4", endpoints("n2"))
    cluster.run(500)
    assert "`coordlib members add n4=memory://n4`" in newcomer.kernel.log.problems()[0]
    cluster.change("n4", learner=True)
    client_of_n4 = cluster.start_client("c2", list(endpoints("n4").values()))
    assert cluster.do(_MapBase(client_of_n4, "m")._get_gen("first", None), client_of_n4) == 1
    assert newcomer.kernel.status(0)["role"] == "learner"
    for name in ("n3", "n4"):
        cluster.member(name).pause()
    cluster.run(2000)
    cluster.write_ms()
    newcomer.resume()
    cluster.do(cluster.api._promote_gen("n4", 10))
    assert cluster.voters() == "n1 n2 n3 n4"


def test_a_change_waits_for_its_newcomer_and_can_be_reverted(cluster: ChangingCluster) -> None:
    with pytest.raises(CommitTimeout, match="'n4' does not answer at memory://n4"):
        cluster.change("n4", "n3", timeout=1)
    assert cluster.states() == {"n1": "voter", "n2": "voter", "n3": "leaving", "n4": "joining"}
    cluster.do(cluster.api._promote_gen("n3", 10))
    cluster.change(remove="n4")
    assert cluster.voters() == "n1 n2 n3"


def test_a_caller_learns_that_its_change_was_reverted(cluster: ChangingCluster) -> None:
    """If the removal were reported as a success, the operator might destroy a machine that is still a voter."""
    adding = cluster.client.start_operation(cluster.api._change_gen(endpoints("n4"), (), False, 10))
    cluster.run(500)
    removing = cluster.client.start_operation(cluster.api._change_gen(None, ["n3"], False, 10))
    promoting = cluster.client.start_operation(cluster.api._promote_gen("n4", 10))
    cluster.run(500)
    cluster.do(cluster.api._promote_gen("n3", 10))
    cluster.change(remove="n4")
    cluster.until(lambda: adding.is_done and removing.is_done and promoting.is_done)
    assert [type(each.error) for each in (adding, removing, promoting)] == [ConditionFailed] * 3


def test_a_reverted_replacement_is_not_reported_as_a_success(cluster: ChangingCluster) -> None:
    """If the replacement were reported as a success, the operator might erase a disk that a voter still needs."""
    assert cluster.leader is not None
    cluster.leader.kernel._reconfiguration._next_ms = 1 << 60  # stop the leader from carrying out the change
    replacing = cluster.client.start_operation(cluster.api._replace_gen("n3", None, 10))
    cluster.run(500)
    cluster.do(cluster.api._promote_gen("n3", 10))
    cluster.until(lambda: replacing.is_done)
    assert isinstance(replacing.error, ConditionFailed)


@pytest.mark.parametrize("can_hand_over", [True, False])
def test_a_leader_can_remove_itself_and_then_refuses_to_restart(cluster: ChangingCluster, can_hand_over: bool) -> None:
    cluster.lead("n1")
    leader = cluster.member("n1")
    if not can_hand_over:
        leader.kernel._reconfiguration._hand_over = lambda _: None
    application = leader.application
    cluster.do(_MembersBase(application)._change_gen(None, ["n1"], False, 10), application)
    cluster.until(lambda: isinstance(leader.fatal, MemberRemoved))
    assert cluster.voters() == "n2 n3"
    with pytest.raises(MemberRemoved):
        cluster.start_member("n1")


def test_a_member_that_missed_its_removal_stops_without_causing_an_election(cluster: ChangingCluster) -> None:
    cluster.member("n3").kill()
    cluster.change(remove="n3")
    term = cluster.member("n1").raft.term
    late = cluster.start_member("n3")
    cluster.until(lambda: isinstance(late.fatal, MemberRemoved))
    assert cluster.member("n1").raft.term == term


@pytest.mark.slow
@pytest.mark.parametrize("endpoint", [None, "memory://elsewhere"])
def test_a_lost_disk_is_replaced_with_the_command_that_the_error_suggests(
    cluster: ChangingCluster, endpoint: str | None
) -> None:
    # Replace the disk twice, because a wrong disk is detected differently after a membership change.
    for _ in range(2):
        cluster.member("n3").crash()
        cluster.expect("n3", StartError)
        refused = cluster.start("n3", endpoints("n1"))
        cluster.run(5000)
        assert "`coordlib members replace n3`" in str(refused.fatal)
        cluster.do(cluster.api._replace_gen("n3", endpoint, 10))
        cluster.start("n3", endpoints("n1") | {"n3": endpoint or "memory://n3"}, is_new=False)
        assert cluster.voters() == "n1 n2 n3"
    cluster.member("n1").kill()
    cluster.write_ms()


def test_a_replaced_disk_cannot_rejoin(cluster: ChangingCluster) -> None:
    cluster.member("n3").kill()
    cluster.do(cluster.api._replace_gen("n3", None, 10))
    # The member restarts with its old disk before the replacement disk has joined the cluster.
    old = cluster.start_member("n3")
    cluster.until(lambda: isinstance(old.fatal, MemberRemoved))
    cluster.run(1500)
    cluster.start("n3", endpoints("n1"))
    assert cluster.voters() == "n1 n2 n3"


def test_a_new_disk_does_not_vote_in_the_place_of_the_old_one(cluster: ChangingCluster) -> None:
    """
    A member whose disk has been replaced must not vote under its old identity.

    It has lost its log, so it could help to elect a leader that is missing committed entries.
    """
    cluster.member("n1").kill()
    for name in ("n4", "n5"):
        cluster.start(name, endpoints("n3"))
    cluster.change("n4 n5")
    cluster.lead("n3")
    cluster.do(cluster.api._replace_gen("n2", None, 10))
    cluster.member("n2").kill()
    new = cluster.start("n2", endpoints("n3"))
    cluster.until(lambda: new.kernel.is_formed)
    for name in ("n3", "n4", "n5"):
        cluster.member(name).crash()
    # Member n1 missed the replacement of n2's disk, and still believes that n1 and n2 are a majority.
    cluster.start_member("n1")
    assert not cluster.run(8000, lambda: cluster.leader is not None)
    assert new.kernel.can_reach("n1")
    assert (new.raft.last_index, new.raft.counters["pre_campaigns"]) == (0, 0)


def test_a_configuration_entry_carries_the_member_list(cluster: ChangingCluster) -> None:
    cluster.lead("n1")
    kernel, old_disk = cluster.member("n2").kernel, cluster.member("n3").kernel.peers.disk.identity.disk_id
    # Disable n2's other sources of membership, so that only the Raft log can tell it that n3's disk was replaced.
    kernel.group._membership = Membership("n2", {})
    kernel.peers.merge_member_list = lambda member_list: False  # type: ignore[method-assign]
    cluster.member("n3").kill()
    cluster.do(cluster.api._replace_gen("n3", None, 10))
    cluster.start("n3", endpoints("n1"))
    assert cluster.voters() == "n1 n2 n3"
    assert not kernel.admits("n3", old_disk)


@pytest.mark.slow
def test_a_returning_member_finds_the_cluster_after_all_the_peers_it_knew_were_replaced(
    cluster: ChangingCluster,
) -> None:
    cluster.member("n3").kill()
    for name in ("n4", "n5"):
        cluster.start(name, endpoints("n1"))
    cluster.change("n4 n5", "n1 n2")
    cluster.until(lambda: len(cluster.stopped) == 2)
    cluster.member("n4").kill()
    cluster.start_member("n3")
    cluster.write_ms()


def test_the_settings_provide_addresses_but_do_not_define_the_membership(cluster: ChangingCluster) -> None:
    cluster.member("n3").kill()
    # The settings of n3 omit n2 and list n9, which is not a member.
    member = cluster.start("n3", endpoints("n1", "n9"), is_new=False)
    cluster.until(lambda: member.kernel.reachable_members() == ["n1", "n2"])
    cluster.member("n1").kill()
    cluster.write_ms()


def test_the_settings_can_override_an_outdated_endpoint_in_the_log(cluster: ChangingCluster) -> None:
    cluster.start("n4", endpoints("n1"))
    cluster.change("n4", "n2 n3")
    for name in ("n1", "n4"):
        cluster.member(name).kill()
        cluster.start(name, endpoints("n1") | {"n4": "memory://moved"}, is_new=False)
    cluster.write_ms()


def test_a_replaced_member_is_shown_only_at_its_new_address(cluster: ChangingCluster) -> None:
    """The settings of the others still have the old address, and they try both."""
    cluster.member("n3").kill()
    cluster.do(cluster.api._replace_gen("n3", "memory://new", 10))
    assert cluster.shown("n3") == {"memory://new"}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["n3", "n4"], ids=["a founder", "an added member"])
def test_the_cluster_follows_a_member_to_its_new_address(cluster: ChangingCluster, name: str) -> None:
    if name == "n4":
        cluster.start("n4", endpoints("n1"))
        cluster.change("n4", "n3")
    cluster.lead("n1")
    cluster.move(name, "new")
    while not cluster.recorded(name).endswith("new"):
        assert cluster.write_ms() < cluster.timing.election_ms_min
        assert cluster.now < TIMEOUT_MS
        cluster.run(100)
    cluster.until(lambda: cluster.is_connected() and name in cluster.client.kernel.connected)
    assert cluster.shown(name) == {"memory://new"}

    # The address is remembered while the member is down, even by members that restart with outdated settings.
    for process in cluster.up_members:
        process.crash()
    for other in ("n1", "n2"):
        cluster.start_member(other)
    cluster.write_ms()
    assert cluster.shown(name) == {"memory://new"}

    # A new member takes over the old address, and learns the new one.
    cluster.start(name, endpoints("n1") | {name: "memory://new"}, is_new=False)
    cluster.start("n5", endpoints("n1") | {"n5": f"memory://{name}"})
    cluster.do(cluster.api._change_gen({"n5": f"memory://{name}"}, (), False, 10))
    cluster.until(cluster.is_connected)
    assert (cluster.shown(name), cluster.shown("n5"), cluster.fatal) == ({"memory://new"}, {f"memory://{name}"}, [])


def test_a_client_finds_a_moved_member_even_if_the_reports_of_the_leader_are_lost(
    cluster: ChangingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.lead("n1")
    cluster.write_ms()
    monkeypatch.setattr(cluster.member("n1").kernel, "_send_leader_info", lambda: None)
    cluster.move("n3", "new")
    cluster.until(lambda: cluster.recorded("n3") == "memory://new")
    cluster.until(lambda: "n3" in cluster.client.kernel.connected)


def test_a_client_finds_a_moved_member_even_if_its_old_connection_outlasts_the_move(cluster: ChangingCluster) -> None:
    """A client that was frozen while the member's host lost power only notices that after it has read of the move."""
    cluster.lead("n1")
    routes = cluster.listeners["memory://n3"].routes
    (wire,) = [wire for wire in routes.values() if wire.link.dialer.process is cluster.client]
    del routes[wire.route]  # so that the member's end does not close this connection
    cluster.move("n3", "new")
    cluster.until(lambda: cluster.recorded("n3") == "memory://new")
    cluster.run(1000)
    wire.link.dialer.reset(wire.link)
    cluster.until(lambda: "n3" not in cluster.client.kernel.connected)
    cluster.until(lambda: "n3" in cluster.client.kernel.connected)


@pytest.mark.slow
def test_all_members_can_move_at_once_even_to_each_others_addresses(cluster: ChangingCluster) -> None:
    for name in ("n4", "n5"):
        cluster.start(name, endpoints("n1"))
    cluster.change("n4 n5", "n2 n3")
    cluster.until(lambda: len(cluster.stopped) == 2)
    moved = {"n1": "memory://n5", "n4": "memory://n1", "n5": "memory://n4"}
    for name in moved:
        cluster.member(name).kill()
    for name in moved:
        cluster.start(name, moved, is_new=False)
    cluster.until(lambda: cluster.is_connected() and cluster.leader is not None)
    cluster.lead("n4")  # the leader must also record its own address
    cluster.until(lambda: (cluster.recorded("n4"), cluster.recorded("n5")) == (moved["n4"], moved["n5"]))
    assert {name: cluster.shown(name) for name in moved} == {name: {at} for name, at in moved.items()}


def test_a_member_that_has_moved_can_restore_the_quorum(cluster: ChangingCluster) -> None:
    cluster.member("n2").kill()
    cluster.move("n3", "new")
    cluster.write_ms()
    assert cluster.shown("n3") == {"memory://new"}


def test_a_new_address_is_not_recorded_while_an_older_member_might_return(
    cluster: ChangingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.lead("n1")
    cluster.member("n2").kill()
    with monkeypatch.context() as patch:
        older = known_features() - {(0, MemberRegistry.record_endpoint.number)}
        patch.setattr(profiles, "known_features", lambda: older)
        cluster.start_member("n2")
    cluster.move("n3", "new")
    cluster.until(cluster.is_connected)
    cluster.member("n2").kill()
    assert (cluster.shown("n3"), cluster.recorded("n3")) == ({"memory://new"}, "")
    cluster.start_member("n2")
    cluster.until(lambda: cluster.recorded("n3") == "memory://new")


def test_a_change_that_would_stop_the_cluster_is_refused_or_waits(cluster: ChangingCluster) -> None:
    """
    A membership change must not leave the cluster without a quorum of running voters.

    The client checks for this and refuses the change. Because a member may die after that check, the leader also
    postpones the change until it is safe.
    """
    cluster.member("n3").kill()
    cluster.run(2000)
    for change in (cluster.api._change_gen(None, ["n2"], False, 1), cluster.api._replace_gen("n2", None, 1)):
        with pytest.raises(ConditionFailed, match="do not answer: n3"):
            cluster.do(change)
    cluster.do(
        cluster.api._record_in_shards_gen(
            [MemberRegistry.request.encode(add=(), remove=["n2"], replace=(), promote=())]
        )
    )
    cluster.run(2000)
    cluster.write_ms()
    cluster.start_member("n3")
    assert cluster.voters() == "n1 n3"


def test_invalid_changes_are_refused_with_an_explanation(cluster: ChangingCluster) -> None:
    for add, remove, error, words in (
        ({}, ["n9"], ConditionFailed, "not a member"),
        ({}, ["n1", "n2", "n3"], ConditionFailed, "no voter would remain"),
        (endpoints("n1"), [], ConditionFailed, "a member already"),
        ({"n4": "memory://n1"}, [], ConditionFailed, "'n1' and 'n4' would both listen"),
        ({"n4": "memory://x", "n5": "memory://x"}, [], ConditionFailed, "would both listen"),
        (endpoints("n1"), ["n1"], UsageError, "named twice"),
        ({"n4": "10.0.0.4"}, [], UsageError, "must look like"),
        ({}, "n1", UsageError, "a list of names"),
    ):
        with pytest.raises(error, match=words):
            cluster.do(cluster.api._change_gen(add, remove, False, 1))
    assert cluster.member("n1").kernel.membership.version == 0
