"""
Simulate power cuts on a real file system, and check that the Raft log loses no acknowledged data.

A child process writes to a log on its own file system, an ext4 image on a loop device. It appends and replaces entries,
records terms and votes, saves local and received snapshots, and compacts the log, reporting to the parent before and
after each call. At a random moment, the file system is shut down without flushing its journal (FS_IOC_SHUTDOWN). Like a
power failure, this loses all data that has not reached the image.

The parent then kills the child, remounts the image, and checks the log byte for byte. The log must reflect every
acknowledged call. An interrupted call must have taken effect either completely or not at all. A new child then
continues with the same log.

Some cuts happen while the log is being opened. To produce torn writes, the child sometimes flushes part of its unsynced
data early, as the kernel may do at any time.

A control experiment runs first, with fdatasync and fsync disabled. It must lose acknowledged writes; otherwise the
power cuts do not work and the test proves nothing.

The test uses a single log, because in a cluster the other members would hide any data loss. It requires root.
Run it with `make powercuts`, or:

    python -m tests.faults.powercuts [--cuts N] [--seed N] [--dir PATH]

The exit code is 0 on success, 2 for invalid arguments, and 3 if this machine cannot run the test. It is 1 if the log
lost data, or if the control experiment failed to lose any.
"""

from __future__ import annotations

import argparse
import asyncio
import ctypes
import multiprocessing
import os
import random
import shutil
import signal
import sys
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from time import monotonic, monotonic_ns, sleep
from typing import Final, NamedTuple

from coordlib.errors import CoordError
from coordlib.raft.messages import Configuration, Entry, EntryKind, HardState, SnapshotMeta
from coordlib.storage.base import LogStorage, Persist, RecoveredDisk, RecoveredGroup
from coordlib.storage.files import Buffer, File
from coordlib.storage.memory import MemoryStorage
from coordlib.storage.posix import PosixFileSystem
from coordlib.storage.segments import SegmentStorage
from tests.faults.rig import capabilities
from tests.faults.rig.disks import LoopDisk
from tests.faults.rig.workspace import Workspace, use_own_mounts
from tests.support.conformance.storage import read_groups

__all__ = ["main"]

EXIT_IMPOSSIBLE: Final = 3
IMAGE_SIZE_BYTES: Final = 192 << 20
CONTROL_CUTS_MIN: Final = 10
GROUPS: Final = 2
PAGE_SIZE: Final = 4096
LIFE_SECONDS_MAX: Final = 0.12
START_SECONDS_MAX: Final = 20.0
_WRITE_BACK: Final = 2 | 4  # SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER
_LIBC = ctypes.CDLL(None, use_errno=True)


# -- calls to the log --------------------------------------------------------------------------------------------


class Write(NamedTuple):
    """A replayable storage operation that writes a batch of entries to the Raft log."""

    serial: int
    # For each Raft group: (group number, hard state, term of the entries, index of the first entry, sizes of the
    # entries, snapshot after which the log restarts).
    groups: tuple[tuple[int, HardState | None, int, int, tuple[int, ...], SnapshotMeta | None], ...]

    def batch(self) -> list[Persist]:
        """Return the batch to write to the log."""
        # A fixed seed lets the checking process generate the same bytes as the writing process.
        content = random.Random(self.serial)
        return [
            Persist(
                group,
                hard_state,
                [Entry(term, first + n, EntryKind.COMMAND, content.randbytes(size)) for n, size in enumerate(sizes)],
                restored,
            )
            for group, hard_state, term, first, sizes, restored in self.groups
        ]

    def do(self, storage: LogStorage) -> None:
        storage.write(self.batch())


class Snapshot(NamedTuple):
    """A replayable storage operation that saves a snapshot of `size` pseudo-random bytes."""

    serial: int
    group: int
    meta: SnapshotMeta
    size: int

    def do(self, storage: LogStorage) -> None:
        writer = storage.create_snapshot(self.group, self.meta)
        writer.write(random.Random(self.serial).randbytes(self.size))
        writer.finish()


class Compact(NamedTuple):
    """A replayable storage operation that lets the log discard a Raft group's entries up to index `up_to`."""

    group: int
    up_to: int

    def do(self, storage: LogStorage) -> None:
        storage.compact(self.group, self.up_to)


Call = Write | Snapshot | Compact
Message = Call | int | str
"""A message from the child: a call that it is about to make, the time in ns when that call returned, or "opened"."""


class _CallSource:
    """Generates random storage calls like those of a Raft node, tracking enough state to keep them valid."""

    def __init__(self, recovered: RecoveredDisk, rng: random.Random) -> None:
        self._rng = rng
        self._terms: list[dict[int, int]] = []  # term of each index, by group
        self._base = [0] * GROUPS
        self._last = [0] * GROUPS
        self._term = [0] * GROUPS
        for group in range(GROUPS):
            found = recovered.groups.get(group, RecoveredGroup(HardState(0, ""), None, []))
            self._terms.append({entry.index: entry.term for entry in found.entries})
            self._base[group] = self._last[group] = found.snapshot.index if found.snapshot else 0
            if found.entries:
                self._last[group] = found.entries[-1].index
            terms = [found.hard_state.term, *self._terms[group].values()]
            self._term[group] = max(terms, default=0)

    def calls(self) -> Iterator[Call]:
        rng = self._rng
        while True:
            group = rng.randrange(GROUPS)
            draw = rng.random()
            if draw < 0.9:
                groups = [group, 1 - group] if rng.random() < 0.3 else [group]
                yield Write(rng.getrandbits(60), tuple(self._part(one) for one in groups))
            elif draw < 0.97 and self._last[group] > self._base[group]:
                index = rng.randint(self._base[group] + 1, self._last[group])
                yield from self._snapshot(group, SnapshotMeta(index, self._terms[group][index], _VOTERS))
                yield Compact(group, index)
            elif draw > 0.985:
                # A snapshot received from a leader. The log restarts after it.
                self._term[group] += 1
                index = self._last[group] + rng.randint(1, 20)
                meta = SnapshotMeta(index, self._term[group], _VOTERS)
                yield from self._snapshot(group, meta)
                self._last[group] = index
                self._terms[group].clear()
                yield Write(rng.getrandbits(60), (self._part(group, meta),))
                yield Compact(group, index)

    def _snapshot(self, group: int, meta: SnapshotMeta) -> Iterator[Call]:
        rng = self._rng
        yield Snapshot(rng.getrandbits(60), group, meta, rng.choice((10, 5000, 300_000)))
        self._base[group] = meta.index

    def _part(
        self, group: int, restored: SnapshotMeta | None = None
    ) -> tuple[int, HardState | None, int, int, tuple[int, ...], SnapshotMeta | None]:
        rng = self._rng
        hard_state = None
        first = self._last[group] + 1
        if rng.random() < 0.15:
            self._term[group] += 1
            hard_state = HardState(self._term[group], rng.choice(("", "a", "b")))
            if restored is None and rng.random() < 0.5 and self._last[group] > self._base[group]:
                first = rng.randint(max(self._base[group] + 1, self._last[group] - 5), self._last[group])
        size = rng.choice((0, 30, 30, 200, 200, 5000, 60_000))
        sizes = tuple(rng.randint(0, size) for _ in range(rng.randint(hard_state is None, 4)))
        term = max(1, self._term[group])
        self._term[group] = term
        if sizes:
            self._last[group] = first + len(sizes) - 1
            self._terms[group].update((first + n, term) for n in range(len(sizes)))
        return group, hard_state, term, first, sizes, restored


_VOTERS = Configuration(("a", "b", "c"))


class _DelayingFileSystem(PosixFileSystem):
    """
    A file system that randomly delays syncs, so that a power cut is more likely to interrupt a write.

    Before it delays a file's sync, it flushes some pages of the latest write to disk, as the kernel might. A power cut
    during the delay can then leave a torn write.

    Args:
        skips_syncs: Skip every sync, so that the control experiment loses data.
    """

    def __init__(self, rng: random.Random, skips_syncs: bool) -> None:
        super().__init__()
        self.rng = rng
        self.skips_syncs = skips_syncs

    def open(self, path: str, *, create: bool = False) -> File:
        return _DelayingFile(self, super().open(path, create=create), path)

    def sync_directory(self, path: str) -> None:
        if self.rng.random() < 0.2:
            self.delay()
        if not self.skips_syncs:
            super().sync_directory(path)

    def delay(self) -> None:
        sleep(self.rng.uniform(0, 0.015))


class _DelayingFile:
    def __init__(self, fs: _DelayingFileSystem, file: File, path: str) -> None:
        self._fs = fs
        self._file = file
        self._path = path
        self._pages = range(0)  # the pages touched by the last write
        self.pread = file.pread
        self.start_writeback = file.start_writeback
        self.allocate = file.allocate
        self.size = file.size
        self.data_size = file.data_size
        self.close = file.close

    def pwrite(self, data: Buffer, offset: int) -> None:
        self._file.pwrite(data, offset)
        self._pages = range(offset // PAGE_SIZE, (offset + len(data) - 1) // PAGE_SIZE + 1)

    def datasync(self) -> None:
        if self._fs.rng.random() < 0.3:
            self._write_back_something()
            self._fs.delay()
        if not self._fs.skips_syncs:
            self._file.datasync()

    def _write_back_something(self) -> None:
        pages = [page for page in self._pages if self._fs.rng.random() < 0.5]
        try:
            descriptor = os.open(self._path, os.O_RDONLY)
        except FileNotFoundError:
            return  # the file was renamed
        try:
            for page in pages:
                start, size = ctypes.c_int64(page * PAGE_SIZE), ctypes.c_int64(PAGE_SIZE)
                _LIBC.sync_file_range(descriptor, start, size, _WRITE_BACK)
        finally:
            os.close(descriptor)


def _storage(fs: PosixFileSystem, directory: str, *, segment_size_bytes: int = 1 << 18) -> SegmentStorage:
    return SegmentStorage(
        fs,
        directory,
        node_id="a",
        cluster_name="powercuts",
        new_disk_id=b"0123456789abcdef",
        segment_size_bytes=segment_size_bytes,
        fill_size_bytes=min(segment_size_bytes // 4, 256 << 10),
    )


def _run_child(directory: str, out: Connection, seed: int, skips_syncs: bool) -> None:
    """Make storage calls until the power is cut, reporting to the parent before and after each one."""
    rng = random.Random(seed)
    fs = _DelayingFileSystem(random.Random(seed), skips_syncs)
    storage = _storage(fs, directory, segment_size_bytes=rng.choice((1 << 16, 1 << 18, 16 << 20)))
    try:
        source = _CallSource(storage.open(), rng)
        out.send("opened")
        for call in source.calls():
            out.send(call)
            call.do(storage)
            out.send(monotonic_ns())
    except CoordError, OSError:
        # The file system was shut down. The parent checks the image.
        os._exit(0)


# -- the file system -----------------------------------------------------------------------------------------


class _Machine:
    """A file system whose power can be cut, and the child process that writes to it."""

    def __init__(self, disk: LoopDisk, rng: random.Random, skips_syncs: bool) -> None:
        self.directory = str(disk.data_dir)
        self._disk = disk
        self._rng = rng
        self._skips_syncs = skips_syncs
        self._child: multiprocessing.process.BaseProcess | None = None
        self._pipe: Connection | None = None

    def start(self) -> None:
        """Start the child, which opens the log."""
        context = multiprocessing.get_context("fork")
        self._pipe, theirs = context.Pipe(duplex=False)
        arguments = (self.directory, theirs, self._rng.getrandbits(60), self._skips_syncs)
        self._child = context.Process(target=_run_child, args=arguments, daemon=True)
        self._child.start()
        theirs.close()

    def listen(self, seconds: float) -> Iterator[Message]:
        """Yield the child's messages until `seconds` have passed or the child exits."""
        assert self._pipe is not None
        end = monotonic() + seconds
        try:
            while self._pipe.poll(max(0.0, end - monotonic())):
                yield self._pipe.recv()
                if monotonic() >= end:
                    return
        except EOFError, OSError:
            return  # the child has exited, possibly in the middle of a message

    def cut(self) -> tuple[list[Message], int]:
        """
        Cut the power, kill the child, and mount the image again.

        Return the messages from the child that were still unread, and the monotonic time of the cut in nanoseconds.
        """
        if self._rng.random() < 0.5:
            self._kill()
            cut_ns = self._disk.shut_down()
        else:
            cut_ns = self._disk.shut_down()
            self._kill()
        last = list(self.listen(START_SECONDS_MAX))
        assert self._pipe is not None and self._child is not None
        self._pipe.close()
        self._child.close()
        self._child = None
        asyncio.run(self._disk.restore_power())
        return last, cut_ns

    def sync(self) -> None:
        """Sync the parent of the log directory, so that a deleted log cannot reappear after a power cut."""
        PosixFileSystem().sync_directory(os.path.dirname(self.directory))

    def close(self) -> None:
        if self._child is not None:
            self._kill()
        asyncio.run(self._disk.close())

    def _kill(self) -> None:
        assert self._child is not None
        self._child.kill()
        self._child.join()


# -- the check -----------------------------------------------------------------------------------------------------


class _Experiment:
    """Cuts the power and compares the recovered log with a `MemoryStorage` that has executed the same calls."""

    def __init__(self, machine: _Machine, rng: random.Random) -> None:
        self._machine = machine
        self._rng = rng
        self.cuts = self.acknowledged = self.in_progress = self.torn = self.while_recovering = 0
        self.violations: list[str] = []
        self._reset()

    def _reset(self) -> None:
        if os.path.exists(self._machine.directory):
            shutil.rmtree(self._machine.directory)
            self._machine.sync()
        self._model = MemoryStorage(node_id="a", cluster_name="powercuts", new_disk_id=b"0123456789abcdef")
        self._model.open()

    def cut_once(self) -> None:
        """Run the child, cut the power at a random moment, and check the log."""
        machine, rng = self._machine, self._rng
        machine.start()
        messages: list[Message] = []
        if rng.random() < 0.2:
            messages += machine.listen(rng.uniform(0, 0.004))
        else:
            messages += _until_opened(machine)
            messages += machine.listen(rng.uniform(0, LIFE_SECONDS_MAX))
        last, cut_ns = machine.cut()
        messages += last
        self.cuts += 1
        self.while_recovering += "opened" not in messages
        uncertain: list[Call] = []
        for message in messages:
            if isinstance(message, int):
                # A shutdown takes milliseconds. An fdatasync that returns during it may report success for
                # lost data. Measured on ext4 with a loop of pwrite and fdatasync and 500 cuts: 45 calls
                # returned after the shutdown had begun, and 31 of them had lost their data. No earlier call
                # had. In a real power failure no process would receive such a reply.
                if message < cut_ns:
                    (call,) = uncertain
                    call.do(self._model)
                    uncertain = []
                    self.acknowledged += 1
            elif not isinstance(message, str):
                uncertain.append(message)
        self.in_progress += bool(uncertain)
        found = self._check(uncertain)
        if found:
            self.violations.append(f"cut {self.cuts}: {found}")
            self._reset()

    def _check(self, uncertain: list[Call]) -> str:
        """
        Open the log after a power cut. Return a description of what is wrong with it, or "" if it is correct.

        `uncertain` lists, in order, the storage calls that had not been acknowledged before the cut. The log may
        reflect none of them, the first few, or all.
        """
        storage = _storage(PosixFileSystem(), self._machine.directory)
        try:
            recovered = storage.open()
            self.torn += any("torn" in note for note in recovered.notes)
            found = _state(storage, recovered)
        except CoordError as error:
            return f"{type(error).__name__}: {error}"
        finally:
            storage.close()
        certain = state = self._certain()
        for call in uncertain:
            if found == state:
                break
            call.do(self._model)
            state = self._certain()
        return "" if found == state else _difference(found, certain)

    def _certain(self) -> dict[int, tuple[RecoveredGroup, bytes]]:
        self._model.close()
        return _state(self._model, self._model.open())


def _until_opened(machine: _Machine) -> list[Message]:
    messages: list[Message] = []
    for message in machine.listen(START_SECONDS_MAX):
        messages.append(message)
        if message == "opened":
            return messages
    raise RuntimeError("the child did not open its log")


def _state(storage: LogStorage, recovered: RecoveredDisk) -> dict[int, tuple[RecoveredGroup, bytes]]:
    """Return everything that `storage` holds, including the contents of its newest snapshots."""
    state = {}
    for number, group in read_groups(recovered).items():
        payload = b""
        reader = storage.open_snapshot(number)
        if reader is not None:
            payload = reader.read(0, reader.size)
            reader.close()
        if (group, payload) != (RecoveredGroup(HardState(0, ""), None, []), b""):
            state[number] = (group, payload)
    return state


def _difference(
    found: dict[int, tuple[RecoveredGroup, bytes]], certain: dict[int, tuple[RecoveredGroup, bytes]]
) -> str:
    nothing = (RecoveredGroup(HardState(0, ""), None, []), b"")
    differences = []
    for number in range(GROUPS):
        (there, payload), (due, payload_due) = found.get(number, nothing), certain.get(number, nothing)
        if there.hard_state != due.hard_state:
            differences.append(f"group {number}: {there.hard_state}, acknowledged {due.hard_state}")
        if there.snapshot != due.snapshot or payload != payload_due:
            differences.append(f"group {number}: snapshot {there.snapshot}, acknowledged {due.snapshot}")
        if there.entries != due.entries:
            same = 0
            for one, other in zip(there.entries, due.entries, strict=False):
                if one != other:
                    break
                same += 1
            differences.append(
                f"group {number}: {len(there.entries)} entries, acknowledged {len(due.entries)}, "
                f"of which the first {same} match"
            )
    return "; ".join(differences)


# -- the command ---------------------------------------------------------------------------------------------------


def _run_experiment(cuts: int, seed: int, directory: Path, *, skips_syncs: bool) -> _Experiment:
    rng, disk = random.Random(seed), LoopDisk(directory, IMAGE_SIZE_BYTES)
    machine = _Machine(disk, rng, skips_syncs)
    try:
        asyncio.run(disk.open())
        experiment = _Experiment(machine, rng)
        for _ in range(cuts):
            experiment.cut_once()
    finally:
        machine.close()
    return experiment


def main() -> int:
    """Run the test, print the results, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.faults.powercuts", description=__doc__)
    parser.add_argument("--cuts", type=int, default=1000)
    parser.add_argument(
        "--seed", type=int, default=0, help="seed for the calls and the timing of cuts (default: random)"
    )
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="directory for the image")
    options = parser.parse_args()
    seed = options.seed or random.SystemRandom().randrange(1, 1 << 31)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    print(f"seed {seed}", flush=True)
    use_own_mounts()
    with Workspace(options.dir) as workspace:
        if why := asyncio.run(capabilities.find(workspace, [capabilities.DISKS]))[capabilities.DISKS]:
            print(f"powercuts: cannot run on this machine: {why}", file=sys.stderr)
            return EXIT_IMPOSSIBLE
        control_cuts = max(CONTROL_CUTS_MIN, options.cuts // 50)
        control = _run_experiment(control_cuts, seed, workspace.directory / "control", skips_syncs=True)
        print(f"control: without fsync {len(control.violations)} of {control_cuts} cuts lost data", flush=True)
        experiment = _run_experiment(options.cuts, seed, workspace.directory / "log", skips_syncs=False)
    if not control.violations:
        experiment.violations.append("the control lost nothing, so the power was not really cut")
    if not experiment.acknowledged:
        experiment.violations.append("no call was acknowledged")
    for violation in experiment.violations[:20]:
        print(f"VIOLATION: {violation}")
    print(
        f"{experiment.cuts} power cuts ({experiment.while_recovering} before the log was open, "
        f"{experiment.in_progress} during a call): {experiment.acknowledged} acknowledged calls, "
        f"{experiment.torn} torn tails, {len(experiment.violations)} violations"
    )
    return 1 if experiment.violations else 0


if __name__ == "__main__":
    sys.exit(main())
