"""
Eventually consistent maps, which accept writes even when no majority of the cluster is reachable.

Each process reads and writes its own replica of the maps. The replicas exchange their changes in the background
(`coordlib.node.gossip`), and merge them in such a way that they all end up equal. This package has the data structures
and performs no I/O:

* `clock` provides the timestamps of writes.
* `strategies` has the rules for merging two versions of a key.
* `log` lists a replica's keys in the order of their last change.
* `contents` holds the keys of one map, and `watcher` collects their changes for a watch.
* `replica` combines these into the copy that a process uses.
"""
