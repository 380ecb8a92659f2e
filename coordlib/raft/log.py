"""
The log, which tracks how far its entries have been written to disk, committed and applied.

The log writes nothing itself. `RawNode` hands new entries to its caller to be written, and committed entries to be
applied. Old entries are *compacted*, which means that they are discarded because a snapshot of the state machine covers
them. Some entries hold a configuration, and the log tracks those as well.

Only the *tail* of the log is in memory. Of the entries before it, which are *evicted*, the log keeps the term and the
size, and asks its caller for the rest when a follower or the state machine lags that far behind.

::

    0 ......... start_index ... evicted_index ... stable_index ... writing_index ... last_index
      compacted             on disk only      durable       being written     not yet given to the caller

    applying_index <= commit_index <= last_index

Invariant: an entry is evicted only once it is durable, so the disk has exactly that entry at its index.

Votes, leaders and the decision to commit an entry do not belong in this module.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import NamedTuple

from coordlib.errors import invariant
from coordlib.raft.messages import Configuration, Entry, EntryKind, SnapshotMeta

__all__ = ["ENTRY_OVERHEAD_BYTES", "ConfigurationDecoder", "EntryReader", "RaftLog"]

ConfigurationDecoder = Callable[[bytes], Configuration]

EntryReader = Callable[[int], list[Entry]]
"""Returns the durable entry that follows the given index, and any number of later ones."""

ENTRY_OVERHEAD_BYTES = 24
"""
The size counted for each entry in addition to its data.

It approximates the term, index, kind and framing on the wire.
"""

_OBJECT_BYTES = 200  # the memory that an entry in the tail takes in addition to its data
_CONFIGURATION = int(EntryKind.CONFIGURATION)


class _LoggedConfiguration(NamedTuple):
    since: int  # the index of the entry or snapshot that contains it
    configuration: Configuration


def _reconcile(snapshot: SnapshotMeta, entries: Sequence[Entry]) -> tuple[int, int, Iterable[Entry]]:
    """Return the `start_index`, the `start_term` and the entries with which a recovered log begins."""
    if not entries:
        return snapshot.index, snapshot.term, []
    first = entries[0]
    invariant(first.index <= snapshot.index + 1, "log begins at %d, snapshot is at %d", first.index, snapshot.index)
    if first.index > snapshot.index:  # the entries begin immediately after the snapshot
        return snapshot.index, snapshot.term, entries
    offset = snapshot.index - first.index  # where in `entries` the snapshot's last entry would be
    agrees_with_snapshot = offset < len(entries) and entries[offset].term == snapshot.term
    if not agrees_with_snapshot:
        return snapshot.index, snapshot.term, []
    # The log must know the term just before its first entry. The term before `first` is unknown, so `first` only
    # supplies the starting position, and is not kept.
    return first.index, first.term, islice(entries, 1, None)


class RaftLog:
    """
    The log entries since the last compaction, and the metadata of the state machine's newest snapshot.

    Attributes:
        start_index, start_term: The position just before the first entry. It may be lower than `snapshot.index`,
            because some entries are kept for followers that are slightly behind.
        evicted_index: The last entry that is no longer in memory.
        stable_index: The last entry that is durable on this node.
        writing_index: The last entry that has been handed to the caller for writing.
        commit_index: The last entry that is known to be committed.
        applying_index: The last entry that has been handed to the caller for applying.
    """

    def __init__(
        self,
        snapshot: SnapshotMeta,
        entries: Sequence[Entry],
        read_entries: EntryReader,
        tail_size_bytes: int,
        decode_configuration: ConfigurationDecoder,
        counters: Counter[str],
    ) -> None:
        """
        Initialise the log from recovered state, all of which must be durable.

        Args:
            snapshot: The newest durable snapshot or, if there is none, index 0 and term 0 with the initial
                configuration.
            entries: Consecutive entries. They may start before the snapshot (if they were kept for followers), but no
                later than immediately after it. If they contradict the snapshot or end before it, the node crashed
                between storing the snapshot and resetting the log, and they are dropped. The storage layer must drop
                them too, or the next entries would follow a gap. They begin as evicted entries.
            tail_size_bytes: How much of the newest durable entries stays in memory. They are evicted in steps of at
                least this size, and whole writes at a time.

        Raises:
            InvariantViolation: There is a gap between the snapshot and the entries, or within the entries.
        """
        self.decode_configuration = decode_configuration
        self._counters = counters
        self.snapshot = snapshot
        # The snapshot's configuration, followed by those of the later entries in log order.
        self._configurations = [_LoggedConfiguration(snapshot.index, snapshot.configuration)]
        # The newest configuration in the log, which takes effect as soon as it is appended (Thesis §4.1).
        self.configuration = snapshot.configuration
        self._read_entries = read_entries
        self._evicted_terms = array("Q")
        self._evicted_sizes = array("I")  # of their data
        self._read_ahead: list[Entry] = []  # the evicted entries that were last read
        self.start_index, self.start_term, kept = _reconcile(snapshot, entries)
        index = self.start_index
        term = self.start_term
        for entry in kept:
            invariant(entry.index == index + 1, "log has entry %d after %d", entry.index, index)
            invariant(entry.term >= term, "term falls from %d to %d at %d", term, entry.term, entry.index)
            index = entry.index
            term = entry.term
            self._evicted_terms.append(term)
            self._evicted_sizes.append(len(entry.data))
            if entry.kind == _CONFIGURATION and index > snapshot.index:
                self._note_configurations([entry])
        self.evicted_index = index
        self._tail: list[Entry] = []
        self._tail_size_bytes = tail_size_bytes
        # The entries up to `_older_index` are evicted once those after it have filled the tail.
        self._older_index = index
        self._newer_bytes = 0
        self.last_index = index
        self.writing_index = index
        self.stable_index = index
        self.last_term = term
        # How many times entries that had already been handed to the disk were discarded, by a truncation or for a
        # leader's snapshot. `stable_to` uses this count to recognise a write that has been superseded.
        self.rewrites = 0
        self.commit_index = snapshot.index
        self.applying_index = snapshot.index
        # The snapshot that `restore` has received, until `RawNode` hands it to its caller to be installed.
        self.restored: SnapshotMeta | None = None

    # -- reading

    @property
    def configuration_index(self) -> int:
        """The index of the entry or snapshot that contains the newest configuration."""
        return self._configurations[-1].since

    @property
    def previous_configuration(self) -> Configuration:
        """The second newest configuration, or the newest if the log has only one."""
        if len(self._configurations) == 1:
            return self._configurations[0].configuration
        return self._configurations[-2].configuration

    def configuration_at(self, index: int) -> Configuration:
        """Return the configuration that is in force at `index`, which must not be below the snapshot's index."""
        in_force = self._configurations[0].configuration
        for since, configuration in self._configurations:
            if since > index:
                break
            in_force = configuration
        return in_force

    def term_at(self, index: int) -> int:
        """Return the term of the entry at `index`, or -1 if `index` is below `start_index` or above `last_index`."""
        if index == self.last_index:
            return self.last_term
        offset = index - self.start_index - 1
        if offset < 0:  # the entry has been compacted, and only the term at `start_index` is still known
            return self.start_term if offset == -1 else -1
        if index > self.last_index:
            return -1
        if index <= self.evicted_index:
            return self._evicted_terms[offset]
        return self._tail[index - self.evicted_index - 1].term

    def slice(self, after: int, to: int) -> list[Entry]:
        """Return the entries with `after < index <= to`, none of which may have been compacted."""
        entries: list[Entry] = []
        while after + len(entries) < min(to, self.last_index):
            entries += self._entries_after(after + len(entries), to - after - len(entries))
        return entries

    def slice_bounded(self, after: int, count_max: int, size_bytes_max: int) -> tuple[tuple[Entry, ...], int]:
        """
        Return entries after index `after` that fit within the limits, and their total size in bytes.

        The first entry is included even if it exceeds `size_bytes_max`. Of evicted entries, the result may have fewer
        than would fit.
        """
        entries = self._entries_after(after, count_max)
        size = 0
        for position, entry in enumerate(entries):
            size_next = size + len(entry.data) + ENTRY_OVERHEAD_BYTES
            if size_next > size_bytes_max and position > 0:
                return tuple(entries[:position]), size
            size = size_next
        return tuple(entries), size

    def _entries_after(self, after: int, count_max: int) -> list[Entry]:
        """Return up to `count_max` entries after index `after`, with at most one read of the disk."""
        offset = after - self.evicted_index
        if offset >= 0:
            return self._tail[offset : offset + count_max]
        read = self._read_ahead
        if not read or not read[0].index <= after + 1 <= read[-1].index:
            # Beyond the evicted entries, the disk may still have some that the log has replaced.
            read = self._read_entries(after)[: self.evicted_index - after]
            last = read[-1]
            invariant(last.term == self.term_at(last.index), "the disk has another entry %d than the log", last.index)
            self._read_ahead = read
        offset = after + 1 - read[0].index
        entries = read[offset : offset + count_max]
        if entries[-1].index == self.evicted_index:
            entries += self._tail[: count_max - len(entries)]
        return entries

    def _data_sizes(self, after: int, to: int) -> list[int]:
        evicted = self.evicted_index
        sizes = [len(entry.data) for entry in self._tail[max(0, after - evicted) : max(0, to - evicted)]]
        if after >= evicted:
            return sizes
        return [*self._evicted_sizes[after - self.start_index : to - self.start_index], *sizes]

    def size_bytes(self, after: int, to: int) -> int:
        """Return the total size of the entries with `after < index <= to`, including their overhead."""
        sizes = self._data_sizes(after, to)
        return sum(sizes) + ENTRY_OVERHEAD_BYTES * len(sizes)

    def count_before(self, index: int, count_max: int, size_bytes_max: int) -> int:
        """Return how many entries, counting backwards from `index`, fit within the count and size limits."""
        sizes = self._data_sizes(max(self.start_index, index - count_max), index)
        size = 0
        for count, data_size in enumerate(reversed(sizes)):
            size += data_size + ENTRY_OVERHEAD_BYTES
            if size > size_bytes_max:
                return count
        return len(sizes)

    def last_with_term_at_most(self, index: int, term: int) -> int:
        """
        Return the highest index up to `index` whose term is at most `term`. The search stops at `start_index`.

        Terms never decrease along a log, so this is the last point at which a log that has `term` at `index` could
        match this one.
        """
        index = min(index, self.last_index)
        if index <= self.start_index:
            return index
        count = bisect_right(range(self.start_index + 1, index + 1), term, key=self.term_at)
        return self.start_index + count

    # -- changing

    def append(self, entry: Entry) -> None:
        """Append an entry that this node has created as the leader."""
        if entry.kind == _CONFIGURATION:
            self._note_configurations([entry])
        self._tail.append(entry)
        self.last_index = entry.index
        self.last_term = entry.term

    def merge(self, entries: Sequence[Entry]) -> bool:
        """
        Add the leader's entries that this log lacks. They must follow an entry that both logs have.

        The log is truncated only at a real conflict, and never just because the message ends before the log does.
        Otherwise a late message could remove entries that this node has already acknowledged (CCF #5674).

        Returns:
            False if an entry contradicts a committed one, which means that safety was violated elsewhere. The log is
            then unchanged.
        """
        for position, entry in enumerate(entries):
            index = entry.index
            if index <= self.commit_index:
                if self.term_at(index) not in (-1, entry.term):  # -1 if it has been compacted
                    self._counters["conflicts_with_committed"] += 1
                    return False
                continue
            if index <= self.last_index:
                if self.term_at(index) == entry.term:
                    continue  # the log already has this entry
                self._counters["truncated"] += 1
                self._truncate(index)
            # The log now ends just before `entry`, so it lacks all the remaining entries.
            self._tail.extend(entries[position:])
            self.last_index = entries[-1].index
            self.last_term = entries[-1].term
            self._note_configurations(entries[position:])
            break
        return True

    def _note_configurations(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            if entry.kind == _CONFIGURATION:
                self.configuration = self.decode_configuration(entry.data)
                self._configurations.append(_LoggedConfiguration(entry.index, self.configuration))

    def _truncate(self, index: int) -> None:
        """Remove the entries from `index` onwards, along with their configurations. None of them may be committed."""
        self.last_term = self.term_at(index - 1)
        self.last_index = index - 1
        self.evicted_index = min(self.evicted_index, index - 1)
        del self._tail[index - self.evicted_index - 1 :]
        del self._evicted_terms[self.evicted_index - self.start_index :]
        del self._evicted_sizes[self.evicted_index - self.start_index :]
        self._read_ahead = []
        while self._configurations[-1].since >= index:
            self._configurations.pop()
        self.configuration = self._configurations[-1].configuration
        if index <= self.writing_index:
            self.rewrites += 1
            self.writing_index = index - 1
            self.stable_index = min(self.stable_index, index - 1)

    def commit_to(self, index: int) -> None:
        """Mark the entries up to `index` as committed. The commit index never decreases."""
        if index > self.commit_index:
            if index > self.last_index:
                invariant(False, "commit %d past the log's %d", index, self.last_index)
            self.commit_index = index

    def take_unwritten(self) -> list[Entry]:
        """Return the entries that have not been handed to the disk yet, and mark them as being written."""
        entries = self._tail[self.writing_index - self.evicted_index :]
        self.writing_index = self.last_index
        return entries

    def take_committed(self, count_max: int, size_bytes_max: int) -> tuple[tuple[Entry, ...], int]:
        """Return the next committed entries and their size, like `slice_bounded`, and mark them as being applied."""
        count_max = min(count_max, self.commit_index - self.applying_index)
        entries, size = self.slice_bounded(self.applying_index, count_max, size_bytes_max)
        self.applying_index += len(entries)
        return entries, size

    def stable_to(self, written: Sequence[Entry], rewrites: int) -> None:
        """
        Mark the `written` entries and all before them as durable, and evict older entries if the tail is full.

        Args:
            rewrites: The value of `self.rewrites` when the entries were handed to the disk. If the log has been
                truncated since, the call is ignored, even if the log contains the same (term, index) again. For
                example, entry A may be replaced by B, and B by A again, while all three writes are queued. A is not
                safe after the first write, because the second will overwrite it. The write that follows the truncation
                is reported separately, and covers everything before it.
        """
        entry = written[-1]
        if rewrites == self.rewrites and entry.index > self.stable_index:
            if self.term_at(entry.index) != entry.term:
                invariant(False, "durable entry %d has another term than %d", entry.index, entry.term)
            self.stable_index = entry.index
            for entry in written:
                self._newer_bytes += len(entry.data) + _OBJECT_BYTES
            if self._newer_bytes >= self._tail_size_bytes:
                self._evict(up_to=min(self._older_index, self.stable_index))
                self._older_index = self.stable_index
                self._newer_bytes = 0

    def _evict(self, up_to: int) -> None:
        evicted = self._tail[: max(0, up_to - self.evicted_index)]
        self._evicted_terms.extend([entry.term for entry in evicted])
        self._evicted_sizes.extend([len(entry.data) for entry in evicted])
        del self._tail[: len(evicted)]
        self.evicted_index += len(evicted)
        self._read_ahead = []

    def compact(self, meta: SnapshotMeta, start_index: int) -> None:
        """
        Record a newer snapshot of the state machine, and discard the entries up to `start_index`.

        Entries that the snapshot does not cover, or that are not durable yet, are always kept.
        """
        start_index = min(start_index, meta.index, self.stable_index)
        self.snapshot = meta
        if start_index > self.start_index:
            start_term = self.term_at(start_index)
            self._evict(up_to=start_index)
            del self._evicted_terms[: start_index - self.start_index]
            del self._evicted_sizes[: start_index - self.start_index]
            self.start_index = start_index
            self.start_term = start_term
            self.applying_index = max(self.applying_index, start_index)
        later = [logged for logged in self._configurations if logged.since > meta.index]
        self._configurations = [_LoggedConfiguration(meta.index, meta.configuration), *later]
        self.configuration = self._configurations[-1].configuration

    def restore(self, meta: SnapshotMeta) -> None:
        """Discard all entries and restart the log after the leader's snapshot, whose file must already be durable."""
        self._tail = []
        self._read_ahead = []
        del self._evicted_terms[:]
        del self._evicted_sizes[:]
        self.snapshot = meta
        self.restored = meta
        # The log is now empty, so it starts and ends at the snapshot.
        self.start_index = self.last_index = self.writing_index = self.stable_index = meta.index
        self.evicted_index = self.commit_index = self.applying_index = meta.index
        self.start_term = self.last_term = meta.term
        self._configurations = [_LoggedConfiguration(meta.index, meta.configuration)]
        self.configuration = meta.configuration
        self.rewrites += 1

    def check_invariants(self) -> None:
        invariant(self.evicted_index == self.start_index + len(self._evicted_terms), "evicted index is off")
        invariant(self.last_index == self.evicted_index + len(self._tail), "last index is off")
        evicted_term = self._evicted_terms[-1] if self._evicted_terms else self.start_term
        last_term = self._tail[-1].term if self._tail else evicted_term
        invariant(self.last_term == last_term, "last term")
        invariant(self.start_index <= self.snapshot.index, "compacted past the snapshot")
        invariant(self.evicted_index <= self.stable_index, "evicted entries that are not durable")
        invariant(self.stable_index <= self.writing_index <= self.last_index, "durable past the log")
        invariant(self.commit_index <= self.last_index, "commit past the log: was it truncated or lost?")
        invariant(self.snapshot.index <= self.commit_index, "snapshot of entries that are not committed")
        invariant(self.applying_index <= self.commit_index, "applying entries that are not committed")
        invariant(self.configuration_index <= max(self.last_index, self.snapshot.index), "phantom configuration")
        tail = self._tail[-16:]  # only the newest entries, to keep the check cheap
        term = -1
        index = self.last_index - len(tail)
        for entry in tail:
            invariant(entry.index == index + 1 and entry.term >= term, "log is not a log at %d", entry.index)
            index = entry.index
            term = entry.term
