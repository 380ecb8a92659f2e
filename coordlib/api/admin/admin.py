"""
`cluster.admin`, and the operations behind it: backups, transfers of the leadership, and cluster-wide settings.

`Admin` and `AsyncAdmin` only run the generators (`*_gen`) at the end of this module, so that each operation is written
once for both.

Some of the operations visit each shard in turn. A backup is fetched from a shard's leader in numbered *pieces*, one for
each request.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final, NamedTuple

from coordlib import cbor
from coordlib.api.admin.members import AsyncMembers, Members
from coordlib.api.base import Node, Revision, ask_gen, encode_name
from coordlib.api.consumers.consumer_groups import delete_group_gen
from coordlib.api.consumers.group_state import GroupKeys
from coordlib.api.consumers.group_types import retire_gen
from coordlib.api.routing import ask_each_gen, count_gen, shard_for
from coordlib.api.streams.stream import keep_events_gen
from coordlib.config.model import check_name
from coordlib.errors import CommitTimeout, ConditionFailed, UsageError
from coordlib.machine.map_arguments import HISTORY_SIZES
from coordlib.machine.maps import Maps
from coordlib.monitoring.lock_listing import LockSummary, contention_order, summaries_gen
from coordlib.operations.request import Do, OpGen, Pause
from coordlib.storage.backups import BackupStream, BackupWriter
from coordlib.wire.messages import Piece, RequestKind

__all__ = ["Admin", "AsyncAdmin", "LockSummary", "backup_gen", "pieces_gen", "stream_gen", "transfer_gen"]

BACKUP_ATTEMPTS_MAX: Final = 3
POLL_SECONDS: Final = 0.02  # between checks on a transfer of the leadership


class Admin:
    """
    The operations that administer a whole cluster.

    They are available as `cluster.admin`, on both members and clients::

        cluster.admin.backup("before-upgrade.backup")
        cluster.admin.members.add("n4", "tcp://10.0.0.4:7400")
    """

    def __init__(self, node: Node) -> None:
        self._node = node

    @property
    def members(self) -> Members:
        """The interface for listing, adding, removing, replacing and promoting the members of the cluster."""
        return Members(self._node)

    def transfer_leadership(self, to: str | None = None) -> str:
        """
        Transfer leadership to the member `to`, and return the new leader's name.

        By default, the most suitable other member is chosen.

        Requests are delayed briefly during the transfer, but do not fail.

        Raises:
            ConditionFailed: The member is not a voter, is down, lagging or stalling, or has a lower priority than
                another member. This is also raised if the cluster has shards, because their leaders are placed
                automatically.
            CommitTimeout: The member did not take over in time.
            NoQuorum: No leader responded. The transfer may have begun.
        """
        return self._node.run(transfer_gen(self._node, to), "operating.transfer")

    def limit_history(self, size_bytes: int) -> None:
        """
        Set the total size limit for the change history of all maps. The limit is per shard, and defaults to 16 MiB.

        The setting is replicated: it applies to every member, and survives restarts and restores. At the limit, the map
        with the largest history loses its oldest changes. A larger history lets watches fall further behind and keeps
        old revisions readable for longer, but each member needs about twice its size in memory. With many maps, one
        map's writes can push another map's changes out of the history. Each member keeps up to another `size_bytes` of
        those changes, for about five minutes or until it restarts. See also `Map.keep_history`.

        Args:
            size_bytes: From 4 MiB to 1 GiB. Each change takes up the size of its key and its previous value, plus 280
                bytes.

        Raises:
            UsageError: The size is out of range. Nothing was changed.
            PermissionDenied: This process has a client key, not the cluster secret. Nothing was changed.
            NoQuorum, CommitTimeout: The size may not have been set, or only on some shards. It is safe to call this
                again.
        """
        self._node.run(limit_history_gen(self._node, size_bytes), "operating.limit_history")

    def backup(self, path: str | os.PathLike[str]) -> int:
        """
        Back up the running cluster to a file that `coordlib restore` can read, and return the revision of the backup.

        The backup includes every write that completed before this call, and the leader's copy of the eventual maps. An
        existing file is replaced only once the new one is complete and durable. The file is not encrypted, but only its
        owner can read it. Each shard is captured at a different moment, and the returned revision is that of shard 0.

        The data and metadata of deleted events are overwritten with zeros. The backup still contains each deleted
        event's stream name, type, id, date and size. It also contains any copies of the event's data, such as those in
        a projection's view or in the error text of a parked event.

        Raises:
            NoQuorum: No leader responded.
            ConditionFailed: The leader changed during each of three attempts.
            FileExistsError: The existing file is a backup of another cluster, or of this one before it was emptied or
                restored, or it cannot be read. It was kept, and the new backup was saved as `<path>.<cluster id>`.
            OSError: The file cannot be written.
        """
        return self._node.run(backup_gen(self._node, path), "operating.backup")

    def keep_events(self, *, count: int | None = None, seconds: float | None = None) -> None:
        """
        Set the retention policy for the events of all streams. By default all events are kept.

        Older events are dropped when new ones are appended, or when a disk is nearly full. Streams keep their version
        numbers, and a reader that needs a dropped event gets `RevisionCompacted`. Disk space is freed in whole files of
        4 to 64 MiB, once all of a file's events have been dropped.

        Args:
            count: The number of most recent events to keep.
            seconds: The age after which events are dropped. Some may be kept for longer.
        """
        self._node.run(keep_events_gen(self._node, count, seconds), "streams.keep_events")

    def locks(self, prefix: str = "") -> list[LockSummary]:
        """
        Return the locks that are held, those with the most waiters first, and among those the longest held.

        This is the list that `coordlib locks list` prints. It covers all shards, and includes semaphores and the locks
        of elections and projections. It is read in pages, so it is not a snapshot of one moment.

        Args:
            prefix: List only the locks whose names begin with this text.

        Raises:
            NoQuorum: No leader responded.
        """
        return self._node.run(list_locks_gen(self._node, prefix))

    def delete_consumer_group(self, name: str) -> bool:
        """
        Delete the position and the parked events of a retired consumer group, and return False if it had neither.

        The group disappears from the metrics and the status page. Its events stay in their streams, so a worker that
        starts under this name later processes all of them again.

        Raises:
            ConditionFailed: The group has a running worker. Nothing was deleted.
            NoQuorum, CommitTimeout: The group may be only partly deleted. It is safe to call this again.
        """
        node = shard_for(self._node, name)
        return node.run(delete_group_gen(node, name))

    def retire_event_type(self, group: str, type: str) -> bool:
        """
        Let a consumer group skip the events whose handler you have removed, and return False if it already does.

        The streams that wait at such an event continue without it. A worker that starts with a handler for the type
        records it again.

        Args:
            type: The name under which the events are stored, such as "Refunded" or "Account.deposited".

        Raises:
            ConditionFailed: A running worker has the handler. Nothing was changed.
            NoQuorum, CommitTimeout: It is safe to call this again.
        """
        keys = GroupKeys(self._node, group)
        return keys.node.run(retire_gen(keys, type))


class AsyncAdmin:
    """
    The asyncio version of `Admin`, whose methods must be awaited.
    """

    def __init__(self, node: Node) -> None:
        self._node = node

    @property
    def members(self) -> AsyncMembers:
        """The interface for listing, adding, removing, replacing and promoting the members of the cluster."""
        return AsyncMembers(self._node)

    async def transfer_leadership(self, to: str | None = None) -> str:
        """
        Transfer leadership to another member, and return its name. See `Admin.transfer_leadership`.

        If the call is cancelled, the transfer may still happen.
        """
        return await self._node.arun(transfer_gen(self._node, to), "operating.transfer")

    async def limit_history(self, size_bytes: int) -> None:
        """Set the total size limit for the change history of all maps. See `Admin.limit_history`."""
        await self._node.arun(limit_history_gen(self._node, size_bytes), "operating.limit_history")

    async def backup(self, path: str | os.PathLike[str]) -> int:
        """
        Back up the cluster to a file, as `Admin.backup` does.

        If the call is cancelled, no partial file is left behind.
        """
        return await self._node.arun(backup_gen(self._node, path), "operating.backup")

    async def keep_events(self, *, count: int | None = None, seconds: float | None = None) -> None:
        """Set the retention policy for the events of all streams. See `Admin.keep_events`."""
        await self._node.arun(keep_events_gen(self._node, count, seconds), "streams.keep_events")

    async def locks(self, prefix: str = "") -> list[LockSummary]:
        """
        Return the locks that are held, the most contended first. See `Admin.locks`.
        """
        return await self._node.arun(list_locks_gen(self._node, prefix))

    async def delete_consumer_group(self, name: str) -> bool:
        """
        Delete the position and the parked events of a retired consumer group. See `Admin.delete_consumer_group`.
        """
        node = shard_for(self._node, name)
        return await node.arun(delete_group_gen(node, name))

    async def retire_event_type(self, group: str, type: str) -> bool:
        """Let a consumer group skip the events whose handler you have removed. See `Admin.retire_event_type`."""
        keys = GroupKeys(self._node, group)
        return await keys.node.arun(retire_gen(keys, type))


def list_locks_gen(node: Node, prefix: str) -> OpGen[list[LockSummary]]:
    """Return the held locks of all shards. See `Admin.locks`."""
    encoded_prefix = b"" if prefix == "" else encode_name(prefix, "prefix")
    locks: list[LockSummary] = []
    shard_count = yield from count_gen(node)
    for shard in range(shard_count):
        ask_shard_gen = partial(ask_gen, node, RequestKind.QUERY, to=shard)
        summaries = yield from summaries_gen(ask_shard_gen, encoded_prefix)
        locks += summaries.values()
    return sorted(locks, key=contention_order)


def transfer_gen(node: Node, to: str | None) -> OpGen[str]:
    """Transfer the leadership to another member, and return its name. See `Admin.transfer_leadership`."""
    # An empty target lets the leader choose its successor.
    target = "" if to is None else check_name(to, "the member that is to lead")
    deadline_ms = node.clock() + node.request_timeout_ms
    before = yield from _ask_transfer_gen(node)
    # Include the term, so that a retransmitted request cannot depose the next leader.
    status = yield from _ask_transfer_gen(node, before.term, target)
    while status.is_under_way and node.clock() < deadline_ms:
        yield Pause(POLL_SECONDS)
        status = yield from _ask_transfer_gen(node)
    # The transfer has succeeded if the named member leads or, if none was named, if any other member does.
    if status.leader == target or (not target and status.leader != before.leader):
        return status.leader
    raise CommitTimeout(
        f"the successor has not taken over in time, and {status.leader!r} leads now. "
        "Check `coordlib status`, then try again"
    )


class _TransferStatus(NamedTuple):
    """The leader's reply to a request for a transfer."""

    term: int
    leader: str
    is_under_way: bool


def _ask_transfer_gen(node: Node, term: int = 0, target: str = "") -> OpGen[_TransferStatus]:
    """
    Ask the leader of `term` to hand over to `target`, and return the status of the transfer.

    The leader of any other term only reports the status. No leader has term 0, so the defaults never start a transfer.
    """
    fields = yield from ask_gen(node, RequestKind.TRANSFER, cbor.encode((term, target)))
    return _TransferStatus(*fields)


def limit_history_gen(node: Node, size_bytes: int) -> OpGen[None]:
    """Set the maximum size of the change history in every shard. See `Admin.limit_history`."""
    if type(size_bytes) is not int or size_bytes not in HISTORY_SIZES:
        raise UsageError(f"size_bytes must be a number of bytes between 4 MiB and 1 GiB; got {size_bytes!r}")
    yield from ask_each_gen(node, RequestKind.COMMAND, Maps.limit_history.encode(size_bytes))


def backup_gen(node: Node, path: str | os.PathLike[str]) -> OpGen[Revision]:
    """
    Write a backup of the cluster to `path`. See `Admin.backup`.

    If the leader changes or abandons the backup, the attempt fails with `ConditionFailed` and the backup is started
    again. Only the last attempt raises that error.
    """
    for _ in range(BACKUP_ATTEMPTS_MAX - 1):
        with suppress(ConditionFailed):
            return (yield from _backup_once_gen(node, os.fspath(path)))
    return (yield from _backup_once_gen(node, os.fspath(path)))


def _backup_once_gen(node: Node, path: str) -> OpGen[Revision]:
    with closing(BackupWriter(path)) as file:
        return (yield from stream_gen(node, file))


def stream_gen(node: Node, stream: BackupStream) -> OpGen[Revision]:
    """Write a backup of all shards to `stream`, an open file or pipe, and return shard 0's revision. Do not retry."""
    shard_count = yield from count_gen(node)
    if shard_count > 1:  # only a backup of several shards begins with their number
        stream.write(cbor.encode((Piece.SHARDS.value, shard_count)))
    revision = yield from pieces_gen(node, stream.write)
    for shard in range(1, shard_count):
        yield from pieces_gen(node, stream.write, shard)
    yield Do(stream.finish)
    return revision


class _BackupHeader(NamedTuple):
    """The first piece of a shard's backup."""

    kind: int  # `Piece.HEADER`
    cluster_uuid: bytes
    log_index: int
    date_ms: int


def pieces_gen(node: Node, write: Callable[[bytes], None], shard: int = 0) -> OpGen[Revision]:
    """
    Fetch a backup of one shard, pass each piece to `write`, and return the backup's revision.

    Raises:
        ConditionFailed: The leader abandoned the backup.
    """

    def piece_gen(number: int, backup_name: str) -> OpGen[list[Any]]:
        return ask_gen(node, RequestKind.BACKUP, cbor.encode((number, backup_name)), to=shard)

    # The first request starts a backup. Its reply has the name by which later requests refer to that backup.
    number = 0
    backup_name, piece = yield from piece_gen(number, backup_name="")
    header = _BackupHeader(*cbor.decode(piece))
    while piece:  # an empty piece marks the end
        yield Do(partial(write, piece))
        number += 1
        _name, piece = yield from piece_gen(number, backup_name)
    return Revision(header.log_index)
