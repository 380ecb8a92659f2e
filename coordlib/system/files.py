"""Flushing, preallocating and locking files, which take different system calls on each operating system."""

from __future__ import annotations

import errno
import os
import struct
import sys
from contextlib import suppress
from typing import Final

from coordlib.system import fork
from coordlib.system.descriptors import with_reserve

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

# The characters of a path that have a special meaning in an SQLite URI.
_URI_ESCAPES: Final = str.maketrans({"%": "%25", "?": "%3f", "#": "%23"})


def sync(descriptor: int) -> None:
    """
    Flush a file and all its metadata to disk.

    On macOS this uses F_FULLFSYNC, because fsync(2) does not flush the drive's own cache.
    """
    if hasattr(fcntl, "F_FULLFSYNC"):
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    else:
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Flush the content and size of a file to disk, but not necessarily its other metadata."""
    if sys.platform == "linux":
        os.fdatasync(descriptor)
    else:
        sync(descriptor)


def start_writeback(descriptor: int, offset: int, size: int) -> None:
    """Start writing a range of a file to disk, so that a later sync is short. Only Linux does so without waiting."""
    if sys.platform == "linux":
        # Python has no sync_file_range(2), but this advice also makes Linux start writing the range's modified pages.
        # It evicts only the pages that are already on disk, so no data is lost.
        os.posix_fadvise(descriptor, offset, size, os.POSIX_FADV_DONTNEED)
    else:
        sync(descriptor)


def sync_directory(path: str) -> None:
    """Make the creation, renaming and deletion of files in a directory durable. This does nothing on Windows."""
    if sys.platform != "win32":
        # `with_reserve` raises the limit on open files for a moment if the process has reached it.
        descriptor = with_reserve(lambda: os.open(path, os.O_RDONLY | os.O_DIRECTORY))
        try:
            sync(descriptor)
        finally:
            os.close(descriptor)


def allocate(descriptor: int, size: int) -> None:
    """
    Extend a file with zeros to at least `size` bytes.

    On Linux, also reserve the space if the file system supports it.
    """
    if sys.platform == "linux":
        try:
            os.posix_fallocate(descriptor, 0, size)
            return
        except OSError as exc:
            if exc.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                raise  # a real error, such as a full disk; those two codes only mean that reserving is unsupported
    os.ftruncate(descriptor, max(size, os.fstat(descriptor).st_size))


def is_only_user(descriptor: int) -> bool:
    """
    Return True if the file behind `descriptor` is not open anywhere else. Return False if it is, or if that is unknown.

    The check tries to take a write lease, which Linux refuses while the file is open elsewhere.
    """
    if sys.platform == "linux":
        with suppress(OSError):
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
            return True
    return False


def file_system_of(directory: str) -> str:
    """Return the type of the file system that holds `directory`, such as "ext4", or "" if it is unknown."""
    type_by_mount_point = {}
    try:
        with open("/proc/mounts", encoding="utf-8", errors="replace") as file:
            for line in file:
                _device, mount_point, file_system, *_options = line.split()
                type_by_mount_point[mount_point] = file_system
    except OSError:
        return ""
    path = os.path.realpath(directory)
    while path not in type_by_mount_point and path != os.path.dirname(path):
        path = os.path.dirname(path)
    return type_by_mount_point.get(path, "")


def try_lock(descriptor: int, *, is_shared: bool = False) -> bool:
    """Try to lock a file with flock(2) without blocking. Return False if a conflicting lock is held."""
    mode = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
    try:
        fcntl.flock(descriptor, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def unlock(descriptor: int) -> None:
    """Release the flock(2) lock on a file. This also releases it in forked children that inherited the descriptor."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)


class SqliteLock:
    """
    An exclusive lock on an SQLite file, which keeps other connections out until `close` is called.

    Connect to the `uri` attribute with locking_mode=EXCLUSIVE. The URI turns off SQLite's own locks, which this one
    replaces. SQLite tracks its locks in the memory of the process. A forked child would inherit that record, and would
    find the file locked for ever, even after the parent has closed it.

    Raises:
        OSError: The file cannot be created, or is already locked (`BlockingIOError`).
    """

    def __init__(self, path: str) -> None:
        # Create the file here, because SQLite would make it readable by every user.
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        self.uri = "file:" + os.path.abspath(path).translate(_URI_ESCAPES)
        fork.register(self, is_kept=False)  # a forked child will call `after_fork_in_child`
        if fcntl is None:
            return  # Windows cannot fork, so SQLite's own locks are good enough there
        self.uri += "?vfs=unix-none"  # this turns SQLite's own locking off
        try:
            # The lock must also keep out other programs, such as the sqlite3 shell. Those take fcntl(2) locks, which on
            # Linux do not conflict with flock(2), so use an open file description (OFD) lock there. macOS also has
            # F_OFD_SETLK, but lays out `struct flock` differently.
            if sys.platform == "linux" and hasattr(fcntl, "F_OFD_SETLK"):
                whole_file = struct.pack("h62x", fcntl.F_WRLCK)  # a `struct flock` whose start and length are 0
                fcntl.fcntl(self._descriptor, fcntl.F_OFD_SETLK, whole_file)
            else:
                fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        """Release the lock. Do nothing if it has already been released."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    after_fork_in_child = close  # otherwise a child would keep the file locked after its parent has closed it
