"""The planted bugs, with one module for each group of guarantees."""

from __future__ import annotations

from tests.mutants.bugs import (
    agreement,
    damage,
    data,
    deferral,
    durability,
    elections,
    ids,
    joining,
    locks,
    reads,
    releases,
    sessions,
    stalls,
    transactions,
)

__all__ = ["AREAS", "MUTANTS"]

AREAS = {
    module.__name__.rpartition(".")[2]: module.MUTANTS
    for module in (
        elections,
        stalls,
        durability,
        damage,
        reads,
        sessions,
        locks,
        releases,
        transactions,
        joining,
        deferral,
        ids,
        data,
        agreement,
    )
}
MUTANTS = {mutant.name: mutant for mutants in AREAS.values() for mutant in mutants}
