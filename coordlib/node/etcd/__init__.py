"""
A member whose log is in etcd. See docs/internals/adr/0014-the-log-in-etcd.md.

Begin with `layout`, which says what etcd holds. `log` reads and writes it by the `requests` of etcd, and `kernel` is the
member around it.
"""
