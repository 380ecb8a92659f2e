"""
Writes this member's own snapshots to its disk. This module performs no I/O.

A snapshot is written in chunks, at most a few per iteration of the node's loop, so that heartbeats are never delayed.
`ReplicatedLog` decides when the next chunk is due.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from coordlib.machine.snapshots import SnapshotSource
from coordlib.node.actions import (
    OWN,
    AbortSnapshot,
    Actions,
    BeginSnapshot,
    FinishSnapshot,
    WriteSnapshot,
)
from coordlib.raft.messages import Configuration, Entry, SnapshotMeta

__all__ = ["SnapshotSaver"]

SAVING_PACE: Final = 4
"""
The number of snapshot bytes to write for each byte that is appended to the log in the meantime.

The snapshot has to outpace the log, which cannot be compacted until the snapshot is complete.
"""


class SnapshotSaver:
    """Writes a snapshot of this member's state to its own disk, a few chunks at a time."""

    def __init__(self, out: Actions, chunk_size_bytes: int) -> None:
        self._out = out
        self._chunk_size_bytes = chunk_size_bytes
        self._meta = SnapshotMeta(index=0, term=0, configuration=Configuration(()))  # a placeholder until `begin`
        self._source: SnapshotSource | None = None  # what is being written
        self.is_writing = False  # True from `begin` until the snapshot is finished or aborted
        self.size_bytes = 0  # written so far
        self._due_bytes = 0  # what should have been written by now, to keep pace with the log

    def begin(self, meta: SnapshotMeta, source: SnapshotSource) -> None:
        self._meta = meta
        self._source = source
        self.is_writing = True
        self.size_bytes = 0
        self._due_bytes = 0
        self._out.disk.append(BeginSnapshot(OWN, meta))

    def log_grew(self, entries: Sequence[Entry]) -> None:
        """Record new log entries, with which a snapshot in progress has to keep pace."""
        if self.is_writing:
            self._due_bytes += SAVING_PACE * sum([len(entry.data) for entry in entries])

    @property
    def is_behind(self) -> bool:
        """True if a snapshot is being written, and has not kept pace with the log."""
        return self.is_writing and self.size_bytes < self._due_bytes

    def write_next_chunk(self) -> None:
        """Write the next chunk, or finish the snapshot if there is none. Call this only while `is_writing`."""
        assert self._source is not None
        data = self._source.next(self._chunk_size_bytes)
        if data is None:
            self._source.close()
            self._source = None
            self.is_writing = False
            self._out.disk.append(FinishSnapshot(OWN, self._meta))
        else:
            self.size_bytes += len(data)
            self._out.disk.append(WriteSnapshot(OWN, data))

    def abort(self) -> None:
        if self._source is not None:
            self._source.close()
            self._source = None
            self.is_writing = False
            self._out.disk.append(AbortSnapshot(OWN))
