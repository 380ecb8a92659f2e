"""
The simulation campaign, in which each seed runs a whole cluster under random faults and workloads.

Start reading at `run.py`. See also docs/internals/testing.md.

* `plan.py` draws the plan of a seed, from the faults in coordlib/testing/simulation/faults/kinds.py.
* `workloads` has what the applications do, and the guarantees that they check.
* `tests.simulation.checks.invariants` has the invariants that are checked from outside after every event, and
  `tests.simulation.checks.marks` the situations that a large campaign must reach.

Some plans slow down every disk, but their timeouts are too short to promise progress under that fault.
tests/simulation/test_slow_disks.py checks it with the default settings.
"""
