"""Defects of snapshots and compaction: missing content, wrong index, lost entries."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_LOG = "coordlib.node.log.raft_log:RaftLog."
_RESTORE = "coordlib.machine.machine:_Restore.load"

MUTANTS = (
    Mutant(
        "snapshot-lacks-the-replies",
        "Thesis §6.3: without its stored replies, a restored member executes retries again",
        (
            replace(
                "coordlib.machine.sessions:_freeze",
                "[item for pair in sorted(session.replies.items()) for item in pair]",
                "_mutant_hit([])",
            ),
        ),
        tests=("tests/unit/machine",),
    ),
    Mutant(
        "snapshot-lacks-the-queue-of-a-lock",
        "RedisRaft (state beside the keys is missing): waiters are forgotten",
        (replace("coordlib.machine.locks:_freeze", "everyone[1:]", "_mutant_hit([])"),),
    ),
    Mutant(
        "snapshot-lacks-the-token-counter",
        "DDIA ch. 8: fencing tokens must always increase, but start again after a restore",
        (
            replace(
                _RESTORE,
                "                setattr(self._kind, field, values[field])\n",
                "                if field != 'grants' or not _mutant_hit():\n"
                "                    setattr(self._kind, field, values[field])\n",
            ),
        ),
    ),
    Mutant(
        "snapshot-lacks-the-sessions",
        "Thesis §6.3; RedisRaft: on a restored member all sessions have ended",
        (
            replace(
                _RESTORE,
                "                    kind.load(table, key, record)\n",
                "                    if type(kind) is not Sessions or not _mutant_hit():\n"
                "                        kind.load(table, key, record)\n",
            ),
        ),
    ),
    Mutant(
        "snapshot-lacks-the-remaining-time-of-sessions",
        "etcd #9888: leases are restored with their full TTL",
        (
            replace(
                "coordlib.machine.sessions:Sessions.load",
                "session.remaining_ms = remaining_ms",
                "_mutant_hit()",
            ),
        ),
    ),
    Mutant(
        "snapshot-lacks-the-marks-of-sessions",
        "after a restore, a request that was answered long ago executes again",
        (replace("coordlib.machine.sessions:Sessions.load", "session.mark = mark", "_mutant_hit()"),),
    ),
    Mutant(
        "older-snapshot-replaces-newer-state",
        "etcd #18055; Raft §7: a snapshot below the commit index must be ignored",
        (
            replace(
                "coordlib.node.log.transfer:SnapshotReceiver.receive",
                "if chunk.meta.index <= self._raft.commit_index:",
                "if chunk.meta.index <= self._raft.commit_index and not _mutant_hit():",
            ),
            replace(
                "coordlib.raft.follower:Follower.handle_install_snapshot",
                "if meta.index <= log.commit_index:",
                "if False:",
            ),
            replace(
                "coordlib.raft.follower:Follower.handle_install_snapshot",
                "elif log.term_at(meta.index) == meta.term:",
                "elif meta.index > log.commit_index and log.term_at(meta.index) == meta.term:",
            ),
        ),
        tests=("tests/unit/raft/test_paper.py",),
    ),
    Mutant(
        "snapshot-removes-the-entries-after-it",
        "Raft §7: matching entries after the snapshot were acknowledged and must stay",
        (
            replace(
                "coordlib.raft.follower:Follower.handle_install_snapshot",
                "elif log.term_at(meta.index) == meta.term:",
                "elif log.term_at(meta.index) == meta.term and not _mutant_hit():",
            ),
        ),
        tests=("tests/unit/raft/test_paper.py",),
    ),
    Mutant(
        "snapshot-claims-less-than-it-holds",
        "etcd 3.5 #13766: the stored index is too low, and entries are applied again",
        (
            replace(
                _LOG + "save_snapshot",
                "        log = self.raft.log\n",
                "        log = self.raft.log\n        if index > log.start_index + 1:\n            index -= _mutant_hit(1)\n",
            ),
        ),
    ),
    Mutant(
        "snapshot-mixes-revisions",
        "fuzzy snapshots without a redo log: changes during the writing get into the snapshot",
        (
            replace(
                "coordlib.machine.table:Table._leaf_for",
                "self._own(number) if self.views else leaves[number]",
                "self._own(number) if self.views and not _mutant_hit() else leaves[number]",
            ),
        ),
        tests=("tests/unit/machine",),
    ),
    Mutant(
        "key-is-put-into-the-wrong-half-of-a-split-leaf",
        "B-trees: a key that is the first of the right half is looked for in one half and put into the other",
        (
            replace(
                "coordlib.machine.table:Table._leaf_for",
                "return halves[key >= keys[middle]]",
                "return halves[key >= keys[middle] and not _mutant_hit()]",
            ),
        ),
        tests=("tests/unit/machine/test_table.py",),
        unseen="the maps of the workload have fewer keys than one leaf",
    ),
    Mutant(
        "snapshot-is-not-synced",
        "RedisRaft #654: log segments are deleted before the snapshot is durable",
        (
            replace(
                "coordlib.storage.snapshots:SnapshotFileWriter.finish",
                "            file.datasync()\n",
                "            _mutant_hit()\n",
            ),
        ),
    ),
    Mutant(
        "entries-are-applied-on-top-of-a-snapshot-that-has-them",
        "etcd 3.5 #13766, RedisRaft #449: pending entries are applied after a restore that includes them",
        (
            replace(
                _LOG + "persisted",
                "            self.committed.clear()\n",
                "            self.committed and _mutant_hit()\n",
            ),
        ),
        tests=("tests/unit/node/test_raft_log.py",),
        unseen="entries wait for a few milliseconds only, and a snapshot must be installed just then",
    ),
    Mutant(
        "log-that-conflicts-with-the-snapshot-is-kept",
        "openraft #753: entries that conflict with an installed snapshot stay after it",
        (
            replace(
                "coordlib.storage.recovery:GroupLog.adopt_snapshot",
                "if known != term and known != -1:",
                "if known is None and not _mutant_hit():",
            ),
        ),
        tests=("tests/unit/storage",),
    ),
    Mutant(
        "snapshot-shows-the-time-left-as-logged-later",
        "fuzzy snapshots: a record that is changed in place is not kept for the snapshot",
        (
            replace(
                "coordlib.machine.sessions:Sessions.checkpoint",
                "                self.table.touch(_ID.pack(id))\n",
                "                _mutant_hit()\n",
            ),
        ),
        tests=("tests/unit/machine/test_open_snapshots.py",),
    ),
    Mutant(
        "snapshot-shows-a-later-acknowledgement",
        "fuzzy snapshots: a restored member refuses a retry whose reply it should have",
        (
            replace(
                "coordlib.machine.sessions:Sessions.begin",
                "            if self.table.views:\n",
                "            if self.table.views and not _mutant_hit():\n",
            ),
        ),
        tests=("tests/unit/machine/test_open_snapshots.py",),
    ),
    Mutant(
        "snapshot-lacks-a-waiter-whose-session-ends-later",
        "fuzzy snapshots: the entry that ends the session comes after the snapshot, and finds no waiter",
        (
            replace(
                "coordlib.machine.locks:Locks._remove",
                "self._touch(acquisition)",
                "self._touch(acquisition) if self.context.is_alive(session) else _mutant_hit()",
            ),
        ),
        tests=("tests/unit/machine/test_open_snapshots.py",),
    ),
    Mutant(
        "snapshot-shows-the-next-holder-of-a-lock",
        "fuzzy snapshots: a restored member grants the lock a second time",
        (
            replace(
                "coordlib.machine.locks:Locks._remove",
                "self._touch(acquisition)",
                "_mutant_hit() if acquisition.token else self._touch(acquisition)",
            ),
            replace("coordlib.machine.locks:Locks._pass_on", "self._touch(waiter)", "pass"),
        ),
        tests=("tests/unit/machine/test_open_snapshots.py",),
    ),
    Mutant(
        "snapshot-shows-a-waiter-that-joins-later",
        "fuzzy snapshots: a restored member has the waiter twice, or in another order",
        (replace("coordlib.machine.locks:Locks._enter", "self.table.touch(name)", "_mutant_hit()"),),
        tests=("tests/unit/machine/test_open_snapshots.py",),
    ),
    Mutant(
        "snapshot-lacks-a-waiter-that-gives-up-later",
        "fuzzy snapshots: the log entry that withdraws the acquisition follows the snapshot and finds no waiter",
        (
            replace(
                "coordlib.machine.locks:Locks._remove",
                "self._touch(acquisition)",
                "self._touch(acquisition) if acquisition.token else _mutant_hit()",
            ),
        ),
        tests=("tests/unit/machine/test_open_snapshots.py",),
    ),
    Mutant(
        "late-answer-ends-the-transfer-of-another-snapshot",
        "the leader believes that a follower has a snapshot that was never sent",
        (
            replace(
                "coordlib.node.log.transfer:SnapshotSenders.acknowledged",
                " or ack.index != transfer.meta.index",
                " or (ack.index != transfer.meta.index and not _mutant_hit())",
            ),
        ),
        tests=("tests/unit/node/test_transfer.py",),
    ),
)
