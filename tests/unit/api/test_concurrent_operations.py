"""
Tests that concurrent operations in one transaction give the results of some serial order.

A seed chooses the operations and their interleaving. Tasks take turns at requests, and threads at any line.
"""

from __future__ import annotations

import itertools
import random
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import FrameType
from typing import Any
from uuid import UUID

import pytest

from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.encoding.codec import encode_key, encode_value
from coordlib.api.maps.base import _MapBase
from coordlib.api.maps.counters import _CounterBase
from coordlib.api.streams.stream import _StreamBase
from coordlib.errors import KeyExists, KeyMissing, UsageError, VersionConflict
from coordlib.machine.maps import Maps
from coordlib.machine.streams import ANY
from coordlib.operations.request import OpGen
from tests.support.harnesses.reads import NODE, Member, begin

Call = Callable[[], OpGen[Any]]


def stock(tx: WriteBuffer) -> _MapBase[int, int]:
    return _MapBase(NODE, "stock", within=tx)


def map_calls(tx: WriteBuffer, n: int) -> list[Call]:
    """Return the possible calls on a map. As for the other kinds, the first one reads the whole state."""
    m = stock(tx)
    return [
        m._items_gen,
        m._len_gen,
        m._popitem_gen,
        m._clear_gen,
        partial(m._keys_gen, limit=2),
        partial(m._get_gen, n, None),
        partial(m._contains_gen, n),
        partial(m._get_many_gen, range(3)),
        partial(m._put_gen, n, 20),
        partial(m._insert_gen, n, 30),
        partial(m._setdefault_gen, n, 40),
        partial(m._compare_and_set_gen, n, 10, 50),
        partial(m._update_gen, {n: 60, n + 1: 60, 9: 60}, {}),
        partial(m._add_gen, n, 1),
        partial(m._pop_gen, n, None),
        partial(m._delete_gen, n),
    ]


def counter_calls(tx: WriteBuffer, n: int) -> list[Call]:
    counter = _CounterBase(NODE, "visits", within=tx)
    return [counter._value_gen, partial(counter._add_gen, n + 1), partial(counter._set_gen, 10 * n)]


def stream_calls(tx: WriteBuffer, n: int) -> list[Call]:
    stream = _StreamBase(NODE, "notes", within=tx)

    def read_gen() -> OpGen[list[tuple[int, str]]]:
        events = yield from stream._reading(0, False, None, ()).next_gen()
        return [(event.version, event.type) for event in events]

    options = itertools.product([ANY, n + 1], [None, UUID(int=n + 1)])
    appends = [partial(stream._append_gen, (f"Noted{n}", {}), expected, id, None) for expected, id in options]
    return [read_gen, stream._version_gen, *appends]


def stocked_member(keys: int = 3) -> Member:
    member = Member()
    member.write(Maps.update.encode(b"stock", {encode_key(key + 1): encode_value(10) for key in range(keys)}))
    member.append(b"notes")
    return member


def outcome_gen(call: Call) -> OpGen[Any]:
    try:
        return (yield from call())
    except (KeyExists, KeyMissing, VersionConflict) as error:
        return type(error)


def as_tasks(member: Member, tx: WriteBuffer, calls: list[Call], rng: random.Random) -> list[Any]:
    tasks = dict(enumerate(map(outcome_gen, calls)))
    results: list[Any] = [None] * len(calls)  # each task's latest reply, and finally its result
    while tasks:
        index = rng.choice(list(tasks))
        try:
            results[index] = member.answer(tasks[index].send(results[index]))
        except StopIteration as stop:
            results[index] = stop.value
            del tasks[index]
    return results


class Scheduler:
    """Runs one thread at a time. It also replaces the buffer's mutex, so that a blocked thread gives up its turn."""

    def __init__(self, count: int, rng: random.Random) -> None:
        self._rng = rng
        self._turns = {index: threading.Semaphore(0) for index in range(count)}
        self._running = 0
        self._holders: list[int] = []

    def __enter__(self) -> None:
        while self._holders and self._running not in self._holders:
            self._switch()
        self._holders.append(self._running)

    def __exit__(self, *error: object) -> None:
        self._holders.pop()

    def before_request(self) -> None:
        assert self._running not in self._holders, "the mutex is held across a request"
        self._switch()

    def wake_one(self) -> None:
        if self._turns:
            self._running = self._rng.choice(list(self._turns))
            self._turns[self._running].release()

    def _switch(self) -> None:
        turn = self._turns[self._running]
        self.wake_one()
        turn.acquire()

    def _trace(self, frame: FrameType, event: str, argument: object) -> Any:
        module = frame.f_globals["__name__"]
        if not module.endswith((".write_buffer", ".write_set", ".backends", ".maps.counters")):
            return None
        if self._rng.random() < 0.1:
            self._switch()
        return self._trace

    def run(self, index: int, member: Member, call: Call) -> Any:
        self._turns[index].acquire()
        previous = sys.gettrace()
        sys.settrace(self._trace)
        try:
            return member.run(outcome_gen(call))
        finally:
            sys.settrace(previous)
            del self._turns[index]
            self.wake_one()


def as_threads(member: Member, tx: WriteBuffer, calls: list[Call], rng: random.Random) -> list[Any]:
    scheduler = Scheduler(len(calls), rng)
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(len(calls)) as pool:
        patch.setattr(tx, "_mutex", scheduler)
        patch.setattr(member, "before_query", scheduler.before_request)
        futures = [pool.submit(scheduler.run, index, member, call) for index, call in enumerate(calls)]
        scheduler.wake_one()
        return [future.result() for future in futures]


@pytest.mark.parametrize("run", [as_tasks, pytest.param(as_threads, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("calls_of", "seeds"), [(map_calls, 400), (counter_calls, 60), (stream_calls, 60)])
def test_concurrent_operations_give_the_results_of_some_serial_order(
    run: Callable[..., list[Any]], calls_of: Callable[[WriteBuffer, int], list[Call]], seeds: int
) -> None:
    member = stocked_member()

    def final_state(tx: WriteBuffer) -> Any:
        return member.run(calls_of(tx, 0)[0]())

    def run_serially(plan: list[tuple[int, int]], order: tuple[int, ...]) -> tuple[list[Any], Any]:
        tx = begin()
        calls = [calls_of(tx, n)[kind] for kind, n in plan]
        results = {index: member.run(outcome_gen(calls[index])) for index in order}
        return [results[index] for index in sorted(order)], final_state(tx)

    for seed in range(seeds):
        rng = random.Random(seed)
        tx = begin()
        kinds = rng.sample(range(len(calls_of(tx, 0))), 3)  # few kinds and keys, so that calls often collide
        plan = [(rng.choice(kinds), rng.randrange(2)) for _ in range(4)]
        results = run(member, tx, [calls_of(tx, n)[kind] for kind, n in plan], rng)
        serial = (run_serially(plan, order) for order in itertools.permutations(range(len(plan))))
        assert (results, final_state(tx)) in serial, f"seed {seed}"


def test_concurrent_calls_of_popitem_need_few_requests_each() -> None:
    member = stocked_member(100)
    tx = begin()
    items = as_tasks(member, tx, [stock(tx)._popitem_gen] * 64, random.Random(0))
    assert sorted(items) == [(key + 1, 10) for key in range(64)]
    assert member.requests <= 8 * 64


def test_a_read_does_not_return_a_write_that_was_undone_during_its_request() -> None:
    member = stocked_member()
    tx = begin()
    member.before_query = partial(tx.save(), keeps_safeguards=False)
    member.run(stock(tx)._put_gen(1, 99))
    assert member.run(stock(tx)._get_many_gen([1, 2])) == {1: 10, 2: 10}


def test_the_commit_includes_all_or_none_of_another_threads_update() -> None:
    def update_gen(tx: WriteBuffer) -> OpGen[int]:
        try:
            yield from stock(tx)._update_gen(dict.fromkeys(range(5), 0), {})
        except UsageError:
            return 0
        return 5

    def commit_gen(tx: WriteBuffer) -> OpGen[int]:
        yield from stock(tx)._get_gen(9, None)
        tx.close()
        return len(tx.change(has_branches=False).writes)

    member = stocked_member()
    for seed in range(50):
        tx = begin()
        calls: list[Call] = [partial(update_gen, tx), partial(commit_gen, tx)]
        written, committed = as_threads(member, tx, calls, random.Random(seed))
        assert written == committed, f"seed {seed}"
