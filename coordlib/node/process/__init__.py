"""
Where a member runs, and who starts it.

Begin with `host_supervisor`: the handles of a host start a `server`, and share it through its `directory`.
`memory_supervisor` runs the member of `local()`. `restore` makes a directory from a backup, and `move` takes a
stopped cluster to etcd, or back.
"""
