"""Bugs that acknowledge a write before a majority has it on disk, or that lose it afterwards."""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant, Seeds, scenario, unit_test

MUTANTS = (
    Mutant(
        "earlier-term-is-committed-by-counting",
        "Raft figure 8; logcabin #44: a committed entry is overwritten by a later leader",
        scenario("replication-figure-8"),
        [
            Edit(
                "coordlib.raft.leader:LeaderState.advance_commit",
                "or index < self.first_index:",
                "or (index < self.first_index and not _mutant_hit()):",
            )
        ],
    ),
    Mutant(
        "half-of-the-voters-commit",
        "CCF, NSDI'25 (wrong quorum size): half of an even number of voters is not a majority",
        scenario("replication-two-of-four-commit-nothing"),
        [
            Edit(
                "coordlib.raft.quorum:value_reached",
                "return sorted(values)[(count - 1) >> 1]",
                "return sorted(values)[_mutant_hit(count) >> 1]",
            )
        ],
    ),
    Mutant(
        "append-commits-past-its-entries",
        "Raft figure 2 (AppendEntries 5): the commit index stops at the last new entry, not at the end of the log",
        unit_test("raft/test_paper.py", "test_a_follower_commits_only_what_the_message_has_shown_to_match"),
        [
            Edit(
                "coordlib.raft.follower:FollowerState.handle_append",
                "log.commit_to(min(message.commit, index))",
                "log.commit_to(_mutant_hit(min(message.commit, log.last_index)))",
            )
        ],
    ),
    Mutant(
        "any-append-truncates-the-log",
        "CCF #5674, #5991, #6016: a late or short AppendEntries removes acknowledged entries",
        scenario("persistence-a-truncated-log-loses-its-end"),
        [
            Edit(
                "coordlib.raft.follower:FollowerState.handle_append",
                "            self._acknowledge(",
                "            end = max(index, log.commit_index)\n"
                "            if end < log.last_index:\n"
                "                log._truncate(_mutant_hit(end + 1))\n"
                "            self._acknowledge(",
            )
        ],
    ),
    Mutant(
        "acknowledges-its-whole-log",
        "CCF #6016: the reply names the last entry of the log instead of the last matching entry",
        scenario("replication-an-acknowledgement-covers-only-its-message"),
        [
            Edit(
                "coordlib.raft.follower:FollowerState.handle_append",
                "self._acknowledge(leader, message.term, message.round, prev_index, index, term)",
                "if log.last_index > index:\n"
                "                _mutant_hit()\n"
                "            self._acknowledge(leader, message.term, message.round, prev_index, "
                "log.last_index, log.last_term)",
            ),
            Edit(
                "coordlib.raft.leader:LeaderState.handle_append_reply",
                '            self._counters["malformed"] += 1  # acknowledges an entry that this '
                "leader does not have\n"
                "            return\n",
                "            index = _mutant_hit(min(index, log.last_index))\n",
            ),
        ],
    ),
    Mutant(
        "acknowledgements-of-an-older-term-count",
        "Raft §5.3; etcd/raft: a reply of an earlier term describes another log",
        scenario("replication-acknowledgements-of-another-term"),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode._handle_append_reply",
                "elif message.term == self.term and self._as_leader is not None:",
                "elif self._as_leader is not None and (message.term == self.term or _mutant_hit()):",
            ),
            Edit(
                "coordlib.raft.leader:LeaderState.handle_append_reply",
                "        if log.term_at(index) != message.match_term and index >= log.start_index:\n",
                "        index = min(index, log.last_index)\n        if log.start_index > index:\n",
            ),
        ],
    ),
    Mutant(
        "acknowledges-before-it-is-durable",
        "NATS 2025; Raft §5: a follower acknowledges entries and loses power before its fsync",
        Seeds(0),
        [
            Edit(
                "coordlib.raft.rawnode:RawNode.ready",
                "            self._after_write.clear()\n",
                "            self._after_write.clear()\n"
                "            late = ready._messages_after_write\n"
                "            for item in late if ready.entries else ():\n"
                "                if type(item[1]) is AppendReply and item[1].is_success:\n"
                "                    ready.messages = [*ready.messages, _mutant_hit(item)]\n"
                "            ready._messages_after_write = [item for item in late if item not in ready.messages]\n",
            )
        ],
    ),
    Mutant(
        "previous-term-is-not-checked",
        "Raft figure 2 (AppendEntries 2): the previous entry is compared by index only",
        Seeds(0),
        [
            Edit(
                "coordlib.raft.follower:FollowerState.handle_append",
                "if prev_index >= log.commit_index and log.term_at(prev_index) != prev_term:",
                "if prev_index > log.last_index or (prev_index >= log.commit_index and "
                "log.term_at(prev_index) != prev_term and not _mutant_hit()):",
            )
        ],
    ),
    Mutant(
        "answers-when-appended-not-when-committed",
        "Jepsen (several stores): a write is confirmed by one leader alone and lost with it",
        Seeds(0),
        [
            Edit(
                "coordlib.node.member.requests:RequestService._append_command",
                "        self._pending_bytes += len(body)\n",
                "        self._pending_bytes += len(body)\n"
                "        if body[1:3] == b'\\x18\\x20' and key is not None:\n"
                "            self._reply(asker, request.request_id, ReplyStatus.OK, "
                "_mutant_hit(b'\\x82\\x00\\x01'))\n",
            )
        ],
    ),
    Mutant(
        "small-batches-are-not-synced",
        "NATS, tikv #994 (lazy fsync): small batches are acknowledged before they are durable",
        Seeds(0),
        [
            Edit(
                "coordlib.storage.segments:SegmentStorage._append",
                "            file.datasync()\n",
                "            if len(data) >= 400 or not _mutant_hit():\n                file.datasync()\n",
            )
        ],
    ),
    Mutant(
        "directory-is-not-synced-after-a-snapshot",
        "a rename without fsync of the directory: after a power cut the new snapshot is gone, and "
        "the old one is deleted",
        unit_test("storage/test_crash.py", "test_a_crash_before_any_disk_operation_loses_nothing_acknowledged"),
        [
            Edit(
                "coordlib.storage.segments:SegmentStorage._install_snapshot",
                "            fs.sync_directory(directory)\n",
                "            _mutant_hit()\n",
            )
        ],
    ),
    Mutant(
        "segments-are-removed-before-a-snapshot-covers-them",
        "RedisRaft #43: the log is compacted past the snapshot",
        unit_test("storage/test_crash.py", "test_a_crash_before_any_disk_operation_loses_nothing_acknowledged"),
        [
            Edit(
                "coordlib.storage.segments:SegmentStorage._remove_segments",
                "index > groups[group].compacted_index",
                "index > _mutant_hit(groups[group].last_index)",
            )
        ],
    ),
    Mutant(
        "older-snapshot-replaces-newer-state",
        "etcd #18055; Raft §7: a snapshot below the commit index must be ignored",
        scenario("snapshots-an-old-one-is-ignored"),
        [
            Edit(
                "coordlib.node.disk_log.snapshot_receiver:SnapshotReceiver.receive",
                "if chunk.meta.index <= self._raft.commit_index:",
                "if chunk.meta.index <= self._raft.commit_index and not _mutant_hit():",
            ),
            Edit(
                "coordlib.raft.follower:FollowerState.handle_install_snapshot",
                "if meta.index <= log.commit_index:",
                "if False:",
            ),
            Edit(
                "coordlib.raft.follower:FollowerState.handle_install_snapshot",
                "elif log.term_at(meta.index) == meta.term:",
                "elif meta.index > log.commit_index and log.term_at(meta.index) == meta.term:",
            ),
        ],
    ),
    Mutant(
        "snapshot-removes-the-entries-after-it",
        "Raft §7: matching entries after the snapshot were acknowledged and must stay",
        unit_test("raft/test_paper.py", "test_a_snapshot_of_a_prefix_keeps_the_suffix"),
        [
            Edit(
                "coordlib.raft.follower:FollowerState.handle_install_snapshot",
                "elif log.term_at(meta.index) == meta.term:",
                "elif log.term_at(meta.index) == meta.term and not _mutant_hit():",
            )
        ],
    ),
    Mutant(
        "etcd-refused-batch-counts-as-written",
        "a deposed leader acknowledges writes that etcd does not have",
        Seeds(77, step=20),
        [
            Edit(
                "coordlib.node.etcd_log.log:EtcdLog._append_gen",
                "if not reply.is_done:",
                "if not reply.is_done and not (self.is_leader and _mutant_hit()):",
            )
        ],
    ),
    Mutant(
        "etcd-records-after-the-snapshot-are-dropped",
        "new members cannot read the log",
        Seeds(17, step=20),
        [
            Edit(
                "coordlib.node.etcd_log.log:EtcdLog._save_snapshot_gen",
                "previous.record_number + 1",
                "_mutant_hit(notes.record_number + 2)",
            )
        ],
    ),
)
