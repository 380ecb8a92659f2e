"""Tests of reading old versions: the history of a key, and a whole map as of a past revision."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

import coordlib
from coordlib import ABSENT


def test_history_lists_the_writes_and_deletions_of_a_key_newest_first(cluster: coordlib.Cluster) -> None:
    rates = cluster.map("rates")
    begin = datetime.now(UTC) - timedelta(seconds=1)
    first = rates.put("eur", 1.07)
    rates["usd"] = 1
    del rates["eur"]
    last = rates.put("eur", None)
    versions = rates.history("eur")
    assert [version.value for version in versions] == [None, ABSENT, 1.07]
    assert [version.revision for version in versions] == [last, last - 1, first]
    assert all(version.time and begin <= version.time < begin + timedelta(minutes=1) for version in versions)
    assert rates.history("eur", limit=1) == versions[:1]
    assert rates.history("none") == []


def test_a_map_can_be_read_as_of_a_past_revision(cluster: coordlib.Cluster) -> None:
    rates = cluster.map("rates")
    rates.update({"eur": 1, "usd": 2, 3: "x"})
    revision = rates.revision()
    before = rates.at(revision)
    rates.clear()
    rates["eur"] = 9
    expected = {3: "x", "eur": 1, "usd": 2}
    with cluster.transaction():
        assert rates.get("eur", revision=revision) == 1
        assert before == expected
    assert (before["eur"], before.get("none"), before.get("none", 5), len(before)) == (1, None, 5, 3)
    assert ("usd" in before, "none" in before) == (True, False)
    assert [*before] == [*before.keys()] == [*expected]
    assert [*before.values()] == [*expected.values()]
    assert before.snapshot(prefix="e", limit=5) == {"eur": 1}
    assert (before.snapshot(), dict(before.items())) == (expected, expected)
    assert rates.get("usd", revision=revision) == 2
    assert rates.get("usd", "none", revision=revision + 1) == "none"
    with pytest.raises(KeyError):
        before["none"]
    assert repr(before).replace("Async", "") == f"<coordlib.PastMap 'rates' at {revision}>"


def test_compacted_future_and_invalid_revisions_cannot_be_read(cluster: coordlib.Cluster) -> None:
    rates = cluster.map("rates")
    rates.keep_history(changes=1)
    revisions = [rates.put("eur", number) for number in range(4)]
    with pytest.raises(coordlib.RevisionCompacted) as caught:
        rates.get("eur", revision=revisions[0])
    assert rates.get("eur", revision=caught.value.details["oldest"]) == 2
    assert [version.value for version in rates.history("eur")] == [3, 2]
    assert rates.history("eur")[-1].time is None
    with pytest.raises(coordlib.UsageError, match="is in the future"):
        len(rates.at(revisions[-1] + 100))
    with pytest.raises(coordlib.UsageError, match="a revision must be a non-negative integer"):
        rates.at(-1)
    with pytest.raises(coordlib.UsageError, match="changes="):
        rates.keep_history(changes=-1)
    with pytest.raises(coordlib.UsageError, match="seconds"):
        rates.keep_history(seconds=0)
    rates.keep_history(changes=0)
    rates["eur"] = 4
    with pytest.raises(coordlib.RevisionCompacted):
        rates.get("eur", revision=revisions[-1])
    rates.keep_history()


def test_old_versions_are_dropped_when_the_history_reaches_its_size_limit(cluster: coordlib.Cluster) -> None:
    with pytest.raises(coordlib.UsageError, match="4 MiB"):
        cluster.admin.limit_history(100)
    cluster.admin.limit_history(4 << 20)
    try:
        large = cluster.map("large")
        for number in range(7):
            large["key"] = bytes([number]) * 1_000_000
        assert len(large.history("key")) == 5
    finally:
        cluster.admin.limit_history(16 << 20)
