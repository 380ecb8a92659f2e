"""
The workloads that the applications run, and their checks. `--workload` selects one.

    registers   uses maps, locks, watches and eventual counters (the checks are in registers_checks.py)
    bank        transfers money between accounts in different stores
    shop        places orders that span the two web services in examples/shop
    ids         mints ids, and forces processes to reuse each other's worker numbers
    aggregates  updates shared aggregates, and counts their events with a projection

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
