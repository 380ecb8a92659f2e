"""Tests of the basic operations of a map, with `dict` as the reference."""

from __future__ import annotations

import contextlib
import copy
import pickle
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

import coordlib
from coordlib import ABSENT

VALUES: list[Any] = [None, True, False, 0, -1, 2**62, 1.5, "", "x", b"", b"\0", [1, [None]], {"a": {"b": 1}}]
KEYS: list[Any] = ["a", "b", "", "é", b"a", b"", 1, 0, -5]


def outcome(call: Callable[[], Any]) -> Any:
    """Return the result of `call`, or the class `KeyError` if the call raises one."""
    try:
        return call()
    except KeyError:
        return KeyError


@dataclass
class Price:
    cents: int


@pytest.mark.parametrize("consistency", ["linearizable", "sequential", "eventual"])
def test_get_many_returns_the_keys_that_exist_in_the_order_given(cluster: coordlib.Cluster, consistency: Any) -> None:
    plain = cluster.map("plain", consistency=consistency)
    plain.update({"a": None, b"a": 1, 3: [2]})
    assert list(plain.get_many(iter(["a", "missing", 3, "a", b"a"])).items()) == [("a", None), (3, [2]), (b"a", 1)]
    assert plain.get_many([]) == {}
    for mistake in ("abc", b"abc", 3, [1.5]):
        with pytest.raises(coordlib.UsageError):
            plain.get_many(mistake)
    typed = cluster.map("typed", consistency=consistency, value_type=Price)
    typed["tea"] = Price(250)
    assert typed.get_many({"tea", "milk"}) == {"tea": Price(250)}


@pytest.mark.parametrize("consistency", ["linearizable", "sequential"])
def test_get_many_reads_more_than_fits_in_one_request(cluster: coordlib.Cluster, consistency: Any) -> None:
    ours = cluster.map("m", consistency=consistency)
    items = {0: bytes(600_000), 1: bytes(600_001), 299: b"", 4999: b"last"}
    ours.update(items)
    assert ours.get_many(range(5000)) == items
    with cluster.transaction():
        del ours[299]
        ours[2] = b"own"
        assert ours.get_many(range(300)) == {0: items[0], 1: items[1], 2: b"own"}


@pytest.mark.slow
def test_a_map_behaves_like_a_dict(cluster: coordlib.Cluster) -> None:
    rng = random.Random(1)
    ours, model = cluster.map("m"), dict[Any, Any]()
    operations = ["write", "write", "read", "get", "delete", "pop", "pop with a default", "setdefault", "update"]
    operations += ["contains", "len", "popitem", "clear", "iterate"]
    for _ in range(1000):
        key, value = rng.choice(KEYS), rng.choice(VALUES)
        operation = rng.choice(operations)
        if operation == "write":
            ours[key] = model[key] = value
        elif operation == "read":
            assert outcome(lambda: ours[key]) == outcome(lambda: model[key])  # noqa: B023  # the lambda is called immediately
        elif operation == "get":
            assert ours.get(key, "none") == model.get(key, "none")
        elif operation == "delete":
            assert outcome(lambda: ours.__delitem__(key)) == outcome(lambda: model.__delitem__(key))  # noqa: B023
        elif operation == "pop":
            assert outcome(lambda: ours.pop(key)) == outcome(lambda: model.pop(key))  # noqa: B023
        elif operation == "pop with a default":
            assert ours.pop(key, "none") == model.pop(key, "none")
        elif operation == "setdefault":
            assert ours.setdefault(key, value) == model.setdefault(key, value)
        elif operation == "update":
            pairs = {rng.choice(KEYS): rng.choice(VALUES) for _ in range(3)}
            ours.update(pairs)
            model.update(pairs)
        elif operation == "contains":
            assert (key in ours) is (key in model)
        elif operation == "len":
            assert len(ours) == len(model)
        elif operation == "popitem" and model and rng.random() < 0.3:
            found, its_value = ours.popitem()
            assert model.pop(found) == its_value
        elif operation == "clear" and rng.random() < 0.1:
            ours.clear()
            model.clear()
        elif operation == "iterate":
            assert ours.snapshot() == model
            assert dict(ours.items()) == model
            assert set(ours) == set(ours.keys()) == set(model)
            assert len(ours.values()) == len(model)
    assert bool(ours) is bool(model)


@pytest.mark.slow
@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_range_is_read_in_the_order_of_its_keys(cluster: coordlib.Cluster, in_transaction: bool) -> None:
    rng = random.Random(2)
    ours, model = cluster.map("m"), dict[Any, int]()
    keys = ["", "a", "a/", "a/1", "a/2", "a0", "é", b"", b"a", b"\xff", b"\xff\xff", -(2**63), -1, 0, 7]
    for key in keys:
        ours[key] = model[key] = 0
    with cluster.transaction() if in_transaction else contextlib.nullcontext():
        if in_transaction:
            for key in ["a/1", b"a", -1, ""]:
                del ours[key], model[key]
            ours["a/15"] = model["a/15"] = ours[3] = model[3] = 1
        for kind in (str, bytes, int):
            own: list[Any] = sorted([key for key in model if type(key) is kind])
            assert own == [key for key in ours if type(key) is kind]
            for _ in range(30):
                start, stop = rng.choice([None, *own]), rng.choice([None, *own])
                prefix = None if kind is int else rng.choice([None, *own])
                limit = rng.choice([None, 0, 1, 2, 9])
                is_all = start is stop is prefix is None
                wanted = [
                    key
                    for key in (ours if is_all else own)
                    if (start is None or key >= start)
                    and (stop is None or key < stop)
                    and (prefix is None or key.startswith(prefix))
                ]
                found = ours.snapshot(prefix=prefix, start=start, stop=stop, limit=limit)
                assert wanted[:limit] == list(found)
                assert {key: model[key] for key in wanted[:limit]} == found
                for part in ("keys", "values", "items"):
                    read = getattr(ours, part)(prefix=prefix, start=start, stop=stop, limit=limit)
                    assert list(read) == list(getattr(found, part)())


@pytest.mark.sends_nothing
def test_a_range_of_a_wrong_type_is_refused(cluster: coordlib.Cluster) -> None:
    ours = cluster.map("m")
    for wanted in (
        {"start": 1, "stop": "a"},
        {"prefix": "a", "start": b"a"},
        {"prefix": 1},
        {"limit": -1},
        {"start": 0.5},
    ):
        with pytest.raises(coordlib.UsageError):
            ours.items(**wanted)


def test_popitem_of_an_empty_map_is_a_key_error(cluster: coordlib.Cluster) -> None:
    with pytest.raises(KeyError):
        cluster.map("m").popitem()


def test_update_takes_the_arguments_of_dict_update(cluster: coordlib.Cluster) -> None:
    ours = cluster.map("m")
    ours.update([("a", 1), ("b", 2)], b=3, c=4)
    assert ours.snapshot() == {"a": 1, "b": 3, "c": 4}
    ours.update({})
    assert len(ours) == 3


@pytest.mark.parametrize("value", ["night", None, 1])
def test_a_key_named_guard_is_never_silently_dropped(cluster: coordlib.Cluster, value: Any) -> None:
    """
    A caller may expect `update(guard=...)` to set a key named "guard", as it would on a dict.

    On a map, `guard` is an option. The error message must show how to set the key instead.
    """
    ours = cluster.map("m")
    with pytest.raises(coordlib.UsageError, match=r"update\(\{'guard': ...\}\)"):
        ours.update({"a": 1}, guard=value)
    assert len(ours) == 0
    with cluster.lock("l") as grant:
        ours.update({"guard": value}, guard=grant, other=value)
    assert ours == {"guard": value, "other": value}


def test_update_names_the_key_whose_value_cannot_be_stored(cluster: coordlib.Cluster) -> None:
    ours = cluster.map("m")
    with pytest.raises(coordlib.UsageError, match=r"key 'b': value\[0\] cannot be stored"):
        ours.update(a=1, b=[object()])
    assert ours == {}


@pytest.mark.threads_only("an AsyncMap has no operators")
def test_a_map_equals_every_mapping_with_the_same_items(cluster: coordlib.Cluster) -> None:
    ours, theirs = cluster.map("m"), cluster.map("n")
    assert ours == theirs == {}
    assert not ours
    ours["a"] = 1
    assert ours == {"a": 1} == ours
    assert ours != {"a": 2}
    assert ours != [("a", 1)]
    assert ours != theirs
    assert ours == cluster.map("m")
    theirs["a"] = 1
    assert ours == theirs
    with pytest.raises(TypeError, match="unhashable"):
        hash(ours)


@pytest.mark.threads_only("the test would copy the blocking adapter's proxy instead of the map")
def test_a_map_can_be_shallow_copied_but_deep_copies_and_pickling_are_refused(cluster: coordlib.Cluster) -> None:
    ours = cluster.map("m")
    copy.copy(ours)["a"] = 1
    assert ours == {"a": 1}
    for instance in (ours, cluster, cluster.counter("c"), cluster.lock("l")):
        for attempt in (pickle.dumps, copy.deepcopy):
            with pytest.raises(coordlib.UsageError, match="in each process"):
                attempt(instance)


def test_an_async_map_refuses_equality_and_truth_tests() -> None:
    """`==` and `bool()` would have to read the map from the cluster, but they cannot be awaited."""
    ours = coordlib.AsyncCluster.local().map("m")
    with pytest.raises(coordlib.UsageError, match="snapshot"):
        assert ours == {}
    with pytest.raises(coordlib.UsageError, match="size"):
        bool(ours)
    assert ours in {ours}


def test_compare_and_set_changes_only_the_expected_value(cluster: coordlib.Cluster) -> None:
    ours = cluster.map("m")
    assert ours.compare_and_set("k", ABSENT, None)
    assert not ours.compare_and_set("k", ABSENT, 1)
    assert not ours.compare_and_set("k", 0, 1)
    assert ours.compare_and_set("k", None, 1)
    assert ours.compare_and_set("k", 1, ABSENT)
    assert "k" not in ours


def test_a_deleted_flag_is_false(cluster: coordlib.Cluster) -> None:
    flags = cluster.map("m")
    flags["k"] = True
    with flags.watch("k") as watch:
        del flags["k"]
        change = next(watch)
    assert change.value is ABSENT
    assert not change.value


def test_absent_keeps_its_identity_and_its_name() -> None:
    assert pickle.loads(pickle.dumps(ABSENT)) is copy.deepcopy(ABSENT) is ABSENT
    assert f"{ABSENT} {ABSENT!r}" == "coordlib.ABSENT coordlib.ABSENT"


def test_absent_cannot_be_stored(cluster: coordlib.Cluster) -> None:
    value_types: list[Any] = [None, Any, int | None, type(ABSENT)]
    for value_type in value_types:
        with pytest.raises(coordlib.UsageError):
            cluster.map("m", value_type=value_type).put("k", ABSENT)


def test_insert_refuses_an_existing_key(cluster: coordlib.Cluster) -> None:
    ours = cluster.map("m")
    ours.insert("k", 1)
    created = ours.revision()
    with pytest.raises(coordlib.KeyExists) as caught:
        ours.insert("k", 2)
    assert 0 < caught.value.details["revision"] <= created
    assert ours["k"] == 1


def test_revisions_rise_with_every_change(cluster: coordlib.Cluster) -> None:
    ours = cluster.map("m")
    first, second = ours.put("k", 1), ours.put("k", 2)
    assert first < second
    versioned = ours.get_versioned("k")
    assert versioned is not None
    assert (versioned.value, versioned.create_revision, versioned.mod_revision, versioned.version) == (
        2,
        first,
        second,
        2,
    )
    assert ours.get_versioned("other") is None


def test_values_of_unsupported_types_are_refused(cluster: coordlib.Cluster) -> None:
    for value in [object(), float("nan"), float("inf"), 2**63, {1: 2}, {1}]:
        with pytest.raises(coordlib.UsageError):
            cluster.map("m")["k"] = value
        assert "k" not in cluster.map("m")


@pytest.mark.sends_nothing
def test_keys_of_unsupported_types_are_refused(cluster: coordlib.Cluster) -> None:
    key: Any
    for key in [None, 1.5, True, ("a",)]:
        with pytest.raises(coordlib.UsageError):
            cluster.map("m")[key] = 1


def test_oversized_keys_and_values_are_refused(cluster: coordlib.Cluster) -> None:
    ours = cluster.map("m")
    too_large = coordlib.UsageError
    with pytest.raises(too_large, match="1048576"):
        ours["k"] = b"x" * (1024 * 1024 + 64)
    with pytest.raises(too_large, match="4096"):
        ours["k" * 5000] = 1
    ours["k"] = 1


def test_a_codec_converts_values_both_ways(cluster: coordlib.Cluster) -> None:
    codec = coordlib.Codec(
        encode=lambda value: bytes(reversed(value.encode())), decode=lambda data: bytes(reversed(data)).decode()
    )
    ours = cluster.map("m", codec=codec)
    ours["k"] = "abc"
    assert ours["k"] == "abc"
    assert ours.compare_and_set("k", "abc", "d")


def test_a_snapshot_of_a_large_map_is_complete(cluster: coordlib.Cluster) -> None:
    ours = cluster.map("m")
    expected = {}
    for start in range(0, 5000, 500):
        page = {f"key-{i:05}": "v" * 50 for i in range(start, start + 500)}
        expected.update(page)
        ours.update(page)
    assert ours.snapshot() == expected
    assert len(ours) == 5000
