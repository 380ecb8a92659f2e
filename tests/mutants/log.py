"""Defects of the log on disk: syncing, recovery, deletion."""

from __future__ import annotations

from tests.mutants.patching import Mutant, replace

__all__ = ["MUTANTS"]

_SEGMENTS = "coordlib.storage.segments:SegmentStorage."
_RECOVERY = "coordlib.storage.recovery:"
_SYNC = "            file.datasync()\n"

MUTANTS = (
    Mutant(
        "log-is-never-synced",
        "NATS 2025, etcd #14143: entries are acknowledged before fsync",
        (replace(_SEGMENTS + "_append", _SYNC, "            _mutant_hit()\n"),),
    ),
    Mutant(
        "small-batches-are-not-synced",
        "NATS, tikv #994 (lazy fsync): small batches are acknowledged before they are durable",
        (
            replace(
                _SEGMENTS + "_append",
                _SYNC,
                "            if len(data) >= 400 or not _mutant_hit():\n                file.datasync()\n",
            ),
        ),
    ),
    Mutant(
        "votes-are-not-synced",
        "Raft §5: a vote is synced only if entries are written with it",
        (
            replace(
                _SEGMENTS + "_append",
                _SYNC,
                "            if len(parts) > 3 or not _mutant_hit():\n                file.datasync()\n",
            ),
        ),
    ),
    Mutant(
        "synced-before-it-is-written",
        "the fsync before the write makes only the previous batch durable",
        (
            replace(
                _SEGMENTS + "_append",
                "            file.pwrite(data, position)\n            file.datasync()\n",
                "            file.datasync()\n            file.pwrite(_mutant_hit(data), position)\n",
            ),
        ),
    ),
    Mutant(
        "failed-sync-is-tried-again",
        "fsyncgate (ATC'20), cockroach #37102: the second fsync succeeds, but the data is lost",
        (
            replace(
                _SEGMENTS + "_append",
                _SYNC,
                "            try:\n                file.datasync()\n            except OSError:\n"
                "                _mutant_hit()\n                file.datasync()\n",
            ),
        ),
    ),
    Mutant(
        "directory-is-not-synced-after-a-new-segment",
        "ALICE (OSDI'14), LevelDB: after a power cut the new file is gone",
        (
            replace(
                "coordlib.storage.files:replace_file",
                "    fs.sync_directory(",
                "    if not path.endswith('.log') or not _mutant_hit():\n        fs.sync_directory(",
            ),
        ),
    ),
    Mutant(
        "directory-is-not-synced-after-a-snapshot",
        "a rename without fsync of the directory: after a power cut the new snapshot is gone, and the old one is deleted",
        (
            replace(
                _SEGMENTS + "_install_snapshot",
                "            fs.sync_directory(directory)\n",
                "            _mutant_hit()\n",
            ),
        ),
    ),
    Mutant(
        "directory-is-not-synced-after-the-identity",
        "a rename without fsync of the directory: after a power cut the member has no identity",
        (
            replace(
                "coordlib.storage.files:replace_file",
                "    fs.sync_directory(",
                "    if path.endswith('.log') or not _mutant_hit():\n        fs.sync_directory(",
            ),
        ),
        tests=("tests/unit/storage",),
    ),
    Mutant(
        "torn-tail-is-cut-one-batch-too-early",
        "PAR (FAST'18): the repair of an incomplete write removes an acknowledged one",
        (
            replace(
                _RECOVERY + "replay",
                "        if scan.damage:\n",
                "        if scan.damage and len(scan.batches) > 1 and is_continued:\n"
                "            scan = scan._replace(batches=_mutant_hit(scan.batches[:-1]), end=scan.batches[-1].offset)\n"
                "        if scan.damage:\n",
            ),
        ),
    ),
    Mutant(
        "damage-in-the-middle-is-silently-cut",
        "PAR (FAST'18), NATS 2025: a bad record before good ones is treated as an incomplete write",
        (
            replace(
                _RECOVERY + "replay",
                "if scan.is_proven or not is_continued:",
                "if (scan.is_proven and not _mutant_hit()) or not is_continued:",
            ),
        ),
        tests=("tests/unit/storage/test_corruption.py",),
    ),
    Mutant(
        "log-that-was-cut-short-is-accepted",
        "PAR (FAST'18): the end of a file is lost, and the rest looks like a log with an incomplete last write",
        (
            replace(
                "coordlib.storage.records:check_segment_header",
                "if file_size < size:",
                "if file_size < size and not _mutant_hit():",
            ),
        ),
        tests=("tests/unit/storage/test_corruption.py",),
        unseen="simulated faults shorten a file only while all other members have its data",
    ),
    Mutant(
        "checksum-of-a-batch-is-not-checked",
        "FAST'17: an incomplete write is read as a complete one",
        (
            replace(
                "coordlib.storage.records:scan_segment",
                "if end > size or crc32(view[body:end], previous) != checksum:",
                "if end > size or (crc32(view[body:end], previous) != checksum and not _mutant_hit()):",
            ),
        ),
    ),
    Mutant(
        "chain-of-checksums-is-not-checked",
        "etcd #6191 (recycled files): old bytes of an earlier batch are read as the next batch",
        (
            replace(
                "coordlib.storage.records:scan_segment",
                "if found_previous != previous or (sequence is not None and found != sequence):",
                "if found_previous != previous:\n                previous = _mutant_hit(found_previous)\n"
                "            if sequence is not None and found != sequence:",
            ),
        ),
        tests=("tests/unit/storage/test_corruption.py",),
        unseen="segments are not recycled and batches are written one at a time, so crashes leave no old bytes",
    ),
    Mutant(
        "checkpoint-forgets-the-vote",
        "RedisRaft: the only record of the vote is deleted with the start of the log",
        (
            replace(
                _SEGMENTS + "_encode_checkpoint",
                "LAST_TERM.pack(last_term) + hard_state.vote.encode()",
                "LAST_TERM.pack(last_term) + _mutant_hit(b'')",
            ),
            replace(
                _RECOVERY + "_apply",
                "(log.hard_state, log.last_index) != (state, index)",
                "(log.hard_state.term, log.last_index) != (state.term, index)",
            ),
        ),
        tests=("tests/unit/storage",),
    ),
    Mutant(
        "segments-are-removed-before-a-snapshot-covers-them",
        "RedisRaft #43: the log is compacted past the snapshot",
        (
            replace(
                _SEGMENTS + "_remove_segments",
                "index > groups[group].compacted_index",
                "index > _mutant_hit(groups[group].last_index)",
            ),
        ),
    ),
    Mutant(
        "log-restart-after-a-snapshot-is-not-recorded",
        "RedisRaft #43: a crash between a received snapshot and the log's restart leaves a gap",
        (
            replace(
                _SEGMENTS + "_recover_group",
                "            self._log_restarts[group] = snapshot\n            if (",
                "            _mutant_hit()\n            if (",
            ),
        ),
        tests=("tests/unit/storage/test_contract.py",),
    ),
    Mutant(
        "restart-brings-truncated-entries-back",
        "cockroach #63302: entries that a new leader replaced return after a restart",
        (
            replace(
                _RECOVERY + "GroupLog.append",
                "            del self.entries[position:]\n            self.entries.append(entry)\n",
                "            self.entries[position] = _mutant_hit(entry)\n",
            ),
        ),
        tests=("tests/unit/storage",),
    ),
    Mutant(
        "full-disk-is-not-an-error",
        "tikv #6224: the log continues after half a record",
        (
            replace(
                _SEGMENTS + "_append",
                "            file.pwrite(data, position)\n",
                "            try:\n                file.pwrite(data, position)\n            except OSError as exc:\n"
                "                if exc.errno not in _FULL_ERRNOS or not _mutant_hit():\n                    raise\n",
            ),
        ),
    ),
    Mutant(
        "entry-after-a-full-batch-is-skipped",
        "off by one at the end of a batch: a member that has fallen behind loses an entry",
        (
            replace(
                "coordlib.node.member.group:Group.apply",
                '        self.counters["applied_rounds"] += 1\n',
                '        self.counters["applied_rounds"] += 1\n'
                "        if committed and _mutant_hit():\n            machine.skip(committed.popleft().index)\n",
            ),
        ),
        tests=("tests/unit/node/test_tuning.py",),
    ),
)
