"""
Tests that every log storage must pass in the absence of crashes and disk faults.

They are run by `tests/unit/storage/test_conformance.py`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

import pytest

from coordlib.errors import ClusterClosed, InvariantViolation, NotStarted, StartError, StorageCorrupt
from coordlib.raft.messages import Configuration, Entry, EntryKind, HardState, SnapshotMeta
from coordlib.storage.base import LogCut, LogStorage, Persist, RecoveredDisk, RecoveredGroup

__all__ = ["StorageSuite", "make_entries", "make_event", "make_meta", "write_snapshot"]

CUT = LogCut((7, 1 << 40), (6, 3))


def make_entries(first: int, last: int, term: int = 1, size: int = 20) -> list[Entry]:
    """Return the entries from index `first` to `last`. Each entry's data starts with its term and index."""
    return [
        Entry(term, index, EntryKind.COMMAND, (b"%d.%d;" % (term, index)).ljust(size, b"x"))
        for index in range(first, last + 1)
    ]


def make_event(position: int, size: int = 20) -> bytes:
    """Return an event whose data starts with its position."""
    return (b"%d;" % position).ljust(size, b"e")


def make_meta(index: int, term: int = 1) -> SnapshotMeta:
    return SnapshotMeta(index, term, Configuration(("a", "b", "c"), ("d",)))


def write_snapshot(storage: LogStorage, group: int, meta: SnapshotMeta, payload: bytes = b"state") -> None:
    writer = storage.create_snapshot(group, meta)
    writer.write(payload)
    writer.finish()


def read_groups(recovered: RecoveredDisk) -> dict[int, RecoveredGroup]:
    """Return the recovered groups, with their entries read into lists."""
    return {number: group._replace(entries=list(group.entries)) for number, group in recovered.groups.items()}


class StorageSuite(ABC):
    """The conformance tests for a log storage. Each test gets a new, empty storage."""

    storage: LogStorage

    @abstractmethod
    def make(self) -> LogStorage:
        """Return an empty, unopened storage for node "a" of cluster "shop"."""

    def reopen(self) -> LogStorage:
        """
        Return an unopened storage that reads the existing data, as after a restart.

        By default, this is the same object that the test has just closed.
        """
        return self.storage

    @pytest.fixture(autouse=True)
    def _one_storage(self) -> object:
        self.storage = self.make()
        yield
        self.storage.close()

    def restart(self) -> dict[int, RecoveredGroup]:
        self.storage.close()
        self.storage = self.reopen()
        recovered = self.storage.open()
        assert not recovered.is_new
        assert recovered.notes == []
        return read_groups(recovered)

    def write(self, *batch: Persist) -> None:
        self.storage.write(batch)

    def append(self, entries: Sequence[Entry], group: int = 0) -> None:
        self.storage.write([Persist(group, None, entries)])

    # -- identity and life cycle --------------------------------------------------------------------

    def test_first_open_is_new_and_belongs_to_no_cluster(self) -> None:
        recovered = self.storage.open()
        assert recovered.is_new
        assert recovered.groups == {}
        identity = recovered.identity
        assert (identity.node_id, identity.cluster_name, identity.cluster_uuid, identity.disks) == (
            "a",
            "shop",
            b"",
            (),
        )
        assert len(identity.disk_id) == 16

    def test_identity_is_kept_and_can_be_given_a_cluster(self) -> None:
        identity = self.storage.open().identity
        formed = identity._replace(cluster_uuid=b"u" * 16, disks=(("a", identity.disk_id), ("b", b"")))
        backing = identity._replace(backs="b")
        recording = formed._replace(recorded=(("b", b"d" * 16),))
        for written in (backing, formed, formed._replace(cut=CUT), recording, recording._replace(cut=CUT)):
            self.storage.set_identity(written)
            self.storage.close()
            self.storage = self.reopen()
            assert written == self.storage.open().identity

    def test_the_fixed_part_of_the_identity_cannot_be_changed(self) -> None:
        identity = self.storage.open().identity
        with pytest.raises(InvariantViolation):
            self.storage.set_identity(identity._replace(disk_id=b"z" * 16))

    def test_nothing_works_before_open_and_after_close(self) -> None:
        for _ in range(2):
            with pytest.raises((NotStarted, ClusterClosed)):
                self.append(make_entries(1, 1))
            with pytest.raises((NotStarted, ClusterClosed)):
                self.storage.open_snapshot(0)
            self.storage.open()
            self.storage.close()

    def test_closing_twice_is_harmless(self) -> None:
        self.storage.open()
        self.storage.close()
        self.storage.close()

    def test_opening_twice_is_refused(self) -> None:
        self.storage.open()
        with pytest.raises(StartError):
            self.storage.open()
        self.append(make_entries(1, 1))

    # -- log ------------------------------------------------------------------------------------------

    def test_kind_and_content_of_entries_are_recovered(self) -> None:
        self.storage.open()
        entries = [
            Entry(1, 1, EntryKind.NOOP, b""),
            Entry(1, 2, EntryKind.CONFIGURATION, bytes(range(256))),
            Entry(2**63, 3, EntryKind.COMMAND, bytes(1000)),
        ]
        self.append(entries)
        assert entries == self.restart()[0].entries

    def test_an_empty_batch_does_nothing(self) -> None:
        self.storage.open()
        self.write()
        self.write(Persist(0, None, []))
        assert self.restart().get(0, RecoveredGroup(HardState(0, ""), None, [])).entries == []

    def test_the_last_hard_state_wins(self) -> None:
        self.storage.open()
        for state in (HardState(1, "a"), HardState(2, ""), HardState(3, "nœud")):
            self.write(Persist(0, state, []))
        assert HardState(3, "nœud") == self.restart()[0].hard_state

    def test_groups_are_separate(self) -> None:
        self.storage.open()
        self.write(
            Persist(0, HardState(1, "a"), make_entries(1, 2)), Persist(7, HardState(5, "c"), make_entries(1, 4, 5))
        )
        self.append(make_entries(3, 3), 0)
        groups = self.restart()
        assert (HardState(1, "a"), None, make_entries(1, 3)) == groups[0][:3]
        assert (HardState(5, "c"), None, make_entries(1, 4, 5)) == groups[7][:3]

    def test_a_later_entry_replaces_the_suffix_from_its_index_on(self) -> None:
        self.storage.open()
        self.append(make_entries(1, 5))
        self.append(make_entries(3, 4, term=2))
        assert make_entries(1, 2) + make_entries(3, 4, term=2) == self.restart()[0].entries

    def test_entries_are_replaced_after_a_restart_too(self) -> None:
        self.storage.open()
        self.append(make_entries(1, 5))
        self.restart()
        self.append(make_entries(2, 2, term=2))
        self.restart()
        self.append(make_entries(3, 3, term=3))
        assert make_entries(1, 1) + make_entries(2, 2, term=2) + make_entries(3, 3, term=3) == self.restart()[0].entries

    def test_a_gap_is_refused(self) -> None:
        self.storage.open()
        self.append(make_entries(1, 2))
        with pytest.raises(InvariantViolation):
            self.append(make_entries(4, 4))

    def test_entries_that_skip_an_index_are_refused(self) -> None:
        self.storage.open()
        with pytest.raises(InvariantViolation):
            self.append(make_entries(1, 2) + make_entries(4, 4))

    def test_many_batches_are_recovered_in_order(self) -> None:
        self.storage.open()
        for index in range(1, 200):
            self.append(make_entries(index, index, size=index * 3))
        assert list(range(1, 200)) == [entry.index for entry in self.restart()[0].entries]

    # -- snapshots --------------------------------------------------------------------------------------

    def test_without_a_snapshot_open_snapshot_returns_none(self) -> None:
        self.storage.open()
        assert self.storage.open_snapshot(0) is None

    @pytest.mark.parametrize("size", [0, 1, 65535, 65536, 65537, 300_000])
    def test_a_snapshot_can_be_read_in_chunks_of_any_size(self, size: int) -> None:
        self.storage.open()
        self.append(make_entries(1, 9))
        payload = bytes(range(251)) * (size // 251 + 1)
        payload = payload[:size]
        writer = self.storage.create_snapshot(0, make_meta(7))
        for start in range(0, size, 70_001):
            writer.write(payload[start : start + 70_001])
        writer.finish()
        self.restart()
        reader = self.storage.open_snapshot(0)
        assert reader is not None
        assert (make_meta(7), size) == (reader.meta, reader.size)
        for piece in (1 + size // 3, 65536, 262_144):
            assert payload == b"".join(reader.read(start, piece) for start in range(0, size, piece))
        assert reader.read(size, 10) == b""
        reader.close()

    def test_a_snapshot_cannot_be_continued_after_it_is_aborted(self) -> None:
        self.storage.open()
        writer = self.storage.create_snapshot(0, make_meta(1))
        writer.abort()
        with pytest.raises(ValueError, match="finished or aborted"):
            writer.write(b"state")
        with pytest.raises(ValueError, match="finished or aborted"):
            writer.finish()
        assert self.storage.open_snapshot(0) is None

    def test_an_unfinished_or_aborted_snapshot_does_not_exist(self) -> None:
        self.storage.open()
        self.append(make_entries(1, 9))
        aborted = self.storage.create_snapshot(0, make_meta(3))
        aborted.write(b"x" * 100_000)
        aborted.abort()
        aborted.abort()
        unfinished = self.storage.create_snapshot(0, make_meta(4))
        unfinished.write(b"x" * 100_000)
        assert self.storage.open_snapshot(0) is None
        assert make_entries(1, 9) == self.restart()[0].entries
        assert self.storage.open_snapshot(0) is None
        unfinished.abort()

    def test_the_newest_snapshot_wins_even_if_an_older_one_finishes_later(self) -> None:
        self.storage.open()
        self.append(make_entries(1, 9))
        older = self.storage.create_snapshot(0, make_meta(3))
        newer = self.storage.create_snapshot(0, make_meta(6))
        newer.write(b"newer")
        older.write(b"older")
        newer.finish()
        older.finish()
        group = self.restart()[0]
        assert (make_meta(6), make_entries(7, 9)) == (group.snapshot, group.entries)
        reader = self.storage.open_snapshot(0)
        assert reader is not None
        assert reader.read(0, 100) == b"newer"
        reader.close()

    def test_an_open_snapshot_stays_readable_after_it_is_replaced(self) -> None:
        self.storage.open()
        self.append(make_entries(1, 9))
        write_snapshot(self.storage, 0, make_meta(3), b"o" * 100_000)
        reader = self.storage.open_snapshot(0)
        assert reader is not None
        write_snapshot(self.storage, 0, make_meta(6), b"n")
        assert reader.read(0, 100_000) == b"o" * 100_000
        reader.close()

    def test_snapshots_of_groups_are_separate(self) -> None:
        self.storage.open()
        self.write(Persist(1, None, make_entries(1, 5)), Persist(2, None, make_entries(1, 5)))
        write_snapshot(self.storage, 1, make_meta(4), b"one")
        write_snapshot(self.storage, 2, make_meta(2), b"two")
        groups = self.restart()
        assert (make_entries(5, 5), make_entries(3, 5)) == (groups[1].entries, groups[2].entries)

    def test_entries_covered_by_the_snapshot_are_not_recovered(self) -> None:
        self.storage.open()
        self.append(make_entries(1, 9))
        write_snapshot(self.storage, 0, make_meta(5))
        self.storage.compact(0, 5)
        self.append(make_entries(10, 11))
        assert make_entries(6, 11) == self.restart()[0].entries

    def test_compaction_without_a_snapshot_is_refused(self) -> None:
        self.storage.open()
        self.append(make_entries(1, 9))
        with pytest.raises(InvariantViolation):
            self.storage.compact(0, 5)

    def test_entries_above_a_compacted_index_can_be_replaced(self) -> None:
        self.storage.open()
        self.append(make_entries(1, 9))
        write_snapshot(self.storage, 0, make_meta(5))
        self.storage.compact(0, 5)
        self.append(make_entries(6, 7, term=2))
        assert make_entries(6, 7, term=2) == self.restart()[0].entries

    # -- snapshots that replace the log -------------------------------------------------------------------

    def test_the_log_restarts_after_a_restored_snapshot(self) -> None:
        self.storage.open()
        self.write(Persist(0, HardState(1, "a"), make_entries(1, 3)))
        write_snapshot(self.storage, 0, make_meta(100, 4))
        self.write(Persist(0, HardState(4, ""), make_entries(101, 102, 4), make_meta(100, 4)))
        assert (HardState(4, ""), make_meta(100, 4), make_entries(101, 102, 4)) == self.restart()[0][:3]
        self.append(make_entries(103, 103, 5))
        assert make_entries(101, 102, 4) + make_entries(103, 103, 5) == self.restart()[0].entries

    def test_restoring_a_snapshot_that_is_not_durable_is_refused(self) -> None:
        self.storage.open()
        with pytest.raises(InvariantViolation):
            self.write(Persist(0, None, [], make_meta(100, 4)))

    def test_a_snapshot_can_start_the_log_of_a_new_group(self) -> None:
        self.storage.open()
        write_snapshot(self.storage, 3, make_meta(50, 2))
        self.write(Persist(3, None, make_entries(51, 51, 2), make_meta(50, 2)))
        assert (HardState(0, ""), make_meta(50, 2), make_entries(51, 51, 2)) == self.restart()[3][:3]

    @pytest.mark.parametrize("last", [0, 5, 10, 15])
    def test_a_saved_snapshot_is_recovered_even_if_the_log_does_not_mention_it(self, last: int) -> None:
        """
        A node may crash after saving the leader's snapshot, but before recording that the snapshot replaces its log.
        """
        self.storage.open()
        if last:
            self.append(make_entries(1, last))
        write_snapshot(self.storage, 0, make_meta(10, 3))
        assert (make_meta(10, 3), []) == self.restart()[0][1:3]
        self.append(make_entries(11, 12, 3))
        assert (make_meta(10, 3), make_entries(11, 12, 3)) == self.restart()[0][1:3]

    @pytest.mark.parametrize("index", [1, 4, 5, 9])
    def test_a_log_truncated_by_a_snapshot_reports_its_former_last_entry(self, index: int) -> None:
        """
        Recovery discards log entries that conflict with a snapshot.

        The storage must report this to the node, which may already have acknowledged those entries.
        """
        self.storage.open()
        self.append([*make_entries(1, 2), *make_entries(3, 4, 5)])
        write_snapshot(self.storage, 0, make_meta(index, 3))
        for _ in range(2):
            group = self.restart()[0]
            # The entries conflict with the snapshot and are discarded. `cut_from` gives the term and index of the last
            # one, until new entries are written.
            assert (group.entries, group.cut_from) == ([], (5, 4))
        self.write(Persist(0, None, make_entries(index + 1, index + 1, 6), make_meta(index, 3)))
        assert self.restart()[0].cut_from == (0, 0)

    def test_a_snapshot_beyond_the_end_of_the_log_is_not_reported_as_a_truncation(self) -> None:
        self.storage.open()
        self.append(make_entries(1, 4))
        write_snapshot(self.storage, 0, make_meta(9, 3))
        assert self.restart()[0].cut_from == (0, 0)

    def test_entries_after_a_matching_snapshot_are_kept(self) -> None:
        """Raft §7: if the entry at the snapshot's index has the snapshot's term, the later entries remain valid."""
        self.storage.open()
        self.append(make_entries(1, 12, 3))
        write_snapshot(self.storage, 0, make_meta(10, 3))
        assert make_entries(11, 12, 3) == self.restart()[0].entries

    # -- events of streams --------------------------------------------------------------------------------

    def append_events(self, first: int, last: int, size: int = 20) -> None:
        """Append the events from position `first` to `last`, one at a time."""
        for position in range(first, last + 1):
            self.storage.events(0).append(position, [make_event(position, size)])

    def all_events(self, first: int) -> list[bytes]:
        """Return all events from position `first` onwards, reading them in small pages."""
        events = self.storage.events(0)
        found: list[bytes] = []
        while first + len(found) < events.next:
            found += events.read(first + len(found), 7, 100)
        return found

    def test_events_are_read_as_soon_as_they_are_appended(self) -> None:
        self.storage.open()
        events = self.storage.events(0)
        events.resume(1, 1)
        assert events.next == 1
        events.append(1, [b"a", b"bb", b"", b"dddd"])
        assert events.next == 5
        assert [event for position in (2, 3, 4) for event in events.read(position, 1, 0)] == [b"bb", b"", b"dddd"]
        events.append(5, [b"e"])
        assert events.read(5, 9, 99) == [b"e"]

    def test_a_page_of_events_is_limited_by_count_and_size_but_never_empty(self) -> None:
        self.storage.open()
        self.storage.events(0).resume(1, 1)
        self.append_events(1, 50)
        assert [make_event(position) for position in range(3, 51)] == self.all_events(3)
        for count_max, size_bytes_max in ((3, 1000), (40, 70), (40, 0)):
            page = self.storage.events(0).read(10, count_max, size_bytes_max)
            assert 1 <= len(page) <= 3
            assert [make_event(10 + place) for place in range(len(page))] == page

    def test_synced_events_survive_a_restart(self) -> None:
        self.storage.open()
        self.storage.events(0).resume(1, 1)
        self.append_events(1, 40)
        self.storage.events(0).sync()
        self.restart()
        # This discards the events from position 31 on. A node would restore them by replaying its log.
        self.storage.events(0).resume(1, 31)
        assert self.storage.events(0).next == 31
        self.append_events(31, 60)
        assert [make_event(position) for position in range(1, 61)] == self.all_events(1)

    def test_resuming_fails_if_events_of_the_snapshot_are_missing(self) -> None:
        self.storage.open()
        self.storage.events(0).resume(1, 1)
        self.append_events(1, 10)
        for first, last in ((1, 12), (1, 100), (50, 51)):
            with pytest.raises(StorageCorrupt):
                self.storage.events(0).resume(first, last)
            self.storage.close()
            self.storage = self.reopen()
            self.storage.open()

    def test_events_that_are_already_stored_are_not_written_again(self) -> None:
        """A node may receive the same events twice: once with a snapshot, and once from the log."""
        self.storage.open()
        events = self.storage.events(0)
        events.resume(1, 1)
        self.append_events(1, 30)
        events.append(5, [make_event(position) for position in range(5, 40)])
        self.append_events(1, 20)
        assert [make_event(position) for position in range(1, 40)] == self.all_events(1)

    @pytest.mark.parametrize("is_installed", [True, False])
    def test_events_of_a_received_snapshot_may_replace_all_older_events(self, is_installed: bool) -> None:
        """
        The leader's snapshot may come with only recent events, because the cluster has deleted the older ones.

        The follower's storage may then delete its older events too. Reopening the storage must still work, even if the
        follower stopped before installing the snapshot.
        """
        self.storage.open()
        self.storage.events(0).resume(1, 1)
        self.append_events(1, 10)
        self.storage.events(0).sync()
        for _ in range(2):  # a snapshot transfer may restart
            self.append_events(50, 70)
        self.append_events(11, 20)  # the log is still being applied during the transfer
        assert self.storage.events(0).first == 50
        if is_installed:
            self.storage.events(0).resume(55, 71)
        self.storage.events(0).sync()
        self.restart()
        self.storage.events(0).resume(*((55, 71) if is_installed else (1, 11)))
        if not is_installed:
            assert self.storage.events(0).first == 50
            self.append_events(11, 70)
        assert [make_event(position) for position in range(55, 71)] == self.all_events(55)

    def test_dropped_events_are_not_needed_after_a_restart(self) -> None:
        self.storage.open()
        self.storage.events(0).resume(1, 1)
        self.append_events(1, 100)
        for _ in range(100):
            self.storage.events(0).drop(80)
        assert [make_event(position) for position in range(80, 101)] == self.all_events(80)
        self.storage.events(0).sync()
        self.restart()
        self.storage.events(0).resume(80, 101)
        assert [make_event(position) for position in range(80, 101)] == self.all_events(80)
        self.storage.events(0).resume(101, 101)
        self.append_events(101, 110)
        assert [make_event(position) for position in range(101, 111)] == self.all_events(101)

    def test_events_of_groups_are_separate(self) -> None:
        self.storage.open()
        for group in (1, 2):
            self.storage.events(group).resume(1, 1)
            self.storage.events(group).append(1, [b"%d" % group])
        assert [self.storage.events(group).read(1, 1, 0) for group in (1, 2)] == [[b"1"], [b"2"]]

    @pytest.mark.parametrize("position", [0, 4])
    def test_reading_an_event_that_is_not_stored_fails(self, position: int) -> None:
        self.storage.open()
        self.storage.events(0).resume(1, 1)
        self.append_events(1, 3)
        with pytest.raises(StorageCorrupt, match=f"event at position {position}"):
            self.storage.events(0).read(position, 1, 0)
