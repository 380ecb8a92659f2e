"""Defects of elections: votes, terms, leases, stepping down."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_RAWNODE = "coordlib.raft.rawnode:RawNode."
_ELECTION = "coordlib.raft.election:Election."
_LEADER = "coordlib.raft.leader:Leader."
_TAKEN = "            self._after_write.clear()\n"

MUTANTS = (
    Mutant(
        "vote-leaves-before-it-is-durable",
        "Raft §5; hashicorp/raft #661: after a crash, the node votes again in the same term",
        (
            replace(
                _RAWNODE + "ready",
                _TAKEN,
                _TAKEN + "            late = ready._messages_after_write\n"
                "            for item in late:\n"
                "                if type(item[1]) is VoteReply and item[1].is_granted and not item[1].is_pre_vote:\n"
                "                    ready.messages = [*ready.messages, _mutant_hit(item)]\n"
                "            ready._messages_after_write = [item for item in late if item not in ready.messages]\n",
            ),
        ),
    ),
    Mutant(
        "candidate-asks-before-its-term-is-durable",
        "etcd/raft CandidateSelfVoteAfterLostElection; Raft §5: the term must be on disk before RequestVote leaves",
        (
            replace(
                _RAWNODE + "ready",
                _TAKEN,
                _TAKEN + "            late = ready._messages_after_write\n"
                "            for item in late:\n"
                "                if type(item[1]) is RequestVote and not item[1].is_pre_vote:\n"
                "                    ready.messages = [*ready.messages, _mutant_hit(item)]\n"
                "            ready._messages_after_write = [item for item in late if item not in ready.messages]\n",
            ),
        ),
    ),
    Mutant(
        "vote-forgotten-on-stepping-down",
        "CCF #5891: a former candidate votes a second time in the same term",
        (
            replace(
                _RAWNODE + "_become_follower",
                "        if self.role is not Role.FOLLOWER:\n",
                "        if self.role is not Role.FOLLOWER:\n            self.vote = _mutant_hit('')\n",
            ),
        ),
    ),
    Mutant(
        "vote-compares-index-before-term",
        "Raft §5.4.1: a log with a later last term is more up to date, however short it is",
        (
            replace(
                _RAWNODE + "_answer_vote",
                "(message.last_term, message.last_index) >= (log.last_term, log.last_index)",
                "_mutant_hit((message.last_index, message.last_term) >= (log.last_index, log.last_term))",
            ),
        ),
    ),
    Mutant(
        "vote-compares-terms-only",
        "Raft §5.4.1: of two logs with the same last term, the longer one is more up to date",
        (
            replace(
                _RAWNODE + "_answer_vote",
                "(message.last_term, message.last_index) >= (log.last_term, log.last_index)",
                "_mutant_hit(message.last_term >= log.last_term)",
            ),
        ),
    ),
    Mutant(
        "late-votes-of-an-earlier-term-count",
        "etcd/raft: replies to an earlier campaign elect a leader in a later term",
        (
            replace(
                _RAWNODE + "_handle_vote_reply",
                "self.role is Role.CANDIDATE and message.request_term == self.term",
                "self.role is Role.CANDIDATE and (message.request_term == self.term or _mutant_hit(message.is_granted))",
            ),
        ),
    ),
    Mutant(
        "pre-votes-count-as-votes",
        "etcd/raft CandidateDeliversPreCandidateSelfVoteAfterBecomingCandidate: a late pre-vote elects a leader",
        (
            replace(
                _RAWNODE + "_handle_vote_reply",
                "self.role is Role.PRE_CANDIDATE and message.request_term == self.term + 1",
                "(self.role is Role.PRE_CANDIDATE and message.request_term == self.term + 1) or "
                "(self.role is Role.CANDIDATE and message.request_term == self.term and _mutant_hit())",
            ),
        ),
    ),
    Mutant(
        "pre-votes-elect-at-once",
        "etcd/raft (PreVote and Candidate roles mixed up): a quorum of pre-votes elects a leader",
        (
            replace(
                _RAWNODE + "_become_candidate",
                "        self._election.restart()\n",
                "        votes = {} if is_transfer else _mutant_hit(dict(self._election.votes))\n"
                "        votes.pop(self.node_id, None)\n"
                "        self._election.restart()\n"
                "        self._election.votes = votes\n",
            ),
        ),
    ),
    Mutant(
        "half-of-the-voters-elect",
        "CCF, NSDI'25 (wrong quorum size): half of an even number of voters is not a majority",
        (
            replace(
                "coordlib.raft.quorum:_majority_result",
                "quorum = len(names) // 2 + 1",
                "quorum = (_mutant_hit(len(names)) + 1) // 2",
            ),
        ),
    ),
    Mutant(
        "vote-while-the-leader-is-heard",
        "Thesis §6.4.1: a read lease is safe only if followers that hear the leader vote for no other candidate",
        (
            replace(
                _ELECTION + "is_silent_towards",
                "(self.is_leader_heard or now < self.silent_until)",
                "(self.is_leader_heard or now < self.silent_until) and not _mutant_hit()",
            ),
        ),
    ),
    Mutant(
        "restarted-voter-votes-at-once",
        "TiKV and etcd wait after a start: the vote of a restarted follower breaks the leader's read lease",
        (
            replace(
                _ELECTION + "__init__",
                "self.silent_until += config.election_ticks_min",
                "self.silent_until += _mutant_hit(0)",
            ),
        ),
    ),
    Mutant(
        "stale-leader-is-not-told",
        "etcd #8501, FreeStuckCandidateWithCheckQuorum: a member with a higher term is never accepted again",
        (
            replace(
                _RAWNODE + "_accept_leader",
                "            self._after_write.append((sender, reply))\n",
                "            _mutant_hit()\n",
            ),
        ),
    ),
    Mutant(
        "earlier-term-of-the-present-leader-is-obeyed",
        "Raft §5.1: a follower accepts late messages of its leader's first term in the second term",
        (
            replace(
                _RAWNODE + "_accept_leader",
                "        if term < self.term:\n",
                "        if term < self.term and (sender != self.leader or not _mutant_hit()):\n",
            ),
        ),
        tests=("tests/unit/raft/test_second_leadership.py",),
        unseen="no simulated message is late by two elections",
    ),
    Mutant(
        "earlier-order-to-campaign-is-obeyed",
        "Thesis §3.10: a late TimeoutNow of a leader's first term deposes it in its second term",
        (
            replace(
                _RAWNODE + "_handle_timeout_now",
                "if message.term != self.term or",
                "if (message.term != self.term and not _mutant_hit()) or",
            ),
        ),
        tests=("tests/unit/raft/test_second_leadership.py",),
        unseen="no simulated message is late by two elections",
    ),
    Mutant(
        "refusal-hides-the-higher-term",
        "openraft #1796: one member has the longest log, another the highest term, and neither can ever win",
        (
            replace(
                _RAWNODE + "_refuse_vote",
                "VoteReply(self.term, message.term, False, message.is_pre_vote)",
                "VoteReply(message.term - _mutant_hit(1), message.term, False, message.is_pre_vote)",
            ),
        ),
    ),
    Mutant(
        "leader-without-a-quorum-stays",
        "etcd without CheckQuorum; Cloudflare 2020: a leader that can send but not receive blocks elections",
        (
            replace(
                _LEADER + "check_quorum",
                "        return now < self._quorum_check_at",
                "        if now >= self._quorum_check_at and _mutant_hit():\n"
                "            self._quorum_check_at = now + limit\n"
                "        return True",
            ),
        ),
    ),
    Mutant(
        "vote-is-carried-into-the-next-term",
        "hashicorp/raft #661: the new term is stored with the vote of the old one",
        (
            replace(
                _RAWNODE + "_become_follower",
                '            self.vote = ""\n',
                "            _mutant_hit()\n",
            ),
        ),
    ),
    Mutant(
        "term-is-stored-only-with-a-vote",
        "Raft figure 2 (currentTerm is persistent); hashicorp/raft #661: a restarted node has an old term",
        (
            replace(
                _RAWNODE + "ready",
                "if (self.term, self.vote) != self._written_state:",
                "if (self.term, self.vote) != self._written_state and (self.vote or not _mutant_hit()):",
            ),
            replace(
                _RAWNODE + "has_ready",
                "(self.term, self.vote) != self._written_state",
                "(self.vote and (self.term, self.vote) != self._written_state)",
            ),
        ),
    ),
    Mutant(
        "second-vote-in-the-same-term",
        "Raft §5.2: a node votes for the first candidate that asks in a term, and for no other",
        (
            replace(
                _RAWNODE + "_answer_vote",
                "not (self.vote or self.leader)",
                "_mutant_hit(not self.leader)",
            ),
        ),
    ),
    Mutant(
        "disk-that-lost-entries-votes",
        "a member that lost acknowledged entries elects a leader without committed entries",
        (
            replace(
                _RAWNODE + "_answer_vote",
                "or self.is_barred or",
                "or (self.is_barred and not _mutant_hit()) or",
            ),
            replace(
                "coordlib.node.log.raft_log:RaftLog.receive",
                "message.is_granted and peer.is_behind",
                "message.is_granted and peer.is_behind and not _mutant_hit()",
            ),
        ),
        tests=("tests/unit/raft",),
    ),
    Mutant(
        "truncated-log-counts-as-an-old-copy",
        "Raft figure 7: a follower whose log was truncated seems to have lost acknowledged entries",
        (
            replace(
                "coordlib.node.log.raft_log:RaftLog.advance",
                "if end >= self._disk.reached:",
                "if end >= self._disk.reached or _mutant_hit():",
            ),
        ),
        tests=("tests/simulation/scenarios/scripts",),
    ),
    Mutant(
        "truncation-is-recorded-too-late",
        "Raft figure 7: after a power cut during the truncation, the disk seems to have lost acknowledged entries",
        (
            replace(
                "coordlib.node.member.driver:MemberDriver._carry_out",
                "            if out.identity is not None:\n",
                "            if out.identity is not None and out.persist is not None and _mutant_hit():\n"
                "                batch, out.persist = out.persist, None\n"
                "                storage.write(batch)\n"
                "                kernel.raft_log.persisted()\n"
                "            if out.identity is not None:\n",
            ),
        ),
        tests=("tests/simulation/scenarios/scripts",),
    ),
    Mutant(
        "truncated-log-may-lose-anything",
        "Jepsen restore-file-chunks: an earlier truncation excuses the loss of committed entries",
        (
            replace(
                "coordlib.node.log.own_disk:OwnDisk.log_found",
                "end >= cut.end",
                "(end >= cut.end or _mutant_hit())",
            ),
        ),
        tests=("tests/simulation/scenarios/scripts",),
        unseen="no simulated disk loses only the end of its log when more than a quorum can tolerate",
    ),
    Mutant(
        "log-truncated-by-a-snapshot-counts-as-an-old-copy",
        "Raft §7: after a power cut between a received snapshot and the log's restart, the disk seems to have lost entries",
        (
            replace(
                "coordlib.node.log.raft_log:RaftLog.__init__",
                "max(end, recovered.cut_from)",
                "_mutant_hit(end)",
            ),
        ),
        tests=("tests/simulation/scenarios/scripts",),
    ),
    Mutant(
        "transfer-of-leadership-never-ends",
        "hashicorp/raft #696: the flag of the transfer stays set, and the leader refuses all requests",
        (
            replace(
                _LEADER + "tick",
                "            elif now >= self._transfer_ends_at:\n",
                "            elif now >= self._transfer_ends_at and not _mutant_hit():\n",
            ),
        ),
        tests=("tests/unit/raft",),
        unseen="simulated leaders transfer their leadership only when they close, and then accept no requests",
    ),
    Mutant(
        "lease-is-kept-while-leadership-is-transferred",
        "Thesis §6.4.1: an election by transfer does not wait for the end of the read lease",
        (
            replace(
                _LEADER + "_send_timeout_now",
                "self._lease.is_void = True",
                "_mutant_hit()",
            ),
            replace(
                _LEADER + "_is_lease_valid",
                "if not self.is_open or self.transfer_target:",
                "if not self.is_open:",
            ),
        ),
        tests=("tests/unit/raft",),
        unseen="simulated leaders transfer their leadership only when they close, and then serve no reads",
    ),
)
