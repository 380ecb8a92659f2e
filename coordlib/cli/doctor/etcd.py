"""The checks of the etcd servers, for a cluster that keeps its log there."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from coordlib.cli.doctor.findings import FAIL, OK, WARN, Finding
from coordlib.monitoring.health import etcd_problems, format_size
from coordlib.node.etcd_log.releases import release_warning
from coordlib.node.etcd_log.requests import Compare, PutOp, Txn

if TYPE_CHECKING:
    from coordlib.node.process.stored_cluster import StoredCluster


def time_etcd_write(in_etcd: StoredCluster) -> float:
    """Return the duration of one write to etcd, in milliseconds."""
    begin = time.perf_counter()
    # This is a conditional write whose condition is false, so it changes nothing. Like a real write, it still needs
    # write permission, a quorum and free space.
    in_etcd.client.ask(Txn((Compare(b"probe", b"never"),), (PutOp(b"probe", b"never"),)))
    return (time.perf_counter() - begin) * 1000


def check_etcd_servers(in_etcd: StoredCluster) -> list[Finding]:
    client = in_etcd.client
    findings = []
    for name, server in client.status()["servers"].items():
        if "version" in server:  # the server has reported its status
            size = format_size(server["size_bytes"])
            findings.append(Finding(OK, f"log: etcd {server['version']} at {name} has {size}"))
            if warning := release_warning(server["version"]):
                findings.append(Finding(WARN, f"log: {name}: {warning}"))
    findings += [Finding(FAIL, f"log: {text}") for text in etcd_problems(client.status())]
    if client.has_all_history():
        text = "log: etcd has never been compacted. Without --auto-compaction-retention, it fills up"
        findings.append(Finding(WARN, text))
    return findings
