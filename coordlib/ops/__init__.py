"""
Running an operation: a generator of requests, pauses and I/O that knows neither threads nor tasks.

Begin with `request`, which has the steps and runs them on a thread. `tasks` runs them in asyncio, `parallel` runs several steps
at once, and `pool` has the worker threads.
"""
