"""Tests of `Table`, a sorted dict with copy-on-write views of its earlier contents."""

from __future__ import annotations

import random
import sys
import threading
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordlib.machine.limits import ENTRY_OVERHEAD_BYTES
from coordlib.machine.table import BytesTable, Reclaimer, Space, Table, TableView


class SmallLeaves(BytesTable):
    """A table whose leaves are so small that they are often split and merged."""

    KEYS_MAX = 4


KEYS = st.sampled_from([b"%d" % number for number in range(40)])
CHANGES = st.one_of(
    st.tuples(st.just("put"), KEYS, st.binary(max_size=4)),
    st.tuples(st.just("put"), KEYS, st.binary(max_size=4)),
    st.tuples(st.just("delete"), KEYS, st.just(b"")),
    st.tuples(st.sampled_from(["clear", "view", "close", "slice", "free"]), st.just(b""), st.just(b"")),
)


def filled(count: int, reclaimer: Reclaimer | None = None) -> BytesTable:
    table = BytesTable(Space(Reclaimer() if reclaimer is None else reclaimer))
    for number in range(count):
        table.put(b"key-%06d" % number, b"%d" % number)
    return table


@pytest.mark.slow
@settings(max_examples=300)
@given(st.lists(CHANGES, max_size=80), KEYS, KEYS)
def test_table_and_its_views_agree_with_sorted_dicts(
    changes: list[tuple[str, bytes, bytes]], start: bytes, stop: bytes
) -> None:
    reclaimer = Reclaimer()
    space = Space(reclaimer)
    table = SmallLeaves(space)
    model: dict[bytes, bytes] = {}
    views: list[tuple[TableView, dict[bytes, bytes]]] = []
    parts: list[tuple[Iterator[tuple[bytes, bytes]], list[tuple[bytes, bytes]], dict[bytes, bytes]]] = []
    for what, key, value in changes:
        if what == "put":
            table.put(key, value)
            model[key] = value
        elif what == "delete":
            assert model.pop(key, None) == table.delete(key)
        elif what == "clear":
            table.clear()
            model.clear()
        elif what == "view":
            views.append((table.view(), dict(model)))
            parts.append((views[-1][0].items(), [], dict(model)))
        elif what == "close" and views:
            views.pop(0)[0].close()
            parts.pop(0)
        elif what == "slice" and parts:
            for _ in range(5):
                parts[0][1].extend([pair for pair in [next(parts[0][0], None)] if pair])
        elif what == "free":
            reclaimer.free(3)
        assert len(model) == len(table)
        assert sum(len(k) + len(v) + ENTRY_OVERHEAD_BYTES for k, v in model.items()) == table.size_bytes
        assert space.size_bytes == table.size_bytes
        assert (model.get(key), key in model) == (table.get(key), key in table)
        assert sorted(model.items()) == list(table.items())
    for view, expected in [(table, model), *views]:
        within = [(key, value) for key, value in sorted(expected.items()) if start <= key < stop]
        assert within == list(view.items(start, stop))
        assert expected == {key: view.get(key) for key, _ in view.items()}
    for items, seen, expected in parts:
        assert sorted(expected.items()) == [*seen, *items]


def test_a_concurrent_reader_misses_no_key_while_leaves_are_split_and_merged() -> None:
    table = SmallLeaves(Space(Reclaimer()))
    for number in range(0, 400, 10):
        table.put(b"%03d" % number, b"0")
    failures: list[object] = []
    is_done = threading.Event()

    def read() -> None:
        latest = 0
        while not is_done.is_set():
            for number in range(0, 400, 10):
                value = table.get(b"%03d" % number)
                if value is None:
                    failures.append(number)
            value = table.get(b"200")
            if value is None or int(value) < latest:
                failures.append((value, latest))
            else:
                latest = int(value)

    reader = threading.Thread(target=read)
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    rng = random.Random(1)
    try:
        reader.start()
        for turn in range(1, 20_000):
            number = rng.randrange(400)
            if number % 10:
                key = b"%03d" % number
                if key in table:
                    table.delete(key)
                else:
                    table.put(key, b"")
            if turn % 50 == 0:
                table.put(b"200", b"%d" % turn)
                for view in table.views:
                    view.close()
                table.view()
    finally:
        is_done.set()
        reader.join()
        sys.setswitchinterval(interval)
    assert failures == []


@pytest.mark.parametrize("order", ["rising", "falling", "random"])
def test_no_leaf_grows_too_large_and_few_remain_small(order: str) -> None:
    """After most keys are deleted, keeping a leaf for each remaining key would waste memory."""
    numbers = list(range(30_000))
    if order == "falling":
        numbers.reverse()
    elif order == "random":
        random.Random(1).shuffle(numbers)
    table = BytesTable(Space(Reclaimer()))
    for number in numbers:
        table.put(b"key-%06d" % number, b"")
    leaves = table._index[1]
    assert max(map(len, leaves)) <= BytesTable.KEYS_MAX
    assert len(leaves) < 100
    for number in numbers:
        if number % 500:
            table.delete(b"key-%06d" % number)
    assert [b"key-%06d" % number for number in range(0, 30_000, 500)] == [key for key, _ in table.items()]
    assert len(table._index[1]) == 1


def test_a_change_copies_one_leaf_once_for_all_views() -> None:
    table = filled(10_000)
    views = [table.view(), table.view()]
    before = list(table._index[1])
    for _ in range(3):
        table.put(b"key-005000", b"new")
        table.put(b"key-005001", b"new")
    copied = [old for old, new in zip(before, table._index[1], strict=True) if old is not new]
    assert len(copied) == 1
    # Each view holds the old leaf and the two original 4-byte values, but none of the intermediate values.
    assert {sys.getsizeof(copied[0]) + 8} == {view.held_bytes for view in views}
    table.delete(b"key-009000")
    assert views[0].get(b"key-009000") == b"9000"
    views[1].close()
    assert (views[0],) == table.views


def test_clearing_a_table_or_closing_a_view_leaves_the_freeing_to_the_reclaimer() -> None:
    reclaimer = Reclaimer()
    table = filled(20_000, reclaimer)
    count = len(table._index[1])
    view = table.view()
    table.clear()
    assert (len(table), table.size_bytes, len(reclaimer)) == (0, 0, count)
    while reclaimer.free(4):
        pass
    assert len(dict(view.items())) == 20_000
    view.close()
    view.close()
    assert len(reclaimer) == count
    assert table.views == ()


def test_the_backlog_of_the_reclaimer_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordlib.machine.table._BACKLOG_LEAVES_MAX", 10)
    reclaimer = Reclaimer()
    for _ in range(8):
        filled(2000, reclaimer).clear()
        assert len(reclaimer) <= 10


def test_values_changed_in_place_are_frozen_before_they_change() -> None:
    table: Table[list[int]] = Table(Space(Reclaimer()), bytes)
    for number in range(100):
        table.put(b"%02d" % number, [number])
    first = table.view()
    for key in (b"01", b"01", b"missing", b"02"):
        table.touch(key)
        value = table.get(key)
        if value is not None:
            value.append(9)
    second = table.view()
    table.touch(b"02")
    table.put(b"02", [7])
    expected = {b"%02d" % number: bytes([number]) for number in range(100)}
    assert expected == dict(first.items())
    assert {**expected, b"01": b"\x01\x09\x09", b"02": b"\x02\x09"} == dict(second.items())
