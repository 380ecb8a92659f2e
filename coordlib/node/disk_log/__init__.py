"""
The log that the members keep on their own disks. Like `node.etcd_log`, it implements `node.ordered_log`.

Start reading at `replicated_log`, which connects `coordlib.raft` to `peers` and to the three modules for snapshots:
`snapshot_saver`, `snapshot_senders` and `snapshot_receiver`. `formation` stands in for that log until the member
belongs to a cluster. `peers` decides which members' disks to trust, and `disk_identity` describes this member's own.
`endpoint_search` finds members that have moved, and `configuration` defines the log entry that changes the voters.
"""
