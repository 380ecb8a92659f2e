"""
The samples of a log in etcd, each with a snapshot, later log entries and an eventual map.

A snapshot has another form once streams have been used, so there is a sample of each form. A sample is a JSON object
with the cluster's secret and its keys in etcd, whose values are in base 64.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import coordlib
from coordlib.testing.etcd import EtcdCluster
from tests.support.clusters import LONG_ELECTION_TIMEOUT, SECRET
from tests.support.etcd import servers
from tests.support.releases import basics
from tests.support.releases.snapshots import frequent_snapshots, snapshot_index, write_until_snapshot


def member(etcd: EtcdCluster, secret: str) -> coordlib.Cluster:
    return coordlib.Cluster(
        "shop", log=etcd.url, secret=secret, node="a", isolation="thread", election_timeout=LONG_ELECTION_TIMEOUT
    )


def load(sample: Path, etcd: EtcdCluster) -> str:
    """Write the keys of a sample to etcd, and return the cluster's secret."""
    dump = json.loads(sample.read_text())
    for key, value in dump["keys"].items():
        _request(etcd, "put", key=_base64(key), value=value)
    secret: str = dump["secret"]
    return secret


def record_events_in_snapshot(_directory: Path) -> bytes:
    return _record(before_snapshot=basics.fill, after_snapshot=_fill_settings)


def record_events_after_snapshot(_directory: Path) -> bytes:
    return _record(before_snapshot=_fill_settings, after_snapshot=basics.fill)


def _fill_settings(cluster: coordlib.Cluster) -> None:
    cluster.map("settings")["colour"] = "red"


def _record(
    before_snapshot: Callable[[coordlib.Cluster], None], after_snapshot: Callable[[coordlib.Cluster], None]
) -> bytes:
    with servers(count=1) as etcd:
        with frequent_snapshots(), member(etcd, SECRET) as cluster:
            before_snapshot(cluster)
            for _ in range(2):  # the second snapshot deletes the first entries, so that no reader can do without it
                write_until_snapshot(cluster)
            index = snapshot_index(cluster)
            after_snapshot(cluster)
            cluster.stream("invoice").append(("Sent", {"to": "ann"}))
            cluster.map("presence", consistency="eventual").flush()
            assert snapshot_index(cluster) == index, "the last writes must not be in a snapshot"
        rows = _request(etcd, "range", key=_base64("\0"), range_end=_base64("\0"))["kvs"]  # this range means all keys
    keys = {b64decode(row["key"]).decode(): row["value"] for row in rows if "lease" not in row}
    return json.dumps({"secret": SECRET, "keys": keys}, indent=1).encode() + b"\n"


def _base64(text: str) -> str:
    return b64encode(text.encode()).decode()


def _request(etcd: EtcdCluster, method: str, **fields: str) -> Any:
    """Call etcd's JSON gateway, so that the samples do not depend on coordlib's own client."""
    with closing(HTTPConnection(etcd.servers[0].address, timeout=30)) as connection:
        connection.request("POST", f"/v3/kv/{method}", json.dumps(fields))
        response = connection.getresponse()
        body = response.read()
    assert response.status == 200, body
    return json.loads(body)
