"""
The campaign: whole clusters with random faults and workloads, one for each seed. Begin with `run`.

See docs/internals/simulation.md.
"""
