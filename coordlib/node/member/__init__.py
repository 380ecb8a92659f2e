"""
A member: a server for clients, with no application in it.

Begin with `kernel`: one whole member without I/O. `requests` checks each request, appends it to the log, and answers it.
`group` applies the log, and `local_queries` answers watches. `driver` is the member's thread, with the `disk`.
"""
