"""
Members and clients, and the threads and processes that run them.

* `client`: what every handle is.
* `member`: the server. Its log is in `log` (Raft on its own disk) or in `etcd`.
* `process`: where a member runs, and who starts it.
* `common`: the node thread, the connections, and calls between applications.
* `gossip`: the protocol that replicates eventual maps, with one half for each role.

In `client` and `member`, a kernel decides without I/O, and a driver carries out its effects.
"""
