"""
`make test LOG=etcd`: run the tests of the public API with the log in three real etcd servers.

Each `coordlib.local()` and each `Trio` then has its log there, under a path of its own.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

import pytest

from coordlib.api import cluster_base
from coordlib.config import MemberSettings


@pytest.fixture(autouse=True)
def _log_in_etcd(etcd_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    member_node = cluster_base._member_node

    def with_etcd(settings: MemberSettings, index: int, count: int, **options: Any) -> Any:
        if count == 1 and not options.get("in_own_process"):
            path = os.urandom(8).hex() if settings.data_dir is None else "durable"
            settings = replace(settings, log=f"{etcd_url}/{path}", data_dir=None, bootstrap=False)
        return member_node(settings, index, count, **options)

    monkeypatch.setattr(cluster_base, "_member_node", with_etcd)
