"""Tests that changing a value never makes its key permanent by accident."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

import coordlib
from coordlib import ABSENT, Delete, Equals, Put
from tests.support.clusters import client_of


@dataclass
class Login:
    pages: int


def by_comparing(cluster, logins, **ttl):
    assert logins.compare_and_set("ada", 0, 1, **ttl)


def by_comparing_an_equal_value(cluster, logins, **ttl):
    assert logins.compare_and_set("ada", 0.0, 1, **ttl)


def by_batch(cluster, logins, **ttl):
    assert cluster.compare(Equals(logins, "ada", 0)).then(Put(logins, "ada", 1, **ttl)).commit()


def by_otherwise(cluster, logins, **ttl):
    assert not cluster.compare(Equals(logins, "ada", 7)).otherwise(Put(logins, "ada", 1, **ttl)).commit()


def in_transaction(read, write=lambda logins, **ttl: logins.put("ada", 1, **ttl)):
    def change(cluster, logins, **ttl):
        with cluster.transaction():
            read(logins)
            write(logins, **ttl)

    return change


CHANGES = {
    "compare_and_set": by_comparing,
    "compare_and_set of an equal value": by_comparing_an_equal_value,
    "batch": by_batch,
    "otherwise": by_otherwise,
    "after get": in_transaction(lambda logins: logins["ada"]),
    "after get_many": in_transaction(lambda logins: logins.get_many(["ada", "bob"])),
    "after in": in_transaction(lambda logins: "ada" in logins),
    "after keys": in_transaction(lambda logins: logins.keys()),
    "after a range": in_transaction(lambda logins: logins.snapshot(prefix="a")),
    "after len and get": in_transaction(lambda logins: (len(logins), logins["ada"])),
    "after add": in_transaction(lambda logins: logins.add("ada", 0)),
    "after setdefault": in_transaction(lambda logins: logins.setdefault("ada", 0)),
    "after keeping it": in_transaction(lambda logins: (logins.put("ada", 0, ttl="keep"), logins["ada"])),
    "update": in_transaction(lambda logins: logins["ada"], lambda logins, **ttl: logins.update({"ada": 1}, **ttl)),
    "compare_and_set in a transaction": in_transaction(
        lambda logins: None, lambda logins, **ttl: logins.compare_and_set("ada", 0, 1, **ttl)
    ),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_change_must_keep_replace_or_drop_a_lifetime(cluster, change):
    logins = cluster.map("logins")
    for lifetime in ({"ttl": 3600}, {"ephemeral": True}):
        logins.put("ada", 0, **lifetime)
        with pytest.raises(coordlib.UsageError, match=r"a key of map 'logins' .* Pass ttl='keep'"):
            change(cluster, logins)
        assert logins["ada"] == 0

    for ttl, hours in (("keep", 1), (7200, 2), (None, 0)):
        logins.put("ada", 0, ttl=3600)
        change(cluster, logins, ttl=ttl)
        assert (logins["ada"], round((logins.ttl("ada") or 0) / 3600)) == (1, hours)

    logins.update({"ada": 0})
    logins.put("another", 0, ttl=3600)
    change(cluster, logins)
    assert (logins["ada"], logins.ttl("ada")) == (1, None)


def test_a_kept_lifetime_still_ends_with_the_session_of_the_first_writer():
    with coordlib.local() as other, client_of(other, session_ttl=600) as owner:
        for key in ("compared", "put", "updated", "dropped"):
            owner.map("workers").put(key, 0, ephemeral=True)
        workers = other.map("workers")
        assert workers.compare_and_set("compared", 0, 1, ttl="keep")
        with other.transaction():
            workers.put("put", 1, ttl="keep")
            workers.update({"updated": 1, "new": 1}, ttl="keep")
        assert workers.compare_and_set("dropped", 0, 1, ttl=None)
        owner.close()
        workers.wait_for("compared", ABSENT, timeout=60)
        assert workers == {"dropped": 1, "new": 1}


def test_a_plain_put_makes_a_key_permanent_even_if_it_reads_for_unknown_fields(cluster):
    logins = cluster.map("logins", value_type=Login)
    logins.update({"outside": Login(0), "inside": Login(0), "recreated": Login(0)}, ttl=3600)
    logins["outside"] = Login(1)
    with cluster.transaction():
        logins["inside"] = Login(1)
        logins["recreated"] = logins.pop("recreated")
    assert [logins.ttl(key) for key in logins] == [None] * 3


def test_what_does_not_overwrite_a_key_needs_no_ttl(cluster):
    logins = cluster.map("logins")
    logins.update({"ada": 0, "bob": 0}, ttl=3600)
    assert not logins.compare_and_set("ada", 5, 6)
    assert not logins.compare_and_set("ada", ABSENT, 6)
    assert not cluster.compare(Equals(logins, "ada", 5)).then(Put(logins, "ada", 6)).commit()
    with cluster.transaction():
        assert not logins.compare_and_set("ada", 5, 6)
    assert logins.compare_and_set("ada", 0, ABSENT)
    assert cluster.compare(Equals(logins, "bob", 0)).then(Delete(logins, "bob")).commit()


def test_a_transaction_cannot_make_its_own_expiring_key_permanent(cluster):
    logins = cluster.map("logins")
    with cluster.transaction():
        logins.put("ada", 0, ttl=3600)
        with pytest.raises(coordlib.UsageError, match="permanent"):
            logins["ada"] += 1
        logins.put("ada", 2, ttl="keep")
    assert logins["ada"] == 2
    assert logins.ttl("ada") is not None


def test_a_refusal_writes_no_other_key(cluster):
    logins = cluster.map("logins")
    logins.put("bob", 0, ttl=3600)
    with pytest.raises(coordlib.UsageError, match="permanent"):
        cluster.compare().then(Put(logins, "ada", 1), Put(logins, "bob", 1)).commit()
    with cluster.transaction(), pytest.raises(coordlib.UsageError, match="permanent"):
        logins.update({"ada": 1, "bob": logins["bob"] + 1})
    assert logins == {"bob": 0}


def test_keeping_a_lifetime_honours_a_guard(cluster):
    logins = cluster.map("logins")
    logins.put("ada", 0, ttl=3600)
    with cluster.lock("logins") as grant:
        assert logins.compare_and_set("ada", 0, 1, guard=grant, ttl="keep")
    with pytest.raises(coordlib.StaleGrant):
        logins.compare_and_set("ada", 1, 2, guard=grant, ttl="keep")
    assert logins["ada"] == 1


def test_keep_is_refused_where_it_has_no_meaning(cluster):
    logins = cluster.map("logins")
    with pytest.raises(coordlib.UsageError, match="'keep' or None; got 'Keep'"):
        logins.put("ada", 0, ttl="Keep")
    with pytest.raises(coordlib.UsageError, match="existing key"):
        logins.put("ada", 0, ttl="keep", ephemeral=True)
    with pytest.raises(coordlib.UsageError, match="just expired"):
        logins.put("ada", 0, ttl="keep")
    with pytest.raises(coordlib.UsageError, match="just expired"):
        logins.update({"ada": 0}, ttl="keep")
    with pytest.raises(coordlib.UsageError, match="existing key"):
        logins.insert("ada", 0, ttl="keep")
    assert logins == {}
