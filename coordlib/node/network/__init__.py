"""
A node's connections to its peers. Nothing in this package performs I/O.

Start with `links`, which turns frames into authenticated messages. `acceptor` admits new connections, and `permissions`
limits what a client may send if it has a restricted *client key* instead of the cluster's secret. `scheduler` and
`window` protect a member from overload. `calls` is the protocol for calls between applications, which bypass the log.
`call_client` and `call_router` implement its two sides.

A *frame* is what the transport carries: a step of a handshake, or an encrypted batch of messages. A *route* is the
transport's address for a connection that a member has accepted, so a member identifies each client by its route.
"""
