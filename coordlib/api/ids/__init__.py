"""
Unique ids, as applications use them. Their layouts and the minter are in `coordlib.ids`.

`generators` has the public classes, and `windows` obtains their worker numbers and time windows from the cluster.
"""
