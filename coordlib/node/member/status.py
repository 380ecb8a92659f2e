"""Builds the sections of `MemberKernel.status` about members and transactions. This module performs no I/O."""

from __future__ import annotations

from typing import Any

from coordlib.machine.transactions import Transactions
from coordlib.node.member.group import ConsensusGroup
from coordlib.node.member.profiles import Profiles
from coordlib.node.membership import Membership
from coordlib.node.peers import Peers

__all__ = ["members_status", "transactions_status"]


def members_status(
    membership: Membership,
    peers: Peers,
    profiles: Profiles,
    group: ConsensusGroup,
    *,
    own_role: str,
    commit_index: int,
    now: int,
) -> dict[str, dict[str, Any]]:
    """Return what this member knows about each member, including itself."""
    members = {}
    for name, endpoint in membership.endpoints.items():
        entry: dict[str, Any] = {
            "endpoint": endpoint,
            "role": "follower" if name in membership.voters else "learner",
            "state": membership.records[name].state,
            **profiles.status(name),
        }
        if name == group.log.leader:
            entry["role"] = "leader"
        if name == membership.node_id:
            entry.update(is_up=True, applied_index=group.machine.applied_index, role=own_role, lag=0)
        else:
            peer = peers.known[name]
            entry.update(is_up=peer.is_up, is_trusted=peer.is_trusted)
            if peer.status is not None and group.log.is_leader:  # only the leader receives regular reports
                entry["applied_index"] = peer.status.applied_index
                entry["lag"] = max(0, commit_index - peer.status.applied_index)
                entry["late_ms"] = peer.status.late_ms
                entry["heard_ms_ago"] = now - peer.status_ms
        members[name] = entry
    return members


def transactions_status(group: ConsensusGroup, now: int) -> dict[str, int]:
    """Return this member's transaction statistics, which on the leader include the commit and abort rates."""
    machine = group.machine
    service = group.service
    stats = {name.removeprefix("tx_"): value for name, value in machine.counters.items() if name.startswith("tx_")}
    cluster_ms = machine.kind(Transactions).now_ms  # the cluster's time at the last applied entry
    if service.is_ready:
        # Add the time since that entry, because an idle log gets only one entry per minute.
        cluster_ms += service.log_clock.read(now) - machine.elapsed_ms
        stats["commits_per_minute"] = sum([commits for commits, _ in service.transaction_rates.values()])
        stats["aborts_per_minute"] = sum([aborts for _, aborts in service.transaction_rates.values()])
    since_ms = stats.pop("pending_since_ms")  # 0 if no transaction is pending
    stats["pending_oldest_ms"] = max(0, cluster_ms - since_ms) if since_ms else 0
    return stats
