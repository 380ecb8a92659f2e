"""The form of a snapshot: a stream of blocks, written and read a slice at a time.

Disk: ``CLSN``, format version ``>H``, then blocks: length ``>I`` and a CBOR array of that many bytes, which begins with a
`Block`. The bytes follow from the content alone, so they are the same on every member that applied the same log. The
storage and the wire guard their integrity.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from typing import Any, TypeAlias

from coordlib.cbor import decode, encode_canonical
from coordlib.errors import CoordError, FatalError, LocalProtocolError, RemoteProtocolError
from coordlib.machine.history import HistoryView
from coordlib.machine.ledger import LedgerView
from coordlib.machine.table import TableView

__all__ = ["Block", "KindView", "SnapshotSink", "SnapshotSource", "UnknownSnapshot", "pack_block"]

MAGIC = b"CLSN"
SNAPSHOT_VERSION = 1
_PREAMBLE = struct.Struct(">4sH")
_LENGTH = struct.Struct(">I")

PREAMBLE = _PREAMBLE.pack(MAGIC, SNAPSHOT_VERSION)
BLOCK_BYTES_MAX = 64 * 1024 * 1024  # far above the largest record; below what would hurt to allocate
_BLOCKS_MAX = 64  # made for one call of `next`, however small they are

KindView: TypeAlias = tuple[bytes, Sequence[tuple[Any, TableView | LedgerView | HistoryView]]]
"""A kind of state as it was: its KIND block, and its tables by name."""


class Block(IntEnum):
    HEADER = 0  # applied index, elapsed time and offset of the date in ms, limits
    KIND = 1  # name, fields; the tables that follow are of this kind
    TABLE = 2  # name, [key, record, ...] or the records of a ledger
    END = 3  # number of blocks before it


class UnknownSnapshot(FatalError):
    """The snapshot is of a newer version. Nothing was changed. Upgrade this member."""

    code = "unknown-snapshot"


def pack_block(block: Block, *fields: object) -> bytes:
    """Make a block."""
    body = encode_canonical((block.value, *fields))
    return _LENGTH.pack(len(body)) + body


def pack_all(header: bytes, kinds: Sequence[KindView]) -> Iterator[bytes]:
    """Yield all blocks of a snapshot."""
    yield header
    count = 1
    for kind, tables in kinds:
        yield kind
        count += 1
        for table, view in tables:
            for records in view.chunks():
                yield pack_block(Block.TABLE, table, records)
                count += 1
    yield pack_block(Block.END, count)


class SnapshotSource:
    """
    Reads a state as it was when the snapshot was begun, while it goes on changing.

    It holds what the state no longer has, at most as much again as the state. So close it.
    """

    __slots__ = ("_blocks", "_buffer", "_close", "_is_closed")

    def __init__(self, blocks: Iterator[bytes], close: Callable[[], None]) -> None:
        self._blocks = blocks
        self._close = close
        self._buffer = bytearray(PREAMBLE)
        self._is_closed = False

    def next(self, size_bytes_max: int) -> bytes | None:
        """
        Return the next bytes, at most `size_bytes_max` (> 0) and possibly fewer; None at the end.

        Takes a few milliseconds at most for a quarter of a megabyte.

        Raises:
            LocalProtocolError: It was closed.
        """
        if self._is_closed:
            raise LocalProtocolError("the snapshot was closed")
        buffer = self._buffer
        for _ in range(_BLOCKS_MAX):
            if len(buffer) >= size_bytes_max:
                break
            block = next(self._blocks, None)
            if block is None:
                break
            buffer += block
        result = bytes(buffer[:size_bytes_max])
        del buffer[:size_bytes_max]
        return result or None

    def close(self) -> None:
        """Let go of everything that was remembered for this snapshot. Idempotent."""
        if not self._is_closed:
            self._is_closed = True
            self._buffer = bytearray()
            self._blocks = iter(())
            self._close()


class SnapshotSink:
    """
    Takes a snapshot in pieces of any size, and replaces the state only when all of it is there and right.

    After an error, or without `finish`, the state is what it was. The sink is of no further use then.

    Args:
        load: Takes a block and its fields.
        finish: Replaces the state.
        events: Of streams, as far as the new state has been loaded: position of the oldest one, and of the next one. The member
            must have them before it calls `finish`.
    """

    __slots__ = ("_buffer", "_count", "_finish", "_has_ended", "_has_preamble", "_is_dead", "_load", "events")

    def __init__(
        self,
        load: Callable[[Block, list[Any]], None],
        finish: Callable[[], None],
        events: Callable[[], tuple[int, int]],
    ) -> None:
        self.events = events
        self._load = load
        self._finish = finish
        self._buffer = bytearray()
        self._count = 0
        self._has_preamble = False
        self._has_ended = False
        self._is_dead = False

    def feed(self, data: bytes) -> None:
        """
        Take the next bytes. Time is proportional to their number: hand over slices.

        Raises:
            RemoteProtocolError: This is not a snapshot, or a damaged one.
            UnknownSnapshot: It is of a newer version.
        """
        if self._is_dead:
            raise LocalProtocolError("the restore has failed or is finished: begin another")
        try:
            self._buffer += data
            self._take_blocks()
        except CoordError:
            self._is_dead = True
            raise
        except (ValueError, TypeError, KeyError, IndexError, AttributeError, struct.error) as exc:
            self._is_dead = True
            raise RemoteProtocolError(f"malformed snapshot: {exc!r}") from exc

    def finish(self) -> None:
        """
        Replace the state with the snapshot.

        Raises:
            RemoteProtocolError: The end is missing. The state is unchanged.
        """
        if self._is_dead:
            raise LocalProtocolError("the restore has failed or is finished: begin another")
        self._is_dead = True
        if not self._has_ended:
            raise RemoteProtocolError("the snapshot ends too early")
        self._finish()

    def _take_blocks(self) -> None:
        buffer = self._buffer
        offset = 0
        if not self._has_preamble:
            if len(buffer) < _PREAMBLE.size:
                return
            magic, version = _PREAMBLE.unpack_from(buffer)
            if magic != MAGIC:
                raise RemoteProtocolError("not a snapshot")
            if version != SNAPSHOT_VERSION:
                raise UnknownSnapshot(
                    f"the snapshot is of format {version}, this version reads {SNAPSHOT_VERSION}: "
                    "upgrade coordlib on this node",
                    version=version,
                )
            self._has_preamble = True
            offset = _PREAMBLE.size
        while len(buffer) - offset >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(buffer, offset)
            if length > BLOCK_BYTES_MAX:
                raise RemoteProtocolError(f"a block of {length} bytes in a snapshot")
            begin = offset + _LENGTH.size
            if len(buffer) - begin < length:
                break
            body = decode(bytes(memoryview(buffer)[begin : begin + length]))
            offset = begin + length
            self._take(Block(body[0]), body[1:])
        del buffer[:offset]
        if self._has_ended and buffer:
            raise RemoteProtocolError("bytes after the end of a snapshot")

    def _take(self, block: Block, fields: list[Any]) -> None:
        if self._has_ended:
            raise RemoteProtocolError("blocks after the end of a snapshot")
        if block is Block.END:
            if fields != [self._count]:
                raise RemoteProtocolError(f"snapshot of {fields} blocks has {self._count}")
            self._has_ended = True
        else:
            self._count += 1
            self._load(block, fields)
