"""
The list of the samples that each release records.

The tests expect the same contents in the sample of every release, so do not change what an existing sample holds. To
cover something new, add a sample under a new name.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.support.releases import (
    aggregates,
    basics,
    branches,
    consumers,
    etcd,
    held_streams,
    journal,
    more_values,
    shards,
    values,
)
from tests.support.releases.files import pack

SAMPLES: dict[str, Callable[[Path], bytes | None]] = {
    "data.tar.gz": basics.record_directory,
    "backup": basics.record_backup,
    "shards.tar.xz": shards.record,
    "etcd-events-in-snapshot.json": etcd.record_events_in_snapshot,
    "etcd-events-after-snapshot.json": etcd.record_events_after_snapshot,
    "values.tar.xz": values.record,
    "more-values.tar.xz": more_values.record,
    "aggregates.tar.xz": aggregates.record,
    "consumers.tar.xz": partial(consumers.record, shards=1),
    "consumers-with-shards.tar.xz": partial(consumers.record, shards=2),
    "held-streams.tar.xz": held_streams.record,
    "journal.tar.xz": journal.record,
    "branches-postgresql.tar.xz": branches.record_postgresql,
    "branches-mariadb.tar.xz": branches.record_mariadb,
    "branches-mysql.tar.xz": branches.record_mysql,
}
"""
For each file, the function that records it in an empty directory.

The function returns the contents of the file, or None if the file is an archive of that directory.
"""


def record_missing(release: Path) -> None:
    """Record the samples that the folder `release` lacks. A file that exists is never written again."""
    release.mkdir(exist_ok=True)
    for name, record in SAMPLES.items():
        sample = release / name
        if sample.exists():
            sys.stdout.write(f"kept {name}, which already exists\n")
            continue
        with tempfile.TemporaryDirectory() as directory:
            contents = record(Path(directory))
            if contents is None:
                pack(Path(directory), sample)
            else:
                sample.write_bytes(contents)
        sys.stdout.write(f"recorded {name}\n")
