"""
Detection of shard directories that a member has lost.

A member keeps each shard in a subdirectory of its `data_dir`, named `shard-<index>-of-<count>`, which may be a mount
point. If one of those is deleted or not mounted, it looks like a new shard. If it then started empty alongside the
others, its locks could issue old fencing tokens again.

So before a shard starts serving, `mark_shard` leaves an empty *marker* file, `shard-<index>-of-<count>.<disk id>`, in
two places outside the shard's own directory: in `data_dir`, and in the directory of the next shard. Before a member
starts, `check_shards` verifies that every marker still has a directory with that disk id. A loss is therefore detected
as long as `data_dir` or any shard survives.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress

from coordlib.errors import StartError
from coordlib.sharding import counts_in, directory_of, place_of
from coordlib.storage.identity import IDENTITY_NAME, read_identity
from coordlib.storage.posix import PosixFileSystem

__all__ = ["check_shards", "mark_shard"]


def mark_shard(path: str, group: int, disk_id: bytes) -> None:
    """
    Durably record that the shard stored at `path` has the given `disk_id`.

    `group` is the shard's Raft group number, which encodes its index and the number of shards. Do nothing in a cluster
    without shards. Raise OSError if a marker cannot be written.
    """
    index, count = place_of(group)
    if count == 1:
        return
    fs = PosixFileSystem()
    data_dir, name = os.path.split(path)
    next_shard = directory_of(data_dir, (index + 1) % count, count)
    for place in (data_dir, next_shard):
        # `data_dir` may be read-only if it only holds mount points, and the next shard's directory may be missing.
        if os.access(place, os.W_OK):
            with suppress(FileExistsError):
                fs.open(f"{place}/{name}.{disk_id.hex()}", create=True).close()
            fs.sync_directory(place)


def check_shards(directory: str, count: int) -> None:
    """
    Check that `directory` is set up for `count` shards, and that none of them has been lost.

    Raises:
        StartError: The member previously ran with a different number of shards, or has lost a shard.
        StorageCorrupt: The identity file of a shard is damaged.
    """
    try:
        names = os.listdir(directory)
    except OSError:
        return  # the directory is new, or the storage will report the error
    unsharded = {1} if IDENTITY_NAME in names else set()  # with one shard, the files are directly in `directory`
    other_counts = (counts_in(names) | unsharded) - {count}
    if other_counts:
        found = next(iter(other_counts))
        raise StartError(
            f"{directory} belongs to a cluster with shards={found}, not with shards={count}. The number is "
            f"fixed when a cluster forms: give shards={found}. Only if this member has never joined a "
            "cluster, empty the directory",
            path=directory,
        )

    # Collect the markers from the shards' directories too, and check the shard that each one names.
    for index in range(count):
        with suppress(FileNotFoundError):
            names += os.listdir(directory_of(directory, index, count))
    for name in sorted(set(names)):
        if marker := re.fullmatch(r"(shard-\d+-of-\d+)\.([0-9a-f]{32})", name):
            shard_name, disk_id = marker.groups()
            _check_shard(f"{directory}/{shard_name}", bytes.fromhex(disk_id))


def _check_shard(path: str, disk_id: bytes) -> None:
    """Raise StartError unless the directory at `path` still has the disk id that a marker has recorded for it."""
    with suppress(FileNotFoundError):
        if read_identity(PosixFileSystem(), path).disk_id == disk_id:
            return
    raise StartError(
        f"{path} is missing, empty or exchanged, but this member had data there. It could give the same tokens again. "
        f"Put the directory back, or mount it. Or empty {os.path.dirname(path)}, and run `coordlib members replace` "
        "or `coordlib restore`",
        path=path,
    )
