"""
The client that runs behind every cluster object.

Start reading at `kernel`, which is a complete client without I/O. Within the kernel, `session` sends requests and
keep-alives, `local_queries` polls one member for changes, and `copies` maintains the local copies of sequential maps.
The session uses `lock_notices` to learn of granted and broken locks, and `lock_expiries` to enforce their ttls.
`driver` is the thread that runs the kernel, and `supervisor` is a second thread that keeps this host's member running.
`lock_listing` is an operation that both the API and the status page run, to list the locks that are held.
"""
