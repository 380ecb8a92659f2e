"""The checks of configurations notice what they are there for."""

from __future__ import annotations

import pytest

from coordlib import cbor
from coordlib.machine.members import Seat
from coordlib.raft.messages import Configuration, Entry, EntryKind
from coordlib.testing.simulation.configurations import Configurations
from coordlib.testing.simulation.marks import Marks
from coordlib.testing.simulation.model import Violation

JOINT, NEW = Configuration(("b",), (), ("a",)), Configuration(("b",))
TERMS = {5: 1, 6: 1}


def write(*steps: Configuration, last_index: int = 4) -> Configurations:
    """Write these from index 5 on, and commit none."""
    seen = Configurations(["a"], Marks(), lambda _: 0)
    for index, step in enumerate(steps, 5):
        data = cbor.encode((step, 3, [Seat("a"), Seat("b", since=3)]))
        seen.written(Entry(1, index, EntryKind.CONFIGURATION, data), TERMS, lambda _: last_index)
    return seen


def test_wrong_steps_are_violations() -> None:
    """No joint configuration, one that is not committed, and a voter without the log."""
    with pytest.raises(Violation, match="goes from"):
        write(NEW)
    with pytest.raises(Violation, match="not committed"):
        write(JOINT, NEW)
    with pytest.raises(Violation, match="without the log"):
        write(JOINT, last_index=2)


def test_a_joint_quorum_needs_both_halves() -> None:
    """Neither the old nor the new voters are enough."""
    assert [write(JOINT).is_quorum(holders, 5, TERMS) for holders in ("a", "b", "ab")] == [False, False, True]
