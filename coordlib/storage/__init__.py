"""
A node's durable storage: the log, votes, snapshots and the identity of the disk.

Start with `base.py`, which defines the `LogStorage` contract. There are two implementations, both tested by
tests/support/conformance/storage.py:

* `segments.SegmentStorage` writes append-only files. `records.py` defines their byte layout, `recovery.py` reads them
  after a restart, and `snapshots.py` and `identity.py` deal with the other files in the directory. All file access goes
  through `files.FileSystem`, which the simulator replaces.
* `memory.MemoryStorage` keeps everything in memory, for `coordlib.local()` and for tests.

`database.py` stores the data that is not in the log: eventual maps (`eventual.py`) and the journal of services.
`events.py` stores the events of streams, `backups.py` defines backup files, and `shards.py` detects lost shards.

This package does not import its submodules, so that an in-memory cluster does not load the code for files.
"""
