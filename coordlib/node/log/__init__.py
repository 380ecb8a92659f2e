"""
The log on the members' own disks. It fulfils `node.common.ordered_log`, as `node.etcd` does.

Begin with `replicated_log`, which joins `coordlib.raft` to the `peers` and to the `transfer` of snapshots. `formation` takes
its place before there is a cluster.
"""
