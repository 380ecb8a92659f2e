"""The implementation of the interfaces in `files.py` that uses the operating system's files and locks."""

from __future__ import annotations

import errno
import os
import stat
import time
from contextlib import suppress

from coordlib import system
from coordlib.storage.files import UNLIMITED_BYTES, Buffer, DirectoryLocked, File
from coordlib.system import fork
from coordlib.system.threads import DaemonThread

__all__ = ["PosixFileSystem", "PosixLock", "check_mode", "describe_holder"]

LARGE_FILE_BYTES = 32 << 20
"""Files of at least this size are freed in the background, because ext4 needs a millisecond for every 4 MiB."""

# Such a file is truncated in steps of this size, with a pause after each.
FREE_STEP_BYTES = 4 << 20
FREE_PAUSE_SECONDS = 0.01

# The directories in which a write or fsync by this process has failed, with the reason. This is global because a second
# storage object must not open such a directory either. The kernel's page cache would give it data that never reached
# the disk.
_failed_directories: dict[str, str] = {}


class PosixFileSystem:
    """
    An implementation of `FileSystem` that uses the operating system's files.

    Locks use flock(2), because the alternatives have worse failure modes:

    * POSIX record locks are silently lost as soon as the process closes any descriptor for the file. A backup that runs
      inside the application is enough to cause this.
    * Open-file-description locks need a platform-dependent struct, and forked children inherit them just like flock's.

    flock fails safely. At worst, a child that was forked without running `PosixLock.after_fork_in_child` keeps the
    directory locked after its parent has died, and `describe_holder` explains that to the user.

    Args:
        held: A lock that this process already holds, which `lock` returns instead of acquiring a new one.
    """

    def __init__(self, held: PosixLock | None = None) -> None:
        self._held_lock = held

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
        flags = os.O_RDWR
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        # If the process has run out of descriptors, `with_reserve` raises its limit for a moment and tries again.
        return _PosixFile(system.with_reserve(lambda: os.open(path, flags, 0o600)))

    def names(self, directory: str) -> list[str]:
        return sorted(os.listdir(directory))

    def rename(self, old: str, new: str) -> None:
        os.replace(old, new)

    def unlink(self, path: str) -> None:
        if os.lstat(path).st_size < LARGE_FILE_BYTES:
            os.unlink(path)
            return
        # The file is freed when it is last closed. Do that on another thread, so that the node doesn't have to wait.
        fd = system.with_reserve(lambda: os.open(path, os.O_RDWR))
        try:
            os.unlink(path)
        finally:
            try:
                DaemonThread(_free_gradually, fd, name="coordlib-freeing").start()
            except RuntimeError:  # no more threads can be started
                os.close(fd)

    def sync_directory(self, path: str) -> None:
        system.sync_directory(path)

    def free_bytes(self, directory: str) -> int:
        try:
            status = os.statvfs(directory)
        except OSError:
            return UNLIMITED_BYTES  # the next write will report the problem
        if not status.f_blocks:  # this file system does not report its size
            return UNLIMITED_BYTES
        return status.f_bavail * status.f_frsize

    def lock(self, path: str) -> PosixLock:
        if self._held_lock is not None:
            self._held_lock.record_holder()
            return self._held_lock
        lock = PosixLock(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600))
        if not system.try_lock(lock.fileno()):
            holder = describe_holder(os.pread(lock.fileno(), 256, 0))
            lock.hand_over()  # this only closes the descriptor
            raise DirectoryLocked(holder)
        lock.record_holder()
        return lock

    def mark_failed(self, directory: str, reason: str) -> None:
        _failed_directories[os.path.realpath(directory)] = reason

    def failure_of(self, directory: str) -> str | None:
        return _failed_directories.get(os.path.realpath(directory))


def check_mode(directory: str) -> None:
    """Raise PermissionError if `directory` is world-writable, because any user could then replace its files."""
    mode = stat.S_IMODE(os.stat(directory).st_mode)
    if mode & stat.S_IWOTH:
        raise PermissionError(
            errno.EPERM,
            f"with mode {mode:04o} every user can replace its files: run `chmod o-w {directory}`, or name a new "
            "directory in it",
            directory,
        )


def _free_gradually(fd: int) -> None:
    """
    Close a deleted file, after truncating it in small steps.

    Freeing a large file all at once can stall writes to the log while the disk discards the blocks.
    """
    with suppress(OSError):
        status = os.fstat(fd)
        # Truncating destroys the content, so the file must have no other name (a hard link) and no other reader.
        if not status.st_nlink and system.is_only_user(fd):
            for size in range(status.st_size, 0, -FREE_STEP_BYTES):
                os.ftruncate(fd, size)
                time.sleep(FREE_PAUSE_SECONDS)
    os.close(fd)


# -- open files ------------------------------------------------------------------------------------


class _PosixFile:
    """A `File` that wraps a file descriptor. The descriptor is -1 once the file is closed."""

    __slots__ = ("__weakref__", "_fd")

    def __init__(self, fd: int) -> None:
        self._fd = fd
        fork.register(self, is_kept=False)  # a forked child will call `after_fork_in_child`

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

    def datasync(self) -> None:
        system.sync_data(self._fd)

    def start_writeback(self, offset: int, size: int) -> None:
        system.start_writeback(self._fd, offset, size)

    def allocate(self, size: int) -> None:
        system.allocate(self._fd, size)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def data_size(self) -> int:
        # Skip from each stretch of data to the hole after it, until seeking for more data fails.
        end = 0
        try:
            while True:
                data_start = os.lseek(self._fd, end, os.SEEK_DATA)
                end = os.lseek(self._fd, data_start, os.SEEK_HOLE)
        except OSError as exc:
            if exc.errno in (errno.ENOTTY, errno.ENOTSUP):  # macOS, on a file system that does not report holes
                return self.size()
            if exc.errno != errno.ENXIO:  # ENXIO: no data after `end`
                raise
        # Read on until there are only zeros, because ZFS before 2.2.2 may report new data as a hole (OpenZFS #15526).
        while True:
            data = os.pread(self._fd, 1 << 16, end)
            if not data.strip(b"\0"):
                return end
            end += len(data)

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    after_fork_in_child = close  # otherwise the child would keep deleted files from being freed


# -- locks -----------------------------------------------------------------------------------------


class PosixLock:
    """
    A lock on a file, such as the directory lock, held through the file descriptor `fd`.

    The caller locks the descriptor with flock(2). A subprocess that is passed the descriptor shares the lock, whereas a
    forked child closes its copy. There are two ways to give the lock up: `release` unlocks it for every process that
    shares it, and `hand_over` leaves it to the others. An application uses the latter after starting a member process.

    Attributes:
        is_pinned: While this is true, `release` does nothing. The member process sets it in order to keep the lock
            after its storage has closed, until it has recorded its exit.
    """

    __slots__ = ("__weakref__", "_fd", "is_pinned")

    def __init__(self, fd: int) -> None:
        self._fd = fd  # -1 once it is closed
        self.is_pinned = False
        fork.register(self, is_kept=False)

    def fileno(self) -> int:
        return self._fd

    def record_holder(self) -> None:
        """Write this process's id to the lock file, so that other processes can report which one holds the lock."""
        os.ftruncate(self._fd, 0)
        os.pwrite(self._fd, f"pid {os.getpid()}\nboot {_boot_id()}\n".encode(), 0)

    def release(self) -> None:
        # A forked child must not unlock its parent's lock. If the fork ran no hooks, as under uWSGI, `fork.process`
        # notices the new process id and runs them now. `after_fork_in_child` then leaves nothing to unlock below.
        fork.process()
        if self.is_pinned:
            return
        fd, self._fd = self._fd, -1
        if fd >= 0:
            # close() alone is not enough: a forked child that has the descriptor would keep the lock.
            try:
                system.unlock(fd)
            finally:
                os.close(fd)

    def hand_over(self) -> None:
        """
        Close the descriptor without unlocking, so that any process that shares the descriptor keeps the lock.

        It is safe to call this more than once.
        """
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    def after_fork_in_child(self) -> None:
        # A child that is about to execute a program keeps the descriptor, because it may be the member process to which
        # the lock is being passed. For any other program, exec closes the descriptor.
        if not fork.process().starts_program:
            self.hand_over()

    def __del__(self) -> None:
        # This is a safety net. A signal handler can raise an exception, such as KeyboardInterrupt, after the lock was
        # acquired but before the caller has stored it. The lock would then be held until the process exits.
        if not self.is_pinned:
            self.hand_over()


def describe_holder(content: bytes) -> str:
    """Say which process holds a directory lock and what to do, given what `PosixLock.record_holder` wrote."""
    # The content is "pid <number>" and "boot <id>" on two lines, but may be empty or incomplete.
    words = content.decode("ascii", "replace").split()
    fields = dict(zip(words[::2], words[1::2], strict=False))
    pid = fields.get("pid", "")
    if not pid.isdigit():
        return "another process uses it; stop that process, or give each node its own directory"
    if pid == str(fork.process().pid):
        return "this process has it open already; close that cluster first, or give each node its own directory"
    # The process id can be looked up here only if it was written under the same running kernel.
    if fields.get("boot") == _boot_id() and system.is_gone(int(pid)):
        return (
            f"process {pid}, which locked it, has ended, but a process forked from it still holds the lock; "
            "stop that child (lsof or fuser shows it)"
        )
    return f"locked by process {pid}; stop that process, or give each node its own directory"


def _boot_id() -> str:
    try:
        return system.boot_id()
    except OSError:
        return "unknown"
