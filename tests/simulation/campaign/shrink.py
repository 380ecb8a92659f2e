"""
Reduce a failing plan to the parts that make it fail.

The shrinker first tries to remove half of the faults at a time, then smaller groups, and finally single faults (delta
debugging, Zeller and Hildebrandt 2002). After that, it tries default settings, fewer services and fewer clients.

A reduced plan often fails in the same way as the original, because each component of the simulator has its own stream
of random numbers. Changing one component therefore has little effect on the random choices of the others.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from tests.simulation.campaign.plan import Plan, Reduction

__all__ = ["shrink"]

Attempt = Callable[[Plan], str]


def shrink(plan: Plan, check: str, attempt: Attempt, *, attempts_max: int = 120) -> tuple[Reduction, int]:
    """
    Make a failing plan as small as possible while still reproducing the failure.

    Return a pair: the `Reduction` to apply to the plan, and the number of runs that the search took.

    Args:
        plan: The complete plan.
        check: The name of the check that must keep failing.
        attempt: A function that runs a plan. It returns the name of the check that failed, or "" if the run passed.
    """
    best = Reduction(faults=tuple(range(len(plan.faults))))
    runs = 0

    def still_fails(candidate: Reduction) -> bool:
        nonlocal best, runs
        if runs >= attempts_max:
            return False
        runs += 1
        if attempt(candidate.apply(plan)) != check:
            return False
        best = candidate
        return True

    assert best.faults is not None
    size = max(1, len(best.faults) // 2)
    while best.faults and runs < attempts_max:
        start = 0
        while start < len(best.faults):
            kept = best.faults[:start] + best.faults[start + size :]
            if not still_fails(replace(best, faults=kept)):
                start += size
        if size == 1:
            break
        size //= 2
    for name in ("settings", "forming", "network", "disk", "clock"):
        still_fails(replace(best, calm=(*best.calm, name)))
    services = [name for name, weight in plan.load.weights.items() if weight > 0]
    for name in services:
        if len(best.without) + 1 < len(services):
            still_fails(replace(best, without=(*best.without, name)))
    for clients in range(plan.clients):
        if still_fails(replace(best, clients=clients)):
            break
    return best, runs
