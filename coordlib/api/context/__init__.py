"""
The context in which an operation runs: the current transaction, and the lock that guards a write.

Start with `scope`, which decides what code is inside a transaction. `write_buffer` holds that transaction's reads and
writes. `guards` ties a write to a lock, `retry_queue` orders the callers that conflict, and `views` notices the
exceptions that web frameworks turn into responses.

Maps, streams and locks depend on this package, whereas `api.transactions` begins and ends transactions.
"""
