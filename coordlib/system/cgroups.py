"""
What this process's control group says about it: how much memory it may use, and which processes share its service.

Linux has one *hierarchy* of groups with cgroup v2, and one for each controller with v1. A host can have both kinds.
Nothing here raises: a group that cannot be read, as on other systems, is treated like one that does not exist.

Source: cgroups(7), and the format of mountinfo in proc(5).
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

__all__ = ["is_alone_in_service", "memory_limit_bytes"]

_PROC: Final = Path("/proc")

# The names of hierarchies, as /proc/self/cgroup lists them.
_V2: Final = ""
_V1_MEMORY: Final = "memory"
_V1_SYSTEMD: Final = "name=systemd"


def memory_limit_bytes() -> int:
    """
    Return the lowest memory limit of this process's group and the groups above it, or else the machine's memory.

    `memory.high` counts as a limit, because above it the kernel slows a process down until it is as good as dead.
    """
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")] if hasattr(os, "sysconf") else [0]
    for hierarchy, file_name in ((_V2, "memory.max"), (_V2, "memory.high"), (_V1_MEMORY, "memory.limit_in_bytes")):
        for group in _own_groups(hierarchy):
            with suppress(OSError, ValueError):  # the group has no such file, or its limit is "max"
                limits.append(int((group / file_name).read_text()))
    for group in _own_groups(_V1_MEMORY)[:1]:  # a container cannot see the groups above it, but v1 reports their limit
        with suppress(OSError, ValueError, KeyError):
            statistics = dict(map(str.split, (group / "memory.stat").read_text().splitlines()))
            limits.append(int(statistics["hierarchical_memory_limit"]))
    return min(limits)


def is_alone_in_service(module: str) -> bool:
    """Return True if every process of this process's service, such as a systemd unit, runs `python -m module`."""
    for hierarchy in (_V2, _V1_SYSTEMD):
        groups = _own_groups(hierarchy)
        with suppress(OSError):  # for example, a listed process has just exited
            if groups and _runs_only(groups[0], module):
                return True
    return False


def _runs_only(group: Path, module: str) -> bool:
    """Return True if every process in `group`, and in the groups below it, runs `python -m module`."""
    for pid in (group / "cgroup.procs").read_text().split():
        if f"\0-m\0{module}\0".encode() not in (_PROC / pid / "cmdline").read_bytes():
            return False
    return all(_runs_only(child, module) for child in group.iterdir() if child.is_dir())


def _own_groups(hierarchy: str) -> list[Path]:
    """Return the directory of this process's group in `hierarchy`, followed by those of its visible ancestors."""
    try:
        return _groups_in((_PROC / "self/cgroup").read_text(), hierarchy)
    except OSError, ValueError:
        return []


@lru_cache(maxsize=16)  # a process rarely moves to another group, and the arithmetic of paths is slow
def _groups_in(listing: str, hierarchy: str) -> list[Path]:
    for line in listing.splitlines():
        _number, names, path = line.split(":", 2)
        if hierarchy not in names.split(","):
            continue
        # In a container, the mount's root is often a group far down in the hierarchy.
        for root, mount_point in _mounts(hierarchy):
            if Path(path).is_relative_to(root):
                relative = Path(path).relative_to(root)
                return [mount_point / group for group in (relative, *relative.parents)]
    return []


def _mounts(hierarchy: str) -> list[tuple[Path, Path]]:
    """Return the root group and the mount point of each mount of `hierarchy`."""
    mounts = []
    for line in (_PROC / "self/mountinfo").read_text(errors="replace").splitlines():
        mount, _, file_system = line.partition(" - ")
        _id, _parent, _device, root, mount_point, *_ = mount.split(" ")
        kind, _source, options = file_system.split(" ", 2)
        names = {"cgroup2": [_V2], "cgroup": options.split(",")}.get(kind, [])
        if hierarchy in names:
            mounts.append((Path(root), Path(mount_point)))
    return mounts
