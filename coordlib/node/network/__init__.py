"""
A node's connections to its peers. Nothing in this package performs I/O.

Start with `links`, which turns frames into authenticated messages. `acceptor` admits new connections, and `permissions`
limits what a client may send if it has a restricted *client key* instead of the cluster's secret. `scheduler` and
`window` protect a member from overload. `calls` is the protocol for calls between applications, which bypass the log.
`call_client` and `call_router` implement its two sides.

A member identifies each client by the route of its connection.
"""
