"""What the applications of a run do, and how that is checked. `--workload` names one.

    registers   maps, locks, watches and eventual counters; registers_checks.py checks their histories
    bank        transfers between two databases, a service and maps
    shop        orders over the two web services of examples/shop
    ids         ids from few worker numbers and short windows
    aggregates  updates of shared aggregates, with their caches and snapshots; and a projection

A workload has a subclass of `base.Work`, which runs in each application, and a function `verify`, which runs in the
rig.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from importlib import import_module

from tests.faults.rig.fleet import Fleet
from tests.faults.rig.workloads.base import UnderFaults, Verdict

__all__ = ["verifier"]


def verifier(workload: str) -> Callable[[Fleet, UnderFaults], Awaitable[Verdict]]:
    """Return the `verify` of a workload. It is imported only now, as the bank needs a driver."""
    name = "registers_checks" if workload == "registers" else workload
    verify: Callable[[Fleet, UnderFaults], Awaitable[Verdict]] = import_module(f"{__name__}.{name}").verify
    return verify
