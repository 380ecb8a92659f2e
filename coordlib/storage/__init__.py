"""Durable storage of a node: the log, votes, snapshots and the identity of the disk.

Where to begin: `base.py` holds the contract, `LogStorage`. Two classes implement it, and
tests/unit/storage/suite.py tests both:

* `segments.SegmentStorage` writes append-only files. `records.py` has their byte layout, `recovery.py` reads
  them after a restart, `snapshots.py` and `identity.py` handle the other files of the directory. All file
  access goes through `files.FileSystem`, which the simulator replaces.
* `memory.MemoryStorage` keeps everything in memory, for `coordlib.local()` and for tests.

`database.py` keeps what is not in the log: eventual maps (`eventual.py`) and the journal of services.

This package imports nothing by itself, so that a cluster in memory does not load the code for files.
"""
