"""Tests of the steps by which a leader reaches the requested membership.

`test_membership_changes.py` covers whole clusters.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from coordlib.machine.members import LEARNER, LEAVING, REPLACED, MemberRecord, MemberRegistry
from coordlib.node.actions import Actions
from coordlib.node.member.reconfiguration import STEP_EVERY_MS, Reconfiguration, next_configuration
from coordlib.raft.messages import Configuration
from tests.support.harnesses.machine import MachineDriver

ELECTION_MS = 100
A, B, NEW = MemberRecord("a"), MemberRecord("b"), MemberRecord("c", "", b"disk", 7, LEARNER)
LEAVES = A._replace(removal=LEAVING)


@pytest.mark.parametrize(
    ("present", "records", "current", "wanted"),
    [
        # Members that were added together become voters together, and no voter leaves before then.
        ("a/cd/", [LEAVES, NEW, NEW._replace(name="d")], "ac", "a/cd/"),
        ("a/cd/", [LEAVES, NEW, NEW._replace(name="d")], "acd", "cd//a"),
        # A removal does not wait for a permanent learner, and removing a lost disk does not wait for a newcomer.
        ("ab/c/", [LEAVES, B, NEW._replace(goal=LEARNER)], "ab", "b/c/ab"),
        ("ab/c/", [A._replace(removal=REPLACED), B, NEW], "b", "b/c/ab"),
        # A joint configuration ends before the next change begins.
        ("ab/c/a", [A, B, NEW], "abc", "ab/c/"),
    ],
)
def test_the_next_configuration_moves_towards_the_requested_membership(
    present: str, records: list[MemberRecord], current: str, wanted: str
) -> None:
    # Configurations are written as "voters/learners/outgoing voters", with one letter per member.
    before, after = (Configuration(*map(tuple, text.split("/"))) for text in (present, wanted))
    assert next_configuration(before, records, current) == after


class Leader:
    """A leader, "a", with a mock Raft node. Its peers, the voter "b" and the learner "c", are fully caught up."""

    def __init__(self, *records: MemberRecord) -> None:
        members = MachineDriver().machine.kind(MemberRegistry)
        members._store(records, 1)
        self.raft = Mock(node_id="a", term=1, is_leader=True, is_transferring=False, commit_index=10)
        self.raft.configuration = Configuration(("a", "b"), ("c",))
        self.raft.config.election_ticks_max = ELECTION_MS
        self.raft.progress = {name: SimpleNamespace(match=10) for name in "abc"}
        self.service, self.hand_over = Mock(is_ready=True, term=1), Mock()
        self.raft.propose.return_value.index = self.service.propose_internal.return_value.index = 11
        group = Mock(service=self.service, machine=Mock(applied_index=10, kind=lambda _: members))
        self.steps = Reconfiguration(self.raft, group, Actions(0), lambda name: name != "a", self.hand_over)
        self.now = 0

    def run(self, ms: int) -> int:
        """Run for `ms` without applying any entries, and return the total number of entries proposed so far."""
        for _ in range(ms // STEP_EVERY_MS):
            self.now += STEP_EVERY_MS
            self.steps.tick(self.now)
        return int(self.raft.propose.call_count + self.service.propose_internal.call_count)


@pytest.mark.parametrize(
    ("newcomer", "entries"), [(NEW._replace(goal=LEARNER), 0), (NEW, 1), (NEW._replace(role=""), 1)]
)
def test_a_step_waits_until_the_previous_one_is_applied(newcomer: MemberRecord, entries: int) -> None:
    assert Leader(A, B, newcomer).run(ELECTION_MS) == entries


@pytest.mark.parametrize(
    ("part", "name", "value"),
    [
        ("raft", "is_leader", False),
        ("raft", "is_transferring", True),
        ("raft", "term", 2),
        ("service", "is_ready", False),
    ],
)
def test_only_a_leader_that_has_applied_the_earlier_terms_takes_a_step(part: str, name: str, value: Any) -> None:
    leader = Leader(A, B, NEW)
    setattr(getattr(leader, part), name, value)
    assert leader.run(ELECTION_MS) == 0


@pytest.mark.parametrize(("lag", "entries"), [(4, 1), (11, 0)])
def test_a_newcomer_gets_its_vote_only_if_it_lags_by_less_than_two_election_timeouts(lag: int, entries: int) -> None:
    leader = Leader(A, B, NEW)
    # The log grows by five entries per election timeout. The newcomer already has the entry that added it.
    for index in range(20, 60):
        leader.raft.commit_index = leader.raft.progress["a"].match = leader.raft.progress["b"].match = index
        leader.raft.progress["c"].match = index - lag if index > 40 else 0
        leader.run(STEP_EVERY_MS)
    assert leader.run(0) == entries


@pytest.mark.parametrize("begins", [True, False])
def test_a_leaving_leader_tries_one_transfer_and_then_removes_itself(begins: bool) -> None:
    leader = Leader(LEAVES, B, NEW._replace(goal=LEARNER))
    leader.raft.configuration = Configuration(("b",), ("c",), ("a", "b"))
    leader.hand_over.side_effect = lambda raft: setattr(raft, "is_transferring", begins)
    assert leader.run(STEP_EVERY_MS) == (0 if begins else 1)
    leader.raft.is_transferring = False
    assert (leader.run(ELECTION_MS), leader.hand_over.call_count) == (1, 1)
