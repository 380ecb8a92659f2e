"""Check that this version can continue the log that every release has left in etcd."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.etcd import servers
from tests.support.releases import basics
from tests.support.releases.etcd import load, member
from tests.support.releases.files import each_release


@pytest.mark.slow
@each_release("etcd-events-in-snapshot.json", "etcd-events-after-snapshot.json")
def test_a_member_starts_from_the_keys_in_etcd_and_adds_to_them(sample: Path) -> None:
    with servers(count=1) as etcd:
        secret = load(sample, etcd)
        with member(etcd, secret) as cluster:
            basics.check(cluster)
            assert cluster.map("settings").snapshot() == {"colour": "red"}
            cluster.stream("invoice").append(("Paid", {"by": "ann"}), expected=1)
        with member(etcd, secret) as cluster:
            events = [(event.stream, event.type) for event in cluster.events()]
            assert events == [("order", "Placed")] * 3 + [("invoice", "Sent"), ("invoice", "Paid")]
