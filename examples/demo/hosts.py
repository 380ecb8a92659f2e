"""
Find and kill the processes of a host's member.

In all functions, `directory` is the member's `data_dir`, or the TMPDIR of its applications if the log is in etcd.
"""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from coordlib import system
from coordlib.errors import StartError
from coordlib.storage.segments import LOCK_NAME

__all__ = ["holder_of", "kill_member", "locked_directories", "member_pids"]

END_SECONDS: Final = 10.0


def locked_directories(directory: Path) -> list[Path]:
    """Return `directory` and its direct subdirectories (for shards or runtime files), if they contain a lock file."""
    return sorted(lock.parent for pattern in ("", "*/") for lock in directory.glob(pattern + LOCK_NAME))


def holder_of(directory: Path) -> int:
    """
    Return the pid of the member process that has locked `directory`, or 0 if it is not locked.

    While a member is starting, this may still be the pid of its predecessor.
    """
    with suppress(FileNotFoundError), open(directory / LOCK_NAME, "rb") as lock:
        if not system.try_lock(lock.fileno(), is_shared=True) and (words := lock.read().split()):
            return int(words[1])
    return 0


def member_pids(directory: Path) -> list[int]:
    """Return the pids of a member's running processes, one for each shard."""
    return [pid for pid in map(holder_of, locked_directories(directory)) if pid]


def kill_member(directory: Path) -> None:
    """
    Send SIGKILL to all processes of a member, and wait until they have exited.

    Stop or kill the member's application first, because it would otherwise restart them.
    """
    deadline = time.monotonic() + END_SECONDS
    while pids := member_pids(directory):
        if time.monotonic() > deadline:
            raise StartError(f"the processes {pids} of {directory} did not exit")
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)
