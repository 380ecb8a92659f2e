"""
Deterministic simulation of whole clusters, running the production code on a simulated network, disk and clock.

The *world* is the simulation as a whole (`World`, or its base class `Network`), and a *host* is a simulated machine.

* `application` has `Simulation`, which is what an application's tests use. `threads`, `loop` and `stdlib` make the
  application's threads, asyncio tasks and calls of the standard library run in simulated time. `driver` connects
  its cluster object to a simulated process, and `real_clusters` keeps it from using any other.
* `world` starts the members (`member_process`) and clients (`client_process`), whose base class is in `processes`.
  `network` provides their time and connections.
* `transport` carries the frames of a process over the network's connections, which `wires` defines.
* `surroundings` describes how the network, disks and clocks normally behave, and `faults` injects failures.
* `history` records the faults and their consequences, for the report of a failure.
* `choices` derives the random numbers from one seed, so that a run can be repeated exactly.
"""
