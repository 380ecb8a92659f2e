"""
Members and clients, and the threads and processes that run them.

* `client`: the client that runs behind every cluster object, such as a `coordlib.Cluster`.
* `member`: the server. Its log is implemented in `disk_log` (on its own disk) or in `etcd_log`.
* `membership` and `peers`: who the members are, and the state of the connections to them.
* `process`: the process or thread in which a member runs, and the supervisor that starts it.
* `network`: the connections between nodes, and calls between applications.
* `gossip`: the protocol that replicates eventually consistent maps, with a client side and a member side.

In `client` and `member`, a kernel describes the I/O that it needs as `actions`, which a driver carries out. Both
drivers run the node thread's `loop`, which logs through `log_thread`.
"""
