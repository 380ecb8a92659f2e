"""The processes and the disks of a member with shards, seen from outside. They are not in the application's process."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Collection
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from coordlib.api.codec import decode_key, decode_value
from coordlib.errors import StartError
from coordlib.machine.maps import VALUE_AT, Maps
from coordlib.node.restore import load_directory, open_directory
from coordlib.storage.files import DirectoryLocked, PosixFileSystem
from coordlib.storage.segments import LOCK_NAME

__all__ = ["holder_of", "kill_shards", "shard_pids", "stored_maps"]

END_SECONDS: Final = 10.0


def _directories(data_dir: Path) -> list[Path]:
    return sorted(data_dir.glob("shard-*"))


def holder_of(directory: Path) -> int:
    """The process that has locked a directory, or 0."""
    try:
        PosixFileSystem().lock(str(directory / LOCK_NAME)).release()
    except DirectoryLocked:
        words = (directory / LOCK_NAME).read_text("ascii").split()
        return int(words[1]) if words else 0
    return 0


def shard_pids(data_dir: Path) -> list[int]:
    """The running processes of a member's shards."""
    return [pid for pid in map(holder_of, _directories(data_dir)) if pid]


def kill_shards(data_dir: Path) -> None:
    """Send SIGKILL to these processes, and return when they are dead. Kill their application first: it would start new ones."""
    deadline = time.monotonic() + END_SECONDS
    while pids := shard_pids(data_dir):
        if time.monotonic() > deadline:
            raise StartError(f"the processes {pids} of {data_dir} do not end")
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)


def stored_maps(data_dir: Path, cluster: str, node: str, names: Collection[str]) -> dict[Any, Any]:
    """
    The items of these maps, from the disk of a stopped member.

    Its application cannot tell them: as a client, it reads from any member.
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
