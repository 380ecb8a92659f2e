"""
Merge strategies for the keys of eventual maps (state-based CRDTs).

The state of a key is a byte string. `merge` is commutative, associative and idempotent, so replicas that have received
the same states, in any order and any number of times, end up with identical bytes.

========================  ===================================================================================
last-writer-wins          the value with the latest stamp
keep-all                  all concurrently written values, until the key is written again
set                       a set of elements, in which an add wins over a concurrent remove
max, min                  the greatest or smallest value
counter                   a sum
========================  ===================================================================================

A *stamp* consists of a time (see `clock`) and the run of the writer's process. Each write gets a later time than any
that its key had before, so it wins over everything that its writer has seen, regardless of clock skew.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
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


class Stamp(NamedTuple):
    """The unique identifier of a write to a key: its hybrid clock time and the id of the writing process."""

    time: int
    run: int


class Strategy:
    """
    The base class for the rules that encode and merge a map's values.

    A key that was never written has the state `b""`.
    """

    name: str

    def merge(self, a: bytes, b: bytes) -> bytes:
        """
        Return a state that combines all writes and deletions in `a` and `b`.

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
        """Return the time until which this value, or a value that it replaced, may still be live on some replica."""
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

_HEAD = Struct(">QQBQQ")  # time, run, _LIVE or _REMOVED, time to live in ms (0 for none), `last_ms`
_LAST_AT: Final = _HEAD.size - 8


class LastWriterWins(Strategy):
    """
    The merge strategy that keeps the value with the latest timestamp.

    Each encoded state starts with its timestamp, so states can be compared as bytes.

    A merge keeps the later `last_ms` of the two states. After that time, every value that a deletion has overridden has
    expired, so a replica may forget the deletion independently. If another replica still has the deletion and
    encounters a longer-lived value, the merged state spreads to all replicas.
    """

    name = "last-writer-wins"

    def merge(self, a: bytes, b: bytes) -> bytes:
        if b and (len(b) < _HEAD.size or b[16] > _REMOVED):
            raise RemoteProtocolError("not a state of last-writer-wins")
        winner, loser = (a, b) if a >= b else (b, a)
        last = loser[_LAST_AT : _HEAD.size]
        if last <= winner[_LAST_AT : _HEAD.size]:
            return winner
        return winner[:_LAST_AT] + last + winner[_HEAD.size :]

    def last_ms(self, state: bytes) -> int:
        return int.from_bytes(state[_LAST_AT : _HEAD.size], "big")

    def is_live(self, state: bytes) -> bool:
        return state[16:17] == b"\0"

    def time(self, state: bytes) -> int:
        return int.from_bytes(state[:8], "big")

    def drop(self, state: bytes) -> bytes:
        time, run, *_ = _HEAD.unpack_from(state)
        return _HEAD.pack(time, run, _REMOVED, 0, self.last_ms(state))

    def remove(self, state: bytes, stamp: Stamp) -> bytes:
        return _HEAD.pack(*stamp, _REMOVED, 0, max(self.last_ms(state), milliseconds_of(stamp.time)))

    def put(self, value: bytes, stamp: Stamp, ttl_ms: int = 0) -> bytes:
        """Return the state for a newly written value. The caller must merge it with the state that it replaces."""
        last_ms = milliseconds_of(stamp.time) + ttl_ms if ttl_ms else FOREVER_MS
        return _HEAD.pack(*stamp, _LIVE, ttl_ms, last_ms) + value

    def value(self, state: bytes) -> bytes:
        return state[_HEAD.size :]

    def ttl_ms(self, state: bytes) -> int:
        ttl_ms: int = _HEAD.unpack_from(state)[3]
        return ttl_ms


# --- strategies that track causality ----------------------------------------------------------------------

_Seen: TypeAlias = dict[int, int]  # run -> time of its latest write
_Values: TypeAlias = dict[tuple[int, int], bytes]  # (run, time) of a write -> its value


class Causal(Strategy):
    """
    A merge strategy that detects concurrent writes.

    It stores each value with the `Stamp` of its write, along with the latest stamp seen from each writer.

    When a value is missing from one side of a merge, that side has either not seen the write or has removed the value,
    and the seen stamps show which. A removal therefore needs no tombstone, and never removes a write that it has not
    seen.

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
        merged = {
            dot: value for dot, value in values.items() if dot in other_values or dot[1] > other_seen.get(dot[0], 0)
        }
        merged.update(
            (dot, value) for dot, value in other_values.items() if dot in values or dot[1] > seen.get(dot[0], 0)
        )
        for run, time in other_seen.items():
            seen[run] = max(time, seen.get(run, 0))
        return _encode(seen, merged)

    def is_live(self, state: bytes) -> bool:
        return bool(_decode(state)[1])

    def time(self, state: bytes) -> int:
        return max(_decode(state)[0].values(), default=0)

    def drop(self, state: bytes) -> bytes:
        return _encode(_decode(state)[0], {})

    def put(self, state: bytes, new: Sequence[bytes], stamp: Stamp) -> bytes:
        """
        Return `state` with its values replaced by `new`.

        The "max" and "min" strategies return `state` unchanged if an existing value wins.
        """
        seen, values = _decode(state)
        if self._choose is not None and self._choose([*new, *values.values()]) in values.values():
            return state
        last = stamp.time + len(new) - 1
        return _encode({**seen, stamp.run: last}, {(stamp.run, last - n): value for n, value in enumerate(new)})

    def add(self, state: bytes, value: bytes, stamp: Stamp) -> bytes:
        """Return `state` with `value` added to the existing values."""
        seen, values = _decode(self.discard(state, value))
        return _encode({**seen, stamp.run: stamp.time}, {**values, (stamp.run, stamp.time): value})

    def discard(self, state: bytes, value: bytes) -> bytes:
        """Return `state` with `value` removed, if it is present."""
        seen, values = _decode(state)
        return _encode(seen, {dot: old for dot, old in values.items() if old != value})

    def values(self, state: bytes) -> list[bytes]:
        """
        Return the distinct values in `state` in sorted order.

        The "max" and "min" strategies return only the winner.
        """
        found = sorted(set(_decode(state)[1].values()))
        return [self._choose(found)] if self._choose is not None and found else found


def _encode(seen: _Seen, values: _Values) -> bytes:
    rows = [[*dot, value] for dot, value in sorted(values.items())]
    return cbor.encode_interruptibly([[[*pair] for pair in sorted(seen.items())], rows])


def _decode(state: bytes) -> tuple[_Seen, _Values]:
    if not state:
        return {}, {}
    seen, rows = _parse(state, ((int, int), (int, int, bytes)))
    return dict(seen), {(run, time): value for run, time, value in rows}


@lru_cache(maxsize=16)  # a write decodes the same state several times
def _parse(state: bytes, tables: tuple[tuple[type, ...], ...]) -> Any:
    """
    Decode `state` as a list of tables with the given column types. The result is cached, so it must not be modified.

    Raises:
        RemoteProtocolError: The state does not have this structure.
    """
    found = cbor.decode_untrusted(state)
    if type(found) is not list or len(found) != len(tables):
        raise RemoteProtocolError("not a state of this strategy")
    for rows, types in zip(found, tables, strict=True):
        if type(rows) is not list or any(type(row) is not list or tuple(map(type, row)) != types for row in rows):
            raise RemoteProtocolError("a part of a state has the wrong type")
    return found


def _rank(value: bytes) -> tuple[int, Any, bytes]:
    """
    Return a sort key that orders numbers before strings, and strings before other values.

    Ties are broken by encoding.
    """
    decoded = cbor.decode_untrusted(value)
    kind = (int, float, str).index(type(decoded)) if type(decoded) in (int, float, str) else 3
    return max(1, kind), decoded if kind < 3 else 0, value


# --- counters ---------------------------------------------------------------------------------------------

_Counts: TypeAlias = dict[tuple[int, int], list[int]]
"""
A counter's state for each writer, keyed by the writer's run id and the time of its first increment.

Each value holds the time of the writer's last increment and its total, followed by the same two numbers as of the last
deletion.
"""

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
        for writer, [last, total, removed_last, removed] in _decode_counts(b).items():
            mine = counts.setdefault(writer, [0, 0, 0, 0])
            if last > mine[0]:
                mine[:2] = last, total
            if removed_last > mine[2]:
                mine[2:] = removed_last, removed
        return _encode_counts(counts)

    def is_live(self, state: bytes) -> bool:
        return any(last > removed_last for last, _, removed_last, _ in _decode_counts(state).values())

    def time(self, state: bytes) -> int:
        return max((last for last, *_ in _decode_counts(state).values()), default=0)

    def drop(self, state: bytes) -> bytes:
        return _encode_counts(
            {writer: [last, total, last, total] for writer, [last, total, *_] in _decode_counts(state).items()}
        )

    def add(self, state: bytes, amount: int, stamp: Stamp) -> bytes:
        """
        Return `state` with `amount` added to this writer's total.

        Raises:
            QuotaExceeded: The writer's total would not fit into 64 bits.
        """
        counts = _decode_counts(state)
        # Use this run's newest entry. A run starts a new entry after a tombstone is discarded, and other replicas may
        # still have the old entry.
        writer = max((writer for writer in counts if writer[0] == stamp.run), default=(stamp.run, stamp.time))
        mine = counts.setdefault(writer, [0, 0, 0, 0])
        mine[:2] = stamp.time, mine[1] + amount
        if abs(mine[1]) > TOTAL_MAX:
            raise QuotaExceeded(f"the counter would have the sum {mine[1]}, which does not fit into 64 bits")
        return _encode_counts(counts)

    def value(self, state: bytes) -> int:
        return sum(total - removed for _, total, _, removed in _decode_counts(state).values())


def _encode_counts(counts: _Counts) -> bytes:
    return cbor.encode_interruptibly([[[*writer, *numbers] for writer, numbers in sorted(counts.items())]])


def _decode_counts(state: bytes) -> _Counts:
    if not state:
        return {}
    (rows,) = _parse(state, ((int,) * 6,))
    return {(run, first): numbers for run, first, *numbers in rows}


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
