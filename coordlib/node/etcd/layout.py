"""
What a cluster keeps under its prefix in etcd. Sans-I/O.

=====================  =========================================================================================
closed                 a text for people. While it is there, no member runs
cluster                the `Keyring`
leader                 the `LeaderEntry`. It ends with that member's lease
members/<name>         a `MemberEntry`. It ends with that member's lease
records/<number>       the log. A record is a batch of entries, or a piece of one large entry
replica, replica/...   the eventual maps, as an `Archive`
state, state/...       the newest snapshot, as an `Archive`
tail                   the `Position` after the last record
votes/<id>/<name>      only for `move`: where the log on the disk of a former member ends
=====================  =========================================================================================

Other keys are ignored.

Disk: see docs/internals/formats-disk.md. Members read and watch ranges of keys, so the order of the names matters.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from coordlib import cbor
from coordlib.node.etcd.keyring import Keyring, damaged
from coordlib.node.etcd.requests import Compare, DeleteOp, EtcdRequest, GetOp, PutOp, Txn

__all__ = ["Archive", "EtcdGen", "LeaderEntry", "MemberEntry", "Position", "cut", "members_in", "record_key"]

T = TypeVar("T")
EtcdGen: TypeAlias = Generator[EtcdRequest, Any, T]
"""An operation of several steps. It yields requests, and gets their replies, but never `Failed`."""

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
"""Reads whether there is a cluster, and who runs it. "0" is the character after "/"."""

PIECE_SIZE_BYTES: Final = 256 * 1024
"""A request has one piece at most. By default, etcd refuses requests above 1.5 MiB."""

PIECES_READ_MAX: Final = 8  # of an archive, in one request
TAG_SIZE: Final = 16
_POSITION: Final = struct.Struct(">Q16s")


class MemberEntry(NamedTuple):
    run_id: bytes  # random, for each start
    endpoint: str
    lease: int
    secret_ids: Sequence[bytes]


def members_in(found: Mapping[bytes, bytes], keyring: Keyring) -> dict[str, MemberEntry]:
    """The members among these keys, by name. Keys that no member has written are left out."""
    return {
        key.removeprefix(MEMBERS).decode(): MemberEntry(*cbor.decode(keyring.open(key, value))[:4])
        for key, value in found.items()
        if key.startswith(MEMBERS) and keyring.is_authentic(key, value)
    }


class LeaderEntry(NamedTuple):
    name: str = ""
    run_id: bytes = b""
    term: int = 0  # 0: the last leader has chosen this member, which has yet to begin its term


class Position(NamedTuple):
    """The place after a record. The next record has it in its seal, so a position stands for the whole log before it."""

    number: int = 0
    tag: bytes = bytes(TAG_SIZE)  # the end of the record's sealed value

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
    """Yield each piece, and whether it is the last one."""
    for begin in range(0, len(data), size_bytes):
        yield data[begin : begin + size_bytes], begin + size_bytes >= len(data)


class Archive:
    """
    A list of blocks that is too large for one transaction, and yet changes at one moment.

    The pieces of the blocks go into a folder with a random name. Then the *label* names the folder, and counts its pieces.
    The folder before it stays until the next one is begun: members may still read it.

    Invariant: each write requires the label from before it. So a request that arrives late, or twice, changes nothing.

    Attributes:
        label: As etcd has it; b"": there is none.
        version: Counts the labels.
        count, size_bytes: Of the pieces.
        notes: What the writer has added to the label.
    """

    def __init__(self, key: bytes, keyring: Keyring, piece_size_bytes: int = PIECE_SIZE_BYTES) -> None:
        self.label = self._folder = b""
        self.version = self.count = self.size_bytes = 0
        self.notes: Sequence[Any] = ()
        self._key = key
        self._keyring = keyring
        self._size_bytes = piece_size_bytes

    def take(self, label: bytes) -> int:
        """Take a label, unless a later one is known. Returns its version."""
        if label == self.label:
            return self.version
        if not label:
            return 0
        version, *fields = cbor.decode(self._keyring.open(self._key, label))
        if version > self.version:
            self.label, self.version = label, version
            self._folder, self.count, self.size_bytes, self.notes = fields
        return int(version)

    def read_gen(self, take: Callable[[bytes], None]) -> EtcdGen[bool]:
        """Give each block to `take`. Returns False if newer folders have replaced this one meanwhile."""
        label, folder, count = self.label, self._folder, self.count
        block = b""
        for first in range(0, count, PIECES_READ_MAX):
            end = min(first + PIECES_READ_MAX, count)
            reply = yield Txn(
                (), (GetOp(self._key), GetOp(_piece_key(folder, first), _piece_key(folder, end)))
            )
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
        Replace all blocks, or add some. Returns False if the guard or the label has changed.

        Args:
            also: Happens together with the change of the label.
        """
        conditions, seal = (guard, Compare(self._key, self.label)), self._keyring.seal
        version, folder, count, size_bytes = self.version + 1, self._folder, self.count, self.size_bytes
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
        """Delete all other folders. "0" is the character after "/"."""
        return map(
            DeleteOp, [self._key + b"/", *(folder + b"0" for folder in kept)], [*kept, self._key + b"0"]
        )


def _piece_key(folder: bytes, number: int) -> bytes:
    return b"%s/%08x" % (folder, number)
