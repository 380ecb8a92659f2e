"""Tests of the requests behind a map's operations, with a real state machine that others write to in between."""

from __future__ import annotations

import random
from decimal import Decimal

import pytest

from coordlib.api.buffer.write_buffer import WriteBuffer
from coordlib.api.encoding.codec import encode_key, encode_value
from coordlib.api.maps.base import _MapBase
from coordlib.errors import UsageError
from coordlib.machine.maps import Maps
from coordlib.testing.simulation.partial_nodes import ImpatientNode
from coordlib.wire.messages import RequestKind
from tests.support.harnesses.reads import Member


class Leader(Member):
    """A state machine that also applies commands, with a map of its own client."""

    def __init__(self):
        super().__init__()
        self.node = ImpatientNode(lambda: 0, 1000, bytes(16))

    def map(self, **options):
        return _MapBase(self.node, "m", **options)

    def set(self, items):
        self.write(Maps.update.encode(b"m", {encode_key(key): encode_value(value) for key, value in items.items()}))

    def answer(self, request):
        if request.kind == RequestKind.QUERY:
            return super().answer(request)
        self.before_query()
        self.requests += 1
        acknowledged = self.driver.sequences.get(self._session, 0)
        return self.driver.apply(self._session, request.body, acknowledged=acknowledged).reply

    def count_requests(self, operation):
        before = self.requests
        self.run(operation)
        return self.requests - before


@pytest.mark.parametrize("has_history", [True, False])
@pytest.mark.parametrize(("count", "padding"), [(9000, 0), (60, 50_000)])
@pytest.mark.parametrize("seed", range(3))
def test_get_many_returns_the_map_as_it_was_at_one_moment(seed, count, padding, has_history):
    rng = random.Random(seed)
    leader = Leader()
    if not has_history:
        leader.write(Maps.keep_history.encode(b"m", 0, None))
    contents = {key: [0, "x" * padding] for key in range(count)}
    for start in range(0, count, 20):
        leader.set({key: contents[key] for key in range(start, start + 20)})
    keys = rng.sample(range(count), count - 5)
    moments = []

    def change_keys_of_all_pages():
        changes = {key: [len(moments) + 1, "x" * padding] for key in rng.sample(range(count), 12)}
        leader.set(changes)
        contents.update(changes)
        deleted = rng.choice(list(contents))
        leader.write(Maps.delete.encode(b"m", encode_key(deleted)))
        del contents[deleted]
        moments.append({key: contents[key] for key in keys if key in contents})

    leader.before_query = change_keys_of_all_pages
    found = leader.run(leader.map()._get_many_gen(keys))
    assert len(moments) > 2
    assert found in moments


def test_get_many_splits_long_keys_among_requests():
    leader = Leader()
    keys = [f"{number:04000}" for number in range(1500)]
    leader.set({keys[0]: 1, keys[-1]: 2})
    assert leader.run(leader.map()._get_many_gen(keys)) == {keys[0]: 1, keys[-1]: 2}
    assert leader.requests >= 6


@pytest.mark.parametrize("options", [{}, {"value_type": Decimal}])
def test_a_comparison_takes_one_request_unless_only_the_encoding_differs(options):
    leader = Leader()
    leader.set({"k": Decimal(0)})
    values = leader.map(**options)
    assert leader.count_requests(values._compare_and_set_gen("k", Decimal(0), Decimal(2))) == 1
    assert leader.count_requests(values._compare_and_set_gen("k", Decimal(7), Decimal(3))) == 1
    assert leader.count_requests(values._compare_and_set_gen("k", Decimal("2.0"), Decimal(3))) == 2


def test_a_transaction_learns_lifetimes_with_its_reads_or_once_after_a_scan():
    leader = Leader()
    leader.set(dict.fromkeys(range(300), 0))
    for read, expected in ((lambda m: m._get_many_gen(range(300)), 0), (lambda m: m._items_gen(), 1)):
        values = leader.map(within=WriteBuffer(leader.node, is_read_only=False))
        leader.run(read(values))
        assert sum(leader.count_requests(values._put_gen(key, 1)) for key in range(300)) == expected


def test_a_lifetime_that_a_key_gets_just_before_its_change_is_not_lost():
    leader = Leader()
    leader.set({"k": 0})
    leader.before_query = lambda: leader.write(Maps.put_expiring.encode(b"m", encode_key("k"), b"\0", 1000, False))
    with pytest.raises(UsageError, match="permanent"):
        leader.run(leader.map()._compare_and_set_gen("k", 0, 1))


def test_pop_of_a_key_that_keeps_changing_ends_with_its_last_value():
    leader = Leader()
    leader.before_query = lambda: leader.set({"k": leader.requests})
    assert leader.run(leader.map(value_type=int)._pop_gen("k", None)) == leader.requests - 1
    assert leader.driver.ask(Maps.size.encode(b"m")) == [0]
