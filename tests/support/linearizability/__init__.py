"""
A linearizability checker for histories of register and lock operations.

`check(operations)` decides whether a history is linearizable and, if not, explains why. `history` defines the format of
a history, and `models` defines the legal behaviour.
"""

from tests.support.linearizability.checker import STEPS_MAX, Verdict, check

__all__ = ["STEPS_MAX", "Verdict", "check"]
