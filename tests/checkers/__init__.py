"""Check recorded histories, from any source.

`check(operations)` tells whether a history (`tests.checkers.history`) of registers and locks is linearizable, and explains
why it is not. `models` defines the legal behaviour.
"""

from tests.checkers.linearizability import STEPS_MAX, Verdict, check

__all__ = ["STEPS_MAX", "Verdict", "check"]
