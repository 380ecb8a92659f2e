"""Check how file operations handle system calls that fail or complete only partially."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordlib.storage.files import UNLIMITED_BYTES, File
from coordlib.storage.posix import PosixFileSystem, describe_holder
from tests.support.platforms import needs_linux


@pytest.fixture
def file(tmp_path: Path) -> Iterator[File]:
    with closing(PosixFileSystem().open(str(tmp_path / "file"), create=True)) as file:
        yield file


def failing(code: int) -> Mock:
    return Mock(side_effect=OSError(code, os.strerror(code)))


def test_short_reads_and_writes_are_continued(file: File, monkeypatch: pytest.MonkeyPatch) -> None:
    pread, pwrite = os.pread, os.pwrite
    monkeypatch.setattr(os, "pread", lambda descriptor, size, offset: pread(descriptor, min(size, 3), offset))
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, offset: pwrite(descriptor, data[:4], offset))
    file.pwrite(b"0123456789", 5)
    assert file.pread(100, 5) == b"0123456789"
    assert file.pread(7, 6) == b"1234567"


def test_a_write_that_makes_no_progress_fails(file: File, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pwrite", lambda *_: 0)
    with pytest.raises(OSError, match="no progress"):
        file.pwrite(b"data", 0)


def test_data_that_the_file_system_reports_as_a_hole_is_still_found(
    file: File, monkeypatch: pytest.MonkeyPatch
) -> None:
    """ZFS before 2.2.2 may report new data as a hole, which would make recovery drop the end of the log."""
    file.pwrite(b"x" * 100_000, 0)
    monkeypatch.setattr(os, "lseek", failing(errno.ENXIO))
    assert file.data_size() == 100_000


def test_a_disk_error_is_not_mistaken_for_the_end_of_the_data(file: File, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "lseek", failing(errno.EIO))
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        file.data_size()


@needs_linux("posix_fallocate")
@pytest.mark.parametrize("code", [errno.EOPNOTSUPP, errno.EINVAL])
def test_a_file_is_extended_if_the_file_system_cannot_reserve_space(
    file: File, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    monkeypatch.setattr(os, "posix_fallocate", failing(code))
    file.allocate(100)
    file.allocate(50)
    assert file.size() == 100


@needs_linux("posix_fallocate")
def test_a_file_is_not_extended_if_the_disk_is_full(file: File, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "posix_fallocate", failing(errno.ENOSPC))
    with pytest.raises(OSError, match="No space left"):
        file.allocate(100)
    assert file.size() == 0


def test_a_disk_whose_free_space_is_unknown_does_not_count_as_full(tmp_path: Path) -> None:
    assert PosixFileSystem().free_bytes(str(tmp_path / "missing")) == UNLIMITED_BYTES


@pytest.mark.parametrize("content", [b"", b"pid", b"pid \xff"])
def test_a_lock_file_without_a_process_id_is_attributed_to_another_process(content: bytes) -> None:
    assert describe_holder(content).startswith("another process uses it")
