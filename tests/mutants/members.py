"""Defects of changes of members."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_TESTS = ("tests/unit/node/test_members.py",)

MUTANTS = (
    Mutant(
        "voters-change-without-joint-consensus",
        "Thesis §4.1, figure 4.2: the old and the new voters have quorums that do not meet",
        (
            replace(
                "coordlib.node.member.reconfiguration:next_configuration",
                "() if voters == present.voters else present.voters",
                "_mutant_hit(())",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "joint-consensus-ends-before-it-is-committed",
        "camunda #60086: the new voters decide alone, although the old ones have not agreed",
        (
            replace(
                "coordlib.node.member.reconfiguration:Reconfiguration.tick",
                "machine.applied_index < self._step_index",
                "(machine.applied_index < self._step_index and not raft.configuration.outgoing)",
            ),
            replace(
                "coordlib.raft.leader:Leader.propose",
                "log.configuration_index > log.commit_index",
                "_mutant_hit(False)",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "joint-commit-counts-only-the-new-voters",
        "etcd joint_commit.txt: the old voters can elect a leader that lacks a committed entry",
        (
            replace(
                "coordlib.raft.progress:ProgressTracker.reached",
                "if self._outgoing:",
                "if self._outgoing and not _mutant_hit():",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "learner-counts-in-the-commit-quorum",
        "Thesis §4.2.1: an entry is committed that no quorum of voters has",
        (
            replace(
                "coordlib.raft.progress:ProgressTracker.configure",
                "for name in configuration.voters]",
                "for name in configuration.voters + _mutant_hit(configuration.learners)]",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "newcomer-votes-before-it-has-caught-up",
        "Thesis §4.2.1, figure 4.4: the cluster stops while a new voter copies the log",
        (
            replace(
                "coordlib.node.member.reconfiguration:next_configuration",
                "seat.since not in awaited",
                "_mutant_hit()",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "new-disk-is-counted-for-the-old-one",
        "RethinkDB #5289: a member with an old configuration is elected by an empty disk with a known name",
        (
            replace(
                "coordlib.node.log.raft_log:RaftLog._is_namesake",
                "return since >",
                "return not _mutant_hit() and since >",
            ),
        ),
        tests=_TESTS,
        unseen="a member must miss several changes, and then meet only a successor without a log",
    ),
    Mutant(
        "configuration-does-not-say-which-disks-it-means",
        "a member counts the vote of a replaced disk for its successor",
        (
            replace(
                "coordlib.node.log.raft_log:RaftLog._take_configuration",
                "membership.learn(version, seats)",
                "_mutant_hit()",
            ),
        ),
        tests=_TESTS,
        unseen="a member almost always hears of the list in two other ways first",
    ),
    Mutant(
        "replaced-disk-takes-the-new-seat",
        "RethinkDB: a late request to join brings back a removed member, and its successor is refused",
        (replace("coordlib.node.log.peers:Peers.take_offer", "(peer.since or", "(_mutant_hit(False) or"),),
        tests=_TESTS,
    ),
    Mutant(
        "removed-member-is-not-told",
        "camunda #57390: a removed member runs on, and its application waits for ever",
        (
            replace(
                "coordlib.node.log.peers:Peers.check_seat",
                "if not self.membership.version:",
                "if _mutant_hit():",
            ),
        ),
        tests=_TESTS,
    ),
    Mutant(
        "change-begins-without-a-quorum-of-new-voters",
        "etcd (strict-reconfig-check): the removal of a healthy member stops the cluster",
        (
            replace(
                "coordlib.node.member.reconfiguration:next_configuration",
                "voters = present.voters  #",
                "voters = _mutant_hit(voters) or present.voters  #",
            ),
        ),
        tests=_TESTS,
        unseen="progress is required only after the repair, when all members run",
    ),
    Mutant(
        "newcomer-votes-before-it-has-the-eventual-maps",
        "the old members leave, and take the only copies of eventual maps with them",
        (
            replace(
                "coordlib.node.common.gossip:Gossip.has_read_all",
                "return not self",
                "return _mutant_hit() or not self",
            ),
        ),
        tests=_TESTS,
        unseen="its eventual maps fit into one message",
    ),
)
