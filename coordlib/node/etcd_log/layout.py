"""
The keys that a cluster stores under its prefix in etcd, and the formats of their values. This module performs no I/O.

A cluster can keep its log in etcd instead of on its members' disks. `EtcdLog` and the command `coordlib move` then read
and write these keys:

=====================  =========================================================================================
closed                 a message for the operator. No member runs while this key exists
cluster                the `Keyring`, which holds the cluster's id and its encryption keys
leader                 the `LeaderEntry`. It is deleted when that member's lease expires
members/<name>         a `MemberEntry`. It is deleted when that member's lease expires
records/<number>       the log. A record is a batch of entries, or a piece of one large entry
replica, replica/...   the eventual maps, as an `Archive`
state, state/...       the newest snapshot with its events, as an `Archive`
tail                   the `Position` after the last record
votes/<id>/<name>      only while a cluster moves to etcd: where the log on a former member's disk ends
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

__all__ = [
    "Archive",
    "EtcdGen",
    "LeaderEntry",
    "MemberEntry",
    "Position",
    "SnapshotNotes",
    "cut",
    "members_in",
    "record_key",
]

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
TAG_SIZE: Final = 16  # the size of the authentication tag with which every sealed value ends
_POSITION: Final = struct.Struct(">Q16s")  # a record's number and its tag


class MemberEntry(NamedTuple):
    """The registration of a running member."""

    run_id: bytes  # chosen at random on each start
    endpoint: str
    lease: int  # the id of the member's lease in etcd
    secret_ids: Sequence[bytes]  # the ids of the cluster secrets that the member was given
    # The member's report on its links (see `reachability`). A member that is too old writes none.
    unreached: Sequence[str] = ()  # the members that it cannot connect to
    was_outnumbered: bool = False  # it has lost several members at once, and has been alone ever since


def members_in(found: Mapping[bytes, bytes], keyring: Keyring) -> dict[str, MemberEntry]:
    """
    Decode the member registrations among the etcd keys and values in `found`, and return them by member name.

    Values that were not written by a member are skipped.
    """
    members = {}
    for key, value in found.items():
        if key.startswith(MEMBERS) and keyring.is_authentic(key, value):
            name = key.removeprefix(MEMBERS).decode()
            fields = cbor.decode(keyring.open(key, value))
            members[name] = MemberEntry(*fields[: len(MemberEntry._fields)])  # a newer version may add fields
    return members


class LeaderEntry(NamedTuple):
    """The value of the leader key. The defaults stand for no leader."""

    name: str = ""
    run_id: bytes = b""
    term: int = 0  # 0 if the previous leader chose this member, but its term has not begun yet


class Position(NamedTuple):
    """
    The position just after a record in the log.

    Each record includes the previous position in its sealed content, so a position identifies the entire log up to that
    point.
    """

    number: int = 0  # records are numbered from 1, so 0 is the start of the log
    tag: bytes = bytes(TAG_SIZE)  # the last bytes of the record's sealed value

    def after(self, value: bytes) -> Position:
        """Return the position after the next record, whose sealed value is `value`."""
        return Position(self.number + 1, value[-TAG_SIZE:])

    def encode(self) -> bytes:
        return _POSITION.pack(*self)

    @staticmethod
    def decode(value: bytes) -> Position:
        if len(value) != _POSITION.size:
            raise damaged(TAIL)
        return Position(*_POSITION.unpack(value))


class SnapshotNotes(NamedTuple):
    """The notes in the label of the snapshot's `Archive`, which say where to continue reading after loading it."""

    last_index: int  # the index of the last entry that the snapshot covers
    # The term and the `Position` of the record after which reading continues. The defaults are those of `Position`.
    term: int
    record_number: int = 0
    record_tag: bytes = bytes(TAG_SIZE)


def record_key(number: int) -> bytes:
    return b"%s%016x" % (RECORDS, number)


def cut(data: bytes, size_bytes: int) -> Iterator[tuple[bytes, bool]]:
    """Split `data` into pieces of at most `size_bytes`, and yield (piece, is_last) for each."""
    for begin in range(0, len(data), size_bytes):
        yield data[begin : begin + size_bytes], begin + size_bytes >= len(data)


class Archive:
    """
    A list of blocks in etcd that is too large for a single transaction, but is still updated atomically.

    A *block* is any byte string. The blocks are split into pieces, which are written under a random key prefix, called
    a *folder*. The *label* is written last, and names the folder and the number of pieces. For example::

        state                              the label: version 7, folder state/9f3c..., 2 pieces
        state/9f3c.../00000000             the first piece
        state/9f3c.../00000001             the second piece

    When the content is replaced, the old folder stays until the next replacement, as members may still be reading it.

    To read an archive, pass the label from etcd to `load_label`, and then run `read_gen`.

    Invariant: every write is conditional on the previous label, so a request that arrives late or twice has no effect.

    Attributes:
        label: The label as stored in etcd, or b"" if there is none.
        version: A number that increases with each new label.
        count, size_bytes: The number of pieces, and their total size.
        notes: Extra values that the writer stored in the label.
    """

    def __init__(self, key: bytes, keyring: Keyring, piece_size_bytes: int = PIECE_SIZE_BYTES) -> None:
        self.label = b""
        self.version = 0
        self.count = 0
        self.size_bytes = 0
        self.notes: Sequence[Any] = ()
        self._key = key  # the etcd key of the label
        self._folder = b""  # the key prefix of the current pieces
        self._keyring = keyring
        self._piece_size_bytes = piece_size_bytes

    def load_label(self, label: bytes) -> int:
        """
        Update the archive's metadata from `label`, its encoded form in etcd, and return the version of that label.

        The metadata is left unchanged if a newer version is already known. A `label` of b"" means that etcd has none,
        and counts as version 0.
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

    def read_gen(self, on_block: Callable[[bytes], None]) -> EtcdGen[bool]:
        """
        Read the archive, and call `on_block` with each block.

        Return False if the archive was replaced before it was fully read.
        """
        label = self.label
        folder = self._folder
        count = self.count
        block = b""
        for first in range(0, count, PIECES_READ_MAX):
            end = min(first + PIECES_READ_MAX, count)
            get_pieces = GetOp(_piece_key(folder, first), _piece_key(folder, end))
            # Read the label too, which shows whether a missing piece was deleted by the writer of a newer archive.
            reply = yield Txn(conditions=(), operations=(GetOp(self._key), get_pieces))
            found = dict(reply.items)
            for number in range(first, end):
                key = _piece_key(folder, number)
                if key not in found and found.get(self._key) != label:
                    return False
                # If a piece is missing although the label is unchanged, `open` raises `DamagedValue`.
                piece, ends_block = cbor.decode(self._keyring.open(key, found.get(key, b"")))
                block += piece
                if ends_block:
                    on_block(block)
                    block = b""
        return True

    def write_gen(
        self,
        guard: Compare,
        blocks: Iterable[bytes],
        notes: Sequence[Any],
        also: Sequence[PutOp | DeleteOp] = (),
        *,
        is_append: bool = False,
    ) -> EtcdGen[bool]:
        """
        Replace the archive's content with `blocks`, or append them if `is_append` is true.

        Return False if the condition `guard` no longer holds, or if another writer has changed the archive.

        Args:
            guard: A condition for every write, such as that the writer is still the leader.
            notes: The values to store in the new label.
            also: Extra operations to perform in the same transaction that updates the label.
        """
        conditions = (guard, Compare(self._key, self.label))
        seal = self._keyring.seal
        version = self.version + 1
        folder = self._folder
        count = self.count
        size_bytes = self.size_bytes
        # The operations that are waiting to be sent: at first the deletion of old folders, and then the latest piece.
        # Holding back a piece lets the last one share a request with the label, so a small append needs only one.
        unsent: list[PutOp | DeleteOp] = []
        if not is_append:  # start a new folder
            folder = b"%s/%s" % (self._key, self._keyring.random_bytes(8).hex().encode())
            count = 0
            size_bytes = 0
            folders_to_keep = [self._folder, folder] if self._folder else [folder]
            unsent += self._delete_other_folders(folders_to_keep)
        for block in blocks:
            size_bytes += len(block)
            for piece, ends_block in cut(block, self._piece_size_bytes):
                if unsent:
                    reply = yield Txn(conditions, tuple(unsent))
                    if not reply.is_done:  # a condition has failed
                        return False
                key = _piece_key(folder, count)
                unsent = [PutOp(key, seal(key, cbor.encode((piece, ends_block))))]
                count += 1
        label = seal(self._key, cbor.encode((version, folder, count, size_bytes, notes)))
        reply = yield Txn(conditions, (*unsent, PutOp(self._key, label), *also))
        if reply.is_done:
            self.load_label(label)
        return bool(reply.is_done)

    def _delete_other_folders(self, kept: list[bytes]) -> list[DeleteOp]:
        """
        Return the operations that delete all folders of this archive except those in `kept`.

        The names of the other folders are unknown, so the operations delete the ranges of keys before, between and
        after the folders that are kept.
        """
        deletions = []
        start = self._key + b"/"
        for folder in sorted(kept):
            deletions.append(DeleteOp(start, folder))
            start = folder + b"0"  # just after the folder's pieces, because "0" follows "/"
        deletions.append(DeleteOp(start, self._key + b"0"))
        return deletions


def _piece_key(folder: bytes, number: int) -> bytes:
    return b"%s/%08x" % (folder, number)
