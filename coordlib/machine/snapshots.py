"""
The snapshot format: a stream of blocks that is written and read incrementally.

On disk, a snapshot consists of ``CLSN``, the format version (``>H``), and the blocks. Each block is a length (``>I``)
followed by a CBOR array of that size, whose first item is a `Block`. The bytes depend only on the content, so they are
identical on all members that have applied the same log. Their integrity is protected by the storage and wire layers.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from enum import Enum, IntEnum, auto
from typing import Any, TypeAlias

from coordlib.cbor import decode, encode_canonical
from coordlib.errors import CoordError, FatalError, LocalProtocolError, RemoteProtocolError
from coordlib.machine.history import HistoryView
from coordlib.machine.outcome_ledger import LedgerView
from coordlib.machine.table import TableView

__all__ = ["Block", "KindView", "SnapshotSink", "SnapshotSource", "UnknownSnapshot", "pack_block"]

MAGIC = b"CLSN"
SNAPSHOT_VERSION = 1
_PREAMBLE = struct.Struct(">4sH")
_LENGTH = struct.Struct(">I")

PREAMBLE = _PREAMBLE.pack(MAGIC, SNAPSHOT_VERSION)
BLOCK_BYTES_MAX = 64 * 1024 * 1024  # far larger than any record, but still safe to allocate
_BLOCKS_MAX = 64  # the most blocks that one call to `next` produces, however small they are

KindView: TypeAlias = tuple[bytes, Sequence[tuple[Any, TableView | LedgerView | HistoryView]]]
"""A frozen view of one kind: its encoded KIND block, and its named tables."""


class Block(IntEnum):
    """The type of a block. The comments list the fields that follow it."""

    HEADER = 0  # the state machine's `applied_index`, `elapsed_ms`, `date_offset_ms` and `limits`
    KIND = 1  # name, a dict of the kind's attributes; the tables that follow belong to this kind
    TABLE = 2  # name, a chunk of its content: [key, record, ...], or the records of a `LedgerView`
    END = 3  # number of blocks before it


class UnknownSnapshot(FatalError):
    """The snapshot was written by a newer version. Nothing was changed. Upgrade this member."""

    code = "unknown-snapshot"


def pack_block(block: Block, *fields: object) -> bytes:
    """Encode a snapshot block of the given type, prefixed with its length."""
    body = encode_canonical((block.value, *fields))
    return _LENGTH.pack(len(body)) + body


def pack_all(header: bytes, kinds: Sequence[KindView]) -> Iterator[bytes]:
    """Yield all blocks of a snapshot."""
    yield header
    count = 1
    for kind_block, tables in kinds:
        yield kind_block
        count += 1
        for table_name, view in tables:
            for records in view.chunks():
                yield pack_block(Block.TABLE, table_name, records)
                count += 1
    yield pack_block(Block.END, count)


class SnapshotSource:
    """
    A reader that serialises the state as it was when the snapshot began, while the live state continues to change.

    It retains data that the live state has since replaced, which can double the memory use, so close it promptly.
    """

    __slots__ = ("_blocks", "_buffer", "_close", "_is_closed")

    def __init__(self, blocks: Iterator[bytes], close: Callable[[], None]) -> None:
        self._blocks = blocks
        self._close = close
        self._buffer = bytearray(PREAMBLE)
        self._is_closed = False

    def next(self, size_bytes_max: int) -> bytes | None:
        """
        Return up to `size_bytes_max` (> 0) more bytes of the snapshot, or None at the end.

        Producing a quarter of a megabyte takes a few milliseconds at most.

        Raises:
            LocalProtocolError: The source has been closed.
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
        """Release everything that was retained for this snapshot. It is safe to call this more than once."""
        if not self._is_closed:
            self._is_closed = True
            self._buffer = bytearray()
            self._blocks = iter(())
            self._close()


class _SinkState(Enum):
    AWAITING_PREAMBLE = auto()
    AWAITING_BLOCKS = auto()
    COMPLETE = auto()  # the END block has arrived
    CLOSED = auto()  # an error has occurred, or `finish` has been called


class SnapshotSink:
    """
    A receiver that accepts a snapshot in pieces, and replaces the state only once the snapshot is complete and valid.

    If an error occurs or `finish` is never called, the state is unchanged. A sink cannot be reused after an error.

    Args:
        load: Called with each block's type and fields.
        finish: Called to replace the state.
        events: Returns the positions of the oldest and the next stream event in the state loaded so far. The member
            must have the events in that range before it calls `finish`.
    """

    __slots__ = ("_buffer", "_count", "_finish", "_load", "_state", "events")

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
        self._count = 0  # of the blocks that have been loaded
        self._state = _SinkState.AWAITING_PREAMBLE

    def feed(self, data: bytes) -> None:
        """
        Process the next piece of the snapshot. The time taken is proportional to its size, so keep the pieces small.

        Raises:
            RemoteProtocolError: The data is not a snapshot, or is damaged.
            UnknownSnapshot: The snapshot was written by a newer version.
        """
        if self._state is _SinkState.CLOSED:
            raise LocalProtocolError("the restore has failed or is finished: begin another")
        try:
            self._buffer += data
            self._take_blocks()
        except CoordError:
            self._state = _SinkState.CLOSED
            raise
        except (ValueError, TypeError, KeyError, IndexError, AttributeError, struct.error) as exc:
            self._state = _SinkState.CLOSED
            raise RemoteProtocolError(f"malformed snapshot: {exc!r}") from exc

    def finish(self) -> None:
        """
        Replace the state with the snapshot.

        Raises:
            RemoteProtocolError: The snapshot is incomplete. The state is unchanged.
        """
        if self._state is _SinkState.CLOSED:
            raise LocalProtocolError("the restore has failed or is finished: begin another")
        is_complete = self._state is _SinkState.COMPLETE
        self._state = _SinkState.CLOSED
        if not is_complete:
            raise RemoteProtocolError("the snapshot ends too early")
        self._finish()

    def _take_blocks(self) -> None:
        """Load the complete blocks in the buffer, and remove them from it."""
        buffer = self._buffer
        offset = 0
        if self._state is _SinkState.AWAITING_PREAMBLE:
            if len(buffer) < _PREAMBLE.size:
                return
            _check_preamble(buffer)
            self._state = _SinkState.AWAITING_BLOCKS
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
        if self._state is _SinkState.COMPLETE and buffer:
            raise RemoteProtocolError("bytes after the end of a snapshot")

    def _take(self, block: Block, fields: list[Any]) -> None:
        """Load one decoded block or, if it is the END block, check that no block is missing."""
        if self._state is _SinkState.COMPLETE:
            raise RemoteProtocolError("blocks after the end of a snapshot")
        if block is Block.END:
            if fields != [self._count]:
                raise RemoteProtocolError(f"snapshot of {fields} blocks has {self._count}")
            self._state = _SinkState.COMPLETE
        else:
            self._count += 1
            self._load(block, fields)


def _check_preamble(buffer: bytearray) -> None:
    magic, version = _PREAMBLE.unpack_from(buffer)
    if magic != MAGIC:
        raise RemoteProtocolError("not a snapshot")
    if version != SNAPSHOT_VERSION:
        raise UnknownSnapshot(
            f"the snapshot is of format {version}, this version reads {SNAPSHOT_VERSION}: "
            "upgrade coordlib on this node",
            version=version,
        )
