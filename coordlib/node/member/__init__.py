"""
A member: a server for clients, with no application in it.

Begin with `kernel`: one whole member without I/O. It gives each request to its `group`, which checks it, appends it to the log,
applies it and answers. `local_queries` answers watches. `driver` is its thread, with the `disk`.
"""
