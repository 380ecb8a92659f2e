"""
The simulation campaign, in which each seed runs a whole cluster under random faults and workloads.

Start reading at `run.py`. See also docs/internals/testing.md.
"""
