"""
A member, which is a server for clients and runs no application code.

Start reading at `kernel`, which is a complete member without I/O. `requests` checks each request, appends it to the
log, and answers it. `group` applies the log, and `local_queries` answers watches. `driver` is the member's thread, and
`disk` performs its snapshot I/O.
"""
