"""
The processes of a host's member, seen from outside.

`directory` is the member's `data_dir`. With the log in etcd it is the TMPDIR of its applications.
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
    """The directories with a lock: this one, those of its shards, or the runtime directory in it."""
    return sorted(lock.parent for pattern in ("", "*/") for lock in directory.glob(pattern + LOCK_NAME))


def holder_of(directory: Path) -> int:
    """The process of the member that has locked a directory, or 0. While a member starts, it is that of the last one."""
    with suppress(FileNotFoundError), open(directory / LOCK_NAME, "rb") as lock:
        if not system.try_lock(lock.fileno(), is_shared=True) and (words := lock.read().split()):
            return int(words[1])
    return 0


def member_pids(directory: Path) -> list[int]:
    """The running processes of a member: one for each shard."""
    return [pid for pid in map(holder_of, locked_directories(directory)) if pid]


def kill_member(directory: Path) -> None:
    """Send SIGKILL to these processes, and return when they are dead. Kill their application first: it would start new ones."""
    deadline = time.monotonic() + END_SECONDS
    while pids := member_pids(directory):
        if time.monotonic() > deadline:
            raise StartError(f"the processes {pids} of {directory} do not end")
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)
