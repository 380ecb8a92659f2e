"""Tests of a map whose values are read and written by two versions of a class, as during a rolling deploy."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

import coordlib
from coordlib import Equals, Map, Put


@dataclass(frozen=True)
class Old:
    logins: int


@dataclass(frozen=True)
class New:
    logins: int
    is_banned: bool = False


def _in_transaction(cluster: coordlib.Cluster, users: Map[str, Old]) -> None:
    with cluster.transaction():
        users["eve"] = replace(users["eve"], logins=2)


WRITES: list[Callable[[coordlib.Cluster, Map[str, Old]], object]] = [
    lambda _, users: users.put("eve", Old(2)),
    lambda _, users: users.put("eve", Old(2), ttl=600),
    lambda _, users: users.update({"ada": Old(7), "eve": Old(2)}),
    lambda _, users: users.compare_and_set("eve", Old(1), Old(2)),
    lambda cluster, users: cluster.compare(Equals(users, "eve", Old(1))).then(Put(users, "eve", Old(2))).commit(),
    lambda cluster, users: cluster.compare(Equals(users, "eve", Old(0))).otherwise(Put(users, "eve", Old(2))).commit(),
    _in_transaction,
]


@pytest.mark.parametrize("consistency", ["linearizable", "sequential"])
def test_every_write_keeps_unknown_fields(cluster: coordlib.Cluster, consistency: Any) -> None:
    old, new = (cluster.map("users", value_type=Old, consistency=consistency), cluster.map("users", value_type=New))
    for write in WRITES:
        old.put("eve", Old(1))
        new["eve"] = New(1, is_banned=True)
        write(cluster, old)
        assert new.pop("eve") == New(2, is_banned=True)


def test_an_update_keeps_unknown_fields_when_the_old_values_exceed_one_reply(cluster: coordlib.Cluster) -> None:
    plain, note = cluster.map("users"), bytes(600_000)
    plain.update({key: {"logins": 1, "note": note} for key in "ab"})
    cluster.map("users", value_type=Old).update(a=Old(2), b=Old(3))
    assert list(plain.values()) == [{"logins": 2, "note": note}, {"logins": 3, "note": note}]


def test_compare_and_set_finds_a_value_whose_new_field_differs_at_each_read(cluster: coordlib.Cluster) -> None:
    cluster.map("users", value_type=Old)["eve"] = Old(1)
    users = cluster.map("users", value_type=Tracked)
    seen = users["eve"]
    assert not users.compare_and_set("eve", Tracked(0), seen)
    assert users.compare_and_set("eve", seen, seen)
    assert users["eve"] == seen
    assert not users.compare_and_set("eve", Tracked(1), seen)


@dataclass
class Tracked:
    logins: int
    id: uuid.UUID = field(default_factory=uuid.uuid4, init=False)


def test_items_of_a_list_keep_unknown_fields_or_the_write_is_refused(cluster: coordlib.Cluster) -> None:
    old, new = cluster.map("teams", value_type=list[Old]), cluster.map("teams", value_type=list[New])
    new["a"] = [New(1), New(2, is_banned=True)]
    old["a"] = [Old(2), Old(3), Old(1)]
    old["a"] = [Old(2), Old(3)]
    with pytest.raises(coordlib.ValueUnreadable, match=r"changes an item .* Nothing was written"):
        old["a"] = [Old(4), Old(3)]
    assert new["a"] == [New(2, is_banned=True), New(3)]


def test_a_value_that_cannot_be_read_is_replaced_only_if_no_field_is_lost(cluster: coordlib.Cluster) -> None:
    plain, old = cluster.map("users"), cluster.map("users", value_type=Old)
    plain.update(ada={"logins": "many"}, eve={"logins": "many", "is_banned": True})
    old["ada"] = Old(1)
    with pytest.raises(coordlib.ValueUnreadable, match=r"would erase \['is_banned'\]"):
        old["eve"] = Old(1)


@pytest.mark.parametrize("resolve", ["last-writer-wins", "keep-all"])
@pytest.mark.parametrize(
    "stored",
    [{"a": {"logins": "many"}, "logins": {}}, {"a": {"logins": ["many", "more"]}}],
    ids=["same field name at another depth", "items"],
)
def test_no_part_of_an_unreadable_value_is_erased(cluster: coordlib.Cluster, resolve: Any, stored: Any) -> None:
    options: Any = {"consistency": "eventual", "resolve": resolve}
    plain, old = cluster.map("teams", **options), cluster.map("teams", value_type=dict[str, Old], **options)
    before, after = ([value] if resolve == "keep-all" else value for value in (stored, {"a": Old(1)}))
    plain["t"] = before
    with pytest.raises(coordlib.ValueUnreadable, match="would erase"):
        old["t"] = after
    assert plain["t"] == before


@dataclass
class Guest:
    name: str


def test_another_class_of_a_union_does_not_inherit_unknown_fields(cluster: coordlib.Cluster) -> None:
    union: Any = Old | Guest
    cluster.map("users", value_type=New)["eve"] = New(1, is_banned=True)
    cluster.map("users", value_type=union)["eve"] = Guest("eve")
    assert cluster.map("users")["eve"] == {"name": "eve"}


def test_eventual_maps_keep_unknown_fields(cluster: coordlib.Cluster) -> None:
    def versions(resolve: Any) -> list[Any]:
        return [cluster.map(resolve, value_type=kind, consistency="eventual", resolve=resolve) for kind in (Old, New)]

    old, new = versions("last-writer-wins")
    new["eve"] = New(1, is_banned=True)
    old["eve"] = Old(2)
    assert new["eve"] == New(2, is_banned=True)

    old, new = versions("set")
    new["a"] = [New(1, is_banned=True), New(2), New(3)]
    old["a"] = [Old(1), Old(2)]
    old.add("a", Old(1))
    old.discard("a", Old(2))
    assert new["a"] == [New(1, is_banned=True)]
