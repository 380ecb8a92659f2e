"""Check the disk format byte by byte. `python -m tests.unit.storage.test_formats` writes a new fixture."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from coordlib.raft.messages import Configuration, Entry, EntryKind, HardState, SnapshotMeta
from coordlib.storage.base import FORMAT_VERSION, DiskIdentity, Persist, RecoveredDisk, RecoveredGroup
from coordlib.storage.posix import PosixFileSystem
from coordlib.storage.segments import SegmentStorage
from tests.support.conformance.storage import read_groups
from tests.support.harnesses.storage import make_storage

FIXTURES = Path(__file__).parent / "fixtures"

META = SnapshotMeta(4, 2, Configuration(("a", "b", "c"), ("d",), ("a", "b")))
IDENTITY = DiskIdentity(1, "a", bytes(range(16)), "shop", b"u" * 16, (("a", bytes(range(16))), ("b", b"")))
ENTRIES = [
    Entry(1, 1, EntryKind.NOOP, b""),
    Entry(1, 2, EntryKind.COMMAND, b"\x00\xff" * 10),
    Entry(2, 3, EntryKind.NOOP, b""),
    Entry(2, 4, EntryKind.CONFIGURATION, b"conf"),
    Entry(2, 5, EntryKind.COMMAND, b"five" * 200),
]
EXPECTED = {
    0: RecoveredGroup(HardState(3, "b"), META, [*ENTRIES[4:], Entry(3, 6, EntryKind.NOOP, b"")]),
    7: RecoveredGroup(HardState(9, ""), None, [Entry(9, 1, EntryKind.COMMAND, b"seven")]),
    8: RecoveredGroup(HardState(0, ""), META, []),
}
PAYLOAD = b"the state of group 0"
EVENTS = [b"event %d" % position for position in range(1, 31)]


def write_directory(directory: str) -> None:
    storage = make(directory)
    identity = storage.open().identity
    storage.set_identity(identity._replace(cluster_uuid=IDENTITY.cluster_uuid, disks=IDENTITY.disks))
    storage.write([Persist(0, HardState(1, "a"), ENTRIES[:2]), Persist(7, HardState(9, ""), [])])
    storage.write([Persist(0, None, [Entry(1, 3, EntryKind.COMMAND, b"superseded")])])
    storage.write([Persist(0, HardState(2, ""), ENTRIES[2:])])
    storage.events(0).resume(1, 1)
    storage.events(0).append(1, EVENTS)
    for group in (0, 8):
        writer = storage.create_snapshot(group, META)
        writer.write(PAYLOAD)
        writer.finish()
    storage.write([Persist(8, None, [], META), Persist(7, None, [Entry(9, 1, EntryKind.COMMAND, b"seven")])])
    storage.write([Persist(0, HardState(3, "b"), [Entry(3, 6, EntryKind.NOOP, b"")])])
    storage.close()


def make(directory: str) -> SegmentStorage:
    return make_storage(
        PosixFileSystem(), directory, new_disk_id=bytes(range(16)), segment_size_bytes=5120, fill_size_bytes=256
    )


def read(directory: Path) -> RecoveredDisk:
    storage = make(str(directory))
    recovered = storage.open()
    reader = storage.open_snapshot(0)
    assert reader is not None
    assert (reader.meta, reader.read(0, reader.size)) == (META, PAYLOAD)
    events = storage.events(0)
    events.resume(1, 31)
    assert [event for position in range(1, 31) for event in events.read(position, 1, 0)] == EVENTS
    storage.close()
    return recovered._replace(groups=read_groups(recovered))


@pytest.mark.parametrize("version", range(1, FORMAT_VERSION + 1))
def test_every_format_version_can_be_read(version: int, tmp_path: Path) -> None:
    shutil.copytree(FIXTURES / f"format-{version}", tmp_path / "data")
    assert RecoveredDisk(IDENTITY, EXPECTED, False, []) == read(tmp_path / "data")


def test_the_written_bytes_match_the_fixture(tmp_path: Path) -> None:
    """Any change to these bytes changes the disk format, which requires a new version and a new fixture."""
    write_directory(str(tmp_path / "data"))
    written = {path.name: path.read_bytes() for path in (tmp_path / "data").iterdir() if path.name != "lock"}
    fixture = {path.name: path.read_bytes() for path in (FIXTURES / f"format-{FORMAT_VERSION}").iterdir()}
    assert fixture == written
    assert len([name for name in fixture if name.endswith(".log")]) >= 2


if __name__ == "__main__":
    target = FIXTURES / f"format-{FORMAT_VERSION}"
    write_directory(str(target))
    (target / "lock").unlink()
