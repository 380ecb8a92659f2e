"""
Turns entries into the records of a log in etcd, and back. Sans-I/O.

Disk: a record is [position before it, term, piece, is it the last piece]. The pieces of a batch together are
[index of the first entry, data of each entry]. An entry without data opens a term.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from coordlib import cbor
from coordlib.node.etcd.keyring import Keyring
from coordlib.node.etcd.layout import Position, cut, record_key
from coordlib.raft.messages import Entry, EntryKind

__all__ = ["Backlog", "Records"]

GATHER_MS: Final = 2  # about the time of one transaction


class Records:
    """
    The log as far as this member has read it.

    Attributes:
        position, term: Of the last record.
        index: Of the last complete entry.
        committed: See `OrderedLog`.
    """

    def __init__(self, keyring: Keyring) -> None:
        self.committed: deque[Entry] = deque()
        self._keyring = keyring
        self.restart(0, 0, Position())

    def restart(self, index: int, term: int, position: Position) -> None:
        """Go on after a snapshot. The batch after `position` may begin with entries that the snapshot has."""
        self.index, self.term, self.position = index, term, position
        self.committed.clear()
        self._pieces: list[bytes] = []
        self._ends = deque([(index, term, position)])  # of the batches from the last applied one on

    def end_before(self, index: int) -> tuple[int, Position]:
        """Term and position for a snapshot of this index. Earlier indexes cannot be asked for afterwards."""
        while len(self._ends) > 1 and self._ends[1][0] <= index:
            self._ends.popleft()
        return self._ends[0][1:]

    @property
    def next_key(self) -> bytes:
        return record_key(self.position.number + 1)

    def seal(self, term: int, piece: bytes, is_last: bool) -> bytes:
        """Make the next record."""
        return self._keyring.seal(self.next_key, cbor.encode((self.position.encode(), term, piece, is_last)))

    def take(self, value: bytes) -> bool:
        """Read the next record. Returns False if it belongs to another history than those before it."""
        before, term, piece, is_last = cbor.read(self._keyring.open(self.next_key, value))
        if before != self.position.encode():
            return False
        if term != self.term:
            self._pieces.clear()  # the last leader has not finished its entry
        self.position, self.term = self.position.after(value), term
        self._pieces.append(piece)
        if is_last:
            first, batch = cbor.read(b"".join(self._pieces))
            self._pieces.clear()
            for index, data in enumerate(batch, first):
                if index > self.index:
                    self.index = index
                    self.committed.append(
                        Entry(term, index, EntryKind.COMMAND if data else EntryKind.NOOP, data)
                    )
            self._ends.append((self.index, term, self.position))
            self.end_before(self.index - len(self.committed))
        return True


class Backlog:
    """
    The entries of a leader that etcd has not confirmed.

    Attributes:
        last_index: Of the newest entry.
        sent_index: Of the newest entry that etcd may have.
        size_bytes: Of the entries after that one.
    """

    def __init__(self, index: int, piece_size_bytes: int) -> None:
        self.last_index = self.sent_index = index
        self.size_bytes = self._batch_count = self._due_ms = 0
        self._piece_size_bytes = piece_size_bytes
        self._entries: deque[bytes] = deque()
        self._pieces: deque[tuple[bytes, bool]] = deque()

    def __bool__(self) -> bool:
        return bool(self._entries or self._pieces)

    def due_ms(self, now: int) -> int:
        """When to write. After a large batch, the first entry waits a moment for those of the other callers."""
        if self._pieces or len(self._entries) >= self._batch_count // 4:
            return 0
        self._due_ms = self._due_ms or now + GATHER_MS
        return self._due_ms

    def add(self, data: bytes) -> int:
        """Returns the index."""
        self._entries.append(data)
        self.size_bytes += len(data)
        self.last_index += 1
        return self.last_index

    def next_piece(self) -> tuple[bytes, bool]:
        """The content of the next record. It stays the same until `written`: an earlier attempt may still arrive."""
        if not self._pieces:
            batch = [self._entries.popleft()]
            size_bytes = len(batch[0])
            while self._entries and size_bytes + len(self._entries[0]) < self._piece_size_bytes * 3 // 4:
                batch.append(self._entries.popleft())  # the last quarter is room for the encoding
                size_bytes += len(batch[-1])
            self._pieces += cut(cbor.encode((self.sent_index + 1, batch)), self._piece_size_bytes)
            self.sent_index += len(batch)
            self._batch_count, self._due_ms = len(batch), 0
            self.size_bytes -= size_bytes
        return self._pieces[0]

    def written(self) -> None:
        self._pieces.popleft()
