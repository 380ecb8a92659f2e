"""
One process's copy of the eventual maps. It is read and written locally.

Each change of a key gets the next number of this replica. Another replica asks for all changes after the last number that it
has, and merges them (`coordlib.node.gossip`). A key has one number, that of its latest change: a replica that was away
gets it once.

A deletion is remembered as the state of its key. After some days it is forgotten, see `coordlib.node.gossip`.
If deletions need much memory, those of expired keys are forgotten sooner: see `forget_expired`.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from itertools import takewhile
from types import MappingProxyType
from typing import Final, NamedTuple

from coordlib.errors import RemoteProtocolError, UsageError
from coordlib.eventual.clock import HybridClock, milliseconds_of, time_of
from coordlib.eventual.log import ChangeLog, KeyChange, Place, Row
from coordlib.eventual.strategies import FOREVER_MS, STRATEGIES, Stamp, Strategy, strategy_number
from coordlib.quotas import Quotas, exceeded

__all__ = ["OPEN_MAPS_MAX", "Changes", "Contents", "KeyChange", "Replica", "Usage", "Watcher"]

OPEN_MAPS_MAX: Final = 4096  # in one process, because each of its queries names them all
ENTRY_OVERHEAD_BYTES: Final = 300  # of a key in memory, measured
STATE_SIZE_BYTES_MAX: Final = 256 * 1024  # that this process writes
MERGED_SIZE_BYTES_MAX: Final = 4 << 20  # more cannot be sent
TIME_MAX: Final = 1 << 62  # of a stamp: there must be later ones
ROWS_MAX: Final = 2000  # looked at in one call, so that writers wait for less than a millisecond
EXPIRED_SHARE: Final = 16  # expired keys are remembered while deletions need at most this part of the limit


class Usage(NamedTuple):
    """The memory of some maps."""

    live_bytes: int = 0
    deleted_bytes: int = 0


class Changes(NamedTuple):
    """All changes up to a number that somebody does not have yet."""

    rows: list[KeyChange]
    up_to: int
    is_complete: bool  # there is nothing after `up_to`


class Watcher:
    """
    The keys of a map that have changed since the application has last looked, with their states before that.

    So a slow consumer needs no more memory than the map, and misses only what was overwritten meanwhile.

    Args:
        start, stop: Only of keys from `start` on and before `stop`. None: there is no end.

    Attributes:
        taken: Keys with their states, for the application, which removes them.
    """

    __slots__ = ("before", "start", "stop", "taken", "wake")

    def __init__(self, start: bytes = b"", stop: bytes | None = None) -> None:
        self.start, self.stop = start, stop
        self.before: dict[bytes, bytes] = {}
        self.taken: deque[tuple[bytes, bytes]] = deque()
        self.wake: Callable[[], object] = _nobody  # called once, at the next change; must not block or raise

    def changed(self, key: bytes, old: bytes) -> None:
        if key < self.start or (self.stop is not None and key >= self.stop):
            return
        self.before.setdefault(key, old)
        wake, self.wake = self.wake, _nobody
        wake()


def _size_of(key: bytes, state: bytes) -> int:
    return len(key) + len(state) + ENTRY_OVERHEAD_BYTES


def _nobody() -> None:
    """Nobody waits."""


def _with_all_strategies(name: bytes) -> list[bytes]:
    """Return the ids of all maps that can have this name."""
    return [bytes([number]) + name for number in STRATEGIES]


class Contents:
    """The keys of one map. `Replica` changes them; any thread may read them."""

    __slots__ = (
        "count",
        "deleted_bytes",
        "entries",
        "id",
        "live_bytes",
        "strategy",
        "timed",
        "was_awaited",
        "watchers",
    )

    def __init__(self, id: bytes) -> None:
        self.id = id
        self.strategy: Strategy = STRATEGIES[id[0]]
        self.entries: dict[
            bytes, tuple[bytes, int]
        ] = {}  # key -> its state, and the number of its last change
        self.count = 0  # keys that are there
        self.live_bytes = self.deleted_bytes = 0
        self.timed: dict[bytes, int] = {}  # key -> its first time in `Replica._timers`
        self.watchers: tuple[Watcher, ...] = ()
        self.was_awaited = False  # the first use in this process has waited for the keys

    @property
    def name(self) -> str:
        return self.id[1:].decode()

    def live(self, key: bytes) -> bytes | None:
        """The state of a key, or None if it is not there."""
        entry = self.entries.get(key)
        return entry[0] if entry is not None and self.strategy.is_live(entry[0]) else None


class Replica:
    """
    Any thread may write; see `Contents` for reading.

    Args:
        run: Identifies this run of the process.
        size_bytes_max: For the keys that are there. With the deletions, the replica may need twice as much.
        lock: Held during each change. A signal handler may take it again.

    Attributes:
        elsewhere: Of a client: what its member needs for other maps. It counts against the limits, too.
        has_news: Set by writes and new maps. The node thread clears it, and then looks for them.
        wake: Called when it is set.
        horizon_ms: Every forgotten deletion has an earlier stamp. So a new key gets a later one.
        log: The latest change of each key.
        written: The number of this process's own latest write.
    """

    def __init__(
        self,
        run: int,
        clock: HybridClock,
        lock: AbstractContextManager[object],
        *,
        size_bytes_max: int,
    ) -> None:
        self.run = run
        self.clock = clock
        self.maps: dict[bytes, Contents] = {}
        self.log = ChangeLog()
        self.written = 0
        self.horizon_ms = 0
        self._writes = 0  # begun, to see those of signal handlers
        self._unfinished = 0  # writes that have begun and not returned, also those that have raised
        self.live_bytes = self.deleted_bytes = 0
        self.elsewhere = Usage()
        self.has_news = False
        self.wake: Callable[[], None] = lambda: None
        self.lock = lock
        self._size_bytes_max = size_bytes_max
        self._past: dict[int, int] = {}  # earlier run -> its last number that this one has, too
        # Keys that are deleted now, oldest first: (map, key) -> number of the last change before that.
        self._removed: OrderedDict[tuple[bytes, bytes], int] = OrderedDict()
        self._expired: OrderedDict[tuple[bytes, bytes], int] = (
            OrderedDict()
        )  # those of them that have a `last_ms`
        self._timers: list[
            tuple[int, bytes, bytes, int]
        ] = []  # a heap: (when its value ends, map, key, number of the change)

    # -- the application ---------------------------------------------------------------------------------------

    def open(self, name: str, strategy: str) -> Contents:
        """
        The map of this name and strategy.

        Raises:
            UsageError: There is no such strategy.
            QuotaExceeded: `OPEN_MAPS_MAX` other maps are open.
        """
        id = bytes([strategy_number(strategy)]) + name.encode()
        with self.lock:
            if id not in self.maps and len(self.maps) >= OPEN_MAPS_MAX:
                raise exceeded("eventual_maps_max", OPEN_MAPS_MAX, len(self.maps) + 1)
            return self._contents(id)

    def check_strategy(self, contents: Contents) -> None:
        """
        Raises:
            UsageError: The map is empty, and one of the same name with another strategy is not.
        """
        if contents.entries:
            return
        for id in _with_all_strategies(contents.id[1:]):
            if id != contents.id and (other := self.maps.get(id)) is not None and other.entries:
                raise UsageError(
                    f"the eventual map {id[1:].decode()!r} has resolve={other.strategy.name!r}, not "
                    f"{contents.strategy.name!r}: use the same everywhere, or another name"
                )

    def _tell(self) -> None:
        if not self.has_news:
            self.has_news = True
            self.wake()

    def write(self, contents: Contents, key: bytes, change: Callable[[bytes, Stamp], bytes]) -> bytes:
        """
        Change the state of a key by a function of the old one, b"" if there is none. Returns the old one.

        Raises:
            QuotaExceeded: There is no room. Nothing was changed; deletions still work.
        """
        with self.lock:
            entry = contents.entries.get(key)
            old = b"" if entry is None else entry[0]
            time = self.clock.time(contents.strategy.time(old) if old else time_of(self.horizon_ms))
            new = change(old, Stamp(time, self.run))
            if new == old:
                return old
            if contents.strategy.is_live(new):
                self._check_room(contents, key, old, new)
            self._writes = count = self._writes + 1
            self._unfinished += 1
            try:
                self.written = self._put(contents, key, new, None)
            except BaseException:  # of a signal handler, at any place: for example Ctrl-C
                self._mend()
                raise
            if self._writes != count:  # a signal handler has written meanwhile
                self._mend()
            self._unfinished -= 1
        self._tell()
        return old

    def mend_interrupted_write(self) -> None:
        """For a signal handler that gives up the lock of the code that it has interrupted."""
        with self.lock:
            if self._unfinished:
                self._mend()

    def _check_room(self, contents: Contents, key: bytes, old: bytes, new: bytes) -> None:
        size, old_size = _size_of(key, new), _size_of(key, old) if old else 0
        live_growth = size - old_size if old and contents.strategy.is_live(old) else size
        quotas = self.quotas()
        for limit, growth, (used, maximum) in (
            ("eventual_state_size_bytes_max", len(new) - len(old), (len(old), STATE_SIZE_BYTES_MAX)),
            ("eventual_size_bytes_max", live_growth, quotas["eventual_size_bytes_max"]),
            ("eventual_total_bytes_max", size - old_size, quotas["eventual_total_bytes_max"]),
        ):
            if growth > 0 and used + growth > maximum:
                raise exceeded(limit, maximum, used + growth)

    def quotas(self) -> Quotas:
        """How much of each limit is used."""
        live_bytes = self.live_bytes + self.elsewhere.live_bytes
        total_bytes = live_bytes + self.deleted_bytes + self.elsewhere.deleted_bytes
        return {
            "eventual_size_bytes_max": (live_bytes, self._size_bytes_max),
            "eventual_total_bytes_max": (total_bytes, 2 * self._size_bytes_max),
        }

    def usage_without(self, maps: Iterable[bytes]) -> Usage:
        """The memory of all other maps."""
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
        What has changed after the number `since`, oldest first.

        Args:
            size_bytes_max: Of the rows. The first one comes in any case.
            maps: Only the maps with the names of these, whatever their strategy, so that a client notices if its own is
                wrong. Empty: all.
            seen: Run of a replica -> the number up to which the asker has its changes. They are left out.
            coming: Run of a replica -> a number here. Stop before a later change that came from this run: the asker will soon
                have it from there.
        """
        rows: list[KeyChange] = []
        up_to, names = since, {id[1:] for id in maps}
        with self.lock:
            for looked, (number, id, key, source) in enumerate(self._rows(since, names)):
                if looked == ROWS_MAX:
                    return Changes(rows, up_to, False)
                is_known = source is not None and seen.get(source.run, -1) >= source.number
                if not is_known and (not names or id[1:] in names):
                    state = self.maps[id].entries[key][0]
                    size_bytes_max -= len(key) + len(state)
                    if (size_bytes_max < 0 and rows) or (source and coming.get(source.run, number) < number):
                        return Changes(rows, up_to, False)
                    rows.append(KeyChange(id, key, state))
                up_to = number
            return Changes(rows, self.log.last, True)

    def _rows(self, since: int, names: Collection[bytes]) -> Iterable[Row]:
        """The log after a number. The first reading of small maps does not look at the keys of all others."""
        ids = (id for name in names for id in _with_all_strategies(name))
        wanted = [] if since else [self.maps[id] for id in ids if id in self.maps]
        if since or not names or sum(len(contents.entries) for contents in wanted) > ROWS_MAX:
            return self.log.after(since)
        return sorted(
            Row(number, each.id, key, None) for each in wanted for key, (_, number) in each.entries.items()
        )

    def unsaved(
        self, since: int, size_bytes_max: int
    ) -> tuple[list[tuple[bytes, bytes, int, bytes]], int, bool]:
        """
        Map, key, number and state of what has changed after a number, for the disk. Also up to which number that is, and
        whether it is everything.
        """
        rows: list[tuple[bytes, bytes, int, bytes]] = []
        with self.lock:
            for number, id, key, _ in self.log.after(since):
                if size_bytes_max < 0:
                    return rows, rows[-1][2], False
                state = self.maps[id].entries[key][0]
                size_bytes_max -= _size_of(key, state)
                rows.append((id, key, number, state))
            return rows, self.log.last, True

    def restore(self, rows: Iterable[tuple[bytes, bytes, int, bytes]], past: Mapping[int, int]) -> None:
        """
        Begin with what `unsaved` gave to an earlier run. Nothing was read or written yet.

        Args:
            past: Earlier runs -> the last number that this one has of them.
        """
        for id, key, number, state in rows:
            self.log.last = number - 1
            self._put(self._contents(id), key, state, None)
        self._past = dict(past)
        self.log.last = max([self.log.last, *past.values()])

    def merge(self, rows: Iterable[KeyChange], source: Place, *, is_everything: bool = False) -> int:
        """
        Take changes of another replica. Malformed ones are left out. Returns the number of the others.

        Args:
            source: Where they came from, so that they are not sent back.
            is_everything: Give a new number also to keys that are the same here.
        """
        taken = 0
        for id, key, state in rows:
            with self.lock, suppress(RemoteProtocolError):
                contents = self._contents(id)
                old, _ = contents.entries.get(key, (b"", 0))
                new = contents.strategy.merge(old, state)
                if new != old or is_everything:
                    if contents.strategy.time(new) > TIME_MAX or len(new) > MERGED_SIZE_BYTES_MAX:
                        continue
                    self._put(contents, key, new, source if new == state else None)
                taken += 1
        return taken

    def number_of(self, place: Place) -> int:
        """The number up to which somebody has the changes of this replica, if this is the last one that it has read."""
        if place.run == self.run:
            return min(place.number, self.log.last)
        return min(place.number, self._past.get(place.run, 0))

    def sweep(self, up_to: int, before_ms: int) -> None:
        """Delete the keys whose number is at most `up_to` and that were written before a time."""
        with self.lock:
            old = list(takewhile(lambda row: row.number <= up_to, self.log.after(0)))
            for _, id, key, _ in old:
                contents = self.maps[id]
                state, strategy = contents.entries[key][0], contents.strategy
                if strategy.is_live(state) and milliseconds_of(strategy.time(state)) < before_ms:
                    self._put(contents, key, strategy.drop(state), None)

    # -- time --------------------------------------------------------------------------------------------------

    @property
    def next_ms(self) -> int | None:
        """When to call `expire`, on the monotonic clock; None: nothing expires."""
        return self._timers[0][0] if self._timers else None

    def expire(self) -> None:
        """Remove values whose time to live is over. Every replica that has them does the same, so they are not sent."""
        now_ms = self.clock.monotonic(self.clock.now_ms())
        with self.lock:
            for _ in range(ROWS_MAX):
                if not self._timers or self._timers[0][0] > now_ms:
                    return
                at_ms, id, key, seen = heapq.heappop(self._timers)
                contents = self.maps[id]
                if contents.timed.get(key) != at_ms:
                    continue  # there was an earlier one
                del contents.timed[key]
                state, number = contents.entries.get(key, (b"", 0))
                if number == seen or self._is_over(contents, key, state, number):
                    self._store(contents, key, contents.strategy.drop(state), number)

    def remaining_ms(self, contents: Contents, state: bytes) -> int | None:
        """Return the time until a value expires, or None if it has no time to live."""
        now_ms = self.clock.now_ms()
        end_ms = _expiry_ms(contents.strategy, state, now_ms)
        return None if end_ms is None else max(0, end_ms - now_ms)

    def _is_over(self, contents: Contents, key: bytes, state: bytes, number: int) -> bool:
        """Whether the time to live of this value is over. Otherwise a timer is set, if it has one."""
        now_ms = self.clock.now_ms()
        end_ms = _expiry_ms(contents.strategy, state, now_ms)
        if end_ms is None:
            return False
        if end_ms <= now_ms:
            return True
        at_ms = self.clock.monotonic(end_ms)  # it stays right when this clock was wrong and is put back
        if at_ms < contents.timed.get(key, at_ms + 1):
            contents.timed[key] = at_ms
            heapq.heappush(self._timers, (at_ms, contents.id, key, number))
        return False

    def forget(self, up_to: int) -> list[tuple[bytes, bytes]]:
        """Forget some deletions that were made before the change after this number. Returns their maps and keys."""
        gone: list[tuple[bytes, bytes]] = []
        removed = self._removed
        with self.lock:
            for _ in range(min(len(removed), ROWS_MAX)):
                (id, key), before = next(iter(removed.items()))
                if before > up_to:
                    break
                contents = self.maps[id]
                state, _ = contents.entries[key]
                if contents.strategy.time(state) >= time_of(self.horizon_ms):
                    # A wrong clock made this stamp. The deletion still wins over new writes, so it counts as new.
                    self._put(contents, key, state, None)
                    continue
                self._forget(contents, key)
                gone.append((id, key))
        return gone

    def forget_expired(self) -> list[tuple[bytes, bytes]]:
        """
        If deletions need much memory, forget some whose values have expired everywhere. Returns their maps and keys.

        An earlier write that none of the replicas had seen until then is no longer hidden by such a key.
        """
        gone: list[tuple[bytes, bytes]] = []
        expired, now_ms = self._expired, self.clock.now_ms()
        with self.lock:
            for _ in range(min(len(expired), ROWS_MAX)):
                if self.deleted_bytes <= self._size_bytes_max // EXPIRED_SHARE:
                    break
                (id, key), last_ms = next(iter(expired.items()))
                if last_ms < now_ms:
                    self._forget(self.maps[id], key)
                    gone.append((id, key))
                else:
                    expired.move_to_end((id, key))
        return gone

    def _forget(self, contents: Contents, key: bytes) -> None:
        state, number = contents.entries.pop(key)
        self.log.drop(number)
        self._uncount(contents, key, state)

    # -- states ------------------------------------------------------------------------------------------------

    def _contents(self, id: bytes) -> Contents:
        contents = self.maps.get(id)
        if contents is None:
            if len(id) < 2 or id[0] not in STRATEGIES:
                raise RemoteProtocolError(
                    "a map with an unknown strategy: is this node older than the others?"
                )
            contents = self.maps[id] = Contents(id)
            self._tell()
        return contents

    def _put(self, contents: Contents, key: bytes, new: bytes, source: Place | None) -> int:
        """Give a key a new state and a new number. Returns the number."""
        _, last = contents.entries.get(key, (b"", 0))
        if last:
            self.log.drop(last)
        number = self.log.append(contents.id, key, source)
        if self._is_over(contents, key, new, number):
            new = contents.strategy.drop(new)
        self._store(contents, key, new, number)
        return number

    def _store(self, contents: Contents, key: bytes, new: bytes, number: int) -> None:
        old, _ = contents.entries.get(key, (b"", 0))
        if new != old:
            for watcher in contents.watchers:
                watcher.changed(key, old)
        contents.entries[key] = new, number
        was_live = bool(old) and self._uncount(contents, key, old)
        contents.count += self._count(contents, key, new, self.log.last) - was_live

    def _count(self, contents: Contents, key: bytes, state: bytes, last_number: int) -> bool:
        """Note the memory of a state, and that it is a deletion. Returns whether the key is there."""
        size = _size_of(key, state)
        if contents.strategy.is_live(state):
            contents.live_bytes += size
            self.live_bytes += size
            return True
        contents.deleted_bytes += size
        self.deleted_bytes += size
        self._removed[contents.id, key] = last_number
        if (last_ms := contents.strategy.last_ms(state)) < FOREVER_MS:
            self._expired[contents.id, key] = last_ms
        return False

    def _uncount(self, contents: Contents, key: bytes, state: bytes) -> bool:
        """Undo `_count`."""
        size = _size_of(key, state)
        if contents.strategy.is_live(state):
            contents.live_bytes -= size
            self.live_bytes -= size
            return True
        contents.deleted_bytes -= size
        self.deleted_bytes -= size
        del self._removed[contents.id, key]
        self._expired.pop((contents.id, key), None)
        return False

    def _mend(self) -> None:
        """Make everything anew that follows from the states of the keys. Each key has its old state or the new one."""
        is_done = False
        while not is_done:
            with suppress(BaseException):  # another signal. The first one is told to the caller
                self._index()
                is_done = True

    def _index(self) -> None:
        rows = sorted(
            (number, id, key)
            for id, contents in self.maps.items()
            for key, (_, number) in contents.entries.items()
        )
        last = self.log.last
        self.log, self._removed, self._expired, self._timers = ChangeLog(), OrderedDict(), OrderedDict(), []
        self.live_bytes = self.deleted_bytes = 0
        counts = dict.fromkeys(self.maps, 0)
        for contents in self.maps.values():
            contents.timed, contents.live_bytes, contents.deleted_bytes = {}, 0, 0
        for number, id, key in rows:
            contents = self.maps[id]
            state, _ = contents.entries[key]
            self.log.last = max(self.log.last, number - 1)
            number = self.log.append(id, key)
            contents.entries[key] = state, number
            if not self._count(contents, key, state, last):
                continue
            counts[id] += 1
            if self._is_over(contents, key, state, number):
                contents.timed[key] = 0
                heapq.heappush(self._timers, (0, id, key, number))  # `expire` removes it
        self.written = self.log.last = max(self.log.last, last)
        for id, count in counts.items():
            self.maps[id].count = count

    # -- watching ----------------------------------------------------------------------------------------------

    def watch(self, contents: Contents, watcher: Watcher) -> None:
        """Note the keys that change from now on, until `unwatch`."""
        with self.lock:
            contents.watchers += (watcher,)

    def unwatch(self, contents: Contents, watcher: Watcher) -> None:
        """End it, and wake who waits."""
        with self.lock:
            contents.watchers = tuple(other for other in contents.watchers if other is not watcher)
            wake, watcher.wake = watcher.wake, _nobody
            wake()

    def take(self, watcher: Watcher, wake: Callable[[], object]) -> None:
        """Move the keys that have changed to `watcher.taken`. If there are none, `wake` is called at the next change."""
        with self.lock:
            if watcher.before and not watcher.taken:
                taken = deque(watcher.before.items())
                # Without a call between them, where Ctrl-C could come.
                watcher.taken, watcher.before = taken, {}
            watcher.wake = _nobody if watcher.taken else wake


def _expiry_ms(strategy: Strategy, state: bytes, now_ms: int) -> int | None:
    ttl_ms = strategy.ttl_ms(state) if state and strategy.is_live(state) else 0
    # A stamp in the future comes from a wrong clock.
    return min(milliseconds_of(strategy.time(state)), now_ms) + ttl_ms if ttl_ms else None
