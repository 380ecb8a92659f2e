"""
A member whose log is stored in etcd.

Start with `layout`, which describes the keys in etcd. `log` reads and writes those keys using the types in `requests`,
and `kernel` is the member that is built around that log.

To *seal* a value is to encrypt and authenticate it with the `Keyring`, and to *open* it is the reverse. A *piece* is a
part of a large value, cut small enough to fit into one request. An *archive* holds data that is too large for one key,
and its *label* is a single value that changes with every write. A *lease* and a *revision* are etcd's (see `requests`).

etcd holds only the log, because locks and maps as keys of etcd would be a second implementation of every feature,
without batches. There are no shards, because one etcd would still order all writes.
"""
