"""A planted bug: its edits, and the check that must find it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

__all__ = ["Edit", "Mutant", "Seeds", "scenario", "unit_test"]


class Edit(NamedTuple):
    """
    A replacement of `old` with `new` in the source of `target` ("module:Class.method" or "module:function").

    `old` must occur exactly once.
    """

    target: str
    old: str
    new: str


class Seeds(NamedTuple):
    """
    A series of simulator seeds, which are tried until one fails.

    `first` is the seed that found the bug originally. Any code change can alter what a seed does, so later seeds are
    tried too. `step` skips seeds that cannot reach the bug, since only some seeds use etcd or shards.
    """

    first: int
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


def scenario(name: str) -> str:
    """Return the pytest node id for a script in tests/simulation/scenarios/scripts."""
    return f"tests/simulation/scenarios/test_scenarios.py::test_scenario[{name}]"


def unit_test(path: str, name: str) -> str:
    """Return the pytest node id of a test in tests/unit."""
    return f"tests/unit/{path}::{name}"
