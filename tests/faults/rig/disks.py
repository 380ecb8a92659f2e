"""
Storage for a member's data: either a plain directory, or a small filesystem that supports faults.

The filesystem is an ext4 image on a loop device, which requires root. A full disk is simulated by writing a large file
next to the data. A power cut is simulated by an ioctl that shuts the filesystem down without flushing its journal, so
that data that was not fsynced is lost.

Source: FS_IOC_SHUTDOWN with FSOP_GOING_FLAGS_NOLOGFLUSH, as used by xfstests' `godown`.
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

__all__ = ["SIZE_BYTES", "DiskError", "LoopDisk", "PlainDisk"]

SIZE_BYTES: Final = 128 << 20
_SHUTDOWN: Final = 0x8004587D
_WITHOUT_FLUSH: Final = struct.pack("=I", 2)
_FILLER: Final = "filler"
_PROBE: Final = "probe"
_PROBE_TEXT: Final = b"written, not fsynced"
_BUSY_SECONDS_MAX: Final = 10.0


class DiskError(Exception):
    """A filesystem could not be unmounted, or still accepted writes after a simulated power cut."""


async def _until(condition: Callable[[], Awaitable[bool]], problem: str) -> None:
    """Wait for a condition. Raise DiskError if it takes too long."""
    deadline = monotonic() + _BUSY_SECONDS_MAX
    while not await condition():
        if monotonic() > deadline:
            raise DiskError(problem)
        await asyncio.sleep(0.01)


async def _is_free(device: str) -> bool:
    """Return True if no mounted filesystem is using `device`."""
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return False
    return True


class PlainDisk:
    """An ordinary directory, used when no disk faults are needed."""

    def __init__(self, directory: Path) -> None:
        self.data_dir = directory / "data"

    async def open(self) -> None:
        """Do nothing: the member creates the directory."""

    async def close(self) -> None:
        """Do nothing."""


class LoopDisk:
    """A small filesystem on a loop device. If it is never closed, the workspace's cleanup unmounts it."""

    def __init__(self, directory: Path, size_bytes: int = SIZE_BYTES) -> None:
        self._size_bytes = size_bytes
        self._image = directory / "disk.img"
        self._device = ""
        self._mounted = directory / "disk"
        self.data_dir = self._mounted / "data"

    async def open(self) -> None:
        """
        Create and mount the filesystem.

        Raises:
            CommandError: The filesystem cannot be created or mounted.
        """
        self._mounted.mkdir(parents=True)
        with open(self._image, "wb") as image:
            image.truncate(self._size_bytes)
        # Reserve no blocks for root, which could otherwise keep writing to a full filesystem.
        await command("mkfs.ext4", "-q", "-F", "-m", "0", str(self._image))
        self._device = (await command("losetup", "--find", "--show", str(self._image))).strip()
        await self._mount()

    async def _mount(self) -> None:
        # By default ext4 writes unsynced data every 5 s, and a power cut just after that would lose nothing.
        await command("mount", "-o", "commit=600", self._device, str(self._mounted))

    async def _unmount(self) -> None:
        # A killed process may still be closing its files after its parent has seen it exit.
        await _until(self._is_unmounted, f"{self._mounted} is still busy")
        # A copy of the mount namespace may keep the old, shut-down filesystem alive.
        await _until(lambda: _is_free(self._device), f"{self._device} is still in use")

    async def _is_unmounted(self) -> bool:
        await command("umount", str(self._mounted), is_checked=False)
        return not os.path.ismount(self._mounted)

    async def close(self) -> None:
        """Unmount the filesystem, which must no longer be in use."""
        if self._device:
            await command("umount", str(self._mounted), is_checked=False)
            await command("losetup", "--detach", self._device, is_checked=False)

    def fill(self) -> int:
        """Fill all free blocks, and return the number of bytes written."""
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
        """Shut the filesystem down without flushing it. Return the monotonic time just beforehand, in ns."""
        fd = os.open(self._mounted, os.O_RDONLY | os.O_DIRECTORY)
        try:
            before_ns = monotonic_ns()
            fcntl.ioctl(fd, _SHUTDOWN, _WITHOUT_FLUSH)
        finally:
            os.close(fd)
        return before_ns

    def cut_power(self) -> None:
        """
        Simulate a power cut: discard all unsynced data, and reject further writes.

        Raises:
            DiskError: The filesystem still accepts writes.
        """
        # `restore_power` checks that this file is lost. Write it at the last moment, so that nothing flushes it.
        (self._mounted / _PROBE).write_bytes(_PROBE_TEXT)
        self.shut_down()
        try:
            (self._mounted / "after").write_bytes(b"")
        except OSError as error:
            if error.errno == errno.EIO:
                return
            raise
        raise DiskError(f"{self._mounted} was shut down but still accepts writes")

    async def restore_power(self) -> bool:
        """
        Remount the filesystem, which must not be in use. Return True if the power cut really lost unsynced data.

        Raises:
            CommandError: The filesystem cannot be mounted.
            DiskError: The filesystem cannot be unmounted.
        """
        await self._unmount()
        await self._mount()
        probe = self._mounted / _PROBE
        is_lost = not probe.exists() or probe.read_bytes() != _PROBE_TEXT
        probe.unlink(missing_ok=True)
        return is_lost
