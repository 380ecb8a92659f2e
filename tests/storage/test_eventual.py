"""The SQLite file of eventual maps."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from coordlib.errors import StorageFailed
from coordlib.storage.eventual import EventualFile


def open_file(directory: Path, warnings: list[str] | None = None) -> EventualFile:
    return EventualFile(str(directory), ([] if warnings is None else warnings).append)


def contents(directory: Path, warnings: list[str] | None = None) -> object:
    with closing(open_file(directory, warnings)) as file:
        return file.load()


def test_states_come_back_in_the_order_of_their_numbers(tmp_path: Path) -> None:
    file = open_file(tmp_path)
    assert file.load() == ([], b"")
    file.write([(b"m", b"a", 1, b"old"), (b"m", b"b", 2, b"b"), (b"m", b"gone", 3, b"")], [], b"first")
    file.write([(b"m", b"a", 4, b"new")], [(b"m", b"gone"), (b"m", b"never there")], b"second")
    file.close()
    assert contents(tmp_path) == ([(b"m", b"b", 2, b"b"), (b"m", b"a", 4, b"new")], b"second")


def test_a_batch_is_stored_as_a_whole_or_not_at_all(tmp_path: Path) -> None:
    file = open_file(tmp_path)
    file.load()
    file.write([(b"m", b"a", 1, b"1")], [], b"notes")
    with pytest.raises(StorageFailed, match="cannot be written"):
        file.write([(b"m", b"b", 2, b"2"), (b"m", b"a", 2, object())], [(b"m", b"a")], b"other")  # type: ignore[list-item]
    file.write([], [], b"notes")
    file.close()
    assert contents(tmp_path) == ([(b"m", b"a", 1, b"1")], b"notes")


@pytest.mark.parametrize("damage", ["noise", "version", "schema"])
def test_a_damaged_file_is_put_aside(tmp_path: Path, damage: str) -> None:
    """With a warning. The member begins without, and the next start has what it has written since."""
    path = tmp_path / "eventual.db"
    if damage == "noise":
        path.write_bytes(os.urandom(8192))
    else:
        connection = sqlite3.connect(path)
        connection.execute("CREATE TABLE other (x)" if damage == "schema" else "PRAGMA user_version=9")
        connection.commit()
        connection.close()
    warnings: list[str] = []
    file = open_file(tmp_path, warnings)
    assert file.load() == ([], b"")
    (warning,) = warnings
    assert "is now" in warning and "come back from the other members" in warning
    assert (tmp_path / "eventual.db.damaged-1").exists()
    file.write([(b"m", b"a", 1, b"1")], [], b"")
    file.close()
    assert contents(tmp_path, warnings) == ([(b"m", b"a", 1, b"1")], b"")
    assert len(warnings) == 1


def test_a_file_that_cannot_be_used_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(StorageFailed, match="cannot be used"):
        open_file(tmp_path / "missing").load()
