"""
Tests of deleting large files.

A large file is truncated in steps to free its space gradually. This must not happen if the file is still being read or
has another hard link.
"""

from __future__ import annotations

import errno
import os
import threading
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from coordlib.storage.posix import LARGE_FILE_BYTES, PosixFileSystem
from tests.support.programs import until


@pytest.fixture
def large(tmp_path: Path) -> Path:
    with (tmp_path / "large").open("wb") as file:
        file.truncate(LARGE_FILE_BYTES)
    return tmp_path / "large"


def delete(path: Path) -> None:
    PosixFileSystem().unlink(str(path))
    for thread in threading.enumerate():
        if thread.name == "coordlib-freeing":
            thread.join()


def test_a_file_that_is_being_read_is_not_truncated(large: Path) -> None:
    """A snapshot may be deleted while it is still being sent to a follower."""
    with large.open("rb") as reader:
        delete(large)
        assert len(reader.read()) == LARGE_FILE_BYTES


def test_a_file_with_another_hard_link_is_not_truncated(large: Path) -> None:
    copy = large.with_name("copy")
    copy.hardlink_to(large)
    delete(large)
    assert copy.stat().st_size == LARGE_FILE_BYTES


def test_a_large_file_is_unlinked_at_once_and_is_not_kept_open(large: Path) -> None:
    process = psutil.Process()
    before = process.num_fds()
    PosixFileSystem().unlink(str(large))
    assert not large.exists()
    until(lambda: process.num_fds() <= before)


def test_a_large_file_is_freed_even_if_no_thread_can_be_started(large: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
    before = psutil.Process().num_fds()
    PosixFileSystem().unlink(str(large))
    assert not large.exists()
    assert psutil.Process().num_fds() <= before


def test_the_whole_file_counts_as_data_if_the_file_system_cannot_report_holes(
    large: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def seek_on_hfs(*_: int) -> int:
        raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))

    monkeypatch.setattr(os, "lseek", seek_on_hfs)
    with closing(PosixFileSystem().open(str(large))) as file:
        assert file.data_size() == LARGE_FILE_BYTES
