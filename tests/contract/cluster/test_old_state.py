"""Check that the cluster of the `aged` backend really is old and full, and that its old state can still be used."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

import coordlib
from coordlib.eventual.replica import ROWS_MAX
from coordlib.machine.limits import Limits
from tests.support import aged
from tests.support.clusters import client_of

pytestmark = pytest.mark.aged_only


def test_the_member_has_restarted_from_a_snapshot_of_over_a_thousand_maps(cluster: coordlib.Cluster) -> None:
    stats = cluster.stats()
    [last_write] = cluster.map(f"old-{aged.MAPS - 1}").history("report", limit=1)
    assert stats["term"] > 1
    assert stats["first_index"] > stats["snapshot_index"] >= last_write.revision
    assert stats["state"]["maps"] == aged.MAPS > 1000
    assert all(cluster.map(f"old-{number}")["report"] == number for number in range(aged.MAPS))


def test_the_history_is_full_of_old_changes_at_its_default_limit(cluster: coordlib.Cluster) -> None:
    state = cluster.stats()["state"]
    assert state["history_bytes_max"] == Limits().history_size_bytes_max
    assert state["history_bytes"] > 0.998 * state["history_bytes_max"]
    assert state["history_changes"] < aged.MAPS * aged.CHANGES_PER_MAP
    [newest] = cluster.map(f"old-{aged.MAPS - 1}").history("report", limit=1)
    assert newest.time is not None
    assert newest.time < datetime.now(UTC) - timedelta(milliseconds=aged.AGE_MS)


def test_a_new_client_loads_eventual_maps_that_need_several_messages(cluster: coordlib.Cluster) -> None:
    with client_of(cluster, request_timeout=60) as client:
        for name, count in reversed(aged.EVENTUAL_KEYS.items()):
            assert len(client.map(name, consistency="eventual")) == count > ROWS_MAX


def test_the_events_of_over_a_thousand_streams_are_kept(cluster: coordlib.Cluster, base: int) -> None:
    events = list(cluster.events())
    assert [event.position for event in events] == list(range(1, base + 1))
    assert len({event.stream for event in events}) == aged.STREAMS > 1000
    assert cluster.stream("old-0").append(("Reopened", {}), expected=2) == (3, base + 1)
