"""
What members and clients both have.

Begin with `driver`: the node thread around a kernel. A kernel answers with `effects`, and talks through authenticated `links`.
`calls` and `gossip` are the two protocols beside the log: calls between applications, and eventual maps.
"""
