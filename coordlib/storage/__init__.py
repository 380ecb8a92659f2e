"""
A node's durable storage: the log, votes, snapshots and the identity of the disk.

Start with `base.py`, which defines the `LogStorage` contract. There are two implementations, both tested by
tests/support/conformance/storage.py:

* `segments.SegmentStorage` writes append-only files. `records.py` defines their byte layout, `recovery.py` reads them
  after a restart, and `snapshots.py` and `identity.py` deal with the other files in the directory. All file access goes
  through `files.FileSystem`, which `posix.py` implements and the simulator replaces.
  `os_errors.py` translates its errors.
* `memory.MemoryStorage` keeps everything in memory, for `coordlib.local()` and for tests.

The remaining modules store what is not in the log:

* `database.py` is a key-value store in an SQLite file. `eventual.py` keeps the eventually consistent maps in one, and
  `coordlib.txn.journal` keeps a service's prepared transactions in another.
* `events.py` stores the events of streams, in the layout of `event_format.py`.
* `backups.py` reads and writes backup files.
* `shards.py` detects that the directory of a shard, which is one of the cluster's Raft groups, has been lost.

This package does not import its submodules, so that an in-memory cluster does not load the code for files.
"""
