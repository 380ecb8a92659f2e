"""
Members and clients, and the threads and processes that run them.

* `client`: what every handle is.
* `member`: the server. Its log is in `log` (Raft on its own disk) or in `etcd`.
* `process`: where a member runs, and who starts it.
* `common`: the node thread, the connections, and the protocols that both roles speak.

In `client` and `member`, a kernel decides without I/O, and a driver carries out its effects.
"""
