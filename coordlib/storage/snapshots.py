"""
The writer and the reader of snapshot files.

To this module, the state in a snapshot is an opaque *payload*. The payload is split into *blocks* with a checksum each,
so that any part of it can be read and verified without the rest. The *meta* is the snapshot's index and term, and the
group's members.

`SegmentStorage` creates the writers and readers. It opens the files, renames a finished one from its temporary name,
and decides which snapshot is the newest and when to remove one.

The file format is (offset, field, size in bytes; "started with" gives the initial value of a crc32)::

    snapshot = header, blocks, footer
    header   = 0  magic         8   "coordsnp"
               8  version       4
              12  meta size     4
              16  group         4
              20  disk id      16
              36  checksum      4   crc32 of bytes 0..36 and the meta
              40  meta              CBOR [index, term, [voters, learners, outgoing]]
                                    outgoing = the old voters, while the membership is changing
    block    = checksum (4), payload (65536; the last one 1 to 65536)
               checksum = crc32 of the payload, started with header checksum + block number
    footer   = 0  magic         8   "coordend"
               8  payload size  8
              16  checksum      4   crc32 of bytes 0..16, started with the header's checksum

A file gets its final name only when it is complete and fsynced. So a file with that name and without a valid
footer is damaged. Members send each other only the payload, and each writes its own file around it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import NoReturn
from zlib import crc32

from coordlib import cbor
from coordlib.errors import StorageCorrupt, StorageFailed
from coordlib.raft.messages import Configuration, SnapshotMeta
from coordlib.storage.base import CORRUPT_REMEDY, FORMAT_VERSION, check_format
from coordlib.storage.files import File

__all__ = ["SnapshotFileReader", "SnapshotFileWriter", "parse_snapshot_name", "snapshot_name"]

BLOCK_SIZE = 65536
SYNC_SIZE = 1 << 20
"""
The number of bytes written between fdatasync calls.

Each of those calls takes about 0.5 ms. A single one in `finish` would stall the member for much longer.
"""

_STORED_BLOCK_SIZE = BLOCK_SIZE + 4  # the size of a full block in the file, with its checksum
_MAGIC = b"coordsnp"
_FOOTER_MAGIC = b"coordend"
_HEADER = struct.Struct("<8sIII16s")
_FOOTER = struct.Struct("<8sQ")
_CHECKSUM = struct.Struct("<I")
_META_OFFSET = _HEADER.size + _CHECKSUM.size
_FOOTER_SIZE = _FOOTER.size + _CHECKSUM.size
_META_SIZE_MAX = 1 << 24  # bounds the read of the meta, whose size is used before the checksum can be verified


def snapshot_name(group: int, index: int) -> str:
    return f"{group:08x}-{index:016x}.snap"


def parse_snapshot_name(name: str) -> tuple[int, int] | None:
    """Parse a snapshot's file name into (group, index). Return None if `name` is not the name of a snapshot."""
    # The name has 8 hex digits for the group, a hyphen, and 16 for the index.
    if len(name) != 30 or name[8] != "-" or not name.endswith(".snap"):
        return None
    try:
        return int(name[:8], 16), int(name[9:25], 16)
    except ValueError:
        return None


def _block_seed(header_checksum: int, number: int) -> int:
    """Return the initial value for a block's checksum. It differs for each block, so a misplaced block is detected."""
    return (header_checksum + number) & 0xFFFFFFFF


class SnapshotFileWriter:
    """
    An implementation of `SnapshotWriter` that writes checksummed blocks to a file.

    Args:
        check: A function that raises if the storage has failed or been closed.
        on_finish: Called to rename the file once its content is durable.
        on_abort: Called to remove the file.
        on_error: Called with every OSError. It records the failure and raises.
    """

    __slots__ = (
        "_block_count",
        "_buffer",
        "_check",
        "_file",
        "_header_checksum",
        "_on_abort",
        "_on_error",
        "_on_finish",
        "_payload_size",
        "_position",
        "_synced",
    )

    def __init__(
        self,
        file: File,
        group: int,
        meta: SnapshotMeta,
        disk_id: bytes,
        *,
        check: Callable[[], None],
        on_finish: Callable[[], None],
        on_abort: Callable[[], None],
        on_error: Callable[[OSError], NoReturn],
    ) -> None:
        self._file: File | None = file  # None once the snapshot is finished or aborted
        self._check = check
        self._on_finish = on_finish
        self._on_abort = on_abort
        self._on_error = on_error
        encoded_meta = cbor.encode([meta.index, meta.term, [list(names) for names in meta.configuration]])
        fields = _HEADER.pack(_MAGIC, FORMAT_VERSION, len(encoded_meta), group, disk_id)
        self._header_checksum = crc32(encoded_meta, crc32(fields))  # all other checksums start from this
        self._buffer = bytearray()  # payload that does not fill a block yet
        self._block_count = 0  # the blocks so far, and thus the number of the next one
        self._payload_size = 0  # the bytes passed to `write` so far
        self._position = 0  # the offset of the next write
        self._synced = 0  # the offset up to which the file has been synced
        self._append(fields + _CHECKSUM.pack(self._header_checksum) + encoded_meta)

    def _append(self, data: bytes | bytearray) -> None:
        """Write `data` at the end of the file, and sync if `SYNC_SIZE` bytes have been written since the last sync."""
        file = self._file
        assert file is not None
        try:
            file.pwrite(data, self._position)
            self._position += len(data)
            if self._position - self._synced >= SYNC_SIZE:
                file.datasync()
                self._synced = self._position
        except OSError as exc:
            self._on_error(exc)

    def write(self, data: bytes) -> None:
        """Add `data` to the payload. Bytes that do not fill a block stay in the buffer."""
        self._check()
        if self._file is None:
            raise ValueError("this snapshot was finished or aborted")
        buffer = self._buffer
        buffer += data
        self._payload_size += len(data)
        if len(buffer) < BLOCK_SIZE:
            return
        whole_blocks_size = len(buffer) - len(buffer) % BLOCK_SIZE
        # Write several blocks with one system call, but at most SYNC_SIZE at once.
        for start in range(0, whole_blocks_size, SYNC_SIZE):
            parts: list[bytes | memoryview] = []
            with memoryview(buffer) as view:
                for offset in range(start, min(start + SYNC_SIZE, whole_blocks_size), BLOCK_SIZE):
                    block = bytes(view[offset : offset + BLOCK_SIZE])
                    parts += (self._next_checksum(block), block)
            self._append(b"".join(parts))
        del buffer[:whole_blocks_size]

    def _next_checksum(self, block: bytes | bytearray) -> bytes:
        """Return the packed checksum of `block` as the next block of the file, and count that block."""
        checksum = _CHECKSUM.pack(crc32(block, _block_seed(self._header_checksum, self._block_count)))
        self._block_count += 1
        return checksum

    def finish(self) -> None:
        """Write the rest of the payload and the footer, wait until they are durable, and have the file renamed."""
        self._check()
        file = self._file
        if file is None:
            raise ValueError("this snapshot was finished or aborted")
        tail = b""  # the last, shorter block, if there is one
        if self._buffer:
            tail = self._next_checksum(self._buffer) + bytes(self._buffer)
            self._buffer.clear()
        fields = _FOOTER.pack(_FOOTER_MAGIC, self._payload_size)
        self._append(tail + fields + _CHECKSUM.pack(crc32(fields, self._header_checksum)))
        try:
            file.datasync()
            file.close()
        except OSError as exc:
            self._on_error(exc)
        self._file = None
        self._on_finish()

    def abort(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            self._buffer.clear()
            try:
                file.close()
            except OSError:
                pass  # the file is removed anyway
            self._on_abort()


class SnapshotFileReader:
    """
    An implementation of `SnapshotReader` that reads a snapshot file.

    The constructor verifies the header and the footer, and `read` verifies each block that it returns. `close`
    closes `file`, and then calls `on_close`.
    """

    __slots__ = ("_blocks_offset", "_file", "_header_checksum", "_on_close", "_path", "group", "meta", "size")

    def __init__(self, file: File, path: str, disk_id: bytes, on_close: Callable[[], None] | None = None) -> None:
        self._file = file
        self._path = path
        self._on_close = on_close
        header = file.pread(_META_OFFSET, 0)
        if len(header) < _META_OFFSET:
            raise self._damaged("its header is cut off")
        magic, version, meta_size, group, found_disk_id = _HEADER.unpack_from(header)
        (checksum,) = _CHECKSUM.unpack_from(header, _HEADER.size)
        encoded_meta = file.pread(min(meta_size, _META_SIZE_MAX), _META_OFFSET)
        self._header_checksum = crc32(encoded_meta, crc32(header[: _HEADER.size]))
        if magic != _MAGIC or checksum != self._header_checksum:
            raise self._damaged("its header fails its checksum")
        check_format(path, version)
        if found_disk_id != disk_id:
            raise self._damaged(f"it was written on another disk ({found_disk_id.hex()})")
        try:
            index, term, (voters, learners, outgoing) = cbor.decode(encoded_meta)
            configuration = Configuration(tuple(voters), tuple(learners), tuple(outgoing))
        except (cbor.CBORError, ValueError, TypeError) as exc:
            raise self._damaged("its meta data is invalid") from exc
        self.group: int = group
        self.meta = SnapshotMeta(index, term, configuration)
        self._blocks_offset = _META_OFFSET + meta_size
        self.size = self._read_payload_size()

    def _read_payload_size(self) -> int:
        """Read the size of the payload from the footer, and check that it matches the size of the file."""
        footer_offset = self._file.size() - _FOOTER_SIZE
        blocks_size = footer_offset - self._blocks_offset
        footer = self._file.pread(_FOOTER_SIZE, footer_offset) if blocks_size >= 0 else b""
        if len(footer) < _FOOTER_SIZE:
            raise self._damaged("its end is missing")
        magic, size = _FOOTER.unpack_from(footer)
        (checksum,) = _CHECKSUM.unpack_from(footer, _FOOTER.size)
        is_intact = magic == _FOOTER_MAGIC and checksum == crc32(footer[: _FOOTER.size], self._header_checksum)
        block_count = (size + BLOCK_SIZE - 1) // BLOCK_SIZE
        if not is_intact or size + _CHECKSUM.size * block_count != blocks_size:
            raise self._damaged("its end is missing")
        return int(size)

    def _damaged(self, problem: str) -> StorageCorrupt:
        return StorageCorrupt(f"{self._path}: {problem}; {CORRUPT_REMEDY}", path=self._path)

    def read(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes of the payload, starting at `offset`."""
        end = min(offset + size, self.size)
        if offset < 0 or offset >= end:
            return b""
        # Only whole blocks can be verified, so read every block that the range touches, and cut the result out of them.
        first_block = offset // BLOCK_SIZE
        last_block = (end - 1) // BLOCK_SIZE
        blocks = self._read_blocks(first_block, last_block)
        payload = blocks[0] if len(blocks) == 1 else b"".join(blocks)
        payload_offset = first_block * BLOCK_SIZE
        return bytes(payload[offset - payload_offset : end - payload_offset])

    def _read_blocks(self, first: int, last: int) -> list[memoryview]:
        """Read the blocks numbered `first` to `last` inclusive, verify their checksums, and return their payloads."""
        count = last - first + 1
        payload_size = min(count * BLOCK_SIZE, self.size - first * BLOCK_SIZE)  # the file's last block may be short
        file_offset = self._blocks_offset + first * _STORED_BLOCK_SIZE
        try:
            data = self._file.pread(payload_size + count * _CHECKSUM.size, file_offset)
        except OSError as exc:
            raise StorageFailed(f"{self._path} cannot be read: {exc}", path=self._path) from exc
        blocks = []
        with memoryview(data) as view:
            for number in range(first, last + 1):
                checksum_start = (number - first) * _STORED_BLOCK_SIZE
                payload_start = checksum_start + _CHECKSUM.size
                block = view[payload_start : checksum_start + _STORED_BLOCK_SIZE]
                checksum = _CHECKSUM.pack(crc32(block, _block_seed(self._header_checksum, number)))
                if not block or data[checksum_start:payload_start] != checksum:
                    raise self._damaged(f"block {number} fails its checksum")
                blocks.append(block)
        return blocks

    def close(self) -> None:
        try:
            self._file.close()
        except OSError:
            pass  # nothing was written
        if self._on_close is not None:
            self._on_close()
            self._on_close = None
