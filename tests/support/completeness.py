"""A check that a table in the tests has an entry for each thing that the library declares, such as each command."""

from __future__ import annotations

from collections.abc import Iterable

import pytest


def check_complete(*, required: Iterable[str], listed: Iterable[str], where: str) -> None:
    """
    Fail the test unless the names in `listed` are exactly those in `required`, and say what to add or remove.

    Args:
        where: The table and its file, such as "SITUATIONS in tests/unit/machine/test_open_snapshots.py".
    """
    __tracebackhide__ = True
    required_names = set(required)
    listed_names = set(listed)
    problems = [f"{name} is missing: add it to {where}" for name in sorted(required_names - listed_names)]
    problems += [f"{name} is not expected: remove it from {where}" for name in sorted(listed_names - required_names)]
    if problems:
        pytest.fail("\n".join(problems))
