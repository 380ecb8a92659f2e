"""
A member whose log is stored in etcd. See docs/internals/adr/0014-the-log-in-etcd.md.

Start with `layout`, which describes the keys in etcd. `log` reads and writes those keys using the types in `requests`,
and `kernel` is the member that is built around that log.
"""
