"""Check recorded histories, from any source.

`check(operations)` tells whether a history (`tests.support.linearizability.history`) of registers and locks is
linearizable, and explains why it is not. `models` defines the legal behaviour.
"""

from tests.support.linearizability.checker import STEPS_MAX, Verdict, check

__all__ = ["STEPS_MAX", "Verdict", "check"]
