"""
The same work on coordlib, etcd, ZooKeeper, Redis and PySyncObj: `make bench-peers`.

`clients` has the operations of each system. `worker` times them. `systems` starts the processes, `rows` says what is measured,
and `report` writes tables and plots. docs/start/comparison.md explains the method.
"""
