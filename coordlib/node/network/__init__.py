"""
A node's connections to its peers. Nothing in this package performs I/O.

Start with `links`, which turns frames into authenticated messages. `acceptor` admits new connections, and `permissions`
limits what a client key may send. `scheduler` and `window` protect a member from overload. `calls` is the protocol for
calls between applications, which bypass the log.
"""
