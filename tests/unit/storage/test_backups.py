"""Tests of which files a backup may replace, and of paths that are unsuitable for a backup, such as a terminal."""

from __future__ import annotations

import errno
import os
from contextlib import closing
from pathlib import Path

import pytest

from coordlib import cbor
from coordlib.errors import UsageError
from coordlib.storage.backups import BackupWriter, read_backup
from coordlib.wire.messages import Piece

OURS = b"\x01" * 16
THEIRS = b"\x02" * 16


def write(path: Path, cluster_id: bytes, state: bytes = b"state") -> None:
    with closing(BackupWriter(str(path))) as file:
        file.write(cbor.encode((Piece.HEADER.value, cluster_id, 1, 1)))
        file.write(cbor.encode((Piece.STATE.value, state)))
        file.finish()


def test_repeated_backups_beside_that_of_another_cluster_share_one_file(tmp_path: Path) -> None:
    path = tmp_path / "nightly"
    write(path, THEIRS)
    original = path.read_bytes()
    for state in (b"Monday", b"Tuesday"):
        with pytest.raises(FileExistsError, match=f"another cluster.* saved as {path}.{OURS.hex()}"):
            write(path, OURS, state)
    old, new = sorted(tmp_path.iterdir())
    assert old.read_bytes() == original
    assert b"Tuesday" in b"".join(read_backup(str(new)))
    assert new.stat().st_mode & 0o777 == 0o600


def test_a_damaged_backup_is_kept_if_it_still_names_another_cluster(tmp_path: Path) -> None:
    path = tmp_path / "nightly"
    write(path, THEIRS)
    damaged = path.read_bytes()[:-40]
    path.write_bytes(damaged)
    with pytest.raises(FileExistsError, match="is a backup of another cluster"):
        write(path, OURS)
    assert path.read_bytes() == damaged


def test_a_file_that_is_no_backup_or_a_truncated_one_of_the_same_cluster_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "nightly"
    write(path, OURS)
    whole = path.read_bytes()
    no_array = whole[:12] + b"\1\0\0\0\7"
    no_cbor = whole[:12] + b"\1\0\0\0\xff"
    for content in (b"notes", no_array, no_cbor, *(whole[:size] for size in range(0, len(whole), 10))):
        path.write_bytes(content)
        write(path, OURS)
        assert (list(tmp_path.iterdir()), path.read_bytes()) == ([path], whole)


def test_a_backup_in_a_newer_format_is_kept(tmp_path: Path) -> None:
    path = tmp_path / "nightly"
    path.write_bytes(b"coordbak\xff\0\0\0")
    with pytest.raises(FileExistsError, match="newer coordlib"):
        write(path, OURS)
    assert path.read_bytes() == b"coordbak\xff\0\0\0"


def test_a_file_that_cannot_be_read_is_kept(tmp_path: Path) -> None:
    """Permissions do not stop root, so a link to itself stands in for the file of another user."""
    path = tmp_path / "nightly"
    with closing(BackupWriter(str(path))) as file:
        file.write(cbor.encode((Piece.HEADER.value, OURS, 1, 1)))
        path.symlink_to(path)
        with pytest.raises(FileExistsError, match=os.strerror(errno.ELOOP)):
            file.finish()
    assert [each.is_symlink() for each in sorted(tmp_path.iterdir())] == [True, False]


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
