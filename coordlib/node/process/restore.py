"""
Offline tools that create a one-member cluster from a backup (`restore`) or from a survivor's data directory (`repair`).

The commands `coordlib restore` and `coordlib repair` call them after a cluster has lost its quorum for good.

The *original* cluster kept running after the state was saved, and there is no way to know how far it got. The numbers
that it issued may still be in use somewhere: fencing tokens, ids, revisions of maps, positions of events, and sessions.
`skip_ahead` therefore makes the new cluster continue from numbers that are derived from the wall clock, and that grow
faster than any cluster can consume them. This works even if the same backup is restored twice.

A backup is a sequence of CBOR arrays called *pieces*, each of which starts with its kind (see `Piece`). Each shard has
its own Raft group, state machine and directory. A directory's identity file names its member and its cluster, and lists
the founders.

Invariant: the new cluster never issues a token, id, revision or position that the original could have issued, and never
presumes the outcome of a transaction that the original could have decided.

Safety rests on the wall clock here because an epoch that is counted up from the backup's would repeat in a second
restore, and one that the operator types is easily wrong. Versions of streams do not skip, because applications compute
with them. The result has one member so that no two hosts have to compute the same state.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from itertools import chain, groupby
from typing import Final, NamedTuple

from coordlib import cbor
from coordlib.errors import UsageError
from coordlib.machine import commands
from coordlib.machine.consequences import EventsAppended
from coordlib.machine.id_arguments import DEFAULT_EPOCH_MS
from coordlib.machine.ids import SKIP_MS_MAX, IdWindows
from coordlib.machine.locks import Locks
from coordlib.machine.machine import Machine
from coordlib.machine.maps import Maps
from coordlib.machine.members import MemberRecord, MemberRegistry
from coordlib.machine.sessions import Sessions
from coordlib.machine.streams import Streams
from coordlib.machine.transactions import Transactions
from coordlib.node.cluster_ids import successor_of
from coordlib.node.disk_log.configuration import ConfigurationEntry
from coordlib.node.gossip.saving import SavedMaps
from coordlib.node.member.disk import READ_SIZE_BYTES, DiskAgent
from coordlib.raft.messages import Configuration, EntryKind, HardState, SnapshotMeta
from coordlib.raft.quorum import VoteResult, vote_result
from coordlib.sharding import counts_in, directory_of, group_of
from coordlib.storage.base import DiskIdentity, EventStorage, LogStorage, Persist, RecoveredDisk
from coordlib.storage.eventual import EventualFile, SavedState
from coordlib.storage.identity import IDENTITY_NAME, write_identity
from coordlib.storage.posix import PosixFileSystem
from coordlib.storage.segments import SegmentStorage
from coordlib.storage.shards import mark_shard
from coordlib.wire.messages import Piece

__all__ = [
    "BackupHeader",
    "check_clock",
    "known_endpoints",
    "load_backup",
    "load_directory",
    "needs_repair",
    "open_directory",
    "repair",
    "restore",
    "skip_ahead",
]

# These constants convert the time of a restore into the numbers from which the new cluster continues. They must never
# change, because a later restore must produce higher numbers than an earlier one.
ENTRIES_PER_MS: Final = 100  # a log index has 48 bits, which last until 2114
EVENTS_PER_MS: Final = 1000  # keeps positions below 2**53, so JavaScript can represent them

SLACK_MS: Final = 60_000
"""
A safety margin for clock skew, and for the rounding of id windows.

An id window is rounded up to whole time units of up to 10 seconds.
"""

UNFINISHED: Final = "(unfinished restore: empty this directory, and restore again)"
"""The cluster name that a directory carries until it is fully restored, so that no member starts with partial data."""


class BackupHeader(NamedTuple):
    """The piece with which the backup of each shard begins. See `Piece`."""

    kind: int  # always `Piece.HEADER`
    cluster_uuid: bytes
    applied_index: int
    date_ms: int  # the wall-clock time of the last write


def open_directory(directory: str, cluster: str, node: str) -> SegmentStorage:
    return SegmentStorage(PosixFileSystem(), directory, node_id=node, cluster_name=cluster, new_disk_id=os.urandom(16))


def restore(
    pieces: Iterator[bytes],
    directory: str,
    cluster: str,
    node: str,
    now_ms: int,
    not_before_ms: int = 0,
    shards: int = 1,
) -> Machine:
    """
    Restore a backup into a new directory, and return the state machine of its last shard.

    See `skip_ahead` for the meaning of `now_ms` and `not_before_ms`.

    Raises:
        UsageError: The directory already holds data, the backup has a different number of shards, or the clock is
            wrong.
        StartError, FatalError, OSError: The directory cannot be written, or the backup was made by a newer version.
    """
    count, first_header = _read_start(pieces)
    if count != shards:
        raise UsageError(
            f"the backup is of a cluster with shards={count}, not with shards={shards}. Nothing was changed. Set "
            f"COORDLIB_SHARDS={count}, or shards in the settings file"
        )
    check_clock(BackupHeader(*cbor.decode(first_header)).date_ms, now_ms, not_before_ms)
    names = os.listdir(directory) if os.path.isdir(directory) else []
    if IDENTITY_NAME in names or counts_in(names):  # it has an identity file, or the subdirectories of shards
        raise UsageError(
            f"{directory} belongs to a member already. Nothing was changed. Move it aside, or give another data_dir"
        )
    paths = [directory_of(directory, index, count) for index in range(count)]
    with ExitStack() as stack:
        # Create every directory first, because a shard without one could start empty alongside the restored shards.
        storages = [stack.enter_context(closing(open_directory(path, UNFINISHED, node))) for path in paths]
        identities = [storage.open().identity for storage in storages]
        for index, shard_pieces in _by_shard(chain([first_header], pieces)):
            storage = storages[index]
            identity = identities[index]
            group = group_of(index, count)
            mark_shard(paths[index], group, identity.disk_id)
            header = BackupHeader(*cbor.decode(next(shard_pieces)))
            machine, states = load_backup(shard_pieces, storage.events(group))
            skip_ahead(machine, now_ms, not_before_ms)
            _save_as_only_member(storage, machine, identity, term=1, group=group)
            with closing(EventualFile(paths[index])) as file:
                file.load()  # this opens the file
                file.write(states, (), SavedMaps.first_notes())
            # The directory gets the cluster's real name last, because that allows a member to start in it.
            cluster_uuid = successor_of(header.cluster_uuid, machine.date_ms, identity.disk_id)
            identity = _identity_of_only_member(identity, cluster_uuid)
            write_identity(PosixFileSystem(), paths[index], identity._replace(cluster_name=cluster))
    return machine


def _read_start(pieces: Iterator[bytes]) -> tuple[int, bytes]:
    """Read a backup up to its first header, and return the number of shards and that header."""
    piece = next(pieces)
    kind, shard_count, *_ = cbor.decode(piece)
    if kind != Piece.SHARDS:
        return 1, piece  # the backup of a cluster without shards begins directly with its header
    return shard_count, next(pieces)


def _by_shard(pieces: Iterable[bytes]) -> Iterator[tuple[int, Iterator[bytes]]]:
    """
    Group the pieces of a backup by shard, and yield (shard index, pieces) pairs.

    Each shard's pieces start with a header.
    """
    index = -1

    def shard_of_piece(piece: bytes) -> int:
        nonlocal index
        kind = cbor.decode(piece)[0]
        if kind == Piece.HEADER:
            index += 1
        return index

    return groupby(pieces, shard_of_piece)


def repair(storage: LogStorage, found: RecoveredDisk, machine: Machine, now_ms: int, not_before_ms: int = 0) -> None:
    """
    Turn this member into the only member of a new cluster.

    `found` is the result of `storage.open()`, and `machine` that of `load_directory`. An interrupted repair can safely
    be run again.

    Raises:
        UsageError: The clock is wrong. Nothing was changed.
    """
    check_clock(machine.date_ms, now_ms, not_before_ms)
    skip_ahead(machine, now_ms, not_before_ms)
    identity = found.identity
    cluster_uuid = successor_of(identity.cluster_uuid, machine.date_ms, identity.disk_id)
    # The order of the three writes matters if the repair is interrupted. The UUID changes first, so that the old
    # members never receive the new state. The list of members changes last, so that this member cannot lead alone with
    # the old state.
    storage.set_identity(identity._replace(cluster_uuid=cluster_uuid))
    ((group, recovered),) = found.groups.items()  # a directory holds exactly one Raft group
    _save_as_only_member(storage, machine, identity, term=recovered.hard_state.term + 1, group=group)
    storage.set_identity(_identity_of_only_member(identity, cluster_uuid))


def load_backup(pieces: Iterable[bytes], events: EventStorage) -> tuple[Machine, list[SavedState]]:
    """Read a backup, append its events to `events`, and return its state machine and its eventual maps."""
    machine = Machine(events=events)
    sink = machine.begin_restore()
    states: list[SavedState] = []
    events.resume(1, 1)  # the first and the next position are both 1, so there are no events yet
    for kind, *fields in map(cbor.decode, pieces):
        if kind == Piece.STATE:
            sink.feed(*fields)
        elif kind == Piece.EVENTS:
            events.append(*fields)
        elif kind == Piece.EVENTUAL:
            rows = fields[0]
            for id, key, state in rows:
                number = len(states) + 1  # a backup has no change numbers, so they start again from 1
                states.append((id, key, number, state))
    sink.finish()
    events.resume(*sink.events())  # align the stored events with the range that the restored state expects
    return machine, states


def load_directory(storage: LogStorage, found: RecoveredDisk) -> Machine:
    """
    Replay a member's whole log, and return the resulting state machine.

    Entries at the end that are not known to be committed are applied too, because the lost members may have committed
    them.

    Raises:
        UsageError: The member has no log, or some of its events are missing.
    """
    group, recovered = next(iter(found.groups.items()), (0, None))  # a directory holds at most one Raft group
    if recovered is None or not (recovered.snapshot or recovered.entries):
        raise UsageError("this member has no data. Repair another survivor, or use `coordlib restore`")
    events = storage.events(group)
    founders = tuple((name, "", disk_id) for name, disk_id in found.identity.disks)  # "" is an unknown endpoint
    machine = Machine(events=events, initial_members=founders)
    if recovered.snapshot is not None:
        sink = machine.begin_restore()
        for data in DiskAgent(storage, group).read_snapshot():
            sink.feed(data)
        sink.finish()
    events.resume(machine.kind(Streams).first, machine.kind(Streams).next)
    for entry in recovered.entries:
        if entry.kind != EntryKind.COMMAND:
            machine.skip(entry.index)
            continue
        for consequence in machine.apply(entry.index, entry.data).consequences:
            if isinstance(consequence, EventsAppended):
                events.append(consequence.position, consequence.events)
    if events.first > machine.kind(Streams).first:  # the state refers to older events than the disk has
        raise UsageError(
            "this member was catching up, and lacks events. Repair another survivor, or use `coordlib restore`"
        )
    return machine


def known_endpoints(identity: DiskIdentity, machine: Machine) -> set[tuple[str, str]]:
    """
    Return every (member, endpoint) pair that is recorded in a data directory.

    The identity file is consulted as well as the log, because the log does not have the endpoints of the founding
    members, and may not have the newest members.
    """
    pairs = {(record.name, record.endpoint) for record in machine.kind(MemberRegistry).records().values()}
    if identity.member_list:
        _version, rows, other_endpoints = cbor.decode(identity.member_list)
        records = [MemberRecord._make(row) for row in rows]
        pairs.update((record.name, record.endpoint) for record in records)
        pairs.update((name, endpoint) for name, endpoint, *_ in other_endpoints)
    return {(name, endpoint) for name, endpoint in pairs if endpoint}


def needs_repair(found: RecoveredDisk, alive: Iterable[str]) -> bool:
    """
    Return True if the members in `alive` do not form a quorum, or if an earlier repair was interrupted.

    The quorum is determined by the newest configuration in the recovered log.
    """
    if _was_repair_interrupted(found):
        return True
    (recovered,) = found.groups.values()
    snapshot = recovered.snapshot
    configuration = _founders_of(found.identity) if snapshot is None else snapshot.configuration
    for entry in recovered.entries:
        if entry.kind == EntryKind.CONFIGURATION:
            configuration = ConfigurationEntry.decode(entry.data).configuration
    return vote_result(configuration, dict.fromkeys(alive, True)) is not VoteResult.WON


def _was_repair_interrupted(found: RecoveredDisk) -> bool:
    """Return True if `repair` has replaced the log, but has not yet removed the old members from the identity file."""
    identity = found.identity
    (recovered,) = found.groups.values()
    if recovered.snapshot is None or recovered.entries:
        return False  # a repaired log is a snapshot without any entries
    only_this_member = Configuration((identity.node_id,))
    is_log_repaired = recovered.snapshot.configuration == only_this_member
    is_identity_repaired = _founders_of(identity) == only_this_member and not identity.member_list
    return is_log_repaired and not is_identity_repaired


def _founders_of(identity: DiskIdentity) -> Configuration:
    return Configuration(tuple(name for name, _disk_id in identity.disks))


def check_clock(date_ms: int, now_ms: int, not_before_ms: int) -> None:
    """Raise UsageError if the times for `skip_ahead` are implausible for a state that was last written at `date_ms`."""
    # Even a state without writes has a lower bound, because no correct clock shows a time before `DEFAULT_EPOCH_MS`.
    if max(now_ms, not_before_ms) + SLACK_MS < max(date_ms, DEFAULT_EPOCH_MS):
        raise UsageError(
            "the clock of this machine is behind the last write, so tokens and ids could repeat. Nothing was changed. "
            "Set the clock. If the clocks of the original were ahead, give their latest time as --not-before"
        )
    # Ids can skip at most `SKIP_MS_MAX`, which is a year, and `skip_ahead` adds margins to `not_before_ms`.
    if not_before_ms > max(now_ms, date_ms) + SKIP_MS_MAX // 2:
        raise UsageError(
            "--not-before is more than half a year ahead. Nothing was changed. Check that you used the right unit"
        )


def skip_ahead(machine: Machine, now_ms: int, not_before_ms: int = 0) -> None:
    """
    Expire all sessions, and advance every counter past the values that the original cluster could have issued.

    The resulting gaps in revisions and event positions are recorded in the state.

    Args:
        now_ms: The current wall-clock time. The original cluster must have stopped before this time.
        not_before_ms: The time of the original cluster's newest id, if that could be later than `now_ms`. If `now_ms`
            is earlier than the last write, all numbers are derived from this time instead.
    """
    # A clock that is behind the last write (`machine.date_ms`) is no guide to when the original stopped.
    stopped_ms = not_before_ms if now_ms < machine.date_ms else now_ms
    restore_ms = max(stopped_ms, machine.date_ms + 1)
    age_ms = restore_ms - DEFAULT_EPOCH_MS  # the time since the start of 2025, from which the new numbers are derived

    # Skip log indexes, which are also the maps' revisions, and the positions of events.
    index = max(machine.applied_index + 1, age_ms * ENTRIES_PER_MS)
    machine.kind(Maps).gaps.append([machine.applied_index, index - 1])  # the last kept and the last skipped revision
    machine.kind(Streams).skip_to(age_ms * EVENTS_PER_MS)

    # Transactions have a clock of their own, whose time is part of each transaction's id. It must overtake that of the
    # original, which has kept running since the last write.
    transactions = machine.kind(Transactions)
    since_last_write_ms = restore_ms - machine.date_ms
    transaction_ms = max(restore_ms, not_before_ms, transactions.now_ms + since_last_write_ms)
    _expire_sessions_and_set_date(machine, index, restore_ms)
    transactions.advance(transaction_ms)

    # Skip the fencing tokens of locks. Those of leases follow the log index.
    machine.kind(Locks).skip_as_restored(age_ms)

    # Skip ids. The original's ids may have run ahead of the date by `lead_ms`, and it may have granted one more window.
    ids = machine.kind(IdWindows)
    limits = machine.limits
    floor_ms = max(restore_ms + ids.lead_ms(), not_before_ms) + limits.ids_window_ms_max + SLACK_MS
    IdWindows.skip.function(ids, floor_ms)  # `function` runs a command directly, without a log entry

    # The original may have decided transactions that this state lacks, so report their outcome as unknown.
    Transactions.skip.function(transactions, transaction_ms + limits.tx_lifetime_ms)


def _expire_sessions_and_set_date(machine: Machine, index: int, date_ms: int) -> None:
    """Apply a log entry at `index` that expires all sessions, and set the machine's wall-clock time to `date_ms`."""
    expire = Sessions.expire.encode([live.session for live in machine.sessions.live()])
    # Every entry carries the elapsed time, which must never jump. It continues from the last write, if any.
    elapsed_ms = machine.elapsed_ms or date_ms
    machine.apply(index, commands.pack_entry(elapsed_ms, session=0, sequence=0, acknowledged=0, command=expire))
    # The machine stores the date as an offset from the elapsed time.
    MemberRegistry.log_time.function(machine.kind(MemberRegistry), date_ms - machine.elapsed_ms)


def _save_as_only_member(storage: LogStorage, machine: Machine, identity: DiskIdentity, term: int, group: int) -> None:
    """Replace the log with a snapshot of `machine`, in which this member is the cluster's only member."""
    machine.kind(MemberRegistry).set_founders([(identity.node_id, "", identity.disk_id)])
    meta = SnapshotMeta(machine.applied_index, term, Configuration((identity.node_id,)))
    storage.write([Persist(group, HardState(term, ""), entries=())])
    writer = storage.create_snapshot(group, meta)
    with closing(machine.begin_snapshot()) as state:
        while (data := state.next(READ_SIZE_BYTES)) is not None:
            writer.write(data)
    writer.finish()
    # Now that the snapshot is durable, restart the log after it.
    storage.write([Persist(group, hard_state=None, entries=(), restored=meta)])


def _identity_of_only_member(identity: DiskIdentity, cluster_uuid: bytes) -> DiskIdentity:
    """Return the identity of the same disk as the sole founder of the cluster `cluster_uuid`."""
    return DiskIdentity(
        format_version=identity.format_version,
        node_id=identity.node_id,
        disk_id=identity.disk_id,
        cluster_name=identity.cluster_name,
        cluster_uuid=cluster_uuid,
        disks=((identity.node_id, identity.disk_id),),
    )
