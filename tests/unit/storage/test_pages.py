"""Tests of reading entries back from the segments while the storage is open."""

from __future__ import annotations

import pytest

from coordlib.errors import StorageCorrupt
from coordlib.storage.base import Persist
from coordlib.storage.pages import PAGE_BYTES
from coordlib.storage.records import BATCH_HEADER_SIZE, SEGMENT_HEADER_SIZE, segment_name
from coordlib.testing.disk import SimulatedFileSystem
from tests.support.conformance.storage import make_entries
from tests.support.harnesses.storage import DIRECTORY, make_storage


def test_a_long_log_is_read_a_page_at_a_time():
    fs = SimulatedFileSystem()
    storage = make_storage(fs, segment_size_bytes=1 << 20)
    storage.open()
    entries = make_entries(1, 40, size=PAGE_BYTES // 4)
    for entry in entries:
        storage.write([Persist(0, None, [entry])])
    assert storage.read_entries(0, after=5) == entries[5:8]
    storage.close()
    assert list(storage.open().groups[0].entries) == entries
    assert storage.read_entries(0, after=5) == entries[5:8]


@pytest.mark.parametrize("offset", [0, 5, 16, 20, BATCH_HEADER_SIZE + 150])
def test_entries_that_were_damaged_after_the_start_are_never_returned(offset):
    fs = SimulatedFileSystem()
    storage = make_storage(fs)
    storage.open()
    storage.write([Persist(0, None, make_entries(1, 3))])
    fs.flip_bit(f"{DIRECTORY}/{segment_name(1)}", SEGMENT_HEADER_SIZE + offset, 0)
    with pytest.raises(StorageCorrupt, match="members replace"):
        storage.read_entries(0, after=0)
