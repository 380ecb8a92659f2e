"""
Code shared by members and clients.

Start reading at `driver`, the node thread that runs a kernel. A kernel responds to input with `effects`, and
communicates over authenticated `links`. `calls` is the protocol for calls between applications, which bypass the log.
"""
