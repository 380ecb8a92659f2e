"""
The files in which a member keeps the events of a Raft group's streams.

To this module, an event is an arbitrary byte string, and positions count from 1. The member appends events as it
applies the Raft log, reads them for clients, and *drops* the oldest ones when they are no longer retained. Each file
holds a consecutive range of events, and is identified by its *start*, the position of its first event. Only whole files
are deleted.

Every event is also in the Raft log until a snapshot covers it. Events are therefore written without syncing, and `sync`
is called before a snapshot is installed. After a crash, replaying the log produces the events that follow the snapshot
again, at the same positions, and they overwrite whatever the crash left of them.

A file has a header, an index with one *slot* for the offset of each event, and then the events. Each event follows its
CRC-32, whose *seed* (initial value) is the file's seed plus the event's position. An empty *marker* file records that
the events before some position were deleted on purpose. `event_format` has the exact layout.
"""

from __future__ import annotations

import errno
import struct
from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NoReturn
from zlib import crc32

from coordlib.errors import StorageCorrupt
from coordlib.storage.base import CORRUPT_REMEDY, FORMAT_VERSION, check_format
from coordlib.storage.event_format import (
    CHECKSUM,
    DROPPED,
    EVENTS,
    HEADER,
    INDEX_OFFSET,
    MAGIC,
    OFFSET,
    OpenEventFile,
    parse_events_name,
)
from coordlib.storage.files import FileSystem

__all__ = ["EventFiles"]

BUFFER_SIZE = 64 << 10
"""Buffered events are written out when they reach this size in bytes, or when a read is made."""

WRITEBACK_SIZE = 1 << 20
"""
The number of bytes after which the kernel is asked to start writing events to disk, so that `sync` has little to do.

`append` does not wait for the disk. It runs while log entries are applied, so waiting would delay replies to clients.
"""

GROWTH_STEPS = 16
"""
The number of steps in which successive event files reach the full file size.

The first files are smaller because only whole files can be deleted, so even a small disk must have room for several.
While there are n files, the newest counts as full at n / GROWTH_STEPS of the full size.
"""

COPY_SIZE = 256 << 10  # bytes of intact events that one step of a repair copies
READ_EVENTS_MAX = 4096  # the most events that one call to `read` returns
UNCHECKED_READ_SIZE = 64 << 10  # a read of up to this many bytes does not ask for the size of its file
OPEN_FILES_MAX = 4  # the active file may stay open in addition
REMOVALS_MAX = 1
"""The maximum number of files that one call to `drop` removes. Removing 64 MiB takes several ms on ext4."""

_TEMPORARY = ".tmp"
_NOTHING_TO_FETCH = 0  # the result of `repair` if it needs no event from another member


class EventFiles:
    """
    An implementation of `EventStorage` that keeps events in a series of files.

    `EventStorage` documents the public methods. The *active* file is the one to which events are being appended.

    Args:
        file_size_bytes: The size at which a file is considered full.
        slots: The maximum number of events in a file.
        check: A function that raises if the storage has failed or been closed.
        on_error: A function that is called with every OSError. It records the failure and raises.
        is_copy: True if this object writes the temporary copy for a repair. Another `EventFiles` then owns it.
    """

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        group: int,
        disk_id: bytes,
        *,
        file_size_bytes: int,
        slots: int,
        check: Callable[[], None],
        on_error: Callable[[OSError], NoReturn],
        is_copy: bool = False,
    ) -> None:
        self._fs = fs
        self._directory = directory
        self._group = group
        self._disk_id = disk_id
        self._file_size = file_size_bytes
        self._slots = slots
        self._check = check
        self._on_error = on_error
        self._is_copy = is_copy
        # The files:
        self._file_starts: list[int] = []  # the start of each file, ascending
        self._open_files: dict[int, OpenEventFile] = {}  # by start, in the order in which they were opened
        self._is_directory_synced = True
        # Appending:
        self.next = 1  # the position of the next event
        self._active: OpenEventFile | None = None  # None if the next event starts a new file
        self._end_offset = 0  # the end offset of the active file, including buffered events
        self._buffer: list[bytes] = []  # the checksums and events that have not been written yet
        self._buffered_end_offsets: list[int] = []
        self._buffered_size = 0
        self._unsynced_size = 0  # the bytes of events that have been written to the active file since it was synced
        # Repairing:
        self.damage: dict[int, str] = {}  # the start of each damaged file -> a description of the damage
        self._repair_copy: EventFiles | None = None  # the replacement for the file being repaired
        self._first_needed = 1  # a repair skips the events before this position, because they have been dropped

    # -- life cycle --------------------------------------------------------------------------------

    def resume(self, first: int, next: int) -> None:
        """Keep only the events that the snapshot expects, from `first` up to `next`, and prepare to append."""
        self._check()
        try:
            self._sync_active()
            self.cancel_repair()
            file_starts, markers = self._list_directory()
            for dropped_before in markers:
                if dropped_before > first:
                    # The snapshot expects events that `_discard_all_and_skip_to` has since deleted on purpose.
                    first = dropped_before
                    next = max(dropped_before, next)
                else:
                    self._fs.unlink(self._path(dropped_before, DROPPED))  # the snapshot expects none of those events
            self._adopt_files(file_starts, first, next)
            self._active = None
            self.next = next
            self._first_needed = first
            if first != next:  # otherwise there are no events
                self._verify_and_reopen(first, next)
        except OSError as exc:
            self._on_error(exc)

    def _list_directory(self) -> tuple[list[int], list[int]]:
        """Return the positions in the names of this group's event files and of its markers, in ascending order."""
        positions: dict[str, list[int]] = {EVENTS: [], DROPPED: []}
        for name in self._fs.names(self._directory):
            parsed = parse_events_name(name)
            if parsed is None:
                continue
            group, position, kind = parsed
            if group == self._group:
                positions[kind].append(position)
        return positions[EVENTS], positions[DROPPED]

    def _adopt_files(self, file_starts: list[int], first: int, next: int) -> None:
        """Keep the files that hold the events from `first` up to `next`, and delete the others."""
        if first < next:
            earlier = [start for start in file_starts if start <= first]
            later = [start for start in file_starts if first < start < next]
            self._file_starts = earlier[-1:] + later  # only the last earlier file can hold the event at `first`
        else:
            self._file_starts = []  # no events are wanted
        for start in file_starts:
            if start not in self._file_starts:
                self._delete_file(start)
                # The deletion must be durable by the next snapshot. If a crash brought back a file that starts at or
                # after `next`, reads would look there for the events that we append from now on.
                self._is_directory_synced = False
        self.damage = {start: text for start, text in self.damage.items() if start in self._file_starts}

    def _verify_and_reopen(self, first: int, next: int) -> None:
        """
        Check that the events from `first` up to `next` are there, and prepare to append to the last file.

        Raises:
            StorageCorrupt: An event is missing. This is raised last, so that the storage is usable afterwards.
        """
        is_oldest_file_lost = self.first > first
        if is_oldest_file_lost:
            # List it anyway, so that the read below records it as damaged, for a repair.
            self._file_starts.insert(0, first)
        # Each file must reach up to the start of the next. If a file was truncated, or the one after it is lost, then
        # reading the event just before that start fails. The other events are checked whenever they are read.
        last_events = [end - 1 for end in (*self._file_starts[1:], next)]
        errors = []
        for position in (first, *last_events):
            try:
                self.read(position, count_max=1, size_bytes_max=0)
            except StorageCorrupt as error:
                errors.append(error)
        if self._file_starts[-1] not in self.damage:
            self._active = self._open(self._file_starts[-1])
            (self._end_offset,) = self._active.read_offsets(next, count=1)
        if errors:
            raise errors[0]

    def _discard_all_and_skip_to(self, position: int) -> None:
        """
        Discard all events, and continue at `position`.

        This happens when a member that has fallen far behind receives a snapshot whose events begin after its own end.

        A marker is written first. If the member crashes before its next snapshot is durable, it restarts from an older
        snapshot, and without the marker `resume` would report the discarded events as lost.
        """
        self._sync_active()
        self._fs.open(self._path(position, DROPPED), create=True).close()
        self._fs.sync_directory(self._directory)
        while self._file_starts:
            self._delete_file(self._file_starts.pop())
        self._active = None
        self.next = position

    def close(self) -> None:
        """Close all files without syncing, so unsynced events may be lost. Never raises."""
        if self._repair_copy is not None:
            self._repair_copy.close()
        files, self._open_files = self._open_files, {}
        for opened in files.values():
            try:
                opened.file.close()
            except OSError:
                pass  # anything lost is still in the log

    @property
    def first(self) -> int:
        return self._file_starts[0] if self._file_starts else self.next

    @property
    def free_bytes(self) -> int:
        return self._fs.free_bytes(self._directory)

    # -- writing -----------------------------------------------------------------------------------

    def append(self, position: int, events: Sequence[bytes]) -> None:
        self._check()
        try:
            if position > self.next:
                self._discard_all_and_skip_to(position)
            # Each pass fills one file, and advances `self.next`.
            while unstored := events[self.next - position :]:
                active = self._active
                if (
                    active is None
                    or self._end_offset >= self._active_size_max
                    or self.next - active.first >= active.slots
                ):
                    active = self._start_file()
                    self._active = active
                self._buffer_events(active, unstored)
            if self._buffered_size >= BUFFER_SIZE:
                self._flush()
        except OSError as exc:
            self._on_error(exc)

    @property
    def _active_size_max(self) -> int:
        """The size at which the active file counts as full. See `GROWTH_STEPS`."""
        # A copy may reach the full size at once, because the file that it replaces may have that size.
        steps = GROWTH_STEPS if self._is_copy else min(len(self._file_starts), GROWTH_STEPS)
        return self._file_size * steps // GROWTH_STEPS

    def _buffer_events(self, active: OpenEventFile, events: Sequence[bytes]) -> None:
        """Add `events` to the write buffer, stopping early if the active file becomes full."""
        buffer = self._buffer
        offsets = self._buffered_end_offsets
        pack = CHECKSUM.pack
        end = self._end_offset
        seed = active.seed + self.next  # the seed for the next event's checksum
        size_max = self._active_size_max
        free_slots = active.first + active.slots - self.next
        for event in events[:free_slots]:
            buffer += (pack(crc32(event, seed)), event)  # crc32 reduces the seed mod 2^32
            seed += 1
            end += 4 + len(event)  # the checksum takes 4 bytes
            offsets.append(end)
            if end >= size_max:
                break
        self._buffered_size += end - self._end_offset
        self._end_offset = end
        self.next = seed - active.seed  # the seed has advanced by one for each event

    def sync(self) -> None:
        self._check()
        try:
            self._sync_active()
            if not self._is_directory_synced:
                self._fs.sync_directory(self._directory)
                self._is_directory_synced = True
        except OSError as exc:
            self._on_error(exc)

    def _start_file(self) -> OpenEventFile:
        """Sync the active file, and create a new one that starts at `self.next`."""
        self._sync_active()
        first = self.next
        slots = self._slots
        header = HEADER.pack(MAGIC, FORMAT_VERSION, self._group, self._disk_id, first, slots)
        seed = crc32(header)
        self._end_offset = INDEX_OFFSET + OFFSET.size * (slots + 1)  # the first event follows the index
        file = self._fs.open(self._path(first), create=True)
        self._is_directory_synced = False
        self._file_starts.append(first)
        file.pwrite(header + CHECKSUM.pack(seed) + OFFSET.pack(self._end_offset), 0)
        return self._keep_open(OpenEventFile(file, first, slots, seed))

    def _flush(self) -> None:
        """Write the buffered events to the active file, followed by their offsets in its index."""
        active = self._active
        offsets = self._buffered_end_offsets
        if active is None or not offsets:
            return
        buffer_offset = self._end_offset - self._buffered_size
        active.file.pwrite(b"".join(self._buffer), buffer_offset)
        # This is the index slot of the first buffered event. It already has the offset at which that event begins, so
        # the end offsets go into the slots after it.
        slot = self.next - len(offsets) - active.first
        active.file.pwrite(struct.pack(f"<{len(offsets)}I", *offsets), INDEX_OFFSET + OFFSET.size * (slot + 1))
        self._unsynced_size += self._buffered_size
        # Start the writeback of each stretch of `WRITEBACK_SIZE` bytes that this write has completed.
        start = buffer_offset // WRITEBACK_SIZE * WRITEBACK_SIZE
        stop = self._end_offset // WRITEBACK_SIZE * WRITEBACK_SIZE
        self._buffer = []
        self._buffered_end_offsets = []
        self._buffered_size = 0
        if start < stop:
            active.file.start_writeback(start, stop - start)

    def _sync_active(self) -> None:
        """Write out the buffer, and make the active file durable. Earlier files were synced before it was created."""
        self._flush()
        if self._active is not None and self._unsynced_size:
            self._active.file.datasync()
        self._unsynced_size = 0

    # -- dropping --------------------------------------------------------------------------------

    def drop(self, position: int) -> None:
        self._check()
        self._first_needed = max(self._first_needed, position)
        try:
            for _ in range(REMOVALS_MAX):
                if self._file_starts and self.end_of(self.first) <= position:  # the whole oldest file is dropped
                    if len(self._file_starts) == 1:
                        self._sync_and_retire_active()
                    # No sync is needed: if a crash brings the file back, its events are never requested.
                    self._delete_file(self._file_starts.pop(0))
        except OSError as exc:
            self._on_error(exc)

    def _sync_and_retire_active(self) -> None:
        """Sync the active file and stop appending to it, so that the next event starts a new file."""
        self._sync_active()
        self._active = None

    def end_of(self, position: int) -> int:
        following = bisect_right(self._file_starts, position)
        return self._file_starts[following] if following < len(self._file_starts) else self.next

    # -- repairing ---------------------------------------------------------------------------------

    # A read that finds a file damaged lists it in `damage`. `node.member.scrubber` then calls `repair` repeatedly, with
    # events from other members. The repair writes a copy, with `.tmp` appended to its name, and finally renames it, so
    # a crash during a repair leaves the original file unchanged. An argument called `file` is the start of a file.

    def repair(self, file: int, position: int = 0, events: Sequence[bytes] = ()) -> int:
        """Copy one batch of events. Return the position to fetch from another member, or `_NOTHING_TO_FETCH`."""
        self._check()
        # The whole repair copies the events from `first_needed` up to `end`.
        first_needed = max(file, self._first_needed)
        end = self.end_of(file)
        try:
            if file == self._file_starts[-1]:
                # New events go to a new file, so that `end` stays fixed during the repair.
                self._sync_and_retire_active()
            if first_needed >= end:  # none of the file's events is needed any more
                self.drop(first_needed)
                return _NOTHING_TO_FETCH
            copy = self._continue_or_begin_copy(file, first_needed, end)
            are_next_events_given = position == copy.next and bool(events)
            if not are_next_events_given:
                # Read them from the damaged file instead, in which they may be intact.
                try:
                    events = self.read(copy.next, READ_EVENTS_MAX, COPY_SIZE)
                except StorageCorrupt:
                    return copy.next  # the caller must fetch this event from another member
            copy.append(copy.next, events[: end - copy.next])
            if copy.next == end:
                self._replace_with_copy(file, copy)
        except OSError as exc:
            self._on_error(exc)
        return _NOTHING_TO_FETCH

    def _continue_or_begin_copy(self, file_start: int, first_needed: int, end: int) -> EventFiles:
        """Return the partial copy from an earlier step if it is still usable, and otherwise start a new one."""
        copy = self._repair_copy
        if copy is not None:
            is_of_this_file = file_start <= copy.first <= first_needed
            is_next_event_needed = first_needed <= copy.next < end  # still retained, and within the file
            if is_of_this_file and is_next_event_needed:
                return copy
        self.cancel_repair()
        copy = EventFiles(
            self._fs,
            self._directory,
            self._group,
            self._disk_id,
            file_size_bytes=self._file_size,
            slots=self._slots,
            check=self._check,
            on_error=self._on_error,
            is_copy=True,
        )
        copy.next = first_needed
        self._repair_copy = copy
        return copy

    def _replace_with_copy(self, file: int, copy: EventFiles) -> None:
        """
        Replace a damaged event file with its repaired copy.

        The copy consists of several files if the files after the damaged one were also lost.
        """
        copy.sync()
        copy.close()
        self._repair_copy = None
        self._close_and_clear_damage(file)
        # Rename the copy's first file last, because it may overwrite the damaged file. If we crash before then, the
        # damaged file still has its intact events.
        for file_start in reversed(copy._file_starts):
            self._fs.rename(copy._path(file_start), self._path(file_start))
            self._fs.sync_directory(self._directory)
        if copy.first != file:  # the copy leaves out dropped events, so its name differs and nothing was overwritten
            self._delete_file(file)
        place = self._file_starts.index(file)
        self._file_starts[place : place + 1] = copy._file_starts

    def cancel_repair(self) -> None:
        copy, self._repair_copy = self._repair_copy, None
        try:
            while copy is not None and copy._file_starts:
                copy._delete_file(copy._file_starts.pop())
        except OSError as exc:
            self._on_error(exc)

    # -- reading -----------------------------------------------------------------------------------

    def read(self, position: int, count_max: int, size_bytes_max: int) -> list[bytes]:
        self._check()
        file_starts = self._file_starts
        following = bisect_right(file_starts, position)  # the index of the file after the one that has `position`
        if not following or position >= self.next:  # before the oldest file, or after the newest event
            raise StorageCorrupt(f"{self._directory}: no file has the event at position {position}")
        end_position = file_starts[following] if following < len(file_starts) else self.next
        count = min(count_max, end_position - position, READ_EVENTS_MAX)
        try:
            self._flush()
        except OSError as exc:
            self._on_error(exc)
        try:
            opened = self._open(file_starts[following - 1])
            offsets = opened.read_offsets(position, count + 1)
            start_offset = offsets[0]
            # Read as many events as fit in `size_bytes_max`, but at least one.
            count = max(1, bisect_right(offsets, start_offset + size_bytes_max) - 1)
            # The index has no checksum, because a wrong offset makes the event fail its own checksum.
            # A wrong offset may be huge or out of order, though, so keep a large read within the file.
            stop_offset = max(offsets[1], offsets[count])
            if stop_offset - start_offset > UNCHECKED_READ_SIZE:
                stop_offset = min(stop_offset, opened.file.size())
            data = opened.file.pread(max(0, stop_offset - start_offset), start_offset)
        except OSError as exc:
            # An unreadable or missing file can be repaired. Any other error makes the whole storage fail.
            if exc.errno not in (errno.EIO, errno.ENOENT):
                self._on_error(exc)
            raise self._record_damage(position, f"it cannot be read ({exc.strerror})") from exc

        # Split `data` into events, each of which follows its checksum of 4 bytes. `begin` and `end` are within `data`.
        events: list[bytes] = []
        begin = 0
        for seed, end_in_file in enumerate(offsets[1 : count + 1], start=opened.seed + position):
            end = end_in_file - start_offset
            event = data[begin + 4 : end]
            checksum = crc32(event, seed)
            if data[begin : begin + 4] != CHECKSUM.pack(checksum):
                error = self._record_damage(position + len(events), "it fails its checksum")
                if events:  # return the intact ones, and leave the error to the next read
                    break
                raise error
            events.append(event)
            begin = end
        return events

    # -- helpers for single files ----------------------------------------------------------------

    def _open(self, file_start: int) -> OpenEventFile:
        """Return the file with the given start. If it is not open yet, open it and verify its header."""
        opened = self._open_files.get(file_start)
        if opened is not None:
            return opened
        path = self._path(file_start)
        file = self._fs.open(path)
        try:
            data = file.pread(INDEX_OFFSET, 0)
            header = data[: HEADER.size]
            checksum = data[HEADER.size :]
            if checksum != CHECKSUM.pack(crc32(header)):
                raise self._record_damage(file_start, "the header of its file is wrong")
            _magic, version, group, disk_id, stored_start, slots = HEADER.unpack(header)
            check_format(path, version)
            if (group, disk_id, stored_start) != (self._group, self._disk_id, file_start):
                raise self._record_damage(file_start, "its file is of another disk or was renamed")
        except BaseException:
            file.close()
            raise
        return self._keep_open(OpenEventFile(file, file_start, slots, crc32(header)))

    def _keep_open(self, opened: OpenEventFile) -> OpenEventFile:
        """Add a file to the open ones. To make room, close the oldest, except the active one."""
        # These are all but the newest `OPEN_FILES_MAX - 1`, which leaves room for the new one.
        oldest = list(self._open_files)[: -(OPEN_FILES_MAX - 1)]
        for file_start in oldest:
            if self._open_files[file_start] is not self._active:
                self._open_files.pop(file_start).file.close()
        self._open_files[opened.first] = opened
        return opened

    def _delete_file(self, file_start: int) -> None:
        """Delete a file, and cancel any repair if it is damaged. The caller updates the list of files."""
        if file_start in self.damage:
            self.cancel_repair()
        self._close_and_clear_damage(file_start)
        with suppress(FileNotFoundError):
            self._fs.unlink(self._path(file_start))

    def _close_and_clear_damage(self, file_start: int) -> None:
        """Close a file if it is open, and clear its record of damage."""
        self.damage.pop(file_start, None)
        opened = self._open_files.pop(file_start, None)
        if opened is not None:
            opened.file.close()

    def _path(self, position: int, kind: str = EVENTS) -> str:
        path = f"{self._directory}/{self._group:08x}-{position:016x}.{kind}"
        return path + _TEMPORARY if self._is_copy else path

    def _record_damage(self, position: int, problem: str) -> StorageCorrupt:
        """Record that the event at `position` is damaged, and return the error to raise."""
        file_start = self._file_starts[bisect_right(self._file_starts, position) - 1]
        text = f"{self._path(file_start)}: event number {position} is damaged: {problem}"
        self.damage.setdefault(file_start, text)
        return StorageCorrupt(f"{text}; {CORRUPT_REMEDY}", path=self._directory, position=position, file=file_start)
