"""
Bugs in leader election.

They allow two leaders in one term, let a member that lacks committed entries win, or prevent any member from winning.
"""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, Seeds, scenario, unit_test

MUTANTS = (
    Mutant(
        "vote-is-sent-before-it-is-durable",
        "Raft §5; hashicorp/raft #661: after a crash, the node votes again in the same term",
        Seeds(0),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode.ready",
                "            self._after_write.clear()\n",
                "            self._after_write.clear()\n"
                "            late = ready._messages_after_write\n"
                "            for item in late:\n"
                "                if type(item[1]) is VoteReply and item[1].is_granted and not item[1].is_pre_vote:\n"
                "                    ready.messages = [*ready.messages, _mutant_hit(item)]\n"
                "            ready._messages_after_write = [item for item in late if item not in ready.messages]\n",
            )
        ],
    ),
    Mutant(
        "vote-forgotten-on-stepping-down",
        "CCF #5891: a former candidate votes a second time in the same term",
        scenario("elections-a-former-candidate-votes-once"),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode._become_follower",
                "        if self.role is not Role.FOLLOWER:\n",
                "        if self.role is not Role.FOLLOWER:\n            self.vote = _mutant_hit('')\n",
            )
        ],
    ),
    Mutant(
        "vote-compares-index-before-term",
        "Raft §5.4.1: a log with a later last term is more up to date, however short it is",
        scenario("elections-an-older-last-term-does-not-win-by-length"),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode._answer_vote",
                "(message.last_term, message.last_index) >= (log.last_term, log.last_index)",
                "_mutant_hit((message.last_index, message.last_term) >= (log.last_index, log.last_term))",
            )
        ],
    ),
    Mutant(
        "late-votes-of-an-earlier-term-count",
        "etcd/raft: replies to an earlier campaign elect a leader in a later term",
        scenario("elections-a-vote-of-an-earlier-term-does-not-count"),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode._handle_vote_reply",
                "self.role is Role.CANDIDATE and message.request_term == self.term",
                "self.role is Role.CANDIDATE and (message.request_term == self.term or "
                "_mutant_hit(message.is_granted))",
            )
        ],
    ),
    Mutant(
        "pre-votes-count-as-votes",
        "etcd/raft CandidateDeliversPreCandidateSelfVoteAfterBecomingCandidate: a late pre-vote elects a leader",
        scenario("elections-a-pre-vote-is-not-a-vote"),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode._handle_vote_reply",
                "self.role is Role.PRE_CANDIDATE and message.request_term == self.term + 1",
                "(self.role is Role.PRE_CANDIDATE and message.request_term == self.term + 1) or "
                "(self.role is Role.CANDIDATE and message.request_term == self.term and _mutant_hit())",
            )
        ],
    ),
    Mutant(
        "half-of-the-voters-elect",
        "CCF, NSDI'25 (wrong quorum size): half of an even number of voters is not a majority",
        scenario("elections-half-of-the-voters-cannot-elect-a-leader"),
        [
            Edit(
                "coordlib.raft.quorum:_majority_result",
                "quorum = len(names) // 2 + 1",
                "quorum = (_mutant_hit(len(names)) + 1) // 2",
            )
        ],
    ),
    Mutant(
        "second-vote-in-the-same-term",
        "Raft §5.2: a node votes for the first candidate that asks in a term, and for no other",
        Seeds(0),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode._answer_vote",
                "not (self.vote or self.leader)",
                "_mutant_hit(not self.leader)",
            )
        ],
    ),
    Mutant(
        "disk-that-lost-entries-votes",
        "a member that lost acknowledged entries elects a leader that lacks committed entries",
        scenario("persistence-a-truncated-log-loses-its-end"),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode._answer_vote",
                "or self.is_barred or",
                "or (self.is_barred and not _mutant_hit()) or",
            ),
            Edit(
                "coordlib.node.disk_log.replicated_log:ReplicatedLog.receive",
                "message.is_granted and peer.is_behind",
                "message.is_granted and peer.is_behind and not _mutant_hit()",
            ),
        ],
    ),
    Mutant(
        "leader-without-a-quorum-stays",
        "etcd without CheckQuorum; Cloudflare 2020: a leader that can send but not receive blocks elections",
        scenario("elections-a-leader-that-cannot-receive"),
        [
            Edit(
                "coordlib.raft.leader:LeaderState.check_quorum",
                "        return now < self._quorum_check_at",
                "        if now >= self._quorum_check_at and _mutant_hit():\n"
                "            self._quorum_check_at = now + limit\n"
                "        return True",
            )
        ],
    ),
    Mutant(
        "refusal-hides-the-higher-term",
        "openraft #1796: one member has the longest log, another the highest term, and neither can ever win",
        scenario("elections-a-former-candidate-votes-once"),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode._refuse_vote",
                "VoteReply(self.term, message.term,",
                "VoteReply(message.term - _mutant_hit(1), message.term,",
            )
        ],
    ),
    Mutant(
        "earlier-term-of-the-present-leader-is-obeyed",
        "Raft §5.1: a follower accepts late messages of its leader's first term in the second term",
        unit_test(
            "raft/test_second_leadership.py", "test_messages_from_earlier_terms_have_no_effect_after_a_reelection"
        ),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode._accept_leader",
                "        if term < self.term:\n",
                "        if term < self.term and (sender != self.leader or not _mutant_hit()):\n",
            )
        ],
    ),
    Mutant(
        "new-disk-is-counted-for-the-old-one",
        "RethinkDB #5289: a member with an old configuration is elected by an empty disk with a known name",
        unit_test(
            "node/member/test_membership_changes.py", "test_a_new_disk_does_not_vote_in_the_place_of_the_old_one"
        ),
        [
            Edit(
                "coordlib.node.disk_log.replicated_log:ReplicatedLog._is_namesake",
                "return since >",
                "return not _mutant_hit() and since >",
            )
        ],
    ),
    Mutant(
        "truncated-configuration-stays-in-force",
        "Thesis §4.1: a member counts votes by a configuration that a later leader has replaced",
        unit_test("raft/test_rawnode.py", "test_a_truncated_configuration_is_no_longer_in_force"),
        [Edit("coordlib.raft.log:RaftLog._truncate", ".since >= index:", ".since >= index and not _mutant_hit():")],
    ),
    Mutant(
        "removed-leader-keeps-leading",
        "Thesis §4.2.2: a leader must step down when a configuration without it is committed",
        unit_test("raft/test_rawnode.py", "test_a_leader_steps_down_when_its_removal_is_committed"),
        [Edit("coordlib.raft.leader:LeaderState.advance_commit", "self.is_removed = True", "_mutant_hit()")],
    ),
    Mutant(
        "voters-change-without-joint-consensus",
        "Thesis §4.1, figure 4.2: the old and the new voters have quorums that do not overlap",
        Seeds(14),
        [
            Edit(
                "coordlib.node.member.reconfiguration:next_configuration",
                "() if voters == present.voters else present.voters",
                "_mutant_hit(())",
            )
        ],
    ),
)
