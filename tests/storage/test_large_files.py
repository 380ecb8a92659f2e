"""A large file is freed by another thread."""

from __future__ import annotations

from pathlib import Path

from coordlib.storage.files import LARGE_FILE_BYTES, PosixFileSystem
from tests.programs import until


def test_a_large_file_loses_its_name_at_once_and_is_not_kept_open(tmp_path: Path) -> None:
    path, descriptors = tmp_path / "large", Path("/proc/self/fd")
    with path.open("wb") as file:
        file.truncate(LARGE_FILE_BYTES)
    before = len(list(descriptors.iterdir()))
    PosixFileSystem().unlink(str(path))
    assert not path.exists()
    until(lambda: len(list(descriptors.iterdir())) <= before)
