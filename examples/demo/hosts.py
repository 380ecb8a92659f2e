"""
The processes and the disk of a host's member, seen from outside.

`directory` is the member's `data_dir`. With the log in etcd it is the TMPDIR of its applications.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Collection
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from coordlib import system
from coordlib.api.core.codec import decode_key, decode_value
from coordlib.errors import StartError
from coordlib.machine.maps import VALUE_AT, Maps
from coordlib.node.process.restore import load_directory, open_directory
from coordlib.storage.segments import LOCK_NAME

__all__ = ["holder_of", "kill_member", "member_pids", "stored_maps"]

END_SECONDS: Final = 10.0


def _directories(directory: Path) -> list[Path]:
    """Those with a lock: this one, those of its shards, or the runtime directory in it."""
    return sorted(lock.parent for pattern in ("", "*/") for lock in directory.glob(pattern + LOCK_NAME))


def holder_of(directory: Path) -> int:
    """The process of the member that has locked a directory, or 0. While a member starts, it is that of the last one."""
    with suppress(FileNotFoundError), open(directory / LOCK_NAME, "rb") as lock:
        if not system.try_lock(lock.fileno(), is_shared=True) and (words := lock.read().split()):
            return int(words[1])
    return 0


def member_pids(directory: Path) -> list[int]:
    """The running processes of a member: one for each shard."""
    return [pid for pid in map(holder_of, _directories(directory)) if pid]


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


def stored_maps(data_dir: Path, cluster: str, node: str, names: Collection[str]) -> dict[Any, Any]:
    """
    The items of these maps, from the disk of a stopped member.

    Its application cannot tell them: it reads from another member when its own does not answer.
    """
    items = {}
    for directory in _directories(data_dir):
        with closing(open_directory(str(directory), cluster, node)) as storage:
            tables = load_directory(storage, storage.open()).kind(Maps).maps
        for name in names:
            if (table := tables.get(name.encode())) is not None:
                items.update(
                    {decode_key(key): decode_value(record[VALUE_AT:]) for key, record in table.items()}
                )
    return items
