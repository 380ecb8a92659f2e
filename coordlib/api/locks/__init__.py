"""
The caller's side of locks. The replicated side is `coordlib.machine.locks`.

Start with `lock`, which implements the `with` statement, and continue with `acquisition`, which sends the requests, and
`holds`, which tracks the blocks and transactions that use a lock. The asyncio version of `lock` is in `async_lock`.
`spec` validates the arguments, `grants` defines what a holder receives, and `kinds` adds reentrant locks, semaphores
and read-write locks. `inspection` contains the operations that inspect or break a lock, and `locked` contains
`try_lock` and the decorator. `deadlocks` detects a wait that can never end, and `activity` makes `Cluster.close` wait
for a lock that is in use. `nested_reads` keeps a nested read from waiting behind a writer. `rows` and `kept` make a
lock last until the ORM transactions that have written under it have ended.

A *hold* is one `with` block or one successful `acquire()`, and is *open* until it is released. Its *owner* is the
thread or asyncio task that acquired it.
"""
