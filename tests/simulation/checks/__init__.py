"""
Checks that observe a simulated cluster from outside.

Read `invariants.py` first. Most of the other modules provide it with reference models and individual checks.
"""
