"""
A process's local copy of the eventual maps, which serves all of its reads and writes.

`coordlib.api.maps.eventual` reads and writes this replica for the application, and `coordlib.node.gossip` exchanges
its changes with other replicas. The replica numbers its changes consecutively. Another replica requests all changes
after the last number that it has received, and merges them. Only the latest change of each key is kept, as a row of
the `ChangeLog`, so a replica that was offline receives each key once.

A map's strategy decides how concurrent writes are merged (see `strategies`). A *map id* is one byte for the strategy,
followed by the map's name. Besides the value, a key's state holds what the strategy needs, such as the *stamp* of the
write: its time and its writer. A map's `entries` hold each key's state and the number of its last change.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from types import MappingProxyType
from typing import Final, NamedTuple, TypeAlias

from coordlib.errors import RemoteProtocolError, UsageError
from coordlib.eventual.clock import HybridClock, milliseconds_of, time_of
from coordlib.eventual.contents import Contents
from coordlib.eventual.log import ChangeLog, KeyChange, Place, Row, name_of
from coordlib.eventual.strategies import STRATEGIES, strategy_number
from coordlib.eventual.strategies.base import FOREVER_MS, Stamp, Strategy
from coordlib.eventual.strategies.counter import CounterStrategy
from coordlib.eventual.watcher import Watcher
from coordlib.quotas import Quotas, exceeded

__all__ = ["OPEN_MAPS_MAX", "Changes", "KeyChange", "NumberedState", "PeerStates", "Replica", "Usage"]

OPEN_MAPS_MAX: Final = 4096  # per process, because a client lists all its maps in each request for changes
ENTRY_OVERHEAD_BYTES: Final = 300  # the measured memory overhead of a key
STATE_SIZE_BYTES_MAX: Final = 256 * 1024  # for a state that this process writes
MERGED_SIZE_BYTES_MAX: Final = 4 << 20  # for the result of a merge, because a larger state could not be sent
TIME_MAX: Final = 1 << 62  # for a received stamp, so that later stamps for its key still fit into 64 bits
ROWS_MAX: Final = 500  # rows examined per call, so that neither writers nor the receiver are blocked for long
SKIPPED_ROWS_MAX: Final = 65_536  # rows of other maps skipped per call, which takes a few milliseconds
TOMBSTONE_SHARE_DIVISOR: Final = 16  # `forget_expired` acts once tombstones use over 1/16 of the memory limit
UNSEEN_WRITES_MS: Final = 3_600_000  # see `Replica.unseen_writes_ms`


_ABSENT: Final = (b"", 0)  # the state and change number of a key that has no entry

NumberedState: TypeAlias = tuple[bytes, bytes, int, bytes]
"""A key as it is saved: (map id, key, change number, state). It is a plain tuple, because there may be millions."""

PeerStates: TypeAlias = dict[bytes, dict[bytes, bytes]]
"""The states that a peer has sent during a resync, by map id and key. See `Replica.sweep`."""


class Usage(NamedTuple):
    """The memory that a set of maps uses for live keys and for deletions."""

    live_bytes: int = 0
    deleted_bytes: int = 0


class Changes(NamedTuple):
    """A batch of changes for another replica, which brings it up to the change number `up_to`."""

    rows: list[KeyChange]
    up_to: int
    is_complete: bool  # there are no changes after `up_to`


class Replica:
    """
    The local copy of all eventual maps. Any thread may write to it, and reads go directly to each map's `Contents`.

    A member has all maps. A client has only those that it has opened, and exchanges changes with one member.

    Args:
        run: A random number that identifies this run of the process.
        size_bytes_max: The memory limit for live keys. Including deletions, the replica may use twice this amount.
        lock: The lock that is held during each change. It must be reentrant, because a signal handler may write.

    Attributes:
        elsewhere: On a client, the memory that its member uses for other maps, which also counts towards the limits.
        download_replies: On a client, the number of replies that have advanced the loading of newly opened maps.
        absent_from_ms: The time from which this replica counts as cut off, unless it is in sync again before then.
        has_news: Set by each write and each new map. Cleared just before the changes are collected for sending.
        wake: Called when `has_news` becomes true.
        horizon_ms: The time before which tombstones may have been forgotten (see `forget`). New keys get timestamps
            after this time. `coordlib.node.gossip.horizon` advances it.
        log: The latest change of each key.
        written: The change number of the latest local write.
    """

    def __init__(
        self, run: int, clock: HybridClock, lock: AbstractContextManager[object], *, size_bytes_max: int
    ) -> None:
        self.run = run
        self.clock = clock
        self.maps: dict[bytes, Contents] = {}  # by map id
        self.log = ChangeLog()
        self.written = 0
        self.horizon_ms = 0

        # A signal handler can interrupt a write, and leave the log and the totals half updated. These detect that.
        self._started_writes = 0  # if this grows during a write, a handler has written too
        self._unfinished_writes = 0  # writes that are in progress or have raised; see `repair_interrupted_write`

        # The memory used by live keys and by tombstones.
        self.live_bytes = 0
        self.deleted_bytes = 0
        self.elsewhere = Usage()

        self.download_replies = 0
        self._download_idle_since_ms: int | None = None  # see `download_idle_since_ms`
        self.absent_from_ms = 0
        self.has_news = False
        self.wake: Callable[[], None] = lambda: None
        self.lock = lock
        self._size_bytes_max = size_bytes_max
        self._past_runs: dict[int, int] = {}  # for each earlier run, the number of its last change that was restored

        # All tombstones, oldest first, as (map id, key) -> the log's last change number when the tombstone was stored.
        self._tombstones: OrderedDict[tuple[bytes, bytes], int] = OrderedDict()
        # The tombstones that `forget_expired` may discard early, as (map id, key) -> the time after which it may.
        self._expiring_tombstones: OrderedDict[tuple[bytes, bytes], int] = OrderedDict()
        # A heap of (monotonic expiry time, map id, key, change number). These are plain tuples for speed, because any
        # write may add one.
        self._timers: list[tuple[int, bytes, bytes, int]] = []

    # -- the application ---------------------------------------------------------------------------------------

    def open(self, name: str, strategy: str) -> Contents:
        """
        Return the contents of the map with the given name and strategy, creating it if necessary.

        Raises:
            UsageError: There is no such strategy.
            QuotaExceeded: `OPEN_MAPS_MAX` other maps are already open.
        """
        id = bytes([strategy_number(strategy)]) + name.encode()
        with self.lock:
            if id not in self.maps and len(self.maps) >= OPEN_MAPS_MAX:
                raise exceeded("eventual_maps_max", OPEN_MAPS_MAX, len(self.maps) + 1)
            return self._get_or_create_map(id)

    def check_strategy(self, contents: Contents) -> None:
        """Raise UsageError if this map is empty but a map with the same name and a different strategy has data."""
        if contents.entries:
            return
        for id in _map_ids_for(name_of(contents.id)):
            other = self.maps.get(id)
            if id != contents.id and other is not None and other.entries:
                raise UsageError(
                    f"the eventual map {name_of(id).decode()!r} has resolve={other.strategy.name!r}, not "
                    f"{contents.strategy.name!r}: use the same everywhere, or another name"
                )

    def _announce_news(self) -> None:
        if not self.has_news:
            self.has_news = True
            self.wake()

    def write(self, contents: Contents, key: bytes, change: Callable[[bytes, Stamp], bytes]) -> bytes:
        """
        Replace the state of `key` with `change(old, stamp)`, and return the old state, which is b"" for a new key.

        Raises:
            QuotaExceeded: A size limit would be exceeded. Nothing was changed, and deletions are still possible.
        """
        with self.lock:
            old, _ = contents.entries.get(key, _ABSENT)
            # The write must win over the key's current state, or over any tombstone of it that has been forgotten.
            seen_time = contents.strategy.time(old) if old else time_of(self.horizon_ms)
            time = self.clock.time(seen_time)
            new = change(old, Stamp(time, self.run))
            if new == old:
                return old
            if contents.strategy.is_live(new):
                self._check_room(contents, key, old, new)
            started_writes = self._started_writes + 1
            self._started_writes = started_writes
            self._unfinished_writes += 1
            try:
                self.written = self._log_and_store(contents, key, new, source=None)
            except BaseException:  # a signal handler can raise at any point, as with Ctrl-C
                self._rebuild_despite_signals()
                raise
            if self._started_writes != started_writes:  # a signal handler wrote in the meantime
                self._rebuild_despite_signals()
            self._unfinished_writes -= 1
        self._announce_news()
        return old

    # -- a client's download of the maps that it opens -------------------------------------------------------

    def note_download(self, loaded: Iterable[bytes] = ()) -> None:
        """Record that a reply has advanced the download, and has completed the maps whose ids are in `loaded`."""
        with self.lock:
            self.download_replies += 1
            self._download_idle_since_ms = None
            for id in loaded:
                self.maps[id].is_loaded = True

    def download_idle_since_ms(self, contents: Contents, now_ms: int) -> int | None:
        """
        Return the time since which the application has been waiting for any map without a reply.

        Return None if `contents` is loaded. Otherwise the wait begins at `now_ms`, unless it has begun already.
        """
        with self.lock:
            if contents.is_loaded:
                return None
            if self._download_idle_since_ms is None:
                self._download_idle_since_ms = now_ms
            return self._download_idle_since_ms

    # -- memory limits ---------------------------------------------------------------------------------------

    def _check_room(self, contents: Contents, key: bytes, old: bytes, new: bytes) -> None:
        """Raise QuotaExceeded if replacing the state `old` with the live state `new` would exceed a limit."""
        was_live = contents.strategy.is_live(old)
        if was_live and len(new) <= len(old):
            return
        size = _size_of(key, new)
        old_size = _size_of(key, old) if old else 0
        live_growth = size - old_size if was_live else size
        quotas = self.quotas()
        # Each row has the name of a limit, the bytes that this write adds to its usage, and its (usage, maximum).
        for limit, growth, (used, maximum) in (
            ("eventual_state_size_bytes_max", len(new) - len(old), (len(old), STATE_SIZE_BYTES_MAX)),
            ("eventual_size_bytes_max", live_growth, quotas["eventual_size_bytes_max"]),
            ("eventual_total_bytes_max", size - old_size, quotas["eventual_total_bytes_max"]),
        ):
            # A write that does not increase the usage is allowed even if merges have already exceeded the limit.
            if growth > 0 and used + growth > maximum:
                raise exceeded(limit, maximum, used + growth)

    def quotas(self) -> Quotas:
        """Return the current usage and the maximum of each memory limit."""
        live_bytes = self.live_bytes + self.elsewhere.live_bytes
        total_bytes = live_bytes + self.deleted_bytes + self.elsewhere.deleted_bytes
        return {
            "eventual_size_bytes_max": (live_bytes, self._size_bytes_max),
            "eventual_total_bytes_max": (total_bytes, 2 * self._size_bytes_max),
        }

    @property
    def unseen_writes_ms(self) -> int:
        """
        How long `forget_expired` must spare a new deletion of a missing key, in case an earlier write is on its way.

        It is 0 once deletions take half of the memory limit, so that deleting missing keys leaves room for writes.
        """
        deleted_bytes = self.deleted_bytes + self.elsewhere.deleted_bytes
        return UNSEEN_WRITES_MS if deleted_bytes < self._size_bytes_max // 2 else 0

    def usage_without(self, maps: Iterable[bytes]) -> Usage:
        """Return the memory used by all maps except those whose ids are in `maps`."""
        known = [self.maps[id] for id in maps if id in self.maps]
        return Usage(
            max(0, self.live_bytes - sum(contents.live_bytes for contents in known)),
            max(0, self.deleted_bytes - sum(contents.deleted_bytes for contents in known)),
        )

    # -- other replicas ----------------------------------------------------------------------------------------

    def changes(
        self,
        since: int,
        size_bytes_max: int,
        *,
        maps: Collection[bytes] = (),
        seen: Mapping[int, int] = MappingProxyType({}),
        coming: Mapping[int, int] = MappingProxyType({}),
    ) -> Changes:
        """
        Return the changes after the change number `since`, oldest first.

        Args:
            size_bytes_max: The maximum total size of the rows. The first row is always included.
            maps: If not empty, only include maps with the same names as these. Their strategies are ignored, so that a
                client can detect that it uses the wrong one.
            seen: Maps other replicas' run ids to the last change that the requester has received from each. Changes
                that the requester already has are omitted.
            coming: The replicas whose recent changes the requester will soon receive directly, as run id -> a change
                number of this replica. With {B: 70}, the batch ends before the first change after number 70 that came
                from B, so that the requester does not get that change from both B and this replica.
        """
        rows: list[KeyChange] = []
        up_to = since
        room_bytes = size_bytes_max
        with self.lock:
            candidates, end = self._candidate_rows(since, maps)
            for examined, (number, id, key, source_run, source_number) in enumerate(candidates):
                if examined == ROWS_MAX:
                    return Changes(rows, up_to, is_complete=False)
                requester_has_it = source_run and seen.get(source_run, -1) >= source_number
                if not requester_has_it:
                    state, _ = self.maps[id].entries[key]
                    room_bytes -= len(key) + len(state)
                    is_full = room_bytes < 0 and rows  # the first row is included whatever its size
                    is_coming = source_run and source_run in coming and number > coming[source_run]
                    if is_full or is_coming:
                        return Changes(rows, up_to, is_complete=False)
                    rows.append(KeyChange(id, key, state))
                up_to = number
            return Changes(rows, end, is_complete=end == self.log.last)

    def _candidate_rows(self, since: int, maps: Collection[bytes]) -> tuple[Iterable[Row], int]:
        """
        Return the next rows of `maps` after the change number `since`, and the last change number that they cover.

        If `since` is 0 and the maps are small, their rows are built from their entries. That spares a client that opens
        a small map from waiting for a scan of the whole log.
        """
        if not maps:
            return self.log.after(since), self.log.last
        names = {name_of(id) for id in maps}
        if not since:
            wanted = self._maps_named(names)
            if sum(len(contents.entries) for contents in wanted) <= ROWS_MAX:
                return _rows_of(wanted), self.log.last
        end = self.log.end_of_scan(since, SKIPPED_ROWS_MAX)
        return self.log.after(since, names, end), end

    def _maps_named(self, names: Iterable[bytes]) -> list[Contents]:
        """Return the maps that have one of these names, whatever their strategy."""
        maps = []
        for name in names:
            maps += [self.maps[id] for id in _map_ids_for(name) if id in self.maps]
        return maps

    def merge(self, rows: Iterable[KeyChange], source: Place, *, peer_states: PeerStates | None = None) -> int:
        """
        Merge changes from another replica, skipping malformed rows, and return the number of rows that were accepted.

        Args:
            source: The sender's run and change number, which are recorded so that the changes are not sent back.
            peer_states: During a resync, the received states are added to this for `sweep`.
        """
        accepted = 0
        for id, key, state in rows:
            with self.lock:
                try:
                    contents = self._get_or_create_map(id)
                    old, _ = contents.entries.get(key, _ABSENT)
                    new = contents.strategy.merge(old, state)
                except RemoteProtocolError:  # a malformed map id or state
                    continue
                if peer_states is not None:
                    peer_states.setdefault(id, {})[key] = old if old == state else state  # `old` costs no memory
                if new != old:
                    if contents.strategy.time(new) > TIME_MAX or len(new) > MERGED_SIZE_BYTES_MAX:
                        continue  # the row is not accepted, and the key keeps its old state
                    # If merging has produced a state that the sender does not have, it must be sent back too.
                    origin = source if new == state else None
                    self._log_and_store(contents, key, new, origin)
                accepted += 1
        return accepted

    def number_of(self, place: Place) -> int:
        """
        Return the change number after which a reader resumes, given its position, which may predate a restart.

        A restart loses the changes that were not saved, and their numbers are assigned again. So a position in an
        earlier run only counts up to the last change that was restored from it, and one in an unknown run counts as 0.
        """
        if place.run == self.run:
            return min(place.number, self.log.last)
        return min(place.number, self._past_runs.get(place.run, 0))

    def sweep(self, peer_states: PeerStates, before_ms: int, absence_ms: int) -> None:
        """
        Finish a resync by deleting whatever was written before `before_ms` and is missing from `peer_states`.

        A replica resyncs if it was out of touch for so long that it may have missed a deletion whose tombstone has
        since been forgotten. It merges everything that a peer has, and then calls this method. A deleted key may have
        been written again, so each element of a set and each tally of a counter is judged separately. So is anything
        that another replica has sent during the resync, because that one may be just as stale.

        Args:
            before_ms: The time before which the peer may have forgotten a write together with its deletion.
            absence_ms: How long a replica is out of sync before it counts as cut off. It continues its tally of a
                counter until then, so a tally can be that much younger than a deletion that its writer has missed.
        """
        with self.lock:
            for id, contents in self.maps.items():
                strategy = contents.strategy
                before = time_of(before_ms + absence_ms if isinstance(strategy, CounterStrategy) else before_ms)
                sent = peer_states.get(id, {})
                different = [(key, state) for key, (state, _) in contents.entries.items() if state != sent.get(key)]
                for key, state in different:
                    kept = strategy.sweep(state, sent.get(key, b""), before)
                    if kept != state:
                        self._log_and_store(contents, key, kept, source=None)

    # -- saving to disk --------------------------------------------------------------------------------------

    def unsaved(self, since: int, size_bytes_max: int) -> tuple[list[NumberedState], int, bool]:
        """
        Return the changes after `since` that need to be written to disk, up to about `size_bytes_max`.

        The result consists of the (map, key, number, state) rows, the last change number that they cover, and a flag
        that is True if no more changes remain.
        """
        rows: list[NumberedState] = []
        up_to = since
        room_bytes = size_bytes_max
        with self.lock:
            for number, id, key, _, _ in self.log.after(since):
                if room_bytes < 0:
                    return rows, up_to, False
                state, _ = self.maps[id].entries[key]
                room_bytes -= _size_of(key, state)
                rows.append((id, key, number, state))
                up_to = number
            return rows, self.log.last, True

    def restore(self, rows: Iterable[NumberedState], past: Mapping[int, int]) -> None:
        """
        Load the rows that were saved to disk before a restart (see `unsaved`). Call this before any read or write.

        Args:
            past: Maps the id of each earlier run of this process to the number of the last change saved from that run.
        """
        for id, key, number, state in rows:
            self.log.last = number - 1  # so that the change gets its original number
            self._log_and_store(self._get_or_create_map(id), key, state, source=None)
        self._past_runs = dict(past)
        self.log.last = max([self.log.last, *past.values()])

    # -- expiry ----------------------------------------------------------------------------------------------

    @property
    def next_ms(self) -> int | None:
        """The monotonic time at which `expire` should next be called, or None if no value is due to expire."""
        return self._timers[0][0] if self._timers else None

    def expire(self) -> None:
        """
        Remove a batch of values whose time to live has passed.

        Every replica does this independently, so the removals are not sent to other replicas.
        """
        monotonic_now_ms = self.clock.monotonic(self.clock.now_ms())
        with self.lock:
            for _ in range(ROWS_MAX):
                if not self._timers or self._timers[0][0] > monotonic_now_ms:
                    return
                due_ms, id, key, number_when_set = heapq.heappop(self._timers)
                contents = self.maps[id]
                if contents.timer_times_ms.get(key) != due_ms:
                    continue  # this timer was superseded by an earlier one
                del contents.timer_times_ms[key]
                state, number = contents.entries.get(key, _ABSENT)
                # If the key has changed since the timer was set, its new value has its own time to live, or none.
                is_unchanged = number == number_when_set
                if is_unchanged or self._is_expired_else_set_timer(contents, key, state, number):
                    self._store(contents, key, contents.strategy.tombstone_of(state), number)

    def remaining_ms(self, contents: Contents, state: bytes) -> int | None:
        """Return the time until a value expires, or None if it has no time to live."""
        now_ms = self.clock.now_ms()
        end_ms = _expiry_ms(contents.strategy, state, now_ms)
        return None if end_ms is None else max(0, end_ms - now_ms)

    def _is_expired_else_set_timer(self, contents: Contents, key: bytes, state: bytes, number: int) -> bool:
        """Return True if the value in `state` has expired. Otherwise, set a timer for it if it has a time to live."""
        now_ms = self.clock.now_ms()
        end_ms = _expiry_ms(contents.strategy, state, now_ms)
        if end_ms is None:
            return False
        if end_ms <= now_ms:
            return True
        due_ms = self.clock.monotonic(end_ms)  # monotonic, so that it survives a correction of the clock
        existing_due_ms = contents.timer_times_ms.get(key)
        if existing_due_ms is None or due_ms < existing_due_ms:
            contents.timer_times_ms[key] = due_ms
            heapq.heappush(self._timers, (due_ms, contents.id, key, number))
        return False

    # -- forgetting tombstones -------------------------------------------------------------------------------

    def forget(self, up_to: int) -> list[tuple[bytes, bytes]]:
        """
        Discard a batch of tombstones for keys that were deleted at or before the change number `up_to`.

        A tombstone keeps an older write that arrives late from bringing its key back, so it is only forgotten after a
        few days. Return the (map, key) pair of each discarded tombstone.
        """
        forgotten: list[tuple[bytes, bytes]] = []
        tombstones = self._tombstones
        with self.lock:
            for _ in range(min(len(tombstones), ROWS_MAX)):
                (id, key), stored_at_number = next(iter(tombstones.items()))
                if stored_at_number > up_to:
                    break
                contents = self.maps[id]
                state, _ = contents.entries[key]
                if contents.strategy.time(state) >= time_of(self.horizon_ms):
                    # The stamp is not before the horizon, so it came from a clock that was ahead. A write to a
                    # forgotten key is only sure to be later than the horizon, and could lose to this tombstone on
                    # another replica. So keep the tombstone, and treat it as a new change.
                    self._log_and_store(contents, key, state, source=None)
                    continue
                self._forget_key(contents, key)
                forgotten.append((id, key))
        return forgotten

    def forget_expired(self) -> list[tuple[bytes, bytes]]:
        """
        Discard a batch of tombstones for keys that have expired on all replicas, if tombstones use too much memory.

        Return their (map, key) pairs. Once a key's tombstone is gone, an older write to that key can become visible if
        it arrives late.
        """
        forgotten: list[tuple[bytes, bytes]] = []
        expiring = self._expiring_tombstones
        now_ms = self.clock.now_ms()
        with self.lock:
            for _ in range(min(len(expiring), ROWS_MAX)):
                if self.deleted_bytes <= self._size_bytes_max // TOMBSTONE_SHARE_DIVISOR:
                    break
                (id, key), live_until_ms = next(iter(expiring.items()))
                if live_until_ms < now_ms:
                    self._forget_key(self.maps[id], key)
                    forgotten.append((id, key))
                else:
                    expiring.move_to_end((id, key))  # not yet due, so let the tombstones behind it be examined
        return forgotten

    def _forget_key(self, contents: Contents, key: bytes) -> None:
        state, number = contents.entries.pop(key)
        self.log.drop(number)
        self._remove_tombstone(contents, key, state)

    # -- storing states --------------------------------------------------------------------------------------

    def _get_or_create_map(self, id: bytes) -> Contents:
        """Return the map with this id, creating it if necessary. Raise `RemoteProtocolError` if the id is invalid."""
        contents = self.maps.get(id)
        if contents is None:
            if len(id) < 2 or id[0] not in STRATEGIES:  # an id is a strategy's number and a name that is not empty
                raise RemoteProtocolError("a map with an unknown strategy: is this node older than the others?")
            contents = Contents(id)
            self.maps[id] = contents
            self._announce_news()
        return contents

    def _log_and_store(self, contents: Contents, key: bytes, new: bytes, source: Place | None) -> int:
        """
        Store a new state for `key`, log the change, and return its change number.

        `source` is the place in another replica's log that the state came from, or None if it arose here.
        """
        _, old_number = contents.entries.get(key, _ABSENT)
        if old_number:
            self.log.drop(old_number)
        number = self.log.append(contents.id, key, source)
        if contents.strategy.ttl_ms(new) and self._is_expired_else_set_timer(contents, key, new, number):
            new = contents.strategy.tombstone_of(new)
        self._store(contents, key, new, number)
        return number

    def _store(self, contents: Contents, key: bytes, new: bytes, number: int) -> None:
        """Store a new state for `key` without logging it, notify the watchers, and update the totals."""
        old, _ = contents.entries.get(key, _ABSENT)
        was_live = contents.strategy.is_live(old)
        is_live = contents.strategy.is_live(new)
        # A deletion of a missing key changes nothing that a watch could report.
        if contents.watchers and new != old and (was_live or is_live):
            for watcher in contents.watchers:
                watcher.changed(key, old)
        if is_live:
            contents.listed_keys.add(key)
        contents.entries[key] = new, number
        live_growth = (_size_of(key, new) if is_live else 0) - (_size_of(key, old) if was_live else 0)
        contents.live_bytes += live_growth
        self.live_bytes += live_growth
        contents.count += is_live - was_live
        if old and not was_live:
            self._remove_tombstone(contents, key, old)
        if not is_live:
            self._add_tombstone(contents, key, new, self.log.last)
            contents.unlist(key)

    def _add_tombstone(self, contents: Contents, key: bytes, state: bytes, last_number: int) -> None:
        """Count a tombstone's memory, and queue it to be forgotten once `forget` reaches `last_number`."""
        size = _size_of(key, state)
        contents.deleted_bytes += size
        self.deleted_bytes += size
        self._tombstones[contents.id, key] = last_number
        if (live_until_ms := contents.strategy.live_until_ms(state)) < FOREVER_MS:
            self._expiring_tombstones[contents.id, key] = live_until_ms

    def _remove_tombstone(self, contents: Contents, key: bytes, state: bytes) -> None:
        """Reverse `_add_tombstone`."""
        size = _size_of(key, state)
        contents.deleted_bytes -= size
        self.deleted_bytes -= size
        del self._tombstones[contents.id, key]
        self._expiring_tombstones.pop((contents.id, key), None)

    # -- repair after a signal -------------------------------------------------------------------------------

    # A signal handler can interrupt a write at any point, and can raise or write in turn. So the maps' `entries` are
    # the only source of truth. The log, timers, totals and listed keys are *indexes*, which are rebuilt afterwards.

    def repair_interrupted_write(self) -> None:
        """
        Rebuild the replica's indexes if a write was interrupted.

        A signal handler may close the cluster in the middle of a write. The node thread needs `lock` in order to stop,
        so the handler releases it. The handler must call this first, or that thread would see a half-finished write.
        """
        with self.lock:
            if self._unfinished_writes:
                self._rebuild_despite_signals()

    def _rebuild_despite_signals(self) -> None:
        """
        Rebuild the indexes after an interrupted write.

        The entries need no repair, because one assignment replaces an entry: each key has either its old state or its
        new one.
        """
        is_done = False
        while not is_done:
            # If another signal handler raises in here, drop its exception and start again.
            with suppress(BaseException):
                self._rebuild_indexes()
                is_done = True

    def _rebuild_indexes(self) -> None:
        """Rebuild everything that is derived from the maps' entries. Each key gets a new row in a new log."""
        rows = []
        for id, contents in self.maps.items():
            rows += [(number, id, key) for key, (_, number) in contents.entries.items()]
        rows.sort()
        old_last = self.log.last
        self._clear_indexes()
        for old_number, id, key in rows:
            contents = self.maps[id]
            state, _ = contents.entries[key]
            self.log.last = max(self.log.last, old_number - 1)  # the key keeps its number, unless that is taken
            number = self.log.append(id, key)
            contents.entries[key] = state, number
            if not contents.strategy.is_live(state):
                self._add_tombstone(contents, key, state, old_last)
                continue
            size = _size_of(key, state)
            contents.live_bytes += size
            self.live_bytes += size
            if self._is_expired_else_set_timer(contents, key, state, number):
                # The value has already expired. A timer for time 0 makes the next call of `expire` remove it.
                contents.timer_times_ms[key] = 0
                heapq.heappush(self._timers, (0, id, key, number))
        last = max(self.log.last, old_last)
        self.written = last  # the interrupted write may not have recorded its own number
        self.log.last = last
        for contents in self.maps.values():
            contents.listed_keys = set(filter(contents.live, contents.entries))
            contents.count = len(contents.listed_keys)

    def _clear_indexes(self) -> None:
        # Python can run a signal handler during any call. So make the calls first, and then only assign.
        log = ChangeLog()
        tombstones: OrderedDict[tuple[bytes, bytes], int] = OrderedDict()
        expiring: OrderedDict[tuple[bytes, bytes], int] = OrderedDict()
        self.log = log
        self._tombstones = tombstones
        self._expiring_tombstones = expiring
        self._timers = []
        self.live_bytes = 0
        self.deleted_bytes = 0
        for contents in self.maps.values():
            contents.timer_times_ms = {}
            contents.live_bytes = 0
            contents.deleted_bytes = 0

    # -- watching ----------------------------------------------------------------------------------------------

    def watch(self, contents: Contents, watcher: Watcher) -> None:
        """Register `watcher`, so that it records the keys that change until `unwatch` is called."""
        with self.lock:
            contents.watchers += (watcher,)

    def unwatch(self, contents: Contents, watcher: Watcher) -> None:
        """Unregister `watcher`, and wake any consumer that is waiting on it."""
        with self.lock:
            contents.watchers = tuple(other for other in contents.watchers if other is not watcher)
            watcher.wake_consumer()

    def collect_changes(self, watcher: Watcher, wake: Callable[[], object]) -> None:
        """Move the changed keys to `watcher.ready`. If there are none, call `wake` on the next change."""
        with self.lock:
            watcher.collect(wake)


def _expiry_ms(strategy: Strategy, state: bytes, now_ms: int) -> int | None:
    """Return when the value in `state` expires, or None if there is no value or it has no time to live."""
    if not state or not strategy.is_live(state):
        return None
    ttl_ms = strategy.ttl_ms(state)
    if not ttl_ms:
        return None
    written_ms = min(milliseconds_of(strategy.time(state)), now_ms)  # a stamp in the future comes from a wrong clock
    return written_ms + ttl_ms


def _size_of(key: bytes, state: bytes) -> int:
    return len(key) + len(state) + ENTRY_OVERHEAD_BYTES


def _map_ids_for(name: bytes) -> list[bytes]:
    """Return the map ids for `name`, one for each strategy."""
    return [bytes([number]) + name for number in STRATEGIES]


def _rows_of(maps: Iterable[Contents]) -> list[Row]:
    """Return a row for each key of `maps`, in the order of their last changes, without using the log."""
    rows = []
    for contents in maps:
        rows += [(number, contents.id, key, 0, 0) for key, (_, number) in contents.entries.items()]
    return sorted(rows)
