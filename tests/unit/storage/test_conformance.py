"""Run the same conformance suite against every storage implementation."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordlib.storage.base import LogStorage
from coordlib.storage.memory import MemoryStorage
from coordlib.storage.posix import PosixFileSystem
from coordlib.storage.segments import SegmentStorage
from coordlib.testing.disk import SimulatedFileSystem
from tests.support.conformance.storage import StorageSuite
from tests.support.harnesses.storage import make_storage


class TestMemoryStorage(StorageSuite):
    def make(self) -> LogStorage:
        return MemoryStorage(node_id="a", cluster_name="shop", new_disk_id=b"d" * 16)


class TestSegmentStorageOnTheRealFileSystem(StorageSuite):
    @pytest.fixture(autouse=True)
    def _directory(self, tmp_path: Path) -> None:
        self.directory = str(tmp_path / "data" / "a")

    def make(self) -> LogStorage:
        return SegmentStorage(
            PosixFileSystem(), self.directory, node_id="a", cluster_name="shop", new_disk_id=b"d" * 16
        )

    def reopen(self) -> LogStorage:
        return self.make()


class TestSegmentStorageOnTheSimulatedFileSystem(StorageSuite):
    """Runs the suite with segments so small that nearly every batch starts a new one."""

    @pytest.fixture(autouse=True)
    def _fs(self) -> None:
        self.fs = SimulatedFileSystem()

    def make(self) -> LogStorage:
        return make_storage(self.fs, segment_size_bytes=1, fill_size_bytes=512)

    def reopen(self) -> LogStorage:
        return self.make()
