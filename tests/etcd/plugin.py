"""
`make test LOG=etcd`: run the tests of the public API with the log in three real etcd servers.

Each `coordlib.local()` and each `Trio` then has its log there, under a path of its own. Simulations, shards, and members that a
test describes itself stay as they are.
"""

from __future__ import annotations

import os
import re
from dataclasses import replace
from typing import Any

import pytest

from coordlib.api.cluster import base as cluster_base
from coordlib.config import MemberSettings

SKIPPED = {
    r"test_(streams|aggregates|consumers|projections\w*)\.py": "event streams need members with disks",
    "a_wiped_directory": "the members have no disks",
    "without_a_quorum_ends|reads_go_on_without_a_quorum|why_there_is_no_leader": "one member is enough",
    "local_cluster_is_refused_in_the_child": "here a forked child shares the log of local()",
    "a_wrong_secret_is_reported_on_both_sides": "a member with a wrong secret does not find the others",
}


def pytest_runtest_setup(item: pytest.Item) -> None:
    for pattern, reason in SKIPPED.items():
        if re.search(pattern, item.nodeid):
            pytest.skip(reason)


@pytest.fixture(autouse=True)
def _log_in_etcd(etcd_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    member_node = cluster_base._member_node

    def with_etcd(settings: MemberSettings, index: int, count: int, *options: Any) -> Any:
        is_local = "'local'" in options
        if count == 1 and (is_local or settings.cluster == "trio"):
            url = f"{etcd_url}/{os.urandom(8).hex()}" if is_local else etcd_url
            settings = replace(settings, log=url, data_dir=None)
        node = member_node(settings, index, count, *options)
        node._is_local |= is_local
        return node

    monkeypatch.setattr(cluster_base, "_member_node", with_etcd)
