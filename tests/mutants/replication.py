"""Defects of replication and commit: acknowledgements, quorums, truncation, replies."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_FOLLOWER = "coordlib.raft.follower:Follower."
_LEADER = "coordlib.raft.leader:Leader."
_LOG = "coordlib.raft.log:RaftLog."
_RAWNODE = "coordlib.raft.rawnode:RawNode."
_SERVICE = "coordlib.node.member.group:RequestService."
_TAKEN = "            self._after_write.clear()\n"

MUTANTS = (
    Mutant(
        "earlier-term-is-committed-by-counting",
        "Raft figure 8; logcabin #44: a committed entry is overwritten by a later leader",
        (
            replace(
                _LEADER + "advance_commit",
                "or index < self.first_index:",
                "or (index < self.first_index and not _mutant_hit()):",
            ),
        ),
    ),
    Mutant(
        "half-of-the-voters-commit",
        "CCF, NSDI'25 (wrong quorum size): half of an even number of voters is not a majority",
        (
            replace(
                "coordlib.raft.quorum:value_reached",
                "return sorted(values)[(count - 1) >> 1]",
                "return sorted(values)[_mutant_hit(count) >> 1]",
            ),
        ),
    ),
    Mutant(
        "heartbeat-commits-past-the-match",
        'etcd handleHeartbeat ("tocommit out of range"), tikv #994: the commit index passes the known matching entries',
        (
            replace(
                _LEADER + "take_messages",
                "commit = min(log.commit_index, progress.match)",
                "commit = log.commit_index",
            ),
            replace(
                _FOLLOWER + "handle_heartbeat",
                "        if message.term == self._verified_term:\n",
                "        log.commit_to(_mutant_hit(min(message.commit, log.last_index)))\n"
                "        if message.term == self._verified_term:\n",
            ),
        ),
    ),
    Mutant(
        "heartbeat-commits-what-an-earlier-run-acknowledged",
        "PAR (FAST'18), Raft figure 7: the disk lost the acknowledged entry and holds another one there",
        (
            replace(
                _FOLLOWER + "handle_heartbeat",
                "        if message.term == self._verified_term:\n",
                "        if not self._verified_term and message.commit <= log.last_index:\n"
                "            log.commit_to(_mutant_hit(message.commit))\n"
                "        if message.term == self._verified_term:\n",
            ),
        ),
        tests=("tests/simulation/scenarios/scripts",),
        unseen="all other members have the lost entry, so this disk cannot hold another one at that index",
    ),
    Mutant(
        "new-run-of-a-follower-is-not-probed",
        "Raft §5.3: after a late acknowledgement of its earlier run, a follower never learns the commit index",
        (
            replace(
                "coordlib.node.log.raft_log:RaftLog._take_announcement",
                "raft.report_reachable(name)",
                "_mutant_hit()",
            ),
        ),
        tests=("tests/simulation/scenarios/scripts",),
        unseen="needs a lost probe and a late acknowledgement, and no requests after them",
    ),
    Mutant(
        "append-commits-past-its-entries",
        "Raft figure 2 (AppendEntries 5): the commit index stops at the last new entry, not at the end of the log",
        (
            replace(
                _FOLLOWER + "handle_append",
                "log.commit_to(min(message.commit, index))",
                "log.commit_to(_mutant_hit(min(message.commit, log.last_index)))",
            ),
        ),
        tests=("tests/unit/raft/test_paper.py",),
        unseen="leaders find the last common entry at once, so the entries after a message match as well",
    ),
    Mutant(
        "any-append-truncates-the-log",
        "CCF #5674, #5991, #6016: a late or short AppendEntries removes acknowledged entries",
        (
            replace(
                _FOLLOWER + "handle_append",
                "            self._acknowledge(",
                "            end = max(index, log.commit_index)\n"
                "            if end < log.last_index:\n                log._truncate(_mutant_hit(end + 1))\n"
                "            self._acknowledge(",
            ),
        ),
    ),
    Mutant(
        "acknowledges-its-whole-log",
        "CCF #6016: the reply names the last entry of the log instead of the last matching entry",
        (
            replace(
                _FOLLOWER + "handle_append",
                "self._acknowledge(leader, message.term, message.round, prev_index, index, term)",
                "if log.last_index > index:\n                _mutant_hit()\n"
                "            self._acknowledge(leader, message.term, message.round, prev_index, log.last_index, log.last_term)",
            ),
            replace(
                _LEADER + "handle_append_reply",
                '            self._counters["malformed"] += 1  # acknowledges an entry that this leader does not have\n'
                "            return\n",
                "            index = _mutant_hit(min(index, log.last_index))\n",
            ),
        ),
    ),
    Mutant(
        "rejection-raises-the-match",
        "CCF, NSDI'25: a rejection advances the commit index",
        (
            replace(
                _LEADER + "_handle_rejection",
                "        progress.is_paused = False\n",
                "        if hint > progress.match:\n            progress.match = _mutant_hit(hint)\n"
                "            progress.next = hint + 1\n            self.advance_commit()\n        progress.is_paused = False\n",
            ),
        ),
    ),
    Mutant(
        "acknowledgements-of-an-older-term-count",
        "Raft §5.3; etcd/raft: a reply of an earlier term describes another log",
        (
            replace(
                _RAWNODE + "_handle_append_reply",
                "elif message.term == self.term and self._as_leader is not None:",
                "elif self._as_leader is not None and (message.term == self.term or _mutant_hit()):",
            ),
            replace(
                _LEADER + "handle_append_reply",
                "        if log.term_at(index) != message.match_term and index >= log.start_index:\n",
                "        index = min(index, log.last_index)\n        if log.start_index > index:\n",
            ),
        ),
    ),
    Mutant(
        "acknowledges-before-it-is-durable",
        "NATS 2025; Raft §5: a follower acknowledges entries and loses power before its fsync",
        (
            replace(
                _RAWNODE + "ready",
                _TAKEN,
                _TAKEN + "            late = ready._messages_after_write\n"
                "            for item in late if ready.entries else ():\n"
                "                if type(item[1]) is AppendReply and item[1].is_success:\n"
                "                    ready.messages = [*ready.messages, _mutant_hit(item)]\n"
                "            ready._messages_after_write = [item for item in late if item not in ready.messages]\n",
            ),
        ),
    ),
    Mutant(
        "single-member-answers-before-its-fsync",
        "etcd #14370: a cluster of one member commits entries before they are on disk",
        (
            replace(
                _LEADER + "propose",
                "        self._uncommitted_bytes = size\n",
                "        self._uncommitted_bytes = size\n        if self.tracker.is_alone:\n"
                "            log.commit_to(entry.index)\n            self._uncommitted_bytes = 0\n",
            ),
            replace(
                "coordlib.node.log.raft_log:RaftLog.advance",
                "            out.persist = ",
                "            leader = raft._as_leader\n"
                "            if ready.committed and ready.entries and leader and leader.tracker.is_alone:\n"
                "                self.committed += _mutant_hit(ready.committed)\n"
                "                ready.committed = ()\n"
                "            out.persist = ",
            ),
            replace(
                "coordlib.node.member.kernel:MemberKernel.collect",
                "if log.committed and out.persist is None and group.apply(now):",
                "if log.committed and group.apply(now):",
            ),
        ),
    ),
    Mutant(
        "conflicting-entries-are-kept",
        "Raft figure 2 (AppendEntries 3): existing entries are compared by index only",
        (
            replace(
                _LOG + "merge",
                "elif index > self.last_index or self.term_at(index) != entry.term:",
                "elif index > self.last_index or (self.term_at(index) != entry.term and not _mutant_hit()):",
            ),
        ),
    ),
    Mutant(
        "previous-term-is-not-checked",
        "Raft figure 2 (AppendEntries 2): the previous entry is compared by index only",
        (
            replace(
                _FOLLOWER + "handle_append",
                "if prev_index >= log.commit_index and log.term_at(prev_index) != prev_term:",
                "if prev_index > log.last_index or (prev_index >= log.commit_index "
                "and log.term_at(prev_index) != prev_term and not _mutant_hit()):",
            ),
        ),
    ),
    Mutant(
        "replaced-entries-are-not-written",
        "cockroach #63302: entries on disk are not truncated together with the log in memory",
        (
            replace(
                _LOG + "_truncate",
                "            self.writing_index = index - 1\n",
                "            _mutant_hit()\n",
            ),
        ),
    ),
    Mutant(
        "definite-error-for-what-may-commit",
        "RedisRaft #23: NOLEADER for a command that the next leader commits",
        (
            replace(
                _SERVICE + "_hand_back",
                "self._reply(source, request_id, ReplyStatus.UNKNOWN, hint)",
                "self._reply(source, request_id, ReplyStatus.ERROR, "
                'commands.encode_error(_mutant_hit(NotLeader("leadership was lost"))))',
            ),
        ),
    ),
    Mutant(
        "proposals-outlive-the-leadership",
        "RedisRaft #13, ClickHouse Keeper: a caller gets the reply to another leader's entry at the same index",
        (
            replace(
                _SERVICE + "_hand_back",
                "        self._forget()\n",
                "        proposed = self._proposed\n        self._forget()\n        self._proposed = _mutant_hit(proposed)\n",
            ),
        ),
    ),
    Mutant(
        "lost-probe-is-never-repeated",
        "etcd #10308: the progress of a follower stays paused, and it never catches up",
        (
            replace(
                _LEADER + "handle_heartbeat_reply",
                "                progress.is_paused = False  # the probe or its answer was lost\n",
                "                _mutant_hit()\n",
            ),
        ),
    ),
    Mutant(
        "answers-when-appended-not-when-committed",
        "Jepsen (several stores): a write is confirmed by one leader alone and lost with it",
        (
            replace(
                _SERVICE + "_command",
                "        self._pending_bytes += len(body)\n",
                "        self._pending_bytes += len(body)\n"
                "        if body[1:3] == b'\\x18\\x20' and key is not None:\n"
                "            self._reply(source, request.request_id, ReplyStatus.OK, _mutant_hit(b'\\x82\\x00\\x01'))\n",
            ),
        ),
    ),
    Mutant(
        "acknowledgements-of-a-restored-disk-still-count",
        "Jepsen restore-file-chunks: the leader counts entries that a restored directory no longer holds",
        (
            replace(
                "coordlib.node.log.raft_log:RaftLog._take_announcement",
                "raft.report_lost(name, announce.last_index)",
                "_mutant_hit()",
            ),
        ),
        tests=(
            "tests/unit/raft/test_rawnode.py::test_what_a_follower_has_lost_is_not_counted_and_is_sent_again",
        ),
        unseen="the simulator restores an old copy only while all other members hold the lost entries",
    ),
)
