"""
Byte layout of the log: segments, batches and records. Pure functions over bytes, without file access.

segments.py writes the log with these functions, recovery.py checks it after a restart, and pages.py reads its entries.

This is version 1 of the disk format. All integers are little-endian. docs/internals/formats-disk.md explains the kinds
of record. The columns below are the offset, the field and its size in bytes. A crc32 that is "started with" a value
uses that as its initial value. The disk id is the same in all files of one data directory.

::

    segment  = header (4096 bytes), then batches, then zeros to the end of the file
    header   = 0  magic            8   "coordlog"
               8  format version   4
              12  file size        4   the file never becomes smaller
              16  disk id         16
              32  segment number   8
              40  checksum         4   crc32 of bytes 0..40
              44  zeros         4052

    batch    = header (32 bytes), body; starts at a multiple of 8
               0  magic            4   C5 42 41 54
               4  body size        4   a multiple of 8
               8  sequence         8   +1 with every batch, also across segments
              16  previous         4   header checksum of the previous batch in this segment;
                                       in the first batch: crc32 of the segment's header (the seed)
              20  body checksum    4   crc32 of the body, started with `previous`
              24  header checksum  4   crc32 of bytes 0..24 of this header, started with the seed
              28  zeros            4

    record   = 0  kind             1   1 ENTRY, 2 HARD_STATE, 3 RESTORED, 4 LINK, 5 CHECKPOINT, 6 CLOSED
               1  entry kind       1   ENTRY only
               2  zeros            2
               4  group            4
               8  term             8
              16  index            8
              24  payload size     4
              28  payload
    body     = records, then 0 to 7 zeros and a byte 1

The last byte of a batch is never zero. Recovery does not read a hole at the end of a sparse file, and a tool that
copies the file may turn any block of zeros into a hole. Without that last byte, a batch could then appear incomplete.

A batch becomes durable as a whole, so its records need no checksums of their own. Each batch's checksums depend on the
previous batch and on the segment's seed, so stale bytes of an earlier batch or of another file do not pass as valid.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import NamedTuple
from zlib import crc32

from coordlib.errors import StorageCorrupt, invariant
from coordlib.storage.base import CORRUPT_REMEDY, FORMAT_VERSION, check_format

__all__ = [
    "BATCH_HEADER_SIZE",
    "CHECKPOINT",
    "CLOSED",
    "ENTRY",
    "HARD_STATE",
    "LINK",
    "RECORD",
    "RESTORED",
    "SEGMENT_HEADER_SIZE",
    "RecordBatch",
    "SegmentScan",
    "iterate_batches",
    "iterate_records",
    "parse_segment_name",
    "scan_segment",
    "seal_batch",
    "segment_header",
    "segment_name",
]

SEGMENT_HEADER_SIZE = 4096
BATCH_HEADER_SIZE = 32
BATCH_SIZE_MAX = 1 << 31

_SEGMENT_MAGIC = b"coordlog"
_SEGMENT_HEADER = struct.Struct("<8sII16sQ")
_BATCH_MAGIC = b"\xc5BAT"
_BATCH_HEADER = struct.Struct("<4sIQII")
_CHECKSUM = struct.Struct("<I")
# The zeros and the final byte 1 that make a body a multiple of 8 bytes, indexed by the size of its records modulo 8.
_PADDINGS = [bytes(7 - over) + b"\1" for over in range(8)]

RECORD = struct.Struct("<BBHIQQI")  # a record without its payload

# The kinds of records. Some of them use the fields `term` and `index` for other things.
ENTRY = 1  # an entry of a group's log; the payload is its data
HARD_STATE = 2  # a group's current term; the payload is the member's vote in that term, in UTF-8
RESTORED = 3  # the group's log restarts after the snapshot at this term and index
# The first record of a segment, which describes the previous segment. `term` is that segment's number, `index` is the
# offset at which its batches end, and the payload is the header checksum of its last batch.
LINK = 4
# One of these follows LINK for each group, with its state when the segment began. `term` is the current term, `index`
# is that of the last entry, and the payload is the term of that entry (8 bytes), followed by the vote.
CHECKPOINT = 5
CLOSED = 6  # written at an orderly shutdown; proves that the previous batch was durable


def segment_name(number: int) -> str:
    return f"{number:016x}.log"


def parse_segment_name(name: str) -> int | None:
    """Return the number in a name such as "000000000000002a.log", or None if `name` is not that of a segment."""
    if len(name) != 20 or not name.endswith(".log"):
        return None
    try:
        return int(name[:16], 16)
    except ValueError:
        return None


def segment_header(disk_id: bytes, number: int, size: int) -> bytes:
    """Return the first block of a segment file of `size` bytes. Its crc32 is the seed of the segment's checksums."""
    fields = _SEGMENT_HEADER.pack(_SEGMENT_MAGIC, FORMAT_VERSION, size, disk_id, number)
    return (fields + _CHECKSUM.pack(crc32(fields))).ljust(SEGMENT_HEADER_SIZE, b"\0")


def seal_batch(parts: list[bytes], sequence: int, previous: int, seed: int) -> tuple[bytes, int]:
    """
    Join the headers and payloads of records into one batch, ready to be written.

    Args:
        sequence, previous: The header fields of the same names (see the module docstring).
        seed: The crc32 of the header of the segment to which the batch will be written.

    Returns:
        The encoded batch and its header checksum. Pass that checksum as `previous` for the next batch.
    """
    body = b"".join(parts)
    body += _PADDINGS[len(body) & 7]
    if len(body) >= BATCH_SIZE_MAX - BATCH_HEADER_SIZE:
        invariant(False, "a batch of %d bytes is too large", len(body))
    header = _BATCH_HEADER.pack(_BATCH_MAGIC, len(body), sequence, previous, crc32(body, previous))
    checksum = crc32(header, seed)
    # Writing the checksum as 8 bytes also produces the 4 zeros that end the header.
    return header + checksum.to_bytes(8, "little") + body, checksum


class RecordBatch(NamedTuple):
    offset: int  # the offset of the batch's header in the segment
    end: int  # the offset just after its body
    sequence: int
    checksum: int  # the checksum of the batch's header


class SegmentScan(NamedTuple):
    """The valid batches of a segment, and the reason why the scan stopped."""

    batches: list[RecordBatch]
    end: int  # the offset at which the next batch would be written
    damage: str  # a description of what is wrong at `end`, or "" if only zeros follow
    is_proven: bool  # data follows the damaged batch, which proves that it was once durable


def check_segment_header(data: bytes, file_size: int, disk_id: bytes, number: int, path: str) -> bytes:
    """
    Verify the header block of a segment, and return it.

    Args:
        data: The start of the file. Zeros at its end may be left out.
        file_size: The current size of the file.
        disk_id, number: The values that the header must have.

    Raises:
        StartError: The segment was written by a newer version of coordlib.
        StorageCorrupt: The header is damaged or belongs to another disk or segment, or the file has been truncated.
    """
    header = data[:SEGMENT_HEADER_SIZE].ljust(SEGMENT_HEADER_SIZE, b"\0")
    magic, version, size, found_id, found_number = _SEGMENT_HEADER.unpack_from(header)
    (checksum,) = _CHECKSUM.unpack_from(header, _SEGMENT_HEADER.size)
    padding = header[_SEGMENT_HEADER.size + _CHECKSUM.size :]
    is_intact = magic == _SEGMENT_MAGIC and checksum == crc32(header[: _SEGMENT_HEADER.size])
    if is_intact:  # check the version before the padding, which a newer format may use
        check_format(path, version)
    if not is_intact or padding.strip(b"\0"):
        raise StorageCorrupt(f"{path}: its header is damaged; {CORRUPT_REMEDY}", path=path)
    if found_id != disk_id or found_number != number:
        raise StorageCorrupt(
            f"{path} is segment {found_number} of disk {found_id.hex()}, not {number} of {disk_id.hex()}: "
            f"files of different directories were mixed; {CORRUPT_REMEDY}",
            path=path,
        )
    if file_size < size:
        raise StorageCorrupt(
            f"{path} has {file_size} bytes, but had {size} when it was synced: the disk has lost its end, "
            f"and acknowledged writes with it; {CORRUPT_REMEDY}",
            path=path,
        )
    return header


def scan_segment(data: bytes, seed: int, sequence: int | None) -> SegmentScan:
    """
    Read the batches of a segment, stopping at the first one that is missing or damaged.

    A batch is written only after the previous one has been fsynced. Data after a damaged batch therefore proves that
    the batch was once durable, and that the disk damaged it. If no data follows, a crash may have interrupted the
    write. The caller decides what to do in each case.

    Args:
        seed: The crc32 of the segment's header.
        sequence: The expected sequence number of the first batch, or None to accept any.
    """
    batches: list[RecordBatch] = []
    position = SEGMENT_HEADER_SIZE
    size = len(data)
    previous = seed
    with memoryview(data) as view:
        while position + BATCH_HEADER_SIZE <= size:
            magic, body_size, found_sequence, found_previous, body_checksum = _BATCH_HEADER.unpack_from(data, position)
            fields_end = position + _BATCH_HEADER.size
            body_start = position + BATCH_HEADER_SIZE
            header_checksum = crc32(view[position:fields_end], seed)
            if magic != _BATCH_MAGIC or data[fields_end:body_start] != _CHECKSUM.pack(header_checksum) + b"\0\0\0\0":
                break
            if found_previous != previous or (sequence is not None and found_sequence != sequence):
                # The header is valid and belongs to this segment, but it is in the wrong place.
                return SegmentScan(batches, position, f"batch {found_sequence} is out of order", is_proven=True)
            end = body_start + body_size
            if end > size or crc32(view[body_start:end], previous) != body_checksum:
                is_proven = bool(data[end:].lstrip(b"\0"))
                return SegmentScan(batches, position, f"batch {found_sequence} is incomplete", is_proven)
            batches.append(RecordBatch(position, end, found_sequence, header_checksum))
            position = end
            previous = header_checksum
            sequence = found_sequence + 1
    # There is no valid header at `position`, which is normal if only zeros follow.
    if data.count(0, position) >= size - position:
        return SegmentScan(batches, position, damage="", is_proven=False)
    # The size of the damaged batch is unknown, so non-zero bytes may be its own. Only a later header is proof.
    is_proven = _has_batch_after(data, position, seed, sequence or 0)
    return SegmentScan(batches, position, "unreadable data", is_proven)


def _has_batch_after(data: bytes, position: int, seed: int, sequence: int) -> bool:
    """
    Return True if a valid batch header with a sequence number above `sequence` occurs after `position`.

    An entry's payload may contain a copy of a batch, for example if an application stores a log file as a value. That
    causes no false match, because the copied batch is older, and so has a lower sequence number.
    """
    while True:
        position = data.find(_BATCH_MAGIC, position + 1)
        if position < 0:
            return False
        fields_end = position + _BATCH_HEADER.size
        if position % 8 or fields_end + _CHECKSUM.size > len(data):
            continue  # a batch cannot start here
        fields = data[position:fields_end]
        _magic, _body_size, found_sequence, _previous, _body_checksum = _BATCH_HEADER.unpack(fields)
        (checksum,) = _CHECKSUM.unpack_from(data, fields_end)
        if checksum == crc32(fields, seed) and found_sequence > sequence:
            return True


def iterate_batches(data: bytes) -> Iterator[RecordBatch]:
    """Yield the adjacent batches in `data`, which were valid when they were written, up to the first damaged one."""
    position = 0
    while position + BATCH_HEADER_SIZE <= len(data):
        magic, body_size, sequence, previous, body_checksum = _BATCH_HEADER.unpack_from(data, position)
        (checksum,) = _CHECKSUM.unpack_from(data, position + _BATCH_HEADER.size)
        body_start = position + BATCH_HEADER_SIZE
        end = body_start + body_size
        if magic != _BATCH_MAGIC or end > len(data):
            return
        if crc32(memoryview(data)[body_start:end], previous) != body_checksum:
            return
        yield RecordBatch(position, end, sequence, checksum)
        position = end


def iterate_records(data: bytes, batch: RecordBatch) -> Iterator[tuple[int, int, int, int, int, bytes]]:
    """
    Yield (kind, entry kind, group, term, index, payload) for each record in a batch that has passed its checksums.

    The records are plain tuples, because a restart reads one for every entry in the log.

    Raises:
        StorageCorrupt: The records do not exactly fill the batch, which indicates a bug in the writer.
    """
    position = batch.offset + BATCH_HEADER_SIZE
    end = batch.end
    unpack = RECORD.unpack_from
    header_size = RECORD.size
    while end - position >= header_size:
        kind, entry_kind, _zeros, group, term, index, size = unpack(data, position)
        position += header_size
        if size > end - position or not kind:  # no record has the kind 0
            raise StorageCorrupt(f"batch {batch.sequence}: a record is longer than its batch")
        yield kind, entry_kind, group, term, index, data[position : position + size]
        position += size
    # Only the padding may follow the last record.
    if data[position:end].lstrip(b"\0") != b"\1":
        raise StorageCorrupt(f"batch {batch.sequence}: data after the last record")
