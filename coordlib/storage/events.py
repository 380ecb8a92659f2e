"""
The files that hold a group's events, which are arbitrary byte strings at consecutive positions.

Every event is also in the log until a snapshot covers it. Events are therefore written without syncing, and `sync` is
called before a snapshot is installed. After a crash, replaying the log produces the events that follow the snapshot
again, at the same positions, and they overwrite whatever the crash left of them.

On disk, a file `<group>-<position>.dropped` is an empty marker. It records that the cluster has dropped the events
before this position, until a snapshot records the same. A file `<group>-<position>.events` holds events starting at
this position::

    file     = header, index, events
    header   = 0  magic          8   "coordevt"
               8  version        4
              12  group          4
              16  disk id       16
              32  first          8   position of the first event
              40  slots          4   maximum number of events
              44  checksum       4   crc32 of bytes 0..44
    index    = 48 offsets        4 * (slots + 1)   where the events begin; each also ends the one before
    event    = 0  checksum       4   crc32 of the payload, started with (header checksum + position) mod 2^32
               4  payload

The event at a position is found with two reads, and nothing has to be kept in memory for it.

A repair writes a copy of a damaged file, with `.tmp` appended to its name, and then renames the copy, so a crash during
a repair leaves the original file unchanged.
"""

from __future__ import annotations

import errno
import struct
from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple, NoReturn
from zlib import crc32

from coordlib.errors import StorageCorrupt
from coordlib.storage.base import CORRUPT_REMEDY, FORMAT_VERSION, check_format
from coordlib.storage.files import File, FileSystem

__all__ = ["EventFiles", "parse_events_name"]

BUFFER_SIZE = 64 << 10
"""Buffered events are written out when they reach this size in bytes, or when a read is made."""

WRITEBACK_SIZE = 1 << 20
"""
The number of bytes after which events are sent on their way to the disk, so that `sync` has little left to do.

Appending does not wait for that, because every reply waits for entries to be applied.
"""

GROWTH_STEPS = 16
"""
The number of steps in which successive event files reach the full file size.

The first files are smaller because only whole files can be deleted, so even a small disk must have room for several.
"""

COPY_SIZE = 256 << 10  # bytes of intact events that one step of a repair copies
READ_EVENTS_MAX = 4096
OPEN_FILES_MAX = 4
REMOVALS_MAX = 1
"""The maximum number of files that one call to `drop` removes. Removing 64 MiB takes several ms on ext4."""

EVENTS = "events"
DROPPED = "dropped"
_TEMPORARY = ".tmp"
_MAGIC = b"coordevt"
_HEADER = struct.Struct("<8sII16sQI")
_CHECKSUM = struct.Struct("<I")
_OFFSET = struct.Struct("<I")
_INDEX = _HEADER.size + _CHECKSUM.size  # the offset at which a file's index begins


def parse_events_name(name: str) -> tuple[int, int, str] | None:
    """
    Parse a file name into (group, position, EVENTS or DROPPED).

    Return None if it is not the name of an event file.
    """
    stem, _, kind = name.partition(".")
    # The stem is 8 hex digits for the group, a hyphen, and 16 for the position.
    if len(stem) != 25 or stem[8] != "-" or kind not in (EVENTS, DROPPED):
        return None
    try:
        return int(stem[:8], 16), int(stem[9:], 16), kind
    except ValueError:
        return None


class _OpenFile(NamedTuple):
    file: File
    first: int  # the position of its first event
    slots: int  # the maximum number of events in it
    seed: int  # the starting value for the events' checksums


class EventFiles:
    """
    An implementation of `EventStorage` that keeps events in a series of files.

    Each file is identified by the position of its first event. `EventStorage` documents the public methods.

    Args:
        file_size_bytes: The size at which a file is considered full.
        slots: The maximum number of events in a file.
        check: A function that raises if the storage has failed or been closed.
        on_error: A function that is called with every OSError. It records the failure and raises.
        is_copy: True if these files are a temporary copy that will replace a damaged file.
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
        self.damage: dict[int, str] = {}
        self._copy: EventFiles | None = None  # the replacement for the file being repaired
        self._needed = 1  # earlier events are not needed by any reader, or after a restart
        self._firsts: list[int] = []  # position of the first event of each file, ascending
        self._files: dict[int, _OpenFile] = {}  # the open files, keyed by first position
        self._is_directory_synced = True
        self.next = 1
        self._last: _OpenFile | None = None  # the file being appended to; None to start a new one
        self._end = 0  # the end offset of the last file, including buffered events
        self._buffer: list[bytes] = []
        self._offsets: list[int] = []  # the end offsets of the buffered events
        self._buffered_size = 0
        self._unsynced_size = 0

    # -- life cycle --------------------------------------------------------------------------------

    def resume(self, first: int, next: int) -> None:
        self._check()
        try:
            self._sync_last()
            self.cancel_repair()
            files, markers = self._list_directory()
            for dropped in markers:
                if dropped > first:
                    first = dropped
                    next = max(dropped, next)
                else:
                    self._fs.unlink(self._path(dropped, DROPPED))  # the state machine now records this
            self._keep_only(files, first, next)
            self._last = None
            self.next = next
            self._needed = first
            if first != next:
                self._reopen(first, next)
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

    def _keep_only(self, files: list[int], first: int, next: int) -> None:
        """Adopt those of `files` that hold the events from `first` up to `next`, and delete the others."""
        earlier = [file for file in files if file <= first < next]
        later = [file for file in files if first < file < next]
        self._firsts = earlier[-1:] + later  # of the earlier files, only the last can hold the event at `first`
        for file in files:
            if file not in self._firsts:
                self._unlink(file)
                # If a crash brought a later file back, it would hide events that are written from now on.
                self._is_directory_synced = False
        self.damage = {file: text for file, text in self.damage.items() if file in self._firsts}

    def _reopen(self, first: int, next: int) -> None:
        """
        Check that the events from `first` up to `next` are there, and prepare to append to the last file.

        Raises:
            StorageCorrupt: An event is missing. This is raised last, so that the storage is usable afterwards.
        """
        if self.first > first:
            self._firsts.insert(0, first)  # a lost file counts as a damaged one
        # The last event of each file shows that none is missing. The others are checked when they are read.
        last_events = [end - 1 for end in (*self._firsts[1:], next)]
        errors = []
        for position in (first, *last_events):
            try:
                self.read(position, count_max=1, size_bytes_max=0)
            except StorageCorrupt as error:
                errors.append(error)
        if self._firsts[-1] not in self.damage:
            self._last = self._open(self._firsts[-1])
            (self._end,) = self._read_offsets(self._last, next, count=1)
        if errors:
            raise errors[0]

    def _begin_at(self, position: int) -> None:
        """
        Discard all events, and continue at `position`.

        A marker file is written first, so that the events are not reported as lost if the node crashes before its new
        state is durable.
        """
        self._sync_last()
        self._fs.open(self._path(position, DROPPED), create=True).close()
        self._fs.sync_directory(self._directory)
        while self._firsts:
            self._unlink(self._firsts.pop())
        self._last = None
        self.next = position

    def close(self) -> None:
        """Close all files without syncing, so unsynced events may be lost. Never raises."""
        if self._copy is not None:
            self._copy.close()
        files, self._files = self._files, {}
        for opened in files.values():
            try:
                opened.file.close()
            except OSError:
                pass  # anything lost is still in the log

    @property
    def first(self) -> int:
        return self._firsts[0] if self._firsts else self.next

    @property
    def free_bytes(self) -> int:
        return self._fs.free_bytes(self._directory)

    # -- writing -----------------------------------------------------------------------------------

    def append(self, position: int, events: Sequence[bytes]) -> None:
        self._check()
        try:
            if position > self.next:
                self._begin_at(position)
            while unstored := events[self.next - position :]:
                last = self._last
                if last is None or self._end >= self._last_size_max or self.next - last.first >= last.slots:
                    last = self._start_file()
                    self._last = last
                self._fill(last, unstored)
            if self._buffered_size >= BUFFER_SIZE:
                self._flush()
        except OSError as exc:
            self._on_error(exc)

    @property
    def _last_size_max(self) -> int:
        """The size at which the file that is being appended to counts as full. See `GROWTH_STEPS`."""
        steps = GROWTH_STEPS if self._is_copy else min(len(self._firsts), GROWTH_STEPS)
        return self._file_size * steps // GROWTH_STEPS

    def _fill(self, last: _OpenFile, events: Sequence[bytes]) -> None:
        """Add `events` to the write buffer, stopping early if the current file becomes full."""
        buffer = self._buffer
        offsets = self._offsets
        pack = _CHECKSUM.pack
        end = self._end
        seed = last.seed + self.next
        size_max = self._last_size_max
        free_slots = last.first + last.slots - self.next
        for event in events[:free_slots]:
            buffer += (pack(crc32(event, seed)), event)  # crc32 takes its start mod 2^32
            seed += 1
            end += 4 + len(event)
            offsets.append(end)
            if end >= size_max:
                break
        self._buffered_size += end - self._end
        self._end = end
        self.next = seed - last.seed  # the seed has advanced by one for each event

    def sync(self) -> None:
        self._check()
        try:
            self._sync_last()
            if not self._is_directory_synced:
                self._fs.sync_directory(self._directory)
                self._is_directory_synced = True
        except OSError as exc:
            self._on_error(exc)

    def _start_file(self) -> _OpenFile:
        self._sync_last()
        first = self.next
        slots = self._slots
        header = _HEADER.pack(_MAGIC, FORMAT_VERSION, self._group, self._disk_id, first, slots)
        seed = crc32(header)
        self._end = _INDEX + _OFFSET.size * (slots + 1)
        file = self._fs.open(self._path(first), create=True)
        self._is_directory_synced = False
        self._firsts.append(first)
        file.pwrite(header + _CHECKSUM.pack(seed) + _OFFSET.pack(self._end), 0)
        return self._keep_open(_OpenFile(file, first, slots, seed))

    def _flush(self) -> None:
        """Write the buffered events to the current file, followed by their offsets in its index."""
        last = self._last
        offsets = self._offsets
        if last is None or not offsets:
            return
        buffer_offset = self._end - self._buffered_size
        last.file.pwrite(b"".join(self._buffer), buffer_offset)
        slot = self.next - len(offsets) - last.first  # of the first buffered event, whose end goes in the next slot
        last.file.pwrite(struct.pack(f"<{len(offsets)}I", *offsets), _INDEX + _OFFSET.size * (slot + 1))
        self._unsynced_size += self._buffered_size
        # Start the writeback of each stretch of `WRITEBACK_SIZE` bytes that this write has completed.
        start = buffer_offset // WRITEBACK_SIZE * WRITEBACK_SIZE
        stop = self._end // WRITEBACK_SIZE * WRITEBACK_SIZE
        self._buffer = []
        self._offsets = []
        self._buffered_size = 0
        if start < stop:
            last.file.start_writeback(start, stop - start)

    def _sync_last(self) -> None:
        self._flush()
        if self._last is not None and self._unsynced_size:
            self._last.file.datasync()
        self._unsynced_size = 0

    def drop(self, position: int) -> None:
        self._check()
        self._needed = max(self._needed, position)
        try:
            for _ in range(REMOVALS_MAX):
                if self._firsts and self.end_of(self.first) <= position:
                    if len(self._firsts) == 1:
                        self._end_last()
                    # No sync is needed: if a crash brings the file back, its events are never requested.
                    self._unlink(self._firsts.pop(0))
        except OSError as exc:
            self._on_error(exc)

    def _end_last(self) -> None:
        """Sync the current file and stop appending to it, so that the next event starts a new file."""
        self._sync_last()
        self._last = None

    def end_of(self, position: int) -> int:
        following = bisect_right(self._firsts, position)
        return self._firsts[following] if following < len(self._firsts) else self.next

    def _unlink(self, first: int) -> None:
        if first in self.damage:
            self.cancel_repair()
        self._forget(first)
        with suppress(FileNotFoundError):
            self._fs.unlink(self._path(first))

    def _forget(self, first: int) -> None:
        """Close a file if it is open, and clear its record of damage."""
        self.damage.pop(first, None)
        opened = self._files.pop(first, None)
        if opened is not None:
            opened.file.close()

    # -- repairing ---------------------------------------------------------------------------------

    def repair(self, file: int, position: int = 0, events: Sequence[bytes] = ()) -> int:
        self._check()
        first = max(file, self._needed)
        end = self.end_of(file)
        try:
            if file == self._firsts[-1]:
                self._end_last()
            if first >= end:  # none of the file's events is needed any more
                self.drop(first)
                return 0
            copy = self._copy
            if copy is None or not file <= copy.first <= first <= copy.next < end:
                self.cancel_repair()
                # No repair is in progress, or its copy is not an unfinished one of the events that are needed.
                copy = self._begin_copy(first)
                self._copy = copy
            if position != copy.next or not events:  # the caller has not supplied the next events, so try our own
                try:
                    events = self.read(copy.next, READ_EVENTS_MAX, COPY_SIZE)
                except StorageCorrupt:
                    return copy.next
            copy.append(copy.next, events[: end - copy.next])
            if copy.next == end:
                self._replace(file, copy)
        except OSError as exc:
            self._on_error(exc)
        return 0

    def _begin_copy(self, first: int) -> EventFiles:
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
        copy.next = first
        return copy

    def _replace(self, file: int, copy: EventFiles) -> None:
        """
        Replace a damaged event file with its repaired copy.

        The copy consists of several files if the files after the damaged one were also lost.
        """
        copy.sync()
        copy.close()
        self._copy = None
        self._forget(file)
        for first in reversed(copy._firsts):  # the damaged file keeps its other events until the end
            self._fs.rename(copy._path(first), self._path(first))
            self._fs.sync_directory(self._directory)
        if copy.first != file:
            self._unlink(file)
        place = self._firsts.index(file)
        self._firsts[place : place + 1] = copy._firsts

    def cancel_repair(self) -> None:
        copy, self._copy = self._copy, None
        try:
            while copy is not None and copy._firsts:
                copy._unlink(copy._firsts.pop())
        except OSError as exc:
            self._on_error(exc)

    # -- reading -----------------------------------------------------------------------------------

    def read(self, position: int, count_max: int, size_bytes_max: int) -> list[bytes]:
        self._check()
        firsts = self._firsts
        following = bisect_right(firsts, position)  # the index of the file after the one that has `position`
        if not following or position >= self.next:
            raise StorageCorrupt(f"{self._directory}: no file has the event at position {position}")
        end = firsts[following] if following < len(firsts) else self.next
        count = min(count_max, end - position, READ_EVENTS_MAX)
        try:
            self._flush()
        except OSError as exc:
            self._on_error(exc)
        try:
            opened = self._open(firsts[following - 1])
            offsets = self._read_offsets(opened, position, count + 1)
            start = offsets[0]
            count = max(1, bisect_right(offsets, start + size_bytes_max) - 1)  # as many as fit, but at least one
            # The index has no checksum, because a wrong offset makes the event fail its own checksum.
            stop = min(max(offsets[1], offsets[count]), opened.file.size())
            data = opened.file.pread(max(0, stop - start), start)
        except OSError as exc:
            if exc.errno not in (errno.EIO, errno.ENOENT):
                self._on_error(exc)
            raise self._damaged(position, f"it cannot be read ({exc.strerror})") from exc

        # Split `data` into events, each of which follows its checksum of 4 bytes.
        events: list[bytes] = []
        begin = 0
        for seed, end_in_file in enumerate(offsets[1 : count + 1], start=opened.seed + position):
            end = end_in_file - start
            event = data[begin + 4 : end]
            checksum = crc32(event, seed)
            if data[begin : begin + 4] != _CHECKSUM.pack(checksum):
                error = self._damaged(position + len(events), "it fails its checksum")
                if events:  # return the intact ones, and leave the error to the next read
                    break
                raise error
            events.append(event)
            begin = end
        return events

    def _read_offsets(self, opened: _OpenFile, position: int, count: int) -> tuple[int, ...]:
        """Return the file offsets of `count` events starting at `position`, with 0 for any that the file lacks."""
        slot = position - opened.first
        size = _OFFSET.size * max(0, min(count, opened.slots + 1 - slot))
        data = opened.file.pread(size, _INDEX + _OFFSET.size * slot)
        return struct.unpack(f"<{count}I", data.ljust(_OFFSET.size * count, b"\0"))

    def _open(self, first: int) -> _OpenFile:
        opened = self._files.get(first)
        if opened is not None:
            return opened
        path = self._path(first)
        file = self._fs.open(path)
        try:
            data = file.pread(_INDEX, 0)
            header = data[: _HEADER.size]
            checksum = data[_HEADER.size :]
            if checksum != _CHECKSUM.pack(crc32(header)):
                raise self._damaged(first, "the header of its file is wrong")
            _magic, version, group, disk_id, stored_first, slots = _HEADER.unpack(header)
            check_format(path, version)
            if (group, disk_id, stored_first) != (self._group, self._disk_id, first):
                raise self._damaged(first, "its file is of another disk or was renamed")
        except BaseException:
            file.close()
            raise
        return self._keep_open(_OpenFile(file, first, slots, crc32(header)))

    def _keep_open(self, opened: _OpenFile) -> _OpenFile:
        """Add a file to the open ones. To make room, close the oldest, except the one that is being appended to."""
        oldest = list(self._files)[: -(OPEN_FILES_MAX - 1)]
        for first in oldest:
            if self._files[first] is not self._last:
                self._files.pop(first).file.close()
        self._files[opened.first] = opened
        return opened

    def _path(self, position: int, kind: str = EVENTS) -> str:
        path = f"{self._directory}/{self._group:08x}-{position:016x}.{kind}"
        return path + _TEMPORARY if self._is_copy else path

    def _damaged(self, position: int, problem: str) -> StorageCorrupt:
        """Record that the event at `position` is damaged, and return the error to raise."""
        file = self._firsts[bisect_right(self._firsts, position) - 1]
        text = f"{self._path(file)}: event number {position} is damaged: {problem}"
        self.damage.setdefault(file, text)
        return StorageCorrupt(f"{text}; {CORRUPT_REMEDY}", path=self._directory, position=position, file=file)
