"""Check which features a member must support to apply a transaction. Every condition and every write counts."""

from __future__ import annotations

from coordlib.machine.commands import CONDITIONS, WRITES
from coordlib.machine.counters import Counters
from coordlib.machine.features import needed_features
from coordlib.machine.limits import Limits
from coordlib.machine.transactions import Transactions


def test_a_transaction_needs_the_features_of_all_its_conditions_and_writes() -> None:
    (condition,) = (declared for declared in CONDITIONS.values() if declared.kind is Counters)
    one, other = (declared for declared in WRITES.values() if declared.kind is Counters)
    command = Transactions.decide.encode(
        b"", conditions=[condition.part(b"n", 1)], writes=[one.part(b"n", 1)], otherwise=[other.part(b"n", 1)]
    )
    expected = {(0, Transactions.decide.number), (1, condition.number), (2, one.number), (2, other.number)}
    assert needed_features(command, Limits()) == expected
