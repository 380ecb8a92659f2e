"""All planted defects, and the kinds of checks that can find them."""

from __future__ import annotations

from tests.mutants import (
    aggregates,
    calls,
    elections,
    etcd,
    eventual,
    ids,
    locks,
    log,
    maps,
    meetings,
    members,
    operating,
    reads,
    replication,
    sequential,
    sessions,
    settings,
    shards,
    snapshots,
    streams,
    transactions,
    watches,
    wire,
)
from tests.mutants.patching import Mutant

__all__ = ["AREAS", "INVARIANTS", "KINDS", "MUTANTS", "kind_of"]

AREAS: dict[str, tuple[Mutant, ...]] = {
    "elections": elections.MUTANTS,
    "replication": replication.MUTANTS,
    "members": members.MUTANTS,
    "log": log.MUTANTS,
    "the log in etcd": etcd.MUTANTS,
    "snapshots": snapshots.MUTANTS,
    "sessions": sessions.MUTANTS,
    "locks": locks.MUTANTS,
    "ids": ids.MUTANTS,
    "reads and clocks": reads.MUTANTS,
    "wire": wire.MUTANTS,
    "transactions": transactions.MUTANTS,
    "maps": maps.MUTANTS,
    "sequential maps": sequential.MUTANTS,
    "event streams": streams.MUTANTS,
    "groups, elections and barriers": meetings.MUTANTS,
    "aggregates and projections": aggregates.MUTANTS,
    "settings and limits": settings.MUTANTS,
    "leadership, backups and upgrades": operating.MUTANTS,
    "calls": calls.MUTANTS,
    "eventual maps": eventual.MUTANTS,
    "watches": watches.MUTANTS,
    "shards": shards.MUTANTS,
}
MUTANTS: dict[str, Mutant] = {mutant.name: mutant for mutants in AREAS.values() for mutant in mutants}

INVARIANTS = frozenset(
    (
        "applied order",
        "caught up",
        "commit quorum",
        "commit safety",
        "commit term",
        "current read",
        "decision",
        "durable promise",
        "early expiry",
        "election safety",
        "exactly once",
        "fencing token",
        "guarded write",
        "horizon",
        "id window",
        "joint consensus",
        "leader completeness",
        "log matching",
        "map reply",
        "match index",
        "one cluster",
        "one holder",
        "one log",
        "one outcome",
        "one vote",
        "pending branch",
        "recovered log",
        "same reply",
        "same state",
        "service registry",
        "session belief",
        "synced write",
        "term order",
    )
)
"""The global invariants of `coordlib.testing.simulation.invariants`. They observe a cluster from outside."""

_SYMPTOMS = {
    "busy loop": "liveness",
    "crash": "crash",
    "hang": "liveness",
    "invariant()": "invariant()",
    "history": "history checker",
    "liveness": "liveness",
    "member stopped": "crash",
    "progress": "liveness",
    "scenario": "scenario",
    "session kept": "liveness",
    "unit test": "unit test",
}

KINDS = (
    "global invariant",
    "history checker",
    "service check",
    "liveness",
    "crash",
    "invariant()",
    "scenario",
    "unit test",
    "not found",
)


def kind_of(check: str) -> str:
    """Return the kind of a check. Unknown names are checks of the workload's services."""
    if check in INVARIANTS:
        return "global invariant"
    return _SYMPTOMS.get(check, "service check")
