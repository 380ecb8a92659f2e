"""
Recovery after a restart: read the files of a member's log, and rebuild the log of each Raft group from them.

`SegmentStorage.open` calls `replay`. This module never modifies a file. It returns the repairs that are needed, and the
storage carries them out. It reads one segment at a time, and keeps only the places of the entries.

records.py has the byte layout of the log. Writing takes place in the second-to-last segment, the active one. Old
segments are removed once snapshots cover their entries.

A crash can leave the last batch half written, or *torn*. That is harmless, because the member *acknowledges* a batch to
others only after the fsync. A faulty disk can also damage acknowledged data, and the member must then refuse to start.
Four rules distinguish the two cases:

1. A batch is written only after the previous one has been fsynced. Anything after a damaged batch (a later batch, a
   later segment with batches, a non-zero byte) proves that the batch was once durable, so recovery raises
   StorageCorrupt.
2. A damaged batch with nothing after it is cut off, because it looks exactly like a torn one. If it had in fact been
   acknowledged, the other members notice the loss, because they remember what this member has acknowledged. An orderly
   shutdown writes one extra batch, so that rule 1 applies to the last real one.
3. Every segment begins with a *link*, which says where the previous segment ended, and a *checkpoint*, which gives each
   group's term, vote and last index at that point. They show what the earlier segments held even after those are gone,
   so any missing part of the log is detected.
4. A segment gets its final name only once its file has reached its full size on disk, and segment N + 1 is created
   before any batch is written to segment N. A file that is too short, or a last segment that contains batches,
   therefore means that data was lost.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import NamedTuple
from zlib import crc32

from coordlib.errors import StorageCorrupt
from coordlib.raft.messages import HardState, SnapshotMeta
from coordlib.storage.base import CORRUPT_REMEDY
from coordlib.storage.files import FileSystem
from coordlib.storage.pages import LogPages
from coordlib.storage.records import (
    CHECKPOINT,
    CLOSED,
    ENTRY,
    HARD_STATE,
    LINK,
    RESTORED,
    SEGMENT_HEADER_SIZE,
    RecordBatch,
    SegmentScan,
    check_segment_header,
    iterate_records,
    parse_segment_name,
    scan_segment,
    segment_name,
)

__all__ = [
    "LAST_TERM",
    "LINK_CHECKSUM",
    "GroupLog",
    "RecoveredSegment",
    "Replay",
    "replay",
]

LAST_TERM = struct.Struct("<Q")  # the start of a CHECKPOINT record's payload; the vote follows
LINK_CHECKSUM = struct.Struct("<I")  # the payload of a LINK record
_NO_STATE = HardState(0, "")  # term 0, and no vote
_UNKNOWN_TERM = -1


class GroupLog:
    """One Raft group's log, as it is rebuilt during recovery. `pages` has the entries after `base_index`."""

    base_index: int  # the index just before the oldest entry that the segments still hold
    base_term: int  # the term at base_index, or `_UNKNOWN_TERM`
    last_index: int
    last_term: int

    def __init__(self, pages: LogPages) -> None:
        self.pages = pages
        self.hard_state = _NO_STATE
        self.restart(0, 0)

    def append(self, index: int, term: int, segment: int, batch: RecordBatch) -> None:
        """Add an entry of `batch`. As in Raft, it replaces any entries that have the same or a higher index."""
        if not 0 < index <= self.last_index + 1:
            raise StorageCorrupt(f"entry {index} follows entry {self.last_index}; {CORRUPT_REMEDY}")
        if index <= self.base_index:
            # The entry replaces one whose segment has been removed, and with it everything that we have read so far.
            # The term of the entry before it was also in a removed segment.
            self.restart(index - 1, _UNKNOWN_TERM)
        self.pages.add(index, index, segment, batch.offset, batch.end)
        self.last_index = index
        self.last_term = term

    def restart(self, index: int, term: int) -> None:
        """Discard all entries, so that the log continues after the entry at `index`, which has `term`."""
        self.pages.clear()
        self.base_index = index
        self.base_term = term
        self.last_index = index
        self.last_term = term

    def adopt_snapshot(self, group: int, snapshot: SnapshotMeta | None) -> bool:
        """
        Compare the complete log with the newest durable snapshot, and discard its entries if they do not match.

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
        # The log matches the snapshot if both have the same term at the snapshot's index. If the log's term there
        # was lost with a removed segment (`_UNKNOWN_TERM`), it also counts as a match.
        if index > self.last_index:
            own_term = None  # the log ends before that index
        elif index == self.base_index:
            own_term = self.base_term
        else:
            own_term = self.pages.read(after=index - 1)[0].term
        if own_term not in (term, _UNKNOWN_TERM):
            # The member received this snapshot from a leader and made it durable, but crashed before it wrote the
            # RESTORED record that restarts the log. A snapshot holds only committed entries, so any of ours that
            # contradict it were never committed, and can be discarded (Raft §7).
            self.restart(index, term)
            return True
        return False


class RecoveredSegment(NamedTuple):
    """A segment that has been read during recovery, or that has been filled since."""

    number: int
    end: int  # the offset that follows its last valid batch
    checksum: int  # the header checksum of its last valid batch, or the segment's seed if it has no batch
    highest: dict[int, int]  # group -> highest index of its entries in this segment


class Replay(NamedTuple):
    """The result of reading all segments: their content, and the repairs needed before anything new is acknowledged."""

    groups: dict[int, GroupLog]
    # These are consecutive. Writing continues in the second-to-last segment, and the last one is empty.
    segments: list[RecoveredSegment]
    sequence: int  # the sequence number of the next batch
    # The active segment's last valid batch, followed by zeros in place of any torn one. The storage must write this at
    # `tail_offset` and fsync it, because the previous process may have died before that batch was durable.
    tail: bytes
    tail_offset: int
    obsolete: list[str]  # names of files to remove
    notes: list[str]  # descriptions of the repairs, for the operator


def replay(fs: FileSystem, directory: str, names: list[str], disk_id: bytes) -> Replay:
    """
    Read the segments among `names`, the files in `directory`, and rebuild the log of each group.

    Raises:
        StartError: A segment was written by a newer version of coordlib.
        StorageCorrupt: Acknowledged data is damaged or missing, according to the rules in the module docstring.
        OSError: A file could not be read.
    """
    numbers, obsolete = _find_segments(names)
    if len(numbers) < 2:  # there is always an active segment, and an empty one after it (rule 4)
        raise StorageCorrupt(f"{directory} lacks files of its log; {CORRUPT_REMEDY}", path=directory)

    groups: dict[int, GroupLog] = {}

    def log_of(group: int) -> GroupLog:
        if group not in groups:
            groups[group] = GroupLog(LogPages(fs, directory, group))
        return groups[group]

    segments: list[RecoveredSegment] = []
    notes: list[str] = []
    sequence: int | None = None  # the sequence number that the next batch must have, once a batch has been read
    tail = b""
    tail_offset = SEGMENT_HEADER_SIZE
    for number in numbers:
        is_active = number == numbers[-2]  # the segment in which writing continues
        path = f"{directory}/{segment_name(number)}"
        data, seed = _read_segment(fs, path, disk_id, number)
        scan = scan_segment(data, seed, sequence)
        if scan.damage:
            # Only the last batch of the active segment can be torn (rule 2). Other damage is the disk's fault (rule 1).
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

        _check_segment_order(directory, numbers, number, has_batches=bool(scan.batches))

        previous = segments[-1] if segments else None
        highest = _apply_segment(path, number, data, scan, log_of, previous)
        checksum = seed
        if scan.batches:
            checksum = scan.batches[-1].checksum
            sequence = scan.batches[-1].sequence + 1
        segments.append(RecoveredSegment(number, scan.end, checksum, highest))
        if is_active:
            tail, tail_offset = _tail_of(data, scan)
        del data  # before the next segment is read
    # If the log has no batch yet, the first one gets the sequence number 1.
    return Replay(groups, segments, sequence or 1, tail, tail_offset, obsolete, notes)


def _find_segments(names: list[str]) -> tuple[list[int], list[str]]:
    """
    Return the numbers of the segments that form the log, in order, and the names of any obsolete segments.

    Old segments are removed without a sync of the directory, so a crash can bring any of them back. Only the
    consecutive numbers at the end count: of 3, 6, 7 and 8, segment 3 is obsolete. If segment 5 was in fact still
    needed, the checkpoint in segment 6 reveals that entries are missing (see `GroupLog.adopt_snapshot`).
    """
    numbers = sorted(number for number in map(parse_segment_name, names) if number is not None)
    start = max(len(numbers) - 1, 0)
    while start > 0 and numbers[start - 1] == numbers[start] - 1:
        start -= 1
    obsolete = [segment_name(number) for number in numbers[:start]]
    return numbers[start:], obsolete


def _check_segment_order(directory: str, numbers: list[int], number: int, *, has_batches: bool) -> None:
    """Raise StorageCorrupt unless the segment `number` is empty or filled as its place in `numbers` requires."""
    if number == numbers[-1]:
        if has_batches:  # then a later segment once existed (rule 4)
            raise StorageCorrupt(
                f"{directory} has lost the newest file of its log, {segment_name(number + 1)}; {CORRUPT_REMEDY}",
                path=directory,
            )
        return
    if has_batches:
        return
    path = f"{directory}/{segment_name(number)}"
    is_active = number == numbers[-2]
    if not is_active:
        # Writing moves on only from a segment that has batches, so this segment has lost them.
        raise StorageCorrupt(f"{path}: empty, but later segments have data; {CORRUPT_REMEDY}", path=path)
    are_earlier_segments_gone = number == numbers[0] and number != 1  # a new log begins with segment 1
    if are_earlier_segments_gone:
        # An empty segment has no checkpoint that could stand in for them (rule 3).
        raise StorageCorrupt(f"{path}: the segments before it are missing; {CORRUPT_REMEDY}", path=path)


def _read_segment(fs: FileSystem, path: str, disk_id: bytes, number: int) -> tuple[bytes, int]:
    """Read a segment and verify its header. Return its content, and its *seed*: the start value of its checksums."""
    file = fs.open(path)
    try:
        data = file.pread(file.data_size(), 0)
        header = check_segment_header(data, file.size(), disk_id, number, path)
    finally:
        file.close()
    return data, crc32(header)


def _tail_of(data: bytes, scan: SegmentScan) -> tuple[bytes, int]:
    """Return `Replay.tail` and `Replay.tail_offset` for the active segment."""
    offset = scan.batches[-1].offset if scan.batches else SEGMENT_HEADER_SIZE
    # Pad with zeros even if no torn batch was found. An earlier start may have zeroed one without an fsync, and a power
    # cut would then bring it back.
    last_batch = data[offset : scan.end]
    return last_batch.ljust(len(data) - offset, b"\0"), offset


def _apply_segment(
    path: str,
    number: int,
    data: bytes,
    scan: SegmentScan,
    log_of: Callable[[int], GroupLog],
    previous: RecoveredSegment | None,
) -> dict[int, int]:
    """Apply the valid batches of a segment to the groups' logs, and return `RecoveredSegment.highest` for it."""
    highest: dict[int, int] = {}
    for batch in scan.batches:
        try:
            _apply(number, data, batch, log_of, highest, previous)
        except (StorageCorrupt, UnicodeDecodeError, struct.error) as exc:
            message = f"{path}: batch {batch.sequence} at byte {batch.offset}: {exc}"
            raise StorageCorrupt(message, path=path) from exc
    return highest


def _apply(
    number: int,
    data: bytes,
    batch: RecordBatch,
    log_of: Callable[[int], GroupLog],
    highest: dict[int, int],
    previous: RecoveredSegment | None,
) -> None:
    """
    Apply the records of a batch in segment `number` to the groups' logs, and update the segment's `highest` indexes.

    Args:
        previous: The segment before the one that has this batch, or None if that is the oldest that is left.
    """
    is_first_batch = batch.offset == SEGMENT_HEADER_SIZE
    is_linked = False
    for kind, _entry_kind, group, term, index, payload in iterate_records(data, batch):
        if kind == ENTRY:
            log_of(group).append(index, term, number, batch)
            if index > highest.get(group, 0):
                highest[group] = index
        elif kind == HARD_STATE:
            log_of(group).hard_state = HardState(term, payload.decode())
        elif kind == RESTORED:
            log_of(group).restart(index, term)
            highest[group] = max(index, highest.get(group, 0))
        elif kind == LINK and is_first_batch:
            is_linked = True
            if previous is not None:
                # A LINK record reuses the fields `term` and `index` for the previous segment's number and end.
                _check_link(previous, number=term, end=index, checksum=payload)
        elif kind == CHECKPOINT and is_first_batch:
            # Here `term` is the group's current term, and `index` is that of its last entry.
            state = HardState(term, vote=payload[LAST_TERM.size :].decode())
            (last_term,) = LAST_TERM.unpack_from(payload)
            log = log_of(group)
            if previous is None:  # the checkpoint stands in for the removed segments
                log.restart(index, last_term)
                log.hard_state = state
            elif (log.hard_state, log.last_index) != (state, index):
                raise StorageCorrupt(f"group {group}: its checkpoint contradicts the log; {CORRUPT_REMEDY}")
        elif kind != CLOSED:  # a CLOSED record only marks an orderly shutdown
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
