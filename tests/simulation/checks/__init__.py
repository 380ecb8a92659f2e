"""
Checks that observe a simulated cluster from outside.

Start reading at `invariants.py`. Most other modules are reference models and checks that it uses.
"""
