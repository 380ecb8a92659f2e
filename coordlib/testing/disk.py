"""
An in-memory file system that can lose, tear and reorder any change that has not been synced.

Tests run the production storage code on `SimulatedFileSystem`. In a crash it does the worst that POSIX allows, which is
harsher than real file systems: each unsynced write, allocation, create, rename and unlink is kept or lost
independently.

This module has no randomness of its own. `crash` uses the generator that it is given, and faults occur only where a
test injects them, so the same seed reproduces the same run.

Readers see every change at once, but a change is *pending* until it has been synced. Only then is it *durable*, which
means that it is certain to survive a crash. The content of a file and its name are synced separately::

    write, allocate          become durable with `datasync` on the file
    create, rename, unlink   become durable with `sync_directory` on the directory
"""

from __future__ import annotations

import errno
import os
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from coordlib.storage.files import Buffer, DirectoryLocked
from coordlib.testing.pending_changes import (
    PendingChange,
    RandomSource,
    apply_change,
    draw_surviving_parts,
    shuffle_changes,
)

__all__ = ["CrashNow", "SimulatedFile", "SimulatedFileSystem"]

# The chances in a `crash`.
_KEEP_NAME_CHANCE = 0.5
_REORDER_CHANCE = 0.3


class CrashNow(BaseException):
    """Raised to simulate a crash just before operation number `crash_at`. It bypasses `except Exception` clauses."""


class _Inode:
    """The content of one file, whatever its name is."""

    __slots__ = ("buffered", "durable", "pending")

    def __init__(self) -> None:
        self.buffered = bytearray()  # the content that readers see
        self.durable = bytearray()  # the content that is certain to survive a crash
        self.pending: list[PendingChange] = []

    def write(self, data: bytes, offset: int) -> None:
        if data:
            self.add_pending(PendingChange(offset, data))

    def add_pending(self, change: PendingChange) -> None:
        """Make a change visible to readers, without making it durable."""
        apply_change(self.buffered, change)
        self.pending.append(change)


class _NameChange(NamedTuple):
    """An unsynced create, unlink or rename."""

    removed: str | None  # the path that is unlinked or renamed
    added: str | None  # the path that is created, or the new path in a rename
    inode: _Inode

    @property
    def directory(self) -> str:
        """The directory whose sync makes the change durable."""
        path = self.added or self.removed
        assert path is not None
        return _directory_of(path)


class _Undamaged(NamedTuple):
    """A file as it was before `SimulatedFileSystem.damage` changed it."""

    path: str
    buffered: bytes
    durable: bytes


class _InjectedError(NamedTuple):
    """An injected error. See `SimulatedFileSystem.fail` for the fields."""

    error: int
    path: str
    skip: int
    is_sticky: bool


class SimulatedFileSystem:
    """
    An in-memory `FileSystem` that supports fault injection and simulated crashes.

    A test can cause three kinds of trouble:

    * Failed calls. `fail` makes an operation raise an `OSError`, and `capacity` makes the disk fill up.
    * Sudden stops. `kill` simulates the death of the process, which loses no data. `crash` and `crash_with` simulate a
      power failure, which may lose pending changes. To stop the code at a particular operation, set `crash_at`, catch
      `CrashNow`, and then call one of these methods.
    * Corruption. `flip_bit` and `overwrite` change a file permanently, whereas `repair` can undo `damage`.

    Args:
        capacity: The maximum total size of all files in bytes, or None for no limit. Tests may change it at any time.

    Attributes:
        size_bytes: The volume size from which `free_bytes` is calculated. That calculation ignores `capacity`, so a
            write can fail although there seems to be room, as it can under a real quota.
        counts: The number of calls to each operation.
        modifications: The number of modifying operations that have been started.
        crash_at: The value of `modifications` at which the next modifying operation raises `CrashNow` instead of
            running, or None to never raise it.
        on_sync: Called after each sync of a file or a directory, so that a simulation can let time pass.
        open_files: The number of open files.
    """

    def __init__(self, *, capacity: int | None = None) -> None:
        self.capacity = capacity
        self.size_bytes = 1 << 40
        self.counts: Counter[str] = Counter()
        self.modifications = 0
        self.crash_at: int | None = None
        self.on_sync: Callable[[], None] = lambda: None
        self.open_files = 0
        self.generation = 0  # increases with each crash or kill, which invalidates open files and locks

        self._names: dict[str, _Inode] = {}  # the files by path, as readers see them
        self._durable_names: dict[str, _Inode] = {}  # the paths that are certain to survive a crash
        self._pending_names: list[_NameChange] = []  # the changes that lead from `_durable_names` to `_names`
        self._directories: set[str] = {"/", "."}

        # The state that a crash or a kill clears.
        self._locked_paths: set[str] = set()
        self._failed_directories: dict[str, str] = {}  # the reason that was given to `mark_failed`, by directory
        self._injected_errors: dict[str, _InjectedError] = {}  # by the name of the operation

        self._before_damage: dict[_Inode, _Undamaged] = {}  # what `repair` restores

        # A stand-in for the SQLite file in which a member saves its eventual maps. `MemberProcess` fills it.
        # It maps (map id, key) to (change number, state). The notes are the other data that is saved with the maps.
        self.maps: dict[tuple[bytes, bytes], tuple[int, bytes]] = {}
        self.map_notes = b""

    # -- the FileSystem interface --------------------------------------------------------------------

    def _start_operation(self, operation: str, path: str) -> None:
        """Count an operation that is about to start, and raise the crash or error that is planned for it, if any."""
        self.counts[operation] += 1
        if operation != "pread":
            if self.modifications == self.crash_at:
                raise CrashNow(f"before effect {self.modifications}: {operation} {path}")
            self.modifications += 1
        if not self._injected_errors:
            return
        fault = self._injected_errors.get(operation)
        if fault is None or fault.path not in path:
            return
        if fault.skip:
            self._injected_errors[operation] = fault._replace(skip=fault.skip - 1)
            return
        if not fault.is_sticky:
            del self._injected_errors[operation]
        raise OSError(fault.error, os.strerror(fault.error), path)

    def make_directory(self, path: str) -> None:
        if path not in self._directories:
            self._start_operation("make_directory", path)
            self._directories.add(path)

    def open(self, path: str, *, create: bool = False) -> SimulatedFile:
        inode = self._names.get(path)
        if not create:
            if inode is None:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            return SimulatedFile(self, path, inode)
        self._start_operation("create", path)
        if inode is not None:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        inode = _Inode()
        self._names[path] = inode
        self._pending_names.append(_NameChange(removed=None, added=path, inode=inode))
        return SimulatedFile(self, path, inode)

    def names(self, directory: str) -> list[str]:
        return sorted(path.rpartition("/")[2] for path in self._names if _directory_of(path) == directory)

    def rename(self, old: str, new: str) -> None:
        self._start_operation("rename", old)
        inode = self._names.pop(old)
        self._names[new] = inode
        self._pending_names.append(_NameChange(removed=old, added=new, inode=inode))

    def unlink(self, path: str) -> None:
        self._start_operation("unlink", path)
        inode = self._names.pop(path, None)
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        self._pending_names.append(_NameChange(removed=path, added=None, inode=inode))

    def sync_directory(self, path: str) -> None:
        self._start_operation("sync_directory", path)
        still_pending: list[_NameChange] = []
        for change in self._pending_names:
            if change.directory == path:
                self._make_name_durable(change)
            else:
                still_pending.append(change)
        self._pending_names = still_pending
        self.on_sync()

    def _make_name_durable(self, change: _NameChange) -> None:
        names = self._durable_names
        # A crash keeps some changes and loses others, so the durable name may refer to a different file than the one
        # that this change removed. That file must keep the name.
        if change.removed and names.get(change.removed) is change.inode:
            del names[change.removed]
        if change.added:
            names[change.added] = change.inode

    def free_bytes(self, directory: str) -> int:
        return max(0, self.size_bytes - self.used())

    def lock(self, path: str) -> _SimulatedLock:
        if path in self._locked_paths:
            raise DirectoryLocked("this process has it open already")
        self._start_operation("lock", path)
        self._locked_paths.add(path)
        return _SimulatedLock(self, path)

    def mark_failed(self, directory: str, reason: str) -> None:
        self._failed_directories[directory] = reason

    def failure_of(self, directory: str) -> str | None:
        return self._failed_directories.get(directory)

    # -- failed calls ------------------------------------------------------------------------------

    def fail(
        self, operation: str, *, error: int = errno.EIO, path: str = "", skip: int = 0, is_sticky: bool = False
    ) -> None:
        """
        Make the next `operation` on a path that contains `path` fail, after letting `skip` such calls succeed.

        A failed pwrite writes half of its data. After a failed datasync, readers still see the pending changes, but
        those changes are never written.

        Args:
            operation: One of pread, pwrite, datasync, allocate, create, rename, unlink, sync_directory, lock and
                make_directory. A new fault replaces any earlier fault for the same operation.
            is_sticky: If True, all later matching calls also fail until `heal` is called.
        """
        self._injected_errors[operation] = _InjectedError(error, path, skip, is_sticky)

    def heal(self) -> None:
        """Remove all faults that were injected with `fail`."""
        self._injected_errors.clear()

    # -- sudden stops ------------------------------------------------------------------------------

    def kill(self) -> None:
        """Simulate killing the process. Locks and open files are lost, but written data stays in the page cache."""
        self.generation += 1
        self.open_files = 0
        self.crash_at = None
        self._locked_paths.clear()
        self._failed_directories.clear()
        self._injected_errors.clear()

    def crash(self, rng: RandomSource) -> None:
        """Simulate a power failure, in which unsynced changes are randomly kept, lost, torn or reordered."""

        def keep_change(change: PendingChange) -> list[PendingChange]:
            return draw_surviving_parts(change, rng)

        def keep_name() -> bool:
            return rng.random() < _KEEP_NAME_CHANCE

        def shuffle(changes: list[PendingChange]) -> None:
            shuffle_changes(changes, rng)

        is_reordered = rng.random() < _REORDER_CHANCE
        self.crash_with(keep_change, keep_name, order=shuffle if is_reordered else None)

    def crash_with(
        self,
        keep_change: Callable[[PendingChange], list[PendingChange]],
        keep_name: Callable[[], bool],
        order: Callable[[list[PendingChange]], None] | None = None,
    ) -> None:
        """
        Simulate a power failure, letting callbacks decide the fate of each unsynced change in a deterministic order.

        Args:
            keep_change: Called with each change to a file's content. Returns the parts that survive.
            keep_name: Called for each create, rename or unlink. Returns True if the change survives.
            order: Reorders the surviving parts of one file in place.
        """
        self.kill()
        pending_names, self._pending_names = self._pending_names, []
        # Include files whose creation may be lost, so that the callbacks see all of their changes.
        inodes = dict.fromkeys([*self._durable_names.values(), *(change.inode for change in pending_names)])
        for change in pending_names:
            if keep_name():
                self._make_name_durable(change)
        for inode in inodes:
            if inode.pending:
                kept = [part for change in inode.pending for part in keep_change(change)]
                if order is not None:
                    order(kept)
                for part in kept:
                    apply_change(inode.durable, part)
                inode.pending.clear()
                inode.buffered = bytearray(inode.durable)
            elif inode.buffered != inode.durable:
                inode.buffered = bytearray(inode.durable)  # drop the changes that a failed datasync never wrote
        self._names = dict(self._durable_names)

    # -- corruption --------------------------------------------------------------------------------

    def flip_bit(self, path: str, offset: int, bit: int = 0) -> None:
        """Flip one bit of a file, both in the page cache and on the disk."""
        inode = self._names[path]
        inode.buffered[offset] ^= 1 << bit
        if offset < len(inode.durable):
            inode.durable[offset] ^= 1 << bit

    def overwrite(self, path: str, offset: int, data: bytes) -> None:
        """Corrupt part of a file directly on the disk, as a zeroed sector or a misdirected write would."""
        inode = self._names[path]
        apply_change(inode.buffered, PendingChange(offset, data))
        apply_change(inode.durable, PendingChange(offset, data))

    def damage(self, path: str, content: bytes) -> None:
        """Replace a file's content on the disk, saving the original so that `repair` can restore it."""
        inode = self._names[path]
        if inode not in self._before_damage:
            self._before_damage[inode] = _Undamaged(path, bytes(inode.buffered), bytes(inode.durable))
        inode.buffered[:] = content
        inode.durable[:] = content
        inode.pending.clear()

    def repair(self) -> None:
        """
        Restore the files changed by `damage`, as if from a mirror. They must not have been written to in the meantime.

        If the storage code has removed a damaged file because it appeared incomplete, the file is recreated.
        """
        for inode, (path, buffered, durable) in self._before_damage.items():
            inode.buffered[:] = buffered
            inode.durable[:] = durable
            inode.pending.clear()
            self._pending_names = [change for change in self._pending_names if change.inode is not inode]
            self._names[path] = inode
            self._durable_names[path] = inode
        self._before_damage.clear()

    def accept_damage(self) -> None:
        """Make the changes of `damage` permanent, so that `repair` will not undo them."""
        self._before_damage.clear()

    # -- inspection -----------------------------------------------------------------------------------

    def used(self) -> int:
        """Return the total size of all files in bytes."""
        return sum(len(inode.buffered) for inode in self._names.values())

    def content(self, path: str) -> bytes:
        return bytes(self._names[path].buffered)

    def paths(self) -> list[str]:
        return sorted(self._names)

    def pending(self) -> list[tuple[str, PendingChange]]:
        """Return the unsynced changes to file contents, sorted by path. Those of one file are oldest first."""
        names = self._names
        changed = sorted([path for path, inode in names.items() if inode.pending])
        return [(path, change) for path in changed for change in names[path].pending]

    def clone(self) -> SimulatedFileSystem:
        """Return an independent copy of the file system, without its open files, locks or injected faults."""
        # Each inode is copied only once, because the names, the durable names and the pending changes share inodes.
        copies: dict[int, _Inode] = {}

        def copy(inode: _Inode) -> _Inode:
            twin = copies.get(id(inode))
            if twin is None:
                twin = _Inode()
                copies[id(inode)] = twin
                twin.buffered = bytearray(inode.buffered)
                twin.durable = bytearray(inode.durable)
                twin.pending = list(inode.pending)
            return twin

        other = SimulatedFileSystem(capacity=self.capacity)
        other._names = {path: copy(inode) for path, inode in self._names.items()}
        other._durable_names = {path: copy(inode) for path, inode in self._durable_names.items()}
        other._pending_names = [change._replace(inode=copy(change.inode)) for change in self._pending_names]
        other._directories = set(self._directories)
        other.maps = self.maps.copy()
        other.map_notes = self.map_notes
        return other

    @classmethod
    def load(cls, files: dict[str, bytes]) -> SimulatedFileSystem:
        """Create a file system that contains the given files, all of them already synced."""
        fs = cls()
        for path, data in files.items():
            inode = _Inode()
            inode.buffered = bytearray(data)
            inode.durable = bytearray(data)
            fs._names[path] = inode
            fs._durable_names[path] = inode
            fs._directories.add(_directory_of(path))
        return fs


class SimulatedFile:
    """An open `File` in a simulated file system. After a crash or a kill, its operations fail with EBADF."""

    __slots__ = ("_fs", "_generation", "_inode", "_is_closed", "_path")

    def __init__(self, fs: SimulatedFileSystem, path: str, inode: _Inode) -> None:
        self._fs = fs
        self._path = path
        self._inode = inode
        self._generation = fs.generation
        self._is_closed = False
        fs.open_files += 1

    def _start_operation(self, operation: str) -> _Inode:
        """Return the inode for `operation`, after raising any error or crash that should prevent the operation."""
        fs = self._fs
        if self._is_closed or self._generation != fs.generation:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF), self._path)
        fs._start_operation(operation, self._path)
        return self._inode

    def pread(self, size: int, offset: int) -> bytes:
        return bytes(self._start_operation("pread").buffered[offset : offset + size])

    def pwrite(self, data: Buffer, offset: int) -> None:
        fs = self._fs
        try:
            inode = self._start_operation("pwrite")
        except OSError as exc:
            if exc.errno == errno.EBADF:
                raise
            # A failed write still writes part of its data.
            self._inode.write(bytes(data[: len(data) // 2]), offset)
            raise
        content = bytes(data)
        if fs.capacity is not None:
            # Overwriting bytes that the file already has takes no new space.
            room = fs.capacity - fs.used() + max(0, len(inode.buffered) - offset)
            if len(content) > room:
                inode.write(content[: max(room, 0)], offset)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self._path)
        inode.write(content, offset)

    def datasync(self) -> None:
        try:
            inode = self._start_operation("datasync")
        except OSError as exc:
            if exc.errno != errno.EBADF:
                # Like Linux, mark the pages clean: readers still see them, but they are never written.
                self._inode.pending.clear()
            raise
        durable = inode.durable
        for change in inode.pending:
            apply_change(durable, change)
        inode.pending.clear()
        self._fs.on_sync()

    def start_writeback(self, offset: int, size: int) -> None:
        """Do nothing, because a crash may already keep or lose any data that has not been synced."""

    def allocate(self, size: int) -> None:
        fs = self._fs
        inode = self._start_operation("allocate")
        growth = size - len(inode.buffered)
        if growth > 0:
            if fs.capacity is not None and fs.used() + growth > fs.capacity:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), self._path)
            inode.add_pending(PendingChange(offset=size, data=None))

    def size(self) -> int:
        return len(self._inode.buffered)

    def data_size(self) -> int:
        """Return the size without the zeros at the end, which stand for space that was allocated but never written."""
        return max(len(content.rstrip(b"\0")) for content in (self._inode.buffered, self._inode.durable))

    def close(self) -> None:
        if not self._is_closed and self._generation == self._fs.generation:
            self._is_closed = True
            self._fs.open_files -= 1


class _SimulatedLock:
    """The lock on a data directory. Like an open file, it is lost in a crash or a kill."""

    __slots__ = ("_fs", "_generation", "_is_released", "_path")

    def __init__(self, fs: SimulatedFileSystem, path: str) -> None:
        self._fs = fs
        self._path = path
        self._generation = fs.generation
        self._is_released = False

    def release(self) -> None:
        if not self._is_released and self._generation == self._fs.generation:
            self._is_released = True
            self._fs._locked_paths.discard(self._path)


def _directory_of(path: str) -> str:
    return path.rpartition("/")[0]
