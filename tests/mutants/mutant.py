"""A planted bug: its edits, and the check that must find it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

__all__ = ["Edit", "Mutant", "Seeds", "scenario", "unit_test"]


class Edit(NamedTuple):
    """
    In `target` ("module:Class.method" or "module:function"), replace `old` by `new`.

    `old` must occur exactly once.
    """

    target: str
    old: str
    new: str


class Seeds(NamedTuple):
    """
    Seeds of the simulator, until one fails.

    `first` found the bug when it was written down. Any change of the code can change what happens in a seed, so later
    seeds are tried too. `step` skips the seeds that never run the code: only some have etcd, or shards.
    """

    first: int
    step: int = 1


class Mutant(NamedTuple):
    """
    One planted bug.

    Attributes:
        bug: Its source, and its effect.
        found_by: Seeds, or the id of a test for pytest.
        edits: At least one of them calls `_mutant_hit()` where the bug takes effect.
    """

    name: str
    bug: str
    found_by: Seeds | str
    edits: Sequence[Edit]


def scenario(name: str) -> str:
    """Return the id of a script in tests/simulation/scenarios/scripts."""
    return f"tests/simulation/scenarios/test_scenarios.py::test_scenario[{name}]"


def unit_test(path: str, name: str) -> str:
    """Return the id of a test in tests/unit."""
    return f"tests/unit/{path}::{name}"
