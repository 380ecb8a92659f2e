"""Administrative operations: transferring the leadership, limiting the history, and taking a backup."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final

from coordlib import cbor
from coordlib.api.base import Node, Revision, ask_gen
from coordlib.api.routing import ask_each_gen, count_gen
from coordlib.config.model import check_name
from coordlib.errors import CommitTimeout, ConditionFailed, UsageError
from coordlib.machine.map_arguments import HISTORY_SIZES
from coordlib.machine.maps import Maps
from coordlib.operations.request import Do, OpGen, Pause
from coordlib.storage.backups import BackupStream, BackupWriter
from coordlib.wire.messages import Piece, RequestKind

__all__ = ["backup_gen", "limit_history_gen", "pieces_gen", "stream_gen", "transfer_gen"]

ATTEMPTS: Final = 3
POLL_SECONDS: Final = 0.02


def transfer_gen(node: Node, to: str | None) -> OpGen[str]:
    """
    Transfer the leadership to another member, and return the new leader's name.

    See `Cluster.transfer_leadership`.
    """
    target = "" if to is None else check_name(to, "the member that is to lead")
    deadline_ms = node.clock() + node.request_timeout_ms
    status_query = cbor.encode_interruptibly((0, ""))
    term, before, _ = yield from ask_gen(node, RequestKind.TRANSFER, status_query)
    # Include the term, so that a retransmitted request cannot depose the next leader.
    _, leader, is_under_way = yield from ask_gen(node, RequestKind.TRANSFER, cbor.encode_interruptibly((term, target)))
    while is_under_way and node.clock() < deadline_ms:
        yield Pause(POLL_SECONDS)
        _, leader, is_under_way = yield from ask_gen(node, RequestKind.TRANSFER, status_query)
    if leader == target or (not target and leader != before):
        return str(leader)
    raise CommitTimeout(
        f"the successor has not taken over in time, and {leader!r} leads now. Check `coordlib status`, then try again"
    )


def limit_history_gen(node: Node, size_bytes: int) -> OpGen[None]:
    """Set the maximum size of the change history in every shard. See `Cluster.limit_history`."""
    if type(size_bytes) is not int or size_bytes not in HISTORY_SIZES:
        raise UsageError(f"size_bytes must be a number of bytes between 4 MiB and 1 GiB; got {size_bytes!r}")
    yield from ask_each_gen(node, RequestKind.COMMAND, Maps.limit_history.encode(size_bytes))


def backup_gen(node: Node, path: str | os.PathLike[str]) -> OpGen[Revision]:
    """Write a backup of the cluster to `path`, retrying if the leader abandons it. See `Cluster.backup`."""
    for _ in range(ATTEMPTS - 1):
        with suppress(ConditionFailed):
            return (yield from _file_gen(node, os.fspath(path)))
    return (yield from _file_gen(node, os.fspath(path)))


def _file_gen(node: Node, path: str) -> OpGen[Revision]:
    with closing(BackupWriter(path)) as file:
        return (yield from stream_gen(node, file))


def stream_gen(node: Node, stream: BackupStream) -> OpGen[Revision]:
    """Write a backup of all shards in a single attempt, and return the revision of shard 0."""
    if (count := (yield from count_gen(node))) > 1:
        stream.write(cbor.encode_interruptibly((Piece.SHARDS.value, count)))
    revision = yield from pieces_gen(node, stream.write)
    for shard in range(1, count):
        yield from pieces_gen(node, stream.write, shard)
    yield Do(stream.finish)
    return revision


def pieces_gen(node: Node, write: Callable[[bytes], None], shard: int = 0) -> OpGen[Revision]:
    """
    Fetch a backup of one shard, pass each piece to `write`, and return the backup's revision.

    Raises:
        ConditionFailed: The leader abandoned the backup.
    """

    def piece_gen(number: int, name: str) -> OpGen[list[Any]]:
        return ask_gen(node, RequestKind.BACKUP, cbor.encode_interruptibly((number, name)), to=shard)

    number = 0
    name, piece = yield from piece_gen(number, "")
    _, _, index, _ = cbor.decode(piece)
    while piece:
        yield Do(partial(write, piece))
        number += 1
        _, piece = yield from piece_gen(number, name)
    return Revision(index)
