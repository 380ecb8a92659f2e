"""
The internal runtime that lets one implementation of each API call serve both blocking and asyncio callers.

An *operation* is such an implementation, for example of acquiring a lock. It is a generator that yields *steps*, such
as a request to the cluster or a pause, and receives their results. A *runner* performs the steps, either by blocking
its thread or by awaiting them.

Start with `request`, which defines the steps and the blocking runner. `tasks` has the runner for asyncio. The other
modules support them:

* `special_requests` has the kinds of request that the node holds back, combines or uses to undo a command.
* `parallel` runs several blocking steps concurrently, and `pool` provides the worker threads.
* `isolation` gives each of the application's callbacks its own context.
* `backoff` computes the delays between retries.
* `instruments` measures operations for metrics and traces.
* `aio` imports asyncio only when it is needed.

The tools for people who operate a cluster are elsewhere, in `coordlib.cli` and `coordlib.monitoring`.
"""
