"""The types that describe a planted bug: the source edits that introduce it, and the check that must detect it."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

__all__ = ["Edit", "Mutant", "Seeds", "integration_test", "sample_of", "scenario", "unit_test"]

# These tests meet a bug through the random choices of a fixed seed, which an unrelated change can alter.
SEEDED_TESTS = (
    "tests/simulation/test_",
    "tests/unit/ids/test_shared_leases.py",
    "tests/unit/machine/test_agreement.py",
    "tests/unit/storage/test_crash.py",
    "tests/unit/storage/test_events.py",
)


class Edit(NamedTuple):
    """
    A source edit that replaces the text `old` with `new` in one function.

    `target` names the function, as "module:Class.method" or "module:function". `old` must occur exactly once in the
    source of that function. To edit a nested function, name the one that defines it. That has no effect on closures
    that were created when the module was imported.
    """

    target: str
    old: str
    new: str


class Seeds(NamedTuple):
    """The simulator seeds that are tried, one after another, until one of them detects a planted bug."""

    # The seed that originally detected the bug. Later seeds are tried too, because any code change can alter what a
    # seed does.
    first: int
    # The distance between the seeds to try. Some bugs need etcd or shards, which only every 20th seed uses.
    step: int = 1


class Mutant(NamedTuple):
    """
    One planted bug.

    Attributes:
        bug: A description of the bug's effect, and the paper or bug report that it comes from.
        found_by: The simulator seeds or the pytest node id that must detect the bug.
        edits: The source changes. At least one must call `_mutant_hit()` where the bug takes effect.
    """

    name: str
    bug: str
    found_by: Seeds | str
    edits: Sequence[Edit]

    @property
    def depends_on_seed(self) -> bool:
        return isinstance(self.found_by, Seeds) or self.found_by.startswith(SEEDED_TESTS)


def sample_of(mutants: Iterable[Mutant], count: int, version: str) -> list[Mutant]:
    """
    Return the `count` bugs that CI plants in a version of coordlib.

    The sample must not fail a change that has nothing to do with it. So it has no bug that depends on a seed, and it
    stays the same within a version, except that a new bug may displace one other.
    """
    candidates = [mutant for mutant in mutants if not mutant.depends_on_seed]
    return sorted(candidates, key=lambda mutant: hashlib.sha256(f"{version} {mutant.name}".encode()).digest())[:count]


def scenario(name: str) -> str:
    """Return the pytest node id for a script in tests/simulation/scenarios/scripts."""
    return f"tests/simulation/scenarios/test_scenarios.py::test_scenario[{name}]"


def unit_test(path: str, name: str) -> str:
    """Return the pytest node id of a test in tests/unit."""
    return f"tests/unit/{path}::{name}"


def integration_test(path: str, name: str) -> str:
    """Return the pytest node id of a test in tests/integration."""
    return f"tests/integration/{path}::{name}"
