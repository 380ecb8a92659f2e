"""Check that consumer groups and projections continue exactly where every release has left them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coordlib import Cluster
from tests.support.command_line import CommandLine
from tests.support.releases import consumers
from tests.support.releases.consumers import ACCOUNTS, FAILING, catch_up, deposit
from tests.support.releases.files import each_release
from tests.support.releases.opening import each_source, open_sample

pytestmark = [pytest.mark.slow, each_source, each_release("consumers.tar.xz", "consumers-with-shards.tar.xz")]

UNSEEN = [(account, amount) for account in ACCOUNTS for amount in (10, 100)]
BALANCES = dict.fromkeys(ACCOUNTS, 111) | {"switches": 1}


@pytest.fixture
def cluster(sample: Path, source: str, cli: CommandLine, tmp_path: Path) -> Iterator[Cluster]:
    """The sample's cluster, in which each account has received another deposit of 100."""
    shards = 2 if "with-shards" in sample.name else 1
    with open_sample(sample, source, tmp_path, cli, shards) as cluster:
        deposit(cluster, 100)
        yield cluster


def deposits(events: list[Any]) -> list[tuple[str, int]]:
    return sorted((event.stream, event.data["amount"]) for event in events)


def test_a_group_resumes_at_its_position_and_can_replay_its_parked_events(cluster: Cluster) -> None:
    handled: list[Any] = []
    group = consumers.receipts(cluster, handled.append)
    catch_up(cluster, group)
    assert deposits(handled) == UNSEEN

    handled.clear()
    parked = group.parked()
    listed = sorted((event.stream, event.type, event.error) for event in parked)
    assert listed == [(account, "Deposited", "ValueError('no such address')") for account in sorted(FAILING)]
    for event in parked:
        group.replay(event.position)
    assert deposits(handled) == [(account, 1) for account in sorted(FAILING)]
    assert group.parked() == []


def test_projections_resume_without_repeating_an_event_or_going_live_again(cluster: Cluster, tmp_path: Path) -> None:
    catch_up(cluster, consumers.into_map(cluster))
    assert cluster.map("balances").snapshot() == BALANCES

    catch_up(cluster, consumers.into_table(cluster, tmp_path))
    assert consumers.table_balances(tmp_path) == BALANCES

    handled: list[Any] = []
    catch_up(cluster, consumers.mailer(cluster, handled.append))
    assert deposits(handled) == UNSEEN
