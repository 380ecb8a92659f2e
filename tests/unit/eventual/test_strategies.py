"""Compare the conflict resolution strategies with a model that tracks which writes each writer had seen."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import reduce
from itertools import permutations
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordlib import cbor
from coordlib.errors import QuotaExceeded, RemoteProtocolError
from coordlib.eventual.strategies import STRATEGIES
from coordlib.eventual.strategies.base import Stamp, Strategy
from coordlib.eventual.strategies.causal import Causal
from coordlib.eventual.strategies.counter import TOTAL_MAX, CounterStrategy
from coordlib.eventual.strategies.last_writer_wins import LastWriterWins

PROCESSES = 3
BY_NAME = {strategy.name: strategy for strategy in STRATEGIES.values()}


class Event(NamedTuple):
    """A write or a removal, with the numbers of the events that its writer had seen."""

    value: Any
    is_removal: bool
    seen: frozenset[int]


class Process:
    """One process's copy of a key: the encoded state, and the numbers of the events that the state reflects."""

    def __init__(self, strategy: Strategy, run: int) -> None:
        self.strategy = strategy
        self.run = run
        self.state = b""
        self.seen: frozenset[int] = frozenset()


# Each step is (process, action, value, clock advance). In a merge, the value selects the other process.
STEPS = st.lists(
    st.tuples(
        st.integers(0, PROCESSES - 1),
        st.sampled_from(["write", "write", "discard", "delete", "merge", "merge"]),
        st.integers(0, 5),
        st.integers(0, 3),  # each process's clock advances independently
    ),
    max_size=25,
)


def play(strategy: Strategy, steps: Iterable[tuple[int, str, int, int]]) -> tuple[list[Process], list[Event]]:
    processes = [Process(strategy, run) for run in range(1, PROCESSES + 1)]
    clocks = [0] * PROCESSES
    events: list[Event] = []
    for place, what, value, moved in steps:
        process = processes[place]
        if what == "merge":
            other = processes[value % PROCESSES]
            process.state = strategy.merge(process.state, other.state)
            process.seen |= other.seen
            continue
        clocks[place] = max(clocks[place] + moved, clocks[place] + 1)
        stamp = Stamp(max(clocks[place], strategy.time(process.state) + 1), process.run)
        before = process.state
        process.state = change(strategy, before, what, value, stamp)
        if process.state != before:
            events.append(
                Event(value, what != "write" and (what, strategy.name) != ("discard", "counter"), process.seen)
            )
            process.seen |= {len(events) - 1}
    return processes, events


def change(strategy: Strategy, state: bytes, what: str, value: int, stamp: Stamp) -> bytes:
    data = cbor.encode(value)
    if what == "delete" or (what == "discard" and strategy.name not in ("set", "counter")):
        return strategy.remove(state, stamp) if state and strategy.is_live(state) else state
    if isinstance(strategy, LastWriterWins):
        return strategy.put(data, stamp)
    if isinstance(strategy, CounterStrategy):
        return strategy.add(state, value if what == "write" else -value, stamp)
    assert isinstance(strategy, Causal)
    if what == "discard":
        return strategy.discard(state, data)
    return strategy.add(state, data, stamp) if strategy.name == "set" else strategy.put(state, [data], stamp)


def values(strategy: Strategy, state: bytes) -> list[Any]:
    if not state or not strategy.is_live(state):
        return []
    if isinstance(strategy, LastWriterWins):
        return [cbor.decode(strategy.value(state))]
    assert isinstance(strategy, Causal)
    return [cbor.decode(value) for value in strategy.values(state)]


def surviving_values(events: list[Event], known: frozenset[int], hides: Callable[[Event, Event], bool]) -> list[Any]:
    """
    Return the values of the writes that have not been overwritten or removed.

    `known` holds the indexes of the events to consider. An event replaces a write if the write is listed in
    `event.seen` and `hides(event, write)` is true.
    """
    found = [
        events[number].value
        for number in known
        if not events[number].is_removal
        and not any(number in events[other].seen and hides(events[other], events[number]) for other in known)
    ]
    return sorted(set(found))


@given(steps=STEPS)
def test_last_writer_wins_keeps_one_value_that_has_not_been_replaced(steps: Any) -> None:
    strategy = BY_NAME["last-writer-wins"]
    processes, events = play(strategy, steps)
    for process in processes:
        newest = [n for n in process.seen if not any(n in events[other].seen for other in process.seen)]
        allowed = [[] if events[n].is_removal else [events[n].value] for n in newest] or [[]]
        assert values(strategy, process.state) in allowed


@pytest.mark.slow
@given(steps=STEPS)
def test_keep_all_keeps_every_value_that_has_not_been_replaced(steps: Any) -> None:
    strategy = BY_NAME["keep-all"]
    processes, events = play(strategy, steps)
    for process in processes:
        assert values(strategy, process.state) == surviving_values(events, process.seen, lambda *_: True)


@given(steps=STEPS)
def test_an_add_wins_over_a_remove_that_has_not_seen_it(steps: Any) -> None:
    processes, events = play(BY_NAME["set"], [step for step in steps if step[1] != "delete"])
    for process in processes:
        expected = surviving_values(
            events, process.seen, lambda other, write: other.is_removal and other.value == write.value
        )
        assert values(BY_NAME["set"], process.state) == expected


@pytest.mark.slow
@given(steps=STEPS)
@pytest.mark.parametrize(("name", "choose"), [("max", max), ("min", min)])
def test_the_greatest_and_the_smallest_value_stay_until_they_are_deleted(name: str, choose: Any, steps: Any) -> None:
    processes, events = play(BY_NAME[name], steps)
    for process in processes:
        left = surviving_values(events, process.seen, lambda other, _: other.is_removal)
        assert values(BY_NAME[name], process.state) == ([choose(left)] if left else [])


@given(steps=STEPS)
def test_a_counter_is_the_sum_of_the_additions_that_no_deletion_has_seen(steps: Any) -> None:
    strategy = BY_NAME["counter"]
    assert isinstance(strategy, CounterStrategy)
    processes, _ = play(strategy, [])
    adds: dict[int, tuple[int, frozenset[int]]] = {}
    deletes: dict[int, frozenset[int]] = {}
    for number, (place, what, value, _) in enumerate(steps, 1):
        process = processes[place]
        if what == "merge":
            other = processes[value % PROCESSES]
            process.state = strategy.merge(process.state, other.state)
            process.seen |= other.seen
            continue
        process.state = change(strategy, process.state, what, value, Stamp(number, process.run))
        if what == "delete":
            deletes[number] = process.seen
        else:
            adds[number] = value if what == "write" else -value, process.seen
        process.seen |= {number}
    for process in processes:
        gone = frozenset().union(*(deletes[n] for n in process.seen if n in deletes))
        assert strategy.value(process.state) == sum(adds[n][0] for n in process.seen if n in adds and n not in gone)


@pytest.mark.slow
@given(steps=STEPS)
@pytest.mark.parametrize("strategy", STRATEGIES.values(), ids=lambda strategy: strategy.name)
def test_merging_is_commutative_associative_and_idempotent(strategy: Strategy, steps: Any) -> None:
    states = [process.state for process in play(strategy, steps)[0]]
    results = {reduce(strategy.merge, order) for order in permutations([*states, states[0]])}
    right = strategy.merge(states[0], strategy.merge(states[1], states[2]))
    assert results == {right}


@pytest.mark.parametrize("strategy", STRATEGIES.values(), ids=lambda strategy: strategy.name)
@pytest.mark.parametrize("bad", [b"x", b"\x80x", cbor.encode([[], [1]]), cbor.encode([["a", 1]]), b"x" * 40])
def test_a_malformed_state_is_refused(strategy: Strategy, bad: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        strategy.merge(b"", bad)


@pytest.mark.parametrize("row", [[1, 2], [1, 2, b"", 3], [1, True, b""], [1, 2, "text"], b"abc", {1: 0, 2: 0, b"": 0}])
def test_a_set_is_refused_if_a_single_row_is_malformed(row: object) -> None:
    with pytest.raises(RemoteProtocolError):
        BY_NAME["set"].merge(b"", cbor.encode([[[1, 2]], [[1, 1, b"valid"], row]]))


def test_the_tables_of_a_set_are_stored_in_the_order_of_their_stamps() -> None:
    """Replicas compare states as bytes, including those of other versions."""
    strategy, state = Causal("set"), b""
    for value, time, run in (b"a", 1, 9), (b"b", 2, 5), (b"c", 3, 9), (b"d", 4, 5), (b"a", 5, 7):
        state = strategy.add(state, value, Stamp(time, run))
    assert state == cbor.encode([[[5, 4], [7, 5], [9, 3]], [[5, 2, b"b"], [5, 4, b"d"], [7, 5, b"a"], [9, 3, b"c"]]])


def test_a_counter_grows_by_31_bytes_for_each_process_that_adds_to_it() -> None:
    """The docstring of `EventualMap` quotes the figure of 31 bytes."""
    counter, state = CounterStrategy(), b""
    for process in range(20):
        state = counter.add(state, 1, Stamp(2**56 + process, 2**62 + process))
    assert len(state) // 20 == 31
    assert len(counter.tombstone_of(state)) >= len(state)


@pytest.mark.parametrize("sign", [1, -1])
def test_a_counter_refuses_to_overflow(sign: int) -> None:
    counter = CounterStrategy()
    full = counter.add(b"", amount=sign * TOTAL_MAX, stamp=Stamp(1, 1))
    with pytest.raises(QuotaExceeded, match="does not fit into 64 bits"):
        counter.add(full, amount=sign, stamp=Stamp(2, 1))
