"""
What users hold: one folder for each feature, and `core` for what they share.

Begin with `cluster`: `Cluster`, and the client behind it. Then read `locks.lock`: all handles are built like `Lock`.

* Each operation is a generator of requests (`coordlib.ops.request`), written once. Its name ends in `_gen`.
* Two thin classes run it: `Lock` on threads, `AsyncLock` in tasks.
* A handle knows its cluster only as a `Node` (`core.base`). So the simulator runs the same operations on its own nodes.
* In a transaction, a map keeps its reads and writes in a buffer (`core.write_buffer`).

Elsewhere: two-phase commit (`coordlib.txn`), and the execution of commands (`coordlib.machine`).
"""
