"""The place of a member's data directory: a plain directory, or a small filesystem with faults.

The filesystem is ext4 in a file, on a loop device. A large file beside the data fills it. An ioctl cuts its power: it
shuts the filesystem down without flushing its log, so data that was not fsynced is lost. Needs root.

Source: FS_IOC_SHUTDOWN with FSOP_GOING_FLAGS_NOLOGFLUSH, as xfstests' `godown`.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import struct
from collections.abc import Awaitable, Callable
from pathlib import Path
from time import monotonic, monotonic_ns
from typing import Final

from tests.faults.rig.workspace import command

__all__ = ["DiskError", "LoopDisk", "PlainDisk"]

SIZE_BYTES: Final = 128 << 20
_SHUTDOWN: Final = 0x8004587D
_WITHOUT_FLUSH: Final = struct.pack("=I", 2)
_FILLER: Final = "filler"
_PROBE: Final = "probe"
_PROBE_TEXT: Final = b"written, not fsynced"
_BUSY_SECONDS_MAX: Final = 10.0


class DiskError(Exception):
    """A disk does not behave as needed for its fault."""


async def _until(condition: Callable[[], Awaitable[bool]], problem: str) -> None:
    """Wait for a condition. Raise DiskError if it takes too long."""
    deadline = monotonic() + _BUSY_SECONDS_MAX
    while not await condition():
        if monotonic() > deadline:
            raise DiskError(problem)
        await asyncio.sleep(0.01)


async def _is_free(device: str) -> bool:
    """Whether no mounted filesystem uses the device."""
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return False
    return True


class PlainDisk:
    """A directory."""

    def __init__(self, directory: Path) -> None:
        self.data_dir = directory / "data"

    async def open(self) -> None:
        """Do nothing: the member creates the directory."""

    async def close(self) -> None:
        """Do nothing."""


class LoopDisk:
    """A small filesystem. The workspace unmounts it at the end, if nothing else has."""

    def __init__(self, directory: Path, size_bytes: int = SIZE_BYTES) -> None:
        self._size_bytes = size_bytes
        self._image = directory / "disk.img"
        self._device = ""
        self._mounted = directory / "disk"
        self.data_dir = self._mounted / "data"

    async def open(self) -> None:
        """
        Raises:
            CommandError: It cannot be created or mounted.
        """
        self._mounted.mkdir(parents=True)
        with open(self._image, "wb") as image:
            image.truncate(self._size_bytes)
        # No reserved blocks: root could still write to them when the filesystem is full.
        await command("mkfs.ext4", "-q", "-F", "-m", "0", str(self._image))
        self._device = (await command("losetup", "--find", "--show", str(self._image))).strip()
        await self._mount()

    async def _mount(self) -> None:
        # By default ext4 writes unsynced data every 5 s, and a power cut just after that would lose nothing.
        await command("mount", "-o", "commit=600", self._device, str(self._mounted))

    async def _unmount(self) -> None:
        # A killed process may still close its files after its parent has noticed its end.
        await _until(self._is_unmounted, f"{self._mounted} stays busy")
        # A copied mount namespace may keep the filesystem alive in its old state: shut down.
        await _until(lambda: _is_free(self._device), f"{self._device} stays in use")

    async def _is_unmounted(self) -> bool:
        await command("umount", str(self._mounted), is_checked=False)
        return not os.path.ismount(self._mounted)

    async def close(self) -> None:
        """Unmount it. No process may use it any more."""
        if self._device:
            await command("umount", str(self._mounted), is_checked=False)
            await command("losetup", "--detach", self._device, is_checked=False)

    def fill(self) -> int:
        """Fill all free blocks. Returns the number of bytes."""
        taken = 0
        fd = os.open(self._mounted / _FILLER, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            block = bytes(1 << 16)
            while block:
                try:
                    taken += os.write(fd, block)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    block = block[: len(block) // 2] if len(block) > 1 else b""
            os.fsync(fd)
        finally:
            os.close(fd)
        return taken

    def free(self) -> None:
        """Undo `fill`."""
        (self._mounted / _FILLER).unlink(missing_ok=True)

    def shut_down(self) -> int:
        """Like `cut_power`, but without a probe. Returns the monotonic time just before, in ns."""
        fd = os.open(self._mounted, os.O_RDONLY | os.O_DIRECTORY)
        try:
            before_ns = monotonic_ns()
            fcntl.ioctl(fd, _SHUTDOWN, _WITHOUT_FLUSH)
        finally:
            os.close(fd)
        return before_ns

    def cut_power(self) -> None:
        """
        Let no more data reach the disk, not even unsynced data that was written before.

        Raises:
            DiskError: The filesystem still works.
        """
        # Write the probe last, so that nothing causes it to be written to the disk.
        (self._mounted / _PROBE).write_bytes(_PROBE_TEXT)
        self.shut_down()
        try:
            (self._mounted / "after").write_bytes(b"")
        except OSError as error:
            if error.errno == errno.EIO:
                return
            raise
        raise DiskError(f"{self._mounted} was shut down and still takes writes")

    async def restore_power(self) -> bool:
        """
        Mount the filesystem again. No process may use it any more. Return whether unsynced data was lost, as it must
        be.

        Raises:
            CommandError: It cannot be mounted.
            DiskError: It cannot be unmounted.
        """
        await self._unmount()
        await self._mount()
        probe = self._mounted / _PROBE
        is_lost = not probe.exists() or probe.read_bytes() != _PROBE_TEXT
        probe.unlink(missing_ok=True)
        return is_lost
