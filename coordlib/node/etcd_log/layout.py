"""
The keys that a cluster stores under its prefix in etcd. This module performs no I/O.

=====================  =========================================================================================
closed                 a message for the operator. No member runs while this key exists
cluster                the `Keyring`
leader                 the `LeaderEntry`. It is deleted when that member's lease expires
members/<name>         a `MemberEntry`. It is deleted when that member's lease expires
records/<number>       the log. A record is a batch of entries, or a piece of one large entry
replica, replica/...   the eventual maps, as an `Archive`
state, state/...       the newest snapshot with its events, as an `Archive`
tail                   the `Position` after the last record
votes/<id>/<name>      only for `move`: where the log on the disk of a former member ends
=====================  =========================================================================================

Other keys are ignored.

The storage format is described in docs/internals/formats-disk.md. Members read and watch ranges of keys, so the order
of the names matters.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from coordlib import cbor
from coordlib.node.etcd_log.keyring import Keyring, damaged
from coordlib.node.etcd_log.requests import Compare, DeleteOp, EtcdRequest, GetOp, PutOp, Txn

__all__ = ["Archive", "EtcdGen", "LeaderEntry", "MemberEntry", "Position", "cut", "members_in", "record_key"]

T = TypeVar("T")
EtcdGen: TypeAlias = Generator[EtcdRequest, Any, T]
"""A multi-step etcd operation, written as a generator that yields requests and receives their successful replies."""

CLOSED: Final = b"closed"
CLUSTER: Final = b"cluster"
LEADER: Final = b"leader"
MEMBERS: Final = b"members/"
RECORDS: Final = b"records/"
REPLICA: Final = b"replica"
STATE: Final = b"state"
TAIL: Final = b"tail"
VOTES: Final = b"votes/"

HEAD: Final = (GetOp(CLOSED), GetOp(CLUSTER), GetOp(LEADER), GetOp(MEMBERS, b"members0"))
"""The reads that show whether a cluster exists and which members run it. In ASCII, "0" is the character after "/"."""

PIECE_SIZE_BYTES: Final = 256 * 1024
"""The maximum size of a piece. A request carries at most one, because etcd rejects requests over 1.5 MiB by default."""

PIECES_READ_MAX: Final = 8  # the number of an archive's pieces that one request reads
TAG_SIZE: Final = 16
_POSITION: Final = struct.Struct(">Q16s")


class MemberEntry(NamedTuple):
    run_id: bytes  # chosen at random on each start
    endpoint: str
    lease: int
    secret_ids: Sequence[bytes]


def members_in(found: Mapping[bytes, bytes], keyring: Keyring) -> dict[str, MemberEntry]:
    """
    Decode the member registrations among the etcd keys and values in `found`, and return them by member name.

    Values that were not written by a member are skipped.
    """
    return {
        key.removeprefix(MEMBERS).decode(): MemberEntry(*cbor.decode(keyring.open(key, value))[:4])
        for key, value in found.items()
        if key.startswith(MEMBERS) and keyring.is_authentic(key, value)
    }


class LeaderEntry(NamedTuple):
    name: str = ""
    run_id: bytes = b""
    term: int = 0  # 0 if the previous leader chose this member, but its term has not begun yet


class Position(NamedTuple):
    """
    The position just after a record in the log.

    Each record includes the previous position in its sealed content, so a position identifies the entire log up to that
    point.
    """

    number: int = 0
    tag: bytes = bytes(TAG_SIZE)  # the last bytes of the record's sealed value

    def after(self, value: bytes) -> Position:
        return Position(self.number + 1, value[-TAG_SIZE:])

    def encode(self) -> bytes:
        return _POSITION.pack(*self)

    @staticmethod
    def decode(value: bytes) -> Position:
        if len(value) != _POSITION.size:
            raise damaged(TAIL)
        return Position(*_POSITION.unpack(value))


def record_key(number: int) -> bytes:
    return b"%s%016x" % (RECORDS, number)


def cut(data: bytes, size_bytes: int) -> Iterator[tuple[bytes, bool]]:
    """Split `data` into pieces of at most `size_bytes`, and yield (piece, is_last) for each."""
    for begin in range(0, len(data), size_bytes):
        yield data[begin : begin + size_bytes], begin + size_bytes >= len(data)


class Archive:
    """
    A list of blocks in etcd that is too large for a single transaction, but is still updated atomically.

    The blocks are split into pieces, which are written to a folder with a random name. A *label* is then written, which
    names the folder and gives the number of pieces. The previous folder is kept until another one is started, because
    members may still be reading it.

    Invariant: every write is conditional on the previous label, so a request that arrives late or twice has no effect.

    Attributes:
        label: The label as stored in etcd, or b"" if there is none.
        version: A number that increases with each new label.
        count, size_bytes: The number of pieces, and their total size.
        notes: Extra values that the writer stored in the label.
    """

    def __init__(self, key: bytes, keyring: Keyring, piece_size_bytes: int = PIECE_SIZE_BYTES) -> None:
        self.label = self._folder = b""
        self.version = self.count = self.size_bytes = 0
        self.notes: Sequence[Any] = ()
        self._key = key
        self._keyring = keyring
        self._size_bytes = piece_size_bytes

    def take(self, label: bytes) -> int:
        """
        Update the archive's metadata from `label`, its encoded form in etcd, and return the version of that label.

        The metadata is left unchanged if a newer version is already known.
        """
        if label == self.label:
            return self.version
        if not label:
            return 0
        version, *fields = cbor.decode(self._keyring.open(self._key, label))
        if version > self.version:
            self.label = label
            self.version = version
            self._folder, self.count, self.size_bytes, self.notes = fields
        return int(version)

    def read_gen(self, take: Callable[[bytes], None]) -> EtcdGen[bool]:
        """
        Read the archive, and call `take` with each block.

        Return False if the archive was replaced before it was fully read.
        """
        label = self.label
        folder = self._folder
        count = self.count
        block = b""
        for first in range(0, count, PIECES_READ_MAX):
            end = min(first + PIECES_READ_MAX, count)
            reply = yield Txn((), (GetOp(self._key), GetOp(_piece_key(folder, first), _piece_key(folder, end))))
            found = dict(reply.items)
            for key in (_piece_key(folder, number) for number in range(first, end)):
                if key not in found and found.get(self._key) != label:
                    return False
                piece, is_last = cbor.decode(self._keyring.open(key, found.get(key, b"")))
                block += piece
                if is_last:
                    take(block)
                    block = b""
        return True

    def write_gen(
        self,
        guard: Compare,
        blocks: Iterable[bytes],
        notes: Sequence[Any],
        also: Sequence[PutOp | DeleteOp] = (),
        *,
        is_added: bool = False,
    ) -> EtcdGen[bool]:
        """
        Replace the archive's content with `blocks`, or append them if `is_added` is true.

        Return False if the condition `guard` no longer holds, or if another writer has changed the archive.

        Args:
            also: Extra operations to perform in the same transaction that updates the label.
        """
        conditions = (guard, Compare(self._key, self.label))
        seal = self._keyring.seal
        version = self.version + 1
        folder = self._folder
        count = self.count
        size_bytes = self.size_bytes
        operations: list[PutOp | DeleteOp] = []
        if not is_added:
            folder = b"%s/%s" % (self._key, self._keyring.random_bytes(8).hex().encode())
            count = size_bytes = 0
            operations += self._sweep(sorted(filter(None, (self._folder, folder))))
        for block in blocks:
            size_bytes += len(block)
            for piece in cut(block, self._size_bytes):
                if operations and not (yield Txn(conditions, tuple(operations))).is_done:
                    return False
                key = _piece_key(folder, count)
                operations = [PutOp(key, seal(key, cbor.encode(piece)))]
                count += 1
        label = seal(self._key, cbor.encode((version, folder, count, size_bytes, notes)))
        reply = yield Txn(conditions, (*operations, PutOp(self._key, label), *also))
        if reply.is_done:
            self.take(label)
        return bool(reply.is_done)

    def _sweep(self, kept: list[bytes]) -> Iterator[DeleteOp]:
        """
        Return the etcd operations that delete old copies of the archive.

        `kept` is the sorted list of the key prefixes of the copies to keep.
        """
        return map(DeleteOp, [self._key + b"/", *(folder + b"0" for folder in kept)], [*kept, self._key + b"0"])


def _piece_key(folder: bytes, number: int) -> bytes:
    return b"%s/%08x" % (folder, number)
