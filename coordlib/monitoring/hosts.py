"""
Decides whether the hosts that the settings list are members of one cluster. This module performs no I/O.

A cluster knows only its own members. If misconfigured hosts have formed two separate clusters, both report good health,
although both can grant the same lock. To detect that, `MonitoringClient.check_hosts` asks each host in the settings for
its status, and this module compares the cluster ids in the answers.

A listed host that does not answer is not judged here, because it may be a former member.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

__all__ = ["ListedHost", "foreign_endpoints", "problem_of"]


class ListedHost(NamedTuple):
    """The answer from an endpoint in the settings: either a status, or the reason why the connection was rejected."""

    endpoint: str
    status: Mapping[str, Any]
    rejection: str = ""

    @property
    def cluster_uuid(self) -> str:
        """The id of the host's cluster, or "" if it has not reported one."""
        return str(self.status.get("cluster_uuid", ""))


def foreign_endpoints(hosts: Sequence[ListedHost], node: str) -> list[str]:
    """
    Choose the cluster to report on, and return the endpoints that belong to any other.

    The chosen cluster is that of the member named `node`. If that member is not among the hosts, it is the cluster with
    the most hosts, and in a tie, the one whose host is listed first. Hosts that have no cluster yet are never returned.
    """
    formed = [host for host in hosts if host.cluster_uuid]
    own = [host for host in formed if host.status["node"] == node]
    candidates = own or formed
    cluster_uuids = [host.cluster_uuid for host in candidates]
    chosen_uuid = max(cluster_uuids, key=cluster_uuids.count, default="")
    return [host.endpoint for host in formed if host.cluster_uuid != chosen_uuid]


def problem_of(host: ListedHost, newest: Mapping[str, Any]) -> str:
    """
    Explain why `host` is not a member of the observed cluster, or return "" if there is nothing to report.

    Args:
        newest: The status of the observed cluster's most up-to-date member.
    """
    members = newest.get("members")
    if not members:
        return ""  # there is no cluster yet
    if host.rejection:
        if any(entry["endpoint"] == host.endpoint for entry in members.values()):
            return ""  # the host is a member, so `Survey.problems` reports that it does not answer
        return (
            f"the settings list {host.endpoint}, which does not answer as a member of this cluster ({host.rejection}). "
            "Correct that host's settings, or take it off the list"
        )
    name = host.status["node"]
    fact = f"{name} at {host.endpoint} answers, but is not a member of this cluster"
    if host.cluster_uuid not in ("", newest["cluster_uuid"]):
        return (
            f"{fact} ({_describe(newest)}). It belongs to another cluster of the same name ({_describe(host.status)}), "
            "and both can grant the same lock. Check the address and each host's data_dir, and stop the hosts of the "
            "cluster that you do not want to keep"
        )
    # From here on, the host has either this cluster's id or none.
    if name in members or "etcd" in host.status:
        return ""  # it is a member, or will become one automatically because the cluster keeps its log in etcd
    if host.cluster_uuid:
        return ""  # it is a removed member, which can grant nothing, and stops as soon as it learns of its removal
    return f"{fact} yet: see `coordlib members add`"


def _describe(status: Mapping[str, Any]) -> str:
    """Describe the cluster of the member that reported `status`, by its id and its members."""
    short_id = status["cluster_uuid"][:12]
    names = status.get("members", [status["node"]])
    return f"id {short_id}, with {', '.join(sorted(names))}"
