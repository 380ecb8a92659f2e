"""
Decides whether the hosts that the settings list are members of one cluster. This module performs no I/O.

A cluster knows only its own members, so hosts that have formed separate clusters all report good health while they
grant the same locks. A listed host that does not answer is not judged here, because it may be a former member.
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

    That is the cluster of the member `node`, or else the one with the most hosts. In a tie, the first listed host wins.
    """
    formed = [host for host in hosts if host.cluster_uuid]
    own = [host for host in formed if host.status["node"] == node]
    candidates = own or formed
    cluster_uuids = [host.cluster_uuid for host in candidates]
    chosen_uuid = max(cluster_uuids, key=cluster_uuids.count, default="")
    return [host.endpoint for host in formed if host.cluster_uuid != chosen_uuid]


def problem_of(host: ListedHost, newest: Mapping[str, Any]) -> str:
    """Explain why `host` is not a member of the cluster whose latest status is `newest`. Return "" if it is one."""
    members = newest.get("members")
    if not members:
        return ""  # there is no cluster yet
    if host.rejection:
        if any(entry["endpoint"] == host.endpoint for entry in members.values()):
            return ""  # it is reported as a member that does not answer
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
    if name in members or "etcd" in host.status:  # with the log in etcd, a process joins automatically
        return ""
    if host.cluster_uuid:
        return ""  # it has been removed, so it can grant nothing, and stops as soon as it is notified
    return f"{fact} yet: see `coordlib members add`"


def _describe(status: Mapping[str, Any]) -> str:
    """Describe the cluster of the member that reported `status`, by its id and its members."""
    short_id = status["cluster_uuid"][:12]
    names = status.get("members", [status["node"]])
    return f"id {short_id}, with {', '.join(sorted(names))}"
