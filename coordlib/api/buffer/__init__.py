"""
A transaction's reads and pending writes of maps, counters and streams.

* `write_buffer` performs the reads and holds back the writes. It records them in `read_set` and `write_set`.
* `atomic` keeps each operation atomic among the transaction's tasks and threads.
* `retry_queue` makes conflicting transactions take turns.
* `paging` reads many keys at one revision, and `lifetimes` finds those that expire. Both also serve other callers.
"""
