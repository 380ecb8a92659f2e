"""
Writing and reading backup files, for `coordlib backup` and `coordlib restore`.

The leader serves a backup as a series of byte strings, called pieces. `node.member.backup` defines what they contain,
and this module frames them and adds a hash. The file format is as follows, with sizes in bytes::

    file  = magic "coordbak", version (4), pieces, an empty piece, SHA-256 of everything before it (32)
    piece = size (4, little-endian), bytes

Invariant: a backup never replaces that of another cluster. A cluster that has lost its disks starts again with a new
id, and the file that its first backup would replace may be all that is left of the data.
"""

from __future__ import annotations

import hashlib
import os
import stat
import struct
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from typing import IO, BinaryIO, Final

from coordlib import cbor, system
from coordlib.errors import StartError, UsageError
from coordlib.storage.base import FORMAT_VERSION, check_format
from coordlib.system import fork, ownership
from coordlib.wire.messages import Piece

__all__ = ["BackupStream", "BackupWriter", "read_backup"]

PIECE_SIZE_BYTES_MAX: Final = 8 << 20
_MAGIC: Final = b"coordbak"
_NUMBER: Final = struct.Struct("<I")


class BackupStream:
    """A writer that sends a backup to an open file or pipe. Its methods raise OSError if a write fails."""

    def __init__(self, file: BinaryIO) -> None:
        self.size_bytes = 0
        self._file = file
        self._hash = hashlib.sha256()

    def _append(self, data: bytes) -> None:
        self._hash.update(data)
        self._file.write(data)
        self.size_bytes += len(data)

    def write(self, piece: bytes) -> None:
        """Append one piece, after the file's header if it is the first. An empty piece marks the end of the pieces."""
        if not self.size_bytes:
            self._append(_MAGIC + _NUMBER.pack(FORMAT_VERSION))
        self._append(_NUMBER.pack(len(piece)) + piece)

    def finish(self) -> None:
        """
        Write the end marker and the hash, without which readers reject the backup.

        If the output is a regular file, also make it durable.
        """
        self.write(b"")
        self._append(self._hash.digest())
        self._file.flush()
        if stat.S_ISREG(os.fstat(self._file.fileno()).st_mode):
            system.sync(self._file.fileno())


class BackupWriter(BackupStream):
    """
    A writer that saves a backup to a new file, which only the file's owner can read.

    The file is renamed to `path` only once it is complete and durable. The methods raise OSError if a write fails.
    """

    def __init__(self, path: str) -> None:
        ownership.check_links(path)  # another user's symbolic link could point at any file
        self._path = os.path.realpath(path)
        if os.path.exists(path) and not os.path.isfile(path):
            raise UsageError(f"{path} is not a regular file: give the name of the backup file")
        self._temporary = f"{self._path}.{os.urandom(8).hex()}.tmp"
        super().__init__(open(self._temporary, "xb", opener=partial(os.open, mode=0o600)))  # noqa: SIM115

    def finish(self) -> None:
        """
        Complete the file, and rename it.

        Raises:
            FileExistsError: The file at `path` had to be kept, so the backup was saved beside it.
        """
        super().finish()
        cluster_id = _cluster_id_of(self._temporary)
        reason = _reason_to_keep(self._path, cluster_id)
        # Each run for one cluster uses the same name, so that a job that keeps failing does not fill the disk.
        path = f"{self._path}.{cluster_id}" if reason else self._path
        os.replace(self._temporary, path)
        system.sync_directory(os.path.dirname(path))
        if reason:
            raise FileExistsError(
                f"{self._path} was not replaced, because {reason}. The new backup was saved as {path}. If the cluster "
                "has lost its data, restore the old file. Otherwise, move that file away"
            )

    def close(self) -> None:
        """Close the file, and delete it if the backup was not finished. Never raises."""
        with suppress(OSError):
            self._file.close()
        with suppress(OSError):
            os.unlink(self._temporary)


def _reason_to_keep(path: str, cluster_id: str) -> str:
    """Return why a backup of the cluster `cluster_id` must not replace the file at `path`, or "" if it may."""
    try:
        if _cluster_id_of(path) in ("", cluster_id):
            return ""
    except OSError as error:
        return f"it may be a backup of another cluster, and cannot be read ({error.strerror})"
    except StartError:
        return "it may be a backup of another cluster, and is in the format of a newer coordlib"
    return "it is a backup of another cluster, or of this one before it was emptied, restored, repaired or moved"


def _cluster_id_of(path: str) -> str:
    """
    Return the cluster id in the first header of a backup, as hex. Return "" if no file begins like a backup at `path`.

    The first shard stands for all, because a member that has lost only some of its shards does not start.
    """
    with suppress(FileNotFoundError, UsageError, cbor.CBORError), open(path, "rb") as file:
        for piece in _pieces(file, path):
            match cbor.decode(piece):
                case [Piece.HEADER, bytes(cluster_id), *_]:
                    return cluster_id.hex()
    return ""


def read_backup(source: str | int, spool_directory: str | None = None) -> Iterator[bytes]:
    """
    Verify a whole backup, and then return an iterator over its pieces.

    Args:
        source: A path, or the file descriptor of standard input.
        spool_directory: Where to keep a temporary copy if `source` is a pipe, which can be read only once. Defaults to
            TMPDIR.

    Raises:
        UsageError: The source cannot be read, is not a backup, or is damaged.
        StartError: The backup was written by a newer version of coordlib.
    """
    pieces = _checked_pieces(source, spool_directory)
    # Run the generator up to its first yield, so that a damaged backup raises here, before the caller uses any of it.
    next(pieces)
    return pieces


def _checked_pieces(source: str | int, spool_directory: str | None) -> Iterator[bytes]:
    """Verify the backup, yield an empty piece to signal success, and then yield the actual pieces."""
    name = source if isinstance(source, str) else "standard input"
    try:
        with ExitStack() as stack:
            file: IO[bytes] = stack.enter_context(open(source, "rb", closefd=isinstance(source, str)))
            if file.isatty():
                raise UsageError(f"{name} is a terminal: redirect it from a backup file")
            if not file.seekable():
                # The backup is read twice, which a pipe does not allow, so copy it to a temporary file. Only this case
                # needs the two modules. They are imported under a lock, so that no fork happens during the import.
                with fork.importing:
                    import shutil
                    import tempfile

                pipe = file
                file = stack.enter_context(tempfile.TemporaryFile(dir=spool_directory))
                shutil.copyfileobj(pipe, file)
                file.seek(0)
            start = file.tell()
            for _ in _pieces(file, name):  # the first pass only checks the hash
                pass
            yield b""
            file.seek(start)
            yield from _pieces(file, name)
    except OSError as error:
        raise UsageError(f"{name} cannot be read: {error.strerror}") from error


def _pieces(file: IO[bytes], name: str) -> Iterator[bytes]:
    """Yield the pieces of a backup. Its hash is only checked after the last one."""
    damaged = UsageError(f"{name} is damaged or incomplete: use another backup")
    digest = hashlib.sha256(_MAGIC)

    def read(size: int) -> bytes:
        # A damaged size field could ask for gigabytes. With the limit, it causes a short read and the error instead.
        data = file.read(min(size, PIECE_SIZE_BYTES_MAX))
        if len(data) != size:
            raise damaged
        digest.update(data)
        return data

    def read_number() -> int:
        (number,) = _NUMBER.unpack(read(_NUMBER.size))
        return int(number)

    if file.read(len(_MAGIC)) != _MAGIC:
        raise UsageError(f"{name} is not a backup: specify a file written by `coordlib backup`")
    check_format(name, version=read_number())
    while piece := read(size=read_number()):
        yield piece
    if file.read(digest.digest_size + 1) != digest.digest():  # one more byte, to detect data after the hash
        raise damaged
