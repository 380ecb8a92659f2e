"""The contract between a node and its durable storage.

One node owns a storage and uses it from one thread at a time. A forked child does not use it.
A storage reads no clock and draws no random numbers. It does not judge entries: Raft decides which ones are
right, the storage keeps them through crashes.

Every implementation promises:

* When `write` returns, a crash of the process or of the machine loses nothing of the batch. (The memory
  storage is the exception: its data ends with the process.)
* `open` returns everything that was written. A later entry replaces an earlier one at the same index. Batches
  that were written but not acknowledged may be missing. Those that are there are complete, and the oldest ones.
* A failed write is final. Every later call raises the same error, and this process never opens the directory again.
  After a failed fsync the kernel marks the lost pages as clean: the next fsync succeeds without writing them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from coordlib.errors import StartError
from coordlib.raft.messages import Entry, HardState, SnapshotMeta

__all__ = [
    "CORRUPT_REMEDY",
    "FORMAT_VERSION",
    "DiskIdentity",
    "EventStorage",
    "LogCut",
    "LogStorage",
    "Persist",
    "RecoveredDisk",
    "RecoveredGroup",
    "SnapshotReader",
    "SnapshotWriter",
    "check_format",
    "check_identity",
]

CORRUPT_REMEDY = (
    "run `coordlib members replace` with this member's name, then start it on an empty directory. "
    "Meanwhile the others go on while they are a majority"
)
"""Ends the message of every `StorageCorrupt`."""

FORMAT_VERSION = 1
"""Disk: the format that this code writes and reads."""


class LogCut(NamedTuple):
    """A leader truncated the log below the highest position that it had reached. This is not a loss."""

    reached: tuple[int, int]  # highest (term, index) that the log had reached
    end: tuple[int, int]  # (term, index) of the last entry that was left; less than this is a loss


class DiskIdentity(NamedTuple):
    """The node and the cluster that a disk belongs to. The first four fields never change."""

    format_version: int
    node_id: str
    disk_id: bytes  # 16 random bytes, given by the caller that first opened the directory
    cluster_name: str
    cluster_uuid: bytes  # b"": not in a cluster yet
    disks: tuple[
        tuple[str, bytes], ...
    ]  # initial members' disk ids when the cluster formed; b"": unknown then
    backs: str = ""  # before the cluster forms: the candidate that this member lets form it (ADR 4)
    recorded: tuple[tuple[str, bytes], ...] = ()  # disk ids unknown then, which the log has recorded since
    cut: LogCut | None = None  # latest truncation below the highest position
    member_list: bytes = b""  # the members, once they differ from the founding or the configured ones


class Persist(NamedTuple):
    """
    The changes of one group that a round makes durable.

    Recovery applies them in this order: restart the log after `restored`, set the hard state, append the
    entries. The entries replace any stored ones from the first one's index on.
    """

    group: int
    hard_state: HardState | None
    entries: Sequence[Entry]
    restored: SnapshotMeta | None = None  # the log restarts after this snapshot, which is already durable


class RecoveredGroup(NamedTuple):
    hard_state: HardState  # HardState(0, "") if none was written
    snapshot: SnapshotMeta | None  # newest durable one
    entries: list[Entry]  # consecutive, from snapshot.index + 1 (or 1) on
    cut_from: tuple[int, int] = (
        0,
        0,
    )  # (term, index) of the log's end, if restarting after the snapshot drops it


class RecoveredDisk(NamedTuple):
    identity: DiskIdentity
    groups: dict[int, RecoveredGroup]
    is_new: bool  # the directory was empty, and this call gave it its identity
    notes: list[
        str
    ]  # repairs that a person should know of, e.g. "segment 7: cut a torn tail of 312 bytes ..."


class SnapshotWriter(Protocol):
    """Writes one snapshot to a temporary file. Readers see nothing of it before `finish` returns."""

    def write(self, data: bytes) -> None:
        """
        Append to the payload.

        Raises:
            StorageFailed: As for `LogStorage.write`.
        """

    def finish(self) -> None:
        """
        Make it durable and the newest snapshot of its group, and remove older ones. Before that, sync the group's events.

        If the group meanwhile has a durable snapshot of the same or a higher index, this one is dropped instead.
        """

    def abort(self) -> None:
        """Drop the file. Never raises; does nothing after `finish`."""


class SnapshotReader(Protocol):
    """Reads one durable snapshot. It stays readable until closed, even after a newer one has replaced it."""

    @property
    def meta(self) -> SnapshotMeta: ...

    @property
    def size(self) -> int:
        """Bytes of payload."""

    def read(self, offset: int, size: int) -> bytes:
        """
        Return verified payload bytes; fewer than `size` only at the end.

        Raises:
            StorageCorrupt: A block fails its checksum.
            StorageFailed: The disk cannot read it.
        """

    def close(self) -> None: ...


class EventStorage(Protocol):
    """
    The events of a group: bytes at consecutive positions. An event never changes. It may be read as soon as it is appended.

    A crash may lose what was not synced. Every method raises `StorageFailed` as `LogStorage.write` does.
    """

    @property
    def first(self) -> int:
        """The oldest event that can be read."""

    @property
    def next(self) -> int:
        """The position after the last event."""

    @property
    def free_bytes(self) -> int:
        """The free space of the disk."""

    @property
    def damage(self) -> Mapping[int, str]:
        """The damaged files that reads have found: the position at which each begins -> what is wrong, for people."""

    def end_of(self, position: int) -> int:
        """The position after the file that has this event. Only whole files are dropped."""

    def resume(self, first: int, next: int) -> None:
        """
        Go on with the events that the state has, after a start or after a received snapshot. Forget those from `next` on.

        Call it before any other method.

        Raises:
            StorageCorrupt: An event from `first` to `next` is missing. If `damage` names its file, the storage can be used.
        """

    def append(self, position: int, events: Sequence[bytes]) -> None:
        """
        Append events, except for those that are there already.

        If `position` is beyond `next`, all events before it are forgotten: a received snapshot tells that the cluster has
        dropped them.
        """

    def read(self, position: int, count_max: int, size_bytes_max: int) -> list[bytes]:
        """
        Return events from `position` on. The first one comes whatever its size, and perhaps fewer than there would be room for.

        Raises:
            StorageCorrupt: The first one is damaged or missing. The detail `file` is its key in `damage`.
        """

    def repair(self, file: int, position: int = 0, events: Sequence[bytes] = ()) -> int:
        """
        Take one short step in the repair of a file. The repair is complete and durable when `damage` no longer has it.

        Args:
            position, events: From another member. They are used if the repair needs just these.

        Returns:
            The position of the event that must come from another member now, or 0.
        """

    def cancel_repair(self) -> None:
        """Free the space of an unfinished repair."""

    def sync(self) -> None:
        """Make everything that was appended durable."""

    def drop(self, position: int) -> None:
        """Allow the storage to delete events before `position`. Each call removes a bounded number of files."""


@runtime_checkable
class LogStorage(Protocol):
    """See the module's docstring. The constructor touches no file; call `open` first."""

    def open(self) -> RecoveredDisk:
        """
        Lock the directory for this process, check its identity, and return its content.

        Everything returned is durable, even if the process that wrote it died before its fsync.

        Raises:
            StartError: The directory is not writable, locked, of another node or cluster, or written by a newer
                version. Nothing was changed; the message says what to do.
            StorageCorrupt: Acknowledged data is damaged or missing.
            StorageFailed: The disk cannot be read or written.
        """

    def set_identity(self, identity: DiskIdentity) -> None:
        """Replace the identity durably and atomically. Its first four fields must not change."""

    def write(self, batch: Sequence[Persist]) -> None:
        """
        Make the whole batch durable with one write and one fdatasync. An empty batch does no I/O.

        Raises:
            StorageFull: The disk is full. As final as StorageFailed.
            StorageFailed: The write or the fsync failed. The node must not acknowledge anything of this batch.
                Every later call raises the same error.
        """

    def create_snapshot(self, group: int, meta: SnapshotMeta) -> SnapshotWriter:
        """Start a snapshot, of the node's own state or received from a leader."""

    def open_snapshot(self, group: int) -> SnapshotReader | None:
        """Open the newest durable snapshot of the group; None if it has none."""

    def compact(self, group: int, index: int) -> None:
        """
        Allow the storage to delete entries of `group` up to `index`. Each call removes a bounded number of files.

        A durable snapshot at or above `index` must exist. If a received snapshot replaced the log, the
        `Persist` with its `restored` must have been written.
        """

    def events(self, group: int) -> EventStorage:
        """The events of a group. The same object each time."""

    def close(self) -> None:
        """Release the directory. Idempotent, never raises, and writes nothing after a failure."""


def check_format(path: str, version: int) -> None:
    """Raise StartError if a newer version of coordlib wrote the file at `path`."""
    if version > FORMAT_VERSION:
        raise StartError(
            f"{path} has disk format {version}, this coordlib reads up to {FORMAT_VERSION}: upgrade coordlib",
            path=path,
            format_version=version,
        )


def check_identity(identity: DiskIdentity, directory: str, node_id: str, cluster_name: str) -> None:
    """
    Check that a directory belongs to this node and cluster.

    Raises:
        StartError: It belongs to another one.
    """
    if identity.cluster_name.startswith(f"{cluster_name} (moved to "):  # see `StoredCluster.moved_name`
        raise StartError(
            f"`coordlib move` has closed {directory} of cluster {identity.cluster_name}. When the move is complete, give "
            "that address as log, instead of node, members and data_dir",
            path=directory,
            found=identity.cluster_name,
        )
    for what, found, expected in (
        ("cluster", identity.cluster_name, cluster_name),
        ("node", identity.node_id, node_id),
    ):
        if found != expected:
            raise StartError(
                f"{directory} belongs to {what} {found!r}, not to {expected!r}: "
                f"correct the {what}'s name or data_dir; nothing was changed",
                path=directory,
                found=found,
            )
