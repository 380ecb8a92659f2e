"""
Following a transaction onto the threads of AnyIO and asgiref. Python's own pools are in `coordlib.patches`.

* `jobs` keeps a transaction from committing while one of its functions is still running on such a thread.
* `starlette` gives a request that holds database rows its own worker threads.
* `asgiref` checks that a request's context variables can be passed to its hooks.
"""
