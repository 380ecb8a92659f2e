"""
The contract between a node and its durable storage.

`LogStorage` is the main interface. It stores the following for each Raft group, which is identified by a number:

* the log's entries, and the *hard state*, which is the node's current term and vote;
* the newest snapshot of the state machine (`SnapshotWriter`, `SnapshotReader`);
* the events that applications have published to streams (`EventStorage`).

It also stores one `DiskIdentity`, which says which node and cluster the directory belongs to.

A storage object is owned by one node, which uses it from one thread at a time, and never from a forked child. It does
not read the clock or generate random numbers. Nor does it validate entries: Raft decides which entries are correct, and
the storage preserves them across crashes.

Every implementation makes these guarantees:

* Once `write` returns, its *batch* of changes survives a crash of the process or the machine. (The in-memory storage is
  the exception, because its data is lost when the process exits.)
* `open` returns everything that was written, with a later entry replacing an earlier one at the same index. A batch
  whose `write` did not return may be missing, but only from the end, and a batch is never returned in part.
* A failed write is permanent. Every later call raises the same error, and the process never opens the directory again.
  This is because the kernel marks the lost pages as clean after a failed fsync, so the next fsync succeeds without
  writing them.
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
    "run `coordlib members replace` with this member's name, then start it on an empty directory. The "
    "other members keep working in the meantime, as long as they form a majority"
)
"""The advice that is appended to the message of every `StorageCorrupt`."""

FORMAT_VERSION = 1
"""The version of the disk format that this code reads and writes."""


class LogCut(NamedTuple):
    """
    A record that the log was deliberately truncated at a leader's request.

    Peers remember how far this node's log has reached, and conclude that it has lost data if it restarts with less.
    This record prevents a truncated log from being mistaken for such a loss.
    """

    reached: tuple[int, int]  # highest (term, index) that the log had reached
    end: tuple[int, int]  # (term, index) of the last remaining entry; a shorter log has lost data


class DiskIdentity(NamedTuple):
    """
    The node and the cluster that a disk belongs to. The first four fields never change.

    Attributes:
        disk_id: 16 random bytes, supplied by the caller that first opened the directory. They let peers tell this disk
            from another one that is used under the same `node_id`.
        cluster_uuid: The cluster's unique id, or b"" until the member joins a cluster.
        disks: The (node id, disk id) of each initial member when the cluster formed. A disk id is b"" if it was not
            known at the time.
        backs: Before the cluster forms, the name of the one member that this member allows to form it, or "" if it has
            not chosen one.
        recorded: The (node id, disk id) of the initial members whose disks were unknown when the cluster formed, but
            have since been recorded in the log.
        cut: The latest truncation that left the log shorter than it had been, if any.
        member_list: The encoded list of members and their addresses. It is b"" while the cluster still has its initial
            members and the settings name them all.
    """

    format_version: int
    node_id: str
    disk_id: bytes
    cluster_name: str
    cluster_uuid: bytes
    disks: tuple[tuple[str, bytes], ...]
    backs: str = ""
    recorded: tuple[tuple[str, bytes], ...] = ()
    cut: LogCut | None = None
    member_list: bytes = b""


class Persist(NamedTuple):
    """
    The changes to one Raft group that are made durable in a single write.

    Recovery applies them in this order: restart the log after `restored`, set the hard state, then append the entries.
    The entries replace any stored entries at or after the index of the first one.
    """

    group: int
    hard_state: HardState | None
    entries: Sequence[Entry]
    restored: SnapshotMeta | None = None  # a leader's snapshot, already durable, that replaces the whole log


class RecoveredGroup(NamedTuple):
    """The stored state of one Raft group, as `LogStorage.open` found it."""

    hard_state: HardState  # HardState(0, "") if none was written
    snapshot: SnapshotMeta | None  # the newest durable snapshot
    # These are consecutive, and start at snapshot.index + 1 (or 1). They may be read from the disk on demand, so use
    # them before the next write.
    entries: Sequence[Entry]
    # The (term, index) of the last entry of a log that was discarded for a conflicting snapshot with a lower one, and
    # otherwise (0, 0). As with a `LogCut`, this keeps the shorter log from being mistaken for data loss.
    cut_from: tuple[int, int] = (0, 0)


class RecoveredDisk(NamedTuple):
    """The content of a directory, as `LogStorage.open` returns it."""

    identity: DiskIdentity
    groups: dict[int, RecoveredGroup]
    is_new: bool  # the directory was empty, and this call gave it its identity
    notes: list[str]  # repairs to report to the operator, e.g. "segment 7: cut a torn tail of 312 bytes ..."


class SnapshotWriter(Protocol):
    """A writer that saves one snapshot to a temporary file. Readers cannot see the snapshot until `finish` returns."""

    def write(self, data: bytes) -> None:
        """
        Append `data` to the snapshot's payload.

        Raises:
            StorageFailed: The write failed, with the same consequences as in `LogStorage.write`.
        """

    def finish(self) -> None:
        """
        Make the snapshot durable, install it as its group's newest, and remove older snapshots.

        The group's events are synced first, because the entries that the snapshot covers will not be applied again to
        recreate them. If the group has acquired a durable snapshot with the same or a higher index in the meantime,
        this snapshot is discarded instead.
        """

    def abort(self) -> None:
        """Discard the unfinished snapshot. This never raises, and does nothing after `finish`."""


class SnapshotReader(Protocol):
    """A reader for one durable snapshot. It keeps working until it is closed, even if a newer snapshot is installed."""

    @property
    def meta(self) -> SnapshotMeta: ...

    @property
    def size(self) -> int:
        """The size of the snapshot's payload in bytes."""

    def read(self, offset: int, size: int) -> bytes:
        """
        Read and verify `size` bytes of the payload, starting at `offset`. Fewer bytes are returned only at the end.

        Raises:
            StorageCorrupt: A block has the wrong checksum.
            StorageFailed: The disk could not be read.
        """

    def close(self) -> None: ...


class EventStorage(Protocol):
    """
    Storage for a Raft group's events, which are immutable byte strings at consecutive positions.

    Positions start at 1. The events are kept in a series of files, each of which is identified by the position of its
    first event. A damaged file can be repaired with events from another member.

    An event can be read as soon as it has been appended, but may be lost in a crash until `sync` is called. Every
    method can raise `StorageFailed`, with the same consequences as in `LogStorage.write`.
    """

    @property
    def first(self) -> int:
        """The position of the oldest event that can be read."""

    @property
    def next(self) -> int:
        """The position that the next appended event will have."""

    @property
    def free_bytes(self) -> int:
        """The free space on the disk, in bytes."""

    @property
    def damage(self) -> Mapping[int, str]:
        """The damaged files found so far, mapping each file's first position to a description of the damage."""

    def end_of(self, position: int) -> int:
        """
        Return the position that follows the last event in the file that contains `position`.

        Events are deleted a whole file at a time, so `drop` must reach this position to free the file's space.
        """

    def resume(self, first: int, next: int) -> None:
        """
        Align the storage with a state machine that has the events from `first` up to, but not including, `next`.

        Events at or after `next` are discarded. Call this before any other method, and again after receiving a
        snapshot.

        Raises:
            StorageCorrupt: An event in that range is missing. The storage remains usable if `damage` lists the event's
                file.
        """

    def append(self, position: int, events: Sequence[bytes]) -> None:
        """
        Append `events`, the first of which is at `position`, skipping any that are already stored.

        If `position` is beyond `next`, all earlier events are discarded. This happens when a received snapshot shows
        that the cluster has dropped them.
        """

    def read(self, position: int, count_max: int, size_bytes_max: int) -> list[bytes]:
        """
        Return up to `count_max` consecutive events starting at `position`, limited to `size_bytes_max` bytes in total.

        The first event is always returned, whatever its size. The result may be shorter than the limits allow.

        Raises:
            StorageCorrupt: The first event is damaged or missing. The error's `file` detail is the file's key in
                `damage`.
        """

    def repair(self, file: int, position: int = 0, events: Sequence[bytes] = ()) -> int:
        """
        Perform one short step of repairing a damaged file.

        The repair is complete and durable once `file` is no longer listed in `damage`.

        Args:
            file: The file's key in `damage`.
            position, events: Events fetched from another member, and the position of the first. They are ignored unless
                they are the ones that the repair needs next.

        Returns:
            The position of the event that must be fetched from another member next, or 0 if none is needed.
        """

    def cancel_repair(self) -> None:
        """Abandon an unfinished repair, and free the disk space that it was using."""

    def sync(self) -> None:
        """Make all appended events durable."""

    def drop(self, position: int) -> None:
        """Allow the storage to delete events before `position`. Each call removes a bounded number of files."""


@runtime_checkable
class LogStorage(Protocol):
    """
    Durable storage for a node's Raft logs, snapshots and events. The module docstring lists the guarantees.

    The constructor does not touch any file, so call `open` before any other method.
    """

    def open(self) -> RecoveredDisk:
        """
        Lock the directory for this process, check its identity, and return its content.

        Everything that is returned is durable, even if the process that wrote it died before calling fsync.

        Raises:
            StartError: The directory is not writable, is locked, belongs to another node or cluster, or was written by
                a newer version. Nothing was changed, and the message explains what to do.
            StorageCorrupt: Acknowledged data is damaged or missing.
            StorageFailed: The disk cannot be read or written.
        """

    def set_identity(self, identity: DiskIdentity) -> None:
        """Replace the stored disk identity durably and atomically. Its first four fields must not change."""

    def write(self, batch: Sequence[Persist]) -> None:
        """
        Make the whole batch durable with one write and one fdatasync. An empty batch causes no I/O.

        Raises:
            StorageFull: The disk is full. This is permanent, like StorageFailed.
            StorageFailed: The write or the fsync failed. The node must not acknowledge any part of this batch, and
                every later call raises the same error.
        """

    def read_entries(self, group: int, after: int) -> list[Entry]:
        """
        Return the stored entry that follows the index `after`, and as many later ones as are cheap to read with it.

        Raises:
            StorageCorrupt: The entries are damaged.
            StorageFailed: The disk could not be read.
        """

    def create_snapshot(self, group: int, meta: SnapshotMeta) -> SnapshotWriter:
        """Return a writer for a new snapshot, which may hold the node's own state or be received from a leader."""

    def open_snapshot(self, group: int) -> SnapshotReader | None:
        """Open the group's newest durable snapshot, or return None if it has no snapshot."""

    def compact(self, group: int, index: int) -> None:
        """
        Allow the storage to delete entries of `group` up to `index`. Each call removes a bounded number of files.

        A durable snapshot at or above `index` must exist. If a received snapshot replaced the log, a `Persist` whose
        `restored` field names that snapshot must already have been written.
        """

    def events(self, group: int) -> EventStorage:
        """Return the event storage of `group`. Every call returns the same object."""

    def close(self) -> None:
        """
        Close all files and unlock the directory.

        This is idempotent, never raises, and writes nothing after a failure.
        """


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
    Check that a directory belongs to the given node and cluster.

    Raises:
        StartError: The directory belongs to a different node or cluster, or was closed by `coordlib move`.
    """
    # `coordlib move` transfers a cluster's state to another log. It closes each old directory by appending the new
    # address to the stored cluster name (see `StoredCluster.moved_name`).
    if identity.cluster_name.startswith(f"{cluster_name} (moved to "):
        raise StartError(
            f"`coordlib move` has closed {directory} of cluster {identity.cluster_name}. When the move is complete, "
            "give that address as log, instead of node, members and data_dir",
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
