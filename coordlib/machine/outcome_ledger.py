"""
Compact storage for the outcomes of finished transactions, which `transactions` keeps in order to answer late questions.

A transaction is finished when it has been decided, and no database or service still has to carry out the decision. A
cluster remembers millions of these, so a *ledger* packs each into a record of 24 bytes, and keeps the records sorted by
gtid. A gtid begins with the time of its creation, so records arrive nearly in order, and the oldest are removed from
the front. A record is big-endian:

=======  ==========================================================
size     field
=======  ==========================================================
16 B     gtid
6 B      log index of the command that decided
13 bits  1 + index of the condition that failed, or 0 if none did
3 bits   code for the outcome, which `transactions` defines
=======  ==========================================================

Records are stored in *blocks*, which are immutable bytes and are replaced rather than modified. A snapshot can
therefore keep a *view* of the old blocks while the ledger continues to change. The division of records into blocks
depends on the order of past operations, so it may differ between members and is not stored in snapshots.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from coordlib.errors import invariant

__all__ = ["RECORD_BYTES", "Ledger", "LedgerView", "Line"]

RECORD_BYTES = 24
_GTID_BYTES = 16
_RECORDS_MAX = 512  # per block, because an insertion copies a whole block
_BLOCK_BYTES_MAX = _RECORDS_MAX * RECORD_BYTES
_CHUNK_BYTES = 1024 * RECORD_BYTES  # the size of the chunks that a view yields

_RECORD = struct.Struct(">16sQ")  # the gtid, and a word that holds the other three fields
_REVISION_SHIFT = 16
_FAILED_SHIFT = 3
_FAILED_MASK = (1 << 13) - 1
_CODE_MASK = (1 << 3) - 1


class Line(NamedTuple):
    """One line of the ledger: a decoded record, without its gtid."""

    code: int  # 0 to 7; `transactions` defines the meanings
    revision: int  # the log index of the command that decided
    failed: int  # the index of the condition that failed, or -1 if none did


class Ledger:
    """A compact sorted mapping from gtids to outcomes. Insertion takes microseconds, and is fastest at the end."""

    __slots__ = ("_blocks", "_count", "_firsts")

    def __init__(self) -> None:
        # No block is empty, and of any two neighbouring blocks at least one is full. The first block is an exception,
        # because `remove_first` shrinks it.
        self._blocks: list[bytes] = []
        self._firsts: list[bytes] = []  # the first gtid of each block
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def get(self, gtid: bytes) -> Line | None:
        """Return the outcome of a transaction, or None if it is not in the ledger."""
        number = bisect_right(self._firsts, gtid) - 1  # the last block that begins at or before `gtid`
        if number < 0:
            return None
        block = self._blocks[number]
        offset = _offset_of(block, gtid)
        if block[offset : offset + _GTID_BYTES] != gtid:
            return None
        _, word = _RECORD.unpack_from(block, offset)
        code = word & _CODE_MASK
        revision = word >> _REVISION_SHIFT
        failed = ((word >> _FAILED_SHIFT) & _FAILED_MASK) - 1
        return Line(code, revision, failed)

    def insert(self, gtid: bytes, line: Line) -> None:
        """Record the outcome of a transaction that is not yet in the ledger."""
        word = (line.revision << _REVISION_SHIFT) | ((line.failed + 1) << _FAILED_SHIFT) | line.code
        record = _RECORD.pack(gtid, word)
        self._count += 1
        number = max(0, bisect_right(self._firsts, gtid) - 1)  # a gtid that precedes all others goes into block 0
        self._insert(number, record)

    def _insert(self, number: int, record: bytes) -> None:
        """Insert `record` into the block with this number, which may be a new block at the end."""
        blocks = self._blocks
        firsts = self._firsts
        gtid = record[:_GTID_BYTES]
        if number == len(blocks):
            blocks.append(record)
            firsts.append(gtid)
            return
        block = blocks[number]
        offset = _offset_of(block, gtid)
        invariant(block[offset : offset + _GTID_BYTES] != gtid, "transaction %r is in the ledger already", gtid)
        block = block[:offset] + record + block[offset:]
        if len(block) > _BLOCK_BYTES_MAX:
            # The block is too large, so move its last record to the next block, or to a new block if the next is full.
            # Splitting the block in half would leave most blocks half empty, because records arrive nearly in order.
            last = block[-RECORD_BYTES:]
            block = block[:-RECORD_BYTES]
            if number + 1 < len(blocks) and len(blocks[number + 1]) == _BLOCK_BYTES_MAX:
                blocks.insert(number + 1, last)
                firsts.insert(number + 1, last[:_GTID_BYTES])
            else:
                self._insert(number + 1, last)
        blocks[number] = block
        firsts[number] = block[:_GTID_BYTES]

    def first(self) -> bytes | None:
        """Return the smallest gtid, or None if the ledger is empty."""
        return self._firsts[0] if self._firsts else None

    def remove_first(self) -> None:
        """Remove the record with the smallest gtid."""
        self._count -= 1
        block = self._blocks[0][RECORD_BYTES:]
        if block:
            self._blocks[0] = block
            self._firsts[0] = block[:_GTID_BYTES]
        else:
            del self._blocks[0], self._firsts[0]

    def after(self, gtid: bytes | None, limit: int) -> list[bytes]:
        """Return up to `limit` gtids greater than `gtid` in ascending order, or from the start if `gtid` is None."""
        gtids: list[bytes] = []
        start = 0
        if gtid is not None:
            start = max(0, bisect_right(self._firsts, gtid) - 1)
        # Copy only part of the list of blocks. The block at `start` may have no gtid to return. Of the blocks after it,
        # at least every other one is full, so `limit // 2 + 1` of them hold at least `limit` records.
        stop = start + limit // 2 + 2
        for block in self._blocks[start:stop]:
            for offset in range(0, len(block), RECORD_BYTES):
                candidate = block[offset : offset + _GTID_BYTES]
                if gtid is None or candidate > gtid:
                    gtids.append(candidate)
                    if len(gtids) == limit:
                        return gtids
        return gtids

    def view(self) -> LedgerView:
        """Return a frozen view of the ledger's current content."""
        return LedgerView(list(self._blocks))

    def load(self, data: bytes) -> None:
        """
        Append a chunk of records produced by `LedgerView.chunks`.

        Raises:
            ValueError: The records are malformed, or do not sort after the existing ones.
        """
        if len(data) % RECORD_BYTES:
            raise ValueError(f"{len(data)} bytes are no records of a ledger")
        previous = b""
        if self._blocks:
            last_record = self._blocks[-1][-RECORD_BYTES:]
            previous = last_record[:_GTID_BYTES]
        for offset in range(0, len(data), RECORD_BYTES):
            gtid = data[offset : offset + _GTID_BYTES]
            if gtid <= previous:
                raise ValueError("records of a ledger are out of order")
            previous = gtid
        for offset in range(0, len(data), _BLOCK_BYTES_MAX):
            block = data[offset : offset + _BLOCK_BYTES_MAX]
            self._blocks.append(block)
            self._firsts.append(block[:_GTID_BYTES])
        self._count += len(data) // RECORD_BYTES

    def check_invariants(self) -> list[bytes]:
        """Verify the ledger's internal consistency, and return all of its gtids. Used by tests."""
        invariant(all(0 < len(block) <= _BLOCK_BYTES_MAX for block in self._blocks), "a block of a wrong size")
        invariant([block[:_GTID_BYTES] for block in self._blocks] == self._firsts, "the firsts are not the blocks'")
        data = b"".join(self._blocks)
        gtids = [data[offset : offset + _GTID_BYTES] for offset in range(0, len(data), RECORD_BYTES)]
        invariant(len(gtids) == self._count, "%d records are counted as %d", len(gtids), self._count)
        invariant(all(a < b for a, b in pairwise(gtids)), "a ledger is out of order")
        return gtids


class LedgerView:
    """A frozen view of a ledger, as returned by `Ledger.view`."""

    __slots__ = ("_blocks",)

    def __init__(self, blocks: Sequence[bytes]) -> None:
        self._blocks = blocks

    def chunks(self) -> Iterator[bytes]:
        """Yield all records in fixed-size chunks, so the output is independent of how they are split into blocks."""
        waiting = bytearray()
        for block in self._blocks:
            waiting += block
            while len(waiting) >= _CHUNK_BYTES:
                yield bytes(waiting[:_CHUNK_BYTES])
                del waiting[:_CHUNK_BYTES]
        if waiting:
            yield bytes(waiting)

    def close(self) -> None:
        """Release the blocks."""
        self._blocks = ()


def _offset_of(block: bytes, gtid: bytes) -> int:
    """Return the byte offset in `block` at which the record for `gtid` is stored, or would be inserted."""
    low = 0
    high = len(block) // RECORD_BYTES
    while low < high:
        middle = (low + high) // 2
        if block[middle * RECORD_BYTES : middle * RECORD_BYTES + _GTID_BYTES] < gtid:
            low = middle + 1
        else:
            high = middle
    return low * RECORD_BYTES
