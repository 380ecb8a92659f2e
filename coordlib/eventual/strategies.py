"""
Merge strategies for the keys of eventual maps (state-based CRDTs).

Each process writes to its own copy of a map, called a *replica*, so two processes can change a key concurrently. The
map's strategy decides what the key holds once their replicas have exchanged those changes.

The *state* of a key is a byte string with its value and whatever is needed to merge it. `merge` is commutative,
associative and idempotent, so replicas that have received the same states, in any order and any number of times, end up
with identical bytes. A state is *live* if it holds a value. Deleting a key leaves a *tombstone*, a state without a
value, which keeps an older state from bringing the key back.

========================  ===================================================================================
last-writer-wins          the value with the latest stamp
keep-all                  all concurrently written values, until the key is written again
set                       a set of elements, in which an add wins over a concurrent remove
max, min                  the greatest or smallest value
counter                   a sum
========================  ===================================================================================

Each write has a *stamp*, which consists of a time (see `clock`) and the writer's *run*, a random number that identifies
one lifetime of a process. Each write gets a later time than any that its key had before, so it wins over everything
that its writer has seen, regardless of clock skew.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from struct import Struct
from typing import Any, Final, NamedTuple, TypeAlias

from coordlib import cbor
from coordlib.errors import QuotaExceeded, RemoteProtocolError, UsageError
from coordlib.eventual.clock import milliseconds_of

__all__ = [
    "FOREVER_MS",
    "STRATEGIES",
    "Causal",
    "CounterStrategy",
    "LastWriterWins",
    "Stamp",
    "Strategy",
    "strategy_number",
]

FOREVER_MS: Final = (1 << 62) - 1
"""The result of `Strategy.last_ms` for a value that never expires."""


class Stamp(NamedTuple):
    """The unique identifier of a write to a key: its hybrid clock time and the id of the writing process."""

    time: int
    run: int


class Strategy:
    """
    The base class for the rules that encode and merge a map's values.

    A key that was never written has the state `b""`.

    There are two ways to make a tombstone. `remove` is for a deletion by the application, which is a new write with a
    stamp. `drop` is for a value that a replica discards independently, as when it has expired, and needs no stamp.
    """

    name: str

    def merge(self, a: bytes, b: bytes) -> bytes:
        """
        Return a state that combines all writes and deletions in the local state `a` and the received state `b`.

        Raises:
            RemoteProtocolError: One of the arguments is not a valid state for this strategy.
        """
        raise NotImplementedError

    def is_live(self, state: bytes) -> bool:
        """Return True if `state` holds a value, and False if it only records a deletion."""
        raise NotImplementedError

    def time(self, state: bytes) -> int:
        """Return the hybrid clock time of the latest write recorded in `state`."""
        raise NotImplementedError

    def ttl_ms(self, state: bytes) -> int:
        """Return the value's time to live in ms, counted from when it was written, or 0 if it never expires."""
        return 0

    def last_ms(self, state: bytes) -> int:
        """
        Return the time until which this value, or a value that it replaced, may still be live on some replica.

        The time is in milliseconds since 1970. After it, a tombstone has no known value left to suppress, so a replica
        that is short of memory may forget the tombstone early.
        """
        return FOREVER_MS

    def drop(self, state: bytes) -> bytes:
        """
        Return a tombstone for the values in `state`.

        It does not delete concurrent writes that are not in `state`.
        """
        raise NotImplementedError

    def remove(self, state: bytes, stamp: Stamp) -> bytes:
        """Return the state that results from deleting the key at `stamp`."""
        return self.drop(state)


# --- last-writer-wins -------------------------------------------------------------------------------------

_LIVE: Final = 0
_REMOVED: Final = 1  # greater than _LIVE, so that a deletion wins over a value with the same stamp

# A state consists of this header, followed by the value.
_HEAD = Struct(">QQBQQ")  # time, run, _LIVE or _REMOVED, time to live in ms (0 for none), `last_ms`

# The positions of the header's fields, so that one can be read without unpacking the others.
_TIME: Final = slice(0, 8)
_STATUS: Final = slice(16, 17)
_TTL_MS: Final = slice(17, 25)
_LAST_MS: Final = slice(25, 33)

_LIVE_BYTE: Final = bytes([_LIVE])


class LastWriterWins(Strategy):
    """
    The merge strategy that keeps the value with the latest timestamp.

    Each encoded state starts with its stamp in big-endian order, so the greater byte string is the later write.

    A merge keeps the later `last_ms` of the two states, even if that is the loser's. For example, suppose that a value
    with a time to live of an hour is replaced by one that lives for a second. The tombstone of the second value must
    then be kept for the hour, because a replica that has missed the second write still has the first value. If a
    replica only learns of such a longer-lived value later, the merge produces a new state, which spreads to all
    replicas.
    """

    name = "last-writer-wins"

    def merge(self, a: bytes, b: bytes) -> bytes:
        # Only `b` needs checking, because `a` is a state that this replica has already accepted.
        if b and (len(b) < _HEAD.size or b[_STATUS.start] > _REMOVED):
            raise RemoteProtocolError("not a state of last-writer-wins")
        winner, loser = (a, b) if a >= b else (b, a)
        loser_last_ms = loser[_LAST_MS]
        if loser_last_ms <= winner[_LAST_MS]:
            return winner
        return winner[: _LAST_MS.start] + loser_last_ms + winner[_LAST_MS.stop :]

    def last_ms(self, state: bytes) -> int:
        return int.from_bytes(state[_LAST_MS], "big")

    def is_live(self, state: bytes) -> bool:
        return state[_STATUS] == _LIVE_BYTE

    def time(self, state: bytes) -> int:
        return int.from_bytes(state[_TIME], "big")

    def drop(self, state: bytes) -> bytes:
        # The tombstone keeps the value's stamp, so it wins over that value but loses to any later write.
        time, run, *_ = _HEAD.unpack_from(state)
        return _HEAD.pack(time, run, _REMOVED, 0, self.last_ms(state))

    def remove(self, state: bytes, stamp: Stamp) -> bytes:
        last_ms = max(self.last_ms(state), milliseconds_of(stamp.time))
        return _HEAD.pack(*stamp, _REMOVED, 0, last_ms)

    def put(self, value: bytes, stamp: Stamp, ttl_ms: int = 0) -> bytes:
        """Return the state for a newly written value. The caller must merge it with the state that it replaces."""
        last_ms = milliseconds_of(stamp.time) + ttl_ms if ttl_ms else FOREVER_MS
        return _HEAD.pack(*stamp, _LIVE, ttl_ms, last_ms) + value

    def value(self, state: bytes) -> bytes:
        return state[_HEAD.size :]

    def ttl_ms(self, state: bytes) -> int:
        return int.from_bytes(state[_TTL_MS], "big")


# --- strategies that track causality ----------------------------------------------------------------------

_Seen: TypeAlias = dict[int, int]  # run -> time of its latest write
_Values: TypeAlias = dict[tuple[int, int], bytes]  # (run, time) of a write -> its value

# The column types of the two tables in an encoded state: (run, time) for `seen`, and (run, time, value) for `values`.
_CAUSAL_TABLES: Final = ((int, int), (int, int, bytes))


class Causal(Strategy):
    """
    A merge strategy that detects concurrent writes. It implements "keep-all", "set", "max" and "min".

    A state has two parts. `values` holds each current value under the stamp of its write. `seen` holds, for each
    writer, the time of its latest write that this state reflects, even if the value has since been removed.

    When a value is missing from one side of a merge, that side has either not seen the write or has removed the value.
    It has removed the value if its `seen` time for that writer has reached the time of the write. So no record of each
    removed value is needed, and a removal never affects a write that it has not seen.

    Source: Bieniusa et al. 2012, "An optimized conflict-free replicated set".

    Args:
        choose: A function that picks the winner among concurrent values, or None to keep all of them.
    """

    def __init__(self, name: str, choose: Callable[[Iterable[bytes]], bytes] | None = None) -> None:
        self.name = name
        self._choose = choose

    @property
    def keeps_all(self) -> bool:
        return self._choose is None

    def merge(self, a: bytes, b: bytes) -> bytes:
        if a == b or not b:
            return a
        seen, values = _decode(a)
        other_seen, other_values = _decode(b)
        merged = _not_removed(values, other_seen, other_values) | _not_removed(other_values, seen, values)
        for run, time in other_seen.items():
            seen[run] = max(time, seen.get(run, 0))
        return _encode(seen, merged)

    def is_live(self, state: bytes) -> bool:
        _, values = _decode(state)
        return bool(values)

    def time(self, state: bytes) -> int:
        seen, _ = _decode(state)
        return max(seen.values(), default=0)

    def drop(self, state: bytes) -> bytes:
        seen, _ = _decode(state)
        return _encode(seen, {})

    def put(self, state: bytes, new: Sequence[bytes], stamp: Stamp) -> bytes:
        """
        Return `state` with its values replaced by `new`.

        The "max" and "min" strategies return `state` unchanged if an existing value wins.
        """
        seen, values = _decode(state)
        if self._choose is not None:
            winner = self._choose([*new, *values.values()])
            if winner in values.values():
                return state
        # Each value needs a time of its own, so they take consecutive times, of which the lowest is the stamp's.
        last_time = stamp.time + len(new) - 1
        new_values = {(stamp.run, last_time - offset): value for offset, value in enumerate(new)}
        seen[stamp.run] = last_time
        return _encode(seen, new_values)

    def add(self, state: bytes, value: bytes, stamp: Stamp) -> bytes:
        """Return `state` with `value` added to the existing values."""
        seen, values = _decode(self.discard(state, value))
        seen[stamp.run] = stamp.time
        values[stamp.run, stamp.time] = value
        return _encode(seen, values)

    def discard(self, state: bytes, value: bytes) -> bytes:
        """Return `state` with `value` removed, if it is present."""
        seen, values = _decode(state)
        return _encode(seen, {write: old for write, old in values.items() if old != value})

    def values(self, state: bytes) -> list[bytes]:
        """
        Return the distinct values in `state` in sorted order.

        The "max" and "min" strategies return only the winner.
        """
        _, values = _decode(state)
        distinct = sorted(set(values.values()))
        if self._choose is not None and distinct:
            return [self._choose(distinct)]
        return distinct


def _not_removed(values: _Values, other_seen: _Seen, other_values: _Values) -> _Values:
    """Return the `values` that the other side of a merge has not removed: it still has them, or has never seen them."""
    return {
        (run, time): value
        for (run, time), value in values.items()
        if (run, time) in other_values or time > other_seen.get(run, 0)
    }


def _encode(seen: _Seen, values: _Values) -> bytes:
    seen_rows = [[run, time] for run, time in sorted(seen.items())]
    value_rows = [[run, time, value] for (run, time), value in sorted(values.items())]
    return cbor.encode_interruptibly([seen_rows, value_rows])


def _decode(state: bytes) -> tuple[_Seen, _Values]:
    if not state:
        return {}, {}
    seen, rows = _parse(state, _CAUSAL_TABLES)
    return dict(seen), {(run, time): value for run, time, value in rows}


@lru_cache(maxsize=16)  # a write decodes the same state several times
def _parse(state: bytes, tables: tuple[tuple[type, ...], ...]) -> Any:
    """
    Decode `state` as a list of tables with the given column types. The result is cached, so it must not be modified.

    Raises:
        RemoteProtocolError: The state does not have this structure.
    """
    decoded = cbor.decode_untrusted(state)
    if type(decoded) is not list or len(decoded) != len(tables):
        raise RemoteProtocolError("not a state of this strategy")
    for rows, types in zip(decoded, tables, strict=True):
        if not _is_table(rows, types):
            raise RemoteProtocolError("a part of a state has the wrong type")
    return decoded


def _is_table(rows: Any, column_types: tuple[type, ...]) -> bool:
    if type(rows) is not list:
        return False
    return all(type(row) is list and tuple(map(type, row)) == column_types for row in rows)


def _rank(value: bytes) -> tuple[int, Any, bytes]:
    """
    Return the sort key by which "max" and "min" compare encoded values.

    Numbers come before strings, and strings before all other values. Ties are broken by the encoding, so that every
    replica chooses the same winner.
    """
    decoded = cbor.decode_untrusted(value)
    if type(decoded) in (int, float):
        return 1, decoded, value
    if type(decoded) is str:
        return 2, decoded, value
    return 3, 0, value


# --- counters ---------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _Tally:
    """What one writer has added to a counter."""

    time: int = 0  # of its last increment
    total: int = 0  # the sum of its increments
    # The same two numbers as of the counter's last deletion. The writer contributes `total - removed_total`.
    removed_time: int = 0
    removed_total: int = 0


_Counts: TypeAlias = dict[tuple[int, int], _Tally]
"""A counter's state. Each writer is identified by its run and the time of its first increment."""

# An encoded state has one table of six integers per row: the two that identify a writer, and the four of its `_Tally`.
_COUNTER_TABLES: Final = ((int,) * 6,)

TOTAL_MAX: Final = 2**63 - 1


class CounterStrategy(Strategy):
    """
    A counter strategy that stores each writer's running total, and how much of that total has been deleted.

    Only the writer changes its own total, so increments are never lost or counted twice, even if another process
    deletes the counter concurrently.
    """

    name = "counter"

    def merge(self, a: bytes, b: bytes) -> bytes:
        if a == b or not b:
            return a
        counts = _decode_counts(a)
        for writer, other in _decode_counts(b).items():
            tally = counts.setdefault(writer, _Tally())
            if other.time > tally.time:
                tally.time = other.time
                tally.total = other.total
            if other.removed_time > tally.removed_time:
                tally.removed_time = other.removed_time
                tally.removed_total = other.removed_total
        return _encode_counts(counts)

    def is_live(self, state: bytes) -> bool:
        return any(tally.time > tally.removed_time for tally in _decode_counts(state).values())

    def time(self, state: bytes) -> int:
        return max((tally.time for tally in _decode_counts(state).values()), default=0)

    def drop(self, state: bytes) -> bytes:
        counts = _decode_counts(state)
        for tally in counts.values():
            tally.removed_time = tally.time
            tally.removed_total = tally.total
        return _encode_counts(counts)

    def add(self, state: bytes, amount: int, stamp: Stamp) -> bytes:
        """
        Return `state` with `amount` added to this writer's total.

        Raises:
            QuotaExceeded: The writer's total would not fit into 64 bits.
        """
        counts = _decode_counts(state)
        # Use this run's newest tally, or start one. A run can have several: if its replica has forgotten the key's
        # tombstone, the run counts from zero again, while other replicas may still have its old tally. The time of the
        # first increment keeps the two apart, so that a merge does not subtract the old `removed_total` from the new
        # total.
        first_time = max((first for run, first in counts if run == stamp.run), default=stamp.time)
        tally = counts.setdefault((stamp.run, first_time), _Tally())
        tally.time = stamp.time
        tally.total += amount
        if abs(tally.total) > TOTAL_MAX:
            raise QuotaExceeded(f"the counter would have the sum {tally.total}, which does not fit into 64 bits")
        return _encode_counts(counts)

    def value(self, state: bytes) -> int:
        return sum(tally.total - tally.removed_total for tally in _decode_counts(state).values())


def _encode_counts(counts: _Counts) -> bytes:
    rows = [
        [run, first_time, tally.time, tally.total, tally.removed_time, tally.removed_total]
        for (run, first_time), tally in sorted(counts.items())
    ]
    return cbor.encode_interruptibly([rows])


def _decode_counts(state: bytes) -> _Counts:
    if not state:
        return {}
    (rows,) = _parse(state, _COUNTER_TABLES)
    return {
        (run, first_time): _Tally(time, total, removed_time, removed_total)
        for run, first_time, time, total, removed_time, removed_total in rows
    }


STRATEGIES: Final[dict[int, Strategy]] = {
    1: LastWriterWins(),
    2: Causal("keep-all"),
    3: Causal("set"),
    4: Causal("max", partial(max, key=_rank)),
    5: Causal("min", partial(min, key=_rank)),
    6: CounterStrategy(),
}
"""The strategies, keyed by the numbers that identify them on the wire and on disk. Numbers must never be reused."""


def strategy_number(name: str) -> int:
    """Return the number that identifies the strategy called `name`, or raise UsageError if there is none."""
    for number, strategy in STRATEGIES.items():
        if strategy.name == name:
            return number
    names = ", ".join(repr(strategy.name) for strategy in STRATEGIES.values())
    raise UsageError(f"resolve={name!r} is not known; use one of {names}")
