"""
The context in which an operation runs: the current transaction, and the lock that guards a write.

Maps, streams and locks use this package to find out whether their caller is in a transaction. The code that begins and
ends transactions is in `api.transactions`, their reads and writes are in `api.buffer`, and `api.on_commit` runs what
waits for their outcome. Start reading with `scope`.

* `scope` decides which code is inside a transaction, and holds the state that this code shares. `lookup` finds
  the caller's transaction.
* `hooks` holds the functions to call when a transaction commits or aborts.
* `owed_messages` keeps an event from counting as handled while a message of its handler is unpublished.
* `jobs` tracks the functions that a transaction has submitted to thread pools.
* `independence` and `declarations` let the application exempt some work from a transaction, or from one of its checks.
* `ranks` decides which transaction goes first when database connections are short.
* `guards` makes a write depend on a lock still being held.
"""
