"""
A node's durable storage: the log, votes, snapshots and the identity of the disk.

Start with `base.py`, which defines the `LogStorage` contract. There are two implementations, both tested by
tests/support/conformance/storage.py:

* `segments.SegmentStorage` writes append-only files. `records.py` defines their byte layout, `recovery.py` reads them
  after a restart, and `snapshots.py` and `identity.py` deal with the other files in the directory. All file access goes
  through `files.FileSystem`, which `posix.py` implements and the simulator replaces.
  `os_errors.py` translates its errors.
* `memory.MemoryStorage` keeps everything in memory, for `coordlib.local()` and for tests.

On disk, the log is a series of numbered files, the *segments*, of which the *active* one is being written. A segment
holds *batches*, each of which is written with one write and one fsync. A batch holds *records*, such as the entries and
votes of Raft groups.

The remaining modules store what is not in the log:

* `database.py` is a key-value store in an SQLite file. `eventual.py` keeps the eventually consistent maps in one, and
  `coordlib.txn.journal` keeps a service's prepared transactions in another.
* `events.py` stores the events of streams, in the layout of `event_format.py`.
* `backups.py` reads and writes backup files.
* `shards.py` detects that the directory of a shard has been lost.

This package does not import its submodules, so that an in-memory cluster does not load the code for files.
"""
