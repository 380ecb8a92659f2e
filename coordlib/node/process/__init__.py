"""
The processes and threads in which members run, and the supervisors that start them.

Start reading at `host_supervisor`: the cluster objects on a host start one `server`, and share it through its
`directory`. `memory_supervisor` runs the member behind `local()`. `restore` builds a data directory from a backup, and
`move` migrates a stopped cluster to or from etcd.
"""
