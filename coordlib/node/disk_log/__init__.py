"""
The log that the members keep on their own disks. Like `node.etcd_log`, it implements `node.ordered_log`.

Start reading at `replicated_log`, which connects `coordlib.raft` to the `peers` and to `snapshot_transfer`.
`formation` takes its place until there is a cluster.
"""
