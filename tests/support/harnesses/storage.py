"""
Helpers for testing that the log storage survives crashes.

`StorageDriver` runs the same operations on a real storage and on a reference model, so that they can be compared. Once
a call has returned, its changes must be durable. If a crash interrupts a call, the call must take effect completely or
not at all. `crashed_runs` repeats a workload with a crash at every possible point.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import copy
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

from coordlib.errors import StartError, StorageFailed
from coordlib.raft.messages import Entry, HardState, SnapshotMeta
from coordlib.storage.base import LogStorage, Persist, RecoveredDisk, RecoveredGroup
from coordlib.storage.files import FileSystem
from coordlib.storage.segments import SegmentStorage
from coordlib.testing.disk import CrashNow, SimulatedFileSystem
from tests.support.conformance.storage import make_entries, make_meta, read_groups

DIRECTORY = "/data"


def make_storage(fs: FileSystem, directory: str | Path = DIRECTORY, **options: Any) -> SegmentStorage:
    """Return an unopened storage for member "a" that uses small segments."""
    identity = {"node_id": "a", "cluster_name": "shop", "new_disk_id": b"0123456789abcdef"}
    options = {**identity, "segment_size_bytes": 5200, "fill_size_bytes": 300, **options}
    return SegmentStorage(fs, str(directory), **options)


def lose_unsynced(fs: SimulatedFileSystem) -> None:
    """Simulate a crash that loses every unsynced change."""
    fs.crash_with(lambda change: [], lambda: False)


def keep_unsynced(fs: SimulatedFileSystem) -> None:
    """Simulate a crash that keeps every unsynced change."""
    fs.crash_with(lambda change: [change], lambda: True)


class ModelGroup:
    def __init__(self) -> None:
        self.hard_state = HardState(0, "")
        self.snapshot: SnapshotMeta | None = None
        self.base_index = 0
        self.base_term = 0
        self.entries: list[Entry] = []

    @property
    def last_index(self) -> int:
        return self.base_index + len(self.entries)

    @property
    def snapshot_index(self) -> int:
        return 0 if self.snapshot is None else self.snapshot.index

    def term_at(self, index: int) -> int:
        return self.base_term if index == self.base_index else self.entries[index - self.base_index - 1].term

    def recovered(self) -> RecoveredGroup:
        snapshot = self.snapshot
        entries = self.entries
        if snapshot is not None:
            if snapshot.index > self.last_index or self.term_at(snapshot.index) != snapshot.term:
                entries = []
            else:
                entries = entries[snapshot.index - self.base_index :]
        return RecoveredGroup(self.hard_state, snapshot, list(entries))


class Model:
    """
    The contents that the storage is expected to have.

    While a storage call is in progress, `next` holds the contents that are expected once it completes.
    """

    def __init__(self) -> None:
        self.groups: dict[int, ModelGroup] = {}
        self.cluster_uuid = b""
        self.next: Model | None = None

    def clone(self) -> Model:
        twin = copy(self)
        twin.groups = {number: copy(group) for number, group in self.groups.items()}
        for group in twin.groups.values():
            group.entries = list(group.entries)
        return twin

    def recovered(self) -> tuple[bytes, dict[int, RecoveredGroup]]:
        nothing = RecoveredGroup(HardState(0, ""), None, [])
        groups = {number: group.recovered() for number, group in self.groups.items()}
        return self.cluster_uuid, {number: group for number, group in groups.items() if group != nothing}

    def group(self, number: int) -> ModelGroup:
        return self.groups.setdefault(number, ModelGroup())

    def write(self, batch: list[Persist]) -> None:
        for number, hard_state, entries, restored in batch:
            group = self.group(number)
            if restored is not None:
                group.base_index, group.base_term, group.entries = restored.index, restored.term, []
            if hard_state is not None:
                group.hard_state = hard_state
            for entry in entries:
                del group.entries[entry.index - group.base_index - 1 :]
                group.entries.append(entry)

    def finish_snapshot(self, number: int, meta: SnapshotMeta) -> None:
        group = self.group(number)
        if meta.index > group.snapshot_index:
            group.snapshot = meta

    def attempt(self, change: Callable[[Model], None], action: Callable[[], None]) -> None:
        """
        Run `action` on the real storage, and then make the corresponding `change` to the model.

        If a crash interrupts `action`, it may or may not have taken effect, so `check` accepts either state.
        """
        following = self.clone()
        change(following)
        self.next = following
        action()
        change(self)
        self.next = None

    def check(self, recovered: RecoveredDisk) -> None:
        """
        Assert that the data recovered from disk matches the model.

        If a crash interrupted a call, the states before and after that call are both accepted. The model then continues
        from the one that was recovered.
        """
        nothing = RecoveredGroup(HardState(0, ""), None, [])
        # The model does not keep dropped entries, so it ignores `cut_from`.
        known = {number: group._replace(cut_from=(0, 0)) for number, group in read_groups(recovered).items()}
        groups = {number: group for number, group in known.items() if group != nothing}
        found = (recovered.identity.cluster_uuid, groups)
        candidates = [self.recovered()]
        if self.next is not None:
            candidates.append(self.next.recovered())
        assert found in candidates, f"{found}\nis none of\n{candidates}"
        self.next = None
        self.cluster_uuid = recovered.identity.cluster_uuid
        self.groups = {}
        for number, (hard_state, snapshot, entries, _) in recovered.groups.items():
            group = self.groups[number] = ModelGroup()
            group.hard_state, group.snapshot, group.entries = hard_state, snapshot, list(entries)
            if snapshot is not None:
                group.base_index, group.base_term = snapshot.index, snapshot.term


class StorageDriver:
    """Runs the same random operations on a real log storage and on a reference model, so that they can be compared."""

    def __init__(self, fs: SimulatedFileSystem, rng: Random, **options: Any) -> None:
        self.fs = fs
        self.rng = rng
        self.options = options
        self.model = Model()
        self.storage: LogStorage = make_storage(fs, **options)
        self.term = 1

    def clone(self, rng: Random) -> StorageDriver:
        """Return a driver with copies of the disk and the model, so that a different crash can be tried."""
        twin = StorageDriver(self.fs.clone(), rng, **self.options)
        twin.model = self.model.clone()
        return twin

    def open(self) -> RecoveredDisk:
        """Open the storage, and check its contents against the model. An injected crash raises `CrashNow`."""
        self.storage = make_storage(self.fs, **self.options)
        recovered = self.storage.open()
        self.identity = recovered.identity
        self.model.check(recovered)
        return recovered

    def open_after_crash(self) -> None:
        """Reopen the storage after a crash, injecting further crashes at random while it recovers."""
        rng = self.rng
        while True:
            self.fs.crash_at = self.fs.modifications + rng.randrange(12) if rng.random() < 0.3 else None
            try:
                self.open()
                if rng.random() < 0.5:
                    for number, group in self.model.groups.items():
                        if group.snapshot is not None:
                            self.storage.compact(number, group.snapshot_index)
                self.fs.crash_at = None
                return
            except CrashNow:
                self.fs.crash(rng)

    def write(self, batch: list[Persist]) -> None:
        self.model.attempt(lambda model: model.write(batch), lambda: self.storage.write(batch))
        for number, group in self.model.groups.items():
            expected = [entry for entry in group.entries if entry.index > group.snapshot_index]
            while expected:
                found = self.storage.read_entries(number, after=expected[0].index - 1)
                assert found
                assert found == expected[: len(found)]
                del expected[: len(found)]

    def persist(self, number: int) -> Persist:
        rng = self.rng
        group = self.model.group(number)
        base = max(group.snapshot_index, group.base_index)
        hard_state = None
        entries: list[Entry] = []
        if rng.random() < 0.3:
            self.term += 1
            hard_state = HardState(self.term, rng.choice(["", "a", "b"]))
        if hard_state is None or rng.random() < 0.7:
            last = max(group.last_index, base)
            if rng.random() < 0.25 and last > base:
                self.term += 1
                first = rng.randrange(base + 1, last + 1)
            else:
                first = last + 1
            entries = make_entries(first, first + rng.randrange(4), self.term, rng.choice([0, 10, 100, 700]))
        return Persist(number, hard_state, entries)

    def step(self) -> None:
        rng = self.rng
        draw = rng.random()
        number = rng.randrange(2)
        group = self.model.group(number)
        if draw < 0.6:
            self.write([self.persist(number) for number in rng.choice([[0], [1], [0, 1], [1, 0]])])
        elif draw < 0.75:
            if group.last_index > group.snapshot_index:
                index = rng.randrange(group.snapshot_index + 1, group.last_index + 1)
                self.snapshot(number, make_meta(index, group.term_at(index)))
                self.storage.compact(number, rng.randrange(index + 1))
        elif draw < 0.85:
            self.receive_snapshot(number, group)
        elif draw < 0.9:
            uuid = b"%016d" % rng.randrange(100)
            identity = self.identity._replace(cluster_uuid=uuid)
            self.model.attempt(
                lambda model: setattr(model, "cluster_uuid", uuid), lambda: self.storage.set_identity(identity)
            )
        elif draw < 0.95:
            self.storage.close()
            assert self.open().notes == []
        else:
            writer = self.storage.create_snapshot(number, make_meta(10**6))
            writer.write(bytes(1000))
            writer.abort()

    def snapshot(self, number: int, meta: SnapshotMeta) -> None:
        writer = self.storage.create_snapshot(number, meta)
        writer.write(self.payload(meta))
        self.model.attempt(lambda model: model.finish_snapshot(number, meta), writer.finish)

    @staticmethod
    def payload(meta: SnapshotMeta) -> bytes:
        return b"%d.%d" % (meta.index, meta.term) * (meta.index % 7)

    def receive_snapshot(self, number: int, group: ModelGroup) -> None:
        rng = self.rng
        self.term += 1
        meta = make_meta(max(group.snapshot_index, group.last_index - 3) + 1 + rng.randrange(5), self.term)
        self.snapshot(number, meta)
        entries = make_entries(meta.index + 1, meta.index + rng.randrange(3), self.term)
        hard_state = HardState(self.term, "") if rng.random() < 0.5 else None
        self.write([Persist(number, hard_state, entries, meta)])

    def check_snapshots(self) -> None:
        for number, group in self.model.groups.items():
            reader = self.storage.open_snapshot(number)
            assert (None if reader is None else reader.meta) == group.snapshot
            if reader is not None:
                assert reader.read(0, reader.size) == self.payload(reader.meta)
                reader.close()

    def run_until_crash(self, steps: int) -> bool:
        """Run up to `steps` random operations. Return True if a crash or a disk failure interrupted them."""
        try:
            for _ in range(steps):
                self.step()
        except CrashNow:
            return True
        except StorageFailed, StartError:
            assert self.fs.failure_of(DIRECTORY)
            self.fs.heal()
            self.storage.close()
            return True
        return False


def script(driver: StorageDriver) -> None:
    """Run a fixed workload that covers new segments, replaced entries, compaction, snapshots and a restart."""
    driver.open()
    driver.write([Persist(0, HardState(1, "a"), make_entries(1, 3, 1, 200)), Persist(1, HardState(1, "b"), [])])
    driver.write([Persist(0, None, make_entries(4, 5, 1, 200)), Persist(1, None, make_entries(1, 2))])
    driver.write([Persist(0, HardState(2, ""), make_entries(4, 4, 2, 400))])
    driver.snapshot(0, make_meta(3))
    driver.storage.compact(0, 3)
    driver.write([Persist(0, None, make_entries(5, 6, 2, 100))])
    driver.snapshot(1, make_meta(9, 3))
    driver.write([Persist(1, HardState(3, "c"), make_entries(10, 11, 3), make_meta(9, 3))])
    driver.storage.close()
    driver.open()
    for index in range(7, 13):
        driver.write([Persist(0, None, make_entries(index, index, 2, 500))])
    driver.snapshot(0, make_meta(10, 2))
    driver.storage.compact(0, 10)
    driver.storage.compact(1, 9)
    driver.write([Persist(0, None, make_entries(13, 13, 2)), Persist(1, None, make_entries(12, 12, 3))])
    driver.storage.close()


def crashed_runs(
    run: Callable[[StorageDriver], None] = script, seed: int = 0, **options: int
) -> Iterator[StorageDriver]:
    """
    Run the workload `run` repeatedly, crashing at a different point each time, and yield the driver of each run.

    The nth run crashes just before the nth disk operation. The last run completes without a crash.
    """
    for crash_at in count():
        driver = StorageDriver(SimulatedFileSystem(), Random(seed), **options)
        driver.fs.crash_at = crash_at
        try:
            run(driver)
            break
        except CrashNow:
            yield driver
    yield driver
