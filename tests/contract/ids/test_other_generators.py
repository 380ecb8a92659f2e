"""Tests of moving from another Snowflake generator. The old generator is the package snowflake-id."""

from __future__ import annotations

import re
from typing import Any

import pytest
from snowflake_id import SnowflakeGenerator

import coordlib
from coordlib.ids import DEFAULT, DISCORD, INSTAGRAM, JS53, SONYFLAKE, TWITTER, Layout
from tests.support.clusters import client_of

HOUR_MS = 3_600_000


def next_id(old: SnowflakeGenerator) -> int:
    """Return the next id. The package yields None while it waits for the next millisecond."""
    return next(int(number) for number in old if number is not None)


def test_ids_collide_with_a_running_generator_unless_its_workers_are_excluded(cluster: coordlib.Cluster) -> None:
    old = SnowflakeGenerator(0, epoch=TWITTER.epoch)
    newest = next_id(old)
    cluster.ids("careful", layout=TWITTER).exclude(up_to=newest, workers=range(32))
    old_ids, careless_ids, careful_ids = {newest}, set[int](), set[int]()
    with client_of(cluster) as client:  # which never calls exclude()
        careless, careful = client.ids("careless", layout=TWITTER), client.ids("careful", layout=TWITTER)
        while old_ids.isdisjoint(careless_ids):
            for _ in range(10_000):
                old_ids.add(next_id(old))
                careless_ids.add(careless.mint())
                careful_ids.add(careful.mint())
    assert old_ids.isdisjoint(careful_ids)
    assert min(careful_ids) > newest
    assert {TWITTER.decompose(number)[2] for number in careful_ids} == {32}


@pytest.mark.parametrize("layout", [TWITTER, DISCORD, INSTAGRAM, SONYFLAKE], ids=lambda layout: layout.name)
def test_new_ids_are_above_existing_ids_that_are_ahead_of_the_clock(cluster: coordlib.Cluster, layout: Layout) -> None:
    now, _, _ = layout.decompose(cluster.ids("careless", layout=layout).mint())
    newest = layout.compose(now + HOUR_MS // layout.unit_ms, layout.sequences - 1, layout.workers - 1)
    cluster.ids("careful", layout=layout).exclude(up_to=newest)
    assert cluster.ids("careless").mint() < newest < cluster.ids("careful").mint()


def test_a_layout_with_the_wrong_epoch_is_refused_and_the_suggested_epoch_works(cluster: coordlib.Cluster) -> None:
    newest = next_id(SnowflakeGenerator(5, epoch=DISCORD.epoch))
    assert cluster.ids("careless").mint() < newest
    with pytest.raises(coordlib.errors.IdOverflow, match="no room"):
        cluster.ids("small", layout=JS53).exclude(up_to=newest)
    with pytest.raises(coordlib.UsageError, match="hours ahead") as refusal:
        cluster.ids("orders").exclude(up_to=newest)
    (epoch_ms,) = re.findall(r"with the epoch (\d+)", str(refusal.value))
    with client_of(cluster) as client:
        ids = client.ids("orders", layout=DEFAULT.with_epoch(int(epoch_ms)))
        ids.exclude(up_to=newest)
        assert ids.mint() > newest
    with pytest.raises(coordlib.errors.ConditionFailed, match="laid out"):
        cluster.ids("orders").mint()


def test_a_worker_can_be_excluded_only_after_its_process_has_stopped(cluster: coordlib.Cluster) -> None:
    ids = cluster.ids()
    with client_of(cluster, name="early") as client:
        client.ids().mint()
        with pytest.raises(coordlib.errors.ConditionFailed, match="'early' holds worker 0"):
            ids.exclude(workers=[0, 1])
    ids.exclude(workers=[0, 1])
    assert DEFAULT.decompose(ids.mint())[2] == 2


@pytest.mark.sends_nothing
@pytest.mark.parametrize("arguments", [{"up_to": "1"}, {"up_to": 1 << 63}, {"workers": 3}, {"workers": [1024]}])
def test_invalid_exclusions_are_refused(cluster: coordlib.Cluster, arguments: dict[str, Any]) -> None:
    with pytest.raises(coordlib.UsageError, match="got"):
        cluster.ids().exclude(**arguments)
