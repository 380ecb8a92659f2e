"""
The cluster objects that an application holds, and what runs behind them.

Start with `cluster`, or with `async_cluster` for asyncio. `base` has the constructors that they share. Each cluster object
has a `node`, which runs operations on the `runtime` of the current process. The runtime is the life cycle, and is composed of
`shards`, `registrations`, `components` and `background`.
"""
