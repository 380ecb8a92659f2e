"""
Converts log entries to and from the records that are stored in etcd. This module performs no I/O.

The leader collects entries into a *batch*, encodes it as [index of the first entry, [data of each entry]], and cuts the
result into pieces. Most batches are a single piece. Each piece is stored as one *record*, which is [previous position,
term, piece, is_last]. An entry without data starts a term.

A `Position` is the number of a record together with a fingerprint of its value. Because each record names the previous
position, a reader notices if etcd's log is no longer the one that it has been reading.

`Backlog` makes the pieces on the leader, and `Records` turns them back into entries on every member.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from coordlib import cbor
from coordlib.node.etcd_log.keyring import Keyring
from coordlib.node.etcd_log.layout import Position, cut, record_key
from coordlib.raft.messages import Entry, EntryKind

__all__ = ["Backlog", "Records"]

GATHER_MS: Final = 2
"""How long the leader may wait for more entries to fill a batch. This is roughly the duration of one transaction."""


class Records:
    """
    Decodes log records from etcd into entries, and tracks how far this member has read.

    Attributes:
        position, term: The position and term of the last record.
        index: The index of the last complete entry.
        committed: The entries that have been read, and that the member has yet to remove and apply.
    """

    def __init__(self, keyring: Keyring) -> None:
        self.committed: deque[Entry] = deque()
        self._keyring = keyring
        self.restart(0, 0, Position())

    def restart(self, index: int, term: int, position: Position) -> None:
        """
        Continue reading at `position` after loading a snapshot.

        Entries that the snapshot already covers will be skipped.
        """
        self.index = index
        self.term = term
        self.position = position
        self.committed.clear()
        self._pieces: list[bytes] = []  # the pieces of the batch that is being read
        # The (last index, term, position) at the end of each batch, starting with the last one that was fully applied.
        self._batch_ends = deque([(index, term, position)])

    def end_before(self, index: int) -> tuple[int, Position]:
        """
        Return the term and record position from which to resume reading the log after a snapshot at `index`.

        This is the end of the last batch of entries that the snapshot covers completely.

        Earlier batches are forgotten, so later calls must not pass a lower index.
        """
        self._forget_batches_before(index)
        _last_index, term, position = self._batch_ends[0]
        return term, position

    def _forget_batches_before(self, index: int) -> None:
        """Shorten `_batch_ends`, so that it starts with the last batch that ends at or before the entry `index`."""
        while len(self._batch_ends) > 1:
            next_end_index, _term, _position = self._batch_ends[1]
            if next_end_index > index:
                break
            self._batch_ends.popleft()

    @property
    def next_key(self) -> bytes:
        return record_key(self.position.number + 1)

    def seal(self, term: int, piece: bytes, is_last: bool) -> bytes:
        """Encode and encrypt `piece` as the next record of the log."""
        return self._keyring.seal(self.next_key, cbor.encode((self.position.encode(), term, piece, is_last)))

    def take(self, value: bytes) -> bool:
        """
        Decode `value` as the next log record, and add any entries that it completes to `committed`.

        Return False if the record does not follow the previous one, which means that the log has diverged.
        """
        previous_position, term, piece, is_last = cbor.read(self._keyring.open(self.next_key, value))
        if previous_position != self.position.encode():
            return False
        if term != self.term:
            self._pieces.clear()  # discard a batch that the previous leader did not finish
        self.position = self.position.after(value)
        self.term = term
        self._pieces.append(piece)
        if is_last:
            first_index, batch = cbor.read(b"".join(self._pieces))
            self._pieces.clear()
            for index, data in enumerate(batch, first_index):
                if index > self.index:  # a snapshot may cover the first entries of this batch
                    self.index = index
                    kind = EntryKind.COMMAND if data else EntryKind.NOOP
                    self.committed.append(Entry(term, index, kind, data))
            self._batch_ends.append((self.index, term, self.position))
            applied_index = self.index - len(self.committed)
            self._forget_batches_before(applied_index)  # a future snapshot covers at least the applied entries
        return True


class Backlog:
    """
    The entries that the leader has accepted, but that etcd has not yet confirmed.

    The leader queues entries with `add`. When `due_ms` arrives, it sends `next_piece` to etcd, and it calls `written`
    once etcd has that piece. A backlog is true while anything remains to be written.

    Attributes:
        last_index: The index of the newest entry.
        sent_index: The index of the newest entry that may have reached etcd.
        size_bytes: The total size of the entries after `sent_index`.
    """

    def __init__(self, index: int, piece_size_bytes: int) -> None:
        self.last_index = index
        self.sent_index = index
        self.size_bytes = 0
        self._last_batch_length = 0  # the number of entries in the last batch
        self._due_ms = 0  # when the wait for more entries ends, or 0 if none has begun
        self._piece_size_bytes = piece_size_bytes
        self._entries: deque[bytes] = deque()  # not in a batch yet
        self._pieces: deque[tuple[bytes, bool]] = deque()  # the unconfirmed (piece, is_last) of the current batch

    def __bool__(self) -> bool:
        return bool(self._entries or self._pieces)

    def due_ms(self, now: int) -> int:
        """
        Return the time at which the next log record should be written to etcd, where 0 means at once.

        After a large batch, its many callers are likely to write again in a moment. So if the waiting entries are fewer
        than a quarter of that batch, wait up to `GATHER_MS` for more, rather than spend a transaction on so few.
        """
        if self._pieces or len(self._entries) >= self._last_batch_length // 4:
            return 0
        if not self._due_ms:
            self._due_ms = now + GATHER_MS
        return self._due_ms

    def add(self, data: bytes) -> int:
        """Queue an entry with the given `data`, and return its log index."""
        self._entries.append(data)
        self.size_bytes += len(data)
        self.last_index += 1
        return self.last_index

    def next_piece(self) -> tuple[bytes, bool]:
        """
        Return (piece, is_last) for the next record to write.

        The result stays the same until `written` is called, because an earlier attempt to write it may still succeed.
        """
        if not self._pieces:
            batch = [self._entries.popleft()]
            size_bytes = len(batch[0])
            size_bytes_max = self._piece_size_bytes * 3 // 4  # leave a quarter for encoding overhead
            while self._entries and size_bytes + len(self._entries[0]) < size_bytes_max:
                batch.append(self._entries.popleft())
                size_bytes += len(batch[-1])
            self._pieces += cut(cbor.encode((self.sent_index + 1, batch)), self._piece_size_bytes)
            self.sent_index += len(batch)
            self._last_batch_length = len(batch)
            self._due_ms = 0
            self.size_bytes -= size_bytes
        return self._pieces[0]

    def written(self) -> None:
        """Drop the piece that `next_piece` returned, because etcd now has it."""
        self._pieces.popleft()
