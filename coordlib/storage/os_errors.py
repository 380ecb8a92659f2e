"""Translating the operating system's errors about a member's directory into errors that say what to do."""

from __future__ import annotations

import errno

from coordlib.errors import StartError, StorageFailed, StorageFull
from coordlib.system.ownership import chown_advice

__all__ = ["DISK_FULL_ERRNOS", "directory_error", "storage_error"]

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)


def directory_error(directory: str, exc: OSError) -> StartError | StorageFailed:
    """Convert an OSError from creating or locking a member's directory into the coordlib error to raise."""
    if exc.errno in DISK_FULL_ERRNOS or exc.errno == errno.EIO:
        return storage_error(directory, exc)
    return StartError(
        f"{directory} cannot be used ({exc.strerror or exc}): data_dir must be a directory that this user can write to"
        + chown_advice(exc, directory),
        path=directory,
    )


def storage_error(directory: str, exc: OSError) -> StorageFailed:
    """Convert an OSError from reading or writing a file in a member's directory into the coordlib error to raise."""
    if exc.errno in DISK_FULL_ERRNOS:
        return StorageFull(f"{directory}: the disk is full; free space, so that the member can restart", path=directory)
    return StorageFailed(
        f"{directory}: {exc.strerror or exc}; check the disk, so that the member can restart", path=directory
    )
