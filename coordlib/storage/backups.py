"""Backup files: pieces of bytes, and a hash of all of them. `node.member.backup` knows what the pieces mean.

Disk::

    file  = magic "coordbak", version (4), pieces, an empty piece, SHA-256 of everything before it (32)
    piece = size (4, little-endian), bytes
"""

from __future__ import annotations

import hashlib
import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from coordlib import system
from coordlib.errors import UsageError
from coordlib.storage.base import FORMAT_VERSION, check_format

__all__ = ["BackupWriter", "read_backup"]

PIECE_SIZE_BYTES_MAX: Final = 8 << 20
_MAGIC: Final = b"coordbak"
_NUMBER: Final = struct.Struct("<I")


class BackupWriter:
    """Writes a file that only its owner can read. It gets its name when it is complete and durable. Raises OSError."""

    def __init__(self, path: str) -> None:
        self._path = os.path.realpath(path)
        if os.path.exists(self._path) and not os.path.isfile(self._path):
            raise UsageError(f"{path} is not a regular file: give the name of the backup file")
        self._directory = os.path.dirname(self._path)
        self._temporary = f"{self._path}.{os.urandom(8).hex()}.tmp"
        self._file = open(self._temporary, "xb", opener=partial(os.open, mode=0o600))  # noqa: SIM115
        self._hash = hashlib.sha256()
        self._append(_MAGIC + _NUMBER.pack(FORMAT_VERSION))

    def _append(self, data: bytes) -> None:
        self._hash.update(data)
        self._file.write(data)

    def write(self, piece: bytes) -> None:
        self._append(_NUMBER.pack(len(piece)) + piece)

    def finish(self) -> None:
        self.write(b"")
        self._file.write(self._hash.digest())
        self._file.flush()
        system.sync(self._file.fileno())
        os.replace(self._temporary, self._path)
        system.sync_directory(self._directory)

    def close(self) -> None:
        """Remove an unfinished file. Never raises."""
        with suppress(OSError):
            self._file.close()
        with suppress(OSError):
            os.unlink(self._temporary)


def read_backup(path: str) -> Iterator[bytes]:
    """
    Check a whole file, and then return its pieces.

    Raises:
        UsageError: It cannot be read, is no backup, or is damaged.
        StartError: A newer version wrote it.
    """
    for _ in _pieces(path):
        pass
    return _pieces(path)


def _pieces(path: str) -> Iterator[bytes]:
    damaged = UsageError(f"{path} is damaged or incomplete: use another backup")
    digest = hashlib.sha256(_MAGIC)

    def read(size: int) -> bytes:
        data = file.read(min(size, PIECE_SIZE_BYTES_MAX))
        if len(data) != size:
            raise damaged
        digest.update(data)
        return data

    try:
        with open(path, "rb") as file:
            if file.read(len(_MAGIC)) != _MAGIC:
                raise UsageError(f"{path} is no backup: give a file that `coordlib backup` wrote")
            check_format(path, *_NUMBER.unpack(read(_NUMBER.size)))
            while piece := read(*_NUMBER.unpack(read(_NUMBER.size))):
                yield piece
            if file.read(digest.digest_size + 1) != digest.digest():
                raise damaged
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}") from error
