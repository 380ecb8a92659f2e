"""Check that the values that every release has stored are still read, compared and rewritten correctly."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordlib import Cluster, UsageError
from tests.support.command_line import CommandLine
from tests.support.releases.files import each_release
from tests.support.releases.more_values import EXPIRING, SHIFT, Shift
from tests.support.releases.opening import each_source, open_sample
from tests.support.releases.values import KEYS, TYPED, NewProfile, OldProfile, Point

pytestmark = [pytest.mark.slow, each_source]


@pytest.fixture
def cluster(sample: Path, source: str, cli: CommandLine, tmp_path: Path) -> Iterator[Cluster]:
    with open_sample(sample, source, tmp_path, cli) as cluster:
        yield cluster


@each_release("values.tar.xz")
def test_each_value_is_read_exactly_and_still_matches_in_compare_and_set(cluster: Cluster) -> None:
    for name, (value_type, value) in TYPED.items():
        stored = cluster.map(name, value_type=value_type)
        assert stored["key"] == value, name
        assert repr(stored["key"]) == repr(value), name  # `==` ignores time zones, trailing zeros and some types
        assert stored.compare_and_set("key", value, value), name


@each_release("values.tar.xz")
def test_keys_are_found_and_keep_their_order(cluster: Cluster) -> None:
    for name, keys in KEYS.items():
        stored = cluster.map(f"keys-{name}")
        assert list(stored) == keys
        assert [stored[key] for key in keys] == [name] * len(keys)


@each_release("values.tar.xz")
def test_two_versions_of_a_class_can_use_each_others_values(cluster: Cluster) -> None:
    old = cluster.map("profiles", value_type=OldProfile)
    new = cluster.map("profiles", value_type=NewProfile)
    assert new.compare_and_set("old", NewProfile("ann"), NewProfile("anna"))
    assert old.compare_and_set("new", OldProfile("bob"), OldProfile("bobby"))
    assert new.snapshot() == {"old": NewProfile("anna"), "new": NewProfile("bobby", is_admin=True)}


@each_release("values.tar.xz")
def test_eventual_maps_merge_new_writes_with_the_stored_ones(cluster: Cluster) -> None:
    assert cluster.map("latest", consistency="eventual", value_type=Point).snapshot() == {"key": Point(1, 2.0)}
    assert cluster.map("all", consistency="eventual", resolve="keep-all").snapshot() == {"key": ["apple"]}
    assert cluster.map("max", consistency="eventual", resolve="max").snapshot() == {"key": 12}
    assert cluster.map("min", consistency="eventual", resolve="min").snapshot() == {"key": 12}
    counter = cluster.map("counter", consistency="eventual", resolve="counter")
    counter.add("key", 3)
    assert counter.snapshot() == {"key": 5}
    guests = cluster.map("set", consistency="eventual", resolve="set")
    guests.add("key", "cat")
    assert guests.snapshot() == {"key": ["ann", "cat"]}


@each_release("more-values.tar.xz")
def test_a_dataclass_gets_back_its_times_its_keys_and_their_order(cluster: Cluster) -> None:
    assert cluster.map("shifts", value_type=Shift)["key"] == SHIFT


@each_release("more-values.tar.xz")
def test_keys_that_kept_their_lifetime_still_have_it(cluster: Cluster) -> None:
    expiring = cluster.map("expiring")
    assert expiring.snapshot() == EXPIRING
    for key, value in EXPIRING.items():
        with pytest.raises(UsageError, match="ttl"):
            expiring.compare_and_set(key, value, 0)
