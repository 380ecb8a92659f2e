"""
What members and clients both have.

Begin with `driver`: the node thread around a kernel. A kernel answers with `effects`, and talks through authenticated `links`.
`calls` is the protocol for calls between applications, which bypass the log.
"""
