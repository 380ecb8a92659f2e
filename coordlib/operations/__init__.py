"""
Runs operations, which are written once as generators and can then be executed by threads or by asyncio.

Start with `request`, which defines the steps and runs them in a thread. `tasks` runs them in asyncio, `parallel` runs
several steps concurrently, and `pool` provides the worker threads. `backoff` computes the delays between retries.
"""
