"""
A member, which is a server for clients and runs no application code.

Start reading at `kernel`, which is a member without I/O. `disk_kernel` completes it for a log on the member's own disk,
and `node.etcd_log.kernel` for a log in etcd. `requests` checks each request, appends it to the log, and answers it.
`group` applies the log, and `local_queries` answers watches. `driver` is the member's thread, and `disk` performs its
snapshot I/O.
"""
