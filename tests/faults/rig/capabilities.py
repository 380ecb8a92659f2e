"""Detect which fault injection mechanisms work on this machine by trying each of them."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests.faults.rig.disks import DiskError, LoopDisk
from tests.faults.rig.netns import NamespaceNetwork
from tests.faults.rig.network import links_between
from tests.faults.rig.shim import ShimError, build
from tests.faults.rig.workspace import CommandError, Workspace, command

__all__ = ["ALL", "DISKS", "NAMESPACES", "SHIM", "find"]

NAMESPACES: Final = "network namespaces"
DISKS: Final = "loop-mounted filesystems"
SHIM: Final = "an LD_PRELOAD library"
ALL: Final = (NAMESPACES, DISKS, SHIM)


async def find(workspace: Workspace, wanted: Iterable[str]) -> dict[str, str]:
    """Map each wanted capability to the reason why it is unavailable, or to "" if it is available."""
    found = {}
    for capability in wanted:
        if capability == NAMESPACES:
            found[capability] = await _check_namespaces(workspace)
        elif capability == DISKS:
            found[capability] = await _check_disks(workspace)
        else:
            found[capability] = _check_shim(workspace)
    return found


def _check_tools(*names: str) -> str:
    if os.geteuid() != 0:
        return "needs root"
    missing = [name for name in names if shutil.which(name) is None]
    return f"not installed: {', '.join(missing)}" if missing else ""


async def _check_namespaces(workspace: Workspace) -> str:
    if missing := _check_tools("ip", "tc", "nft", "nsenter"):
        return missing
    network = NamespaceNetwork(f"{workspace.tag}-try", ["a"], ["b"])
    try:
        await network.open()
        await network.cut(links_between("a", "b"))
        await command(*network.prefix("b"), *_SEND_PACKET, is_checked=False)
        seen = await network.heal()
        await network.hold("a")
        await network.heal()
    except CommandError as error:
        return str(error)
    finally:
        await network.close()
    return "" if seen.number else "nft accepts the rules, but drops no packets"


_SEND_PACKET: Final = (
    sys.executable,
    "-c",
    "import socket; socket.socket(socket.AF_INET, socket.SOCK_DGRAM).sendto(b'knock', ('10.77.0.1', 7400))",
)


async def _check_disks(workspace: Workspace) -> str:
    if missing := _check_tools("mkfs.ext4", "losetup", "mount", "umount"):
        return missing
    disk = LoopDisk(workspace.directory / "try")
    try:
        await disk.open()
        disk.cut_power()
        is_lost = await disk.restore_power()
    except (CommandError, DiskError, OSError) as error:
        return str(error)
    finally:
        await disk.close()
    return "" if is_lost else "a filesystem that was shut down keeps data that was never fsynced"


def _check_shim(workspace: Workspace) -> str:
    directory: Path = workspace.directory
    try:
        build(directory)
    except ShimError as error:
        return str(error)
    return ""
