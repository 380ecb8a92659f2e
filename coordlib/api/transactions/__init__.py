"""
Transactions and services as the application uses them. The commit protocol itself is in `coordlib.txn`.

Several objects could be called "the transaction", and each has one job:

* `Transaction` is the public object, the `tx` of `with cluster.transaction() as tx`. It only delegates to the others.
  `AsyncTransaction` and `CalleeTransaction` are its variants, and `AutoEnlister` is the same kind of facade for an ORM.
* `Lifecycle` is the state machine of one `with` block, from its start to its end.
* `Finisher` is what that block does at its end: an initiator commits, a callee votes, and a nested block does neither.
* `TransactionBlock` is that block's entry in a context variable, through which running code finds its scope.
* `Scope` is what all blocks and tasks of the transaction share in this process: its hooks, and the next two objects.
* `WriteBuffer` holds its reads and pending writes of maps, counters and streams.
* `Work` is what the commit protocol knows: the id, the deadline and the participants. It is a `TransactionRecord` in
  the initiator, and a `ServiceBranch` in a callee.

`TransactionBlock` and `Scope` are in `api.context`, `WriteBuffer` is in `api.buffer`, and `Work` is in `coordlib.txn`.

The modules of this package, in an order for reading:

* `transaction` has the public classes, and `lifecycle` their state machine. `initiator` finishes a transaction that
  this process has begun.
* `enlisting` adds databases to a transaction, and `auto_enlisting` does so for ORMs. Both use `opening`.
* `locks` retains a transaction's locks, `failures` reports why it has failed, and `patching` patches other libraries.
* `late_hooks` runs an initiator's hooks in the background if its block has ended before the outcome was known.
* `options` validates the options of a transaction, and `lookup` finds its outcome in the log.
* `decorators` runs a function again after a conflict, unless `iterators` finds that it has consumed an argument.
* `admission` limits the transactions that run at once, and `stalls` finishes those whose event loop is blocked.
* `coordinator` is shared by all transactions of a cluster object.

The subpackages have what involves another process:

* `calls` is the caller's side of a call to another application, and `callees` is the side that serves the call.
* `recovery` finishes the commits that were interrupted, and the branches that dead processes have left behind.
"""
