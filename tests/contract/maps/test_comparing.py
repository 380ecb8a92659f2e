"""Tests that `compare_and_set` and `Equals` compare values as Python does."""

from __future__ import annotations

import json
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal

import pytest

import coordlib
from coordlib import Equals, Put, Unchanged

NOON = datetime(2026, 7, 1, 12, tzinfo=UTC)
JSON = coordlib.Codec(lambda value: json.dumps(value).encode(), json.loads)


@dataclass
class Account:
    balance: Decimal


CASES = {  # the map's options, a stored value, an equal one and another one
    "decimal": ({}, Decimal("0.00"), Decimal(0), Decimal("0.01")),
    "float": ({}, 1.0, 1, 1.5),
    "zone": ({}, NOON, NOON.astimezone(timezone(timedelta(hours=2))), NOON.replace(tzinfo=None)),
    "nested": ({}, {"a": [Decimal("1.50")]}, {"a": [1.5]}, {"a": (1.5,)}),
    "typed": ({"value_type": Decimal}, Decimal("0.00"), Decimal(0), Decimal(1)),
    "class": ({"value_type": Account}, Account(Decimal("0.00")), Account(Decimal(0)), Account(Decimal(1))),
    "codec": ({"codec": JSON}, {"a": 1, "b": 2}, {"b": 2, "a": 1}, {"a": 1}),
    "sequential": ({"consistency": "sequential"}, Decimal("0.00"), Decimal(0), Decimal(1)),
}
each_case = pytest.mark.parametrize(("options", "stored", "equal", "other"), CASES.values(), ids=CASES)


@each_case
@pytest.mark.parametrize("is_in_transaction", [False, True])
def test_compare_and_set_accepts_an_equal_value(cluster, options, stored, equal, other, is_in_transaction):
    values = cluster.map("values", **options)
    values["k"] = stored
    with cluster.transaction() if is_in_transaction else nullcontext():
        assert not values.compare_and_set("k", other, other)
        assert values.compare_and_set("k", equal, other)
    assert values["k"] == other


@each_case
def test_a_batch_applies_the_writes_for_an_equal_value(cluster, options, stored, equal, other):
    values = cluster.map("values", **options)
    taken = cluster.map("taken")
    values.update({"k": stored, "l": stored})

    def commit(*conditions):
        batch = cluster.compare(*conditions).then(Put(taken, len(taken), "then"))
        return batch.otherwise(Put(taken, len(taken), "otherwise")).commit().failed

    assert cluster.compare(Equals(values, "k", equal)).commit()
    assert commit(Equals(values, "k", equal), Equals(values, "l", equal)) is None
    assert commit(Equals(values, "k", equal), Equals(values, "l", other)) == 1
    assert commit(Unchanged(values, "k", 0), Equals(values, "l", equal)) == 0
    assert list(taken.values()) == ["then", "otherwise", "otherwise"]


def test_a_value_that_cannot_be_read_equals_nothing(cluster):
    cluster.map("values")["k"] = b"\xff"
    values = cluster.map("values", codec=JSON)
    assert not values.compare_and_set("k", 1, 2)
    assert not cluster.compare(Equals(values, "k", 1)).commit()
