"""
The context in which an operation runs: the current transaction, and the lock that guards a write.

Start with `scope`, which decides what code is inside a transaction. `write_buffer` holds that transaction's reads and
writes. `guards` ties a write to a lock, and `retry_queue` orders the callers that conflict. `admission` limits the
number of transactions that run at once, and `stalls` looks after those whose event loop is blocked.

Maps, streams and locks depend on this package, whereas `api.transactions` begins and ends transactions.
"""
