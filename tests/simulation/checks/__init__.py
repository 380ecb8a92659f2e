"""
Checks that observe a simulated cluster from outside.

Begin with `invariants`; the others are its models and parts.
"""
