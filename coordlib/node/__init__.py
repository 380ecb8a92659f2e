"""
Members and clients, and the threads and processes that run them.

A member is a server. Begin with `kernel`: one whole member without I/O. It holds the connections to its `peers`, and its
`group`: the replicated state, and the service that answers requests. What keeps the group's log is behind the contract in
`ordered_log`. `server` runs a member in its `directory`, and a handle's `supervisor` starts that.

Every handle is a `client` with a `session`. The application reaches it with the objects in `request`, which runs operations on
threads. `tasks` runs them in asyncio.

`driver` is the thread around either kernel: sockets, files and clocks.
"""
