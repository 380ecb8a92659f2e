"""Check that reading or writing a backup fails if the path is unsuitable, for example if it is a terminal."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from coordlib.errors import UsageError
from coordlib.storage.backups import BackupWriter, read_backup


def test_a_backup_does_not_replace_a_special_file(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(UsageError, match="pipe is not a regular file"):
        BackupWriter(str(tmp_path / "pipe"))
    assert [path.is_fifo() for path in tmp_path.iterdir()] == [True]


def test_reading_a_missing_backup_is_a_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="missing cannot be read: No such file"):
        read_backup(str(tmp_path / "missing"))


def test_a_backup_is_not_read_from_a_terminal() -> None:
    controller, terminal = os.openpty()
    try:
        with pytest.raises(UsageError, match="standard input is a terminal"):
            read_backup(terminal)
    finally:
        os.close(terminal)
        os.close(controller)
