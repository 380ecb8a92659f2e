"""Tests of the interface of `RawNode`: limits, refusals, flow control, deadlines and invalid messages from peers."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordlib.errors import ConfigError, InvariantViolation, NotLeader, Overloaded
from coordlib.raft.config import RaftConfig
from coordlib.raft.log import ENTRY_OVERHEAD_BYTES
from coordlib.raft.messages import (
    AppendEntries,
    AppendReply,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    RaftMessage,
    RequestVote,
    SnapshotMeta,
    SnapshotStatus,
    TimeoutNow,
    VoteReply,
)
from coordlib.raft.progress import ProgressState
from coordlib.raft.rawnode import RawNode, Role
from tests.support.harnesses.raft import acknowledge, campaign, drain, elect, encode_configuration, log_of, make_node

ABC = ("a", "b", "c")


def lead(node: RawNode, *followers: str) -> RawNode:
    """
    Elect `node` as the leader, and return it.

    The `followers` vote for the node, and then acknowledge its initial no-op entry so that the entry is committed.
    """
    drain(elect(node, *followers))
    for name in followers:
        acknowledge(node, name, node.last_index)
    node.tick(node.now)
    drain(node)
    assert node.commit_index == node.last_index
    return node


def commit(node: RawNode, count: int) -> None:
    """Propose `count` entries on the leader, and commit them with an acknowledgement from "b" only."""
    for _ in range(count):
        node.propose(b"x")
    drain(node)
    acknowledge(node, "b", node.last_index)


def appends(messages: list[tuple[str, RaftMessage]], receiver: str) -> list[AppendEntries]:
    return [m for to, m in messages if to == receiver and isinstance(m, AppendEntries)]


# -- settings


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("node_id", ""),
        ("heartbeat_ticks", 0),
        ("heartbeat_ticks", 101),
        ("election_ticks_max", 300),
        ("append_entries_max", 0),
        ("inflight_messages_max", 0),
        ("drift_percent", 51),
        ("hedge_ticks", 0),
    ],
)
def test_an_invalid_setting_is_refused_by_name(setting: str, value: object) -> None:
    values: dict[str, Any] = {"node_id": "a", setting: value}
    with pytest.raises(ConfigError, match=setting):
        RaftConfig(**values)


# -- proposals


def test_only_a_leader_accepts_proposals_and_reads() -> None:
    node = make_node("a", ABC)
    node.step("b", Heartbeat(1, 0, 0))
    with pytest.raises(NotLeader) as refused:
        node.propose(b"x")
    assert refused.value.leader_hint == "b"
    with pytest.raises(NotLeader):
        node.request_read("r")


def test_uncommitted_bytes_are_bounded() -> None:
    node = lead(make_node("a", ABC, uncommitted_size_bytes_max=300), "b")
    # A single entry is accepted even if it exceeds the limit on its own.
    node.propose(b"x" * 1000)
    with pytest.raises(Overloaded):
        node.propose(b"")
    last = node.last_index
    drain(node)
    acknowledge(node, "b", last)
    assert node.propose(b"y").index == last + 1


def test_a_new_leader_counts_what_its_predecessors_left_uncommitted() -> None:
    """If inherited entries were not counted, each new leader could exceed the limit on uncommitted bytes."""
    entries = [Entry(1, 1, 1, b"x" * 400)]
    node = elect(make_node("a", ABC, term=1, entries=entries, uncommitted_size_bytes_max=300), "b")
    with pytest.raises(Overloaded):
        node.propose(b"")


def test_pending_reads_are_bounded() -> None:
    node = lead(make_node("a", ABC, reads_pending_max=2), "b")
    node.request_read(1)
    node.request_read(2)
    with pytest.raises(Overloaded):
        node.request_read(3)


def test_only_one_configuration_change_can_be_in_progress() -> None:
    """Two concurrent changes could produce quorums that do not overlap."""
    node = lead(make_node("a", ABC), "b")
    data = encode_configuration(Configuration(("a", "b")))
    node.propose(data, EntryKind.CONFIGURATION)
    assert node.configuration == Configuration(("a", "b"))
    assert set(node.progress) == {"a", "b"}
    with pytest.raises(Overloaded):
        node.propose(data, EntryKind.CONFIGURATION)


def test_a_truncated_configuration_is_no_longer_in_force() -> None:
    """A configuration takes effect when its entry is appended, not when it is committed (Thesis §4.1)."""
    node = make_node("a", ABC)
    smaller = Configuration(("a", "b"))
    change = Entry(1, 1, EntryKind.CONFIGURATION, encode_configuration(smaller))
    node.step("b", AppendEntries(1, 0, 0, 0, 0, (change,)))
    assert node.configuration == smaller
    node.step("c", AppendEntries(2, 0, 0, 0, 0, tuple(log_of(2))))
    assert node.configuration == Configuration(ABC)


def test_a_leader_steps_down_when_its_removal_is_committed() -> None:
    """While its removal is uncommitted, the leader keeps leading but does not count itself (Thesis §4.2.2)."""
    node = lead(make_node("a", ABC), "b")
    change = node.propose(encode_configuration(Configuration(("b", "c"))), EntryKind.CONFIGURATION)
    drain(node)
    acknowledge(node, "b", change.index)
    assert node.is_leader and node.commit_index < change.index
    acknowledge(node, "c", change.index)
    assert not node.is_leader and node.commit_index == change.index


def test_a_leader_ignores_the_reply_of_a_removed_member() -> None:
    node = lead(make_node("a", ABC), "b")
    change = node.propose(encode_configuration(Configuration(("a", "b"))), EntryKind.CONFIGURATION)
    drain(node)
    acknowledge(node, "c", change.index)
    assert node.commit_index < change.index
    assert node.counters["not_a_member"] == 1


def test_a_configuration_that_cannot_be_read_is_refused() -> None:
    node = make_node("a", ABC)
    node.step("b", AppendEntries(1, 0, 0, 0, 0, (Entry(1, 1, EntryKind.CONFIGURATION, b""),)))
    assert (node.last_index, node.counters) == (0, {"malformed": 1})


# -- windows and sizes


def test_messages_are_bounded_in_entries_and_bytes() -> None:
    node = lead(make_node("a", ABC, append_size_bytes_max=200, append_entries_max=3), "b")
    for size in (10, 10, 10, 10, 500, 150, 150):
        node.propose(b"x" * size)
    sent = appends(drain(node), "b")
    # An entry that exceeds the size limit is sent in a message of its own.
    assert [[len(entry.data) for entry in m.entries] for m in sent] == [[10, 10, 10], [10], [500], [150], [150]]


def test_the_window_is_bounded_in_messages_and_bytes() -> None:
    node = lead(make_node("a", ABC, inflight_messages_max=3, append_entries_max=1), "b")
    first = node.last_index
    for _ in range(5):
        node.propose(b"x")
    assert len(appends(drain(node), "b")) == 3
    acknowledge(node, "b", first + 2)
    assert len(appends(drain(node), "b")) == 2

    node = lead(make_node("a", ABC, inflight_size_bytes_max=100, append_entries_max=1), "b")
    for _ in range(5):
        node.propose(b"x" * 40)
    assert len(appends(drain(node), "b")) == 2


def test_a_probe_is_a_single_small_message() -> None:
    """Until the leader knows where a follower's log matches its own, a large message could be rejected and wasted."""
    entries = [Entry(1, index, 1, b"x" * 100) for index in range(1, 11)]
    node = make_node("a", ABC, term=1, entries=entries, probe_size_bytes_max=300)
    lead(node, "b")
    node.step("c", AppendReply(2, 0, False, 10, 0, 0, 0))
    (probe,) = appends(drain(node), "c")
    assert [entry.index for entry in probe.entries] == [1, 2]
    assert appends(drain(node), "c") == []
    acknowledge(node, "c", 2)
    (rest,) = appends(drain(node), "c")
    assert [entry.index for entry in rest.entries] == list(range(3, 12))


def test_a_probe_detects_that_a_follower_has_lost_acknowledged_entries() -> None:
    node = lead(make_node("a", ABC), "b")
    commit(node, 4)
    drain(node)
    node.report_reachable("b")
    (probe,) = appends(drain(node), "b")
    assert (probe.prev_index, probe.entries) == (5, ())
    node.step("b", AppendReply(1, 0, False, 5, 2, 1, 2))
    assert node.progress["b"].match == 0
    (resent,) = appends(drain(node), "b")
    assert [entry.index for entry in resent.entries] == [3, 4, 5]
    assert node.commit_index == 5


def test_the_search_for_a_matching_entry_stops_at_the_first_entry() -> None:
    node = lead(make_node("a", ABC, term=3, entries=log_of(1, 1, 2, 3)), "b")
    for _ in range(20):
        view = node.progress["c"]
        node.step("c", AppendReply(4, 0, False, view.next - 1, view.next + 5, 9, 0))
        drain(node)
    assert node.progress["c"].next == 1


# -- snapshots and compaction


def test_compaction_retains_the_requested_number_of_entries() -> None:
    node = lead(make_node("a", ("a",)))
    for _ in range(9):
        node.propose(b"x")
    drain(node)
    node.compact(8, 3)
    assert (node.log.start_index, node.log.snapshot.index) == (5, 8)
    node.compact(7, 0)
    assert (node.log.start_index, node.log.snapshot.index) == (5, 8)
    with pytest.raises(InvariantViolation):
        node.compact(11, 0)


def test_the_entries_after_a_snapshot_in_transit_are_retained_up_to_a_limit() -> None:
    """After installing a snapshot, a follower needs the subsequent log entries to catch up (openraft #1706)."""
    node = lead(make_node("a", ABC), "b")
    commit(node, 40)
    node.compact(10, 0)
    node.step("c", HeartbeatReply(1, 0))
    node.step("c", AppendReply(1, 0, False, 0, 0, 0, 0))
    assert node.ready().snapshots_wanted == ["c"]
    sixteen_entries = 16 * (len(b"x") + ENTRY_OVERHEAD_BYTES)
    node.compact(20, 0, sixteen_entries)
    assert node.log.start_index == 10
    node.compact(40, 2, sixteen_entries)
    assert node.log.start_index == 24
    node.report_snapshot("c", SnapshotStatus(10, True))
    assert node.ready().snapshots_wanted == ["c"], "the log was compacted past the first snapshot"


def test_an_acknowledgement_ends_the_wait_for_a_snapshot() -> None:
    """Replication must resume even if `report_snapshot` is never called (etcd #10308)."""
    node = lead(make_node("a", ABC), "b")
    commit(node, 3)
    node.compact(3, 0)
    node.step("c", HeartbeatReply(1, 0))
    drain(node)
    states = [node.progress["c"].state]
    acknowledge(node, "c", 3)
    states.append(node.progress["c"].state)
    assert states == [ProgressState.SNAPSHOT, ProgressState.REPLICATE]
    (rest,) = appends(drain(node), "c")
    assert [entry.index for entry in rest.entries] == [4]


def test_no_snapshot_is_sent_to_a_silent_follower_until_it_answers_a_heartbeat() -> None:
    node = lead(make_node("a", ABC), "b")
    commit(node, 3)
    for _ in range(20):
        node.tick(node.now + 50)
        node.step("b", HeartbeatReply(1, 0))
        drain(node)
    node.compact(4, 0)
    node.report_reachable("c")
    assert not node.ready().snapshots_wanted
    node.step("c", HeartbeatReply(1, 0))
    assert node.ready().snapshots_wanted == ["c"]


def test_a_log_with_a_gap_is_refused_at_start() -> None:
    with pytest.raises(InvariantViolation):
        make_node("a", ABC, term=1, entries=log_of(1, start=3))
    with pytest.raises(InvariantViolation):
        make_node("a", ABC, term=1, entries=[Entry(1, 1, 1, b""), Entry(1, 3, 1, b"")])
    with pytest.raises(InvariantViolation):
        make_node("a", ABC, term=1, entries=log_of(2))


# -- Ready batches


def test_ready_batches_must_be_persisted_in_order() -> None:
    node = lead(make_node("a", ("a",)))
    node.propose(b"x")
    first = node.ready()
    node.propose(b"y")
    second = node.ready()
    with pytest.raises(InvariantViolation):
        node.persisted(second)
    node.persisted(first)
    assert node.commit_index == 2
    node.persisted(second)
    assert node.commit_index == 3


def test_an_entry_that_is_appended_again_is_durable_only_after_its_second_write() -> None:
    """
    A follower must not acknowledge an entry that a pending disk write is about to erase.

    Here, three writes are pending at once. The first appends an entry, the second replaces that entry, and the third
    restores it. The follower must wait until the third write completes.
    """
    node = make_node("b", ABC)
    outstanding = []
    for leader, term, entry_term in (("a", 1, 1), ("c", 2, 2), ("a", 3, 1)):
        node.step(leader, AppendEntries(term, 0, 0, 0, 0, tuple(log_of(entry_term))))
        outstanding.append(node.ready())
    stable = []
    for ready in outstanding:
        answers = node.persisted(ready)
        stable.append((node.log.stable_index, len(answers)))
    assert stable == [(0, 0), (0, 0), (1, 1)]


def test_an_acknowledgement_is_dropped_if_the_term_changes_during_its_write() -> None:
    node = make_node("b", ABC, term=1)
    node.step("a", AppendEntries(1, 0, 0, 0, 0, tuple(log_of(1))))
    ready = node.ready()
    node.step("c", Heartbeat(2, 0, 0))
    assert node.persisted(ready) == []
    assert [type(message) for _, message in drain(node)] == [HeartbeatReply]


def test_entries_that_are_replaced_before_they_are_written_are_not_acknowledged() -> None:
    """After a long pause, a follower can receive entries from two successive leaders in one batch.

    If the newer entries replace the older ones, the older ones never reach the disk and must not be acknowledged.
    """
    node = make_node("b", ABC, term=1)
    node.step("a", AppendEntries(1, 0, 0, 0, 0, tuple(log_of(1, 1))))
    node.step("c", AppendEntries(3, 0, 0, 0, 0, tuple(log_of(3))))
    (answer,) = [(name, message) for name, message in drain(node) if isinstance(message, AppendReply)]
    assert answer == ("c", AppendReply(3, 0, True, 0, 1, 3, 1))


def test_appends_that_arrive_together_get_a_single_acknowledgement() -> None:
    node = make_node("b", ABC, term=1)
    node.step("a", AppendEntries(1, 0, 0, 0, 3, tuple(log_of(1))))
    node.step("a", AppendEntries(1, 1, 1, 0, 4, tuple(log_of(1, start=1))))
    (answer,) = [message for _, message in drain(node)]
    assert answer == AppendReply(1, 4, True, 1, 2, 1, 2)


def test_committed_entries_are_returned_in_bounded_batches() -> None:
    node = make_node("a", ("a",), term=1, entries=log_of(*[1] * 10), committed_entries_max=4)
    lead(node)
    assert node.commit_index == 11
    node = make_node("b", ABC, term=1, committed_entries_max=4)
    node.step("a", AppendEntries(1, 0, 0, 10, 0, tuple(log_of(*[1] * 10))))
    portions = []
    while node.has_ready():
        ready = node.ready()
        portions.append([entry.index for entry in ready.committed])
        node.persisted(ready)
    assert portions == [[1, 2, 3, 4], [5, 6, 7, 8], [9, 10]]


def test_an_idle_node_has_nothing_ready_and_a_deadline_in_the_future() -> None:
    """Pending work or a deadline in the past would keep the node's event loop spinning."""
    node = lead(make_node("a", ABC), "b", "c")
    node.tick(node.now + 5)
    drain(node)
    assert not node.has_ready()
    assert node.deadline > node.now


# -- commit notices, heartbeats, deadlines


def test_the_commit_index_is_piggybacked_on_the_next_entry_or_heartbeat() -> None:
    node = lead(make_node("a", ABC), "b", "c")
    for _ in range(3):
        node.propose(b"x")
        drain(node)
        for name in "bc":
            acknowledge(node, name, node.last_index)
        assert [m for _, m in drain(node) if isinstance(m, Heartbeat)] == []
    node.tick(node.now + 20)
    assert drain(node) == []
    node.tick(node.deadline)
    told = [(to, m.commit) for to, m in drain(node) if isinstance(m, Heartbeat)]
    assert sorted(told) == [("b", 4), ("c", 4)]


def test_an_acknowledged_entry_replaces_a_heartbeat() -> None:
    node = lead(make_node("a", ABC), "b", "c")
    start = node.now
    node.tick(start + 30)
    node.propose(b"x")
    drain(node)
    for name in "bc":
        acknowledge(node, name, 2)
    drain(node)
    node.tick(start + 50)
    assert drain(node) == []
    node.tick(start + 100)
    assert [type(message) for _, message in drain(node)] == [Heartbeat, Heartbeat]


def test_a_sole_voter_becomes_the_leader_immediately() -> None:
    node = make_node("a", ("a",), term=4, now=1000)
    assert node.deadline == 1000
    node.tick(1000)
    drain(node)
    assert (node.role, node.commit_index) == (Role.LEADER, 1)
    node.request_read("r")
    ready = node.ready()
    assert ready.reads == [("r", 1)]
    node.persisted(ready)
    assert not node.has_ready()


def test_time_does_not_go_backwards() -> None:
    node = make_node("a", ABC)
    node.tick(100)
    node.tick(50)
    assert node.now == 100


# -- transfers, campaigns and barred nodes


def test_a_transfer_is_cancelled_when_leadership_is_lost() -> None:
    """A leftover transfer would make the node refuse proposals after its re-election (hashicorp/raft #696)."""
    node = lead(make_node("a", ABC), "b")
    assert node.transfer_leadership("c")
    assert node.is_transferring
    node.step("c", Heartbeat(2, 0, 0))
    assert not node.is_transferring
    node.tick(node.now + 1000)
    node.tick(node.deadline)
    lead(node, "b")
    node.propose(b"x")


def test_a_transfer_chooses_the_longest_log_and_refuses_proposals() -> None:
    """If the leader kept accepting entries, the target might never catch up (Thesis §3.10)."""
    node = lead(make_node("a", ABC), "b", "c")
    entry = node.propose(b"x")
    drain(node)
    acknowledge(node, "c", entry.index)
    assert node.transfer_leadership() and node.transfer_leadership("c")
    assert [to for to, message in drain(node) if isinstance(message, TimeoutNow)] == ["c"]
    with pytest.raises(Overloaded, match="transferred to c"):
        node.propose(b"y")


def test_a_late_report_of_a_snapshot_changes_nothing() -> None:
    node = lead(make_node("a", ABC), "b")
    before = node.progress
    node.report_snapshot("b", SnapshotStatus(1, False))
    assert node.progress == before


def test_a_leader_does_not_campaign() -> None:
    node = lead(make_node("a", ABC), "b")
    node.tick(node.now + 300)
    node.campaign()
    assert node.is_leader


def test_a_reelected_leader_inherits_no_reads_bytes_or_transfer_from_its_earlier_term() -> None:
    node = make_node("a", ABC, uncommitted_size_bytes_max=300, reads_pending_max=1)
    for term in (1, 3):
        lead(node, "b")
        node.request_read(term)
        node.propose(b"x" * 400)
        node.transfer_leadership("c")
        node.step("b", Heartbeat(term + 1, 0, 0))
        ready = node.ready()
        node.persisted(ready)
        assert ready.failed_reads == [term]
        node.tick(node.now + 1000)


def test_lease_reads_stay_disabled_for_the_rest_of_the_term_after_a_transfer_attempt() -> None:
    """A delayed TimeoutNow message can start an election at any time, even while the leader's lease is valid."""
    node = lead(make_node("a", ABC, reads_by_lease=True), "b")

    def read_by_lease() -> bool:
        node.tick(node.now + 50)
        beats = [m.round for to, m in drain(node) if to == "b" and isinstance(m, Heartbeat)]
        node.step("b", HeartbeatReply(node.term, beats[-1]))
        drain(node)
        node.request_read("r")
        node.tick(node.now)
        ready = node.ready()
        node.persisted(ready)
        return bool(ready.reads)

    assert read_by_lease()
    assert node.transfer_leadership("b")
    for _ in range(10):
        assert not read_by_lease()
    assert not node.is_transferring
    assert not read_by_lease()


def test_slow_disks_keep_a_leader_in_office_but_do_not_lengthen_its_lease() -> None:
    """Members with healthy disks may elect another leader after the configured timeout."""
    node = lead(make_node("a", ABC, reads_by_lease=True), "b")
    node.report_write(1000, node.now)
    node.report_stall("b", 1000, node.now)
    node.tick(node.now + 50)
    beats = [m.round for to, m in drain(node) if to == "b" and isinstance(m, Heartbeat)]
    node.step("b", HeartbeatReply(node.term, beats[-1]))

    def read_after(ticks: int) -> bool:
        node.request_read("r")
        node.tick(node.now + ticks)
        ready = node.ready()
        node.persisted(ready)
        return bool(ready.reads)

    assert read_after(0)
    assert not read_after(node.config.lease_ticks)
    assert not read_after(2 * node.config.election_ticks_max)
    assert node.is_leader
    node.tick(node.now + node.config.patience_ticks_max)
    assert not node.is_leader


def test_a_pausing_leader_writes_an_entry_as_soon_as_its_followers_have_committed_it() -> None:
    node = lead(make_node("a", ABC), "b")
    node.report_write(1000, node.now)
    entry = node.propose(b"x")
    drain(node)
    assert node.log.stable_index < entry.index
    for follower in "bc":
        node.report_reachable(follower)  # the probe includes the entry
        drain(node)
        node.step(follower, AppendReply(node.term, 0, True, entry.index - 1, entry.index, entry.term, entry.index))
    ready = node.ready()
    assert list(ready.entries) == list(ready.committed) == [entry]


def test_leadership_cannot_be_transferred_to_a_learner() -> None:
    """A learner could not win the election (tikv #4045)."""
    node = lead(make_node("a", ("a", "b"), learners=("d",)), "b")
    assert not node.transfer_leadership("d")


def test_a_learner_votes_and_does_not_campaign() -> None:
    """A learner may not know yet that it has been promoted, so an election may depend on its vote (etcd #10998)."""
    node = make_node("d", ABC, learners=("d",))
    node.tick(5000)
    assert node.role is Role.FOLLOWER
    node.step("a", RequestVote(1, 0, 0, False, False))
    (answer,) = [message for _, message in drain(node)]
    assert answer == VoteReply(1, 1, True, False)


def test_a_node_does_not_campaign_just_after_a_restart_or_a_heartbeat() -> None:
    """A leader's lease relies on followers not voting soon after they receive a heartbeat.

    A restarted node must wait too, because it may have received a heartbeat just before it stopped.
    """
    node = make_node("a", ABC, term=1)
    node.campaign()
    assert node.role is Role.FOLLOWER
    node.tick(299)
    node.step("b", Heartbeat(1, 0, 0))
    node.tick(500)
    node.campaign()
    assert node.role is Role.FOLLOWER
    fresh = make_node("a", ABC)
    fresh.campaign()
    assert fresh.role is Role.PRE_CANDIDATE


def test_a_leader_that_turns_out_to_have_lost_entries_steps_down() -> None:
    """The lost entries may have been committed, and a leader must have every committed entry."""
    node = lead(make_node("a", ABC), "b")
    node.bar_until(1, 1)
    assert (node.is_leader, node.is_barred) == (True, False)
    node.bar_until(1, 7)
    assert (node.is_leader, node.is_barred) == (False, True)


def test_rejections_from_non_members_do_not_depose_a_leader() -> None:
    """A removed node must not be able to disrupt the cluster, even if its term is higher than the leader's."""
    node = lead(make_node("a", ABC), "b")
    node.step("z", AppendReply(9, 0, False, 0, 0, 0, 0))
    node.step("z", HeartbeatReply(9, 0))
    node.step("z", VoteReply(9, 9, False, False))
    assert (node.is_leader, node.term) == (True, 1)
    assert node.counters["not_a_member"] == 3


def test_the_vote_of_a_learner_is_not_counted() -> None:
    node = make_node("a", ABC, learners=["d"])
    campaign(node, "b")
    node.step("d", VoteReply(node.term, node.term, True, False))
    assert (node.role, node.counters["not_a_member"]) == (Role.CANDIDATE, 1)


def test_a_node_whose_removal_is_uncommitted_can_be_elected_without_its_own_vote() -> None:
    """The node being removed may be the only one with an up-to-date log, so it must be electable (Thesis §4.2.2)."""
    removal = Entry(1, 1, EntryKind.CONFIGURATION, encode_configuration(Configuration(("b", "c"))))
    node = make_node("a", ABC, term=1, entries=[removal])
    campaign(node, "b", "c")
    node.step("b", VoteReply(2, 2, True, False))
    assert node.role is Role.CANDIDATE
    node.step("c", VoteReply(2, 2, True, False))
    assert node.is_leader


# -- invalid messages and lost data

numbers = st.integers(-2, 6)
booleans = st.booleans()
entries = st.lists(st.builds(Entry, numbers, numbers, st.integers(0, 4), st.sampled_from([b"", b"x"])), max_size=3)
metas = st.builds(SnapshotMeta, numbers, numbers, st.just(Configuration(ABC)))
any_message = st.one_of(
    st.builds(RequestVote, numbers, numbers, numbers, booleans, booleans),
    st.builds(VoteReply, numbers, numbers, booleans, booleans),
    st.builds(AppendEntries, numbers, numbers, numbers, numbers, numbers, entries.map(tuple)),
    st.builds(AppendReply, numbers, numbers, booleans, numbers, numbers, numbers, numbers),
    st.builds(Heartbeat, numbers, numbers, numbers),
    st.builds(HeartbeatReply, numbers, numbers),
    st.builds(InstallSnapshot, numbers, metas),
    st.builds(TimeoutNow, numbers),
)


@pytest.mark.slow
@settings(max_examples=200)
@given(booleans, st.lists(st.tuples(st.sampled_from(["a", "b", "c", "z", ""]), any_message), max_size=12))
def test_no_message_makes_a_node_raise(is_leading: bool, messages: list[tuple[str, RaftMessage]]) -> None:
    node = make_node("a", ABC, term=2, entries=log_of(1, 2))
    if is_leading:
        lead(node, "b")
    for sender, message in messages:
        node.step(sender, message)
        node.check_invariants()
        node.tick(node.now + 40)
        drain(node)


def test_an_unknown_message_is_counted() -> None:
    node = make_node("a", ABC)
    node.step("b", SnapshotStatus(1, True))  # type: ignore[arg-type]
    node.step("a", Heartbeat(1, 0, 0))
    assert node.counters == {"malformed": 2}


def test_entries_that_a_follower_has_lost_no_longer_count_and_are_resent() -> None:
    node = make_node("a", ("a", "b", "c", "d", "e"), term=1)
    lead(node, "b", "c")
    first = node.log.last_index
    node.propose(b"second")
    drain(node)
    acknowledged = AppendReply(node.term, 0, True, first, first + 1, node.term, first + 1)
    node.step("b", acknowledged)
    drain(node)
    assert node.progress["b"].match == first + 1
    node.report_reachable("b")
    node.report_lost("b", first)
    assert node.progress["b"].match == 0
    assert node.progress["b"].next == first + 1
    assert node.counters["matches_taken_back"] == 1
    node.step("c", acknowledged)
    sent = drain(node)
    assert node.commit_index < first + 1
    assert [message.prev_index for to, message in sent if to == "b" and isinstance(message, AppendEntries)] == [first]
    node.step("b", acknowledged)
    drain(node)
    assert node.commit_index == first + 1


def test_a_loss_reported_for_a_non_member_or_the_leader_itself_changes_nothing() -> None:
    node = make_node("a", ABC, term=1)
    lead(node, "b")
    before = node.progress
    node.report_lost("z", 0)
    node.report_lost("a", 0)
    assert node.progress == before


def test_a_follower_that_wants_commits_is_notified_immediately() -> None:
    node = lead(make_node("a", ABC), "b", "c")
    drain(node)
    entry = node.propose(b"x")
    drain(node)
    for follower, wants in (("b", True), ("c", False)):
        reply = AppendReply(node.term, 0, True, entry.index, entry.index, node.term, entry.index, wants_commits=wants)
        node.step(follower, reply)
    assert drain(node) == [("b", Heartbeat(node.term, entry.index, 0, wants_answer=False))]


def test_count_before_is_limited_by_both_count_and_size() -> None:
    """The entries kept in memory after a snapshot may be large, so limiting only their number is not enough."""
    entries = [Entry(1, index, EntryKind.COMMAND, bytes(100)) for index in range(1, 11)]
    log = make_node("a", ABC, term=1, entries=entries).log
    size = 100 + ENTRY_OVERHEAD_BYTES
    assert log.count_before(8, 3, 100 * size) == 3
    assert log.count_before(8, 100, 100 * size) == 8
    assert log.count_before(8, 100, 5 * size) == 5
    assert log.count_before(8, 100, size - 1) == 0
