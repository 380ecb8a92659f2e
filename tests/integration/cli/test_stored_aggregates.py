"""Check that this version can load the aggregates that every release has stored."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import date
from decimal import Decimal
from pathlib import Path

import pytest

from coordlib import Cluster, RevisionCompacted
from tests.support.command_line import CommandLine
from tests.support.releases.aggregates import ITEMS, Basket, Delivery, Owner, Price, Status
from tests.support.releases.files import each_release
from tests.support.releases.opening import each_source, open_sample

pytestmark = [pytest.mark.slow, each_source, each_release("aggregates.tar.xz")]


@pytest.fixture
def cluster(sample: Path, source: str, cli: CommandLine, tmp_path: Path) -> Iterator[Cluster]:
    with open_sample(sample, source, tmp_path, cli) as cluster:
        yield cluster


def test_an_aggregate_whose_first_events_are_gone_is_loaded_from_its_snapshot(cluster: Cluster) -> None:
    """A snapshot that is no longer recognised is silently ignored, so only dropped events can show that it is read."""
    with pytest.raises(RevisionCompacted):
        list(cluster.stream("basket-ann").read())
    with cluster.aggregates(Basket).edit("ann") as basket:
        basket.added("melons", Price(Decimal(len(ITEMS)), "usd"))
    basket = cluster.aggregates(Basket).get("ann")
    assert (basket.status, basket.owner, basket.delivery) == (
        Status.PAID,
        Owner(name="Ann"),
        Delivery(date(2026, 1, 2)),
    )
    prices = [(item, Price(Decimal(number), "usd")) for number, item in enumerate([*ITEMS, "melons"])]
    assert list(basket.prices.items()) == prices


def test_an_event_of_an_older_version_is_upcast(cluster: Cluster) -> None:
    assert cluster.aggregates(Basket).get("bob").prices == {"figs": Price(Decimal("1.50"), "eur")}
