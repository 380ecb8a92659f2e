"""
Runners for operations, which are generators of requests, pauses and I/O that work with both threads and asyncio.

Start with `request`, which defines the steps and runs them in a thread. `tasks` runs them in asyncio, `parallel` runs
several steps concurrently, and `pool` provides the worker threads.
"""
