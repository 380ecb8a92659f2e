"""Bugs that cost a cluster its leader or its locks while disks are slow, or that keep a slow leader in office."""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant

_SLOW_DISKS = "tests/simulation/test_slow_disks.py::"

MUTANTS = (
    Mutant(
        "election-does-not-wait-for-slow-votes",
        "each election times out before its votes are durable, so all locks are lost",
        _SLOW_DISKS + "test_members_with_slow_disks_replace_their_leader_before_a_lock_is_lost[kill-1000]",
        [Edit("coordlib.raft.patience:Patience.for_election", "SYNCS_PER_ELECTION", "_mutant_hit(0)")],
    ),
    Mutant(
        "leader-does-not-wait-for-a-first-slow-write",
        "the leader steps down as soon as its only follower's disk becomes slow",
        _SLOW_DISKS + "test_two_members_of_three_settle_on_a_leader[follower-0.3]",
        [Edit("coordlib.raft.patience:Patience.for_follower", "TIMEOUTS_PER_FIRST_STALL", "_mutant_hit(0)")],
    ),
    Mutant(
        "healthy-followers-wait-for-a-slow-leader",
        "one slow disk lengthens every member's timeout, which delays a failover",
        _SLOW_DISKS + "test_members_with_healthy_disks_replace_a_slow_leader_within_the_election_timeout",
        [Edit("coordlib.raft.patience:Patience._time_for_leader", "[self._config.node_id]", "_mutant_hit([leader])")],
    ),
    Mutant(
        "leader-does-not-pause-after-a-stall",
        "each hop of a keep-alive waits for a disk, until holders give up their locks",
        _SLOW_DISKS + "test_large_writes_and_their_snapshots_cost_no_lock",
        [
            Edit(
                "coordlib.raft.leader:LeaderState.pause_after", ">= timeout and", ">= timeout and not _mutant_hit() and"
            )
        ],
    ),
    Mutant(
        "snapshot-continues-during-an-election",
        "a snapshot's syncs double the length of an election, which then outlasts the sessions",
        _SLOW_DISKS + "test_a_snapshot_does_not_delay_an_election_on_slow_disks",
        [
            Edit(
                "coordlib.node.disk_log.replicated_log:ReplicatedLog.report_write",
                "not self.raft.is_between_leaders",
                "_mutant_hit()",
            )
        ],
    ),
    Mutant(
        "leadership-passes-to-an-equally-slow-member",
        "members with slow disks hand the leadership to each other, and each change is an outage",
        _SLOW_DISKS + "test_there_is_no_election_if_all_disks_are_slow[3-300-0.3]",
        [Edit("coordlib.node.member.leadership:Leadership.peer_was_late", "now + STALLS_MS", "_mutant_hit(0)")],
    ),
)
