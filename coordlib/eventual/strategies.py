"""
The states of keys, and how two of them are merged (state-based CRDTs).

A state is some bytes. `merge` is commutative, associative and idempotent. So replicas that got the same states, in any order
and any number of times, have the same bytes.

========================  ===================================================================================
last-writer-wins          the value with the latest stamp
keep-all                  all values that were written at the same time, until somebody writes again
set                       elements; an add wins over a remove at the same time
max, min                  the greatest or smallest value
counter                   a sum
========================  ===================================================================================

A *stamp* is a time (`clock`) and the run of the writer's process. A write gets a later time than everything that its key
had before. So it wins over all that its writer has seen, whatever the clocks show.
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
    """Unique for each write of a key."""

    time: int
    run: int


class Strategy:
    """How the values of one map are kept. `b""` is the state of a key that nobody has written."""

    name: str

    def merge(self, a: bytes, b: bytes) -> bytes:
        """
        The state that has all that both have.

        Raises:
            RemoteProtocolError: One of them is not a state of this strategy.
        """
        raise NotImplementedError

    def is_live(self, state: bytes) -> bool:
        """Whether the key is there. Otherwise this is the memory of a deletion."""
        raise NotImplementedError

    def time(self, state: bytes) -> int:
        """The latest time in it."""
        raise NotImplementedError

    def ttl_ms(self, state: bytes) -> int:
        """How long the value lives after its stamp; 0: for ever."""
        return 0

    def last_ms(self, state: bytes) -> int:
        """The time until which this value, or one that it has replaced, can live in some replica."""
        return FOREVER_MS

    def drop(self, state: bytes) -> bytes:
        """Remove what this state has, and nothing that others have written and it has not seen."""
        raise NotImplementedError

    def remove(self, state: bytes, stamp: Stamp) -> bytes:
        """Delete the key."""
        return self.drop(state)


# --- last-writer-wins -------------------------------------------------------------------------------------

_LIVE: Final = 0
_REMOVED: Final = 1  # greater: with the same stamp, it wins over the value

_HEAD = Struct(">QQBQQ")  # time, run, _LIVE or _REMOVED, time to live in ms (0: for ever), `last_ms`
_LAST_AT: Final = _HEAD.size - 8


class LastWriterWins(Strategy):
    """
    A state begins with its stamp, so the later one is the greater one.

    A merge keeps the later `last_ms` of both. After that time a deletion hides no value that it has met, so a replica may
    forget it alone. If another replica still has it and meets a value that lives longer, their merge goes to all replicas.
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
        """The state of a new value. Merge it with the one that it replaces."""
        last_ms = milliseconds_of(stamp.time) + ttl_ms if ttl_ms else FOREVER_MS
        return _HEAD.pack(*stamp, _LIVE, ttl_ms, last_ms) + value

    def value(self, state: bytes) -> bytes:
        return state[_HEAD.size :]

    def ttl_ms(self, state: bytes) -> int:
        ttl_ms: int = _HEAD.unpack_from(state)[3]
        return ttl_ms


# --- states that know what they have seen -----------------------------------------------------------------

_Seen: TypeAlias = dict[int, int]  # run -> time of its latest write
_Values: TypeAlias = dict[tuple[int, int], bytes]  # (run, time) of a write -> its value


class Causal(Strategy):
    """
    Values with the stamps of their writes, and the latest stamp that was seen of each writer.

    If a value is missing on one side, that side has either not seen its write, or it has seen it and removed it. The
    seen stamps tell which. So a removal needs no memory of its own, and never removes an unseen write.

    Source: Bieniusa et al. 2012, "An optimized conflict-free replicated set".

    Args:
        choose: Which of several values is the value. None: all of them are.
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
        (seen, values), (other_seen, other_values) = _decode(a), _decode(b)
        merged = {
            dot: value
            for dot, value in values.items()
            if dot in other_values or dot[1] > other_seen.get(dot[0], 0)
        }
        merged.update(
            (dot, value)
            for dot, value in other_values.items()
            if dot in values or dot[1] > seen.get(dot[0], 0)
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
        """Write these values in place of all that are there. With `choose`, nothing changes if an old one is better."""
        seen, values = _decode(state)
        if self._choose is not None and self._choose([*new, *values.values()]) in values.values():
            return state
        last = stamp.time + len(new) - 1
        return _encode(
            {**seen, stamp.run: last}, {(stamp.run, last - n): value for n, value in enumerate(new)}
        )

    def add(self, state: bytes, value: bytes, stamp: Stamp) -> bytes:
        """Write a value beside the others."""
        seen, values = _decode(self.discard(state, value))
        return _encode({**seen, stamp.run: stamp.time}, {**values, (stamp.run, stamp.time): value})

    def discard(self, state: bytes, value: bytes) -> bytes:
        """Remove one value, if it is there."""
        seen, values = _decode(state)
        return _encode(seen, {dot: old for dot, old in values.items() if old != value})

    def values(self, state: bytes) -> list[bytes]:
        """All different values, in the same order everywhere."""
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


@lru_cache(maxsize=16)  # a write looks several times at the same state
def _parse(state: bytes, tables: tuple[tuple[type, ...], ...]) -> Any:
    """
    Decode some tables, whose columns have these types. Nobody may change the result.

    Raises:
        RemoteProtocolError: It is something else.
    """
    found = cbor.decode_untrusted(state)
    if type(found) is not list or len(found) != len(tables):
        raise RemoteProtocolError("not a state of this strategy")
    for rows, types in zip(found, tables, strict=True):
        if type(rows) is not list or any(
            type(row) is not list or tuple(map(type, row)) != types for row in rows
        ):
            raise RemoteProtocolError("a part of a state has the wrong type")
    return found


def _rank(value: bytes) -> tuple[int, Any, bytes]:
    """Numbers before texts, and these before everything else. Equal numbers of different types have an order, too."""
    decoded = cbor.decode_untrusted(value)
    kind = (int, float, str).index(type(decoded)) if type(decoded) in (int, float, str) else 3
    return max(1, kind), decoded if kind < 3 else 0, value


# --- counters ---------------------------------------------------------------------------------------------

_Counts: TypeAlias = dict[tuple[int, int], list[int]]
"""(run, time of its first add) -> [time of its last add, sum of its adds, and both when the counter was last deleted]."""

TOTAL_MAX: Final = 2**63 - 1


class CounterStrategy(Strategy):
    """
    The sum of each writer, and how much of it was deleted. Nobody else changes the sum of a writer.

    So adds are never lost or counted twice, also not those that go on while somebody else deletes the counter.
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
            {
                writer: [last, total, last, total]
                for writer, [last, total, *_] in _decode_counts(state).items()
            }
        )

    def add(self, state: bytes, amount: int, stamp: Stamp) -> bytes:
        """
        Raises:
            QuotaExceeded: The sum of this writer does not fit into 64 bits.
        """
        counts = _decode_counts(state)
        # The newest one: after a deletion was forgotten, this run begins again, and others may still have its old sum.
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
"""By their numbers on the wire and on disk, which are never used again."""


def strategy_number(name: str) -> int:
    """
    Raises:
        UsageError: There is no such strategy.
    """
    for number, strategy in STRATEGIES.items():
        if strategy.name == name:
            return number
    names = ", ".join(repr(strategy.name) for strategy in STRATEGIES.values())
    raise UsageError(f"resolve={name!r} is not known; use one of {names}")
