"""
The objects that applications use.

Each feature has its own package. They build on four shared ones: `encoding` converts keys and values to bytes,
`context` tracks the caller's current transaction, `buffer` holds that transaction's reads and writes, and `feeds`
delivers changes and events to their readers.

Start with `cluster`, which defines `Cluster` and the client behind it. Then read `locks.lock`, because the other
features follow the same pattern as `Lock`:

* Each operation is written once, as a generator of requests (`coordlib.operations.request`). Its name ends in `_gen`.
* Two thin classes run the operations: `Lock` in threads and `AsyncLock` in asyncio tasks.
* These objects access the cluster only through `Node` (`base`), so the simulator can run them on its own nodes.
* Inside a transaction, a map keeps its reads and writes in a buffer (`buffer.write_buffer`).
* Work that `close()` must wait for is recorded in `activities`.

Two-phase commit is implemented in `coordlib.txn`, and commands are executed in `coordlib.machine`.
"""
