"""The narrow file interface of storage: all its disk access goes through `FileSystem`.

A simulated file system implements the same interface and loses, tears and reorders unsynced writes.
This module does not know what the bytes mean. Paths are strings with "/" between the parts.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import sys
import threading
import time
from contextlib import suppress
from typing import Protocol, TypeAlias

from coordlib.descriptors import with_reserve

__all__ = [
    "DirectoryLock",
    "DirectoryLocked",
    "File",
    "FileSystem",
    "PosixFileSystem",
    "PosixLock",
    "check_mode",
    "replace_file",
]

Buffer: TypeAlias = bytes | bytearray | memoryview

LARGE_FILE_BYTES = 32 << 20
"""Freeing a file takes ext4 a millisecond for every 4 MiB."""

FREE_STEP_BYTES = 4 << 20
FREE_PAUSE_SECONDS = 0.01


class DirectoryLocked(Exception):
    """Another process or storage holds the lock. The message names it if possible, and says what to do."""


class File(Protocol):
    """A file open for reading and writing. Writes are durable only after `datasync`."""

    def pread(self, size: int, offset: int) -> bytes:
        """Read `size` bytes; fewer only at the end of the file."""

    def pwrite(self, data: Buffer, offset: int) -> None:
        """Write all data, or raise OSError. After an error, any part of it may have been written."""

    def datasync(self) -> None:
        """Make the content and the size durable, but not necessarily the file's name."""

    def allocate(self, size: int) -> None:
        """Make the file at least this large, filled with zeros, and reserve the space on the disk."""

    def size(self) -> int: ...

    def data_size(self) -> int:
        """Return the size without the space at the end that was never written. It holds zeros."""

    def close(self) -> None: ...


class DirectoryLock(Protocol):
    def release(self) -> None:
        """Unlock, also for forked children that inherited the descriptor. Idempotent."""

    def after_fork_in_child(self) -> None:
        """Close the inherited descriptor. The parent keeps its lock."""


class FileSystem(Protocol):
    """Every method raises OSError as the system call does."""

    def make_directory(self, path: str) -> None:
        """
        Create the directory and missing parents durably, with mode 0700. It may exist already.

        Raises:
            PermissionError: Every user can write to it.
        """

    def open(self, path: str, *, create: bool = False) -> File:
        """Open an existing file. With `create`, make a new one with mode 0600, which must not exist yet."""

    def names(self, directory: str) -> list[str]:
        """Return the sorted names in a directory."""

    def rename(self, old: str, new: str) -> None:
        """Replace `new` by `old` atomically. Durable only after `sync_directory`."""

    def unlink(self, path: str) -> None: ...

    def sync_directory(self, path: str) -> None:
        """Make creates, renames and unlinks in the directory durable."""

    def lock(self, path: str) -> DirectoryLock:
        """
        Take the exclusive lock on the file at `path`, and create the file if it is missing.

        Raises:
            DirectoryLocked: Another process, or another storage of this process, holds it.
        """

    def mark_failed(self, directory: str, reason: str) -> None:
        """Record that a write below this directory failed. This process must not open it again."""

    def failure_of(self, directory: str) -> str | None:
        """Return the reason given to `mark_failed`, or None."""


def check_mode(directory: str) -> None:
    """
    Raises:
        PermissionError: Every user can write to the directory, and thus replace its files.
    """
    mode = stat.S_IMODE(os.stat(directory).st_mode)
    if mode & stat.S_IWOTH:
        raise PermissionError(
            errno.EPERM,
            f"with mode {mode:04o} every user can replace its files: run `chmod o-w {directory}`, or name a new "
            "directory in it",
            directory,
        )


def replace_file(fs: FileSystem, path: str, data: bytes, *, size: int = 0) -> None:
    """
    Create the file at `path`, or replace it, durably and atomically.

    A crash leaves the old file or the complete new one, and perhaps `path` with ".tmp" appended.

    Args:
        size: Fill the file with zeros up to this size.
    """
    temporary = path + ".tmp"
    file = fs.open(temporary, create=True)
    try:
        if size:
            file.allocate(size)
        file.pwrite(data, 0)
        file.datasync()
    finally:
        file.close()
    fs.rename(temporary, path)
    fs.sync_directory(path.rpartition("/")[0])


# Directories where a write or fsync of this process failed, with the reason. Global like the page cache, which
# would show a second storage object pages that never reached the disk.
_failed_directories: dict[str, str] = {}

_FULL_SYNC = getattr(fcntl, "F_FULLFSYNC", None)  # macOS: fsync does not flush the drive's cache


class _PosixFile:
    __slots__ = ("_fd",)

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def pread(self, size: int, offset: int) -> bytes:
        data = os.pread(self._fd, size, offset)
        if len(data) == size or not data:
            return data
        parts = [data]
        got = len(data)
        while got < size:
            data = os.pread(self._fd, size - got, offset + got)
            if not data:
                break
            parts.append(data)
            got += len(data)
        return b"".join(parts)

    def pwrite(self, data: Buffer, offset: int) -> None:
        size = len(data)
        done = os.pwrite(self._fd, data, offset)
        while done < size:
            # A full disk or a signal can cause a short write. The next call raises the error, if there is one.
            count = os.pwrite(self._fd, memoryview(data)[done:], offset + done)
            if count == 0:
                raise OSError(errno.EIO, "write made no progress")
            done += count

    if sys.platform == "linux":

        def datasync(self) -> None:
            os.fdatasync(self._fd)
    else:

        def datasync(self) -> None:
            if _FULL_SYNC is not None:
                fcntl.fcntl(self._fd, _FULL_SYNC)
            else:
                os.fsync(self._fd)

    def allocate(self, size: int) -> None:
        if sys.platform == "linux":
            try:
                os.posix_fallocate(self._fd, 0, size)
                return
            except OSError as exc:
                if exc.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                    raise  # this file system can reserve space, but has none
        os.ftruncate(self._fd, max(size, self.size()))

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def data_size(self) -> int:
        end = 0
        try:
            while True:
                end = os.lseek(self._fd, os.lseek(self._fd, end, os.SEEK_DATA), os.SEEK_HOLE)
        except OSError as exc:
            if exc.errno != errno.ENXIO:  # ENXIO: no data after `end`
                raise
        # Look behind the end, too: ZFS before 2.2.2 may report new data as a hole.  OpenZFS #15526
        while (data := os.pread(self._fd, 1 << 16, end)).strip(b"\0"):
            end += len(data)
        return end

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


class PosixLock:
    """
    The lock of a directory, by its descriptor. A process that inherits the descriptor has the lock, too.

    With `is_kept` it is never released: it lasts as long as this process.
    """

    __slots__ = ("_fd", "is_kept")

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.is_kept = False

    def fileno(self) -> int:
        return self._fd

    def sign(self) -> None:
        """Name this process in the file, for others that find it locked."""
        os.ftruncate(self._fd, 0)
        os.pwrite(self._fd, f"pid {os.getpid()}\nboot {_boot_id()}\n".encode(), 0)

    def release(self) -> None:
        if self.is_kept:
            return
        fd, self._fd = self._fd, -1
        if fd >= 0:
            # close() alone is not enough: a forked child that has the descriptor would keep the lock.
            try:
                fcntl.flock(fd, fcntl.LOCK_UN)
            finally:
                os.close(fd)

    def after_fork_in_child(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            # No LOCK_UN: parent and child share the open file description, so it would unlock the parent.
            os.close(fd)

    def __del__(self) -> None:
        # An exception of a signal handler may have come before anybody could release it.
        if not self.is_kept:
            self.after_fork_in_child()


def _free(file: int) -> None:
    """Close a deleted file. Shorten it in steps first: a disk that discards it at once stalls the log meanwhile."""
    with suppress(OSError):
        status = os.fstat(file)
        if sys.platform == "linux" and not status.st_nlink:
            # The lease is refused if somebody still reads the file. Then it must stay whole.
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)
            for size in range(status.st_size, 0, -FREE_STEP_BYTES):
                os.ftruncate(file, size)
                time.sleep(FREE_PAUSE_SECONDS)
    os.close(file)


class PosixFileSystem:
    """
    The file system of the operating system.

    The lock is flock(2). The alternatives fail worse:

    * POSIX record locks are lost silently as soon as the process closes any descriptor of that file. A
      backup that runs inside the application is enough.
    * Open-file-description locks need a platform-dependent struct, and are shared with forked children as well.

    flock fails safely: a child that was forked without our hook keeps the directory locked, and the message says so.

    Args:
        held: A lock that this process has already. `lock` returns it.
    """

    def __init__(self, held: PosixLock | None = None) -> None:
        self._held = held

    def make_directory(self, path: str) -> None:
        if os.path.isdir(path):
            check_mode(path)
            return
        parent = os.path.dirname(os.path.abspath(path))
        if not os.path.isdir(parent):
            self.make_directory(parent)
        try:
            os.mkdir(path, 0o700)
        except FileExistsError:
            if not os.path.isdir(path):
                raise
        self.sync_directory(parent)

    def open(self, path: str, *, create: bool = False) -> File:
        flags = os.O_RDWR | os.O_CLOEXEC
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        return _PosixFile(with_reserve(lambda: os.open(path, flags, 0o600)))

    def names(self, directory: str) -> list[str]:
        return sorted(os.listdir(directory))

    def rename(self, old: str, new: str) -> None:
        os.replace(old, new)

    def unlink(self, path: str) -> None:
        if os.lstat(path).st_size < LARGE_FILE_BYTES:
            os.unlink(path)
            return
        # The last close frees the file. Another thread does it, so that the node need not wait.
        file = with_reserve(lambda: os.open(path, os.O_RDWR | os.O_CLOEXEC))
        try:
            os.unlink(path)
        finally:
            try:
                threading.Thread(target=_free, args=(file,), name="coordlib-freeing", daemon=True).start()
            except RuntimeError:  # there is no free thread
                os.close(file)

    def sync_directory(self, path: str) -> None:
        fd = with_reserve(lambda: os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def lock(self, path: str) -> PosixLock:
        if self._held is not None:
            self._held.sign()
            return self._held
        lock = PosixLock(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        try:
            fcntl.flock(lock.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise DirectoryLocked(_describe_holder(os.pread(lock.fileno(), 256, 0))) from None
        lock.sign()
        return lock

    def mark_failed(self, directory: str, reason: str) -> None:
        _failed_directories[os.path.realpath(directory)] = reason
        if self._held is not None:
            self._held.is_kept = (
                True  # otherwise another process of the host would open the directory at once
            )

    def failure_of(self, directory: str) -> str | None:
        return _failed_directories.get(os.path.realpath(directory))


def _boot_id() -> str:
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            return file.read().strip()
    except OSError:
        return "unknown"


def _describe_holder(content: bytes) -> str:
    words = content.decode("ascii", "replace").split()
    fields = dict(zip(words[::2], words[1::2], strict=False))
    pid = fields.get("pid", "")
    if not pid.isdigit():
        return "another process uses it; stop that process, or give each node its own directory"
    if int(pid) == os.getpid():
        return (
            "this process has it open already; close that cluster first, or give each node its own directory"
        )
    if (
        fields.get("boot") == _boot_id()
        and not os.path.exists(f"/proc/{pid}")
        and os.path.exists("/proc/self")
    ):
        return (
            f"process {pid}, which locked it, has ended, but a process forked from it still holds the lock; "
            "stop that child (lsof or fuser shows it)"
        )
    return f"locked by process {pid}; stop that process, or give each node its own directory"
