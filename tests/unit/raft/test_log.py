"""Check that a log with a short tail behaves like a list of all its entries."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from coordlib.raft.log import ENTRY_OVERHEAD_BYTES, RaftLog
from coordlib.raft.messages import Configuration, Entry, EntryKind, SnapshotMeta
from tests.support.harnesses.raft import decode_configuration

ALONE = Configuration(("a",))


class StoredLog:
    """A log, the disk that it is written to, and a plain list of the entries that it should have."""

    def __init__(self, tail_size_bytes, entries=()):
        self.disk = list(entries)
        self.expected = list(entries)
        self.reads = 0
        self.log = RaftLog(
            SnapshotMeta(0, 0, ALONE), entries, self._read, tail_size_bytes, decode_configuration, Counter()
        )

    def _read(self, after):
        self.reads += 1
        return self.disk[after : after + 7]

    def merge(self, after, term, sizes):
        new = [Entry(term, index, EntryKind.COMMAND, bytes(size)) for index, size in enumerate(sizes, after + 1)]
        self.expected[after:] = new
        assert self.log.merge(new)

    def write(self):
        if entries := self.log.take_unwritten():
            self.disk[entries[0].index - 1 :] = entries
            self.log.stable_to(entries, self.log.rewrites)


@pytest.mark.parametrize("seed", range(20))
def test_eviction_changes_nothing_that_the_log_reports(seed):
    rng = Random(seed)
    stored = StoredLog(tail_size_bytes=rng.choice((1, 1000)))
    log, expected = stored.log, stored.expected
    for term in range(1, 200):
        after = rng.choice((log.last_index, rng.randint(log.commit_index, log.last_index)))
        stored.merge(after, term, [rng.randrange(50) for _ in range(rng.randint(1, 9))])
        if rng.random() < 0.7:
            stored.write()
        if rng.random() < 0.1:
            log.commit_to(rng.randint(0, log.stable_index))
            log.compact(SnapshotMeta(log.commit_index, 0, ALONE), rng.randint(0, log.commit_index))
        log.check_invariants()
        after, to = sorted(rng.randint(log.start_index, log.last_index) for _ in range(2))
        wanted = expected[after:to]
        assert log.slice(after, to) == wanted
        assert [log.term_at(entry.index) for entry in wanted] == [entry.term for entry in wanted]
        assert log.size_bytes(after, to) == sum(len(entry.data) + ENTRY_OVERHEAD_BYTES for entry in wanted)
    assert stored.reads


def test_only_the_newest_entries_stay_in_memory():
    stored = StoredLog(tail_size_bytes=100_000)
    for index in range(100):
        stored.merge(index, 1, [10_000])
        stored.write()
    assert 80 <= stored.log.evicted_index <= 90
    assert stored.log.slice(90, 100) == stored.expected[90:]
    assert stored.reads == 0


def test_recovered_entries_are_read_once_however_they_are_sliced():
    entries = [Entry(1, index, EntryKind.COMMAND, b"") for index in range(1, 15)]
    stored = StoredLog(100_000, entries)
    assert stored.log.evicted_index == 14
    assert [stored.log.slice(after, after + 1) for after in range(14)] == [[entry] for entry in entries]
    assert stored.reads == 2
