"""
Recovery: read the segments of a directory and rebuild each group's log.

This module never modifies a file. It returns the repairs that are needed, and the storage carries them out.

Four rules distinguish a crash from a faulty disk:

1. A batch is written only after the previous one has been fsynced. Anything after a damaged batch (a later batch, a
   later segment, a non-zero byte) proves that the batch was once durable, so recovery raises StorageCorrupt.
2. A damaged batch with nothing after it is truncated. It was either never acknowledged or the last one to be
   acknowledged, and the disk alone cannot show which. This is why the members remember each other's acknowledgements.
   An orderly shutdown writes one extra batch, which removes the ambiguity.
3. Every segment begins with a checkpoint of all groups. The checkpoint shows what the earlier segments held even after
   they are gone, so any missing part of the log is detected.
4. A segment gets its final name only once its file has reached its full size on disk, and the next segment is created
   before the first batch is written to it. A file that is too short, or a last segment that contains batches, therefore
   means that data was lost.
"""

from __future__ import annotations

import struct
from typing import NamedTuple
from zlib import crc32

from coordlib.errors import StorageCorrupt
from coordlib.raft.messages import Entry, HardState, SnapshotMeta
from coordlib.storage.base import CORRUPT_REMEDY
from coordlib.storage.files import FileSystem
from coordlib.storage.records import (
    CHECKPOINT,
    CLOSED,
    ENTRY,
    HARD_STATE,
    LINK,
    RESTORED,
    SEGMENT_HEADER_SIZE,
    RecordBatch,
    check_segment_header,
    iterate_records,
    scan_segment,
)

__all__ = [
    "LAST_TERM",
    "LINK_CHECKSUM",
    "GroupLog",
    "RecoveredSegment",
    "Replay",
    "parse_segment_name",
    "replay",
    "segment_name",
]

LAST_TERM = struct.Struct("<Q")
LINK_CHECKSUM = struct.Struct("<I")
_NO_STATE = HardState(0, "")
_UNKNOWN_TERM = -1


def segment_name(number: int) -> str:
    return f"{number:016x}.log"


def parse_segment_name(name: str) -> int | None:
    if len(name) != 20 or not name.endswith(".log"):
        return None
    try:
        return int(name[:16], 16)
    except ValueError:
        return None


class GroupLog:
    """One Raft group's log, as it is rebuilt during recovery. Invariant: entries[0].index == base_index + 1."""

    __slots__ = ("base_index", "base_term", "entries", "hard_state")

    def __init__(self, base_index: int = 0, base_term: int = 0, hard_state: HardState = _NO_STATE) -> None:
        self.base_index = base_index  # last index before the entries that the segments still hold
        self.base_term = base_term  # the term at base_index, or `_UNKNOWN_TERM`
        self.hard_state = hard_state
        self.entries: list[Entry] = []

    @property
    def last_index(self) -> int:
        return self.base_index + len(self.entries)

    @property
    def last_term(self) -> int:
        return self.entries[-1].term if self.entries else self.base_term

    def append(self, entry: Entry) -> None:
        position = entry.index - self.base_index - 1
        count = len(self.entries)
        if position == count:
            self.entries.append(entry)
        elif 0 <= position < count:
            del self.entries[position:]
            self.entries.append(entry)
        elif position < 0 < entry.index:
            # It replaces entries whose segments were removed.
            self.entries = [entry]
            self.base_index = entry.index - 1
            self.base_term = _UNKNOWN_TERM
        else:
            raise StorageCorrupt(f"entry {entry.index} follows entry {self.last_index}; {CORRUPT_REMEDY}")

    def restart(self, index: int, term: int) -> None:
        self.entries.clear()
        self.base_index = index
        self.base_term = term

    def adopt_snapshot(self, group: int, snapshot: SnapshotMeta | None) -> bool:
        """
        Drop the entries that the newest durable snapshot covers.

        Returns:
            True if the log does not match the snapshot, in which case the storage must restart the log after the
            snapshot.

        Raises:
            StorageCorrupt: Entries after the snapshot are missing.
        """
        index, term = (snapshot.index, snapshot.term) if snapshot is not None else (0, 0)
        if self.base_index > index:
            raise StorageCorrupt(
                f"group {group}: the log has lost its entries {index + 1} to {self.base_index}, and no snapshot "
                f"covers them; {CORRUPT_REMEDY}",
                group=group,
                index=index + 1,
            )
        position = index - self.base_index  # the list index of the first entry after the snapshot
        if position > len(self.entries):
            own_term = None
        elif position == 0:
            own_term = self.base_term
        else:
            own_term = self.entries[position - 1].term
        if own_term not in (term, _UNKNOWN_TERM):
            # The snapshot was received and made durable, but the node crashed before `Persist.restored` was written.
            # A leader's snapshot holds committed entries, so any of ours that contradict it were never committed.
            # Raft §7
            self.restart(index, term)
            return True
        del self.entries[:position]
        return False


class RecoveredSegment(NamedTuple):
    """A segment that has been read during recovery, or that has been filled since."""

    number: int
    end: int  # the offset that follows its last valid batch
    checksum: int  # `previous` of the next batch
    highest: dict[int, int]  # group -> highest index of its entries in this segment


class Replay(NamedTuple):
    """The result of reading all segments: their content, and the repairs needed before anything new is acknowledged."""

    groups: dict[int, GroupLog]
    # These are consecutive. Writing continues in the second-to-last segment, and the last one is empty.
    segments: list[RecoveredSegment]
    sequence: int  # the sequence number of the next batch
    # The active segment's last batch, padded with zeros over whatever follows; must be rewritten and fsynced.
    tail: bytes
    tail_offset: int
    obsolete: list[str]  # names of files to remove
    notes: list[str]


def replay(fs: FileSystem, directory: str, names: list[str], disk_id: bytes) -> Replay:
    """
    Read all segments in `directory`, and rebuild the log of each group.

    Raises:
        StartError: A segment was written by a newer version of coordlib.
        StorageCorrupt: Acknowledged data is damaged or missing, according to the rules in the module docstring.
        OSError: A file could not be read.
    """
    numbers, obsolete = _find_segments(names)
    if len(numbers) < 2:
        raise StorageCorrupt(f"{directory} lacks files of its log; {CORRUPT_REMEDY}", path=directory)

    groups: dict[int, GroupLog] = {}
    segments: list[RecoveredSegment] = []
    notes: list[str] = []
    sequence: int | None = None
    tail = b""
    tail_offset = SEGMENT_HEADER_SIZE
    for number in numbers:
        is_active = number == numbers[-2]  # the segment in which writing continues
        path = f"{directory}/{segment_name(number)}"
        data, seed = _read_segment(fs, path, disk_id, number)
        scan = scan_segment(data, seed, sequence)
        if scan.damage:
            if scan.is_proven or not is_active:
                raise StorageCorrupt(
                    f"{path}: {scan.damage} at byte {scan.end}, although this data had been acknowledged: "
                    f"the disk returns other bytes than were written; {CORRUPT_REMEDY}",
                    path=path,
                    offset=scan.end,
                )
            torn_size = len(data[scan.end :].rstrip(b"\0"))
            notes.append(
                f"segment {number}: cut a torn tail of {torn_size} bytes at byte {scan.end} ({scan.damage}); "
                "it was never acknowledged, unless the disk has damaged the last write"
            )
        if number == numbers[-1]:
            if scan.batches:
                raise StorageCorrupt(
                    f"{directory} has lost the newest file of its log, {segment_name(number + 1)}; {CORRUPT_REMEDY}",
                    path=directory,
                )
        elif not scan.batches and not is_active:
            raise StorageCorrupt(f"{path}: empty, but later segments have data; {CORRUPT_REMEDY}", path=path)
        elif not scan.batches and not segments and number != 1:
            raise StorageCorrupt(f"{path}: the segments before it are missing; {CORRUPT_REMEDY}", path=path)

        previous = segments[-1] if segments else None
        highest: dict[int, int] = {}
        checksum = seed
        for batch in scan.batches:
            try:
                _apply(data, batch, groups, highest, previous)
            except (StorageCorrupt, UnicodeDecodeError, struct.error) as exc:
                message = f"{path}: batch {batch.sequence} at byte {batch.offset}: {exc}"
                raise StorageCorrupt(message, path=path) from exc
            checksum = batch.checksum
            sequence = batch.sequence + 1
        segments.append(RecoveredSegment(number, scan.end, checksum, highest))
        if is_active:
            if scan.batches:
                tail_offset = scan.batches[-1].offset
            # Do this even without damage: an earlier start may have zeroed a torn write, but failed to fsync the zeros.
            tail = data[tail_offset : scan.end].ljust(len(data) - tail_offset, b"\0")
    return Replay(groups, segments, sequence or 1, tail, tail_offset, obsolete, notes)


def _find_segments(names: list[str]) -> tuple[list[int], list[str]]:
    """
    Return the numbers of the segments that form the log, in order, and the names of any obsolete segments.

    Old segments are removed without a sync of the directory, so a crash can bring any of them back. Only the
    consecutive ones at the end count. If a needed one is missing, the next one's checkpoint shows it.
    """
    numbers = sorted(number for number in map(parse_segment_name, names) if number is not None)
    start = max(len(numbers) - 1, 0)
    while start > 0 and numbers[start - 1] == numbers[start] - 1:
        start -= 1
    obsolete = [segment_name(number) for number in numbers[:start]]
    return numbers[start:], obsolete


def _read_segment(fs: FileSystem, path: str, disk_id: bytes, number: int) -> tuple[bytes, int]:
    """Read a segment and verify its header. Return its content and the seed of its checksums."""
    file = fs.open(path)
    try:
        data = file.pread(file.data_size(), 0)
        header = check_segment_header(data, file.size(), disk_id, number, path)
    finally:
        file.close()
    return data, crc32(header)


def _apply(
    data: bytes,
    batch: RecordBatch,
    groups: dict[int, GroupLog],
    highest: dict[int, int],
    previous: RecoveredSegment | None,
) -> None:
    """
    Apply the records of a batch to the groups' logs, and update the segment's `highest` indexes.

    Args:
        previous: The segment before the one that has this batch, or None if that is the oldest that is left.
    """
    is_first_batch = batch.offset == SEGMENT_HEADER_SIZE
    is_linked = False
    for kind, entry_kind, group, term, index, payload in iterate_records(data, batch):
        if kind == ENTRY:
            log = groups.get(group)
            if log is None:
                log = groups[group] = GroupLog()
            log.append(Entry(term, index, entry_kind, payload))
            if index > highest.get(group, 0):
                highest[group] = index
        elif kind == HARD_STATE:
            groups.setdefault(group, GroupLog()).hard_state = HardState(term, payload.decode())
        elif kind == RESTORED:
            groups.setdefault(group, GroupLog()).restart(index, term)
            highest[group] = max(index, highest.get(group, 0))
        elif kind == LINK and is_first_batch:
            is_linked = True
            if previous is not None:
                _check_link(previous, number=term, end=index, checksum=payload)
        elif kind == CHECKPOINT and is_first_batch:
            state = HardState(term, vote=payload[LAST_TERM.size :].decode())
            (last_term,) = LAST_TERM.unpack_from(payload)
            log = groups.setdefault(group, GroupLog())
            if previous is None:  # the checkpoint stands in for the removed segments
                groups[group] = GroupLog(index, last_term, state)
            elif (log.hard_state, log.last_index) != (state, index):
                raise StorageCorrupt(f"group {group}: its checkpoint contradicts the log; {CORRUPT_REMEDY}")
        elif kind != CLOSED:
            raise StorageCorrupt(f"record of unknown kind {kind}; {CORRUPT_REMEDY}")
    if is_first_batch and not is_linked:
        raise StorageCorrupt(f"the segment has no link to the previous one; {CORRUPT_REMEDY}")


def _check_link(previous: RecoveredSegment, *, number: int, end: int, checksum: bytes) -> None:
    """Check that the previous segment still ends as the fields of a LINK record say."""
    if (number, end, checksum) != (previous.number, previous.end, LINK_CHECKSUM.pack(previous.checksum)):
        raise StorageCorrupt(
            f"segment {previous.number} ends at byte {previous.end}, but was longer before: "
            f"the disk has lost acknowledged writes; {CORRUPT_REMEDY}"
        )
