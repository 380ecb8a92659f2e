"""
The workloads that the applications run, and their checks. `--workload` selects one.

    registers   maps, locks, watches and eventual counters; registers_checks.py checks their histories
    bank        transfers between two databases, a service and maps
    shop        orders that span the two web services of examples/shop
    ids         id generation with few worker numbers and short windows
    aggregates  updates of shared aggregates, with their caches and snapshots; and a projection

Each workload defines a subclass of `base.Work`, which runs in every application, and a `verify` function, which runs
in the rig.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from importlib import import_module

from tests.faults.rig.fleet import Fleet
from tests.faults.rig.workloads.base import UnderFaults, Verdict

__all__ = ["verifier"]


def verifier(workload: str) -> Callable[[Fleet, UnderFaults], Awaitable[Verdict]]:
    """Return a workload's `verify` function, importing it lazily because some workloads need a database driver."""
    name = "registers_checks" if workload == "registers" else workload
    verify: Callable[[Fleet, UnderFaults], Awaitable[Verdict]] = import_module(f"{__name__}.{name}").verify
    return verify
