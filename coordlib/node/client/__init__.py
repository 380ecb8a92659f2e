"""
The client behind every handle.

Begin with `kernel`: one whole client without I/O. Its `session` sends requests and keep-alives, `local_queries` asks one member
for changes, and `copies` keeps sequential maps. `driver` is its thread. Beside that runs the `supervisor` of the host's member.
"""
